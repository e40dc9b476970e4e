"""Chooses the site for a task. Pure: the same inputs give the same site.

Data that may not move fixes the site. Next come the user's preferences: near a site, near most of the task's data, or
cheap. Among the remaining sites the one with the earliest finish wins, estimated from its queued work, the data
transfer at measured bandwidth, and the speed of its cores or accelerators. Near ties go to the cheapest site.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from mesh.common.resources import Resources, covers
from mesh.tasks.messages import Accelerator, Needs
from topology.network.paths import Path
from topology.placement import may_run_task

#: The assumed run time of a function that has not been timed yet.
DEFAULT_ESTIMATE_S: Final = 0.05
#: The criteria for choosing among eligible sites: earliest finish, least data to move, lowest price.
PREFERENCES: Final = ("time", "data", "price")
#: Finish times count as tied if they differ by at most this fraction plus `SAME_S`.
SAME: Final = 0.1
SAME_S: Final = 0.001


class TaskSite(NamedTuple):
    """A site that runs tasks, and what it offers. Each of its `machines` has at least `cores` and `memory_bytes`."""

    name: str
    cores: int
    memory_bytes: int
    #: FLOP/s of one core.
    speed: float
    #: Seconds of work queued at the site, per core.
    load_s: float = 0.0
    price: float = 0.0
    accelerators: Sequence[Accelerator] = ()
    machines: int = 1
    #: What each machine declares.
    resources: Resources = ()
    #: The names and prices of the accelerators that have a price of their own.
    device_prices: Sequence[tuple[str, float]] = ()

    def price_for(self, needs: Needs) -> float:
        """Return the price an hour of the site, and of the dearest accelerator that a task with these needs may get."""
        suitable = {each.name for each in self.accelerators if needs.device_bytes and each.suits(needs)}
        return self.price + max((price for name, price in self.device_prices if name in suitable), default=0.0)

    def speed_for(self, needs: Needs) -> float:
        """Return the FLOP/s that a task with these needs gets: of one core, or of the fastest suitable accelerator."""
        if not needs.device_bytes:
            return self.speed
        return max((each.flops for each in self.accelerators if each.suits(needs)), default=0.0) or self.speed


class Datum(NamedTuple):
    """The location and size of one input of a task, and whether it may be moved to another site."""

    site: str
    size: int
    movable: bool


class TaskDemand(NamedTuple):
    """A task's requirements and preferences, as the input to placement."""

    needs: Needs
    data: Sequence[Datum] = ()
    #: The estimated cost: measured run time times the FLOP/s of the hardware. None if unknown.
    operations: float | None = None
    #: The allowed sites. Empty allows all.
    sites: frozenset[str] = frozenset()
    #: Run as near as possible to this site. Empty for no preference.
    near: str = ""
    #: One of `PREFERENCES`.
    prefer: str = "time"

    @property
    def fixed(self) -> frozenset[str]:
        """The sites that hold input data that may not move."""
        return frozenset(datum.site for datum in self.data if not datum.movable)

    @property
    def named(self) -> frozenset[str]:
        """The only sites where the task may run. Empty if it may run anywhere."""
        return self.fixed or self.sites

    @property
    def contradicts_itself(self) -> bool:
        """Whether no site can ever run the task: its data is pinned to several sites, or to one that is not allowed."""
        return not all(map(self.allows, self.fixed))

    def allows(self, site: str) -> bool:
        """Whether the task and its data may go to a site."""
        return not (self.sites or self.data) or may_run_task(site, self.sites, self.fixed)

    def seconds(self, host: TaskSite) -> float:
        """Estimate the task's run time at a site."""
        return DEFAULT_ESTIMATE_S if self.operations is None else self.operations / host.speed_for(self.needs)


#: The path between two sites. A pair that is missing cannot exchange data.
Paths = Mapping[tuple[str, str], Path]


def place(demand: TaskDemand, hosts: Iterable[tuple[TaskSite, float]], paths: Paths) -> TaskSite | None:
    """Choose the site for a task, or return None if none can run it.

    `hosts` pairs each site with the seconds until it has a free core.
    """
    able = [(host, wait_s) for host, wait_s in hosts if may_run(demand, host, paths)]
    if demand.near:
        able = _lowest(able, lambda host: _rtt_s(demand.near, host.name, paths))
    if demand.prefer == "data":
        able = _lowest(able, lambda host: sum(datum.size for datum in demand.data if datum.site != host.name))
    if demand.prefer == "price":
        able = _lowest(able, lambda host: host.price_for(demand.needs))
    ends = [(_end_s(demand, host, wait_s, paths), host) for host, wait_s in able]
    if not ends:
        return None
    bound_s = min(end_s for end_s, _ in ends) * (1 + SAME) + SAME_S
    good = [(host.price_for(demand.needs), end_s, host.name, host) for end_s, host in ends if end_s <= bound_s]
    return min(good)[3]


def _lowest(
    hosts: Sequence[tuple[TaskSite, float]], figure: Callable[[TaskSite], float]
) -> list[tuple[TaskSite, float]]:
    """Filter the candidate sites down to those with the lowest value of the key function `figure`."""
    minimum = min((figure(host) for host, _ in hosts), default=0.0)
    return [(host, wait_s) for host, wait_s in hosts if figure(host) <= minimum]


def may_run(demand: TaskDemand, host: TaskSite, paths: Paths) -> bool:
    """Whether a site is eligible for a task: it is allowed, has the resources, and holds or can fetch the inputs."""
    return (
        host.cores >= demand.needs.cpu
        and host.memory_bytes >= demand.needs.memory_bytes
        and (not demand.needs.device_bytes or any(each.suits(demand.needs) for each in host.accelerators))
        and covers(host.resources, demand.needs.resources)
        and demand.allows(host.name)
        and (
            not demand.data or all(datum.site == host.name or (datum.site, host.name) in paths for datum in demand.data)
        )
    )


def _end_s(demand: TaskDemand, host: TaskSite, wait_s: float, paths: Paths) -> float:
    """Estimate the seconds until the task would finish at a site. Data transfer overlaps with the wait for a core."""
    for datum in demand.data:
        if datum.site != host.name:
            wait_s = max(wait_s, sum(_moved_s(each, host, paths) for each in demand.data))
            break
    return wait_s + demand.seconds(host)


def _moved_s(datum: Datum, host: TaskSite, paths: Paths) -> float:
    return 0.0 if datum.site == host.name else paths[datum.site, host.name].transfer_s(datum.size)


def _rtt_s(near: str, host: str, paths: Paths) -> float:
    if near == host:
        return 0.0
    path = paths.get((near, host))
    return float("inf") if path is None else path.rtt_s
