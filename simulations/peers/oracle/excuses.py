"""Decides which faults excuse a wait: only those that touch the job, or the path of its client.

A fault is of one of three kinds:

- A *harmless* fault, such as a wrong clock or reordered packets, excuses nothing.
- While a *doubtful* fault goes on, its sites may or may not work. No way back counts on them. If it touches the job,
  the wait is not judged until the fault has ended.
- Any other fault changes the true state in a way that nobody could foresee. If it touches the job, the wait's clock
  starts anew. Freezes, suspends, cuts and slowdowns are of this kind, so waits are judged while they go on.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import combinations
from typing import Final, NamedTuple

from simulations.peers.oracle.true_state import TrueState, site_of
from topology.scenario import FaultAction, TimedFault

#: Sites reach each other again this long after a fault: connections retransmit after up to five seconds.
CALM_S: Final = 8.0

_HARMLESS: Final = frozenset(
    map(FaultAction, ("join", "corrupt", "duplicate", "reorder", "lag", "drift", "wrong_time", "crowd"))
)
_DOUBTFUL: Final = frozenset(map(FaultAction, ("flap", "lie", "wrong_date", "year")))
#: With a greater share of lost packets, a connection's retransmissions can take any time.
_DOUBTFUL_LOSS: Final = 0.1


def is_harmless(fault: TimedFault) -> bool:
    """Whether a fault leaves every device, worker and connection working."""
    return fault.action in _HARMLESS


def is_doubtful(fault: TimedFault) -> bool:
    """Whether nobody can tell, while a fault goes on, if its sites will do what they are asked."""
    return fault.action in _DOUBTFUL or fault.loss > _DOUBTFUL_LOSS


class Footprint(NamedTuple):
    """What a job and one of its clients use: `sites`, and `devices` as `site/device`."""

    sites: frozenset[str] = frozenset()
    devices: frozenset[str] = frozenset()

    @classmethod
    def of(cls, state: TrueState, sites: Iterable[str], devices: Iterable[str]) -> Footprint:
        """The footprint of these sites and devices, with all relays if two of the sites need one."""
        devices = frozenset(devices)
        sites = frozenset(sites).union(map(site_of, devices))
        is_relayed = any(len(state.route(*pair)) > 2 for pair in combinations(sites.intersection(state.sites), 2))
        return cls(sites.union(state.relays if is_relayed else ()), devices)

    def is_touched_by(self, fault: TimedFault) -> bool:
        """Whether a fault hits any of it. A year passes for all sites."""
        if fault.device:
            return f"{fault.sites[0]}/{fault.device}" in self.devices
        if fault.is_link:
            return self.sites.issuperset(fault.sites)
        return fault.action is FaultAction.YEAR or not self.sites.isdisjoint(fault.sites)
