"""Simulated users: each submits a job to a peer and streams answers, with the real client."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import trio

from mesh.client import aio
from mesh.client.base import IdempotentRequest
from mesh.daemon.jobs.rights import MEMBERS
from mesh.errors import JobNotFound, MeshError, PlanError, RequestError
from mesh.protocol.job_states import ENDED
from mesh.protocol.options import Options
from mesh.protocol.values import JobStatus
from mesh.rpc.channel import Connection
from simulations.peers.identities import Identities
from simulations.peers.tokens import BREAKS, CRASHES, FAILS, FIRST_TOKEN, VOCABULARY, tokens_of
from simulations.peers.virtual.calls import VirtualCredentials
from simulations.peers.virtual.process import VirtualProcess

#: The name of the model that these users submit.
MODEL_NAME = "toy"
#: How long users wait for a token, and for a job to be ready.
IDLE_S, WAIT_S = 30.0, 60.0
#: How often a user who has had several jobs checks whether an earlier one has come back.
LOOK_S = 10.0
#: The share of prompts that reuse a prefix of the previous request, for the prefix cache; and its maximum length.
SHARED_PREFIXES, MAX_PREFIX = 0.4, 80
#: The share of a user's pauses that are gaps, if the user leaves some.
GAPS = 0.2
#: The share of prompts that are long, if the user sends such.
LONG_PROMPTS = 0.25


@dataclass
class RequestOutcome:
    """One request and its result. `error` is None if it ended normally."""

    user: str
    prompt: list[int]
    asked: int
    began_s: float
    tokens: list[int] = field(default_factory=list)
    ended_s: float | None = None
    error: MeshError | None = None
    poison: int = 0
    #: Whether the end of the run has killed its user. The tokens that arrived must still be right.
    is_abandoned: bool = False
    model: str = MODEL_NAME
    #: See `simulations.peers.tokens.next_token`.
    repeats: bool = True

    _right: int = 0

    def __post_init__(self) -> None:
        self._expected = tokens_of(self.model, self.prompt, self.asked, repeats=self.repeats)

    @property
    def wrong(self) -> str:
        """A description of a wrong token, or of tokens missing without an error; empty if all is well."""
        expected = self._expected
        if self.tokens[self._right :] != expected[self._right : len(self.tokens)]:
            at = next(at for at, token in enumerate(self.tokens) if [token] != expected[at : at + 1])
            return f"token {at} of {self.asked} is {self.tokens[at]}, not {expected[at : at + 1]}"
        self._right = len(self.tokens)
        if self.ended_s is not None and self.error is None and not self.is_abandoned and self._right != self.asked:
            return f"it ended with {self._right} of {self.asked} tokens and no error"
        return ""


class Client(aio.Mesh):
    """The real client over the virtual network, at the peer of the site `at` (default: its process's).

    It has the token of `user`, or else is that site's account. Request ids are drawn from `chance`.
    """

    def __init__(
        self, identities: Identities, process: VirtualProcess, chance: random.Random, user: str = "", at: str = ""
    ) -> None:
        self._identities = identities
        self._process = process
        self._chance = chance
        self._user = user
        self._site = at or process.place
        super().__init__(identities.network.address(self._site), token=user or None)

    def _dial(self, address: str) -> Connection:
        site, host = self._site, address.partition(":")[0]
        if not self._user and host != site:
            address = f"{host}:1"  # without a token, the handshake with another machine fails
        proof = partial(self._identities.proof, self._user, site)
        return _Connection(address, VirtualCredentials(self._identities.network, self._process, proof))

    def _identified[R: IdempotentRequest](self, request: R) -> R:
        request.request = request.request or self._chance.randbytes(12).hex()
        return request


class _Connection(Connection):
    def explained(self, error: MeshError) -> MeshError:
        """Return the error unchanged: there is no socket to diagnose it with."""
        return error


class SimulatedUser:
    """A user at a site who keeps one job running there, and sends it one request after another."""

    def __init__(
        self,
        identities: Identities,
        name: str,
        site: str,
        chance: random.Random,
        *,
        poisons: bool = False,
        tokens: int = 50,
        is_account: bool = False,
    ) -> None:
        """With `poisons` some prompts make workers fail. Answers have fewer than `tokens` tokens.

        Unless the user `is_account` of its site, it has a token.
        """
        self.is_account = is_account
        #: The job that has served this user, and so has to stay.
        self.wanted = ""
        #: Whether the user replaces such a job if no peer lists it.
        self.submits_again = False
        #: The token holders who may use the user's jobs.
        self.guests: list[str] = []
        self.name = name
        self.site = site
        self.answers: list[RequestOutcome] = []
        #: The errors of all calls other than generation requests.
        self.errors: list[MeshError] = []
        self.fault: BaseException | None = None
        #: How many requests it sends at a time.
        self.at_once = 1
        #: The mean length of the gaps that the user leaves now and then; 0 for none.
        self.gap_s = 0.0
        #: The model of the user's job, and whether it repeats itself.
        self.model = MODEL_NAME
        self.repeats = True
        #: See `SimulatorSettings.long_prompts`.
        self.long_prompts = 0
        self.is_pausing = False
        #: The constraints of the user's jobs, unless no plan meets them.
        self.constraints: Mapping[str, Any] = {}
        self.process = VirtualProcess(identities.network.clock, name, site, self._run, on_end=self._ended)
        self._identities = identities
        self._network = identities.network
        self._chance = chance
        self.poisons = poisons
        self._tokens = tokens
        self._job = ""
        #: The constraints that it gives any job.
        self._defaults: dict[str, Any] = {"concurrency": 4}
        #: The ids of all jobs that the user has had.
        self._jobs: set[str] = set()
        self._closing = trio.Event()

    def adopt(self, job: str) -> None:
        """Keep the job with this id running, which was submitted in the user's name."""
        self.wanted = self._job = job
        self._defaults = {}  # a replacement has to fit where this job did
        self._jobs.add(job)

    def close(self) -> None:
        """Cancel the job, and send no more requests."""
        self.process.call(self._closing.set)

    def served_since(self, when_s: float) -> bool:
        """Whether a request sent after `when_s` has been answered in full."""
        return any(each.began_s > when_s and each.ended_s is not None and each.error is None for each in self.answers)

    def _ended(self, error: BaseException | None) -> None:
        self.fault = error

    async def _run(self) -> None:
        await trio.sleep(3 + 3 * self._chance.random())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_one_job)
            while not self._closing.is_set():
                await self._try(self._use)
                await self._pause(1.0)
            nursery.cancel_scope.cancel()
        while not await self._try(self._clean_up):  # noqa: ASYNC110 - it tries again, and waits for nothing
            await trio.sleep(2.0)

    async def _keep_one_job(self) -> None:
        """Cancel earlier jobs that come back and take up memory. No peer lists a job while its owner is down."""
        while True:
            await trio.sleep(LOOK_S)
            if len(self._jobs) > 1:
                await self._try(partial(self._cancel, lambda status: status.id in self._jobs - {self._job}))

    async def _try(self, work: Callable[[Client], Awaitable[None]]) -> bool:
        client = Client(self._identities, self.process, self._chance, "" if self.is_account else self.name)
        try:
            await work(client)
        except MeshError as error:
            self.errors.append(error)
            return False
        finally:
            client.close()
        return True

    async def _use(self, client: Client) -> None:
        if self.wanted and not self.submits_again:
            job = await client.job(self.wanted)
        else:
            job = await self._find(client) or await self._submit(client)
        self._job = job.id
        self._jobs.add(job.id)
        await job.wait(WAIT_S)
        self.wanted = job.id
        while not self._closing.is_set():
            await self._ask_at_once(job)
            await self._pause(2.0)

    async def _submit(self, client: Client) -> aio.Job:
        users = [*self.guests, MEMBERS] if self.guests and self.is_account else self.guests
        if self.constraints:
            with suppress(PlanError):
                return await client.submit(self.model, "auto", {**self._defaults, **self.constraints}, users=users)
        try:
            return await client.submit(self.model, "auto", self._defaults, users=users)
        except PlanError as error:
            if self.submits_again and not self._jobs and "held now" in str(error):
                await self._clean_up(client)  # a submission that got no reply may hold the memory
            raise

    async def _find(self, client: Client) -> aio.Job | None:
        """The user's current job if it has not ended. It may have another owner by now."""
        known = [status.id for status in await client.jobs() if status.id == self._job and status.state not in ENDED]
        return await client.job(known[0]) if known else None

    async def _clean_up(self, client: Client) -> None:
        """Cancel this user's remaining jobs, including those at another peer and those whose submission got no
        reply.
        """
        own = f"local@{self.site}" if self.is_account else self.name
        await self._cancel(lambda status: status.submitter == own, client)

    async def _cancel(self, which: Callable[[JobStatus], bool], client: Client) -> None:
        for status in await client.jobs():
            if which(status) and status.state not in ENDED:
                await (await client.job(status.id)).cancel()

    async def _pause(self, mean_s: float) -> None:
        if self.gap_s and self._chance.random() < GAPS:
            mean_s = self.gap_s
        self.is_pausing = True
        with trio.move_on_after(self._chance.expovariate(1.0 / mean_s)):
            await self._closing.wait()
        self.is_pausing = False

    async def _ask_at_once(self, job: aio.Job) -> None:
        failed: list[MeshError] = []

        async def ask() -> None:
            try:
                await self._ask(job)
            except MeshError as error:
                failed.append(error)

        async with trio.open_nursery() as nursery:
            for _ in range(self.at_once):
                nursery.start_soon(ask)
        if failed:
            raise failed[0]

    async def _ask(self, job: aio.Job) -> None:
        chance, now_s = self._chance, self._network.clock.now_s
        prompt = [chance.randrange(FIRST_TOKEN, VOCABULARY) for _ in range(chance.randrange(1, 40))]
        if self.answers and not self.answers[-1].poison and chance.random() < SHARED_PREFIXES:
            earlier = [*self.answers[-1].prompt, *self.answers[-1].tokens]
            prompt = [*earlier[: chance.randint(1, min(len(earlier), MAX_PREFIX))], *prompt[:8]]
        if self.long_prompts and chance.random() < LONG_PROMPTS:
            prompt += chance.choices(range(FIRST_TOKEN, VOCABULARY), k=chance.randrange(self.long_prompts))
        poison = chance.choice((BREAKS, CRASHES, FAILS)) if self.poisons and chance.random() < 0.4 else 0
        if poison:
            prompt.append(poison)
        asked = chance.randrange(3, self._tokens)
        answer = RequestOutcome(self.name, prompt, asked, now_s, poison=poison, model=self.model, repeats=self.repeats)
        self.answers.append(answer)
        try:
            options: Options = {"max_tokens": answer.asked, "ignore_eos": True}
            async with job.stream(prompt, idle_timeout_s=IDLE_S, **options) as stream:
                async for chunk in stream:
                    answer.tokens += chunk.token_ids
        except RequestError as error:  # only this request failed; the job still serves
            answer.error = error
        except MeshError as error:
            answer.error = error
            raise
        finally:
            answer.ended_s = self._network.clock.now_s


class RemoteUser(SimulatedUser):
    """A user who sends overlapping requests to other users' jobs, through a peer other than the job's owner."""

    async def _use(self, client: Client) -> None:
        address = client.address
        async with trio.open_nursery() as nursery:
            while not self._closing.is_set():
                nursery.start_soon(self._visit, client)
                await self._pause(0.7)
                if not self.answers and address != self._network.address(self.site):
                    break  # the only peer that the client knew has moved, so the user connects again

    async def _visit(self, client: Client) -> None:
        try:
            served = [status for status in await client.jobs() if status.state not in ENDED and not status.workload]
            if served:
                await self._ask(aio.Job(client, max(served, key=lambda status: status.state == "ready")))
            elif self.answers:
                raise JobNotFound(f"the peer of {self.site} lists no job any more")
        except MeshError as error:
            if not self._closing.is_set():  # then the others end their jobs
                self.errors.append(error)
