"""Simulated sites on one virtual network."""

from __future__ import annotations

import gc
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from simulations.peers.identities import Identities
from simulations.peers.peer import PeerWorld, SimulatedSite
from simulations.peers.stand_ins import Planner
from simulations.peers.virtual.network import PeerNetwork
from simulations.peers.workers.floor import WorkerRegistry
from topology.snapshot import Site

#: The initial sites start one after another within this time, before the first user arrives.
STARTING_S = 3.0
#: The interval between garbage collections, which happen at the same moments in every run of a seed.
COLLECT_S = 60.0


class SimulatedMesh:
    """The peers of `sites`, none of which runs yet. `hub` has created their cluster.

    `joins` has, by site, the sites whose addresses its peer is started with.
    """

    def __init__(
        self, seed: int, network: PeerNetwork, sites: Sequence[Site], *, hub: str, joins: Mapping[str, Sequence[str]]
    ) -> None:
        super().__init__()
        names = [site.name for site in sites]
        self.clock = network.clock
        self.network = network
        #: Descriptions of plans that use a dead or unknown site.
        self.misplaced: list[str] = []
        self.planner = Planner(self.misplaced.append, self._unusable)
        self.identities = Identities(network, names, hub)
        self.floor = WorkerRegistry(network)
        self.floor.sites = {site.name: site for site in sites}
        self.world = PeerWorld(seed, network, self.floor, self.planner, self.identities, names=names)
        self.sites = {
            site.name: SimulatedSite(self.world, site, [network.address(name) for name in joins[site.name]])
            for site in sites
        }
        self._collect_s = COLLECT_S

    def after(self, seconds: float, work: Callable[..., object], *arguments: Any) -> None:
        """Schedule `work(*arguments)` for `seconds` from now."""
        self.clock.at(self.clock.now_s + seconds, work, *arguments)

    def advance(self, until_s: float) -> None:
        """Run everything that is due by `until_s`."""
        if self.clock.now_s >= self._collect_s:
            self._collect_s += COLLECT_S
            gc.collect()
        self.clock.run(until_s)

    def start(self, sites: Sequence[str]) -> None:
        """Have the peers of these sites start one after another, within `STARTING_S`."""
        for number, name in enumerate(sites):
            self.after(number * min(0.3, STARTING_S / len(sites)), self.restart, [name])

    def restart(self, sites: Sequence[str]) -> None:
        """Power on these sites' machines, and start their peers unless they run."""
        for name in sites:
            self.network.dark.discard(name)
            if not self.sites[name].runs:
                self.sites[name].start()

    def close(self) -> None:
        """Kill all peers, and delete their files."""
        for site in self.sites.values():
            site.kill()
        self.identities.close()

    def dead(self, observer: str) -> list[str]:
        """The sites that the peer of `observer` considers dead."""
        peer = self.sites[observer].peer
        return [] if peer is None else [each.site for each in peer._gossip.members() if each.state == "dead"]

    def _unusable(self, observer: str) -> set[str]:
        """The sites on which `observer` may not even try a plan."""
        return set(self.dead(observer))
