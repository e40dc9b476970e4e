"""Attacks on gossip by malicious members ("liars") among honest sites on the virtual network, drawn from a seed.

A liar has a valid identity and runs a well-behaved peer, so that the others accept it as a member. In addition it sends
arbitrary messages with its own key, and replays datagrams that it has captured. Several liars collude.
"""

from __future__ import annotations

import random
import tempfile
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from mesh.daemon.network.view import MeshView
from mesh.gossip.config import MAX_COUNTER, MAX_STREAM_BYTES, PAGE_BYTES
from mesh.gossip.core import Event, StreamRequest
from mesh.gossip.membership.interfaces import Network
from mesh.gossip.protocol.codec import pack_message, pack_sender
from mesh.gossip.protocol.fingerprint import BUCKET_BYTES, LEAVES, NAME_BYTES, PRINT_BYTES, ROW_BYTES
from mesh.gossip.protocol.members import Claim
from mesh.gossip.protocol.messages import (
    Ack,
    Buckets,
    Digest,
    EntryPage,
    Message,
    Nack,
    NameConflict,
    Ping,
    PingRequest,
    Rumour,
    Sender,
    Summary,
    Want,
)
from mesh.gossip.protocol.proof import CLUSTER, Proofs
from simulations.members import ClusterSite, make_members
from simulations.network import GossipNode, StillWrong, VirtualNetwork
from topology.snapshot import Device

#: Sites of the mesh. The liars take the places of the last ones.
SITES = ("ams", "fra", "nyc", "sin", "syd", "sao", "tyo")
_DEVICE = {**asdict(Device("cpu0", "cpu", "any", 2**30, 2**30, {"float32": 5e10}, 1e10)), "held": []}
_DEVICES = [{**_DEVICE, "name": f"cpu{number}"} for number in range(3)]
#: What each honest site publishes of itself.
CAPABILITIES = {site: {"region": site, "devices": _DEVICES, "relays": True, "ports": ""} for site in SITES}
#: An address where no peer listens: the victim of reflected traffic.
NOWHERE = "victim:9"
#: How long until every link is measured.
SETTLED_S = 8.0
#: How long the attack lasts, and how long the honest sites have afterwards to converge.
ATTACK_S, HEALED_S = 12.0, 60.0
#: A crashed site must be declared dead within this time, whatever the liars send.
FOUND_S = 30.0
#: How often the honest sites' views of the mesh are checked, and the range that their round trips must lie in.
LOOK_S, RTT_S = 2.0, (0.055, 0.1)
#: How many captured datagrams are kept for replays.
KEPT = 2000
#: Boundary values for counter fields.
ENDS = (1, 2, 2**31, 2**32 - 1, MAX_COUNTER - 1, MAX_COUNTER)


class TappedNetwork(VirtualNetwork):
    """A simulated gossip network whose encrypted traffic the liars (malicious members) can capture."""

    def __init__(self, *, seed: int, latency: float, on_event: Callable[[float, str, Event], None]) -> None:
        super().__init__(seed=seed, latency=latency, jitter=0.3, record=False, on_event=on_event)
        self.heard: list[tuple[GossipNode, GossipNode, bytes]] = []
        self.sent = 0
        self.reflected = 0

    def note(self, source: GossipNode, target: GossipNode, data: bytes) -> None:
        """Capture a delivered datagram."""
        super().note(source, target, data)
        if source is not target and len(self.heard) < KEPT:
            self.heard.append((source, target, data))

    def send(self, source: GossipNode, target: str, data: bytes) -> None:
        """Deliver a datagram to the address `target`, as if `source` had sent it."""
        self.sent += 1
        node = self.at(target)
        if node is not None:
            self.clock.at(self.clock.now_s + self.delay_s(source, node), self._deliver, source, node, data)

    def _send(self, node: GossipNode, address: str, data: bytes, now: float) -> None:
        self.reflected += address == NOWHERE
        super()._send(node, address, data, now)


class AdversaryWorld:
    """The state of an attack: honest sites, liars, and the violations so far. `liar` is the one that acts now."""

    def __init__(self, seed: int, folder: Path, liars: int) -> None:
        self.honest = SITES[:-liars]
        self.chance = random.Random(f"{seed}/liar")
        self.wrongs: Counter[str] = Counter()
        self.ended: set[str] = set()
        self.cut = False
        self.sick: set[str] = set()
        self.net = TappedNetwork(seed=seed, latency=0.03, on_event=self._heard)
        self.liars: tuple[ClusterSite, ...] = ()
        self.members = make_members(self.net, folder, *SITES)
        self.liars = tuple(self.members[site] for site in SITES[-liars:])
        self.liar = self.liars[0]
        for member in self.members.values():
            member.start(SITES[0])
        self._proofs = {site: Proofs(member.identity.cluster, member.prover) for site, member in self.members.items()}
        self.net.run_until(self.net.agreed, 20.0)
        for site in self.honest:
            self.net.publish(site, "capabilities", CAPABILITIES[site])
        self.net.run_for(SETTLED_S)

    @property
    def node(self) -> GossipNode:
        """The gossip node of the liar (malicious member) that acts now."""
        return self.net.nodes[self.liar.site]

    def _heard(self, now: float, site: str, event: Event) -> None:
        """Count a violation if an honest site sees another as dead, left or restarted, or sees a name conflict."""
        if not {site, event.site} <= set(self.honest) - self.ended or event.site in self.sick:
            return
        if event.kind in ("dead", "left", "restarted", "conflict"):
            self.wrongs[f"{event.site} {event.kind} at {site}"] += 1

    def look(self) -> None:
        """Check that every honest site can still plan, with the true round trips between honest sites."""
        for site in self.honest:
            if site not in self.net.nodes:
                continue
            view = MeshView(site, _Gossip(self.net, self.net.nodes[site]), None, clock=self.net.clock)  # type: ignore[arg-type]
            try:
                snapshot = view.snapshot()
                view.running()
            except Exception as error:  # whatever it is, a plan would have died of it
                self.wrongs[f"{site} cannot plan ({type(error).__name__}: {error})"] += 1
                continue
            if missing := set(self.honest) - self.ended - self.sick - {each.name for each in snapshot.sites}:
                self.wrongs[f"{site} plans without {min(missing)}"] += 1
            for link in snapshot.links:
                if {link.source, link.target} <= set(self.honest) - self.ended and not RTT_S[0] < link.rtt_s < RTT_S[1]:
                    self.wrongs[f"{site} takes {link.source}-{link.target} for {link.rtt_s * 1e3:.0f} ms"] += 1

    # ---------------------------------------------------------------- what the liar has at hand

    def anybody(self) -> ClusterSite:
        """A random honest site."""
        return self.members[self.chance.choice(self.honest)]

    def claim(self, site: str) -> Claim:
        """A site's own signed claim that it is alive. Every member has received it, so a liar can reuse it."""
        node = self.net.nodes.get(site)
        incarnation = 1 if node is None else next(m.incarnation for m in node.core.members() if m.site == site)
        return self._proofs[site].sign_claim(Claim(site, self.members[site].address, "alive", incarnation))

    def tell(self, target: str, *messages: Message, source: GossipNode | None = None, **head: Any) -> None:
        """Send gossip messages to `target`, signed with the attacker's key.

        `head` falsifies fields of the attacker's claim about itself, which the datagram's header carries.
        """
        own = self._proofs[self.liar.site].sign_claim(self.claim(self.liar.site)._replace(**head))
        sender = Sender(*own[:2], own.incarnation, own.state == "left", self.chance.randbytes(PRINT_BYTES), own.proof)
        data = self.liar.codec.join(
            pack_sender(sender),
            [pack_message(message) for message in messages],
            address=target,
            site="" if source is not None else self.net.at(target).site if self.net.at(target) else "",  # type: ignore[union-attr]
            now=self.net.clock.now_s,
        )
        self.net.send(source or self.node, target, data)


class _Gossip:
    """An adapter that lets a `MeshView` read the members, entries and links of a simulated gossip node."""

    def __init__(self, net: VirtualNetwork, node: GossipNode) -> None:
        self.members = node.core.members
        self.member = node.core.member
        self.entry = node.core.entry
        self.entries = node.core.entries
        self.links = lambda: node.core.links(net.clock.now_s)


Attack = Callable[[AdversaryWorld], None]


def _accuses(world: AdversaryWorld) -> None:
    """Attack: claim that a site is suspect, dead or has left, also in others' names; often with all other liars."""
    chance, victim = world.chance, world.anybody()
    state, ahead = chance.choice(("suspect", "dead", "left")), chance.choice((0, 0, 0, 1, 1000))
    claim = world.claim(victim.site)
    for liar in world.liars if chance.random() < 0.7 else (world.liar,):
        world.liar = liar
        accuser = chance.choice(("", liar.site, liar.site, *world.honest))
        accusation = claim._replace(state=state, accuser=accuser, incarnation=claim.incarnation + ahead)
        for site in world.honest:
            world.tell(world.members[site].address, Rumour(accusation))


def _moves(world: AdversaryWorld) -> None:
    """Attack: claim that an honest site has another address."""
    claim, chance = world.claim(world.anybody().site), world.chance
    address = chance.choice((world.liar.address, NOWHERE, world.anybody().address))
    moved = claim._replace(address=address, incarnation=claim.incarnation + chance.choice((0, 1, 2**40)))
    world.tell(world.anybody().address, Rumour(moved))


def _boasts(world: AdversaryWorld) -> None:
    """Attack: publish false or impossible values for the liar's own site, under every key that others read."""
    chance = world.chance
    odd: tuple[Any, ...] = (None, -1, 0, 1e300, float("nan"), 2**63, "x" * 200, b"\xff" * 200, [], {}, [[]] * 50, True)
    key = chance.choice(("links", "coordinates", "capabilities", "load", "jobs", "held", "identity", "other"))
    sites = {site: [chance.choice(odd) for _ in range(chance.choice((0, 9)))] for site in (*SITES, "nobody")}
    near = {site: [1, 1, 0, 0, True, True, 10**12, 0, "tcp"] for site in SITES}
    fast = {"region": "ams", "devices": [{**_DEVICE, "flops": {"float32": 1e17}}], "relays": True}
    value: dict[str, Any] = chance.choice((sites, near, fast, {"devices": [odd[4]] * 3}, {"bulk": "x" * 30_000}))
    try:
        world.net.publish(world.liar.site, key, value)
    except ValueError:
        pass  # more than a site may publish


def _writes(world: AdversaryWorld) -> None:
    """Attack: forge entries of other sites, and of the authority."""
    chance = world.chance
    owner = chance.choice((*world.honest, CLUSTER))
    key = chance.choice(("capabilities", "identity", "document", "links"))
    page = EntryPage(owner, chance.choice(ENDS), key, chance.choice(ENDS), 0, 1, b"\x80", chance.randbytes(64), 16)
    world.tell(world.anybody().address, page)


def _counts(world: AdversaryWorld) -> None:
    """Attack: send boundary values as the liar's incarnation and as the counters of a digest."""
    chance, end = world.chance, world.chance.choice(ENDS)
    digest = Digest(chance.choice(SITES), end, chance.choice(ENDS), {"capabilities": end}, False)
    world.tell(world.anybody().address, digest, Ping(2**32 - 1, ""), incarnation=end)


def _greets(world: AdversaryWorld) -> None:
    """Attack: flood with greetings (gossip datagrams with an empty body) from spoofed addresses."""
    for _ in range(20):
        node = GossipNode(world.liar.site, f"x{world.chance.randrange(10_000)}:1", 0, world.node.core)
        target = world.anybody().address
        data = world.liar.codec.join(b"", [], address=node.address, site="", now=world.net.clock.now_s)
        world.net.send(node, target, data)


def _asks(world: AdversaryWorld) -> None:
    """Attack: flood with requests whose replies are long."""
    chance = world.chance
    total = chance.choice([count for count in (1, 2, 4, 8, 16, 32, 64) if LEAVES % count == 0])
    names = chance.randbytes(NAME_BYTES * 100)
    questions: tuple[Message, ...] = (
        Buckets(total, chance.randbytes(BUCKET_BYTES * total)),
        Summary(total, bytes([0]), chance.randbytes(ROW_BYTES * 40)),
        Want(names),
        Digest(chance.choice(world.honest), 1, 0, {}, False),
    )
    for _ in range(20):
        world.tell(world.anybody().address, *chance.sample(questions, 2))


def _streams(world: AdversaryWorld) -> None:
    """Attack: flood with the largest requests that gossip's TCP streams accept."""
    head = pack_sender(
        Sender(*(own := world.claim(world.liar.site))[:2], own.incarnation, False, bytes(PRINT_BYTES), own.proof)
    )
    message = pack_message(Digest(world.chance.choice(world.honest), 1, 0, {}, False))
    data = world.liar.codec.join_stream(head, [message] * min(4000, (MAX_STREAM_BYTES - 1000) // len(message)))
    for number in range(3):
        target = world.anybody()
        world.net.open_stream(world.node, StreamRequest(target.address, target.site, data, -number - 1))


def _replays(world: AdversaryWorld) -> None:
    """Attack: replay captured datagrams, to the same site or another, from the original address or the liar's."""
    chance = world.chance
    for source, target, data in chance.choices(world.net.heard, k=20):
        to = chance.choice((target.address, world.anybody().address))
        world.net.send(chance.choice((source, world.node)), to, data)


def _sends_away(world: AdversaryWorld) -> None:
    """Attack: request indirect probes of addresses without a peer, and of peers under wrong names."""
    chance = world.chance
    for _ in range(20):
        address = chance.choice((NOWHERE, world.anybody().address))
        request = PingRequest(chance.getrandbits(32), chance.choice((*world.honest, "nobody")), address, 30_000)
        world.tell(world.anybody().address, request)


def _answers(world: AdversaryWorld) -> None:
    """Attack: send unsolicited acks, nacks and name conflicts."""
    chance = world.chance
    for _ in range(10):
        seq = chance.choice((chance.getrandbits(32), chance.randrange(2000)))
        world.tell(world.anybody().address, Ack(seq), Nack(seq), NameConflict(world.liar.address))


def _floods(world: AdversaryWorld) -> None:
    """Attack: flood with pages of the liar's own entries that each look new, and do not fit together."""
    chance = world.chance
    for _ in range(20):
        place = chance.choice(ENDS), f"k{chance.randrange(100)}", chance.choice(ENDS)
        data = chance.randbytes(PAGE_BYTES)
        world.tell(
            world.anybody().address,
            EntryPage(world.liar.site, *place, chance.randrange(40), 40, data, chance.randbytes(64), 16),
        )


def _flaps(world: AdversaryWorld) -> None:
    """Attack: the liar keeps leaving and rejoining, at changing addresses."""
    claim = world.claim(world.liar.site)
    state = world.chance.choice(("alive", "left"))
    address = world.chance.choice((claim.address, NOWHERE, world.anybody().address))
    for site in world.honest:
        ahead = claim.incarnation + world.chance.randrange(3)
        world.tell(world.members[site].address, Ping(1, ""), state=state, address=address, incarnation=ahead)


def _vouches(world: AdversaryWorld) -> None:
    """Attack: answer every request for an indirect probe with an ack."""
    _helps(world, Ack)


def _denies(world: AdversaryWorld) -> None:
    """Attack: answer every request for an indirect probe with a nack, while two honest sites are cut apart."""
    if not world.cut:
        world.cut = True
        world.net.cut(*world.chance.sample(world.honest, 2))
    _helps(world, Nack)


def _clouds(world: AdversaryWorld) -> None:
    """Attack: report all honest sites as dead to one that loses most packets, and so cannot check for itself.

    At most two liars do so, because such a site believes three accusers.
    """
    sick = world.honest[0]
    world.sick = {sick}
    world.net.impair(sick, loss=0.8)
    for liar in world.liars[:2]:
        world.liar = liar
        for site in world.honest[1:]:
            world.tell(world.members[sick].address, Rumour(world.claim(site)._replace(state="dead", accuser=liar.site)))


def _helps(world: AdversaryWorld, answer: Callable[[int], Message]) -> None:
    """Patch the attackers' peers to reply to every request for an indirect probe with `answer`, without probing."""
    for liar in world.liars:
        prober = world.net.nodes[liar.site].core._swim.prober

        def relay(
            asker: str, source: str, request: PingRequest, now: float, network: Network = prober._local.network
        ) -> None:
            network.send(source, answer(request.seq))

        prober.relay = relay  # type: ignore[method-assign]


ATTACKS: dict[str, Attack] = {
    attack.__name__.lstrip("_").replace("_", "-"): attack
    for attack in (
        _accuses, _moves, _boasts, _writes, _counts, _greets, _asks, _streams, _replays, _sends_away, _answers,
        _floods, _flaps, _vouches, _denies, _clouds,
    )
}  # fmt: skip


def attack(seed: int, names: tuple[str, ...] = (), *, liars: int = 1) -> tuple[tuple[str, ...], list[str]]:
    """Run a seed's attacks with `liars` attackers. Returns the names of the attacks, and the violations found."""
    with tempfile.TemporaryDirectory(prefix="isthmus-liar-") as folder:
        world = AdversaryWorld(seed, Path(folder), liars)
        chance = world.chance
        chosen = names or tuple(sorted(chance.sample(sorted(ATTACKS), chance.randint(1, 4))))
        gap_s = chance.choice((0.02, 0.1, 0.5))
        net = world.net
        ends_s = net.clock.now_s + ATTACK_S
        lost = chance.choice((None, world.honest[-1]))

        def act() -> None:
            if net.clock.now_s < ends_s:
                world.liar = chance.choice(world.liars)
                ATTACKS[chance.choice(chosen)](world)
                net.clock.at(net.clock.now_s + gap_s, act)

        def look() -> None:
            if net.clock.now_s < ends_s:
                world.look()
                net.clock.at(net.clock.now_s + LOOK_S, look)

        act()
        look()
        net.run_for(ATTACK_S / 4)
        if lost is not None:
            world.ended.add(lost)
            net.crash(lost)
        net.run_until(lambda: net.clock.now_s >= ends_s, ATTACK_S)
        wrongs = [f"{what} {count} times" for what, count in sorted(world.wrongs.items())]
        if net.reflected > net.sent:
            wrongs.append(f"{net.reflected} datagrams to a victim for {net.sent} of the liars")
        if lost is not None:
            wrongs += _unfound(world, lost)
        net.heal()
        for liar in world.liars:
            net.crash(liar.site)
            world.ended.add(liar.site)
        try:
            net.run_until(lambda: net.agreed(gone=world.ended), HEALED_S)
            net.run_until(lambda: _true_entries(world), HEALED_S)
        except StillWrong as error:
            wrongs.append(f"after the liars had gone: {error}")
        return chosen, wrongs


def _unfound(world: AdversaryWorld, lost: str) -> list[str]:
    """Check that the liars cannot keep a crashed site alive in the honest sites' views. Returns the violations."""
    honest = [node for site, node in world.net.nodes.items() if site in set(world.honest) - world.sick]
    try:
        world.net.run_until(lambda: all(node.states().get(lost, "dead") == "dead" for node in honest), FOUND_S)
    except StillWrong:
        return [f"{lost} had ended and was held for alive after {FOUND_S:g} s"]
    return []


def _true_entries(world: AdversaryWorld) -> bool:
    """Whether every peer has the entries that the honest sites published, and no forged ones."""
    entries = {site: CAPABILITIES[site] for site in world.net.nodes}
    return all(node.core.entries("capabilities") == entries for node in world.net.nodes.values())
