"""What routers cost: a token over an open, a punched and a relayed path, and the time from `mesh up` to a plan.

    python -m benchmarks.jobs.nat [--json] [--model PATH] [--tokens N] [--rounds N]

Each site is in a network namespace (`simulations.nat`), so it needs root, `ip` and `nft`. Links have no delay, which
makes every cost as large a share of a token as it can be. The three jobs of two stages answer in turns, and figures are
medians over the rounds. `network_ms` is a token's time outside the stages' computing, with two crossings of the path.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import mesh
from benchmarks.command import command
from mesh.cli.tables import say, table
from simulations.nat.fleet import NatFleet
from simulations.nat.internet import Internet, InternetAccess
from simulations.processes import ending_on_signals
from simulations.rig.ground import rest
from topology.network.pair_report import DIRECT, PUNCHED, RELAYED, pair_reports

DEVICE = "cpu,threads=1,memory=4GiB,flops=50e9,bandwidth=10e9"
SITES = {
    "open-1": InternetAccess.PUBLIC,
    "open-2": InternetAccess.PUBLIC,
    "home-1": InternetAccess.PORT_RESTRICTED,
    "home-2": InternetAccess.PORT_RESTRICTED,
    "symmetric": InternetAccess.SYMMETRIC,
}
PAIRS = {DIRECT: ("open-1", "open-2"), PUNCHED: ("home-1", "home-2"), RELAYED: ("home-1", "symmetric")}
CONSTRAINTS = {"stages": 2, "dtype": "float32", "context": 512, "concurrency": 1, "draft": "off"}
TIMEOUT_S = 300.0


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print."""
    options = _parser().parse_args(arguments)
    with ending_on_signals():
        found = measure(options.model.absolute(), options.tokens, options.rounds)
    if options.json:
        print(json.dumps(found, indent=2))
        return 0
    rows = [[kind, f"{each['token_ms']:.2f}", f"{each['network_ms']:.2f}"] for kind, each in found["paths"].items()]
    table(["path", "token_ms", "network_ms"], rows, right=range(1, 3))
    say(f"a punched path adds {found['punched_share']:+.1%} to a token (at most 5 % are wanted)")
    say(f"a relayed path adds {found['relayed_ms']:+.2f} ms to a token (at most 1 ms is wanted)")
    say(f"from `mesh up` behind a router to a plan: {found['up_to_plan_s']:.1f} s (under 10 s are wanted)")
    return 0


def measure(model: Path, tokens: int, rounds: int) -> dict[str, Any]:
    """Measure all paths. Costs are differences in `network_ms`, because compute time varies by more than the costs."""
    with Internet() as internet, NatFleet(settings={"models": str(model.parent), "device": [DEVICE]}) as fleet:
        fleet.add("hub", internet.machine(), device=["none"])
        for site, access in SITES.items():
            fleet.add(site, internet.machine(access))
        fleet.wait_connected()
        jobs = {}
        for kind, pair in PAIRS.items():
            fleet.wait(partial(fleet.call, pair[0], partial(_has_path, pair, kind)), f"{' - '.join(pair)} is {kind}")
            jobs[kind] = fleet.call(pair[0], partial(_submit, model, pair), timeout_s=TIMEOUT_S)
        rest(fleet)
        runs = [
            {kind: fleet.call(PAIRS[kind][0], partial(_token_ms, job, tokens)) for kind, job in jobs.items()}
            for _ in range(rounds)
        ]
        rest(fleet)
        machine, began_s = internet.machine(InternetAccess.PORT_RESTRICTED), time.monotonic()
        fleet.add("newcomer", machine, device=[], preload=True)  # with the defaults: it finds its devices itself
        fleet.wait(partial(fleet.call, "home-1", partial(_plans, model, ("home-1", "newcomer"))), "it is in a plan")
        up_to_plan_s = time.monotonic() - began_s
    paths = {
        kind: {key: statistics.median(run[kind][key] for run in runs) for key in ("token_ms", "network_ms")}
        for kind in PAIRS
    }
    added_ms = {kind: each["network_ms"] - paths[DIRECT]["network_ms"] for kind, each in paths.items()}
    return {
        "paths": paths,
        "punched_share": added_ms[PUNCHED] / paths[DIRECT]["token_ms"],
        "relayed_ms": added_ms[RELAYED],
        "up_to_plan_s": up_to_plan_s,
    }


def _has_path(pair: tuple[str, str], kind: str, client: mesh.Mesh) -> bool:
    report = pair_reports(client.topology()).get(pair)
    return report is not None and report.kind == kind


def _submit(model: Path, pair: tuple[str, str], client: mesh.Mesh) -> str:
    job = client.submit(model, "pipeline", {**CONSTRAINTS, "sites": list(pair)}, share=False)
    job.wait(TIMEOUT_S)
    job.generate("Once upon a time", max_tokens=8, ignore_eos=True)
    return job.id


def _token_ms(job: str, tokens: int, client: mesh.Mesh) -> dict[str, float]:
    timings = client.job(job).generate("Once upon a time", max_tokens=tokens, ignore_eos=True).timings
    outside_s = timings["total_s"] - timings["compute_s"]
    return {"token_ms": 1e3 / timings["decode_tokens_per_s"], "network_ms": 1e3 * outside_s / timings["turns"]}


def _plans(model: Path, pair: tuple[str, str], client: mesh.Mesh) -> bool:
    return set(client.plan(model, "pipeline", {**CONSTRAINTS, "sites": list(pair)}).sites) == set(pair)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.jobs.nat", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", action="store_true", help="print the figures as JSON")
    parser.add_argument("--model", type=Path, default=Path(".models/SmolLM2-135M-Instruct"), metavar="PATH")
    parser.add_argument("--tokens", type=int, default=64, metavar="N", help="tokens of each answer")
    parser.add_argument("--rounds", type=int, default=7, metavar="N", help="answers over each path")
    return parser


if __name__ == "__main__":
    command(main)
