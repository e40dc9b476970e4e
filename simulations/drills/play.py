"""Runs one drill on running sites: streams answers, applies the steps, and records the events."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol

import trio

from mesh.client import aio
from mesh.client.blocking import Mesh
from mesh.daemon.jobs.rights import MEMBERS
from mesh.daemon.owner.succession.successor import SETTLED_S
from mesh.errors import MeshError, NotAllowed
from mesh.protocol.options import Prompt
from simulations.drills.drill import Drill, DrillStep, Role, cast, check_cast
from simulations.drills.record import DrillEvent, DrillRecord, ObservedRequest, noticed
from simulations.drills.timeline import Injector, play_timeline
from simulations.processes import DrillError

#: A stream has failed if no token arrives for this long.
IDLE_S = 90.0
#: How long a job may take to load, and to be ready again once its streams have ended.
LOADING_S, READY_S = 300.0, 60.0
#: The delay before the next attempt to watch a job whose peer is lost.
WATCH_AGAIN_S = 0.1


class DrillTarget(Protocol):
    """The interface to the running sites that a drill injects faults into: see `simulations.drills.ground`."""

    owner: str
    token: str | None

    def address(self, site: str) -> str:
        """The `host:port` of a site's peer."""

    @property
    def injector(self) -> Injector:
        """What does the faults to the sites."""

    def settle(self) -> object:
        """Wait until all sites see each other. Blocks."""

    def as_accounts(self, ask: Callable[[Mesh], str]) -> Mapping[str, str]:
        """Call `ask` with a client of each running site's own account. Returns the results by site. Blocks."""

    def rest(self) -> None:
        """Wait until the sites are idle. Blocks."""

    def told(self) -> Mapping[str, list[dict[str, Any]]]:
        """The recent events of every running peer, by site. Blocks."""


@dataclass(frozen=True, slots=True)
class Question:
    """The generation request that a drill sends to its job."""

    prompt: Prompt
    max_tokens: int
    #: The tokens of a run without faults.
    expected: Sequence[int] = ()
    #: Whether the answer stops at an end-of-sequence token.
    ends: bool = False


@dataclass(slots=True)
class Scene:
    """The state of a drill in progress."""

    record: DrillRecord
    request: Question
    #: Called with each chunk of an answer.
    hear: Callable[[ObservedRequest, str], None] = lambda answer, text: None
    #: Called with each event.
    tell: Callable[[DrillEvent], None] = lambda event: None
    over: bool = False
    #: Whether the job is ready, and no longer uses the affected sites.
    moved: bool = False
    #: The current request of each stream.
    talking: list[ObservedRequest] = field(default_factory=list)
    #: Set whenever a request gets more tokens, or ends.
    heard: trio.Event = field(default_factory=trio.Event)

    def note(self, who: str, what: str) -> None:
        """Add an event to the drill's time line."""
        event = DrillEvent(time.time(), who, what)
        self.record.events.append(event)
        self.tell(event)

    def reached(self, tokens: int) -> bool:
        """Whether a running answer has `tokens` tokens and is at most half done, or all answers have failed."""
        maximum = max(tokens, self.request.max_tokens // 2)
        return any(tokens <= len(answer.tokens) <= maximum for answer in self.talking) or all(
            answer.error for answer in self.talking
        )

    def wake(self) -> None:
        """Wake the trio tasks that wait on the event `heard` for the drill to progress, and renew that event."""
        self.heard.set()
        self.heard = trio.Event()


async def perform(
    drill: Drill,
    world: DrillTarget,
    model: str,
    constraints: Mapping[str, Any],
    request: Question,
    *,
    timed: bool = False,
) -> DrillRecord:
    """Submit a new job and run `drill` on it. Without expected tokens, the job first generates them with no fault.
    Afterwards each site's own account asks the job.

    `timed`: the stall is being measured, so wait until the machine is idle. Raises DrillError as `play` does, and the
    job's MeshError if it fails to start.
    """
    async with contextlib.AsyncExitStack() as stack:
        handles = [await _submit(drill, world, model, {**constraints, **drill.constraints}, stack)]
        settled_at = trio.current_time() + SETTLED_S
        try:
            job = await handles[0].wait(LOADING_S)
            if not request.expected:
                whole = await job.generate(
                    request.prompt, max_tokens=request.max_tokens, ignore_eos=not request.ends, draft="off"
                )
                request = replace(request, expected=whole.token_ids)
            await _standing_by(job, drill.standbys)
            address = world.address(_entry(drill, world, job))
            entry = await stack.enter_async_context(aio.Mesh(address, token=world.token))
            handles.append(await entry.job(job.id))
            if timed:
                await trio.sleep_until(settled_at)  # only then do the job's successors start to preload
                await trio.to_thread.run_sync(world.rest)
            record = await play(drill, world, handles[-1], request)
            told = await trio.to_thread.run_sync(world.as_accounts, partial(_first_token_fault, job.id, request))
            record.problems += [f"the account of {site}: {fault}" for site, fault in told.items() if fault]
            return record
        finally:
            await _cancel(reversed(handles))


def _first_token_fault(job: str, request: Question, client: Mesh) -> str:
    """Ask a job for one token, and return what is wrong with it, or "". A site that has just returned gets time."""
    answer, deadline = ObservedRequest(request.expected[:1]), time.monotonic() + READY_S
    while True:
        try:
            answer.tokens += client.job(job).generate(request.prompt, max_tokens=1, ignore_eos=True).token_ids
        except MeshError as error:
            if isinstance(error, NotAllowed) or time.monotonic() > deadline:
                return str(error)
            time.sleep(WATCH_AGAIN_S)
        else:
            return answer.fault


async def _submit(
    drill: Drill, world: DrillTarget, model: str, constraints: Mapping[str, Any], stack: contextlib.AsyncExitStack
) -> aio.Job:
    """Submit the drill's job. If the drill needs a mirrored stage and the planner mirrors the owner's, which is another
    drill, submit again with the standby's site as the owner.
    """

    async def submit() -> aio.Job:
        client = await stack.enter_async_context(aio.Mesh(world.address(world.owner), token=world.token))
        return await client.submit(model, "auto", constraints, share=False, users=[MEMBERS])

    job = await submit()
    if Role.MIRRORED not in drill.harmed or job.plan is None or not job.plan.standbys:
        return job
    if Role.MIRRORED in (found := cast(job.plan, world.owner)):
        return job
    await job.cancel()
    world.owner = found[Role.STANDBY]
    return await submit()


async def _standing_by(job: aio.Job, standbys: int) -> None:
    """Wait until `standbys` standbys are ready. Raises DrillError."""
    with trio.move_on_after(LOADING_S):
        async with contextlib.aclosing(job.watch()) as states:
            async for status in states:
                if len(status.standing_by) >= standbys:
                    return
    raise DrillError(f"not all of the {standbys} standbys were ready within {LOADING_S:g} s: see `mesh events`")


async def _cancel(handles: Iterable[aio.Job]) -> None:
    """Cancel the job at the first peer that answers: the drill may have killed one of them."""
    with trio.CancelScope(shield=True):
        for job in handles:
            with contextlib.suppress(MeshError):
                await job.cancel()
                return


def _entry(drill: Drill, world: DrillTarget, job: aio.Job) -> str:
    assert job.plan is not None, "a ready job has a plan"
    found = cast(job.plan, world.owner, drill.turn)
    check_cast(drill, found, job.plan)
    return found[drill.entry]


async def play(
    drill: Drill,
    world: DrillTarget,
    job: aio.Job,
    request: Question,
    *,
    hear: Callable[[ObservedRequest, str], None] = lambda answer, text: None,
    tell: Callable[[DrillEvent], None] = lambda event: None,
) -> DrillRecord:
    """Run `drill` on a job that is ready. `hear` is called with each chunk of an answer, and `tell` with each event.

    Raises DrillError if the job has no site for one of the drill's roles. A failing stream raises nothing: it appears
    in the record's `faults`.
    """
    status = await job.refresh()
    assert status.plan is not None, "a ready job has a plan"
    found = cast(status.plan, world.owner, drill.turn)
    check_cast(drill, found, status.plan)
    record = DrillRecord(drill, found, status.plan, status.epoch)
    scene = Scene(record, request, hear, tell)
    async with trio.open_nursery() as watching:
        watching.start_soon(_watch, job, scene)
        async with trio.open_nursery() as streams:
            scene.talking = [ObservedRequest(request.expected) for _ in range(drill.streams)]
            for number in range(drill.streams):
                streams.start_soon(listen, job, scene, number)
            for step in drill.steps:
                if step.after_spares:
                    await _spares_in_place(job, scene)
                await _step(step, world, scene)
            if drill.enough and await _has_enough(scene):
                streams.cancel_scope.cancel()
            scene.over = True
        with contextlib.suppress(MeshError):  # the job's state shows the failure
            await job.wait(READY_S)
        watching.cancel_scope.cancel()
    record.ended(await job.refresh())
    record.events += noticed(await trio.to_thread.run_sync(world.told), record.struck_s)
    return record


async def _spares_in_place(job: aio.Job, scene: Scene) -> None:
    """Wait until the job's spare copies are complete. A timeout is recorded as a problem of the drill."""
    with trio.move_on_after(LOADING_S):
        while True:
            status = await job.refresh()
            if status.state == "ready" and status.plan is not None and status.survival.get("spare_share") == 1:
                scene.note("drill", f"the spare copies are in place: {status.survival['line']}")
                scene.record.cast = cast(status.plan, status.owner)  # the job may have moved in the minutes before
                return
            await trio.sleep(1.0)
    scene.record.problems.append(f"the spare copies were not in place within {LOADING_S:g} s")


async def _step(step: DrillStep, world: DrillTarget, scene: Scene) -> None:
    record = scene.record
    while step.tokens and not scene.reached(step.tokens):
        await scene.heard.wait()
    record.struck_s = record.struck_s or time.time()
    note = partial(scene.note, "drill")
    await play_timeline([step.aimed(record.cast)], world.injector, note=note, on_error=record.problems.append)
    if step.settled:
        try:
            await trio.to_thread.run_sync(world.settle)
            note("all sites see each other")
        except MeshError as error:
            record.problems.append(str(error))


async def _has_enough(scene: Scene) -> bool:
    """Wait until the job has been redeployed, and `Drill.enough` more tokens have arrived since.

    Returns False on a timeout or an error.
    """
    record = scene.record

    async def until(holds: Callable[[], bool]) -> None:
        while not holds() and not any(answer.error for answer in scene.talking):
            await scene.heard.wait()

    def tokens() -> int:
        return sum(len(answer.tokens) for answer in record.answers)

    with trio.move_on_after(IDLE_S):
        await until(lambda: scene.moved)
        enough = tokens() + record.drill.enough
        await until(lambda: tokens() >= enough)
        return tokens() >= enough
    return False


async def listen(job: aio.Job, scene: Scene, number: int) -> None:
    """Send the requests of stream `number` one after another, until the drill is over or one fails."""

    def hear(answer: ObservedRequest, text: str) -> None:
        scene.hear(answer, text)
        scene.wake()

    while True:
        answer = scene.talking[number]
        scene.record.answers.append(answer)
        await ask(job, scene.request, answer, hear, idle_timeout_s=IDLE_S, timings=True)
        scene.wake()
        if scene.over or answer.error:
            return
        scene.talking[number] = ObservedRequest(scene.request.expected)


async def ask(
    job: aio.Job,
    request: Question,
    answer: ObservedRequest,
    hear: Callable[[ObservedRequest, str], None] = lambda answer, text: None,
    **options: Any,
) -> None:
    """Stream one request into `answer`, which also gets its error. `options` are those of `Job.stream`."""
    options |= {"max_tokens": request.max_tokens, "ignore_eos": not request.ends}
    try:
        async with job.stream(request.prompt, **options) as stream:
            async for chunk in stream:
                answer.tokens += chunk.token_ids
                answer.arrivals += [time.time()] * len(chunk.token_ids)
                answer.text += chunk.text
                if chunk.timings:
                    answer.turns.append((time.time(), chunk.timings))
                hear(answer, chunk.text)
        answer.cached_tokens = stream.generation.timings.get("cached", 0)
    except MeshError as error:
        answer.error = str(error)
    except trio.Cancelled:
        answer.broken_off = True
        raise


async def _watch(job: aio.Job, scene: Scene) -> None:
    """Add each new epoch of the job to the time line, following the client from peer to peer."""
    last = scene.record.epoch
    while True:
        with contextlib.suppress(MeshError):
            async for status in job.watch():
                if status.state == "ready" and status.epoch != last and (plan := status.plan) is not None:
                    scene.note(status.owner, f"epoch {status.epoch}: {' -> '.join(plan.ring)}")
                    last, scene.moved = status.epoch, scene.record.victims.isdisjoint(plan.sites)
        await trio.sleep(WATCH_AGAIN_S)
