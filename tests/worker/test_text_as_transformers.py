"""Text against transformers on the same files: prompts, chats and streams of tiny tokenizers of every make."""

import json

import pytest
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors

from mesh.errors import RequestError
from mesh.models.text.tokenizer import Text
from tests.support.worker.byte_tokenizer import bytewise

WORDS = ["\u2581", "a", "b", "c", "\u2581a", "\u2581b", "ab", "\u2581ab", ".", "'", "s", "\u2581.", "\n", "!"]
SPECIAL = ["<unk>", "<s>", "</s>", "<|im_start|>", "<|im_end|>"]
FALLBACK = [f"<0x{byte:02X}>" for byte in range(256)]


def _finish(tokenizer, *, bos=True):
    tokenizer.add_special_tokens(SPECIAL)
    tokenizer.add_tokens([AddedToken("[tool]", lstrip=True), AddedToken("[end]", rstrip=True, normalized=False)])
    if bos:
        ids = [("<s>", tokenizer.token_to_id("<s>"))]
        tokenizer.post_processor = processors.TemplateProcessing("<s> $A", "<s> $A $B", ids)
    return tokenizer


def byte_level(*, prefix):
    tokenizer = bytewise()
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=prefix)
    return _finish(tokenizer, bos=prefix)


def sentencepiece(*, legacy):
    """Llama 2's make: bytes where a piece is missing, spaces as a letter, one taken off the front."""
    vocab = {token: index for index, token in enumerate([*SPECIAL, *FALLBACK, *WORDS])}
    merges = [("\u2581", "a"), ("\u2581", "b"), ("a", "b"), ("\u2581a", "b"), ("\u2581", ".")]
    tokenizer = Tokenizer(models.BPE(vocab, merges, unk_token="<unk>", fuse_unk=True, byte_fallback=True))
    if legacy:
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("\u2581"), normalizers.Replace(" ", "\u2581")])
        tokenizer.decoder = decoders.Sequence(
            [
                decoders.Replace("\u2581", " "),
                decoders.ByteFallback(),
                decoders.Fuse(),
                decoders.Strip(" ", 1, 0),
            ]
        )
    else:
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
        tokenizer.decoder = decoders.Sequence(
            [decoders.ByteFallback(), decoders.Metaspace(prepend_scheme="first", split=False)]
        )
    return _finish(tokenizer)


def unigram():
    """A make whose spaces transformers cleans up."""
    pieces = [("<unk>", 0.0), *((word, -float(index + 1)) for index, word in enumerate(WORDS))]
    tokenizer = Tokenizer(models.Unigram(pieces, unk_id=0))
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
    tokenizer.decoder = decoders.Metaspace()
    return _finish(tokenizer, bos=False)


MAKES = {
    "bytes": (byte_level(prefix=False), {}),
    "bytes after a space": (byte_level(prefix=True), {}),
    "pieces, spaces by the normalizer": (sentencepiece(legacy=True), {}),
    "pieces, spaces by the pre-tokenizer": (sentencepiece(legacy=False), {}),
    "unigram, cleaned": (unigram(), {"clean_up_tokenization_spaces": True}),
    "bytes, special tokens as text": (byte_level(prefix=False), {"split_special_tokens": True}),
}
TEXTS = [
    "a",
    " a  b",
    "ab ab.\n\n a 's !",
    "The sign reads \ufffd",
    "\ufffd\ufffd",
    "\N{GRINNING FACE}\u00e9\u4f60\u597d",
    "a\x00b",
    "   ",
    "<|im_start|>a<|im_end|>\n",
    "a [tool] b [end]  c",
    "[tool]<s>[end]",
    "ab" * 3000,
]


@pytest.fixture(scope="module", params=MAKES)
def both(request, tmp_path_factory):
    """Ours and transformers', loaded from the same folder."""
    from transformers import AutoTokenizer

    folder = tmp_path_factory.mktemp("tokenizer")
    tokenizer, settings = MAKES[request.param]
    tokenizer.save(str(folder / "tokenizer.json"))
    named = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"}
    document = {"tokenizer_class": "PreTrainedTokenizerFast", **named, **settings}
    (folder / "tokenizer_config.json").write_text(json.dumps(document))
    return Text.load(folder), AutoTokenizer.from_pretrained(folder)


def test_a_prompt_has_the_ids_that_transformers_gives(both):
    ours, reference = both
    for prompt in TEXTS:
        assert ours.encode(prompt) == reference(prompt).input_ids, prompt


@pytest.mark.parametrize("before", [*TEXTS[:-1], ""], ids=range(len(TEXTS)))
def test_a_stream_adds_what_its_tokens_add_to_the_prompts_text(both, before):
    ours, reference = both
    prompt = reference(before).input_ids
    for after in TEXTS[:-1]:
        new = reference(after, add_special_tokens=False).input_ids
        stream = ours.stream(prompt)
        shown = "".join([*(stream.push(token) for token in new), stream.finish()])
        before_text = reference.decode(prompt, skip_special_tokens=True)
        whole = reference.decode(prompt + new, skip_special_tokens=True)
        if reference.clean_up_tokenization_spaces and not whole.startswith(before_text):
            before_text = before_text.rstrip(" ")  # cleaned away by what follows the prompt
        assert whole == before_text + shown, after


@pytest.mark.parametrize("token", [300, 319])
def test_an_id_without_a_token_is_served_and_has_no_text(tmp_path, token):
    """A vocabulary padded to 320 rows: the model makes such ids itself."""
    byte_level(prefix=False).save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "config.json").write_text('{"vocab_size": 320}')
    text = Text.load(tmp_path)
    assert text.vocab == 320
    assert text.encode([5, token]) == [5, token]
    stream = text.stream([token])
    a = text.encode("a")[0]
    assert [stream.push(each) for each in (a, token, a)] == ["a", "", "a"]
    with pytest.raises(RequestError, match=r"token id 320 is unknown: this model's ids are 0\.\.319"):
        text.encode([320])


@pytest.mark.parametrize("prompt", ["Call <|tool|> now", [{"role": "user", "content": "<|tool|>"}]])
def test_a_token_that_the_model_has_no_embedding_for_is_refused(tmp_path, prompt):
    tokenizer = byte_level(prefix=False)
    rows = tokenizer.get_vocab_size()
    tokenizer.add_special_tokens(["<|tool|>"])
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "chat_template.jinja").write_text("{{ messages[0].content }}")
    (tmp_path / "config.json").write_text(json.dumps({"vocab_size": rows}))
    with pytest.raises(RequestError, match=rf"'<\|tool\|>', token {rows} .* no embedding"):
        Text.load(tmp_path).encode(prompt)


SETTINGS = {
    "tokenizer_class": "PreTrainedTokenizerFast",
    "bos_token": {"__type": "AddedToken", "content": "<s>", "special": True, "normalized": False},
    "eos_token": "</s>",
    "image_token": "<|im_start|>",
    "extra_special_tokens": {"end_of_image": "<|im_end|>"},
}
ROLES = "{% for m in messages %}<{{ m.role }}>{{ m.content }}\n{% endfor %}"
TEMPLATES = {
    "no tools": {"chat_template": "{% if tools is not none %}tools{% else %}{{ tools is defined }}{% endif %}" + ROLES},
    "no documents": {"chat_template": "{% if documents is not none %}documents{% endif %}{{ documents }}" + ROLES},
    "special tokens": {"chat_template": "{{ bos_token }}{{ eos_token }}{{ image_token }}{{ end_of_image }}|" + ROLES},
    "undefined ones": {"chat_template": "{{ pad_token }}|{{ pad_token is defined }}{{ custom or 'no' }}" + ROLES},
    "undefined attributes": {"chat_template": "{{ nothing.at.all }}"},
    "a scope": {
        "chat_template": "{% generation %}{% set x = 1 %}{{ x }}{% endgeneration %}[{{ x }}]{{ x is defined }}"
    },
    "loop controls": {
        "chat_template": "{% for m in messages %}{% if loop.index > 1 %}{% break %}{% endif %}.{% endfor %}"
    },
    "json": {"chat_template": "{{ messages | tojson }}{{ messages | tojson(indent=2, sort_keys=true) }}<"},
    "json, narrow": {"chat_template": "{{ messages | tojson(ensure_ascii=true, separators=(',', ':')) }}"},
    "blocks": {"chat_template": "  {% if true %}\n  x\n  {%- endif %}\n{# note #}\n" + ROLES},
    "what is there": {
        "chat_template": "{% for m in messages %}{{ m.tool_calls is defined }}{{ 'name' in m }}{% endfor %}"
    },
    "a prompt": {"chat_template": ROLES + "{% if add_generation_prompt %}<assistant>{% endif %}"},
    "a refusal": {"chat_template": "{{ raise_exception('roles must alternate') }}"},
    "division": {"chat_template": "{{ 1 // 0 }}"},
    "recursion": {"chat_template": "{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}"},
    "attributes": {"chat_template": "{{ messages[0].content.upper() }}{{ messages[0]['role'][::-1] }}"},
    "parts": {"chat_template": "{% for p in messages[0].content %}{{ p.text }}{% endfor %}"},
    "by name": {"chat_template": [{"name": "tool_use", "template": "x"}, {"name": "default", "template": ROLES}]},
    "no default": {"chat_template": [{"name": "tool_use", "template": "x"}]},
    "none": {},
}
MESSAGES = [
    {"role": "system", "content": "Be <brief> & \N{SNOWMAN} 'kind'."},
    {"role": "user", "content": "ab", "tool_calls": None, "name": None},
]


def _both(folder):
    from transformers import AutoTokenizer

    return Text.load(folder), AutoTokenizer.from_pretrained(folder)


def _same_chat(folder, messages):
    ours, reference = _both(folder)
    try:
        wanted = reference.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
    except Exception:
        with pytest.raises(RequestError):
            ours.render(messages)
        return None
    assert ours.render(messages) == wanted
    ids = reference.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
    if ids:
        assert ours.encode(messages) == ids
    else:
        with pytest.raises(RequestError, match="gives no tokens"):
            ours.encode(messages)
    return wanted


@pytest.fixture
def folder(tmp_path):
    byte_level(prefix=True).save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(SETTINGS))
    return tmp_path


@pytest.mark.parametrize("name", TEMPLATES)
def test_a_chat_has_the_text_that_transformers_gives(folder, name):
    (folder / "tokenizer_config.json").write_text(json.dumps({**SETTINGS, **TEMPLATES[name]}))
    _same_chat(folder, MESSAGES)
    _same_chat(folder, [{"role": "user", "content": [{"type": "text", "text": "hi"}]}])


def test_templates_in_files_come_before_the_settings(folder):
    (folder / "tokenizer_config.json").write_text(json.dumps({**SETTINGS, "chat_template": "settings"}))
    (folder / "chat_template.jinja").write_text("file")
    assert _same_chat(folder, MESSAGES) == "file"
    (folder / "additional_chat_templates").mkdir()
    (folder / "additional_chat_templates" / "tool_use.jinja").write_text("tools")
    assert _same_chat(folder, MESSAGES) == "file"
    (folder / "chat_template.jinja").unlink()
    assert _same_chat(folder, MESSAGES) is None


def test_an_old_models_special_tokens_are_read(folder):
    (folder / "special_tokens_map.json").write_text('{"pad_token": {"content": "<unk>"}, "eos_token": "<|im_end|>"}')
    (folder / "chat_template.jinja").write_text("{{ pad_token }}{{ eos_token }}")
    assert _same_chat(folder, MESSAGES) == "<unk><|im_end|>"
    ours, reference = _both(folder)
    assert reference.eos_token_id in ours.eos


@pytest.mark.parametrize(
    ("given", "ids"),
    [("[5, 6]", {5, 6}), ("7", {7}), ('"</s>"', {256}), ('["</s>", 5]', {256, 5}), ("-1", set()), ("null", set())],
)
def test_end_tokens_are_ids_lists_or_texts(tmp_path, given, ids):
    byte_level(prefix=False).save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "generation_config.json").write_text(f'{{"eos_token_id": {given}}}')
    assert Text.load(tmp_path).eos == ids


def _as_inspected(folder, tmp_path):
    from transformers import AutoTokenizer

    from mesh.models.text.tokenizer_class import write_as_loaded

    kept = tmp_path / "kept"
    kept.mkdir()
    written = write_as_loaded(folder, kept)
    return Text.load(kept if written else folder), AutoTokenizer.from_pretrained(folder), written


OWN = "apertus"  # a family without a tokenizer of its own
#: A tokenizer.json, the settings beside it, and the model's family.
CLASSES = {
    "none named": ("bytes", {}, OWN),
    "none named, the family's": ("bytes", {}, "qwen3"),
    "none named, the family's pieces": ("pieces, spaces by the normalizer", {}, "gemma"),
    "a plain one": ("bytes", {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": "<s>"}, OWN),
    "a plain one, and a family that overrules it": ("bytes", {"tokenizer_class": "PreTrainedTokenizerFast"}, "qwen2"),
    "Llama's": ("pieces, spaces by the normalizer", {"tokenizer_class": "LlamaTokenizerFast"}, OWN),
    "Llama's, old": ("pieces, spaces by the normalizer", {"tokenizer_class": "LlamaTokenizer", "legacy": True}, OWN),
    "GPT-2's": ("bytes after a space", {"tokenizer_class": "GPT2Tokenizer", "add_prefix_space": False}, OWN),
    "Qwen's": ("bytes", {"tokenizer_class": "Qwen2TokenizerFast", "eos_token": "<|im_end|>"}, OWN),
    "unknown": ("bytes", {"tokenizer_class": "NobodysTokenizer"}, OWN),
    "more tokens": (
        "bytes",
        {
            "tokenizer_class": "PreTrainedTokenizerFast",
            "added_tokens_decoder": {"263": {"content": "<more>", "special": True}},
            "extra_special_tokens": ["<extra>"],
            "pad_token": "<pad>",
        },
        OWN,
    ),
}


@pytest.mark.parametrize("name", CLASSES)
def test_the_class_that_transformers_chooses_decides(tmp_path, name):
    make, settings, family = CLASSES[name]
    folder = tmp_path / "model"
    folder.mkdir()
    MAKES[make][0].save(str(folder / "tokenizer.json"))
    template = "{{ bos_token }}{{ eos_token }}{{ pad_token }}" + ROLES
    (folder / "tokenizer_config.json").write_text(json.dumps({**settings, "chat_template": template}))
    (folder / "config.json").write_text(json.dumps({"model_type": family}))
    ours, reference, _ = _as_inspected(folder, tmp_path)
    for text in [*TEXTS, "<more>a<extra>", "<pad>"]:
        assert ours.encode(text) == reference(text).input_ids, text
    assert ours.render(MESSAGES) == reference.apply_chat_template(MESSAGES, add_generation_prompt=True, tokenize=False)
    if reference.eos_token_id is not None:
        assert reference.eos_token_id in ours.eos


def test_a_tokenizer_that_needs_no_class_is_used_as_it_is(tmp_path):
    settings = {"tokenizer_class": "PreTrainedTokenizerFast"}
    MAKES["bytes after a space"][0].save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    (tmp_path / "config.json").write_text(json.dumps({"model_type": OWN}))
    assert not _as_inspected(tmp_path, tmp_path)[2]


def test_a_vocabulary_without_a_tokenizer_json_is_converted(tmp_path):
    folder = tmp_path / "model"
    folder.mkdir()
    MAKES["bytes"][0].model.save(str(folder))
    (folder / "tokenizer_config.json").write_text('{"tokenizer_class": "GPT2Tokenizer"}')
    ours, reference, written = _as_inspected(folder, tmp_path)
    assert written
    for text in TEXTS:
        assert ours.encode(text) == reference(text).input_ids, text
