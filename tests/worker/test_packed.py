"""Quantised checkpoints stay about as small on the device as in their files, and give the widened model's logits."""

import json
import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from tokenizers import Tokenizer
from tokenizers.models import WordLevel

from mesh.errors import ModelError, WorkerError
from mesh.models.files import read_config
from mesh.protocol.assignment import assignments, weight_bytes
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.ggml.files.checkpoint import Checkpoint
from mesh.worker.backends.ggml.files.tensors import row_bytes, to_float32
from mesh.worker.backends.ggml.sizes import formats
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.backends.pytorch import experts
from mesh.worker.backends.pytorch.packed_weights import PackedMatrix, has_int4_kernel
from mesh.worker.backends.pytorch.stage import StageModel
from mesh.worker.inspect import inspect_model
from mesh.worker.loading import load_stage
from tests.support.worker.packed_checkpoints import (
    METHODS,
    as_deepseek_v4,
    checkpoint,
    random_matrix,
)
from tests.support.worker.quantised_layers import CASES, library_made, slices, source
from tests.support.worker.small_models import Ring, shards
from topology import Device, ModelSpec, Site, Snapshot, partition

CPU = torch.device("cpu")
PROMPT = [5, 17, 33, 60, 8, 91, 44]


def logits(ring):
    return torch.stack([ring.step(0, PROMPT), ring.step(len(PROMPT), [9])])


def near(found, expected, share):
    assert (found - expected).norm() <= share * expected.norm()


@pytest.mark.parametrize("name", sorted(CASES))
def test_a_packed_slice_has_the_numbers_of_its_formats_library(tmp_path, name):
    stored = library_made(name)
    expected = stored.pop("expected")
    opened = source(tmp_path, stored, CASES[name])
    for rows, columns in slices(expected.shape):
        block = expected[slice(*rows), slice(*columns)]
        found = opened.read_packed("layer.weight", (rows[0], columns[0]), tuple(block.shape))
        assert torch.equal(found[0].dense(torch.float32), block)
        assert torch.equal(PackedMatrix(found, torch.float32, CPU).dense(), block)
    assert opened.read_packed("layer.weight", (0, 0), (32, 64))[0].nbytes <= opened.packed_bytes("layer.weight")


@pytest.mark.parametrize(
    ("family", "method"),
    [
        *(("qwen2", method) for method in ("fp8", "gptq", "act-order", "awq")),
        *(("qwen3_moe", method) for method in ("fp8", "act-order", "awq")),
        ("phi3", "gptq"),
        ("gpt_oss", "mxfp4"),
    ],
)
@pytest.mark.in_ci(rows=5)
def test_a_checkpoint_stays_as_small_as_its_file_and_gives_the_widened_logits(tmp_path, family, method):
    size, spec, a = checkpoint(tmp_path, family, method)
    expected = logits(Ring([[replace(a, format="")]]))
    near(logits(Ring([[a]])), expected, 1e-5)

    narrow = Ring([[replace(a, dtype="bfloat16")]])
    held = narrow.stages[0][0].weight_bytes
    assert held <= 1.15 * size
    assert held <= weight_bytes(spec.with_packing(spec.packing), a) <= 1.15 * size
    near(logits(narrow), expected, 0.1)

    if spec.heads > 1:  # the cuts lie inside groups
        two = shards(a, cuts=[0, 1, 2], columns=[0, 8, spec.intermediate], vocabulary=[0, 50, 97])
        near(logits(Ring([two])), expected, 1e-5)


@pytest.mark.parametrize(
    ("family", "method", "kind"),
    [("llama", "gptq", "q4_0"), ("qwen3_moe", "gptq", "q4_0"), ("qwen2", "awq", "q4_1"), ("qwen2", "act-order", "")],
)
def test_llama_cpp_keeps_the_codes_where_it_has_a_type_for_them(tmp_path, family, method, kind):
    size, _, a = checkpoint(tmp_path, family, method)
    own = [each for each in formats(read_config(tmp_path), (), tmp_path)[0] if each.own]
    assert [each.name for each in own] == [kind] * bool(kind)
    if not kind:
        return
    kept, wide = Checkpoint(tmp_path, ""), Checkpoint(tmp_path, "float32")
    for name in kept.shapes:
        np.testing.assert_allclose(numbers(kept, name), numbers(wide, name), rtol=0, atol=1e-4 * (kind == "q4_1"))
    stage = GgmlStage.load(replace(a, format=""))
    assert stage.weight_bytes <= (1.15 if kind == "q4_0" else 1.21) * size  # see `topology.search.packing`
    found = stage.forward([BatchSlice(1, 0, len(PROMPT), 1)], tokens=PROMPT).logits[0]
    near(torch.from_numpy(found), logits(Ring([[a]]))[0], 0.1)  # llama.cpp rounds activations to eight bits


def numbers(model, name):
    tensor = model.tensor(name, name)
    raw = np.empty((math.prod(tensor.shape[:-1]), row_bytes(tensor.kind, tensor.shape[-1])), np.uint8)
    tensor.read(0, raw.data.cast("B"))
    return to_float32(raw, tensor.kind)


@pytest.mark.parametrize("module", ["attn.wq_a", "ffn.experts.0.w1"])
def test_deepseek_v4s_matrices_have_the_numbers_that_transformers_gives_them(tmp_path, module):
    from transformers.integrations.finegrained_fp8 import Fp8Dequantize

    stored = as_deepseek_v4(module, 256, 256)
    expected = Fp8Dequantize(None)._dequantize_one(*stored.values(), torch.float32)
    opened, found = source(tmp_path, stored, METHODS["fp4"]), torch.empty(256, 256)
    opened.read_into(found, f"{module}.weight", (0, 0))
    assert torch.equal(found, expected)
    (block,) = opened.read_packed(f"{module}.weight", (0, 0), (256, 256))
    assert torch.equal(block.dense(torch.float32), expected)


def test_llama_cpp_refuses_act_order_that_the_settings_deny(tmp_path):
    _, _, a = checkpoint(tmp_path, "qwen2", "act-order")
    (tmp_path / "config.json").write_text(json.dumps({**read_config(tmp_path), "quantization_config": METHODS["gptq"]}))
    with pytest.raises(ModelError, match=r"has inputs in act-order, unlike what its config\.json says"):
        GgmlStage.load(replace(a, format=""))


@pytest.mark.parametrize(("family", "method"), [("qwen2", "awq"), ("gpt_oss", "mxfp4")])
def test_an_inspected_checkpoint_is_planned_packed_for_a_gpu_and_loads_within_its_grant(tmp_path, family, method):
    folder = tmp_path / "model"
    size, _, _ = checkpoint(folder, family, method)
    Tokenizer(WordLevel({f"w{token}": token for token in range(97)}, "w0")).save(str(folder / "tokenizer.json"))
    spec = ModelSpec.from_dict(inspect_model(str(folder), tmp_path / "cache")["spec"])
    gpu = Device("cuda0", "cuda", "any", 1 << 30, 1 << 30, {"bfloat16": 1e13}, 1e11)
    plan = partition(Snapshot((Site("a", "", (gpu,)),), ()), spec, {"context": 8})
    (a,) = assignments(plan, job="job", epoch=(1, "a"), model=str(folder)).values()
    stage = load_stage(replace(a, device="cpu"), None, lambda done, total: None)
    assert stage.numeric_class == "pytorch bfloat16 packed"
    assert stage.weight_bytes <= weight_bytes(plan.model, a) <= min(1.15 * size, a.memory_bytes)


def test_packed_experts_are_unpacked_one_by_one_for_many_rows(tmp_path, monkeypatch):
    _, _, a = checkpoint(tmp_path, "gpt_oss", "mxfp4")
    expected = logits(Ring([[a]]))
    monkeypatch.setattr(experts, "COPIED_EXPERTS_BYTES", 0)
    near(logits(Ring([[a]])), expected, 1e-5)


def test_four_bit_integers_are_multiplied_without_being_unpacked(tmp_path):
    _, spec, a = checkpoint(tmp_path, "qwen2", "awq")
    assert spec.packing.int4 and has_int4_kernel(torch.bfloat16, CPU)
    stage = StageModel.load(replace(a, dtype="bfloat16"))
    with torch.profiler.profile() as profile:
        stage.forward([BatchSlice(1, 0, 1, 1)], tokens=[5])
    assert sum("int4pack_mm" in event.name for event in profile.events()) == 4 * spec.layers


@pytest.mark.parametrize("family", ["qwen2", "qwen3_moe"])
def test_a_grant_for_packed_weights_holds_them_and_a_reload_may_widen_them(tmp_path, family):
    size, _, a = checkpoint(tmp_path, family, "awq")
    a = replace(a, dtype="bfloat16", context=8, memory_bytes=int(1.2 * size))
    stage = StageModel.load(replace(a, stages=2, end=3)).reload(a)
    found = stage.forward([BatchSlice(1, 0, 2, 1)], tokens=[5, 6]).logits
    np.testing.assert_array_equal(found, StageModel.load(a).forward([BatchSlice(1, 0, 2, 1)], tokens=[5, 6]).logits)
    with pytest.raises(WorkerError, match="granted are"):
        StageModel.load(replace(a, format=""))
    assert stage.reload(replace(a, format="", memory_bytes=0)).weight_bytes > 2 * size


@pytest.mark.parametrize("part", ["weight", "weight_scale_inv"])
def test_packed_numbers_that_are_not_finite_are_refused(tmp_path, part):
    tensors = random_matrix("fp8", "layer", 8, 8)
    tensors[f"layer.{part}"][0, 0] = torch.nan
    with pytest.raises(ModelError, match=r"layer\.weight holds numbers that are not finite"):
        source(tmp_path, tensors, METHODS["fp8"]).read_packed("layer.weight", (0, 0), (8, 8))
