"""What slows a ring down, and what its owner does about that."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from topology.plan import Plan
from topology.slots import device_of
from topology.snapshot import Snapshot


@dataclass
class RingSpeed:
    """The slow devices and links of one ring."""

    #: The slowdown of each slow device, by `site/device`.
    devices: dict[str, float] = field(default_factory=dict)
    #: The seconds that a frame takes on each slow link, by source and target.
    links_s: dict[tuple[str, str], float] = field(default_factory=dict)
    #: How many times as long a pass takes because of them.
    links_slowdown: float = 1.0
    #: The move under way, or why there is none, in words for the job's users.
    remedy: str = ""

    @property
    def slowdown(self) -> float:
        """The slowdown of the slowest device, which limits the ring's throughput, or else that by slow links."""
        return max(self.devices.values(), default=self.links_slowdown)

    @property
    def line(self) -> str:
        """The cause and the remedy in one line; empty if nothing is slow."""
        if self.devices:
            site, _, device = max(self.devices, key=self.devices.__getitem__).partition("/")
            times = round(self.slowdown, 1 if self.slowdown < 3 else 0)
            cause = f"{device} at {site} computes {times:g} times slower than usual"
        elif self.links_s:
            (source, target), seconds = max(self.links_s.items(), key=lambda item: item[1])
            cause = f"the link from {source} to {target} is slow, at {seconds * 1e3:.0f} ms a frame"
        else:
            return ""
        return f"{cause}; {self.remedy}" if self.remedy else cause


def slow_devices(plan: Plan, snapshot: Snapshot) -> dict[str, float]:
    """The slowdown of each slow device of a plan's ring, by `site/device`."""
    used = {device_of(shard.key) for shard in plan.shards}
    slow = {f"{site.name}/{d.name}": d.slowdown for site in snapshot.sites for d in site.devices if d.slowdown > 1}
    return {key: slowdown for key, slowdown in slow.items() if key in used}


def move_in_words(plan: Plan, following: Plan) -> str:
    """Describe a move, as in "moving 12 layers to fra"."""
    moved: Counter[str] = Counter()
    for new in following.stages:
        keys = {shard.key for shard in new.shards}
        for old in plan.stages:
            start, end = max(old.start, new.start), min(old.end, new.end)
            if start < end and keys != {shard.key for shard in old.shards}:
                sites = {shard.site for shard in new.shards}
                target = keys if sites == {shard.site for shard in old.shards} else sites
                moved[" + ".join(sorted(target))] += plan.model.file_layer(end) - plan.model.file_layer(start)
    moves = [f"{count} layer{'s' * (count != 1)} to {target}" for target, count in moved.items()]
    return f"moving {' and '.join(moves)}" if moves else "shifting the shares of its devices"
