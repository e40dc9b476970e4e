"""What only a GPU can tell. The contract of all backends runs there too: `test_backend_contract.py`, -k CUDA."""

import json

import numpy as np
import pytest
import torch

from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.pytorch.accelerated.choice import Accelerations
from mesh.worker.backends.pytorch.stage import StageModel
from tests.support.worker.greedy_records import GOLDEN
from tests.support.worker.small_models import REAL, greedy_of, whole_real

pytestmark = [
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU with CUDA or ROCm"),
    pytest.mark.skipif(not REAL.is_dir(), reason="run scripts/fetch_small_model.py first"),
]


@pytest.mark.parametrize("devices", [("cpu", "cuda:0"), ("cuda:0", "cpu")])
def test_a_ring_of_a_cpu_and_a_gpu_says_what_transformers_says(devices):
    cuts = (0, 13, 30)
    stages = [
        StageModel.load(whole_real(stage=stage, stages=2, start=cuts[stage], end=cuts[stage + 1], device=device))
        for stage, device in enumerate(devices)
    ]
    case = json.loads(GOLDEN.read_text())[3]
    assert greedy_of(stages, case["prompt"], 10) == case["tokens"][:10]


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_graphs_are_captured_and_give_what_single_operations_give(dtype, capsys):
    """With FlashAttention where it is installed; the line in the log tells."""
    a = whole_real(dtype=dtype, device="cuda:0", requests=3)
    captured, eager = StageModel.load(a), StageModel.load(a, choose=lambda *_: Accelerations())
    for place in range(40):
        parts = [BatchSlice(number, place, 1, 1) for number in range(3)]
        tokens = [100 + place, 200 + place, 300 + place]
        found, expected = (stage.forward(parts, tokens=tokens).logits for stage in (captured, eager))
        assert np.abs(found - expected).max() < (0.01 if dtype == "float32" else 1.0)
    told = capsys.readouterr().err
    assert "with CUDA graphs" in told and "without graphs" not in told


def test_what_is_installed_is_right():
    """A kernel that is there and of no use is a defect of ours, or of its release."""
    pytest.importorskip("flash_attn.cute")
    stage = StageModel.load(whole_real(dtype="bfloat16", device="cuda:0"))
    assert "in place" in stage._model._stack.log_line
