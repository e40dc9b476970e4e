"""Tokenizers that only llama.cpp knows, and Kimi's tiktoken.model: their ids, streams, special tokens and grammars."""

import base64
import json

import numpy as np
import pytest

from mesh.errors import ModelError, RequestError
from mesh.models.gguf_header import Header
from mesh.models.text.detokenizer import byte_level
from mesh.models.text.gguf_tokenizer import write_tokenizer
from mesh.models.text.grammar import Grammar
from mesh.models.text.library_tokenizer import write_vocabulary
from mesh.models.text.tokenizer import Text
from mesh.models.text.tokenizer_class import write_as_loaded
from mesh.sampling import SamplingParams
from mesh.weights.texts import keep
from mesh.worker.backends.ggml.vocabulary import LlamaVocabulary
from tests.support.worker.vocabularies import BYTE, BYTES, CONTROL, NORMAL, PIECES, TEXTS, UNKNOWN, USER_DEFINED

KEY = "tokenizer.ggml."
WORDS = ["The", " quick", "\n\n", '":', "\u4f60\u597d"]
#: After all other tokens, as in published vocabularies.
MARKS = {"<|im_end|>": CONTROL, "<think>": USER_DEFINED}


def _fields(model, kinds, **more):
    kinds = {"<unk>": UNKNOWN, "<s>": CONTROL, "</s>": CONTROL, **kinds, **MARKS}
    given = {"model": model, "tokens": list(kinds), "token_type": list(kinds.values()), "scores": [-1.0] * len(kinds)}
    return {KEY + key: value for key, value in {**given, "eos_token_id": 2, **more}.items()}


def _with_bytes(model, space, **more):
    """Each ASCII character is there twice: as itself, and as a byte."""
    words = [word.replace(" ", space) for word in (*map(chr, range(32, 127)), *WORDS)]
    kinds = {f"<0x{byte:02X}>": BYTE for byte in range(256)} | dict.fromkeys(words, NORMAL)
    return _fields(model, kinds, **more)


ESCAPED = [repr(raw)[2:-1] for raw in (*(bytes([byte]) for byte in range(256)), *map(str.encode, WORDS))]
LIBRARY = {
    "afmoe": {**BYTES, KEY + "pre": "afmoe"},
    "hybriddna": {**BYTES, KEY + "model": "hybriddna", KEY + "pre": "qwen2"},
    "sarvam-moe": _with_bytes("gpt2", "\u2581", pre="sarvam-moe", merges=['" :']),
    "plamo2": _with_bytes("plamo2", " "),
    "rwkv": _fields("rwkv", dict.fromkeys(ESCAPED, NORMAL)),
}


def _ours(fields, folder):
    """As a job's owner has it: a copy of the small files."""
    (folder / "model").mkdir()
    write_tokenizer(Header(folder / "model.gguf", fields, {}, 0), folder / "model")
    (folder / "model" / "config.json").write_text(json.dumps({"vocab_size": len(fields[KEY + "tokens"])}))
    return Text.load(keep(folder / "model", folder / "kept"))


def _theirs(fields, folder):
    write_vocabulary(fields, folder / "model.gguf")
    return LlamaVocabulary(str(folder / "model.gguf"))


def _streamed(text, ids):
    stream = text.stream([])
    return "".join(map(stream.push, ids)) + stream.finish()


@pytest.mark.parametrize("name", LIBRARY)
def test_a_tokenizer_of_llama_cpp_encodes_streams_and_keeps_to_a_grammar(tmp_path, name):
    ours, theirs = _ours(LIBRARY[name], tmp_path), _theirs(LIBRARY[name], tmp_path)
    for text in TEXTS:
        assert ours.encode(text) == theirs.encode(text, True)
        ids = ours.encode(text, add_special_tokens=False)
        assert ours.decode(ids) == text
        assert _streamed(ours, ids) == text.replace("<|im_end|>", "").replace(
            "<|im_start|>" * ("<|im_start|>" in ours.special), ""
        )
    assert ours.special["<|im_end|>"] in ours.eos
    assert ours.encode_input(TEXTS[0], None, 5, truncate=True) == ours.encode(TEXTS[0])[:5]

    (think,) = ours.encode("<think>", add_special_tokens=False)
    source = f'start: <[{think}]> %json {{"enum": [{{"town": "Troms\u00f8"}}]}}'
    grammar = Grammar(SamplingParams.parse({"grammar": source}), str(tmp_path / "model"), ours.eos, [])
    random, tokens = np.random.default_rng(0), []
    while (token := int(grammar.allowed(random.random(ours.vocab, np.float32)).argmax())) not in ours.eos:
        grammar.add(token)
        tokens.append(token)
    assert tokens[0] == think
    assert json.loads(_streamed(ours, tokens[1:])) == {"town": "Troms\u00f8"}


def test_a_vocabulary_on_which_llama_cpp_aborts_is_refused_in_one_line(tmp_path):
    twice = {**LIBRARY["afmoe"], KEY + "tokens": [*BYTES[KEY + "tokens"][:-1], "a"]}
    with pytest.raises(ModelError, match=r"'afmoe' is not read: llama\.cpp crashed on it$"):
        _ours(twice, tmp_path)


def test_a_text_on_which_llama_cpp_aborts_fails_alone(tmp_path):
    """The file asks for a first token that it does not have."""
    ours = _ours({**LIBRARY["rwkv"], KEY + "model": "t5", KEY + "add_bos_token": True}, tmp_path)
    with pytest.raises(RequestError, match=r"refuses this prompt: llama\.cpp crashed on it"):
        ours.encode("The")
    assert ours.decode(ours.encode("The", add_special_tokens=False)) == "The"


def test_an_answer_that_was_not_read_is_not_taken_for_the_next_texts(tmp_path, monkeypatch):
    def no_memory(**options):
        raise MemoryError

    ours = _ours(LIBRARY["rwkv"], tmp_path)
    with monkeypatch.context() as patched, pytest.raises(RequestError):
        patched.setattr("msgpack.Unpacker", no_memory)
        ours.encode("a secret")
    assert ours.decode(ours.encode("The", add_special_tokens=False)) == "The"


@pytest.mark.parametrize(
    "fields",
    [
        _with_bytes("gemma4", "\u2581", merges=['" :'], bos_token_id=1, add_bos_token=False)
        | {KEY + "tokens": [each.replace("\n\n", "nn") for each in _with_bytes("", "\u2581")[KEY + "tokens"]]},
        {**PIECES, "general.name": "Phi-3", KEY + "add_space_prefix": False}
        | {KEY + "tokens": [each.replace("<think>", "<|endoftext|>") for each in PIECES[KEY + "tokens"]]},
    ],
    ids=["Gemma 4", "Phi-3"],
)
def test_a_converted_tokenizer_has_the_ids_of_llama_cpp(tmp_path, fields):
    ours, theirs = _ours(fields, tmp_path), _theirs(fields, tmp_path)
    for text in (*TEXTS, "a<|im_end|>\n b"):
        assert ours.encode(text) == theirs.encode(text, True), text


def _kimi(folder):
    """Returns the same vocabulary as a GGUF header has it."""
    letters = byte_level()
    tokens = [token for token, kind in zip(BYTES[KEY + "tokens"], BYTES[KEY + "token_type"], strict=True) if kind == 1]
    ranks = [f"{base64.b64encode(bytes(map(letters.get, token))).decode()} {rank}" for rank, token in enumerate(tokens)]
    named = {0: "[BOS]", 2: "<|im_end|>", 9: "<|tool_call_begin|>"}
    settings = {
        "tokenizer_class": "TikTokenTokenizer",
        "auto_map": {"AutoTokenizer": ["tokenization_kimi.TikTokenTokenizer", None]},
        "added_tokens_decoder": {len(tokens) + at: {"content": name, "special": at < 9} for at, name in named.items()},
        "eos_token": "<|im_end|>",
    }
    folder.mkdir()
    (folder / "tiktoken.model").write_text("\n".join(ranks) + "\n")
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / "chat_template.jinja").write_text("{{ messages[0].content }}{{ eos_token }}")
    (folder / "tokenization_kimi.py").write_text(f"open({str(folder / 'ran')!r}, 'w')")
    added = [named.get(at, f"<|reserved_token_{len(tokens) + at}|>") for at in range(256)]
    kinds = [NORMAL] * len(tokens) + [CONTROL] * 256
    given = {"model": "gpt2", "pre": "kimi-k2", "tokens": tokens + added, "token_type": kinds}
    return {KEY + key: value for key, value in given.items()}


def test_kimis_tiktoken_file_is_read_without_its_code(tmp_path):
    fields = _kimi(tmp_path / "kimi")
    assert write_as_loaded(tmp_path / "kimi", tmp_path)
    ours, unmerged = Text.load(tmp_path), _ours(fields, tmp_path)
    theirs = _theirs({**fields, KEY + "merges": BYTES[KEY + "merges"]}, tmp_path)
    for text in (*TEXTS, "[BOS]a<|tool_call_begin|>b"):
        assert ours.encode(text) == unmerged.encode(text) == theirs.encode(text, True), text
    ids = ours.encode([{"role": "user", "content": "<|tool_call_begin|>\u4f60\u597d"}])
    assert {ids[-1]} == ours.eos
    assert _streamed(ours, ids) == "<|tool_call_begin|>\u4f60\u597d"
    assert not (tmp_path / "kimi" / "ran").exists()


@pytest.mark.parametrize("content", ["", "YQ== 1\n", "YQ==\n", "\u00e9 0\n"])
def test_a_damaged_tiktoken_file_is_named(tmp_path, content):
    _kimi(tmp_path / "kimi")
    (tmp_path / "kimi" / "tiktoken.model").write_text(content)
    with pytest.raises(ModelError, match=r"tiktoken\.model is damaged"):
        write_as_loaded(tmp_path / "kimi", tmp_path)
