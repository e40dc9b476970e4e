"""Suspected members: probes them, notifies them of the suspicion, and declares them dead when it times out.

The timeout is Lifeguard's (`suspicion`). When it expires, a suspect is declared dead only if our own probe has failed
since, and our own connectivity is not to blame. A site that receives from almost nobody waits longer, or follows the
verdicts of other members.
"""

from __future__ import annotations

from collections.abc import Callable

from mesh.gossip import config
from mesh.gossip.membership.flooding import Flooder
from mesh.gossip.membership.own import Own
from mesh.gossip.membership.probing import Prober
from mesh.gossip.protocol.members import SUSPECT, MemberState
from mesh.gossip.protocol.messages import Rumour
from mesh.gossip.protocol.suspicion import Suspicion

#: With poor connectivity or no witness, a member is declared dead only after `CLOUDED_S` of silence, or once
#: `CLOUDED_VERDICTS` others have declared it dead. `ALONE_S` applies instead if nothing at all was received for a third
#: of that time: then we cannot receive, or really are alone.
CLOUDED_S = 60.0
ALONE_S = 30.0
CLOUDED_VERDICTS = 3
#: Our own paths can only be judged with at least this many helpers.
CLOUDED_MIN = 4
#: From this many members on, checks of an accused site are spread over time, so that they do not come as one burst.
CROWD = 64
#: Each time a site returns after being wrongly declared dead, its suspicion timeout quadruples, up to this.
MAX_FLOOR_S = 60.0


class Suspects:
    """Tracks the members suspected of having failed, and the timeouts after which they are declared dead."""

    def __init__(
        self, own: Own, prober: Prober, flooder: Flooder, *, declare_dead: Callable[[MemberState, float], None]
    ) -> None:
        """Take the callback `declare_dead(peer, now)`, for a suspicion that has timed out and is confirmed."""
        self._own = own
        self._prober = prober
        self._flooder = flooder
        self._declare_dead = declare_dead

    def suspect(self, peer: MemberState, accuser: str, now: float, *, said: bool) -> None:
        """Start the suspicion timeout of a new suspect, and probe it. `said`: whether we gossip the suspicion."""
        own, t = self._own, self._own.t
        others = len(own.roster.live()) - 1  # that could confirm
        if t.fixed:
            wanted = t.confirmations if others - 1 >= t.confirmations else 0
            min_s = t.suspicion_mult * config.spread(len(own.roster) + 1) * t.probe_interval_s
            lone_s = min_s
        else:
            wanted = min(t.confirmations, others)
            min_s = max(t.suspicion_floor_s, 3 * self._prober.path_s(peer))
            min_s = min(max(min_s, MAX_FLOOR_S), min_s * 4**peer.returns)
            # With two sites nobody can confirm: use a wait half way between the shortest and the longest.
            lone_s = min_s * (1 + t.suspicion_spread) / 2
        max_s = min_s * t.suspicion_spread
        peer.suspicion = Suspicion(now, accuser=accuser, wanted=wanted, min_s=min_s, max_s=max_s, lone_s=lone_s)
        peer.suspicion.said = said
        self._set_timer(peer, peer.suspicion, now)
        if t.fixed:
            return
        if accuser != own.site and peer.probe is None:  # probe it now, instead of waiting for its turn
            if others < CROWD:
                self._prober.probe(peer, now)
            else:
                peer.chore = own.timers.at(now + own.rng.random() * min_s / 2, lambda then: self._check(peer, then))
                return
        peer.chore = own.timers.at(now + t.buddy_s, lambda then: self._buddy(peer, then))

    def _check(self, peer: MemberState, now: float) -> None:
        if peer.state == SUSPECT and not self._own.quiet:
            if peer.probe is None:
                self._prober.probe(peer, now)
            peer.chore = self._own.timers.at(now + self._own.t.buddy_s, lambda then: self._buddy(peer, then))

    def _buddy(self, peer: MemberState, now: float) -> None:
        """Keep pinging a suspect with the suspicion attached, so that it can refute (Lifeguard's buddy system)."""
        own, suspicion = self._own, peer.suspicion
        if peer.state == SUSPECT and suspicion is not None and not own.quiet:
            self._prober.ping(peer.address, peer.site, now, "plain")
            own.send(peer.address, Rumour(peer.claim(own.site)))
            self._flooder.start(peer.claim(), now)
            # The longer the wait, the rarer the pings.
            gap_s = max(own.t.buddy_s, (now - suspicion.started_s) / 8)
            peer.chore = own.timers.at(now + gap_s, lambda then: self._buddy(peer, then))

    def confirm(self, peer: MemberState, accuser: str, now: float, *, aloud: bool = True) -> None:
        """Add an accuser, possibly this site, and shorten the suspicion timeout. With `aloud`, gossip that once."""
        suspicion = peer.suspicion
        if suspicion is None:
            return
        ours, is_new = accuser == self._own.site, suspicion.confirm(accuser)
        if aloud and (is_new or (ours and not suspicion.said and accuser in suspicion.accusers)):
            suspicion.said |= ours
            self._own.tell(peer.claim(accuser))
        if is_new:
            self._set_timer(peer, suspicion, now)

    def _set_timer(self, peer: MemberState, suspicion: Suspicion, now: float) -> None:
        if suspicion.timer is not None:
            suspicion.timer.cancel()
        due_s = max(now, suspicion.deadline_s)
        suspicion.timer = self._own.timers.at(due_s, lambda then: self._judge(peer, suspicion, then), postponable=True)

    def _judge(self, peer: MemberState, suspicion: Suspicion, now: float) -> None:
        """Handle an expired suspicion timeout: declare the suspect dead, or probe again if the evidence is too weak."""
        own = self._own
        if peer.suspicion is not suspicion or peer.state != SUSPECT:
            return
        if not own.t.fixed and (not suspicion.checked or self._doubtful(peer, suspicion, now)):
            if peer.probe is None:
                self._prober.probe(peer, now)
            wait_s = max(self._prober.probe_timeout_s(peer) / 2, (now - suspicion.deadline_s) / 4)
            suspicion.timer = own.timers.at(
                now + wait_s, lambda then: self._judge(peer, suspicion, then), postponable=True
            )
            return
        self._declare_dead(peer, now)

    def _doubtful(self, peer: MemberState, suspicion: Suspicion, now: float) -> bool:
        """Whether our own poor connectivity may explain the suspect's silence."""
        clear = suspicion.witnessed and not self._own.clouded
        if clear or len(self._own.roster.live()) < CLOUDED_MIN:
            return False
        silent_s = now - max(peer.alive_s, suspicion.started_s)
        allowed_s = ALONE_S if now - self._own.received_s > ALONE_S / 3 else CLOUDED_S
        return silent_s < allowed_s and len(suspicion.verdicts) < CLOUDED_VERDICTS
