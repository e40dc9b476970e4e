"""A service on simulated sites, and clients that ask it at every site without a pause."""

from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import trio

from mesh.errors import MeshError
from simulations.peers.stand_ins import MODEL
from simulations.peers.tokens import tokens_of
from simulations.peers.user import Client
from simulations.peers.virtual.process import VirtualProcess, chance_of
from tests.support.simulations.sites import running

NAME, USER = "prod", "ada"
#: Models of one shape, each with answers of its own.
V1, V2, V3 = MODELS = "toy", "toy-2", "toy-three"
PROMPT, TOKENS = [20, 21], 24


class Service:
    """The service `NAME` of `USER`. `answers` has the model of each answer, or its error, by the site that asked."""

    def __init__(self, mesh):
        self.mesh = mesh
        self.answers = {}

    def submit(self, site, model, constraints=None, *, user=USER, wait=True, name=NAME, **more):
        """Returns the status and the `Job.update` of the submission."""
        return self._update(
            site, user, wait, lambda client: client.submit(model, "auto", constraints, name=name, **more)
        )

    def rollback(self, site, **how):
        return self._update(site, USER, True, lambda client: client.rollback(NAME, **how))

    def _update(self, site, user, wait, begin):
        async def work(client):
            job = await begin(client)
            if wait:
                await job.wait(200)
            return job.last, job.update

        return self.mesh.ask(site, work, user, within_s=240)

    def ask_at(self, sites):
        for site in sites:
            self.answers[site] = []
            run = partial(self._ask, site, len(self.mesh.clients))
            self.mesh.clients.append(VirtualProcess(self.mesh.simulation.clock, f"asker {site}", site, run))
        self.mesh.until(lambda: all(self.answers.values()))

    async def _ask(self, site, number):
        client = Client(self.mesh.simulation.identities, self.mesh.clients[number], chance_of(1, site), USER)
        try:
            job = await client.job(NAME)
            while True:
                try:
                    found = (await job.generate(PROMPT, max_tokens=TOKENS, ignore_eos=True)).token_ids
                except MeshError as error:
                    self.answers[site].append(error)
                else:
                    self.answers[site] += [each for each in MODELS if tokens_of(each, PROMPT, TOKENS) == found] or [
                        found
                    ]
                await trio.sleep(0.5)
        finally:
            client.close()

    def seen(self):
        """The runs of equal answers, which have to be the same at all sites."""
        runs = [
            [each for each, last in zip(own, [None, *own], strict=False) if each != last]
            for own in self.answers.values()
        ]
        assert all(each == runs[0] for each in runs), runs
        return runs[0]

    def settled(self):
        """The only job of the mesh, once the others have ended and every site has had an answer from it."""
        self.mesh.until(lambda: [job.state for job in self.mesh.jobs()] == ["ready"], within_s=120)
        counts = {site: len(own) for site, own in self.answers.items()}
        self.mesh.until(lambda: all(len(self.answers[site]) > count + 1 for site, count in counts.items()))
        return self.mesh.jobs()[0]

    def workers(self):
        return set(self.mesh.simulation.floor.workers)

    def holder_at(self, site):
        """The revision that holds the name at a site."""
        return self.mesh.sites[site].any_job.services().holder(NAME).revision


@contextmanager
def serving(names="abc", gib=12.0, constraints=None, users=(), **settings):
    """Sites on which `V1` is served under `NAME`. With 12 GiB, each has room for one ring."""
    with running(names, gib, **settings) as mesh:
        mesh.simulation.floor.models += [replace(MODEL, name=name) for name in (V2, V3)]
        service = Service(mesh)
        if not settings:
            service.submit("a", V1, constraints, users=users)
        mesh.wait(4)
        yield service
        for client in mesh.clients:
            client.kill()
