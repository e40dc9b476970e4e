"""Decides each member's state: applies claims, suspects members, declares them dead, and refutes claims about us.

Claims are ordered by (incarnation, state); see `Claim.beats`. A site's claim about itself is signed and trusted.
SUSPECT and DEAD come from other sites and are only *accusations*. A peer that receives one probes the accused itself
and counts the accusers. It declares the member dead only when the suspicion has timed out, its own probe has failed,
and its own connectivity is good. Any sign of life, direct or through a helper, ends the suspicion. So no single member
can convince a peer that another member is dead.

An accuser needs a witness: a helper that reports that it did not reach the target either. A site that cannot receive or
loses most of its packets has none, because its helpers reach the target. It does not gossip its suspicions, and so does
not make the healthy members probe each other (Rapid, Suresh et al., section 2, shows the damage otherwise).

The accused is notified, so that it can refute by raising its incarnation, at most once in `REFUTE_GAP_S`.
"""

from __future__ import annotations

from collections.abc import Callable

from mesh.gossip import config
from mesh.gossip.membership.absent import Absentees
from mesh.gossip.membership.flooding import Flooder
from mesh.gossip.membership.own import Own
from mesh.gossip.membership.probing import Prober
from mesh.gossip.membership.suspects import CLOUDED_VERDICTS, Suspects
from mesh.gossip.protocol.members import ALIVE, DEAD, LEFT, SUSPECT, Claim, MemberState
from mesh.gossip.protocol.messages import Flood, Rumour

#: A raised incarnation is announced at most this often, so that false accusations cannot make a site flood the mesh
#: (foca issue 25). Each accuser's own probe clears a living site anyway.
REFUTE_GAP_S = 1.0
#: The minimum time between our notices to a suspect that it is suspected, not counting the buddy pings.
NOTIFY_INTERVAL_S = 0.5
#: An accuser that our own probe proved wrong is ignored for this long, for the same incarnation.
ACQUITTED_S = 10.0
#: After this many disproved accusers, further ones are ignored too, because some member is inventing them.
MAX_ACQUITTED = 16
#: A site that is cleared again and again has a bad path. After the n-th time in a row it is not suspected for 2**n
#: seconds, up to a limit.
SPARED_MAX_S = 30.0
SPARED_FORGOTTEN_S = 120.0
#: A site that returns within this time was wrongly declared dead; `suspects` then gives it a longer timeout.
RETURN_S = 45.0
RETURNS_FORGOTTEN_S = 600.0


class Verdicts:
    """Applies claims and probe results to the other members' states, and refutes false claims about this site."""

    def __init__(
        self,
        own: Own,
        prober: Prober,
        absent: Absentees,
        *,
        contest: Callable[[MemberState, str | None, float], None],
        buried: Callable[[MemberState], None],
        gone: Callable[[str], None],
    ) -> None:
        """`contest(peer, claimant, now)` is called when another address claims a live member's name.

        `buried(peer)` is called when a member dies or leaves, and `gone(site)` when it is removed from the roster.
        """
        self._own = own
        self._prober = prober
        self._absent = absent
        self._contest = contest
        self._buried = buried
        self._gone = gone
        self._flooder = Flooder(own)
        self._owes_flood = False
        self._suspects = Suspects(own, prober, self._flooder, declare_dead=self.declare_dead)
        self._refuted_s = float("-inf")
        self._refuting = False
        self._claimed = 0

    def consider(self, claim: Claim, now: float) -> None:
        """Apply a received membership update (alive, suspect, dead or left) about any site, including this one."""
        if claim.site == self._own.site:
            self._about_us(claim, now)
            return
        peer = self._own.roster.get(claim.site)
        if peer is None:
            self._stranger(claim, now)
            return
        if claim.state in (SUSPECT, DEAD) and not self._own.t.fixed:
            self._accusation(peer, claim, now)
            return
        if claim.state == SUSPECT == peer.state and claim.incarnation == peer.incarnation:
            self._suspects.confirm(peer, claim.accuser, now)
            return
        if not claim.beats(peer.claim()):
            if peer.state == DEAD and claim.state == ALIVE:
                self._absent.hint(peer.site, now)
            return
        if claim.address != peer.address:
            if claim.state == ALIVE and peer.live:
                self._contest(peer, None, now)
                return
            if claim.state != ALIVE:
                return  # about another process with that name, which can replace the member only while alive
        self._change(peer, claim, now)

    def flooded(self, flood: Flood, alive: Claim, source: str, now: float) -> None:
        """Answer a flood from the site `source`, or pass it on. `alive` is the verified claim that it carries."""
        own, peer = self._own, self._own.roster.get(flood.site)
        if peer is not None:
            self._flooder.pass_on(flood, now, source)
            if alive.incarnation > peer.incarnation:
                self.alive(peer, now)
                self.consider(alive, now)
        elif flood.is_suspected and alive.incarnation < own.incarnation:
            self._flooder.start(own.claim(), now)
        elif flood.is_suspected:
            self._owes_flood = True
            self._about_us(alive._replace(state=SUSPECT), now)

    def declare_dead(self, peer: MemberState, now: float) -> None:
        """Mark a member dead. After a suspicion, gossip that only if another member also failed to reach it."""
        own, suspicion = self._own, peer.suspicion
        aloud = own.t.fixed or suspicion is None or (suspicion.witnessed and not own.clouded)
        self._change(peer, peer.claim(own.site)._replace(state=DEAD), now, aloud=aloud)

    # ---------------------------------------------------------------- claims about this site

    def _about_us(self, claim: Claim, now: float) -> None:
        own = self._own
        if own.left or claim.incarnation < own.incarnation or claim.incarnation >= config.MAX_COUNTER:
            return
        if claim.address == own.address and not claim.beats(own.claim()):
            return
        # A claim with another address is about an earlier holder of our name, whose incarnation we must exceed.
        self._claimed = max(self._claimed, claim.incarnation)
        if self._refuting:
            return
        if now < self._refuted_s + REFUTE_GAP_S:
            self._refuting = True
            own.timers.at(self._refuted_s + REFUTE_GAP_S, self._refute)
            return
        if claim.address == own.address and claim.state != ALIVE:
            own.unwell(1)  # we were too slow to answer
        self._refute(now)

    def _refute(self, now: float) -> None:
        own = self._own
        self._refuting = False
        if not own.quiet:
            self._refuted_s = now
            own.incarnation = max(own.incarnation, self._claimed) + 1
            own.touched(own.site)
            own.tell(own.claim())
            if self._owes_flood:
                self._owes_flood = False
                self._flooder.start(own.claim(), now)

    # ---------------------------------------------------------------- claims about other sites

    def _stranger(self, claim: Claim, now: float) -> None:
        if claim.state not in (ALIVE, SUSPECT) or len(self._own.roster) >= config.MAX_MEMBERS:
            return
        if not self._absent.admits(claim, now):
            return
        peer = MemberState(claim.site, claim.address, ALIVE, claim.incarnation, claim.proof)
        self._own.roster.add(peer)
        self._own.touched(peer.site)
        self._enlist(peer, now)
        self._own.tell(peer.claim())
        if claim.state == SUSPECT:
            self.consider(claim, now)

    def _enlist(self, peer: MemberState, now: float) -> None:
        """Start probing a member that joined or returned, emit "joined", and measure its RTT quickly."""
        self._absent.found(peer.site)
        self._prober.turns.enlist(peer)
        self._own.emit("joined", peer.site)
        self._absent.greet(peer, now)

    def _accusation(self, peer: MemberState, claim: Claim, now: float) -> None:
        """Handle another site's claim that a member is suspect or dead."""
        if peer.address != claim.address or claim.incarnation < peer.incarnation or peer.state == LEFT:
            return
        if claim.incarnation > peer.incarnation:  # the signature proves that it was alive at that incarnation
            if peer.state == DEAD and claim.state == DEAD:
                peer.incarnation, peer.proof = claim.incarnation, claim.proof
                return
            self._change(peer, claim._replace(state=ALIVE, accuser=""), now)
        if peer.state == DEAD or self._acquitted(peer, claim.accuser, now):
            return
        if peer.state == ALIVE and now < peer.spared_s:
            return
        if peer.state == SUSPECT:
            if peer.suspicion is not None and claim.state == DEAD and len(peer.suspicion.verdicts) < CLOUDED_VERDICTS:
                peer.suspicion.verdicts.add(claim.accuser)
            self._suspects.confirm(peer, claim.accuser, now)
        elif now - peer.alive_s <= 2 * self._prober.probe_timeout_s(peer):
            # We have heard from the member more recently than its accuser did. Notify it and probe it again.
            self._let_know(peer, now)
            if peer.probe is None:
                self._prober.probe(peer, now)
        else:
            self._change(peer, claim._replace(state=SUSPECT), now)

    def _acquitted(self, peer: MemberState, accuser: str, now: float) -> bool:
        if now - peer.acquitted_s > ACQUITTED_S:
            peer.acquitted = frozenset()
        return accuser in peer.acquitted or len(peer.acquitted) >= MAX_ACQUITTED

    def _let_know(self, peer: MemberState, now: float) -> None:
        """Notify a member that it is suspected, so that it can refute."""
        if now - peer.notified_s >= NOTIFY_INTERVAL_S:
            peer.notified_s = now
            self._own.send(peer.address, Rumour(peer.claim(self._own.site)._replace(state=SUSPECT)))

    # ---------------------------------------------------------------- changes of state

    def _change(self, peer: MemberState, claim: Claim, now: float, *, aloud: bool = True) -> None:
        own, before = self._own, peer.state
        moved = peer.address != claim.address
        if moved:
            peer.rtt, peer.reach = type(peer.rtt)(), type(peer.reach)()
        renewed = claim.incarnation != peer.incarnation or moved
        if renewed:
            peer.acquitted = frozenset()
        peer.address, peer.incarnation, peer.proof = claim.address, claim.incarnation, claim.proof
        own.roster.set_state(peer, claim.state)
        if renewed or (before in (DEAD, LEFT)) != (claim.state in (DEAD, LEFT)):
            own.touched(peer.site)
        self._settle(peer)
        if aloud:
            own.tell(peer.claim(claim.accuser))
        if claim.state in (ALIVE, SUSPECT) and before in (DEAD, LEFT):
            if before == DEAD and now - peer.died_s < RETURN_S:
                peer.returns += 1
            self._enlist(peer, now)
        if claim.state == ALIVE:
            if before == SUSPECT:
                own.emit("refuted", peer.site)
        elif claim.state == SUSPECT:
            self._suspects.suspect(peer, claim.accuser, now, said=aloud and claim.accuser == own.site)
            if before != SUSPECT:
                own.emit("suspect", peer.site)
        else:
            self._bury(peer, before, now)

    def _settle(self, peer: MemberState) -> None:
        """Cancel the timers and the suspicion of a member's previous state."""
        for timer in (peer.chore, peer.reaper, peer.suspicion.timer if peer.suspicion else None):
            if timer is not None:
                timer.cancel()
        peer.chore = peer.reaper = peer.suspicion = None

    def _withdraw(self, peer: MemberState) -> None:
        """Stop pinging a member, and stop waiting for it to acknowledge our departure."""
        self._prober.drop(peer)
        for timer in (peer.recheck, peer.contest):
            if timer is not None:
                timer.cancel()
        peer.recheck = peer.contest = None
        self._buried(peer)

    def _bury(self, peer: MemberState, before: str, now: float) -> None:
        own = self._own
        self._withdraw(peer)
        if before != peer.state:
            own.emit(peer.state, peer.site)
        if now - peer.died_s > RETURNS_FORGOTTEN_S:
            peer.returns = 0
        peer.died_s = now
        keep_s = own.t.dead_reap_s if peer.state == DEAD else own.t.left_reap_s
        peer.reaper = own.timers.at(now + keep_s, lambda _: self._reap(peer))
        self._absent.lost(peer.claim(own.site), now, refuse_until_s=now + keep_s + own.t.grave_s)

    def _reap(self, peer: MemberState) -> None:
        if self._own.roster.get(peer.site) is peer and not peer.live:
            self._remove(peer)

    def _remove(self, peer: MemberState) -> None:
        self._own.roster.remove(peer)
        self._own.touched(peer.site)
        self._gone(peer.site)

    def drop_revoked(self, site: str, now: float) -> None:
        """Declare a site with a revoked key dead immediately. Not gossiped: every peer learns of the revocation
        itself.
        """
        peer = self._own.roster.get(site)
        if peer is not None and peer.live:
            self._change(peer, peer.claim(self._own.site)._replace(state=DEAD), now, aloud=False)

    def forget(self, site: str) -> bool:
        """Remove a dead or departed site at an operator's request. Returns False if there is no such site."""
        peer = self._own.roster.get(site)
        if peer is not None and peer.live:
            return False
        if peer is not None:
            self._settle(peer)
            self._remove(peer)
        return self._absent.dismiss(site) or peer is not None

    def replaced(self, site: str) -> None:
        """Drop a member whose name a peer with another public key has taken.

        The old incarnation and tombstone then do not apply to the new site.
        """
        own, peer = self._own, self._own.roster.get(site)
        own.rumours.drop(site)
        self._absent.found(site)
        if peer is None:
            return
        self._settle(peer)
        self._withdraw(peer)
        if peer.live:
            own.emit(DEAD, site)
        self._remove(peer)

    # ---------------------------------------------------------------- evidence of our own

    def alive(self, peer: MemberState, now: float) -> None:
        """Record evidence that a member is alive, and clear any suspicion of it."""
        peer.alive_s = now
        suspicion = peer.suspicion
        if peer.state != SUSPECT or suspicion is None or self._own.t.fixed:
            return
        self._let_know(peer, now)
        if now - peer.acquitted_s > SPARED_FORGOTTEN_S:
            peer.acquittals = 0
        peer.acquittals += 1
        if peer.acquittals > 1:
            peer.spared_s = now + min(SPARED_MAX_S, 2.0 ** min(peer.acquittals, 10))
        peer.acquitted |= suspicion.accusers - {self._own.site}
        peer.acquitted_s = now
        self._own.roster.set_state(peer, ALIVE)
        self._settle(peer)
        self._own.emit("refuted", peer.site)

    def silent(self, peer: MemberState, witnessed: bool, now: float) -> None:
        """Suspect a member after our probe of it failed, indirect pings included.

        The suspicion is gossiped only if another member confirmed the failure. Otherwise a site that cannot receive
        would accuse the whole mesh.
        """
        own = self._own
        aloud = witnessed and not own.clouded
        if peer.state == ALIVE and now >= peer.spared_s:
            self._change(peer, peer.claim(own.site)._replace(state=SUSPECT), now, aloud=aloud)
        if peer.state == SUSPECT and peer.suspicion is not None:
            peer.suspicion.checked = True
            peer.suspicion.witnessed |= witnessed
            self._suspects.confirm(peer, own.site, now, aloud=aloud)
