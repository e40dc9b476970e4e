"""A prefill chunk may take a CPU longer than the owner waits for a step."""

import pytest

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, READY_TIMEOUT_S, device

#: In every process. The owner's patience is 8 s, and while the file exists a call of llama.cpp computes for 12 s.
SLOW = """
import os, time
from mesh.daemon.owner.deployment import failure_detector
from mesh.worker.measures import native_progress
failure_detector.STALL_S, native_progress.UNIT_S = 8.0, 0.1
enter = native_progress.NativeProgress.__enter__

def slowly(progress):
    enter(progress)
    end_s = time.monotonic() + 12
    while os.path.exists({flag!r}):
        if time.monotonic() > end_s:
            os.unlink({flag!r})

native_progress.NativeProgress.__enter__ = slowly
"""


@pytest.mark.long
def test_a_long_step_of_a_gguf_model_does_not_break_its_ring(tmp_path, monkeypatch, tiny_gguf):
    flag = tmp_path / "slow"
    (tmp_path / "sitecustomize.py").write_text(SLOW.format(flag=str(flag)))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with Fleet([SiteSpec("home", device())]) as fleet:
        wait_converged(fleet, "home", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("home")) as client:
            job = client.submit(tiny_gguf).wait(READY_TIMEOUT_S)
            flag.touch()
            answer = job.generate("Hello", max_tokens=2, ignore_eos=True)
    assert (len(answer.token_ids), answer.timings["recoveries"], flag.exists()) == (2, 0, False)
