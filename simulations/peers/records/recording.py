"""Records what a site's web page would show during a simulation. `Open` on the page of any peer replays it.

The recorder only reads, once every virtual second, so it does not change the run. It follows one site, and switches to
another when that site is lost.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from functools import partial
from pathlib import Path
from typing import Any

from mesh.daemon.dashboard.documents import Documents
from mesh.daemon.dashboard.feed import PERIOD_S
from mesh.daemon.dashboard.journal import Journal
from mesh.daemon.dashboard.recordings import FORMAT, FORMAT_TOPIC
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner import figures
from simulations.peers.identities import CLUSTER, START_S
from simulations.peers.peer import SimulatedSite
from simulations.peers.records.output import lines_to
from simulations.peers.simulated_mesh import SimulatedMesh

#: How often a job's details are written while its state and epoch are unchanged: as often as the page fetches them.
DETAIL_S = 5.0


@contextmanager
def recording(mesh: SimulatedMesh, path: Path) -> Iterator[Callable[[str], None]]:
    """Record what a peer's web page would show of the simulation that runs within the block. Raises ConfigError.

    Writes one JSON document a line to `path`. Yields a function that adds a fault to the page's events.
    """
    with lines_to(path, "--record") as write:
        recorder = _Recorder(mesh, write)
        mesh.after(PERIOD_S, recorder.look)
        yield recorder.note


class _Recorder:
    """A recorder of the JSON documents behind a peer's web page. It writes each one whenever it has changed."""

    def __init__(self, simulation: SimulatedMesh, write_line: Callable[[str], None]) -> None:
        self._simulation = simulation
        self._write_line = write_line
        self._journal = Journal(self._wall_s)
        self._followed: SimulatedSite | None = None
        self._written: dict[str, Any] = {}
        #: The last state of each site in gossip.
        self._members: dict[str, str] = {}
        self._detailed: dict[str, tuple[str, int, float]] = {}

    def note(self, fault: str) -> None:
        """Add the start of a fault to the events on the recorded web page."""
        self._journal.events.append({"at": self._wall_s(), "who": "fault", "text": fault, "grave": True})

    def look(self) -> None:
        """Write the web page's documents that have changed, and schedule the next call after `PERIOD_S`."""
        self._simulation.after(PERIOD_S, self.look)
        sites = self._simulation.sites.values()
        awake = {site: site.process for site in sites if site.peer and site.process and not site.process.stopped}
        if not awake:
            return
        if not self._written:
            self._write(FORMAT_TOPIC, FORMAT)
        if self._followed not in awake:
            self._followed = next(iter(awake))
        awake[self._followed]._within(partial(self._write_page, self._followed))
        for site, process in awake.items():
            process._within(partial(self._write_jobs, site))

    def _write_page(self, site: SimulatedSite) -> None:
        assert site.peer is not None and site.registry is not None
        documents = Documents(
            gossip=site.peer._gossip,
            view=_copied(site.peer._view),
            registry=site.registry,
            elsewhere=site.peer.elsewhere,
            state=site.peer.state,
            cluster=CLUSTER,
            tell=lambda event: None,
            states=site.peer.presence.states,
            wall=self._wall_s,
        )
        documents.journal = self._journal
        for member in site.peer._gossip.members():
            name, state, before = member.site, str(member.state), self._members.get(member.site)
            self._members[name] = state
            if state != before:
                self._journal.member(state if state != "alive" else "refuted" if before else "joined", name)
        documents.note_jobs()
        for topic, make in documents.topics().items():
            if (document := make()) != self._written.get(topic):
                self._write(topic, document)

    def _write_jobs(self, site: SimulatedSite) -> None:
        """Write the details of the jobs that `site` owns according to the followed site."""
        assert site.peer is not None and site.registry is not None
        owned = {job["job"] for job in self._written["jobs"] if job["owner"] == site.name}
        for coordinator in site.registry:
            job = coordinator.job
            version = job.state, job.counter, self._wall_s() // DETAIL_S
            if job.id in owned and not job.ended and self._detailed.get(job.id) != version:
                self._detailed[job.id] = version
                described = figures.described(coordinator, _copied(site.peer._view).recent(), self._wall_s)
                self._write("detail", [job.id, json.loads(described)])

    def _write(self, topic: str, document: Any) -> None:
        self._written[topic] = document
        self._write_line(json.dumps([self._wall_s(), topic, document], separators=(",", ":")))

    def _wall_s(self) -> float:
        return START_S + self._simulation.clock.now_s


def _copied(view: MeshView) -> MeshView:
    """Copy a peer's `MeshView` and its caches. Reading the original would change when the peer chooses relays."""
    own = copy(view)
    vars(own).update({name: dict(value) for name, value in vars(view).items() if isinstance(value, dict)})
    return own
