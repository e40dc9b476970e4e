"""Stages that hand on more than one state: residual streams, chosen keys and token ids."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from benchmarks.families.tiny import write
from mesh.protocol.worker import ProtocolError
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.pytorch.activations import Activations
from mesh.worker.backends.pytorch.boundary_rows import BoundaryRows
from mesh.worker.loader.boundary import Boundary, CarriedState
from tests.support.worker.small_models import Ring, whole

PROMPTS = [list(range(3, 3 + 2 * length, 2)) for length in (2, 13, 24)]
KEYS = Boundary((CarriedState("floats", (2, 4), output=0), CarriedState("keys", (4,), output=1)))


@pytest.fixture(scope="module", params=["deepseek_v4", "hy_v4", "glm5_next"])
def written(request, tmp_path_factory):
    """A tiny model, and the assignment of all of it."""
    folder = tmp_path_factory.mktemp(request.param)
    return write(request.param, folder), whole(folder, end=4, kv_heads=(0, 1), columns=(0, 1), requests=4)


def layer_by_layer(a):
    return Ring([[replace(a, stage=layer, stages=4, start=layer, end=layer + 1)] for layer in range(4)])


def generated(model, prompt, count):
    made = model.generate(torch.tensor([prompt]), max_new_tokens=count, do_sample=False, eos_token_id=None)
    return made[0, len(prompt) :].tolist()


def test_a_stage_for_each_layer_gives_a_batch_the_tokens_of_transformers(written):
    model, a = written
    ring = layer_by_layer(a)
    assert ring.greedy_together(PROMPTS, 6) == [generated(model, prompt, 6) for prompt in PROMPTS]
    first = ring.stages[0][0]
    assert first.forward([BatchSlice(9, 0, 1)], tokens=[5]).states.nbytes == first._model.spec.activation_bytes


def test_one_layer_of_a_plan_of_the_first_release_stands_for_all(written):
    model, a = written
    assert Ring([[replace(a, end=1)]]).greedy(PROMPTS[1], 2) == generated(model, PROMPTS[1], 2)


def test_compressed_attention_goes_back_into_a_closed_window(tmp_path):
    model = write("deepseek_v4", tmp_path)
    ring, prompt = Ring([[whole(tmp_path, end=4, kv_heads=(0, 1), columns=(0, 1))]]), PROMPTS[2]
    ring.step(0, [*prompt[:9], *[50] * 8])
    expected = model(torch.tensor([prompt])).logits[0, -1]
    torch.testing.assert_close(ring.step(9, prompt[9:]), expected, atol=1e-4, rtol=0)


@pytest.mark.parametrize("code", ["", "bfloat16", "int8", "fp8"])
@pytest.mark.parametrize("dtype", ["bfloat16", "float16", "float32"])
def test_chosen_keys_survive_every_dtype_and_code_and_another_padding(tmp_path, dtype, code):
    sender, receiver = BoundaryRows(KEYS, (), 97), BoundaryRows(KEYS, (), 97)
    wire = Activations(whole(tmp_path, dtype=dtype, code=code, code_in=code), KEYS.elements, KEYS.exact_bytes)
    sender.begin(np.array([[1_000_000], [70_000]]), None)
    chosen = torch.tensor([[[0, 257, 999_999]], [[930_000, 995_537, 5]]], dtype=torch.int32)  # the last is padding
    rows = sender.leaving((torch.randn(2, 1, 2, 4).to(getattr(torch, dtype)), chosen))
    payload = wire.pack(rows.flatten(0, 1), on_device=False)
    receiver.begin(np.array([[70_000]]), wire.unpack(payload[len(payload) // 2 :], 1)[None])
    hidden, keys = receiver.entering(2)
    assert hidden.shape == (1, 1, 2, 4) and set(keys.flatten().tolist()) == {0, 65_537}
    with pytest.raises(ProtocolError):
        wire.unpack(payload[2:], 2)


def test_sixteen_bits_keep_in_float32_what_transformers_does_and_give_its_logits(written):
    model, a = written
    reference = type(model).from_pretrained(a.model, dtype=torch.bfloat16)
    ring = Ring([[replace(a, dtype="bfloat16")]])
    ours, theirs = ring.stages[0][0]._model._model.state_dict(), reference.state_dict()
    small = [name for name in theirs if name.endswith(("e_score_correction_bias", "_hc.base"))]
    assert small and all(torch.equal(ours[name], theirs[name]) for name in small)
    expected = reference(torch.tensor([PROMPTS[0]])).logits[0, -1].float()
    assert (ring.step(0, PROMPTS[0]) - expected).norm() < 0.05 * expected.norm()
