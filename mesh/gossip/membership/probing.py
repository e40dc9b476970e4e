"""Probes members: direct pings, indirect probes through helpers, and pings over streams (SWIM, section 3.1).

Every tick one member is pinged. If it does not answer within the timeout of that pair, three other members (helpers)
ping it too, and it gets a second direct ping and one over a stream. If only the direct path fails, the member is alive
and the path is broken (`Reach`); the path is retried with back-off. If paths work in one direction only, an ack may
return by another route. So a member that a helper pings also answers the original sender, and a member that sent
anything meanwhile does not count as unresponsive.

A healthy helper sends a nack when the target does not answer it either, and is then a witness. If no helper responds at
all, six others are asked. If they are silent too, the probe has failed without a witness, and the fault is most likely
ours.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Literal, NamedTuple

from mesh.gossip.membership.own import Own
from mesh.gossip.membership.probe_order import ProbeOrder
from mesh.gossip.protocol.members import SUSPECT, MemberState, Probe
from mesh.gossip.protocol.messages import Ack, Nack, Ping, PingRequest, Rumour, Sender
from mesh.gossip.protocol.timers import Timer

#: The maximum number of pings awaiting an ack, and how long each is kept: longer than the slowest usable RTT.
MAX_PENDING = 4096
PENDING_S = 10.0
#: Beyond this many other members, the time between two probes grows with the square root of their number.
CROWD = 16
#: How many helpers that reached a target are remembered. One of the three used is always random.
MAX_GUIDES = 2
#: The maximum number of concurrent indirect probes for other members, so a helper cannot be used to flood a target.
MAX_RELAYS = 64

Why = Literal["probe", "helper", "plain", "seed", "relay", "contest", "farewell", "stream"]


class PendingProbe(NamedTuple):
    """A ping that awaits its ack: the destination, the time sent, and the purpose (`why`)."""

    site: str
    address: str
    sent_s: float
    why: Why
    probe: Probe | None = None
    relay: tuple[str, int] | None = None
    claimant: str | None = None


class Prober:
    """SWIM's failure detector: sends direct and indirect pings, and reports the results through callbacks."""

    def __init__(
        self,
        own: Own,
        *,
        alive: Callable[[MemberState, float], None],
        silent: Callable[[MemberState, bool, float], None],
        answered: Callable[[PendingProbe, Sender, float], None],
        proven: Callable[[str, int, bytes], bool],
        reaches: Callable[[str, str], bool | None],
        estimate_s: Callable[[str], float | None],
    ) -> None:
        """Take the callbacks.

        - `alive(peer, now)`: a probe succeeded.
        - `silent(peer, witnessed, now)`: a probe failed, indirect pings included.
        - `answered(pending, sender, now)`: a ping was acknowledged; for pings to seeds, on leaving, and the like.
        - `proven(site, seq, proof)`: verifies the target's signature on an ack that a helper forwarded.
        - `reaches(helper, target)`: whether the helper has published that it reaches the target; None if unknown.
        - `estimate_s(site)`: estimates an unmeasured RTT.
        """
        self._own = own
        self._alive = alive
        self._silent = silent
        self._answered = answered
        self._proven = proven
        self._reaches = reaches
        self._estimate_s = estimate_s
        self.turns = ProbeOrder(own)
        self._running: Probe | None = None
        self._next_tick: Timer | None = None
        self._is_resting = False
        self._relays = 0
        self._waiting: dict[int, PendingProbe] = {}
        self._seq = own.rng.getrandbits(32)

    # ---------------------------------------------------------------- scheduling

    def schedule_probes(self, now: float) -> None:
        """Start the periodic probes, after a random delay."""
        self._own.timers.at(now + self._own.t.probe_interval_s * self._own.rng.random(), self._tick)

    def rest(self, is_resting: bool, now: float) -> None:
        """Probe less often, or at the full rate again, beginning now."""
        if self._is_resting and not is_resting and self._next_tick is not None:
            self._next_tick.cancel()
            self._next_tick = self._own.timers.at(now, self._tick)
        self._is_resting = is_resting

    def interval_s(self) -> float:
        """Return the seconds between two of our probes, before scaling by local health."""
        t, others = self._own.t, max(1, len(self._own.roster.live()))
        min_s = max(t.probe_floor_s, min(t.probe_crowd_s, t.probe_floor_s * math.sqrt(others / CROWD)))
        return max(min_s, t.probe_interval_s / others)

    def _tick(self, now: float) -> None:
        own = self._own
        if own.quiet:
            return
        if own.t.fixed:
            own.timers.at(now + own.t.probe_interval_s, self._tick)
            if self._running is not None:
                return  # memberlist's prober does one thing at a time
        else:
            factor = own.t.rest_factor if self._is_resting else 1 + own.health
            self._next_tick = own.timers.at(now + own.jitter(self.interval_s()) * factor, self._tick)
        target = self.turns.next()
        if target is not None and target.probe is None:
            self.probe(target, now)
            self._running = target.probe

    # ---------------------------------------------------------------- one ping

    def probe_timeout_s(self, peer: MemberState) -> float:
        """Return the seconds to wait for a direct ack from `peer`, from its RTT and our Lifeguard health score."""
        return self.path_s(peer) * (1 if self._own.t.fixed else 1 + self._own.health)

    def path_s(self, peer: MemberState) -> float:
        """Return the timeout of a direct ping to `peer` from the measured RTT, before scaling by local health."""
        t = self._own.t
        if t.fixed:
            return t.direct_default_s
        floor_s, default_s, ceiling_s = t.direct_floor_s, t.direct_default_s, t.direct_ceiling_s
        estimate_s = None if peer.rtt.measured else self._estimate_s(peer.site)
        return peer.rtt.timeout_s(floor_s=floor_s, default_s=default_s, ceiling_s=ceiling_s, estimate_s=estimate_s)

    def _quick_s(self, helper: MemberState) -> float:
        """Return the seconds in which a healthy member should answer a request for an indirect probe.

        It uses the minimum RTT, so that a slow member delays nothing.
        """
        summary = helper.rtt.summary()
        usual_s = self.path_s(helper)
        return usual_s if summary is None else min(usual_s, 1.5 * summary.min_s + 0.1)

    def ping(
        self,
        address: str,
        site: str,
        now: float,
        why: Why,
        *,
        probe: Probe | None = None,
        relay: tuple[str, int] | None = None,
        claimant: str | None = None,
        asker: tuple[str, int] = ("", 0),
    ) -> int:
        """Ping `site` (empty: any site) at `address`. Returns the sequence number."""
        seq = self._expect(PendingProbe(site, address, now, why, probe, relay, claimant))
        self._own.send(address, Ping(seq, site, *asker))
        peer = self._own.roster.get(site)
        if peer is not None and peer.address == address:
            peer.reach.sent += 1
        return seq

    def _expect(self, waiting: PendingProbe) -> int:
        while self._waiting:
            oldest = next(iter(self._waiting))
            if len(self._waiting) < MAX_PENDING and waiting.sent_s - self._waiting[oldest].sent_s < PENDING_S:
                break
            del self._waiting[oldest]
        self._seq = (self._seq + 1) % 2**32
        self._waiting[self._seq] = waiting
        return self._seq

    def ack(self, sender: Sender, message: Ack, now: float) -> float | None:
        """Handle an ack, direct or through a helper. Returns the RTT in seconds for a direct ack, otherwise None."""
        seq = message.seq
        waiting = self._waiting.get(seq)
        if waiting is None or (waiting.site not in ("", sender.site) and not _for_helper(waiting, sender)):
            return None
        if not _for_helper(waiting, sender) and not self._vouched(waiting, message):
            self.nack(sender, seq)  # without the target's signature, the ack shows only that the helper is alive
            return None
        rtt_s = None
        del self._waiting[seq]
        peer = self._own.roster.get(sender.site)
        direct = waiting.why not in ("helper", "stream")
        if peer is not None and direct and peer.address == sender.address:
            rtt_s = now - waiting.sent_s
            peer.rtt.answered(rtt_s)
            peer.reach.came_back(now)
            if peer.recheck is not None:
                peer.recheck.cancel()
                peer.recheck = None
        if waiting.why == "helper":
            self._own.helped(True)
        if waiting.probe is not None:
            self._succeeded(waiting, sender, direct, now)
        if waiting.relay is not None:
            self._own.send(waiting.relay[0], Ack(waiting.relay[1], proof=message.proof))
        self._answered(waiting, sender, now)
        return rtt_s

    def _vouched(self, waiting: PendingProbe, message: Ack) -> bool:
        """Whether an ack is acceptable: one forwarded in an indirect probe needs the probed site's signature."""
        if waiting.why != "helper" or waiting.probe is None:
            return True
        return self._proven(waiting.probe.site, message.seq, message.proof)

    def nack(self, sender: Sender, seq: int) -> None:
        """Record that a member asked for an indirect probe could not reach the target either, so it is a witness."""
        waiting = self._waiting.get(seq)
        probe = waiting.probe if waiting is not None and waiting.site == sender.site else None
        if probe is not None and sender.site in probe.helpers and sender.site not in probe.nacked:
            self._own.helped(True)
            probe.nacked.add(sender.site)

    def relay(self, asker: str, source: str, request: PingRequest, now: float) -> None:
        """Ping a target on behalf of `asker`. Forward the ack, or send a nack before the asker's timeout."""
        if self._relays >= MAX_RELAYS:
            return
        self._relays += 1
        # memberlist's helpers do not name the original sender.
        named = ("", 0) if self._own.t.fixed else (asker, request.seq)
        seq = self.ping(request.address, request.target, now, "relay", relay=(source, request.seq), asker=named)
        known = self._own.roster.get(request.target)
        if known is not None and known.state == SUSPECT:
            self._own.send(request.address, Rumour(known.claim(self._own.site)))

        def give_up(_: float) -> None:
            self._relays -= 1
            if seq in self._waiting:
                self._own.send(source, Nack(request.seq))

        self._own.timers.at(now + self._own.t.nack_share * request.budget_ms / 1000, give_up)

    # ---------------------------------------------------------------- one probe

    def probe(self, peer: MemberState, now: float) -> None:
        """Start a SWIM probe of `peer`: a direct ping now, and indirect pings if no ack arrives in time."""
        own = self._own
        probe = peer.probe = Probe(peer.site, now)
        self.ping(peer.address, peer.site, now, "probe", probe=probe)
        if peer.state == SUSPECT:  # the ping carries the suspicion (Lifeguard's buddy system, section IV-C)
            own.send(peer.address, Rumour(peer.claim(own.site)))
        # Do not wait for a path that is known to be broken.
        wait_s = 0.0 if peer.reach.broken and not own.t.fixed else self.probe_timeout_s(peer)
        probe.timer = own.timers.at(now + wait_s, lambda then: self._ask_helpers(peer, probe, then), postponable=True)

    def drop(self, peer: MemberState) -> None:
        """Cancel the probe of `peer` that is in progress, if any."""
        if peer.probe is not None and peer.probe.timer is not None:
            peer.probe.timer.cancel()
        if peer.probe is self._running:
            self._running = None
        peer.probe = None

    def _ask_helpers(self, peer: MemberState, probe: Probe, now: float) -> None:
        """Ask three members to ping the probe's target for us (an indirect probe), or twice as many on the retry."""
        own, t = self._own, self._own.t
        peer.rtt.lost()
        peer.reach.missed(now)
        wait_s = budget_s = self.probe_timeout_s(peer)
        for helper in self._helpers(peer, probe):
            if not t.fixed:  # the helper's path to the target is at most as long as both of our paths together
                quick_s = self._quick_s(helper)
                budget_s = self.probe_timeout_s(peer) + quick_s
                wait_s = max(wait_s, budget_s + quick_s)
            seq = self._expect(PendingProbe(helper.site, helper.address, now, "helper", probe))
            own.send(helper.address, PingRequest(seq, peer.site, peer.address, max(1, int(budget_s * 1000))))
            probe.helpers.append(helper.site)
        seq = self._expect(PendingProbe(peer.site, peer.address, now, "stream", probe))
        if not own.ask(peer.address, peer.site, [Ping(seq, peer.site)]):
            del self._waiting[seq]
        if t.fixed:
            wait_s = max(0.0, probe.started_s + t.probe_interval_s * (1 + own.health) - now)
        else:
            self.ping(peer.address, peer.site, now, "probe", probe=probe)
        probe.timer = own.timers.at(now + wait_s, lambda then: self._failed(peer, probe, then), postponable=True)

    def _helpers(self, peer: MemberState, probe: Probe) -> list[MemberState]:
        """Choose members to probe `peer` indirectly: ones that reached it or publish a link to it, and a random one."""
        own = self._own
        wanted = own.t.helpers
        if own.t.fixed:
            return own.roster.sample(own.rng, wanted, peer.site)
        sampled = own.roster.sample(own.rng, 3 * wanted, peer.site)
        if probe.again:  # helpers not asked yet come first
            return sorted(sampled, key=lambda other: other.site in probe.helpers)[: 2 * wanted]
        chosen = [own.roster.peers[site] for site in peer.guides if own.roster.is_alive(site)][: max(0, wanted - 1)]
        rank = {True: 0, None: 1, False: 2}
        rest = [other for other in sampled if other not in chosen]
        rest.sort(key=lambda other: (other.reach.broken, rank[self._reaches(other.site, peer.site)]))
        return chosen + rest[: wanted - len(chosen)]

    def _succeeded(self, waiting: PendingProbe, sender: Sender, direct: bool, now: float) -> None:
        probe = waiting.probe
        assert probe is not None
        peer = self._own.roster.get(probe.site)
        if peer is None or not peer.live:
            return
        if waiting.why == "helper":
            peer.guides = (waiting.site, *(site for site in peer.guides if site != waiting.site))[:MAX_GUIDES]
        if peer.probe is probe:
            self.drop(peer)
            self._own.well()
        if not direct:
            self._recheck(peer, now, 1.0)
        self._alive(peer, now)

    def _failed(self, peer: MemberState, probe: Probe, now: float) -> None:
        if peer.probe is not probe:
            return
        if not (self._own.t.fixed or probe.again or probe.nacked) and probe.helpers:
            probe.again = True
            self._ask_helpers(peer, probe, now)
            return
        self.drop(peer)
        if not self._own.t.fixed:
            peer.reach.missed(now)
            if peer.alive_s >= probe.started_s:  # it has sent us something meanwhile, although it answers no ping
                self._recheck(peer, now, 1.0)
                return
        # A healthy helper sends an ack or a nack. Silence from an unsuspected one suggests that our own path is bad.
        mute = [site for site in probe.helpers if site not in probe.nacked and self._own.roster.is_alive(site)]
        for _ in mute:
            self._own.helped(False)
        if self._own.t.fixed:
            self._own.unwell(len(mute) if probe.helpers else 1)
        elif 2 * len(mute) > len(probe.helpers):
            # One point, not one for each as in Lifeguard: a helper may be slow itself.
            self._own.unwell(1)
        # With only two sites nobody can be a witness.
        witnessed = self._own.t.fixed or bool(probe.nacked) or len(self._own.roster.live()) == 1
        self._silent(peer, witnessed, now)

    def _recheck(self, peer: MemberState, now: float, delay_s: float) -> None:
        """Keep pinging, with back-off, a live member whose direct path fails, to detect when the path recovers."""
        own = self._own
        if peer.recheck is not None or own.t.fixed:
            return

        def again(then: float) -> None:
            peer.recheck = None
            if not peer.live or own.quiet or own.roster.get(peer.site) is not peer:
                return
            if peer.reach.misses and peer.reach.answered_s < now:
                peer.reach.missed(then)
            self.ping(peer.address, peer.site, then, "plain")
            self._recheck(peer, then, min(own.t.retry_max_s, 2 * delay_s))

        peer.recheck = own.timers.at(now + own.jitter(delay_s), again)


def _for_helper(waiting: PendingProbe, sender: Sender) -> bool:
    """Whether this ack for an indirect probe came straight from the target rather than through the helper."""
    return waiting.why == "helper" and waiting.probe is not None and waiting.probe.site == sender.site
