"""Finds the lasting changes in what gossip says of the mesh: rules 1 and 4 of `move_rules`. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import permutations, starmap
from typing import Final, NamedTuple

from mesh.daemon.owner.decision.move_rules import FACTOR, steady_s
from mesh.daemon.owner.timing import MEMORY_S, STEADY_S
from topology import Plan
from topology.cost.stage import WIRED_RTT_S
from topology.slots import device_of
from topology.snapshot import Snapshot

#: Shorter round trips count as equal: a busy daemon adds as much.
MIN_RTT_S: Final = 0.005
#: A new speed of less than this age delays the other changes.
_PASSING_S: Final = STEADY_S * 3 / 4
_SLOWER: Final = "has become slower"
_FASTER: Final = "has become faster"


class _Figure(NamedTuple):
    """The key of a watched metric: the texts that explain a replanning when the metric rises and when it falls.

    A change whose text is empty is ignored.
    """

    rose: str
    fell: str
    #: The factor by which the metric has to change.
    factor: float = FACTOR


class Changes:
    """Watches the mesh for lasting changes that justify replanning one ring, over all of the ring's epochs."""

    def __init__(self) -> None:
        self._usual: dict[_Figure, float] = {}
        self._since: dict[str, float] = {}
        #: The texts for the speeds of the devices and links that the ring uses.
        self._own: set[str] = set()
        self._moves_s: list[float] = []

    def look(self, snapshot: Snapshot, plan: Plan, lost: Collection[str], now: float, standbys: int = 0) -> str:
        """Describe a lasting change that justifies replanning; empty if there is none. Each change is returned once.

        `lost` has the sites that plans must avoid for now, and the failed standbys (`site/device`). `standbys` is how
        many standbys the job requests.
        """
        self._own = {f"{name} {text}" for name in _used(plan) for text in (_SLOWER, _FASTER)}
        missing = max(0, standbys - len(plan.standbys))
        figures = [*_figures(snapshot, plan, lost), (_Figure("a standby is missing", ""), missing, 0)]
        first, reasons, usual = not self._usual, [], {}
        for figure, value, unseen in figures:
            before = self._usual.get(figure, value if first and figure.rose else unseen)
            usual[figure] = before if figure.fell else min(before, value)
            if figure.rose and value > before and value >= before * figure.factor:
                reasons.append(figure.rose)
            elif figure.fell and value < before and value <= before / figure.factor:
                reasons.append(figure.fell)
        self._since = {reason: self._since.get(reason, now) for reason in reasons}
        wait_s = self.wait_s(now) + (_PASSING_S if self.may_pass(now) else 0.0)
        due = [reason for reason, since in self._since.items() if now - since >= wait_s]
        self._usual = {figure: value for figure, value, _ in figures} if due else usual
        return due[0] if due else ""

    def wait_s(self, now: float) -> float:
        """How long a change has to last."""
        return steady_s(sum(now - at < MEMORY_S for at in self._moves_s))

    def may_pass(self, now: float) -> bool:
        """Whether a speed of the ring has only just changed. A plan for any other reason would act on that too."""
        return any(reason in self._own and now - since < _PASSING_S for reason, since in self._since.items())

    def has_changed_at(self, now: float) -> bool:
        """Whether the `look` at this time was the first to find a speed of the ring changed."""
        return any(reason in self._own and since == now for reason, since in self._since.items())

    def note_move(self, now: float) -> None:
        """Record a migration, after which changes may have to last longer."""
        self._moves_s = [*(at for at in self._moves_s if now - at < MEMORY_S), now]


def _path(source: str, target: str) -> str:
    return f"the path from {source} to {target}"


def _used(plan: Plan) -> list[str]:
    """Name the devices of a ring, and the paths between its sites."""
    return [*(device_of(shard.key) for shard in plan.shards), *starmap(_path, permutations(plan.sites, 2))]


def _figures(snapshot: Snapshot, plan: Plan, lost: Collection[str]) -> Iterator[tuple[_Figure, float, float]]:
    """Yield each watched metric, its value, and the baseline to use if the metric is new."""
    usable = {site.name: site for site in snapshot.sites if not site.drained and site.name not in lost}
    held_bytes, used = plan.needed_bytes, set(plan.sites)
    for standby in plan.standbys:
        yield _Figure("", f"the standby {standby.key} is lost"), standby.key not in lost, True
    for name, site in usable.items():
        for device in site.devices:
            key = f"{name}/{device.name}"
            # The device's site has taken the noise out already.
            yield _Figure(f"{key} {_SLOWER}", f"{key} {_FASTER}", factor=1.0), device.slowdown, 1.0
            available_bytes = min(device.memory_bytes, device.free_bytes + held_bytes.get(key, 0))
            yield _Figure(f"{key} is available", ""), available_bytes, 0
    may_shard = plan.objective == "latency" and any(form.sharding for form in plan.model.formats)
    for link in snapshot.links:
        if link.source in used and link.target in usable and link.reachable:
            path, rtt_s = _path(link.source, link.target), max(link.rtt_s, MIN_RTT_S)
            yield _Figure(f"{path} {_SLOWER}", f"{path} {_FASTER}"), rtt_s, rtt_s
            if may_shard and not plan.has_ggml_shards:  # a peer that has just started seemed far when the plan was made
                yield _Figure("", f"{path} is short enough for shards"), link.rtt_s >= WIRED_RTT_S, True
