"""Sends a scenario's load to a simulated mesh, with the real client."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import trio

from mesh.client import aio
from mesh.errors import MeshError
from simulations.peers.client_log import ClientLog, OpenRequest
from simulations.peers.identities import OPERATOR
from simulations.peers.simulated_mesh import SimulatedMesh
from simulations.peers.tokens import FIRST_TOKEN, VOCABULARY, tokens_of
from simulations.peers.user import Client
from simulations.peers.virtual.process import VirtualProcess
from simulations.rehearsal.conversations import begun_turn, send_conversations
from simulations.rehearsal.virtual_observer import VirtualObserver
from topology.scenario import ScenarioLoad


class VirtualLoad:
    """The client of one `load`. It connects at once, and sends requests to the job `job_id` after `begin`.

    It runs on a machine of its own beside its site's peer, so it outlives that peer, and then turns to another. Its
    token lets it do that. If the job is a `service`, the client follows its name, and an answer may be that of any of
    its `models`.
    """

    def __init__(
        self,
        mesh: SimulatedMesh,
        load: ScenarioLoad,
        job_id: str,
        observer: VirtualObserver,
        chance: random.Random,
        *,
        number: int,
        models: Sequence[str],
        service: str = "",
    ) -> None:
        self.is_connected = False
        self.log = ClientLog(f"the client at {load.site}", load.site, job_id)
        self._mesh = mesh
        self._load = load
        self._number = number
        self._job = service or job_id
        self._models = models
        self._observer = observer
        self._chance = chance
        self._begun = trio.Event()
        self._until_s = 0.0
        place = f"client at {load.site}"
        mesh.network.homes[place] = load.site
        self.process = VirtualProcess(mesh.clock, place, place, self._run, on_end=self._ended)

    def begin(self, until_s: float) -> None:
        """Begin requests until this time of the timeline. The process ends with the last answer."""
        self._until_s = until_s
        self.process.call(self._begun.set)

    def _ended(self, error: BaseException | None) -> None:
        self.log.fault = error

    async def _run(self) -> None:
        client = Client(self._mesh.identities, self.process, self._chance, OPERATOR, at=self._load.site)
        try:
            job = await client.job(self._job)
            self.is_connected = True
            await self._begun.wait()
            await send_conversations(
                self._load, lambda: partial(self._ask, job, []), lambda: self._until_s - self._observer.now_s
            )
        finally:
            client.close()

    async def _ask(self, job: aio.Job, text: list[int], turn: int) -> bool:
        """Send a turn, and record it. Returns whether it got the right tokens, which it adds to the `text` so far."""
        load, observer = self._load, self._observer
        text += self._chance.choices(range(FIRST_TOKEN, VOCABULARY), k=load.prompt_tokens_at(turn) - len(text))
        prompt = list(text)
        request = replace(begun_turn(load, turn, observer.now_s), load=self._number)
        observer.seen.requests.append(request)
        offset_s = request.began_s - trio.current_time()  # time that is skipped meanwhile is no gap in the answer
        tokens: list[int] = []
        log, clock = self.log, self._mesh.clock
        waiting = OpenRequest(clock.now_s, len(prompt), load.answer_tokens)
        log.job = observer.id_of(load.job)
        log.note_request(waiting)
        try:
            async with job.stream(prompt, max_tokens=load.answer_tokens, ignore_eos=True) as stream:
                async for chunk in stream:
                    tokens += chunk.token_ids
                    request.tokens_s += [trio.current_time() + offset_s] * len(chunk.token_ids)
                    log.note_tokens(waiting, len(chunk.token_ids), clock.now_s)
        except MeshError as error:
            request.error = str(error)
            log.errors[request.error] = error
        else:
            request.cached_tokens = stream.generation.timings.get("cached", 0)
            if tokens not in (tokens_of(model, prompt, load.answer_tokens, repeats=False) for model in self._models):
                request.error = "its tokens are not those of an undisturbed answer"
                log.has_wrong_answer = True
        log.open.remove(waiting)
        request.ended_s = trio.current_time() + offset_s
        if not request.error:
            text += tokens
        return not request.error
