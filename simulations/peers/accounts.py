"""The account of each simulated site, which asks every wanted model after every fault."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial

import trio

from mesh.errors import NotAllowed
from simulations.peers.identities import Identities
from simulations.peers.user import Client, SimulatedUser


class SiteAccount(SimulatedUser):
    """A user who submits nothing, and asks the models of `submitters` at its own site, without a token."""

    def __init__(
        self,
        identities: Identities,
        site: str,
        chance: random.Random,
        submitters: Sequence[SimulatedUser],
        owns: Callable[[str], bool],
    ) -> None:
        """`owns(job)` says whether the site owns the job with this id now."""
        super().__init__(identities, f"local@{site}", site, chance, tokens=4, is_account=True)
        #: The jobs of token holders that answered. Only a site that has owned one may use it.
        self.private_jobs: list[str] = []
        self._submitters = submitters
        self._owns = owns
        self._due_s = 0.0
        self._woken = trio.Event()
        #: By job: when the last request began that was answered, or rightly refused.
        self._settled_s: dict[str, float] = {}

    def ask_all(self) -> None:
        """Ask every wanted model again, until each has answered."""
        self._due_s = self._network.clock.now_s
        self.process.call(self._woken.set)

    def unanswered(self) -> list[SimulatedUser]:
        """The submitters whose model has not answered since the last `ask_all`."""
        return [each for each in self._submitters if each.wanted and self._settled_s.get(each.wanted, -1) < self._due_s]

    async def _run(self) -> None:
        await self._woken.wait()
        while not self._closing.is_set():
            for submitter in self.unanswered():
                await self._try(partial(self._visit, submitter))
            await trio.sleep(1.0)

    async def _visit(self, submitter: SimulatedUser, client: Client) -> None:
        began_s = self._network.clock.now_s
        job = await client.job(submitter.wanted)
        self.model, self.repeats = submitter.model, submitter.repeats
        was_owner = self._owns(job.id)  # an ownership may be over before the checks have seen it
        try:
            await self._ask(job)
        except NotAllowed:
            if submitter.is_account:
                raise
            self.answers.pop()
        else:
            if not (submitter.is_account or was_owner):
                self.private_jobs.append(job.id)
        self._settled_s[job.id] = began_s
