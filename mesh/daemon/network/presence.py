"""Each site that belongs to the mesh, as people see it: its state, its devices, and the path to it. No I/O.

`mesh status`, the dashboard and `Mesh.status` all show these rows.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from mesh.common.memo import once_per_document
from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.network.device_entries import each_device
from mesh.daemon.network.site_entries import MALFORMED, as_mapping, read_site
from mesh.protocol.site_states import BY_OWNER, BY_TERMS, PREEMPTED, STOPPED, SiteState
from topology.network.eligible import SiteLabels
from topology.network.pair_report import pair_reports
from topology.workers import Worker, WorkerState

if TYPE_CHECKING:
    from mesh.daemon.network.view import MeshView
    from mesh.gossip import Gossip
    from topology.snapshot import Site

#: A processor's name is cut to this length.
MAX_NAME_CHARACTERS: Final = 64
#: What nobody says when naming a processor: trade marks, the clock, and the numbers of `vendors.cpu.identity`.
_NOISE: Final = re.compile(r"\((R|TM)\)| CPU\b| @ [\d.]+GHz| \d+-Core| Processor\b| \([\w/]+/\w+\)$")


class Presence:
    """The state of every site that this peer has met and was not told to forget. `wall()` gives Unix time."""

    def __init__(self, gossip: Gossip, wall: Callable[[], float], revoked: Callable[[], Collection[str]]) -> None:
        self._gossip = gossip
        self._wall = wall
        self._revoked = revoked
        #: When this peer saw each site go offline, in Unix time. It is kept across restarts.
        self.offline_since: dict[str, int] = {}
        #: The last result of `labels`. It is kept across restarts, because gossip soon drops a stopped site's entries.
        self.last_labels: dict[str, SiteLabels] = {}
        #: See `mesh.daemon.power.service.Power.described`.
        self.power: Callable[[], Mapping[str, Mapping[str, Any]]] = dict
        #: Returns a site that is not up as it was last seen, with its entry "capabilities"; None if it is unknown.
        self.remembered: Callable[[str], tuple[Site, Any] | None] = lambda site: None

    def note(self, kind: str, site: str) -> None:
        """Record a gossip event about a site."""
        if kind in ("dead", "left"):
            self.offline_since.setdefault(site, round(self._wall()))
        elif kind in ("joined", "refuted", "restarted", "suspect"):
            self.offline_since.pop(site, None)

    def states(self) -> dict[str, dict[str, Any]]:
        """By site: its `state`, the `cause` of that or "", and since when it is offline, or None if that is unknown.

        A site that sleeps or wakes others also has its `power`.
        """
        revoked, power, found = self._revoked(), self.power(), dict[str, dict[str, Any]]()
        memberships = dict.fromkeys(power, "left") | {each.site: each.state for each in self._gossip.known()}
        for site, membership in sorted(memberships.items()):
            if site not in revoked:
                state, cause = site_state(membership, as_mapping(self._gossip.entry(site, "load")), power.get(site, {}))
                since = self.offline_since.get(site) if state == SiteState.OFFLINE else None
                found[site] = {"state": str(state), "cause": cause, "offline_since": since}
                found[site] |= {"power": power[site]} if site in power else {}
        return found

    def labels(self) -> dict[str, SiteLabels]:
        """The region and the vendors of each site, as it last published them."""
        self.last_labels = {known.site: self._labels_of(known.site) for known in self._gossip.known()}
        return self.last_labels

    def _labels_of(self, site: str) -> SiteLabels:
        labels = _read_labels(self._gossip.entry(site, "capabilities"))
        return self.last_labels.get(site, SiteLabels()) if labels is None else labels

    def sleeping(self) -> dict[str, tuple[Site, Any]]:
        """The sites that are asleep or waking, as they are `remembered`."""
        away = (name for name, each in self.states().items() if each["state"] in (SiteState.ASLEEP, SiteState.WAKING))
        return {name: found for name in away if (found := self.remembered(name)) is not None}

    def rows(self, view: MeshView) -> list[dict[str, Any]]:
        """The `states`, each with the site's `devices` and `idle_workers`, and the `path` to it with its `rtt_ms`."""
        snapshot = view.recent()
        # A relayed path consists of the relay's links. All other links would only cost time.
        ends = {view.site, *(link.via for link in snapshot.links if view.site in (link.source, link.target))}
        near = tuple(link for link in snapshot.links if link.source in ends or link.target in ends)
        reports = pair_reports(view.annotated(replace(snapshot, links=near)))
        sites, sleeping, rows = {site.name: site for site in snapshot.sites}, self.sleeping(), []
        for name, state in self.states().items():
            site = None if state["state"] == SiteState.OFFLINE else sites.get(name)
            report = site and reports.get((min(name, view.site), max(name, view.site)))
            site, capabilities = sleeping.get(name) or (site, self._gossip.entry(name, "capabilities"))
            rows.append(
                {
                    "site": name,
                    **state,
                    "devices": devices_of(site, capabilities) if site else [],
                    "idle_workers": idle_workers(view.workers(name)),
                    "path": report.path if report else "",
                    "rtt_ms": round(report.rtt_s * 1e3, 2) if report and report.rtt_s is not None else None,
                }
            )
        return rows


@once_per_document
def _read_labels(capabilities: Any) -> SiteLabels | None:
    """The labels in a site's entry "capabilities"; None if it is missing or invalid."""
    try:
        return None if capabilities is None else SiteLabels.of(read_site("", capabilities, None, None))
    except MALFORMED:
        return None


def site_state(membership: str, load: Mapping[str, Any], power: Mapping[str, Any]) -> tuple[SiteState, str]:
    """A site's state and its cause, from its state in gossip, its entry "load", and what is known of its sleep."""
    if power.get("is_waking") or power.get("is_asleep"):
        return SiteState.WAKING if power["is_waking"] else SiteState.ASLEEP, ""
    if power.get("is_preempted"):
        return SiteState.OFFLINE if membership in ("dead", "left") else SiteState.DRAINING, PREEMPTED
    if membership in ("dead", "left"):
        return SiteState.OFFLINE, STOPPED if membership == "left" else ""
    if membership == "suspect":
        return SiteState.SILENT, ""
    if load.get("paused"):
        return SiteState.PAUSED, BY_TERMS if load["paused"] == "terms" else BY_OWNER
    return SiteState.DRAINING if load.get("drained") is True else SiteState.ONLINE, ""


def idle_workers(workers: Iterable[Worker]) -> list[dict[str, Any]]:
    """Describe the idle ones of a site's workers. Every user sees this, so it names their jobs and not their models."""
    return [
        {"job": job_of_ring(each.ring), "device": each.device, "memory_bytes": sum(each.memory_bytes.values())}
        for each in workers
        if each.state is WorkerState.IDLE
    ]


def processor_name(model: str) -> str:
    """A processor's name as people say it: "Intel Core i7-8700" for "Intel(R) Core(TM) i7-8700 CPU @ 3.20GHz"."""
    return " ".join(_NOISE.sub("", model).split())[:MAX_NAME_CHARACTERS]


def devices_of(site: Site, capabilities: Any) -> list[dict[str, Any]]:
    """Describe a site's devices. `processor` is from its entry "capabilities", or else the vendor and the kind."""
    try:
        names = {each["name"]: each.get("processor") for each in each_device(capabilities["devices"])}
    except MALFORMED:
        names = {}
    return [
        {
            "name": device.name,
            "processor": name[:MAX_NAME_CHARACTERS]
            if isinstance(name := names.get(device.name), str) and name
            else f"{device.vendor} {device.kind}",
            "kind": device.kind,
            "vendor": device.vendor,
            "memory_bytes": device.memory_bytes,
            "free_bytes": device.free_bytes,
            "flops": device.flops,
            "bandwidth": device.memory_bandwidth,
            "slowdown": round(device.slowdown, 2),
            "preliminary": device.preliminary,
        }
        for device in site.devices
    ]
