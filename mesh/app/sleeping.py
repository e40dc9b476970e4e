"""Connects sleep and wake to a peer: which work keeps it awake, and how its machine stops once the peer has left."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final

import trio

from mesh.app.peer import Peer
from mesh.daemon.host.site_load import SiteLoad
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.owner.workload import Workload
from mesh.daemon.power.machine import Machine
from mesh.daemon.power.sleep import Departure
from mesh.protocol.job_states import JobState

logger = logging.getLogger(__name__)

#: A machine that still runs this long after it should have stopped gets its peer back.
STOPPING_S: Final = 120.0
#: A process that has missed this much of the wall clock was suspended.
SUSPENDED_S: Final = 3.0


def work_of_devices(site: str, load: SiteLoad, jobs: Iterable[tuple[str, PublishedJob]]) -> Iterator[str]:
    """Yield the work that needs a site's devices. `jobs` are those of the whole mesh, by id."""
    if load.stepping:
        yield "it computes"
    if load.loading:
        yield "it loads a model"
    for job, entry in jobs:
        if site in entry.wakes:
            yield f"job {job} waits for other sites to wake"
        if any(device.startswith(f"{site}/") for device in entry.held):
            if entry.workload:
                yield f"it runs the {entry.workload} {job}"
            elif entry.state != JobState.READY and not entry.waiting:
                yield f"job {job} loads"


def work_of_peer(owned: Iterable[Workload], requests: int) -> Iterator[str]:
    """Yield the work that needs a site's peer: the `requests` that entered there, and the jobs that it owns."""
    if requests:
        yield "it answers a request"
    for each in owned:
        job = each.job
        is_starting = job.state in (JobState.FETCHING, JobState.LOADING)
        if not job.ended and (job.workload or each.requests.is_busy or is_starting or job.wakes):
            yield f"it coordinates job {job.id}"


async def serve_until_departure(peer: Peer, stop: trio.Event) -> Departure | None:
    """Wait until a peer has left the mesh. Returns its departure, or None if it has left because `stop` was set."""
    departure = await unless_stopped(peer.departure, stop)
    await (peer.leave() if departure is None else peer.depart(departure))
    return departure


async def unless_stopped[T](work: Callable[[], Awaitable[T]], stop: trio.Event) -> T | None:
    """The result of `work`, or None as soon as `stop` is set."""
    found: T | None = None

    async def run() -> None:
        nonlocal found
        found = await work()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        if not stop.is_set():
            nursery.start_soon(run)
        await stop.wait()
        nursery.cancel_scope.cancel()
    return found


async def stop_machine(departure: Departure, machine: Machine, wall: Callable[[], float]) -> str:
    """Run the command that stops the machine, and wait until it has slept. Returns why it has not, or "".

    A machine that powers off never returns from this.
    """
    failure = f"its machine still ran {STOPPING_S:g} s after its {'sleep_command' if departure.command else 'notice'}"

    async def run() -> None:
        nonlocal failure
        if (result := await machine.run(departure.command, STOPPING_S)).failure:
            logger.warning("the sleep_command %s: %s", result.failure, result.output)
            failure = f"its sleep_command {result.failure}"
            await trio.sleep(SUSPENDED_S)  # a shutdown may have ended the command, and is about to end this process
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        if departure.command:
            nursery.start_soon(run)
        for _ in range(round(STOPPING_S + max(0.0, departure.taken_at - wall()))):
            before = wall()
            await trio.sleep(1.0)
            if wall() - before > SUSPENDED_S:
                failure = ""
                break
        nursery.cancel_scope.cancel()
    return failure
