"""Measures how a job on real peers recovers when one of its devices or links becomes slow.

    python -m benchmarks.jobs.slow_devices MODEL [--case NAME ...] [--restart] [--heal]

The sites are equal, with one thread, identities and default settings. Only the site that submits has the GGUF file
`MODEL`, and the streams come from another. A slow site's workers are stopped for 16 of every 20 ms. A slow link has a
round trip of 30 ms, which needs network namespaces. Shards need a model of about a billion parameters.

Each case prints a line of JSON. `of_best` compares the job, in turns, with a new one that is told to avoid the fault.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import psutil

import mesh
from benchmarks.command import command
from benchmarks.jobs.linked_sites import connect, namespaces
from simulations.processes import MESH, Fleet, Place, SiteSpec, ending_on_signals, wait_converged
from simulations.rehearsal.real.sites import own_environment
from simulations.wide_area import Line, Sites, host
from topology.cost.stage import WIRED_RTT_S

ASKING, SUBMITTING = "a", "b"
STOPPED_S, RUNNING_S = 0.016, 0.004
NEAR, FAR = (Line(1e9, rtt_s, queue_bytes=4 << 20) for rtt_s in (0.0002, 0.03))
#: How long a rate is measured, how long a job may take to start or to move, and the turns against the best plan.
RATE_S, PATIENCE_S, TURNS = 15.0, 150.0, 3
PROMPT: Final = "Write a very long story about a dragon. Once upon a time"


class Case(NamedTuple):
    """A job on some sites, whose last device slows, or else its link."""

    sites: str
    streams: int
    constraints: Mapping[str, Any]
    strategy: str = "auto"
    slows_link: bool = False


CASES: Final = {
    "stage": Case("abc", 3, {"stages": 2}),
    "device": Case("ab", 1, {}),
    "batch": Case("ab", 4, {}),
    "shard": Case("ab", 1, {"min_latency": "low"}, "tensor_parallelism"),
    "link": Case("ab", 1, {"min_latency": "low"}, "tensor_parallelism", slows_link=True),
}


@contextlib.contextmanager
def _repeated(action: Callable[[threading.Event], None], threads: int = 1) -> Iterator[None]:
    """Repeat an action in threads during the block, whose end sets the action's event. Raises what the action did."""
    over = threading.Event()

    def repeat() -> None:
        while not over.is_set():
            action(over)

    with ThreadPoolExecutor(threads) as pool:
        running = [pool.submit(repeat) for _ in range(threads)]
        try:
            yield
        finally:
            over.set()
    for thread in running:
        thread.result()


@contextlib.contextmanager
def _streams(job: mesh.Job, count: int) -> Iterator[Callable[[float], float]]:
    """Keep streams running. Yields a function that measures their tokens/s for some seconds from the next token on."""
    times_s: list[float] = []
    arrived = threading.Event()
    seeds = itertools.count()

    def ask(over: threading.Event) -> None:
        with job.stream(PROMPT, max_tokens=128, temperature=1.0, seed=next(seeds)) as answer:
            for _ in itertools.takewhile(lambda _: not over.is_set(), answer):
                times_s.append(time.monotonic())
                arrived.set()

    def next_token() -> int:
        arrived.clear()
        if not arrived.wait(PATIENCE_S):
            raise SystemExit(f"no token came within {PATIENCE_S:g} s")
        return len(times_s) - 1

    def rate(seconds: float) -> float:
        first = next_token()
        time.sleep(seconds)
        last = next_token()
        return round((last - first) / (times_s[last] - times_s[first]), 2)

    with _repeated(ask, count):
        yield rate


@contextlib.contextmanager
def _slowed(fleet: Fleet, site: str, spaces: Sites | None) -> Iterator[None]:
    """Slow the links between the namespaces during the block. Without any, slow the site's workers."""

    def hold_down(_: threading.Event) -> None:
        workers = fleet.workers(site)
        for signal, seconds in [(psutil.Process.suspend, STOPPED_S), (psutil.Process.resume, RUNNING_S)] * 25:
            for worker in workers:
                with contextlib.suppress(psutil.NoSuchProcess):
                    signal(worker)
            time.sleep(seconds)

    if spaces is None:
        with _repeated(hold_down):
            yield
    else:
        connect(spaces, FAR)
        yield
        connect(spaces, NEAR)


def _shares(described: Mapping[str, Any]) -> str:
    """The layers of each stage, or the MLP columns of each shard."""
    return ", ".join(
        f"{shard['site']}: {shard['columns'][1] - shard['columns'][0]} columns"
        if len(stage["shards"]) > 1
        else f"{shard['site']}: {stage['end'] - stage['start']} layers"
        for stage in described["plan"]["stages"]
        for shard in stage["shards"]
    )


def _status_note(fleet: Fleet) -> str:
    """What `mesh status` says about the job at the site that asks."""
    status = [*MESH, "status", "--peer", fleet.address(ASKING)]
    lines = subprocess.check_output(status, text=True, timeout=PATIENCE_S).splitlines()
    return next((line.strip() for line in lines if "slow" in line), "")


def _await_move(client: mesh.Mesh, job: mesh.Job, shares: str, since_s: float) -> int | None:
    """The seconds after `since_s` at which the job serves with other shares; None if that takes too long."""
    told = None
    while (passed_s := time.monotonic() - since_s) < PATIENCE_S:
        described = client.describe(job.id)
        if (line := described.get("slow")) != told:
            print(f"{passed_s:.0f} s: {line or 'nothing is slow'}", file=sys.stderr)
            told = line
        if described["plan"] and _shares(described) != shares:
            job.wait(PATIENCE_S)
            return round(time.monotonic() - since_s)
        time.sleep(1)
    return None


def _in_turns(job: mesh.Job, best: mesh.Job, streams: int) -> dict[str, float]:
    def turn(asked: mesh.Job) -> float:
        with _streams(asked, streams) as rate:
            return rate(RATE_S / TURNS)

    pairs = [(turn(job), turn(best)) for _ in range(TURNS)]
    return {
        "after": median(own for own, _ in pairs),
        "of_best": round(median(own / other for own, other in pairs), 2),
    }


def _submit(fleet: Fleet, model: Path, strategy: str, constraints: Mapping[str, Any]) -> str:
    with mesh.connect(fleet.address(SUBMITTING), token=fleet.token) as client:
        job = client.submit(model.name, strategy, dict(constraints))
        job.wait(PATIENCE_S)
        return job.id


def _await_short_links(fleet: Fleet) -> None:
    """Peers that have just started seem too far apart for shards."""
    deadline_s = time.monotonic() + PATIENCE_S
    while any(link.rtt_s >= WIRED_RTT_S for link in wait_converged(fleet, SUBMITTING, PATIENCE_S).links):
        if time.monotonic() > deadline_s:
            raise SystemExit("this machine is too busy: the sites seem too far apart for shards")
        time.sleep(1)


def _serve_and_restart(fleet: Fleet, model: Path, case: Case) -> None:
    with mesh.connect(fleet.address(ASKING), token=fleet.token) as client:
        job = client.job(_submit(fleet, model, case.strategy, case.constraints))
        with _streams(job, case.streams) as rate:
            rate(RATE_S)
        job.cancel()
    for site in fleet.sites:
        fleet.leave(site)
    for site in fleet.sites:
        fleet.start(site)
    wait_converged(fleet, ASKING, PATIENCE_S)


def _measure(fleet: Fleet, case: Case, spaces: Sites | None, options: argparse.Namespace) -> dict[str, Any]:
    with mesh.connect(fleet.address(ASKING), token=fleet.token) as client, contextlib.ExitStack() as fault:
        job = client.job(_submit(fleet, options.model, case.strategy, case.constraints))
        described: Mapping[str, Any] = client.describe(job.id)
        row: dict[str, Any] = {"first_shares": _shares(described)}
        if case.strategy != "auto" and len(described["plan"]["stages"][0]["shards"]) == 1:
            raise SystemExit(f"the planner does not shard {options.model.name} here: take a larger model")
        slow_site = SUBMITTING if case.slows_link else described["plan"]["stages"][-1]["shards"][-1]["site"]
        if options.restart:
            fault.enter_context(_slowed(fleet, slow_site, spaces))
        with _streams(job, case.streams) as rate:
            if not options.restart:
                row["before"] = rate(RATE_S)
                fault.enter_context(_slowed(fleet, slow_site, spaces))
            slowed_s = time.monotonic()
            row["at_first"] = rate(2 * RATE_S)
            row["status"] = _status_note(fleet)
            print(json.dumps(row), file=sys.stderr)
            row["moved_after_s"] = _await_move(client, job, row["first_shares"], slowed_s)
        row["last_shares"] = _shares(client.describe(job.id))
        informed = {**case.constraints, "sites": sorted(set(case.sites) - {slow_site}), "rebalance": False}
        best = client.job(_submit(fleet, options.model, "auto", informed))
        row |= _in_turns(job, best, case.streams)
        best.cancel()
        fault.close()
        if options.heal:
            print(json.dumps(row), file=sys.stderr)
            with _streams(job, case.streams):
                row["returned_after_s"] = _await_move(client, job, row["last_shares"], time.monotonic())
        return row


def run(case: Case, options: argparse.Namespace) -> dict[str, Any]:
    """Start the peers of a case, and return its figures."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        for site in case.sites:
            (folder / site).mkdir()
        shutil.copy(options.model, folder / SUBMITTING)
        spaces = None
        places = {}
        if case.slows_link:
            spaces = stack.enter_context(namespaces(len(case.sites)))
            connect(spaces, NEAR)
            places = {site: Place(host(index), spaces.spaces[index]) for index, site in enumerate(case.sites)}
        sites = [SiteSpec(site, settings={"models": str(folder / site), "preload": "auto"}) for site in case.sites]
        fleet = stack.enter_context(Fleet(sites, places=places, identities=True, own_disks=True))
        wait_converged(fleet, ASKING, PATIENCE_S)
        if options.restart:
            _serve_and_restart(fleet, options.model, case)
        if case.strategy != "auto":
            _await_short_links(fleet)
        return _measure(fleet, case, spaces, options)


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.slow_devices",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("model", type=Path, metavar="MODEL", help="a GGUF file")
    add("--case", nargs="+", choices=CASES, default=["stage", "device", "batch"], help="what slows")
    add("--restart", action="store_true", help="serve, restart all peers, and be slow from the first step")
    add("--heal", action="store_true", help="end the fault, and wait until work returns")
    options = parser.parse_args(arguments)
    if not options.model.is_file():
        raise SystemExit(f"{options.model} is no file")
    with ending_on_signals(), own_environment():
        for name, case in CASES.items():  # the link comes last, because this process stays in its namespace
            if name in options.case:
                print(json.dumps({"case": name, **run(case, options)}), flush=True)
    return 0


if __name__ == "__main__":
    command(main)
