"""Compares the prefill of a request that is alone in a job with that of llama.cpp's library in a bare loop.

    python -m benchmarks.prefill.alone [--model FILE.gguf] [--text 1834] [--constraint KEY=VALUE] [--json]

Both compute the same prompt at the same time on one core, so that other work on the machine slows them alike. The
figures are CPU seconds: of the job's worker, and of the loop, which takes batches of 512. It needs Linux.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import numpy as np

import mesh
from benchmarks.command import command
from benchmarks.compute.llama_cpp import DEFAULT_MODEL, PREFILL
from benchmarks.jobs.linked_sites import DEVICE, TIMEOUT_S
from mesh.cli.constraints import parse
from mesh.cli.tables import table
from mesh.devices.bare_library import BareModel
from simulations.processes import Fleet, SiteSpec, ending_on_signals, wait_converged


def pin(thread: int) -> None:
    """Keep a thread, or with 0 this one, on this process's last core."""
    if sys.platform != "linux":
        raise SystemExit("error: this benchmark needs Linux")
    os.sched_setaffinity(thread, {max(os.sched_getaffinity(0))})


def _bare_s(bare: BareModel, prompt: np.ndarray) -> float:
    pin(0)
    began_s = time.thread_time()
    for position in range(0, len(prompt), PREFILL):
        bare.step(position, prompt[None, position : position + PREFILL])
    return time.thread_time() - began_s


def _measure(options: argparse.Namespace) -> dict[str, float]:
    prompt = 100 + np.arange(options.text) % 1000
    with Fleet([SiteSpec("a", (DEVICE,))]) as fleet:
        wait_converged(fleet, "a", TIMEOUT_S)
        with mesh.connect(fleet.address("a")) as client:
            job = client.submit(options.model.resolve(), "auto", parse(options.constraint))
            job.wait(TIMEOUT_S)
            job.generate([7, 8], max_tokens=8, ignore_eos=True)  # a job that has answered knows the time of a pass
            worker = max(fleet.workers("a"), key=lambda each: each.memory_info().rss)  # another may be a spare
            for thread in worker.threads():
                pin(thread.id)
            with closing(BareModel(options.model, 1, 1, options.text)) as bare, ThreadPoolExecutor(1) as pool:
                began_s, library = sum(worker.cpu_times()[:2]), pool.submit(_bare_s, bare, prompt)
                job.generate(prompt.tolist(), max_tokens=1)
                job_s = sum(worker.cpu_times()[:2]) - began_s
    return {"job_s": job_s, "library_s": library.result(), "ratio": library.result() / job_s}


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.prefill.alone", description=__doc__)
    parser.add_argument("--model", type=Path, default=DEFAULT_MODEL, metavar="FILE.gguf")
    parser.add_argument("--text", type=int, default=1834, help="tokens of the prompt")
    parser.add_argument("--constraint", action="append", default=[], metavar="KEY=VALUE")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    try:
        with ending_on_signals():
            figures = _measure(options)
    except mesh.MeshError as error:
        raise SystemExit(f"error: {error}") from None
    if options.json:
        print(json.dumps(figures))
    else:
        table(list(figures), [[f"{each:.2f}" for each in figures.values()]])
    return 0


if __name__ == "__main__":
    command(main)
