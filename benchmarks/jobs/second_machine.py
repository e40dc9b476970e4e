"""Measures what a second, equal machine nearby gives one chat, if the planner is only told `min_latency=low`.

    python -m benchmarks.jobs.second_machine MODEL [--rtt-ms MS ...] [--count N] [--tokens N] [--uncalibrated]
        [--llama-library DIR] [--json]

Put a draft model into the folder of the GGUF file `MODEL`. Each site is a network namespace with one thread on a core
of its own, and their link carries 1 Gbit/s. For each round trip the job is planned anew. The first machine also serves
the model alone: without drafts, and with the draft model that the planner took.

A client asks all of them in turns. `ratio` is the median ratio to the better of those two in the same turn.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

import mesh
from benchmarks.command import command
from benchmarks.jobs import chats
from benchmarks.jobs.chats import ChatServer, TimedAnswer
from benchmarks.jobs.linked_sites import FIRST, TIMEOUT_S, connect, namespaces, peers, wait_measured
from benchmarks.jobs.shards import QUEUE_BYTES, pin_workers, race
from mesh.cli.tables import table
from simulations.processes import Fleet, Place, ending_on_signals
from simulations.wide_area import Line, host
from topology.explain.plan_reasons import main_reason

PLANNED, UNDRAFTED, DRAFTED = "as planned", "alone, draft=off", "alone, with the draft model"
#: A short context leaves memory for all three jobs.
ALONE: Final = {"sites": [FIRST], "context": 512}
COLUMNS: Final = ("rtt_ms", "server", "layers", "predicted", "tokens_per_s", "accepted", "ratio")


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print."""
    options, rows = _parser().parse_args(arguments), []
    if not options.model.is_file():
        raise SystemExit(f"{options.model} is no file")
    lines = [Line(1e9, ms / 1e3, queue_bytes=QUEUE_BYTES) for ms in options.rtt_ms]
    with ending_on_signals(), namespaces(2) as spaces:
        connect(spaces, lines[0])
        with peers([Place(host(site), spaces.spaces[site]) for site in range(2)], options.llama_library) as fleet:
            for line in lines:
                connect(spaces, line)
                wait_measured(fleet, line, calibrated=not options.uncalibrated)
                for row in _compare(fleet, options):
                    rows.append({"rtt_ms": line.rtt_s * 1e3, **row})
                    print(json.dumps(rows[-1]), file=sys.stderr)
    if options.json:
        print(json.dumps(rows, indent=2))
    else:
        table(list(COLUMNS), [[str(row[name]) for name in COLUMNS] for row in rows])
    return 0


def figures(answers: Mapping[str, Sequence[TimedAnswer]]) -> Iterator[dict[str, Any]]:
    """A row for each server's answers, which are in the order of the turns."""
    best = max((own for name, own in answers.items() if name != PLANNED), key=chats.decode_rate)
    for name, own in answers.items():
        ratios = (chats.decode_rate([a]) / chats.decode_rate([b]) for a, b in zip(own, best, strict=True))
        yield {
            "server": name,
            "tokens_per_s": round(chats.decode_rate(own), 2),
            "accepted": round(sum(each.accepted for each in own) / sum(each.tokens for each in own), 2),
            "ratio": round(median(ratios), 2),
        }


def _compare(fleet: Fleet, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Start the jobs, race them and end them."""
    model, headers = options.model.resolve(), {"Authorization": f"Bearer {fleet.token}"}
    with mesh.connect(fleet.address(FIRST)) as client:
        jobs = {PLANNED: client.submit(model, "auto", {"min_latency": "low"})}
        jobs[PLANNED].wait(TIMEOUT_S)
        jobs[UNDRAFTED] = client.submit(model, "auto", {**ALONE, "draft": "off"})
        if (plan := jobs[PLANNED].plan) is not None and (drafting := plan.model.drafting) is not None:
            jobs[DRAFTED] = client.submit(model, "auto", {**ALONE, "draft": str(model.parent / drafting.name)})
        plans = {}
        for name, job in jobs.items():
            job.wait(TIMEOUT_S)
            assert job.plan is not None
            plans[name] = {
                "layers": " | ".join(
                    f"{' + '.join(shard.site for shard in each.shards)} {each.end - each.start}"
                    for each in job.plan.stages
                ),
                "predicted": round(job.plan.planned_tokens_per_s, 2),
                "why": main_reason(job.plan, "auto"),
            }
        pin_workers(fleet)
        servers = [ChatServer(name, fleet.http_address(FIRST), job.id, headers) for name, job in jobs.items()]
        answers = race(servers, chats.PROMPTS[: options.count], options.tokens)
        for job in jobs.values():
            job.cancel()
    return [row | plans[row["server"]] for row in figures(answers)]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.second_machine",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("model", type=Path, metavar="MODEL", help="a GGUF file of a billion parameters or more")
    add("--rtt-ms", type=float, nargs="+", default=[10.0, 2.0], metavar="MS", help="round trips of the link")
    add("--count", type=int, default=3, metavar="N", help="turns for each link")
    add("--tokens", type=int, default=40, metavar="N", help="the most tokens of an answer")
    add("--uncalibrated", action="store_true", help="do not wait for calibration, which is slow on a busy machine")
    add("--llama-library", type=Path, metavar="DIR", help="the peers' llama_library")
    add("--json", action="store_true", help="print the rows as JSON")
    return parser


if __name__ == "__main__":
    command(main)
