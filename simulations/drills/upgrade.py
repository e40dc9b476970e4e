"""The drill `rolling-upgrade`: a mesh of the earlier release is upgraded site by site while two jobs answer.

Each ring has one site fewer than the mesh, so while a site is away the rings consist of all the others. They pass
through every share of the earlier release: all, a majority, a minority, none. The first job's owner is upgraded last.
The second job is submitted at the first upgraded site, so that each release owns a job over workers of the other.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import trio

from mesh.client import aio
from mesh.errors import MeshError
from mesh.protocol.documents import RecoveryReport
from mesh.version import VERSION
from simulations.drills.catalogue import UNDER_WAY
from simulations.drills.drill import Drill
from simulations.drills.earlier import MixedFleet
from simulations.drills.ground import DrillSites, device_for, pair_rtts_ms
from simulations.drills.play import IDLE_S, LOADING_S, READY_S, Question, Scene, listen
from simulations.drills.record import DrillRecord, ObservedRequest
from simulations.latency import Matrix
from simulations.processes import POLL_S, DrillError, SiteSpec

#: With fewer sites no ring has both a majority and a minority of the earlier release.
MIN_SITES: Final = 4


@contextlib.contextmanager
def earlier_sites(apart: Matrix, earlier: Sequence[str], memory_bytes: int, **settings: Any) -> Iterator[MixedFleet]:
    """Start sites of the `earlier` release on loopback, and yield their fleet once they all see each other.

    `apart` gives their names and the round trips between them.
    """
    specs = [SiteSpec(name, (device_for(memory_bytes),), name) for name in apart.names]
    with MixedFleet(specs, earlier, rtts_ms=pair_rtts_ms(apart), settings=settings) as fleet:
        DrillSites(fleet).settle()
        yield fleet


class RollingUpgrade:
    """One run of the rolling-upgrade drill, on a fleet that begins with the earlier release at every site."""

    def __init__(self, fleet: MixedFleet, model: str, constraints: Mapping[str, Any]) -> None:
        self._fleet = fleet
        self._model = model
        self._constraints = {**constraints, "stages": len(fleet.sites) - 1}
        self._jobs: list[aio.Job] = []
        self._clients = contextlib.AsyncExitStack()

    async def run(self, drill: Drill, question: Question) -> DrillRecord:
        """Run the drill and return its record. Every answer is compared with one from before the first upgrade.

        Raises the first job's MeshError if it fails to start. Later failures appear in the record's `faults`.
        """
        async with self._clients:
            job = await self._serve(list(self._fleet.sites)[-1])
            whole = await job.generate(question.prompt, max_tokens=question.max_tokens, ignore_eos=True, draft="off")
            status = await job.refresh()
            assert status.plan is not None, "a ready job has a plan"
            scene = Scene(
                DrillRecord(drill, {}, status.plan, status.epoch), replace(question, expected=whole.token_ids)
            )
            async with trio.open_nursery() as streams:
                try:
                    await self._upgrade_all(scene, streams)
                except MeshError as error:
                    scene.record.problems.append(str(error))
                scene.over = True
            try:
                await job.wait(READY_S)
                scene.record.ended(await job.refresh())
            except MeshError as error:
                scene.record.problems.append(str(error))
            return scene.record

    async def _serve(self, site: str) -> aio.Job:
        client = await self._clients.enter_async_context(aio.Mesh(self._fleet.address(site), token=self._fleet.token))
        job = await client.submit(self._model, "auto", self._constraints, share=False)
        await job.wait(LOADING_S)
        self._jobs.append(job)
        return job

    async def _upgrade_all(self, scene: Scene, streams: trio.Nursery) -> None:
        fleet = self._fleet
        self._stream(scene, streams)
        for site in fleet.sites:
            await _flowing(scene)
            scene.record.struck_s = scene.record.struck_s or time.time()
            scene.note("drill", f"SIGTERM {site}")
            await trio.to_thread.run_sync(fleet.leave, site)
            for job in self._jobs:
                scene.note("drill", await self._ring_without(job, site))
            await _flowing(scene)
            scene.note("drill", f"start with this release: {site}")
            await trio.to_thread.run_sync(fleet.upgrade, site)
            await trio.to_thread.run_sync(DrillSites(fleet).settle)
            if len(self._jobs) == 1:
                await self._serve(site)
                self._stream(scene, streams)
                await trio.to_thread.run_sync(self._use_earlier_client, site, scene.request)
                scene.note("drill", f"{site} serves a second job, also to a client of the earlier release")
        await _flowing(scene)
        await self._check_versions()

    def _stream(self, scene: Scene, streams: trio.Nursery) -> None:
        """Start a stream that keeps sending requests to the newest job."""
        scene.talking.append(ObservedRequest(scene.request.expected))
        streams.start_soon(listen, self._jobs[-1], scene, len(scene.talking) - 1)

    async def _ring_without(self, job: aio.Job, gone: str) -> str:
        """Wait until a job is ready on all sites but one, and describe its ring. Raises DrillError."""
        others = set(self._fleet.sites) - {gone}
        seen = "no peer answers for it"
        with trio.move_on_after(IDLE_S):
            while True:
                with contextlib.suppress(MeshError):  # its owner may be changing
                    status = await job.refresh()
                    ring = status.plan.ring if status.plan else ()
                    if status.state == "ready" and set(ring) == others and status.owner != gone:
                        stages = " -> ".join(map(self._labelled, ring))
                        return f"job of {self._labelled(status.owner)}: {stages}"
                    seen = f"it is {status.state} at {status.owner}, on {' -> '.join(ring)} {status.error}".strip()
                    if status.recoveries:
                        seen += f"; its last epochs began because {'; '.join(_causes(status.recoveries))}"
                await trio.sleep(POLL_S)
        raise DrillError(f"job {job.id} did not go on at all sites but {gone} within {IDLE_S:g} s: {seen}")

    def _labelled(self, site: str) -> str:
        return f"{site} ({'new' if site in self._fleet.upgraded else 'old'})"

    def _use_earlier_client(self, site: str, question: Question) -> None:
        """Call an upgraded peer with the earlier release's commands. Raises DrillError."""
        run = self._fleet.run_earlier
        options = ("--peer", self._fleet.address(site), "--json")
        run("topology", *options)
        answer = run("generate", self._jobs[-1].id, str(question.prompt), "--max-tokens", str(UNDER_WAY), *options)
        tokens = json.loads(answer)["token_ids"]
        if not tokens or tokens != list(question.expected[: len(tokens)]):
            raise DrillError(f"the client of the earlier release got other tokens from {site}: {tokens}")

    async def _check_versions(self) -> None:
        """Raise DrillError unless the first site reports the present version for every member."""
        address = self._fleet.address(next(iter(self._fleet.sites)))
        async with aio.Mesh(address, token=self._fleet.token) as client:
            versions = {member["site"]: member.get("version") for member in (await client.status())["members"]}
        if set(versions.values()) != {VERSION}:
            raise DrillError(f"not all members are of version {VERSION} at the end: {versions}")


def _causes(recoveries: Sequence[RecoveryReport]) -> list[str]:
    """What began each of a job's last few epochs, oldest first."""
    return [recovery["failed"] for recovery in recoveries[-MIN_SITES:]]


async def _flowing(scene: Scene) -> None:
    """Wait until every client's stream has received `UNDER_WAY` new tokens. Raises DrillError if one has failed."""
    since_s = time.time()

    def fresh(answer: ObservedRequest) -> int:
        return sum(at_s > since_s for at_s in answer.arrivals)

    waiting = set(range(len(scene.talking)))
    while waiting := {number for number in waiting if fresh(scene.talking[number]) < UNDER_WAY}:
        if any(answer.error for answer in scene.talking):
            raise DrillError("the upgrade was stopped, because a stream failed")
        await scene.heard.wait()
