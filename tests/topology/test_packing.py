"""Plans for quantised checkpoints: packed on accelerators, and widened only with a reason and an alternative."""

from dataclasses import replace

from mesh.protocol.assignment import assignments
from tests.support.topology.accelerators import GIB, QWEN_8B, QWEN_32B, desktop, device, joined, places, planned, says
from tests.support.topology.meshes import site
from topology import ModelSpec, Plan, partition
from topology.model import PACKED, Format, Packing


def checkpoint(shape, method, bits, own=None):
    """A model in safetensors; `own` is the name and the bits of a weight in llama.cpp's type for it."""
    ends = shape.vocab * shape.hidden * 2
    formats = (Format(own[0], True, int(shape.layer_parameters * own[1] / 8), ends, ends, 0),) if own else ()
    packing = Packing(method, bits / 8, bits < 8)
    return replace(shape, dtype="bfloat16", formats=formats, packing=packing, file_bytes_per_weight=bits / 8)


AWQ_32B = checkpoint(QWEN_32B, "awq", 4.25, ("q4_1", 5))
GPTQ_32B = checkpoint(QWEN_32B, "gptq", 4.25, ("q4_0", 4.5))
FP8_8B = checkpoint(QWEN_8B, "fp8", 8.25)
ONE_CARD = joined(desktop("a"))


def formats_of(plan):
    return {each.format for each in assignments(plan, job="j", epoch=(1, "a"), model="m").values()}


def test_a_32b_in_awq_lies_packed_on_one_24_gb_card():
    plan = partition(ONE_CARD, AWQ_32B)
    assert places(plan) == [("a/cuda0", "")] and formats_of(plan) == {PACKED}
    assert plan.shards[0].memory_bytes < 1.15 * 19.3e9  # the files of Qwen3-32B-AWQ
    assert says(plan, "keeps the awq weights packed") and not says(plan, "unpacks") and not says(plan, "widened")
    assert Plan.from_dict(plan.to_dict()).model == plan.model
    assert ModelSpec.from_dict(AWQ_32B.to_dict()) == AWQ_32B


def test_llama_cpp_holds_what_its_types_hold_nearly_as_small_and_whatever_pytorch_cannot_reach():
    assert places(planned(ONE_CARD, GPTQ_32B)) == [("a/cuda0", "ggml q4_0")]
    vulkan = joined(site("a", device("vulkan0", "vulkan", 31, 900e9, 40e12, pytorch=False)))
    assert places(planned(vulkan, AWQ_32B)) == [("a/vulkan0", "ggml q4_1")]


def test_unpacking_is_priced_and_the_plan_names_what_is_faster():
    packed, wide = partition(ONE_CARD, FP8_8B), partition(ONE_CARD, FP8_8B, {"dtype": "bfloat16"})
    assert says(packed, "unpacks them for each step", "dtype=bfloat16")
    assert says(wide, "widened to bfloat16", "without dtype they stay packed") and formats_of(wide) == {""}
    assert packed.shards[0].memory_bytes < 0.65 * wide.shards[0].memory_bytes
    assert packed.predicted.tokens_per_s < wide.predicted.tokens_per_s / 2


def test_a_gpu_is_granted_the_gathered_copy_of_a_long_context():
    model, asked = replace(QWEN_8B, dtype="bfloat16", formats=()), {"context": 32768, "concurrency": 4}
    gpu, cpu = (
        partition(joined(site("a", device("d0", kind, 80, 900e9, 80e12))), model, asked) for kind in ("cuda", "cpu")
    )
    assert gpu.memory_bytes["a/d0"] - cpu.memory_bytes["a/d0"] == model.kv_bytes_per_token(1) * 4 * 32768 - (128 << 20)


def test_cpus_widen_what_fits_and_keep_packed_what_does_not():
    roomy, tight = (joined(site("a", device("cpu0", "cpu", gib, 60e9, 1e12))) for gib in (57, 14))
    assert says(planned(roomy, FP8_8B), "widened to bfloat16", "a GGUF file")
    assert planned(tight, FP8_8B).model.packed and planned(tight, FP8_8B).shards[0].memory_bytes < 14 * GIB
