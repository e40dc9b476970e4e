"""Puts a virtual mesh into the converged state, in which all peers know each other, without running gossip.

If n sites join at once, gossip sends news of n sites to n sites, some ten times each. For a thousand sites that takes
minutes of CPU time. Here every gossip core is given the claims and entries of all others directly. This is the only
module that writes into the cores. The result is the state after the last of those messages, with nothing left to
disseminate.
"""

from __future__ import annotations

from mesh.gossip.protocol.members import ALIVE, MemberState
from simulations.network import VirtualNetwork


def acquaint(net: VirtualNetwork) -> None:
    """Make every running gossip peer know every other as alive, with its published entries. No events are reported."""
    cores = [node.core for _, node in sorted(net.nodes.items())]
    claims = {core.site: core._swim.local.claim() for core in cores}
    published = {core.site: core._state.owner(core.site) for core in cores}
    for core in cores:
        local = core._swim.local
        for site, claim in claims.items():
            if site != core.site and local.roster.get(site) is None:
                peer = MemberState(site, claim.address, ALIVE, claim.incarnation, claim.proof)
                local.roster.add(peer)  # the next round of probes finds it there
                core.on_site_changed(site)
                for key, entry in published[site].entries.items():
                    core._state.merge(site, published[site].generation, key, entry)
        core.events()
    for node in net.nodes.values():
        net.settle(node)
