"""A soak on real peers: steady clients whose answers are checked, through seeded kills, freezes and drains.

    python -m benchmarks.jobs.soak [--seed 1] [--minutes 10] [--json FILE] [--logs FOLDER]

Four sites with identities, default settings and disks of their own run in network namespaces, two in each of two
regions. One has the model's file, and submits it with `survive=region`. Two Python and two HTTP clients, one at each
site, ask without a break and repeat no request. Faults come one at a time, and each is undone after 5 to 20 s.

A fault's pause is the longest wait for a token until the next fault, among the clients whose own peer was not stopped.
Its promise is `survival["pause_s"]` of the job's status just before it. The exit code is 1 if an answer was wrong or
the soak broke off. It needs Linux, a C compiler, and root or `unshare -r`.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from benchmarks.command import command
from benchmarks.compute.llama_cpp import DEFAULT_MODEL
from benchmarks.jobs.soak.cluster import Census, serving
from benchmarks.jobs.soak.faults import draw
from benchmarks.jobs.soak.figures import Figures
from benchmarks.jobs.soak.run import Outcome, soak
from mesh.cli.tables import say, table
from mesh.errors import MeshError
from simulations.processes import ending_on_signals
from topology.units import format_bytes


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the soak and print its figures."""
    parser = _parser()
    options = parser.parse_args(arguments)
    if not options.model.is_file():
        parser.error(f"there is no file {options.model}; `make setup` makes the default model")
    if not options.minutes >= 0:
        parser.error("--minutes must be at least 0")
    began_s = time.monotonic()
    try:
        # A path that cannot be written must not cost a whole run.
        if options.logs is not None:
            options.logs.mkdir(parents=True, exist_ok=True)
        if options.json is not None:
            options.json.touch()
        with ending_on_signals(), serving(options.model, options.memory, options.logs) as cluster:
            say(f"the job meets its goal after {time.monotonic() - began_s:.0f} s", stderr=True)
            outcome = soak(cluster, draw(options.seed), 60 * options.minutes)
    except (MeshError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    if options.json is not None:
        asked = {"seed": options.seed, "minutes": options.minutes, "memory": options.memory}
        options.json.write_bytes(msgspec.json.format(msgspec.json.encode(asked | msgspec.to_builtins(outcome))) + b"\n")
    report(outcome)
    return 1 if outcome.broke_off or outcome.clients.wrong_answers else 0


def report(outcome: Outcome) -> None:
    """Print each fault, each failure and each wrong answer, and then the sums."""
    seen = outcome.clients
    _faults(seen)
    if seen.failures:
        rows = [
            [str(each.fault), str(each.client), "down" if each.peer_was_down else "", str(each.count), each.error]
            for each in seen.failures
        ]
        table(["after fault", "client", "its only peer", "failed attempts", "error"], rows)
    for wrong in seen.wrong_answers:
        say(f"{wrong.client} got {wrong.text!r} for {wrong.expected!r}")
    promises = f"{seen.broken_promises} of {len(seen.pauses) - seen.unpromised}"
    rows = [
        ["faults", str(len(seen.pauses))],
        ["right answers", str(seen.right_answers)],
        ["answers with a wrong token", str(len(seen.wrong_answers))],
        ["failed attempts of HTTP clients whose own peer was down", str(seen.failed_with_peer)],
        ["other failed attempts", str(seen.failed_otherwise)],
        ["longest wait in the calm before the first fault", _seconds(seen.calm_wait_s)],
        ["median pause", _seconds(seen.median_pause_s)],
        ["longest pause", _seconds(seen.longest_pause_s)],
        ["pauses longer than promised", promises],
        ["faults before which the status promised nothing", str(seen.unpromised)],
    ]
    table(["figure", ""], rows)
    if outcome.end is None:
        say(f"the soak broke off: {outcome.broke_off}")
    else:
        _sites(outcome.start, outcome.end)


def _faults(seen: Figures) -> None:
    rows = []
    for number, each in enumerate(seen.pauses, 1):
        strike = each.strike
        times = map(_seconds, (strike.promised_s, each.pause_s, each.ended_after_s, each.failover_s))
        rows.append([str(number), strike.kind, strike.site, ", ".join(strike.roles), *times])
    table(["", "fault", "site", "role", "promised", "pause", "ended after", "its Python client's pause"], rows)


def _sites(start: Census, end: Census) -> None:
    rows = [
        [
            site,
            "yes" if site in end.owners else "",
            str(workers),
            str(end.idle_workers[site]),
            str(end.surplus_workers.get(site, 0)),
            format_bytes(start.daemon_bytes[site]),
            format_bytes(end.daemon_bytes[site]),
            f"{end.daemon_age_s[site]} s",
        ]
        for site, workers in end.workers.items()
    ]
    table(["at the end", "owner", "workers", "idle", "surplus", "daemon at the start", "at the end", "its age"], rows)


def _seconds(value: float | None) -> str:
    return "-" if value is None else f"{value:.1f} s"


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.soak", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=1, help="draws the faults")
    parser.add_argument("--minutes", type=float, default=10.0, help="for how long faults begin; 0 plays one fault")
    parser.add_argument("--model", type=Path, default=DEFAULT_MODEL, metavar="FILE.gguf")
    parser.add_argument("--memory", default="300MiB", help="of each site; at 180MiB the default model needs two")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures as JSON")
    parser.add_argument("--logs", type=Path, metavar="FOLDER", help="keep the peers' logs there")
    return parser


if __name__ == "__main__":
    command(main)
