"""The drill `rolling-upgrade`: a mesh of the earlier build is upgraded site by site while two jobs answer.

Each ring has one site fewer than the mesh, so while a site is away the rings consist of all the others. They pass
through every share of the earlier build: all, a majority, a minority, none. The first job's owner is upgraded last.
The second job is submitted at the first upgraded site, so that each build owns a job over workers of the other.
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
from simulations.drills.earlier import MixedFleet
from simulations.drills.record import DrillRecord
from simulations.latency import Matrix
from simulations.processes import POLL_S, DrillError, SiteSpec
from simulations.rig.answers import IDLE_S, UNDER_WAY, Answer, Question, ask
from simulations.rig.ground import LOADING_S, READY_S, DrillSites, device_for, pair_rtts_ms
from topology.scenario import FaultAction

#: With fewer sites no ring has both a majority and a minority of the earlier build.
MIN_SITES: Final = 4
#: The length of an answer.
TOKENS: Final = 64


@contextlib.contextmanager
def earlier_sites(apart: Matrix, earlier: Sequence[str], memory_bytes: int, **settings: Any) -> Iterator[MixedFleet]:
    """Start sites of the `earlier` build on loopback, and yield their fleet once they all see each other.

    `apart` gives their names and the round trips between them.
    """
    specs = [SiteSpec(name, (device_for(memory_bytes),), name) for name in apart.names]
    with MixedFleet(specs, earlier, rtts_ms=pair_rtts_ms(apart), settings=settings) as fleet:
        DrillSites(fleet).settle()
        yield fleet


class RollingUpgrade:
    """One run of the rolling-upgrade drill, on a fleet that begins with the earlier build at every site."""

    def __init__(self, fleet: MixedFleet, model: str, constraints: Mapping[str, Any]) -> None:
        self._fleet = fleet
        self._model = model
        self._constraints = {**constraints, "stages": len(fleet.sites) - 1}
        self._jobs: list[aio.Job] = []
        self._clients = contextlib.AsyncExitStack()
        #: The latest answer of each job, by its id.
        self._answers: dict[str, Answer] = {}
        self._is_over = False

    async def run(self, question: Question) -> DrillRecord:
        """Run the drill and return its record. Every answer is compared with one from before the first upgrade.

        Raises the first job's MeshError if it fails to start. Later failures appear in the record's report.
        """
        async with self._clients:
            job = await self._serve(list(self._fleet.sites)[-1])
            whole = await job.generate(question.prompt, max_tokens=question.max_tokens, ignore_eos=True, draft="off")
            snapshot = await trio.to_thread.run_sync(DrillSites(self._fleet).settle)
            record = DrillRecord(snapshot, await job.refresh())
            async with trio.open_nursery() as streams:
                try:
                    await self._upgrade_all(record, replace(question, expected=whole.token_ids), streams)
                except MeshError as error:
                    record.problems.append(str(error))
                self._is_over = True
            try:
                await job.wait(READY_S)
                record.saw(await job.refresh())
            except MeshError as error:
                record.problems.append(str(error))
            return record

    async def _serve(self, site: str) -> aio.Job:
        client = await self._clients.enter_async_context(aio.Mesh(self._fleet.address(site), token=self._fleet.token))
        job = await client.submit(self._model, "auto", self._constraints, share=False)
        await job.wait(LOADING_S)
        self._jobs.append(job)
        return job

    async def _upgrade_all(self, record: DrillRecord, question: Question, streams: trio.Nursery) -> None:
        fleet = self._fleet
        streams.start_soon(self._keep_asking, self._jobs[-1], question, record)
        for site in fleet.sites:
            await self._flowing()
            record.strike(FaultAction.STOP, site, [site])
            await trio.to_thread.run_sync(fleet.leave, site)
            for job in self._jobs:
                record.note(await self._ring_without(job, site))
            record.saw(await self._jobs[0].refresh())
            await self._flowing()
            record.note(f"start with this build: {site}")
            await trio.to_thread.run_sync(fleet.upgrade, site)
            await trio.to_thread.run_sync(DrillSites(fleet).settle)
            if len(self._jobs) == 1:
                streams.start_soon(self._keep_asking, await self._serve(site), question, record)
                await trio.to_thread.run_sync(self._use_earlier_client, site, question)
                record.note(f"{site} serves a second job, also to a client of the earlier build")
        await self._flowing()
        await self._check_versions()

    async def _keep_asking(self, job: aio.Job, question: Question, record: DrillRecord) -> None:
        """Send one request after another, until the drill is over or one fails."""
        site = job.last.owner
        while not self._is_over:
            self._answers[job.id] = answer = Answer(question.expected, site=site)
            record.answers.append(answer)
            await ask(job, question, answer, idle_timeout_s=IDLE_S)
            if answer.error:
                return

    async def _flowing(self) -> None:
        """Wait until each job's client has received `UNDER_WAY` new tokens. Raises DrillError if one has failed."""
        since_s = time.time()
        for job in self._jobs:
            while True:
                await trio.sleep(POLL_S / 20)
                if (answer := self._answers[job.id]).error:
                    raise DrillError("the upgrade was stopped, because a stream failed")
                if answer.is_under_way and answer.arrivals[-UNDER_WAY] > since_s:
                    break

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
        """Call an upgraded peer with the earlier build's commands. Raises DrillError."""
        run = self._fleet.run_earlier
        options = ("--peer", self._fleet.address(site), "--json")
        run("topology", *options)
        answer = run("generate", self._jobs[-1].id, str(question.prompt), "--max-tokens", str(UNDER_WAY), *options)
        tokens = json.loads(answer)["token_ids"]
        if not tokens or tokens != list(question.expected[: len(tokens)]):
            raise DrillError(f"the client of the earlier build got other tokens from {site}: {tokens}")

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
