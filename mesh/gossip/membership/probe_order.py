"""The order of probes: round-robin over a reshuffled list (SWIM, section 4.3).

So every member is probed within 2n - 1 ticks, and the cost of a tick does not grow with the mesh.
"""

from __future__ import annotations

from mesh.gossip.membership.local_node import LocalNode
from mesh.gossip.protocol.members import MemberState


class ProbeOrder:
    """Chooses the member to probe next."""

    def __init__(self, local: LocalNode) -> None:
        """Start with an empty probe order. `local` provides the member list and the random generator."""
        self._local = local
        self._order: list[str] = []
        self._listed: set[str] = set()
        self._last_target = ""

    def enlist(self, peer: MemberState) -> None:
        """Add a member to the probe order, at a random position in the current round."""
        if peer.site not in self._listed:
            self._listed.add(peer.site)
            place = int(self._local.rng.random() * (len(self._order) + 1))
            self._order.append(peer.site)
            self._order[place], self._order[-1] = self._order[-1], self._order[place]

    def next(self) -> MemberState | None:
        """Return the next member to probe, or None. No member comes twice in a row unless it is the only one."""
        roster = self._local.roster
        for _ in range(2):
            while self._order:
                site = self._order.pop()
                self._listed.discard(site)
                peer = roster.get(site)
                if peer is not None and peer.live:
                    self._last_target = site
                    return peer
            self._order = [peer.site for peer in roster.live()]
            self._listed = set(self._order)
            self._local.rng.shuffle(self._order)
            if len(self._order) > 1 and self._order[-1] == self._last_target:
                self._order[0], self._order[-1] = self._order[-1], self._order[0]
        return None
