"""Replicas that follow load, against fixed placements: three sites, five models, and a demand that shifts.

    python -m benchmarks.placement.demand [--rate 1] [--phase 60] [--seed 1]

The real control plane and step loop run in the simulator, on one simulated device a site. A device holds two of the
models, prefills 700 tokens a second and decodes 18; its workers take turns. Weights load from the site's own disk.
In each of five phases another model gets 70 % of the requests, from one site. The rest go to the other models, from
any site. Every placement gets the same requests.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np
import trio

from benchmarks.command import command
from mesh.cli.tables import table
from mesh.client import aio
from mesh.daemon.jobs.rights import MEMBERS
from mesh.errors import JobCancelled, MeshError
from mesh.protocol.job_states import ENDED
from simulations.peers.tokens import FIRST_TOKEN, VOCABULARY, tokens_of
from simulations.peers.user import Client
from simulations.peers.virtual.process import VirtualProcess, chance_of, deterministic, quiet, running
from simulations.rehearsal.virtual import Simulation
from simulations.seeds.toy import Scenario

SITES: Final = ("a", "b", "c")
MEMORY_GIB: Final = 21.0
#: Each model, with the site whose users ask for it in its phase.
HOMES: Final = {f"model{number}": SITES[number % 3] for number in range(5)}
HOT_SHARE: Final = 0.7
#: The bounds of the lengths of prompts and answers, in tokens.
PROMPT, ANSWER = (200, 800), (10, 40)
#: The requests begin this long after the sites, when all models are loaded. The last have this long to end.
BEGIN_S, END_S = 40.0, 120.0
KEEP_ALIVE_S: Final = 300.0

#: The constraints of each model's job.
Placement = Mapping[str, Mapping[str, Any]]


class Arrival(NamedTuple):
    """One request, `at_s` seconds after the first phase began."""

    at_s: float
    site: str
    model: str
    prompt: list[int]
    tokens: int


def arrivals(seed: int, rate: float, phase_s: float) -> Iterator[Arrival]:
    """Draw a Poisson process of `rate` requests a second over all phases."""
    chance, at_s = chance_of(seed, "demand"), 0.0
    while (at_s := at_s + chance.expovariate(rate)) < phase_s * len(HOMES):
        model = hot = list(HOMES)[int(at_s / phase_s)]
        site = HOMES[hot]
        if chance.random() >= HOT_SHARE:
            model, site = chance.choice([each for each in HOMES if each != hot]), chance.choice(SITES)
        prompt = [chance.randrange(FIRST_TOKEN, VOCABULARY) for _ in range(chance.randint(*PROMPT))]
        yield Arrival(at_s, site, model, prompt, chance.randint(*ANSWER))


def fixed_placements() -> dict[str, Placement]:
    """Every model at its home with the sixth place for a second replica of one, and every model over all sites."""
    at_home = {model: {"sites": [home]} for model, home in HOMES.items()}
    found: dict[str, Placement] = {
        f"at home, {model} twice": {**at_home, model: {"sites": [home, "c"], "replicas": 2}}
        for model, home in HOMES.items()
        if home != "c"
    }
    return {**found, "each a pipeline over all sites": {model: {"stages": 3} for model in HOMES}}


class Users:
    """The users of all sites. Without a `placement`, they load a model when they need it, and nobody holds it."""

    def __init__(self, simulation: Simulation, placement: Placement | None) -> None:
        self.first_token_s: list[float] = []
        self.loads = 0
        self._simulation = simulation
        self._placement = placement

    async def run(self, site: str, requests: Sequence[Arrival]) -> None:
        """Start the models whose home is `site`, and send that site's requests."""
        clock, process = self._simulation.clock, running()
        assert process is not None
        client = Client(self._simulation.identities, process, chance_of(0, site))
        for number, (model, home) in enumerate(HOMES.items()):
            if home == site:
                await trio.sleep(max(0.0, 10 + 5 * number - clock.now_s))
                await self._load(client, model)
        async with trio.open_nursery() as nursery:
            for request in (each for each in requests if each.site == site):
                await trio.sleep(max(0.0, BEGIN_S + request.at_s - clock.now_s))
                nursery.start_soon(self._ask, client, request)

    async def _load(self, client: Client, model: str) -> aio.Job:
        self.loads += 1
        job = await client.submit(model, "auto", dict((self._placement or {}).get(model, {})), users=[MEMBERS])
        await job.wait()
        if self._placement is None:
            await job.cancel(unless_shared=True, keep_alive_s=KEEP_ALIVE_S)
        return job

    async def _ask(self, client: Client, request: Arrival) -> None:
        began_s = trio.current_time()
        with suppress(MeshError):
            try:
                first_s = await self._answer(client, request)
            except JobCancelled:  # it was evicted just now: the HTTP port loads it again, too
                await trio.sleep(1)
                first_s = await self._answer(client, request)
            self.first_token_s.append(first_s - began_s)

    async def _answer(self, client: Client, request: Arrival) -> float:
        """Send a request, check its answer, and return when its first token came."""
        live = [each for each in await client.jobs() if each.model == request.model and each.state not in ENDED]
        job = aio.Job(client, live[0]) if live else await self._load(client, request.model)
        times, tokens = [], list[int]()
        async with job.stream(request.prompt, max_tokens=request.tokens, ignore_eos=True) as stream:
            async for chunk in stream:
                times += [trio.current_time()] * len(chunk.token_ids)
                tokens += chunk.token_ids
        if tokens != tokens_of(request.model, request.prompt, request.tokens):
            raise AssertionError(f"a wrong answer of {request.model}")
        return times[0]


def measure(seed: int, requests: Sequence[Arrival], placement: Placement | None) -> Users:
    """Run the requests on a placement, or on replicas that follow load."""
    with deterministic(seed):
        simulation = Scenario(seed, dict.fromkeys(SITES, MEMORY_GIB), users=0).simulation()
        simulation.floor.computing_until_s = {}
        users, clock, processes = Users(simulation, placement), simulation.clock, []
        ends: list[BaseException | None] = []
        try:
            simulation.restart(SITES)
            clock.run(5.0)
            for site in SITES:
                work = partial(users.run, site, requests)
                processes.append(VirtualProcess(clock, f"users@{site}", site, work, on_end=ends.append))
            while any(each.alive for each in processes) and clock.now_s < BEGIN_S + requests[-1].at_s + END_S:
                clock.run(clock.now_s + 1)
            for error in filter(None, ends):
                raise error
        finally:
            for process in processes:
                process.kill()
            for peer in simulation.sites.values():
                peer.kill()
            simulation.identities.close()
    return users


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the time to the first token for each placement."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", type=float, default=1.0, help="requests a second")
    parser.add_argument("--phase", type=float, default=60.0, help="seconds for which a model is in demand")
    parser.add_argument("--seed", type=int, default=1, help="draws the requests and the latencies")
    parser.add_argument("--only", default="", help="only the placements whose name has this text")
    options = parser.parse_args(arguments)
    quiet()
    requests, rows = list(arrivals(options.seed, options.rate, options.phase)), []
    for name, placement in {"following load": None, **fixed_placements()}.items():
        if options.only in name:
            users = measure(options.seed, requests, placement)
            times = [f"{each:.2f}" for each in np.percentile(users.first_token_s or [np.nan], [50, 95])]
            lost = len(requests) - len(users.first_token_s)
            rows.append([name, *times, f"{lost} of {len(requests)}", str(users.loads)])
    table(["placement", "first token, median s", "95th percentile s", "requests lost", "submissions"], rows)
    return 0


if __name__ == "__main__":
    command(main)
