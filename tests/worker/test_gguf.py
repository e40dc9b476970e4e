"""GGUF: the tokens of the model that was converted; what a header says and is not honoured is refused by name."""

import json
from pathlib import Path

import gguf
import numpy as np
import pytest
import torch

from mesh.errors import ModelError
from mesh.models.gguf_parts import parts
from mesh.models.resolve import resolve
from mesh.models.text.tokenizer import Text
from mesh.weights.scan import scan
from mesh.worker.backends.pytorch.stage import StageModel
from mesh.worker.inspect import _spec, inspect_model
from mesh.worker.loader.header_spec import gguf_spec
from mesh.worker.loader.source import open_model
from tests.support.weights.mock_hub import MockHub, files_of
from tests.support.worker.gguf_files import rope_factors, write_gguf
from tests.support.worker.small_models import LLAMA3, VOCAB, YARN, Ring, build, step, whole

PROMPT = [3, 14, 15, 9, 26, 5, 35, 8, 9, 79, 32, 38]


def _greedy(model, prompt, count):
    made = model.generate(
        torch.tensor([prompt]),
        attention_mask=torch.ones(1, len(prompt), dtype=torch.long),
        max_new_tokens=count,
        do_sample=False,
        eos_token_id=None,
    )
    return made[0, len(prompt) :].tolist()


def _long(prompt):
    """A prompt over positions whose rotary angles differ between the scalings."""
    return (prompt * 4)[:40]


@pytest.mark.parametrize("family", ["llama", "qwen2", "qwen3"])
@pytest.mark.parametrize("kind", [None, "Q8_0", "F16", "BF16", "Q4_0"])
def test_tensors_are_what_transformers_makes_of_them(tmp_path, family, kind):
    import transformers
    from transformers.modeling_gguf_pytorch_utils import load_gguf_checkpoint

    path = write_gguf(tmp_path / "model.gguf", family, kind=kind and gguf.GGMLQuantizationType[kind])
    source = open_model(str(path))
    config = transformers.CONFIG_MAPPING[family].from_dict(source.config)
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(config)
    expected = load_gguf_checkpoint(path, return_tensors=True, model_to_load=model)["tensors"]
    assert set(expected) <= source.names()
    for name, tensor in expected.items():
        out = torch.empty(source.shape(name))
        source.read_into(out, name, (0,) * out.dim())
        torch.testing.assert_close(out, tensor, msg=name, rtol=0, atol=0)
    name = "model.layers.1.self_attn.k_proj.weight"
    half = source.shape(name)[0] // 3
    block = torch.empty(2 * half, 48)
    source.read_into(block, name, (half, 0))
    torch.testing.assert_close(block, expected[name][half:], rtol=0, atol=0)


ROPE = {"original_max_position_embeddings": 16}
YARN_KEYS = {"{arch}.rope.scaling.type": "yarn", "{arch}.rope.scaling.factor": 4.0}


@pytest.mark.parametrize(
    "name", ["llama with biases", "llama, yarn rotary", "qwen2", "qwen3", "gemma", "gemma2", "gemma3"]
)
def test_the_header_gives_the_spec_that_transformers_modules_give(tmp_path, name):
    family, keys = "llama" if "llama" in name else name, YARN_KEYS if name in ("qwen2", "gemma3") else {}
    path = write_gguf(tmp_path / "model.gguf", family, model=None if name == "qwen3" else build(name), keys=keys)
    source = open_model(str(path))
    assert gguf_spec(parts(path), source.config, "model") == _spec(source, path)


#: A model as transformers has it, and what llama.cpp's converter says of it.
MODELS = {
    "as it is": ("llama, yarn rotary", {"rope_parameters": {"rope_type": "default", "rope_theta": 500.0}}, {}),
    "linear": (
        "qwen2",
        {"rope_parameters": {"rope_type": "linear", "rope_theta": 1e4, "factor": 4.0}},
        {"{arch}.rope.scaling.type": "linear", "{arch}.rope.scaling.factor": 4.0},
    ),
    "a factor alone": (
        "qwen2",
        {"rope_parameters": {"rope_type": "linear", "rope_theta": 1e4, "factor": 4.0}},
        {"{arch}.rope.scaling.factor": 4.0},
    ),
    "yarn": ("llama, yarn rotary", {}, {**YARN_KEYS, "{arch}.rope.scaling.original_context_length": 64}),
    "yarn, attention": (
        "llama, yarn rotary",
        {"rope_parameters": {**YARN, **ROPE, "attention_factor": 1.5 * (1 + 0.1 * np.log(4)), "beta_fast": 8}},
        {
            **YARN_KEYS,
            "{arch}.rope.scaling.original_context_length": 16,
            "{arch}.rope.scaling.attn_factor": 1.5,
            "{arch}.rope.scaling.yarn_beta_fast": 8.0,
        },
    ),
    "gemma": ("gemma", {}, {}),
    "gemma2": ("gemma2", {}, {}),
    "gemma3": ("gemma3", {}, {}),
    "long heads": ("qwen3", {"head_dim": 24}, {}),
    "biases": ("llama with biases", {}, {}),
    "head dimension": ("llama, yarn rotary", {"head_dim": 12, "rope_parameters": {"rope_theta": 1e4}}, {}),
}


@pytest.mark.parametrize("name", MODELS)
def test_tokens_are_those_of_the_model_that_was_converted(tmp_path, name):
    base, changes, keys = MODELS[name]
    model = build(base, **changes)
    path = write_gguf(tmp_path / "model.gguf", base.split()[0].strip(","), model=model, keys=keys)
    assert Ring([[whole(path)]]).greedy(_long(PROMPT), 12) == _greedy(model, _long(PROMPT), 12)


def test_rotary_frequencies_in_a_tensor_are_used(tmp_path):
    model = build("llama 3 rotary, tied")
    factors = {"rope_freqs.weight": rope_factors(LLAMA3, 8)}
    path = write_gguf(tmp_path / "model.gguf", model=model, tensors=factors)
    expected = _greedy(model, _long(PROMPT), 12)
    assert Ring([[whole(path)]]).greedy(_long(PROMPT), 12) == expected
    plain = write_gguf(tmp_path / "plain.gguf", model=model)
    assert Ring([[whole(plain)]]).greedy(_long(PROMPT), 12) != expected  # or the case would show nothing


@pytest.mark.parametrize("length", [12, 40])
def test_short_and_long_rotary_factors_are_used(tmp_path, length):
    short, long = [1.0, 1.5, 2.0, 4.0], [1.0, 2.0, 8.0, 16.0]
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "short_factor": short, "long_factor": long}
    model = build("llama, yarn rotary", rope_parameters={**rope, "factor": 8.0, "attention_factor": 1.25, **ROPE})
    path = write_gguf(
        tmp_path / "model.gguf",
        model=model,
        keys={
            "{arch}.rope.scaling.type": "longrope",
            "{arch}.rope.scaling.attn_factor": 1.25,
            "{arch}.rope.scaling.original_context_length": 16,
        },
        tensors={
            "rope_factors_short.weight": np.array(short, np.float32),
            "rope_factors_long.weight": np.array(long, np.float32),
        },
    )
    prompt = _long(PROMPT)[:length]
    assert Ring([[whole(path)]]).greedy(prompt, 3) == _greedy(model, prompt, 3)


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"general.architecture": "t5"}, "architecture t5 is an encoder with a decoder"),
        ({"{arch}.rope.dimension_count": 4}, "llama.rope.dimension_count other than a head's length, 8, is not"),
        ({"{arch}.attention.value_length": 16}, "llama.attention.value_length other than"),
        ({"{arch}.attention.sliding_window": 32}, "llama.attention.sliding_window"),
        ({"{arch}.attention.head_count_kv": [3, 3, 6, 3]}, "head_count_kv that differs from layer to layer"),
        ({"{arch}.attention.clamp_kqv": 8.0}, "llama.attention.clamp_kqv changes the model"),
        ({"{arch}.logit_scale": 0.0625}, "llama.logit_scale changes the model"),
        ({"{arch}.expert_count": 8}, "llama.expert_count is 8, and 0 of them are used"),
        ({"{arch}.attention.causal": False}, "llama.attention.causal changes the model"),
        ({"{arch}.pooling_type": 4}, "is a reranker without its classifier"),
        ({"{arch}.something_new": 2.0}, "llama.something_new is unknown here"),
        ({"{arch}.rope.scaling.type": "ntk"}, "llama.rope.scaling.type of this name"),
        ({"{arch}.rope.scaling.type": "longrope"}, "llama.rope.scaling.type"),
        ({"{arch}.rope.scaling.attn_factor": 1.5}, "attn_factor without YaRN"),
        ({"{arch}.context_length": None}, "does not say llama.context_length"),
        ({"{arch}.block_count": 5}, r"has no tensor blk\.4"),
        ({"{arch}.block_count": 3}, r"tensor blk\.3\.\S+ is not supported in a llama model"),
        ({"{arch}.embedding_length": 64}, "which does not fit its header"),
        ({"{arch}.attention.layer_norm_rms_epsilon": -1.0}, "not a number above 0"),
        ({"tokenizer.ggml.model": "morse"}, "tokenizer.ggml.model 'morse' .* is not read: .*unknown tokenizer"),
        ({"tokenizer.ggml.pre": "morse"}, "tokenizer.ggml.pre 'morse' is not read: .*unknown pre-tokenizer"),
        ({"tokenizer.ggml.tokens": None}, "has no tokenizer"),
        ({"tokenizer.ggml.merges": None}, "does not say tokenizer.ggml.merges"),
        ({"tokenizer.ggml.scores": [1.0]}, "differ in length"),
    ],
)
def test_what_a_header_says_and_is_not_served_is_named(tmp_path, keys, reason):
    path = write_gguf(tmp_path / "model.gguf", keys=keys)
    with pytest.raises(ModelError, match=reason) as caught:
        inspect_model(str(path), tmp_path / "cache")
    assert "\n" not in str(caught.value)


def test_a_refusal_takes_no_torch(tmp_path):
    """From the header, in a second: a process that refuses has not imported torch."""
    import subprocess
    import sys

    path = write_gguf(tmp_path / "model.gguf", keys={"{arch}.logit_scale": 0.5})
    code = (
        "import sys; from mesh.worker.inspect import main; "
        f"code = main([{str(path)!r}, '--cache', {str(tmp_path / 'cache')!r}]); "
        "sys.exit(code if not {'torch', 'transformers'} & set(sys.modules) else 99)"
    )
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=60, check=False)
    assert ended.returncode == ModelError.exit_code
    assert "logit_scale" in json.loads(ended.stdout)["message"]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"drop": ["blk.2.ffn_up.weight"]}, r"has no tensor blk\.2\.ffn_up\.weight"),
        ({"drop": ["output_norm.weight"]}, r"has no tensor output_norm\.weight"),
        (
            {"tensors": {"blk.0.attn_qkv.weight": np.ones((4, 4), np.float32)}},
            r"blk\.0\.attn_qkv\.weight is not supported",
        ),
        ({"tensors": {"blk.1.ffn_up.weight": np.ones((4, 48), np.float32)}}, "has shape"),
        ({"tensors": {"rope_freqs.weight": np.ones(3, np.float32)}}, "rotary factors"),
        ({"tensors": {"rope_freqs.weight": np.zeros(4, np.float32)}}, "rotary factors are not numbers above 0"),
        ({"tensors": {"output_norm.weight": np.ones(48, np.int8)}}, "stored as I8, which is not dequantised"),
    ],
)
def test_tensors_that_do_not_make_the_model_are_named(tmp_path, changes, reason):
    path = write_gguf(tmp_path / "model.gguf", **changes)
    with pytest.raises(ModelError, match=reason):
        open_model(str(path))


def test_numbers_of_double_precision_are_read(tmp_path):
    norm = np.linspace(0.5, 1.5, 48)
    path = write_gguf(tmp_path / "model.gguf", tensors={"output_norm.weight": norm})
    out = torch.empty(48)
    open_model(str(path)).read_into(out, "model.norm.weight", (0,))
    np.testing.assert_array_equal(out.numpy(), norm.astype(np.float32))


@pytest.mark.parametrize("keep", [0, 3, 20, 100, 1000, -4000])
def test_a_truncated_file_is_named(tmp_path, keep):
    path = write_gguf(tmp_path / "model.gguf", "qwen2")
    path.write_bytes(path.read_bytes()[:keep])
    with pytest.raises(ModelError, match=r"model\.gguf"):
        StageModel.load(whole(path))


@pytest.mark.parametrize(
    ("at", "bytes_", "reason"),
    [
        (4, b"\x01\0\0\0", "of version 1"),
        (4, b"\0\0\0\x03", "of big-endian numbers"),
        (8, b"\xff" * 8, "damaged or truncated"),
        (16, b"\xff" * 8, "damaged or truncated"),
        (24, b"\xff" * 8, "damaged or truncated"),
    ],
)
def test_a_header_that_lies_is_refused(tmp_path, at, bytes_, reason):
    path = write_gguf(tmp_path / "model.gguf")
    data = bytearray(path.read_bytes())
    data[at : at + len(bytes_)] = bytes_
    path.write_bytes(data)
    with pytest.raises(ModelError, match=reason):
        open_model(str(path))


def test_an_unknown_type_and_a_place_beyond_the_file_are_named(tmp_path):
    path = write_gguf(tmp_path / "model.gguf")
    data = path.read_bytes()
    entry = b"output_norm.weight" + (1).to_bytes(4, "little") + (48).to_bytes(8, "little")
    at = data.index(entry) + len(entry)
    path.write_bytes(data[:at] + (99).to_bytes(4, "little") + data[at + 4 :])
    with pytest.raises(ModelError, match=r"tensor output_norm\.weight is stored in ggml's type 99"):
        open_model(str(path))
    path.write_bytes(data[: at + 4] + (1 << 40).to_bytes(8, "little") + data[at + 12 :])
    with pytest.raises(ModelError, match=r"output_norm\.weight lies beyond its end"):
        open_model(str(path))


@pytest.fixture
def split(tmp_path):
    folder = tmp_path / "split"
    folder.mkdir()
    write_gguf(folder / "model.gguf", split=9)
    return folder


def test_a_split_model_is_one_model_whichever_part_is_named(split, tmp_path):
    expected = Ring([[whole(write_gguf(tmp_path / "model.gguf"))]]).greedy(PROMPT, 8)
    parts = sorted(split.glob("*.gguf"))
    assert len(parts) > 3
    for named in (parts[0], parts[2], split):
        assert Ring([[whole(named)]]).greedy(PROMPT, 8) == expected
    answer = inspect_model(str(split), tmp_path / "cache")
    assert Ring([[whole(answer["path"])]]).greedy(PROMPT, 8) == expected


def test_a_split_model_of_the_hub_is_inspected_as_its_files_are(tmp_path, monkeypatch):
    folder = tmp_path / "repository" / "F32"
    folder.mkdir(parents=True)
    factors = {"rope_freqs.weight": rope_factors(LLAMA3, 8)}
    write_gguf(folder / "model-F32.gguf", model=build("llama 3 rotary, tied"), tensors=factors, split=9)
    with MockHub() as hub:
        hub.repositories["Org/Model"] = files_of(folder.parent)
        hub.use(monkeypatch, tmp_path / "hf")
        there, here = (inspect_model(name, tmp_path / "cache") for name in ("org/model:f32", str(folder)))
    assert there["spec"] == {**here["spec"], "name": "Org/Model:f32"} and there["outline"]
    assert scan(Path(there["path"]), "m").files[-3:] == scan(Path(here["path"]), "m").files[-3:], "settings, tokenizer"


def test_a_missing_part_is_named(split):
    part = sorted(split.glob("*.gguf"))[1]
    part.unlink()
    for named in (split, sorted(split.glob("*.gguf"))[0]):
        with pytest.raises(ModelError, match=rf"is one of \d parts, and {part.name} is not beside it"):
            open_model(str(named))


def test_parts_of_different_models_are_no_model(split):
    first, second, *_ = sorted(split.glob("*.gguf"))
    second.write_bytes(first.read_bytes())
    with pytest.raises(ModelError, match="is not part 2 of"):
        open_model(str(split))


def test_a_part_under_another_name_says_what_it_must_be_called(split, tmp_path):
    other = sorted(split.glob("*.gguf"))[0].rename(tmp_path / "renamed.gguf")
    with pytest.raises(ModelError, match=r"found by name: call it NAME-00001-of-0000\d\.gguf"):
        open_model(str(other))


def test_a_folder_of_one_model_is_served_and_of_two_names_both(tmp_path):
    write_gguf(tmp_path / "a.gguf")
    assert resolve(str(tmp_path)) == tmp_path / "a.gguf"
    assert step(StageModel.load(whole(tmp_path)), 0, [1, 2]).shape == (VOCAB,)
    write_gguf(tmp_path / "b.gguf")
    with pytest.raises(ModelError, match=r"holds 2 GGUF models, a\.gguf and b\.gguf: name the file"):
        resolve(str(tmp_path))


@pytest.mark.parametrize(
    ("keys", "ends"),
    [
        ({"tokenizer.ggml.eos_token_id": 7}, {7}),
        (
            {"tokenizer.ggml.eos_token_id": 7, "tokenizer.ggml.eot_token_id": 9, "tokenizer.ggml.eom_token_id": 11},
            {7, 9, 11},
        ),
        ({"tokenizer.ggml.eot_token_id": 9}, {9}),
        ({"tokenizer.ggml.eos_token_id": [7, 8]}, {7, 8}),
        ({"tokenizer.ggml.eos_token_id": 4294967295}, set()),
    ],
)
def test_every_end_token_of_a_header_ends_a_stream(tmp_path, keys, ends):
    path = write_gguf(tmp_path / "model.gguf", keys=keys)
    assert set(inspect_model(str(path), tmp_path / "cache")["eos"]) == ends


def test_end_tokens_are_known_by_their_text(tmp_path):
    from tests.support.worker.gguf_files import WORDS

    words = [*WORDS[:-3], "<|eot_id|>", "<|im_end|>", "<end_of_turn>"]
    path = write_gguf(tmp_path / "model.gguf", keys={"tokenizer.ggml.tokens": words, "tokenizer.ggml.eos_token_id": 2})
    assert set(inspect_model(str(path), tmp_path / "cache")["eos"]) == {2, 94, 95, 96}


def test_a_vocabulary_shorter_than_the_embedding_is_padded(tmp_path):
    from tests.support.worker.gguf_files import WORDS

    path = write_gguf(tmp_path / "model.gguf", keys={"tokenizer.ggml.tokens": WORDS[:50]})
    answer = inspect_model(str(path), tmp_path / "cache")
    assert answer["spec"]["vocab"] == VOCAB
    assert Text.load(answer["tokenizer"]).encode([VOCAB - 1]) == [VOCAB - 1]


def test_a_file_that_changes_is_inspected_again(tmp_path, split):
    answer = inspect_model(str(split), tmp_path / "cache")
    part = sorted(split.glob("*.gguf"))[1]
    part.write_bytes(part.read_bytes() + bytes(64))
    assert inspect_model(str(split), tmp_path / "cache")["path"] != answer["path"]


@pytest.mark.parametrize("beside", ["mtp-m-Q8_0", "m-DFlash-b16", "m_eagle3", "mmproj-F16"])
def test_a_draft_head_or_projector_in_a_folder_is_no_second_model(tmp_path, beside):
    (tmp_path / f"{beside}.gguf").touch()
    assert resolve(str(tmp_path)) == tmp_path / f"{beside}.gguf"
    (tmp_path / "m-MTP-Q4_0.gguf").touch()
    assert resolve(str(tmp_path)) == tmp_path / "m-MTP-Q4_0.gguf"


@pytest.mark.parametrize(("number", "pooling"), [(0, "last"), (1, "mean"), (2, "cls"), (3, "last")])
def test_a_file_pools_as_its_header_says(tmp_path, number, pooling):
    write_gguf(tmp_path / "m.gguf", "qwen3", keys={"{arch}.pooling_type": number})
    found = Text.load(inspect_model(str(tmp_path / "m.gguf"), tmp_path / "cache")["tokenizer"]).pooling
    assert (found.pooling, found.embeds, found.unsupported) == (pooling, number > 0, "")
