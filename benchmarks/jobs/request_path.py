"""Measures what a frozen owner and a long queue cost a job's requests.

    python -m benchmarks.jobs.request_path [--only frozen|crowd] [--runs N] [--rtt-ms MS] [--crowds N ...]

Three peers with identities run on loopback. One owns the job, one has its only ring, and the third is asked over HTTP.
The model is that of `benchmarks.jobs.gpu_pace`, and at the owner's site only.

`frozen` streams one answer after the other, and suspends the owner's site meanwhile. It prints the longest time
between two tokens before, and within the next ten seconds, in which another site takes the job over.

`crowd` sends so many streamed completions of 24 tokens at once to a ring with room for one of them. It prints the
three daemons' CPU time for each answer, the longest wait for a status line, and the longest silence after one.
"""

from __future__ import annotations

import argparse
import json
import resource
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import combinations, count, pairwise
from pathlib import Path
from typing import Any, Final

import trio

import mesh
from benchmarks import serve
from benchmarks.command import command
from benchmarks.jobs import thin_model
from benchmarks.jobs.gpu_pace import DEVICE, daemon_clock
from mesh.cli.tables import table
from simulations.processes import Fleet, SiteSpec, ending_on_signals, wait_converged

OWNER, RING, ENTRY = SITES = ("owner", "ring", "entry")
#: For how long tokens are timed before the owner freezes, and after.
BEFORE_S, AFTER_S = 5.0, 10.0
ANSWER_TOKENS: Final = 24


@contextmanager
def _serving(model: Path, rtt_ms: float, constraints: Mapping[str, Any]) -> Iterator[tuple[Fleet, str]]:
    """A new fleet, and the id of its job."""
    sites = [SiteSpec(name, (DEVICE,)) for name in SITES]
    rtts_ms = {frozenset(pair): rtt_ms for pair in combinations(SITES, 2) if rtt_ms}
    with Fleet(sites, rtts_ms=rtts_ms, http=True, identities=True, own_disks=True) as fleet:
        wait_converged(fleet, OWNER, serve.TIMEOUT_S)
        with mesh.connect(fleet.address(OWNER), token=fleet.token) as client:
            job = client.submit(model, "auto", {"sites": [RING], "draft": "off", **constraints})
            job.grant(f"local@{ENTRY}")
            job.wait(serve.TIMEOUT_S)
        time.sleep(BEFORE_S)  # gossip spreads the job, and a successor gets its record
        yield fleet, job.id


async def _complete(fleet: Fleet, job: str, prompt: str, tokens: int, arrivals: list[float]) -> str:
    """Stream a completion, and add the time of each read to `arrivals`. Returns its status, or "cut".

    An HTTP library would cost more than the daemons, whose cores it shares.
    """
    body = json.dumps({"model": job, "prompt": prompt, "max_tokens": tokens, "ignore_eos": True, "stream": True})
    host, port = fleet.http_address(ENTRY).split(":")
    head = f"POST /v1/completions HTTP/1.1\r\nHost: {host}:{port}\r\n"
    head += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    answer = bytearray()
    async with await trio.open_tcp_stream(host, int(port)) as stream:
        await stream.send_all((head + body).encode())
        async for data in stream:
            arrivals.append(time.monotonic())
            answer += data
    status = answer[9:12].decode()
    return status if status != "200" or b'"length"' in answer else "cut"


def _longest_ms(times: Sequence[float], after: float = 0.0) -> float:
    return max(later - sooner for sooner, later in pairwise(times) if later > after) * 1e3


async def frozen(fleet: Fleet, job: str) -> dict[str, Any]:
    """Freeze the owner's site under a client that always streams, and return a row."""
    arrivals: list[float] = []
    statuses: Counter[str] = Counter()
    await _complete(fleet, job, "first", 2, [])

    async def stream() -> None:
        for number in count():
            statuses[await _complete(fleet, job, f"{number} words", 1000, arrivals)] += 1
            if time.monotonic() > frozen_at + AFTER_S:
                return

    frozen_at = time.monotonic() + BEFORE_S
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream)
        await trio.sleep(BEFORE_S)
        before_ms = _longest_ms(arrivals)
        fleet.pause(OWNER)
    return {"before_ms": before_ms, "frozen_ms": _longest_ms(arrivals, frozen_at), "statuses": dict(statuses)}


async def crowd(fleet: Fleet, job: str, requests: int) -> dict[str, Any]:
    """Send so many requests at once, and return a row."""
    statuses: Counter[str] = Counter()
    statuses_ms, silences_ms = [], []

    async def ask(number: int) -> None:
        arrivals = [time.monotonic()]
        statuses[await _complete(fleet, job, f"{number} of {requests}", ANSWER_TOKENS, arrivals)] += 1
        arrivals.append(time.monotonic())
        statuses_ms.append(_longest_ms(arrivals[:2]))
        silences_ms.append(_longest_ms([*arrivals[1:], time.monotonic()]))

    cpu_s = daemon_clock(fleet, SITES)
    used_s, began = cpu_s(), time.monotonic()
    async with trio.open_nursery() as nursery:
        for number in range(requests):
            nursery.start_soon(ask, number)
    return {
        "requests": requests,
        "seconds": time.monotonic() - began,
        "cpu_ms": (cpu_s() - used_s) * 1e3 / requests,
        "status_ms": max(statuses_ms),
        "silent_ms": max(silences_ms),
        "statuses": dict(statuses),
    }


def _print(rows: Sequence[Mapping[str, Any]]) -> None:
    cells = [[f"{cell:.1f}" if isinstance(cell, float) else str(cell) for cell in row.values()] for row in rows]
    table(list(rows[0]), cells)


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.request_path",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--only", choices=("frozen", "crowd"), help="measure only this")
    add("--runs", type=int, default=3, metavar="N", help="how often the owner is frozen, each time in a new fleet")
    add("--rtt-ms", type=float, default=0.0, metavar="MS", help="the emulated round trip between the sites")
    add("--crowds", type=int, nargs="+", default=[100, 1500], metavar="N", help="the requests at once")
    options = parser.parse_args(arguments)
    if min(options.runs, *options.crowds) < 1:
        parser.error("--runs and --crowds must be at least 1")
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with ending_on_signals(), tempfile.TemporaryDirectory() as folder:
        model = thin_model.write(Path(folder, "narrow.gguf"), thin_model.NARROW)
        if options.only != "crowd":
            rows = []
            for _ in range(options.runs):
                with _serving(model, options.rtt_ms, {"context": 2048}) as served:
                    rows.append(trio.run(frozen, *served))
            _print(rows)
        if options.only != "frozen":
            with _serving(model, options.rtt_ms, {"context": 96, "concurrency": 1}) as served:
                trio.run(crowd, *served, 1)
                _print([trio.run(crowd, *served, requests) for requests in options.crowds])
    return 0


if __name__ == "__main__":
    command(main)
