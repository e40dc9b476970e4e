"""Compares Isthmus with llama-server at a GPU's pace, where the software around the model shows.

    python -m benchmarks.jobs.gpu_pace [--plans NAME ...] [--loads NAME ...] [--pairs N] [--llama-bin DIR] [--json]

The model has 32 layers and 128,256 tokens, and is so narrow that one thread computes it in about a millisecond. Two
peers with identities run on loopback, with one thread each and without drafts. llama-server is that of the peers'
wheel, or that in DIR. Chats are streamed over HTTP.

Single runs vary by a third, so the servers alternate. `ms` is the median time for a token of all streams together,
prompts included, and `ratio` the median of the pairs' ratios. `cpu_ms` counts all processes of the sites that compute.
`daemon_ms` leaves out their workers. `added_ms` is `ms` less that of the first plan: for two stages after one
device, what the further stage costs. Without options llama-server samples from the top 40 tokens, and Isthmus from all.

For one stream with top-k 40 each pair also runs the plan's floor (`benchmarks.floor`). `floor_ms` is the floor's token
with an encrypted socket, `floor_ratio` the median of our ratios to it, and `memory_floor_ms` that with shared memory.
"""

from __future__ import annotations

import argparse
import http.client
import itertools
import json
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import fmean, median
from typing import Any, Final, NamedTuple

import psutil

import mesh
from benchmarks import serve
from benchmarks.command import command
from benchmarks.floor import shards, stages
from benchmarks.jobs import thin_model
from benchmarks.jobs.chats import ChatServer
from mesh.cli.tables import table
from simulations.processes import Fleet, SiteSpec, ending_on_signals, wait_converged

SITES: Final = ("a", "b")
#: Stated speeds spare the calibration, which would disturb the runs.
DEVICE: Final = "cpu,threads=1,memory=4GiB,flops=5e10,bandwidth=1e10"
PLANS: Final[Mapping[str, Mapping[str, Any]]] = {
    "device": {"sites": [SITES[0]]},
    "stages": {"stages": 2},
    "shards": {"shards": [2]},
}
TOP_K: Final = {"temperature": 0.7, "top_k": 40, "top_p": 1.0, "min_p": 0.0}
_PROMPT_NUMBERS: Final = itertools.count()


class Load(NamedTuple):
    """So many `streams` at once, each of which asks `requests` times for `tokens` with the sampling `options`."""

    streams: int
    tokens: int
    options: Mapping[str, float]
    requests: int = 1


LOADS: Final = {
    "top-k 40": Load(1, 256, TOP_K),
    "no options": Load(1, 256, {}),
    "16 streams, top-k 40": Load(16, 48, TOP_K),
    "16 streams, no options": Load(16, 48, {}),
    "64 streams, top-k 40": Load(64, 64, TOP_K),
    "a request of one token": Load(1, 1, TOP_K, requests=16),
}
FLOORS: Final = {("stages", "top-k 40"): stages.token_ms, ("shards", "top-k 40"): shards.token_ms}
MAX_STREAMS: Final = max(load.streams for load in LOADS.values())


class Contender(NamedTuple):
    """A `server`, and functions for the CPU seconds that it has used: in all, and without its workers."""

    server: ChatServer
    cpu_s: Callable[[], float]
    daemon_s: Callable[[], float] = float


class TokenCost(NamedTuple):
    """The milliseconds for a token in one run."""

    wall_ms: float
    cpu_ms: float
    daemon_ms: float = 0.0


def figures(pairs: Sequence[tuple[TokenCost, TokenCost]]) -> dict[str, float]:
    """Sum up pairs of our run and llama-server's. CPU times are means, since the system counts them in ticks."""
    ours, theirs = zip(*pairs, strict=True)
    return {
        "ms": median(each.wall_ms for each in ours),
        "llama_ms": median(each.wall_ms for each in theirs),
        "ratio": median(own.wall_ms / other.wall_ms for own, other in pairs),
        "cpu_ms": fmean(each.cpu_ms for each in ours),
        "daemon_ms": fmean(each.daemon_ms for each in ours),
        "llama_cpu_ms": fmean(each.cpu_ms for each in theirs),
    }


def run(contender: Contender, load: Load) -> TokenCost:
    """Put a load on a server once. Exits if an answer is refused or short."""
    with ThreadPoolExecutor(load.streams) as pool:
        clocks = time.perf_counter, contender.cpu_s, contender.daemon_s
        began = [clock() for clock in reversed(clocks)]
        tokens = sum(pool.map(lambda _: _chat(contender.server, load), range(load.streams * load.requests)))
        return TokenCost(*((clock() - began.pop()) * 1e3 / tokens for clock in clocks))


def _chat(server: ChatServer, load: Load) -> int:
    """Stream an answer, and return its length. Only its end is parsed, since the client shares the servers' cores."""
    messages = [{"role": "user", "content": f"{next(_PROMPT_NUMBERS)} words"}]
    body = {"model": server.model, "messages": messages, "max_tokens": load.tokens, "ignore_eos": True, **load.options}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    with closing(http.client.HTTPConnection(server.address, timeout=serve.TIMEOUT_S)) as connection:
        headers = {"Content-Type": "application/json", **server.headers}
        connection.request("POST", "/v1/chat/completions", json.dumps(body), headers)
        answer = connection.getresponse().read()
    last = answer[answer.rfind(b"data: {") :].partition(b"\n")[0]
    if b'"usage"' not in last or json.loads(last[6:])["usage"]["completion_tokens"] != load.tokens:
        raise SystemExit(f"{server.name} did not give {load.tokens} tokens: {answer[-300:]!r}")
    return load.tokens


def _cpu_clock(pids: Sequence[int]) -> Callable[[], float]:
    """A function for the CPU seconds of these processes and their descendants."""

    def cpu_s() -> float:
        trees = ((root, *root.children(recursive=True)) for root in map(psutil.Process, pids))
        return float(sum(sum(process.cpu_times()[:4]) for tree in trees for process in tree))

    return cpu_s


def daemon_clock(fleet: Fleet, sites: Sequence[str]) -> Callable[[], float]:
    """A function for the CPU seconds of the sites' daemons with their helpers, but without their workers."""
    whole_s = _cpu_clock([fleet.pid(site) for site in sites])
    workers_s = _cpu_clock([worker.pid for site in sites for worker in fleet.workers(site)])
    return lambda: whole_s() - workers_s()


@contextmanager
def serving(fleet: Fleet, model: Path, plan: str) -> Iterator[Contender]:
    """Serve the model by one of `PLANS` for the block."""
    with mesh.connect(fleet.address(SITES[0])) as client:
        wanted = {"context": serve.CONTEXT, "concurrency": MAX_STREAMS, "draft": "off", **PLANS[plan]}
        job = client.submit(model, "auto", wanted)
        job.wait(serve.TIMEOUT_S)
        server = ChatServer("Isthmus", fleet.http_address(SITES[0]), job.id, {"Authorization": f"Bearer {fleet.token}"})
        sites = PLANS[plan].get("sites", SITES)
        yield Contender(server, _cpu_clock([fleet.pid(site) for site in sites]), daemon_clock(fleet, sites))
        job.cancel()


def _alternate(
    ours: Contender, theirs: Contender, load: Load, floor: Callable[..., float] | None, turns: int
) -> dict[str, float]:
    """Run both servers and the floor in turns, and return a row's figures."""
    for contender in (ours, theirs):
        run(contender, load._replace(tokens=2, requests=1))
    pairs = []
    socket_ms = []
    memory_ms = []
    for _ in range(turns):
        pairs.append((run(ours, load), run(theirs, load)))
        if floor is not None:
            socket_ms.append(floor(shared_memory=False, tokens=load.tokens))
            memory_ms.append(floor(shared_memory=True, tokens=load.tokens))
    if floor is None:
        return figures(pairs)
    return figures(pairs) | {
        "floor_ms": median(socket_ms),
        "floor_ratio": median(own.wall_ms / floor_ms for (own, _), floor_ms in zip(pairs, socket_ms, strict=True)),
        "memory_floor_ms": median(memory_ms),
    }


def _rows(model: Path, options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    with (
        Fleet([SiteSpec(name, (DEVICE,)) for name in SITES], http=True, identities=True) as fleet,
        serve.llama_process(options.llama_bin, model, 1, MAX_STREAMS) as (address, pid),
    ):
        wait_converged(fleet, SITES[0], serve.TIMEOUT_S)
        theirs = Contender(ChatServer("llama-server", address), _cpu_clock([pid]))
        first_ms: dict[str, float] = {}
        for plan in options.plans:
            with serving(fleet, model, plan) as ours:
                for name in options.loads:
                    floor = partial(FLOORS[plan, name], model) if (plan, name) in FLOORS else None
                    found = _alternate(ours, theirs, LOADS[name], floor, options.pairs)
                    added_ms = found["ms"] - first_ms.setdefault(name, found["ms"])
                    yield {"plan": plan, "load": name, **found, "added_ms": added_ms}


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.gpu_pace",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--plans", nargs="+", choices=PLANS, default=list(PLANS), help="one device, two stages, two shards")
    add("--loads", nargs="+", choices=LOADS, default=list(LOADS), help="the loads to measure")
    add("--pairs", type=int, default=5, metavar="N", help="runs of each server for a row")
    add("--llama-bin", type=Path, metavar="DIR", help="the folder with llama-server")
    add("--json", action="store_true", help="print the rows as JSON")
    options = parser.parse_args(arguments)
    if options.pairs < 1:
        parser.error("--pairs must be at least 1")
    with ending_on_signals(), tempfile.TemporaryDirectory() as folder:
        rows = list(_rows(thin_model.write(Path(folder, "narrow.gguf"), thin_model.NARROW), options))
    if options.json:
        print(json.dumps(rows, indent=2))
    else:
        columns = list({column: None for row in rows for column in row})
        cells = [[row.get(column, "") for column in columns] for row in rows]
        table(columns, [[f"{cell:.2f}" if isinstance(cell, float) else cell for cell in row] for row in cells])
    return 0


if __name__ == "__main__":
    command(main)
