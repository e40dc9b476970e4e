"""Quantised checkpoints give the numbers that their formats' own libraries give, whole and slice by slice."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from benchmarks.families.tiny import write
from mesh.errors import ModelError
from mesh.models.families import DEQUANTISED, check_served
from mesh.models.files import read_config
from mesh.worker.backends.ggml.files.numbers import Numbers
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.loader.skeleton import look
from mesh.worker.loader.source import open_model
from tests.support.worker.quantised_layers import AWQ_ORDER, CASES, library_made, slices, source, words
from tests.support.worker.small_models import Ring, build, greedy_of, shards, whole

FP8 = {"quant_method": "fp8", "weight_block_size": [4, 3]}
PROMPT = [5, 17, 33, 60, 8, 91, 44]


def check(found, name, expected):
    assert found.shape(name) == tuple(expected.shape)
    for spans in slices(expected.shape):
        block = expected[tuple(slice(*span) for span in spans)]
        out = torch.full(block.shape, torch.nan)
        found.read_into(out, name, tuple(first for first, _ in spans))
        assert torch.equal(out, block)


def test_eight_bits_with_a_scale_a_block(tmp_path):
    torch.manual_seed(0)
    weight, scale = torch.randn(10, 7).to(torch.float8_e4m3fn), torch.rand(3, 3) + 0.5
    found = source(tmp_path, {"w": weight, "w_scale_inv": scale, "norm": torch.ones(3)}, FP8)
    whole = scale.repeat_interleave(4, 0).repeat_interleave(3, 1)[:10, :7]
    check(found, "w", weight.float() * whole)
    check(found, "norm", torch.ones(3))
    assert "w_scale_inv" not in found


def test_experts_in_four_bits_as_transformers_unpacks_them(tmp_path):
    from transformers.integrations.mxfp4 import convert_moe_packed_tensors

    torch.manual_seed(0)
    blocks = torch.randint(0, 256, (3, 6, 2, 16), dtype=torch.uint8)
    scales = torch.randint(120, 134, (3, 6, 2), dtype=torch.uint8)
    found = source(tmp_path, {"e_blocks": blocks, "e_scales": scales}, {"quant_method": "mxfp4"})
    check(found, "e", convert_moe_packed_tensors(blocks, scales, dtype=torch.float32))


@pytest.mark.parametrize("name", sorted(CASES))
def test_a_layer_is_what_the_library_of_its_format_makes_of_it(tmp_path, name):
    stored = library_made(name)
    expected = stored.pop("expected")
    found = source(tmp_path, stored, CASES[name])
    check(found, "layer.weight", expected)
    assert found.names() == {"layer.weight", "model.layer.weight"}
    numbers = Numbers(tmp_path, read_config(tmp_path))
    for first, last in ((0, 32), (5, 18)):
        np.testing.assert_array_equal(numbers.rows("layer.weight", first, last - first), expected[first:last])


def quantise(method, weight):
    """A layer's tensors in groups of 16 inputs, and the weight that they stand for."""
    groups = weight.unflatten(1, (-1, 16))
    scales = (groups.abs().amax(2) / 7).half()
    codes = ((groups / scales[..., None].float()).round() + 8).flatten(1)
    meant = ((codes - 8).unflatten(1, (-1, 16)) * scales[..., None].float()).flatten(1)
    eights = torch.full(scales.T.shape, 8)
    if method == "gptq":
        parts = {"qweight": words(codes.T, 0), "qzeros": words(eights - 1, 1), "scales": scales.T}
    elif method == "awq":
        parts = {"qweight": words(codes.T, 1, AWQ_ORDER), "qzeros": words(eights, 1, AWQ_ORDER), "scales": scales.T}
    else:
        shape = torch.tensor(weight.shape)
        parts = {"weight_packed": words(codes, 1), "weight_scale": scales, "weight_shape": shape}
    return parts, meant


@pytest.mark.parametrize(
    "config",
    [
        {"quant_method": "gptq", "bits": 4, "group_size": 16},
        {"quant_method": "awq", "bits": 4, "group_size": 16},
        {
            "quant_method": "compressed-tensors",
            "format": "pack-quantized",
            "config_groups": {"group_0": {"targets": ["Linear"], "weights": {"num_bits": 4}}},
        },
    ],
    ids=lambda config: config["quant_method"],
)
def test_a_quantised_model_gives_its_tokens_in_stages_and_shards_and_in_llama_cpp(tmp_path, config):
    model = build("llama 3 rotary, tied", tie_word_embeddings=False)
    tensors = dict(model.state_dict())
    for name, module in model.model.layers.named_modules():
        if isinstance(module, torch.nn.Linear):
            path = f"model.layers.{name}"
            parts, module.weight.data = quantise(config["quant_method"], tensors.pop(f"{path}.weight"))
            tensors |= {f"{path}.{kind}": part.contiguous() for kind, part in parts.items()}
    model.config.save_pretrained(tmp_path)
    settings = json.loads((tmp_path / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps({**settings, "quantization_config": config}))
    save_file(tensors, tmp_path / "model.safetensors")
    made = model.generate(torch.tensor([PROMPT]), max_new_tokens=12, do_sample=False, eos_token_id=None, pad_token_id=0)
    expected = made[0, len(PROMPT) :].tolist()

    cuts = [replace(whole(tmp_path), stages=2, stage=stage, start=2 * stage, end=2 + 2 * stage) for stage in (0, 1)]
    two = {"cuts": [0, 1, 3], "columns": [0, 32, 80], "vocabulary": [0, 50, 97]}
    assert Ring([shards(each, **two) for each in cuts]).greedy(PROMPT, 12) == expected

    stages = [GgmlStage.load(replace(each, format="float32")) for each in cuts]
    assert greedy_of(stages, PROMPT, 12) == expected


def test_quantised_experts_are_joined_as_the_modules_have_them(tmp_path):
    write("qwen3_moe", tmp_path)
    name, tensors, meant = "model.layers.1.mlp.experts", load_file(tmp_path / "model.safetensors"), {}
    for path in [path for path in tensors if path.startswith(name)]:
        parts, meant[path] = quantise("gptq", tensors.pop(path))
        tensors |= {path.removesuffix("weight") + kind: part.contiguous() for kind, part in parts.items()}
    settings = {**json.loads((tmp_path / "config.json").read_text()), "quantization_config": CASES["gptq 4 bits"]}
    (tmp_path / "config.json").write_text(json.dumps(settings))
    save_file(tensors, tmp_path / "model.safetensors")
    found = open_model(str(tmp_path))
    found.check(look(found, torch.float32, "").needed())
    whole = [
        torch.cat([meant[f"{name}.{number}.{part}_proj.weight"] for part in ("gate", "up")]) for number in range(4)
    ]
    check(found, f"{name}.gate_up_proj", torch.stack(whole))


@pytest.mark.parametrize(
    ("tensors", "config", "reason"),
    [
        ({"w": (2,)}, {"quant_method": "fp8"}, "weight_block_size None"),
        ({"w": (2,)}, {"quant_method": "gptq", "checkpoint_format": "marlin"}, "checkpoint_format 'marlin'"),
        ({"w": (2,)}, {"quant_method": "awq", "version": "gemv"}, "version 'gemv'"),
        ({"w": (2,)}, {"quant_method": "compressed-tensors", "format": "marlin-24"}, "format 'marlin-24'"),
        (
            {"w": (2,)},
            {"quant_method": "compressed-tensors", "sparsity_config": {"format": "sparse-24-bitmask"}},
            "sparsity_config 'sparse-24-bitmask'",
        ),
        (
            {"a.qweight": (6, 32), "a.qzeros": (4, 3), "a.scales": (4, 32)},
            {"quant_method": "gptq", "bits": 3},
            "weights of 3 bits",
        ),
    ],
)
def test_a_variant_that_is_not_read_is_named_with_its_file_and_what_to_do(tmp_path, tensors, config, reason):
    with pytest.raises(ModelError) as refusal:
        source(tmp_path, {name: torch.ones(shape) for name, shape in tensors.items()}, config)
    line = str(refusal.value)
    assert line.startswith(f"{tmp_path}/config.json: quantization_config has {reason}")
    assert line.endswith("give the unquantised model or a GGUF file")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"layer.scales": None}, "has no tensor layer.scales"),
        ({"layer.scales": (32,)}, "layer.scales has shape"),
        ({"layer.qzeros": (0, 4)}, "layer.qzeros has shape"),
        ({"layer.g_idx": (64,)}, "groups that there are not"),
    ],
)
def test_quantised_files_that_do_not_fit_together_are_refused(tmp_path, change, reason):
    stored = library_made("gptq 4 bits")
    del stored["layer.g_idx"]
    stored |= {name: torch.full(shape, 9, dtype=torch.int32) for name, shape in change.items() if shape}
    stored = {name: tensor for name, tensor in stored.items() if change.get(name, True) is not None}
    with pytest.raises(ModelError, match=reason):
        source(tmp_path, stored, CASES["gptq 4 bits"]).read_into(torch.empty(32, 64), "layer.weight", (0, 0))


@pytest.mark.parametrize("method", DEQUANTISED)
def test_what_is_dequantised_is_served(method):
    check_served({"model_type": "llama", "quantization_config": {"quant_method": method}}, "somewhere")
