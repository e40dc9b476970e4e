"""What happens between the suspicion of a member and its death.

`verdicts` hands each new suspect to this module, which does three things:

- It runs the suspicion's timeout, which shrinks as more members accuse the suspect (`protocol.suspicion`).
- It keeps telling the suspect about the suspicion, so that a living one can refute it (Lifeguard's buddy system).
- When the timeout expires, it has `verdicts` declare the suspect dead, provided that our own probe of it has failed
  too. Otherwise it probes again.

A peer that has no witness, or that hears from few of its helpers, may itself be the one that is cut off. It waits much
longer, unless several other members have declared the suspect dead.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from mesh.gossip import config
from mesh.gossip.membership.flooding import Flooder
from mesh.gossip.membership.local_node import LocalNode
from mesh.gossip.membership.probing import Prober
from mesh.gossip.protocol.members import SUSPECT, MemberState
from mesh.gossip.protocol.messages import Rumour
from mesh.gossip.protocol.suspicion import Suspicion

#: If the fault may be ours, a suspect is declared dead only after it has been silent for this long.
DOUBT_S = 60.0
#: This shorter time applies if nobody has sent us anything for a third of it: we cannot receive, or really are alone.
ALONE_S = 30.0
#: Neither wait applies once this many other members have declared the suspect dead.
CONVINCING_VERDICTS = 3
#: With fewer other live members than this, there are too few helpers to tell whether the fault is ours.
MIN_MEMBERS_FOR_DOUBT = 4
#: From this many members on, checks of an accused site are spread over time, so that they do not come as one burst.
LARGE_MESH = 64
#: Each time a site returns after being wrongly declared dead, its suspicion timeout quadruples, up to this.
MAX_FLOOR_S = 60.0


class Suspects:
    """Tracks the members suspected of having failed, and the timeouts after which they are declared dead."""

    def __init__(
        self, local: LocalNode, prober: Prober, flooder: Flooder, *, declare_dead: Callable[[MemberState, float], None]
    ) -> None:
        """Take the callback `declare_dead(peer, now)`, for a suspicion that has timed out and is confirmed."""
        self._local = local
        self._prober = prober
        self._flooder = flooder
        self._declare_dead = declare_dead

    def suspect(self, peer: MemberState, accuser: str, now: float, *, is_announced: bool) -> None:
        """Start the timeout of a new suspect, and probe it unless we are the accuser.

        `is_announced` says whether we have gossiped an accusation of our own.
        """
        local = self._local
        possible_confirmers = len(local.roster.live()) - 1
        suspicion = self._new_suspicion(peer, accuser, possible_confirmers, now)
        suspicion.is_announced = is_announced
        peer.suspicion = suspicion
        self._set_timer(peer, suspicion, now)
        if local.mimics_memberlist:
            return
        if accuser != local.site and peer.probe is None:  # probe it early, instead of waiting for its turn
            if possible_confirmers >= LARGE_MESH:
                delay_s = local.rng.random() * suspicion.min_s / 2
                peer.buddy_timer = local.timers.at(now + delay_s, partial(self._probe_suspect, peer))
                return
            self._prober.probe(peer, now)
        self._remind_at(peer, now + local.timing.buddy_s)

    def _new_suspicion(self, peer: MemberState, accuser: str, possible_confirmers: int, now: float) -> Suspicion:
        """Choose the bounds of a suspect's timeout, and the number of confirmations that give the shortest."""
        local = self._local
        timing = local.timing
        if local.mimics_memberlist:
            confirmations = timing.confirmations if possible_confirmers > timing.confirmations else 0
            min_s = timing.suspicion_mult * config.spread(len(local.roster) + 1) * timing.probe_interval_s
            lone_s = min_s
        else:
            confirmations = min(timing.confirmations, possible_confirmers)
            usual_min_s = max(timing.suspicion_floor_s, 3 * self._prober.base_timeout_s(peer))
            min_s = min(max(usual_min_s, MAX_FLOOR_S), usual_min_s * 4**peer.false_deaths)
            # With two sites nobody can confirm, so the timeout lies half way between the shortest and the longest.
            lone_s = min_s * (1 + timing.suspicion_spread) / 2
        max_s = min_s * timing.suspicion_spread
        return Suspicion(now, accuser=accuser, wanted=confirmations, min_s=min_s, max_s=max_s, lone_s=lone_s)

    def _probe_suspect(self, peer: MemberState, now: float) -> None:
        """Start the probe and the reminders that `suspect` has put off in a large mesh."""
        if peer.state == SUSPECT and not self._local.has_stopped:
            if peer.probe is None:
                self._prober.probe(peer, now)
            self._remind_at(peer, now + self._local.timing.buddy_s)

    def _remind_at(self, peer: MemberState, when_s: float) -> None:
        peer.buddy_timer = self._local.timers.at(when_s, partial(self._remind_suspect, peer))

    def _remind_suspect(self, peer: MemberState, now: float) -> None:
        """Keep pinging a suspect with the suspicion attached, so that it can refute (Lifeguard's buddy system)."""
        local = self._local
        suspicion = peer.suspicion
        if peer.state == SUSPECT and suspicion is not None and not local.has_stopped:
            self._prober.ping(peer.address, peer.site, now, "plain")
            local.network.send(peer.address, Rumour(peer.claim(local.site)))
            self._flooder.start(peer.claim(), now)
            # The longer the wait, the rarer the pings.
            gap_s = max(local.timing.buddy_s, (now - suspicion.started_s) / 8)
            self._remind_at(peer, now + gap_s)

    def confirm(self, peer: MemberState, accuser: str, now: float, *, announce: bool = True) -> None:
        """Add an accuser, which may be this site, and shorten the suspect's timeout.

        If `announce` is set, the accusation is gossiped, but only once. That includes an earlier accusation of ours
        that we kept to ourselves for lack of a witness.
        """
        suspicion = peer.suspicion
        if suspicion is None:
            return
        is_own_accusation = accuser == self._local.site
        is_new = suspicion.confirm(accuser)
        was_withheld = is_own_accusation and not suspicion.is_announced and accuser in suspicion.accusers
        if announce and (is_new or was_withheld):
            suspicion.is_announced |= is_own_accusation
            self._local.gossip(peer.claim(accuser))
        if is_new:
            self._set_timer(peer, suspicion, now)

    def _set_timer(self, peer: MemberState, suspicion: Suspicion, now: float) -> None:
        if suspicion.timer is not None:
            suspicion.timer.cancel()
        due_s = max(now, suspicion.deadline_s)
        suspicion.timer = self._local.timers.at(due_s, partial(self._on_timeout, peer, suspicion), postponable=True)

    def _on_timeout(self, peer: MemberState, suspicion: Suspicion, now: float) -> None:
        """Handle an expired suspicion timeout: declare the suspect dead, or probe again if the evidence is too weak."""
        local = self._local
        if peer.suspicion is not suspicion or peer.state != SUSPECT:
            return
        if local.mimics_memberlist or (suspicion.own_probe_failed and not self._may_be_our_fault(peer, suspicion, now)):
            self._declare_dead(peer, now)
            return
        if peer.probe is None:
            self._prober.probe(peer, now)
        overdue_s = now - suspicion.deadline_s
        wait_s = max(self._prober.probe_timeout_s(peer) / 2, overdue_s / 4)
        suspicion.timer = local.timers.at(now + wait_s, partial(self._on_timeout, peer, suspicion), postponable=True)

    def _may_be_our_fault(self, peer: MemberState, suspicion: Suspicion, now: float) -> bool:
        """Whether our own poor connectivity may explain the suspect's silence."""
        is_reliable = suspicion.witnessed and not self._local.has_poor_connectivity
        if is_reliable or len(self._local.roster.live()) < MIN_MEMBERS_FOR_DOUBT:
            return False
        silent_s = now - max(peer.alive_s, suspicion.started_s)
        required_s = ALONE_S if now - self._local.received_s > ALONE_S / 3 else DOUBT_S
        return silent_s < required_s and len(suspicion.declared_dead_by) < CONVINCING_VERDICTS
