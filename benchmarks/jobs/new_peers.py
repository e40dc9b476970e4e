"""Measures how reliably two peers that have only just met give the mission's call its shards.

    python -m benchmarks.jobs.new_peers MODEL [--starts N] [--tokens N] [--llama-library DIR] [--json]

For each start, two new peers with one thread each run on loopback. As soon as the first one lists the second, it gets
`strategy="tensor_parallelism"` with `min_latency=low` for the GGUF file `MODEL`, without drafts. `ready_s` counts from
that call, and `predicted` is what the job's first plan says. A client then asks that job three times, and after it a
job on one device. The rates are medians. Each site's worker gets a core of its own, as on two machines.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

import mesh
from benchmarks.command import command
from benchmarks.jobs import chats
from benchmarks.jobs.chats import ChatServer
from benchmarks.jobs.linked_sites import FIRST, TIMEOUT_S, namespaces, peers
from benchmarks.jobs.shards import pin_workers, race
from mesh.cli.tables import table
from mesh.errors import MeshError
from simulations.processes import Fleet, Place, ending_on_signals
from simulations.wide_area import host

COLUMNS: Final = ("shards", "ready_s", "predicted", "tokens_per_s", "one_device", "ratio")
_ANSWERS: Final = 3


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print."""
    options, rows = _parser().parse_args(arguments), []
    if not options.model.is_file():
        raise SystemExit(f"{options.model} is no file")
    with ending_on_signals(), namespaces(2) as spaces:
        for _ in range(options.starts):
            with peers([Place(host(0), spaces.spaces[0])] * 2, options.llama_library) as fleet:
                rows.append(_start(fleet, options.model.resolve(), options.tokens))
            print(json.dumps(rows[-1]), file=sys.stderr)
    if options.json:
        print(json.dumps(rows, indent=2))
    else:
        table(list(COLUMNS), [[str(row[name]) for name in COLUMNS] for row in rows])
    return 0


def _start(fleet: Fleet, model: Path, tokens: int) -> dict[str, Any]:
    _wait_met(fleet)
    with mesh.connect(fleet.address(FIRST)) as client:
        called_at = time.monotonic()
        job = client.submit(model, "tensor_parallelism", {"min_latency": "low", "draft": "off"})
        job.wait(TIMEOUT_S)
        ready_s, plan = time.monotonic() - called_at, job.plan
        assert plan is not None
        rate = _rate(fleet, job, tokens)
        one_device = _rate(fleet, client.submit(model, "auto", {"sites": [FIRST], "draft": "off"}), tokens)
    figures = ready_s, plan.predicted.tokens_per_s, rate, one_device, rate / one_device
    return dict(zip(COLUMNS, [len(plan.stages[0].shards), *(round(each, 2) for each in figures)], strict=True))


def _rate(fleet: Fleet, job: mesh.Job, tokens: int) -> float:
    """A job's tokens/s. The job is ended then, because idle workers save their caches on the cores of the next."""
    job.wait(TIMEOUT_S)
    pin_workers(fleet)
    server = ChatServer(job.id, fleet.http_address(FIRST), job.id, {"Authorization": f"Bearer {fleet.token}"})
    answers = race([server], chats.PROMPTS[:_ANSWERS], tokens)[job.id]
    job.cancel()
    return median(chats.decode_rate([answer]) for answer in answers)


def _wait_met(fleet: Fleet) -> None:
    """Wait until the first peer lists the second's device, and no longer. Exits if it never does."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            with mesh.connect(fleet.address(FIRST)) as client:
                if sum(bool(site.devices) for site in client.topology().sites) > 1:
                    return
        except MeshError:
            pass  # it is still starting
        time.sleep(0.1)
    raise SystemExit("the peers did not meet")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.new_peers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("model", type=Path, metavar="MODEL", help="a GGUF file of a billion parameters or more")
    add("--starts", type=int, default=10, metavar="N", help="how often new peers start")
    add("--tokens", type=int, default=32, metavar="N", help="the most tokens of an answer")
    add("--llama-library", type=Path, metavar="DIR", help="the peers' llama_library")
    add("--json", action="store_true", help="print the rows as JSON")
    return parser


if __name__ == "__main__":
    command(main)
