"""The backend contract on a torch device that is not the CPU (`other_device`), which catches misplaced tensors.

The cases run in a process of their own, which is this file as a script.
"""

import gc
import json
import os
import subprocess
import sys
import tempfile
import traceback
from dataclasses import replace
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

#: name: family, quantisation, and whether its second stage is two shards.
CASES = {
    "fused": ("qwen2", "", False),
    "fused shards": ("qwen2", "", True),
    "windows in shards": ("gemma2", "", True),
    "experts": ("qwen3_moe", "", False),
    "latent attention": ("deepseek_v3", "", False),
    "recurrent": ("qwen3_next", "", False),
    "compressed attention": ("deepseek_v4", "", False),
    "chosen keys": ("glm5_next", "", False),
    "fused, packed shards": ("qwen2", "awq", True),
    "packed experts": ("qwen3_moe", "fp8", False),
    "experts in four bits": ("gpt_oss", "mxfp4", False),
}
#: Mistakes that the CPU alone would hide: the module whose `to_device` leaves a tensor on the host, and the case.
PLANTED = {"accelerated.paged_attention": "fused", "transformers_cache": "experts"}


@pytest.fixture(scope="module")
def outcomes():
    env = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}  # `benchmarks` is not installed
    done = subprocess.run([sys.executable, __file__], env=env, capture_output=True, text=True, timeout=400, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize("case", CASES)
def test_the_contract_gives_the_cpus_logits(outcomes, case):
    assert outcomes[case] == "equal"


@pytest.mark.parametrize("module", PLANTED)
def test_a_tensor_that_is_left_on_the_host_is_caught(outcomes, module):
    assert "Expected all tensors to be on the same device" in outcomes[module]


def contract(ring):
    """The logits of chunks, a batch, a step taken again, a fork, rejected drafts, and a step beside NaN."""
    from mesh.worker.backends.contract import BatchSlice

    first, last = ring.stages[0][0], ring.stages[1][0]
    assert ring.turn([BatchSlice(1, 0, 9)], list(range(3, 12))).logits is None
    found = [ring.turn([BatchSlice(1, 9, 3, 1), BatchSlice(2, 0, 2, 1)], [20, 21, 22, 30, 31]).logits]
    found += [ring.turn([BatchSlice(1, 12, 1, 1), BatchSlice(2, 2, 1, 1)], [token, 33]).logits for token in (23, 24)]
    for shard in (shard for stage in ring.stages for shard in stage):
        shard.fork(3, 1, 13, max_len=0, move=False)
        shard.drop(1)
    found.append(ring.turn([BatchSlice(3, 13, 3, 3)], [40, 41, 42]).logits)
    position = 14 if first.can_rewind else 16
    parts = [BatchSlice(2, 3, 1, 1), BatchSlice(3, position, 1, 1)]
    states = np.frombuffer(first.forward(parts, tokens=[50, 51]).states, np.uint8).copy()
    states[:4].view(np.float32)[0] = np.nan
    output = ring._stage(ring.stages[1], parts, {"states": memoryview(states).cast("B")})
    assert output.non_finite == (0,) and last.kv_bytes > 0
    return np.concatenate([*found, output.logits[1:]])


def outcome(folder, case, device):
    """The word equal, or what went wrong."""
    from tests.support.worker.packed_checkpoints import checkpoint
    from tests.support.worker.small_models import Ring, shards

    family, method, sharded = CASES[case]
    _, spec, a = checkpoint(folder, family, method)
    found = []
    try:
        for each in ("cpu", device):
            both = replace(a, device=each, stages=2, requests=4)
            first, last = replace(both, end=2), replace(both, stage=1, start=2)
            cuts = {"cuts": [0, 1, 2], "columns": [0, 8, spec.intermediate], "vocabulary": [0, 50, 97]}
            found.append(contract(Ring([[first], shards(last, **cuts) if sharded else [last]])))
        np.testing.assert_allclose(*found, atol=1e-3, rtol=1e-3)
    except Exception:
        return traceback.format_exc()
    return "equal"


def main():
    import torch

    from tests.support.worker.other_device import DEVICE

    found = {}
    for name in (*CASES, *PLANTED):
        with tempfile.TemporaryDirectory() as folder:
            if name in CASES:
                found[name] = outcome(Path(folder), name, str(DEVICE))
                continue
            with mock.patch(f"mesh.worker.backends.pytorch.{name}.to_device", lambda array, _: torch.from_numpy(array)):
                found[name] = outcome(Path(folder), PLANTED[name], str(DEVICE))
    print(json.dumps(found))


if __name__ == "__main__":
    gc.disable()  # the models are tiny, and collecting among the imports takes seconds
    main()
