"""Records what real peers say of their jobs, their members and their disks while a timeline runs."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

import trio

import mesh
from mesh.client import aio
from mesh.daemon.dashboard.journal import KEPT, MEMBER_TEXTS
from mesh.protocol.job_states import DEGRADED, JobState
from mesh.protocol.values import JobStatus
from simulations.processes import Fleet
from simulations.rehearsal.observations import Observations, ObservedJob, ObservedMember, ObservedTransfer
from topology.plan import Replica

#: How often a peer is asked while it tells of no event. An answer costs it some milliseconds.
LOOK_S: Final = 1.0
#: A peer says how much its disk has, but not who sent it.
SOURCE: Final = "other sites"
#: The state of a member by the text of the event.
_STATES: Final = {
    text: kind if kind in ("suspect", "dead", "left") else "alive"
    for kind, text in MEMBER_TEXTS.items()
    if kind != "asleep"
}


class Watcher:
    """Fills `observations` from `sites`. `first` has each job's status by its name, at the Unix time `zero_s`."""

    def __init__(self, fleet: Fleet, sites: Sequence[str], first: Mapping[str, JobStatus], zero_s: float) -> None:
        self._fleet = fleet
        self.zero_s = zero_s
        self._names = {status.id: name for name, status in first.items()}
        self._latest = {status.id: status for status in first.values()}
        #: The pairs of a site and a job that the site holds its own.
        self._claims = {(status.owner, status.id) for status in first.values()}
        self._disk_bytes: dict[str, int] = {}
        self._has_news = {site: trio.Event() for site in sites}
        self.observations = Observations(jobs=[observed_job(name, status, 0.0) for name, status in first.items()])

    async def run(self) -> None:
        """Watch every peer, also through its restarts, until cancelled."""
        async with trio.open_nursery() as nursery:
            for site in self._has_news:
                nursery.start_soon(self._follow_events, site)
                nursery.start_soon(self._poll, site)

    async def _follow_events(self, site: str) -> None:
        def follow(client: mesh.Mesh) -> None:
            for event in client.events(KEPT, follow=True):
                trio.from_thread.run_sync(self._note_event, site, event)

        while True:
            client = mesh.Mesh(self._fleet.address(site), token=self._fleet.token)
            with contextlib.suppress(mesh.MeshError), contextlib.closing(client):
                await trio.to_thread.run_sync(follow, client, abandon_on_cancel=True)
            await trio.sleep(LOOK_S)

    def _note_event(self, site: str, event: Mapping[str, Any]) -> None:
        if "job" in event:
            self._has_news[site].set()
        elif event["text"] in _STATES and event["at"] >= self.zero_s:
            member = ObservedMember(event["at"] - self.zero_s, site, event["who"], _STATES[event["text"]])
            if member not in self.observations.members:
                self.observations.members.append(member)

    async def _poll(self, site: str) -> None:
        address = self._fleet.address(site)
        while True:
            with contextlib.suppress(mesh.MeshError):
                async with aio.Mesh(address, token=self._fleet.token) as client:
                    while client.address == address:  # it fails over if the peer is lost
                        self._has_news[site] = trio.Event()
                        for status in await client.jobs():
                            if status.id in self._names and client.address == address:
                                self.note_job(site, status)
                        with trio.move_on_after(LOOK_S) as waiting:
                            await self._has_news[site].wait()
                        if waiting.cancelled_caught:
                            self._note_disk(site, await client.topology())
            await trio.sleep(LOOK_S)

    def note_job(self, site: str, status: JobStatus) -> None:
        """Record what `site` says of a job, if it is the owner.

        Both sides of a cut may have an owner. The later one counts until it yields, unless only the earlier one serves.
        """
        is_new_claim = (site, status.id) not in self._claims
        if status.owner != site:
            self._claims.discard((site, status.id))
            return
        self._claims.add((site, status.id))
        before = self._latest[status.id]
        has_rival = site != before.owner and (before.owner, status.id) in self._claims
        if has_rival and not (is_new_claim or status.state == JobState.READY != before.state):
            return
        self._latest[status.id] = status
        if _change_of(status) != _change_of(before):
            self.observations.jobs.append(observed_job(self._names[status.id], status, time.time() - self.zero_s))

    def _note_disk(self, name: str, snapshot: mesh.Snapshot) -> None:
        disk = next((site.disk for site in snapshot.sites if site.name == name), None)
        size_bytes = sum(copy.size_bytes for copy in disk.copies) if disk else 0
        if (new_bytes := size_bytes - self._disk_bytes.setdefault(name, size_bytes)) > 0:
            self._disk_bytes[name] = size_bytes
            is_spare = all(_doing(status) == JobState.READY for status in self._latest.values())
            at_s = time.time() - self.zero_s
            self.observations.transfers.append(ObservedTransfer(at_s, SOURCE, name, new_bytes, is_spare))


def observed_job(name: str, status: JobStatus, at_s: float) -> ObservedJob:
    """The record of a job's status."""
    return ObservedJob(
        at_s=at_s,
        job=name,
        owner=status.owner,
        state=_doing(status),
        detail=status.error or status.waiting_for or status.recovering_from,
        plan=status.plan,
        ready_replicas=_ready_replicas(status),
        ready_standbys=status.standing_by,
        fetching_at=_sites_in(status, "receiving"),
        loading_at=_sites_in(status, "loading"),
    )


def _doing(status: JobStatus) -> str:
    """A job's condition, in which one that serves is ready whatever it lacks."""
    return status.state if status.condition == DEGRADED else status.condition


def _ready_replicas(status: JobStatus) -> tuple[Replica, ...]:
    """The replicas of a job's plan whose rings answer."""
    ready = [{each["device"] for each in ring["workers"]} for ring in status.rings if ring["state"] == JobState.READY]
    planned = status.plan.replicas if status.plan else ()
    return tuple(each for each in planned if {shard.key for stage in each.stages for shard in stage.shards} in ready)


def _sites_in(status: JobStatus, step: str) -> tuple[str, ...]:
    """The sites at which a job that is not ready waits for this step."""
    return tuple(each["site"] for each in status.progress if each["step"] == step and status.state != JobState.READY)


def _change_of(status: JobStatus) -> tuple[object, ...]:
    """What has to differ for a status to be recorded."""
    plan = status.plan
    spares = status.standing_by, [replica.stages for replica in _ready_replicas(status)]
    steps = spares, _sites_in(status, "receiving"), _sites_in(status, "loading")
    return status.owner, status.state, status.epoch, status.waiting_for, plan and sorted(plan.memory_bytes), steps
