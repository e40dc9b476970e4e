"""Measures how much a stream slows down when a standby mirrors one of its stages.

    python -m benchmarks.jobs.mirroring [--tokens 256] [--rounds 5]

Two stages on two sites, 10 ms apart, and a third site with a standby. Jobs alternate: in one the standby only holds
weights, in the next one it is sent the stage's inputs as well. The rate is that of one stream after its first tokens.
All sites share this machine, so the standby's site is pinned to one core and the others to another, where the system
allows it. They still share its memory.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import statistics
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import psutil

import mesh
from benchmarks.command import command
from benchmarks.jobs.failover import DEFAULT_MODEL, OWNER, RTT_MS, SMALL, TIMEOUT_S, wait_standing_by
from mesh.cli.tables import say
from simulations.processes import Fleet, SiteSpec, ending_on_signals, wait_converged
from simulations.rig.prompts import prompt_of

SITES: Final = ("frankfurt", "london", "paris")
DEVICE: Final = "cpu,threads=1,memory=700MiB,flops=50e9,bandwidth=10e9"
PROMPT_TOKENS: Final = 64
#: The first tokens are not counted: the ring is still estimating how long a pass takes.
WARM_TOKENS: Final = 32


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.mirroring",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--model", type=Path, default=DEFAULT_MODEL)
    parser.add_argument("--tokens", type=int, default=256, help="of each answer")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with ending_on_signals():
        result = measure(str(options.model), options.tokens, options.rounds)
    if options.json:
        print(json.dumps(result))
    else:
        alone, mirrored = result["tokens_per_s"], result["mirrored_tokens_per_s"]
        say(f"{alone:.2f} tokens/s, and {mirrored:.2f} with a standby that follows: {result['cost']:+.1%}")
    return 0


def measure(model: str, tokens: int, rounds: int) -> dict[str, Any]:
    """The median rates, and by how much a stream is slower with a mirror: the median of the rounds."""
    sites = [SiteSpec(OWNER, (SMALL,)), *(SiteSpec(name, (DEVICE,)) for name in SITES)]
    pairs = {frozenset(pair): RTT_MS for pair in itertools.combinations((OWNER, *SITES), 2)}
    rates: dict[bool, list[float]] = {False: [], True: []}
    with Fleet(sites, rtts_ms=pairs, settings={"transport": "tcp"}) as fleet:
        wait_converged(fleet, OWNER, TIMEOUT_S)
        with mesh.connect(fleet.address(OWNER)) as client:
            for _, mirror in itertools.product(range(rounds), (False, True)):
                rates[mirror].append(_rate(fleet, client, model, tokens, mirror=mirror))
    costs = [1 - mirrored / alone for alone, mirrored in zip(rates[False], rates[True], strict=True)]
    return {
        "tokens_per_s": statistics.median(rates[False]),
        "mirrored_tokens_per_s": statistics.median(rates[True]),
        "cost": statistics.median(costs),
        "costs": costs,
    }


def _rate(fleet: Fleet, client: mesh.Mesh, model: str, tokens: int, *, mirror: bool) -> float:
    constraints = {"dtype": "float32", "context": 2048, "shards": [1, 1], "standbys": 1, "draft": "off"}
    job = client.submit(model, "auto", {**constraints, "mirror": mirror}, share=False)
    try:
        job.wait(TIMEOUT_S)
        wait_standing_by(job)
        if job.plan is not None:
            _separate(fleet, job.plan.standbys[0].site)
        with job.stream(prompt_of(PROMPT_TOKENS), max_tokens=tokens, ignore_eos=True) as stream:
            arrivals = [time.monotonic() for _ in stream]
        return (len(arrivals) - 1 - WARM_TOKENS) / (arrivals[-1] - arrivals[WARM_TOKENS])
    finally:
        job.cancel()


def _separate(fleet: Fleet, standby: str) -> None:
    """Pin all threads of the standby's site to one core, and those of the other sites to another."""
    if sys.platform != "linux":
        return
    if len(cores := sorted(os.sched_getaffinity(0))) < 2:
        return
    for site in (OWNER, *SITES):
        daemon = psutil.Process(fleet.pid(site))
        for process in (daemon, *daemon.children(recursive=True)):
            for thread in process.threads():
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(thread.id, {cores[site == standby]})


if __name__ == "__main__":
    command(main)
