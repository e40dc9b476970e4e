"""The local node: this peer's claim about itself, its health, and the state that all parts of membership share.

A peer that is overloaded or cut off sees its probes fail although their targets are well. So it watches itself in two
ways. Its `health_score` lengthens its timeouts (Lifeguard, section IV-A). While it `has_poor_connectivity`, it keeps
its suspicions to itself. `swim` defines the terms.
"""

from __future__ import annotations

from collections import deque

from mesh.gossip import config
from mesh.gossip.membership.interfaces import Network, Observer, Signer
from mesh.gossip.membership.roster import Roster
from mesh.gossip.membership.rumours import Rumours
from mesh.gossip.protocol.codec import pack_message
from mesh.gossip.protocol.members import ALIVE, LEFT, Claim
from mesh.gossip.protocol.messages import Rumour
from mesh.gossip.protocol.timers import Timers

#: How many recent requests to helpers are used to judge our own connectivity, and the minimum number needed.
HELPER_WINDOW = 12
MIN_HELPER_RESULTS = 6
#: If fewer than this share of unsuspected helpers answer, the fault is most likely ours. A site that loses 80 % of its
#: packets gets 4 of 100 answers; one that loses 10 % gets 81.
MIN_RESPONSE_SHARE = 0.5


class LocalNode:
    """This peer as a member of the mesh. Every part of membership holds the same instance."""

    def __init__(
        self,
        settings: config.GossipConfig,
        address: str,
        timers: Timers,
        *,
        network: Network,
        signer: Signer,
        observer: Observer,
    ) -> None:
        """Start alive and healthy, with no other members. The arguments are those of `Swim`."""
        self.network = network
        self.signer = signer
        self.observer = observer
        self.timers = timers
        self.timing = settings.timing
        self.rng = settings.rng
        #: Whether to behave like HashiCorp's memberlist, for comparisons (`Timing.fixed`). It is off by default.
        self.mimics_memberlist = settings.timing.fixed

        self.site = settings.site
        self.address = address
        self.incarnation = settings.incarnation
        #: Whether this peer has announced that it leaves the mesh.
        self.left = False
        #: The members that have not acknowledged that announcement yet.
        self.pending_farewells: set[str] = set()
        #: The address of the process to which this peer has lost its site name, if any (see `names`).
        self.taken_by: str | None = None
        #: The last result of `claim`, which is kept because every datagram carries it.
        self._claim: Claim | None = None

        self.roster = Roster()
        self.rumours = Rumours()
        #: Counts the calls of `note_change`, so that a reader can tell whether the members have changed.
        self.changes = 0
        #: True while `Swim.learn` adds a member that the rest of the mesh knows already.
        self.is_syncing = False

        #: From 0 (healthy) to `Timing.max_health`. Probe timeouts and intervals are multiplied by this plus one.
        self.health_score = 0
        #: When the last message from any member arrived.
        self.received_s = float("-inf")
        #: For each recent request to a helper, whether the helper responded.
        self._helper_results: deque[bool] = deque(maxlen=HELPER_WINDOW)

    @property
    def has_stopped(self) -> bool:
        """Whether this peer has stopped probing, because it left the mesh or lost a conflict over its site name."""
        return self.left or self.taken_by is not None

    def claim(self) -> Claim:
        """Return this site's signed membership record: its address, incarnation, and state (alive or left)."""
        claim = self._claim
        state = LEFT if self.left else ALIVE
        if claim is None or claim.incarnation != self.incarnation or claim.state != state:
            claim = self.signer.sign_claim(Claim(self.site, self.address, state, self.incarnation))
            self._claim = claim
        return claim

    def gossip(self, claim: Claim) -> None:
        """Queue a claim to be spread as a rumour. While `is_syncing`, claims about other sites are skipped."""
        if self.is_syncing and claim.site != self.site:
            return
        self.rumours.add(claim, pack_message(Rumour(claim)), len(self.roster) + 1)

    def note_change(self, site: str) -> None:
        """Report that the liveness, incarnation or address of a site has changed. It may be this site."""
        self.changes += 1
        self.observer.on_site_changed(site)

    def jitter(self, delay_s: float) -> float:
        """Vary a delay at random by up to a tenth, so that peers do not act in step."""
        return delay_s * (0.9 + 0.2 * self.rng.random())

    # ---------------------------------------------------------------- local health (Lifeguard, section IV-A)

    def improve_health(self) -> None:
        """Improve our local health score after a successful probe."""
        self.health_score = max(0, self.health_score - 1)

    def worsen_health(self, points: int) -> None:
        """Worsen our local health score after a sign that we are slow or unreachable."""
        self.health_score = min(self.timing.max_health, self.health_score + points)

    def record_helper(self, *, responded: bool) -> None:
        """Record whether a member that we asked for an indirect probe, and do not suspect, responded."""
        self._helper_results.append(responded)

    @property
    def has_poor_connectivity(self) -> bool:
        """Whether our own connectivity is too poor to judge other members.

        A site that is cut off or loses most packets finds every member unresponsive. It then neither gossips suspicions
        nor declares members dead on its own (Rapid, Suresh et al., section 2, shows the damage otherwise).
        """
        results = self._helper_results
        if self.mimics_memberlist or len(results) < MIN_HELPER_RESULTS:
            return False
        return sum(results) < MIN_RESPONSE_SHARE * len(results)
