"""The tokenizer of a GGUF header: what transformers makes of the same file, or else what the original had."""

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from mesh.models.gguf_header import Header
from mesh.models.text.gguf_tokenizer import write_tokenizer
from mesh.models.text.library_tokenizer import write_vocabulary
from mesh.models.text.tokenizer import Text
from mesh.worker.backends.ggml.vocabulary import LlamaVocabulary
from tests.support.worker.gguf_files import write_gguf
from tests.support.worker.vocabularies import (
    BYTES,
    CONTROL,
    CORPUS,
    NORMAL,
    PIECES,
    SPECIAL,
    TEXTS,
    UNUSED,
    USER_DEFINED,
    _fields,
    _merges,
)

CASES = {
    "gpt-2": {**BYTES, "tokenizer.ggml.pre": "gpt-2"},
    "a beginning and an end": {
        **BYTES,
        "tokenizer.ggml.pre": "gpt-2",
        "tokenizer.ggml.add_bos_token": True,
        "tokenizer.ggml.add_eos_token": True,
    },
    "smollm": {**BYTES, "tokenizer.ggml.pre": "smollm"},
    "smaug-bpe": {**BYTES, "tokenizer.ggml.pre": "smaug-bpe"},
    "deepseek-r1-qwen": {**BYTES, "tokenizer.ggml.pre": "deepseek-r1-qwen"},
    "pieces": PIECES,
    "pieces without a beginning": {**PIECES, "tokenizer.ggml.add_bos_token": False},
}


def _ours(fields, folder):
    write_tokenizer(Header(folder / "model.gguf", fields, {}, 0), folder)
    return Text.load(folder)


@pytest.mark.parametrize("name", CASES)
def test_text_has_the_ids_that_transformers_gives_of_the_same_file(tmp_path, name):
    from transformers import AutoTokenizer

    fields = CASES[name]
    write_gguf(tmp_path / "model.gguf", keys=fields)
    reference, ours = AutoTokenizer.from_pretrained(tmp_path, gguf_file="model.gguf"), _ours(fields, tmp_path)
    for text in TEXTS:
        ids = reference(text).input_ids
        assert ours.encode(text) == ids, text
        stream = ours.stream([])
        shown = "".join([*(stream.push(token) for token in ids), stream.finish()])
        assert shown == reference.decode(ids, skip_special_tokens=True)
    messages = [{"role": "user", "content": "hi"}]
    wanted = reference.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
    assert ours.encode(messages) == wanted


def _across_words():
    """A vocabulary with tokens over the borders of words, so that it shows where a text is split."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=900, initial_alphabet=alphabet, special_tokens=SPECIAL, show_progress=False
    )
    tokenizer.train_from_iterator([*CORPUS, *TEXTS * 2], trainer)
    return _fields(tokenizer, "gpt2") | {"tokenizer.ggml.merges": _merges(tokenizer)}


@pytest.fixture(scope="module")
def across_words():
    return _across_words()


def _llama_ids(path, texts):
    """By llama.cpp itself."""
    vocabulary = LlamaVocabulary(str(path))
    return [vocabulary.encode(text, True) for text in texts]


@pytest.mark.parametrize(
    "pre",
    [
        "dbrx", "deepseek-v3", "exaone", "falcon", "glm4", "gpt-4o", "hunyuan", "hunyuan-dense", "minimax-m2", "phi-2",
        "seed-coder", "stablelm2", "falcon-h1", "glm5", "kimi-k2", "lfm2", "qwen35",
    ],
)  # fmt: skip
def test_text_has_the_ids_that_llama_cpp_gives_it(tmp_path, across_words, pre):
    fields = across_words | {"tokenizer.ggml.pre": pre}
    write_vocabulary(fields, tmp_path / "model.gguf")
    ours, texts = _ours(fields, tmp_path), [text for text in TEXTS if pre != "qwen35" or "\u0301" not in text]
    assert [ours.encode(text) for text in texts] == _llama_ids(tmp_path / "model.gguf", texts)


def _original(fields, *parts, whole_words=False):
    """The tokenizer.json of the model that was converted."""
    import json

    tokens, kinds = fields["tokenizer.ggml.tokens"], fields["tokenizer.ggml.token_type"]
    vocab = {token: index for index, token in enumerate(tokens) if kinds[index] != UNUSED}
    merges = [tuple(merge.split(" ")) for merge in fields["tokenizer.ggml.merges"]]
    document = json.loads(Tokenizer(models.BPE(vocab, merges, ignore_merges=whole_words)).to_str())
    document["added_tokens"] = [
        {
            "id": index,
            "content": token,
            "special": kind == CONTROL,
            **dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False),
        }
        for index, (token, kind) in enumerate(zip(tokens, kinds, strict=True))
        if kind in (CONTROL, USER_DEFINED)
    ]
    tokenizer = Tokenizer.from_str(json.dumps(document))
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence(list(parts))
    tokenizer.decoder = decoders.ByteLevel()
    return tokenizer


def test_digits_stand_alone_where_the_original_has_them_so(tmp_path):
    parts = [pre_tokenizers.Digits(individual_digits=True), pre_tokenizers.ByteLevel(add_prefix_space=False)]
    original = _original(BYTES, *parts)
    ours = _ours({**BYTES, "tokenizer.ggml.pre": "starcoder"}, tmp_path)
    for text in TEXTS:
        assert ours.encode(text) == original.encode(text).ids, text


def test_a_whole_word_is_a_token_and_a_text_begins_with_one_where_the_original_has_it_so(tmp_path):
    """Llama 3's vocabulary has words that no merges lead to."""
    fields = {**BYTES, "tokenizer.ggml.tokens": [*BYTES["tokenizer.ggml.tokens"], "\u0120THEY"]}
    fields["tokenizer.ggml.token_type"] = [*BYTES["tokenizer.ggml.token_type"], NORMAL]
    ours = _ours({**fields, "tokenizer.ggml.pre": "llama-bpe"}, tmp_path)
    last = len(fields["tokenizer.ggml.tokens"]) - 1
    assert ours.encode(" THEY") == [fields["tokenizer.ggml.bos_token_id"], last]
    ours = _ours({**fields, "tokenizer.ggml.pre": "llama-bpe", "tokenizer.ggml.add_bos_token": False}, tmp_path)
    assert ours.encode(" THEY") == [last]


def test_special_tokens_of_any_letters_are_one_token(tmp_path):
    """DeepSeek's are written with letters that a byte-level vocabulary does not spell."""
    name = "<\uff5cend\u2581of\u2581sentence\uff5c>"
    tokens = [*BYTES["tokenizer.ggml.tokens"], name]
    kinds = [*BYTES["tokenizer.ggml.token_type"], CONTROL]
    fields = {**BYTES, "tokenizer.ggml.tokens": tokens, "tokenizer.ggml.token_type": kinds}
    ours = _ours({**fields, "tokenizer.ggml.pre": "deepseek-r1-qwen"}, tmp_path)
    assert ours.encode(name) == [len(tokens) - 1]
    assert len(tokens) - 1 in ours.eos


def test_a_row_that_is_not_used_has_no_text(tmp_path):
    ours = _ours({**BYTES, "tokenizer.ggml.pre": "gpt-2"}, tmp_path)
    unused = BYTES["tokenizer.ggml.tokens"].index("[PAD]")
    assert unused not in ours.encode("[PAD]")
    assert ours.stream([]).push(unused) == ""


def test_no_space_is_added_before_a_text_that_has_none(tmp_path):
    ours = _ours({**PIECES, "tokenizer.ggml.add_space_prefix": False, "tokenizer.ggml.add_bos_token": False}, tmp_path)
    first = PIECES["tokenizer.ggml.tokens"][ours.encode("The quick")[0]]
    assert not first.startswith("\u2581")
    stream = ours.stream([])
    assert "".join(stream.push(token) for token in ours.encode("The quick")) == "The quick"


def test_templates_by_name_are_kept(tmp_path):
    fields = {**BYTES, "tokenizer.ggml.pre": "gpt-2", "tokenizer.chat_template.tool_use": "tools"}
    assert _ours(fields, tmp_path).render([{"role": "user", "content": "hi"}]) == "<s>hi"


@pytest.mark.parametrize(
    ("marks", "ends"),
    [
        (["<|end|>", "<|return|>", "<|call|>"], ["<|return|>", "<|call|>"]),  # in gpt-oss it ends the reasoning
        (["<|end|>"], ["<|end|>"]),
        (["<turn|>", "<|tool_response>", "<channel|>"], ["<turn|>", "<|tool_response>"]),
    ],
)
def test_an_answer_ends_at_the_tokens_at_which_llama_cpp_ends_it(tmp_path, marks, ends):
    tokens, kinds = BYTES["tokenizer.ggml.tokens"], BYTES["tokenizer.ggml.token_type"]
    more = {"tokenizer.ggml.tokens": [*tokens, *marks], "tokenizer.ggml.token_type": [*kinds, *[3] * len(marks)]}
    ours = _ours({**BYTES, "tokenizer.ggml.pre": "gpt-2", **more}, tmp_path)
    assert [mark for mark in marks if ours.special[mark] in ours.eos] == ends


def test_the_sampling_that_a_file_recommends_is_kept(tmp_path):
    sampling = {"general.sampling.temp": 0.5, "general.sampling.top_k": 20, "general.sampling.top_p": "all"}
    assert _ours({**BYTES, "tokenizer.ggml.pre": "gpt-2", **sampling}, tmp_path).defaults == {
        "temperature": 0.5,
        "top_k": 20,
    }
