"""Runs the real control plane of many sites in virtual time, with faults drawn from a seed, and checks invariants.

python -m simulations --seeds 0:1000 [--scenario FILE] [--sites N] [--json]
python -m simulations --seed 4711 --trace FILE     one seed again, with everything that happened in FILE
python -m simulations --shrink 4711                the smallest set of faults that still fails

A seed that fails is written to seed-N.toml, which `mesh drill run` repeats.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import sys
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path

from mesh.cli import toml
from mesh.errors import ConfigError
from mesh.processes.interpreter import python_module
from simulations.peers.records.output import lines_to
from simulations.peers.records.trace import written
from simulations.peers.settings import TOKENS
from simulations.peers.virtual.process import quiet
from simulations.seeds.faults import KINDS
from simulations.seeds.run import ScenarioSource, SeedResult, run_all, run_one, shrink
from simulations.seeds.toy import FAULTY_S


def main() -> int:
    """Run the command line. Returns 0 only if no check failed."""
    if os.environ.get("PYTHONHASHSEED") != "0":  # the order of sets would differ from run to run
        command = python_module("simulations", *sys.argv[1:])
        os.execve(command[0], command, {**os.environ, "PYTHONHASHSEED": "0"})
    parser = argparse.ArgumentParser(
        prog="python -m simulations", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("--seeds", type=_seeds, metavar="FIRST:END", help="run these seeds, without the last")
    which.add_argument("--seed", type=int, help="run one seed")
    which.add_argument("--shrink", type=int, metavar="SEED", help="find the smallest set of faults that still fails")
    parser.add_argument("--scenario", type=Path, metavar="FILE", help="a scenario file")
    parser.add_argument("--sites", type=int, default=8, help="how many sites (default 8)")
    parser.add_argument("--seconds", type=float, default=FAULTY_S, help="how long faults come and go (default 540)")
    parser.add_argument("--faults", nargs="+", choices=KINDS, default=(), metavar="KIND", help="only such faults")
    parser.add_argument("--tokens", type=int, default=TOKENS, help=f"answers have fewer tokens (default {TOKENS})")
    parser.add_argument("--routers", type=int, default=0, metavar="N", help="so many sites can only dial out")
    parser.add_argument("--recurrent", action="store_true", help="the model has recurrent layers")
    parser.add_argument("--draft-model", action="store_true", help="first stages run a draft model")
    parser.add_argument(
        "--sleep", action="store_true", help="a toy whose sites sleep, fail to start, and have a budget"
    )
    parser.add_argument("--weights", action="store_true", help="a toy whose model of 60 to 400 GB has to travel")
    parser.add_argument("--toy", action="store_true", help="a made-up device a site, and users who submit under faults")
    parser.add_argument("--processes", type=int, metavar="N", help="run so many seeds at once (default: one a core)")
    parser.add_argument("--trace", type=Path, metavar="FILE", help="write what happens, a line each")
    parser.add_argument("--record", type=Path, metavar="FILE", help="write a recording that the page replays")
    parser.add_argument("--json", action="store_true", help="a JSON document for each seed")
    options = parser.parse_args()
    _check(parser, options)
    quiet()
    source = ScenarioSource(
        file=options.scenario,
        sites=options.sites,
        faulty_s=options.seconds,
        kinds=options.faults,
        routers=options.routers,
        tokens=options.tokens,
        recurrent=options.recurrent,
        draft_model=options.draft_model,
        is_toy=options.toy,
        sleep=options.sleep,
        weights=options.weights,
    )
    if options.seeds is not None:
        return _run_many(source, options.seeds, options.processes, as_json=options.json)
    if options.shrink is not None:
        began_s = time.process_time()
        result = SeedResult(options.shrink, *shrink(source.document(options.shrink)), time.process_time() - began_s)
    else:
        with written(options.trace) if options.trace else nullcontext() as note:
            result = run_one(source, options.seed, note=note, record=options.record)
    _tell(result, as_json=options.json)
    return 1 if result.outcome.wrongs else 0


def _check(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    """Exit with a usage error if an option is out of range, or conflicts with another."""
    if options.tokens < 4:
        parser.error("--tokens: every answer has three tokens or more, so this is at least 4")
    if options.sites < 2:
        parser.error("--sites: faults lie between sites, so this is at least 2")
    if not 0 <= options.routers < options.sites:
        parser.error("--routers: one site has to be open, so this is from 0 to one less than --sites")
    if not 0 < options.seconds < math.inf:
        parser.error("--seconds: this is a time greater than 0")
    if options.processes is not None and options.processes < 1:
        parser.error("--processes: this is at least 1")
    for name in ("trace", "record"):
        if getattr(options, name) and options.seed is None:
            parser.error(f"--{name}: the file is of one run, so give --seed")


def _run_many(source: ScenarioSource, seeds: range, processes: int | None, *, as_json: bool) -> int:
    began_s, failed, checks, figures = time.monotonic(), 0, Counter[str](), Counter[str]()
    for result in run_all(source, seeds, processes):
        failed += bool(result.outcome.wrongs)
        checks.update(wrong.check for wrong in result.outcome.wrongs)
        figures.update(result.outcome.figures)
        _tell(result, as_json=as_json)
    if not as_json:
        an_hour = 3600 * len(seeds) / (time.monotonic() - began_s)
        print(f"{len(seeds)} seeds, {failed} of them with something wrong; {an_hour:.0f} seeds an hour")
        for check, count in checks.most_common():
            print(f"{count:6}  {check}")
        if "waited_s" in figures:
            print(_excused(figures))
    return 1 if failed else 0


def _tell(result: SeedResult, *, as_json: bool) -> None:
    """Print a seed's result, and write its scenario file if it has failed."""
    outcome, path = result.outcome, Path(f"seed-{result.seed}.toml")
    if outcome.wrongs:
        with lines_to(path, "the failing seed") as write:
            write(toml.dumps(result.document).rstrip())
    if as_json:
        wrongs = [{"check": each.check, "at_s": each.at_s, "what": each.what} for each in outcome.wrongs]
        line = {"seed": result.seed, "trace": outcome.trace, "wrongs": wrongs, **outcome.figures}
        print(json.dumps(line | ({"file": str(path)} if wrongs else {})), flush=True)
        return
    figures = ", ".join(f"{value} {name}" for name, value in outcome.figures.items() if not name.endswith("_s"))
    print(f"{result.seed:6}  {outcome.trace[:12]}  {figures}; {result.took_s:.1f} s")
    if "waited_s" in outcome.figures:
        print(f"        {_excused(outcome.figures)}")
    for wrong in outcome.wrongs:
        print(f"    !!  {wrong.check} at {wrong.at_s:.1f} s: {wrong.what}")
    if outcome.wrongs:
        print(f"        to repeat it: mesh drill run {path}")
    sys.stdout.flush()


def _excused(figures: Mapping[str, int]) -> str:
    """The line on how much of the clients' waiting the oracle has excused."""
    share = f"{figures['excused_s'] / max(1, figures['waited_s']):.1%} of {figures['waited_s']} s of waiting"
    return f"the oracle excused {share}; for another {figures['no_way_s']} s it knew no way back"


def _seeds(text: str) -> range:
    first, _, end = text.partition(":")
    if not (first.isdecimal() and end.isdecimal() and int(first) < int(end)):
        raise argparse.ArgumentTypeError(f"{text!r:.40} has no seeds: write 0:100 for the first hundred")
    return range(int(first), int(end))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ConfigError as error:
        sys.exit(f"simulations: {error}")
