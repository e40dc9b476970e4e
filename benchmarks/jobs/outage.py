"""How long an answer waits after an outage of a site that its job cannot do without.

    python -m benchmarks.jobs.outage MODEL.gguf --memory 7GiB

Two sites with identities, each too small for the model, get SIGSTOP and SIGCONT in turn, in the middle of an answer.
"""

from __future__ import annotations

import argparse
import threading
import time
from pathlib import Path
from typing import Final, NamedTuple

import mesh
from benchmarks.command import command
from simulations.processes import Fleet, SiteSpec, ending_on_signals, wait_converged

SITES: Final = ("home", "away")
_WAIT_S: Final = 600.0
_PROMPT: Final = list(range(20, 28))


class Outage(NamedTuple):
    """What one outage did to an answer."""

    #: From the site's return to the next token.
    waited_s: float
    tokens: list[int]
    #: Whether all workers are the processes that they were before.
    kept_workers: bool


def answer(fleet: Fleet, job: str, tokens: int) -> list[int]:
    """An undisturbed greedy answer."""
    with mesh.Mesh(fleet.address(SITES[0])) as client:
        ready = client.job(job).wait(_WAIT_S)
        return list(ready.generate(_PROMPT, max_tokens=tokens, temperature=0, ignore_eos=True).token_ids)


def outage(fleet: Fleet, job: str, tokens: int, *, site: str, away_s: float) -> Outage:
    """Suspend `site` for `away_s` after an answer's first token. The client asks at the other site."""

    def workers() -> set[int]:
        return {worker.pid for each in SITES for worker in fleet.workers(each)}

    before, returned_s, waited_s, found = workers(), float("inf"), 0.0, list[int]()
    timer = threading.Timer(away_s, fleet.resume, [site])
    with (
        mesh.Mesh(fleet.address(next(each for each in SITES if each != site))) as client,
        client.job(job).stream(
            _PROMPT, max_tokens=tokens, temperature=0, ignore_eos=True, idle_timeout_s=_WAIT_S
        ) as stream,
    ):
        for chunk in stream:
            if not found:
                fleet.pause(site)
                returned_s = time.monotonic() + away_s
                timer.start()
            waited_s = waited_s or max(0.0, time.monotonic() - returned_s)
            found += chunk.token_ids
    timer.join()
    return Outage(waited_s, found, workers() == before)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", type=Path)
    parser.add_argument("--memory", required=True, help="of each site, which must not hold the model alone")
    parser.add_argument("--away", type=float, nargs="+", default=[2, 10, 60], metavar="SECONDS")
    parser.add_argument("--tokens", type=int, default=8)
    options = parser.parse_args()
    sites = [SiteSpec(name, (f"cpu,threads=1,memory={options.memory}",)) for name in SITES]
    with ending_on_signals(), Fleet(sites, identities=True) as fleet:
        wait_converged(fleet, SITES[0], _WAIT_S)
        with mesh.Mesh(fleet.address(SITES[0])) as client:
            job = client.submit(options.model.resolve()).wait(_WAIT_S)
            expected, began_s = answer(fleet, job.id, options.tokens), time.monotonic()
            answer(fleet, job.id, options.tokens)
            print(f"an undisturbed token takes {(time.monotonic() - began_s) / options.tokens:.2f} s")
            for away_s in options.away:
                for is_owner in (False, True):
                    owner = job.wait(_WAIT_S).refresh().owner
                    site = next(each for each in SITES if (each == owner) == is_owner)
                    found = outage(fleet, job.id, options.tokens, site=site, away_s=away_s)
                    print(
                        f"{'the owner' if is_owner else 'the other site'} away for {away_s:g} s:",
                        f"the next token {found.waited_s:.1f} s after its return,",
                        f"{'the same' if found.tokens == expected else 'other'} tokens,",
                        f"{'the same' if found.kept_workers else 'new'} workers",
                        flush=True,
                    )


if __name__ == "__main__":
    command(main)
