"""Which changes of the mesh make it worth planning a running job again. Pure: snapshots and times in, reasons out."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from mesh.daemon.owner.planning.move_rules import REMEMBERED_S, STEADY_S, steady_s
from topology import Plan
from topology.cost.stage import WIRED_RTT_S
from topology.snapshot import Snapshot

#: A metric has changed when it rises or falls by this factor. Noise stays below that (`mesh.daemon.host.slowdown`).
FACTOR: Final = 1.5
#: Shorter round trips count as equal: a busy daemon adds as much.
MIN_RTT_S: Final = 0.005
#: A slowdown of less than this age delays the other changes.
_PASSING_S: Final = STEADY_S * 2 / 3
_SLOWER: Final = "has become slower"


class _Figure(NamedTuple):
    """The key of a watched metric: the texts that explain a replanning when the metric rises and when it falls.

    A change whose text is empty is ignored.
    """

    rose: str
    fell: str


class Changes:
    """Watches the mesh for lasting changes that justify replanning one ring, over all of the ring's epochs."""

    def __init__(self) -> None:
        self._usual: dict[_Figure, float] = {}
        self._since: dict[str, float] = {}
        self._moves_s: list[float] = []

    def look(self, snapshot: Snapshot, plan: Plan, lost: Collection[str], now: float, standbys: int = 0) -> str:
        """Describe a lasting change that justifies replanning; empty if there is none. Each change is returned once.

        `lost` has the sites that plans must avoid for now, and the failed standbys (`site/device`). `standbys` is how
        many standbys the job requests.
        """
        missing = max(0, standbys - len(plan.standbys))
        figures = [*_figures(snapshot, plan, lost), (_Figure("a standby is missing", ""), missing, 0)]
        first, reasons, usual = not self._usual, [], {}
        for figure, value, unseen in figures:
            before = self._usual.get(figure, value if first and figure.rose else unseen)
            usual[figure] = before if figure.fell else min(before, value)
            if figure.rose and value > 0 and value >= before * FACTOR:
                reasons.append(figure.rose)
            elif figure.fell and before > 0 and value <= before / FACTOR:
                reasons.append(figure.fell)
        self._since = {reason: self._since.get(reason, now) for reason in reasons}
        wait_s = steady_s(sum(now - at < REMEMBERED_S for at in self._moves_s))
        # A plan for one change would also act on a slowdown that may yet pass.
        if any(reason.endswith(_SLOWER) and now - since < _PASSING_S for reason, since in self._since.items()):
            wait_s += _PASSING_S
        due = [reason for reason, since in self._since.items() if now - since >= wait_s]
        self._usual = {figure: value for figure, value, _ in figures} if due else usual
        return due[0] if due else ""

    def note_move(self, now: float) -> None:
        """Record a migration, after which changes may have to last longer."""
        self._moves_s = [*(at for at in self._moves_s if now - at < REMEMBERED_S), now]


def _figures(snapshot: Snapshot, plan: Plan, lost: Collection[str]) -> Iterator[tuple[_Figure, float, float]]:
    """Yield each watched metric, its value, and the baseline to use if the metric is new."""
    usable = {site.name: site for site in snapshot.sites if not site.drained and site.name not in lost}
    held_bytes, used = plan.needed_bytes, set(plan.sites)
    for standby in plan.standbys:
        yield _Figure("", f"the standby {standby.key} is lost"), standby.key not in lost, True
    for name, site in usable.items():
        for device in site.devices:
            key = f"{name}/{device.name}"
            yield _Figure(f"{key} {_SLOWER}", f"{key} has become faster"), device.slowdown, 1.0
            available_bytes = min(device.memory_bytes, device.free_bytes + held_bytes.get(key, 0))
            yield _Figure(f"{key} is available", ""), available_bytes, 0
    may_shard = plan.objective == "latency" and any(form.sharding for form in plan.model.formats)
    for link in snapshot.links:
        if link.source in used and link.target in usable and link.reachable:
            path, rtt_s = f"the path from {link.source} to {link.target}", max(link.rtt_s, MIN_RTT_S)
            yield _Figure(f"{path} {_SLOWER}", f"{path} has become faster"), rtt_s, rtt_s
            if may_shard and not plan.has_ggml_shards:  # a peer that has just started seemed far when the plan was made
                yield _Figure("", f"{path} is short enough for shards"), link.rtt_s >= WIRED_RTT_S, True
