"""Measures the prefix cache's disk tier: a long prompt after kill -9 of all sites, and what writing costs decoding.

    python -m benchmarks.prefill.disk [--model FILE.gguf] [--text 6000] [--tokens 512] [--json]

For the cost, a job with the tier and a job without it decode at the same time on one core, so that other work on the
machine slows them alike. The figures are their workers' CPU seconds. It needs Linux.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import mesh
from benchmarks.command import command
from benchmarks.compute.llama_cpp import DEFAULT_MODEL
from benchmarks.jobs.linked_sites import DEVICE, TIMEOUT_S
from mesh.cli.tables import table
from mesh.protocol.disk_tier import MIN_DISK_TOKENS
from simulations.processes import Fleet, SiteSpec, ending_on_signals, wait_converged

SITES = "a", "b"


def _pin(thread: int) -> None:
    """Keep a thread on this process's last core."""
    if sys.platform != "linux":
        raise SystemExit("error: this benchmark needs Linux")
    os.sched_setaffinity(thread, {max(os.sched_getaffinity(0))})


def _prompt(length: int) -> list[int]:
    return [100 + index * index % 9973 for index in range(length)]


def _turn(fleet: Fleet, job_id: str, prompt: list[int]) -> tuple[float, str]:
    """Ask at the site that did not submit. Returns the seconds until the first token, and the answer."""
    with mesh.connect(fleet.address("a")) as owner, mesh.connect(fleet.address("b")) as client:
        owner.job(job_id).wait(TIMEOUT_S)
        time.sleep(2)  # for gossip
        job, began_s = client.job(job_id), time.monotonic()
        chunks = job.stream(prompt, max_tokens=32, temperature=0, ignore_eos=True)
        times_s, texts = zip(*((time.monotonic() - began_s, each.text) for each in chunks), strict=True)
    return times_s[0], "".join(texts)


def _restart(fleet: Fleet, model: Path, length: int) -> dict[str, float]:
    with mesh.connect(fleet.address("a")) as client:
        job_id = client.submit(model, "auto", {"stages": len(SITES)}).id
    (cold_s, _), (warm_s, warm) = (_turn(fleet, job_id, _prompt(length)) for _ in range(2))
    for change, site in itertools.product((fleet.kill, fleet.start), SITES):
        change(site)
    wait_converged(fleet, "a", TIMEOUT_S)
    restarted_s, answer = _turn(fleet, job_id, _prompt(length))
    with mesh.connect(fleet.address("a")) as client:
        client.job(job_id).cancel()
    return {"cold_s": cold_s, "warm_s": warm_s, "restarted_s": restarted_s, "same_text": answer == warm}


def _writing(fleet: Fleet, model: Path, tokens: int) -> dict[str, float]:
    def decode(site: str) -> float:
        with mesh.connect(fleet.address(site)) as client:
            job = client.submit(model, "auto", {"sites": site, "draft": "off", "disk_cache": site == "a"})
            job.wait(TIMEOUT_S)
            job.generate(prompt := _prompt(MIN_DISK_TOKENS)[::-1], max_tokens=1)
            worker = max(fleet.workers(site), key=lambda each: each.create_time())
            for thread in worker.threads():
                _pin(thread.id)
            began_s = sum(worker.cpu_times()[:2])
            job.generate(prompt, max_tokens=tokens, temperature=0, ignore_eos=True)
            return float(sum(worker.cpu_times()[:2]) - began_s)

    with ThreadPoolExecutor(len(SITES)) as pool:
        with_s, without_s = pool.map(decode, SITES)
    return {"decoding_s": with_s, "without_tier_s": without_s}


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.prefill.disk", description=__doc__)
    parser.add_argument("--model", type=Path, default=DEFAULT_MODEL, metavar="FILE.gguf")
    parser.add_argument("--text", type=int, default=6000, help="tokens of the long prompt")
    parser.add_argument("--tokens", type=int, default=512, help="tokens to decode for the cost of writing")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    model = options.model.resolve()
    try:
        with ending_on_signals(), Fleet([SiteSpec(site, (DEVICE,)) for site in SITES]) as fleet:
            wait_converged(fleet, "a", TIMEOUT_S)
            figures = _restart(fleet, model, options.text) | _writing(fleet, model, options.tokens)
    except mesh.MeshError as error:
        raise SystemExit(f"error: {error}") from None
    if options.json:
        print(json.dumps(figures))
    else:
        table(list(figures), [[f"{each:.4g}" for each in figures.values()]])
    return 0


if __name__ == "__main__":
    command(main)
