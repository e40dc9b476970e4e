"""How long an answer waits after an outage of a site that its job cannot do without.

    python -m benchmarks.jobs.outage MODEL.gguf --memory 7GiB [--routers]

Two sites with identities, each too small for the model, get SIGSTOP and SIGCONT in turn, in the middle of an answer.
With `--routers` they are two homes in network namespaces, beside a public hub, and their routers restart instead.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import mesh
from benchmarks.command import command
from simulations.nat.fleet import NatFleet
from simulations.nat.internet import Internet, InternetAccess
from simulations.processes import Fleet, SiteSpec, ending_on_signals, wait_converged

SITES: Final = ("home", "away")
_WAIT_S: Final = 600.0
#: By then gossip shows the memory of an ended job as free.
_FREED_S: Final = 5.0
_PROMPT: Final = list(range(20, 28))


class Outage(NamedTuple):
    """What one outage did to an answer."""

    #: From the site's return to the next token.
    waited_s: float
    tokens: list[int]
    #: Whether all workers are the processes that they were before.
    kept_workers: bool


@contextmanager
def two_sites(model: Path, memory: str, *, routers: bool) -> Iterator[Fleet]:
    """The running sites, which both see the model's file."""
    device = f"cpu,threads=1,memory={memory}"
    if not routers:
        with Fleet([SiteSpec(name, (device,)) for name in SITES], identities=True) as fleet:
            wait_converged(fleet, SITES[0], _WAIT_S)
            yield fleet
        return
    with Internet() as internet, NatFleet() as homes:
        homes.add("hub", internet.machine(), device=["none"])
        for name in SITES:
            homes.add(name, internet.machine(InternetAccess.PORT_RESTRICTED), device=[device], models=str(model.parent))
        homes.wait_connected()
        yield homes


def call[T](fleet: Fleet, site: str, function: Callable[[mesh.Mesh], T]) -> T:
    """Call a function with a client on the site's machine."""
    if isinstance(fleet, NatFleet):
        return fleet.call(site, function, timeout_s=_WAIT_S)
    with mesh.Mesh(fleet.address(site)) as client:
        return function(client)


def served(model: Path, client: mesh.Mesh, former: str = "") -> tuple[str, str]:
    """The id and the owner of a ready job. That is the `former` job, unless the hub has taken it over."""
    job = client.job(former) if former else client.submit(model)
    if (owner := job.wait(_WAIT_S).refresh().owner) in SITES:
        return job.id, owner
    job.cancel(unless_shared=False)
    time.sleep(_FREED_S)
    return served(model, client)


def answer(fleet: Fleet, site: str, job: str, tokens: int, begun: Path | None = None) -> list[tuple[float, int]]:
    """A greedy answer at `site`, with the monotonic time of each token. The first token creates the file `begun`."""

    def ask(client: mesh.Mesh) -> list[tuple[float, int]]:
        ready, found = client.job(job).wait(_WAIT_S), []
        with ready.stream(_PROMPT, max_tokens=tokens, temperature=0, ignore_eos=True, idle_timeout_s=_WAIT_S) as stream:
            for chunk in stream:
                found += [(time.monotonic(), token) for token in chunk.token_ids]
                if begun is not None:
                    begun.touch()
        return found

    return call(fleet, site, ask)


def outage(fleet: Fleet, job: str, tokens: int, *, site: str, away_s: float) -> Outage:
    """Take `site` away for `away_s` after an answer's first token. The client asks at the other site."""

    def workers() -> set[int]:
        return {worker.pid for each in SITES for worker in fleet.workers(each)}

    before, (other,) = workers(), set(SITES) - {site}
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(1) as thread:
        begun = Path(folder, "begun")
        asking = thread.submit(answer, fleet, other, job, tokens, begun)
        while not (begun.exists() or asking.done()):
            time.sleep(0.01)
        if isinstance(fleet, NatFleet) and (router := fleet.machines[site].router) is not None:
            router.restart(away_s)
        else:
            fleet.pause(site)
            time.sleep(away_s)
            fleet.resume(site)
        returned_s, found = time.monotonic(), asking.result()
    waited_s = next((at_s - returned_s for at_s, _ in found if at_s > returned_s), 0.0)
    return Outage(waited_s, [token for _, token in found], workers() == before)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", type=Path)
    parser.add_argument("--memory", required=True, help="of each site, which must not hold the model alone")
    parser.add_argument("--away", type=float, nargs="+", default=[2, 10, 60], metavar="SECONDS")
    parser.add_argument("--tokens", type=int, default=8)
    parser.add_argument("--routers", action="store_true", help="restart routers; needs root, ip and nft")
    options = parser.parse_args()
    model, home = options.model.resolve(), SITES[0]
    with ending_on_signals(), two_sites(model, options.memory, routers=options.routers) as fleet:
        job, _ = call(fleet, home, partial(served, model))
        expected, began_s = [token for _, token in answer(fleet, home, job, options.tokens)], time.monotonic()
        answer(fleet, home, job, options.tokens)
        print(f"an undisturbed token takes {(time.monotonic() - began_s) / options.tokens:.2f} s")
        for away_s in options.away:
            for is_owner in (False, True):
                job, owner = call(fleet, home, partial(served, model, former=job))
                site = next(each for each in SITES if (each == owner) == is_owner)
                found = outage(fleet, job, options.tokens, site=site, away_s=away_s)
                print(
                    f"{'the owner' if is_owner else 'the other site'} away for {away_s:g} s:",
                    f"the next token {found.waited_s:.1f} s after its return,",
                    f"{'the same' if found.tokens == expected else 'other'} tokens,",
                    f"{'the same' if found.kept_workers else 'new'} workers",
                    flush=True,
                )


if __name__ == "__main__":
    command(main)
