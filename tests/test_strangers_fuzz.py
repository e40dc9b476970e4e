"""Each place where a peer or a client reads bytes of somebody who has proved nothing yet: spoilt ones are refused.

HTTP is in `test_http.py`. Some hundred inputs for each by default; `ISTHMUS_FUZZ=1000000 python -m pytest
tests/test_strangers_fuzz.py` tries a million for each.
"""

import random

import pytest
from google.protobuf.message import DecodeError

from mesh.common.codec import encode
from mesh.daemon.trust.account import LocalPeers
from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.guard import Guard
from mesh.errors import MeshError
from mesh.gossip.protocol.sealing import Malformed
from mesh.identity import invitation
from mesh.identity.authority.authority import Authority
from mesh.identity.certificate import claimed, make_csr
from mesh.identity.invitation import Invitation
from mesh.identity.packing import from_text, to_text
from mesh.identity.site import Joiner
from mesh.identity.users import access
from mesh.identity.users.access import Access, peer_proof, user_proof
from mesh.rpc.credentials import AUTHORIZATION
from mesh.wire import limits
from mesh.wire.v1.identity_pb2 import Packet
from tests.support.fuzzing import refuses, rounds
from transport import AddressError, FrameError
from transport.tcp.preface import Preface, endpoint, question, read_preface
from transport.wire.handshake import answer_hello, read_hello, read_welcome, write_hello

NOW = 1_800_000_000.0
HERE, THERE = "127.0.0.1:7700", "127.0.0.1:7701"


class World:
    """A cluster of the sites "oslo", which is attacked, and "lima", whose good bytes are spoilt."""

    def __init__(self, folder):
        self.oslo = Authority.create_cluster(folder / "oslo", "acme", "oslo", NOW)
        self.authority = Authority.load(folder / "oslo")
        self.invitation = self.authority.invite(NOW, [HERE])
        joining = Joiner(folder / "lima", Invitation.parse(self.invitation), "lima")
        self.lima = joining.finish(self.authority.redeem(joining.request, NOW), NOW)
        self.lima.directory.learn(self.oslo.certificate.der, NOW)
        self.oslo.directory.learn(self.lima.certificate.der, NOW)
        self.guard = Guard(Cluster(self.oslo, None, wall=lambda: NOW).authenticate)

    def admitted(self, text):
        """Whether an `authorization` lets in anybody but "lima", who made the good one."""
        return self.guard.caller(((AUTHORIZATION, text),)).name != "lima"


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    return World(tmp_path_factory.mktemp("world"))


def datagram(world):
    """Of gossip, from a network where somebody reads along."""
    chance = random.Random(2)
    ours = world.oslo.sealer(lambda: NOW + 200 * chance.random())  # so that answers are not always too many
    theirs = world.lima.sealer(lambda: NOW)
    sealed = theirs.seal(bytes(200), address=HERE, site="oslo", now=0.0)
    assert ours.open(sealed, source=THERE, now=0.0).site == "lima"
    hello = world.lima.sealer(lambda: NOW).seal(b"", address=THERE, site="nobody", now=0.0)
    sent = ours.seal(bytes(9), address=THERE, site="lima", now=0.0)
    who = theirs.open(sent[:5] + bytes(8) + sent[13:], source=HERE, now=0.0).reply

    def decode(data):
        try:
            opened = ours.open(data, source=f"10.0.{len(data) % 200}.{data[-1] if data else 0}:1", now=0.0)
        except Malformed as refused:
            assert refused.reply is None or len(refused.reply) <= len(data)
            raise
        assert opened.reply is None or len(opened.reply) <= len(data)
        return opened.site

    return decode, [sealed, hello, who], Malformed


def account_datagram(world):
    """Of gossip between peers without an identity, from another user of the machine."""
    ours, theirs = (LocalPeers(bytes(32), site, (at,), clock=lambda: 1e3) for site, at in (("a", HERE), ("b", THERE)))
    good = theirs.sealer.seal(bytes(200), address=HERE, site="a", now=0.0)
    return lambda data: ours.sealer.open(data, source=THERE, now=0.0), [good], Malformed


def account_proof(world):
    """Of a call, where the peer has no identity."""
    ours, theirs = (LocalPeers(bytes(32), site, (at,), clock=lambda: 1e3) for site, at in (("a", HERE), ("b", THERE)))
    good = theirs.credentials(HERE).proof().encode()
    return lambda data: ours.authenticate(data.decode("latin-1")), [good], MeshError


def call_proof(world):
    """The text that comes with a call."""
    mark = world.oslo.certificate.fingerprint
    site = peer_proof(world.lima.assertion(mark, NOW))
    token = world.authority.create_token("lima", "submit", NOW)
    user = user_proof(token.holder().prove(mark, NOW))
    behind = user_proof(token.holder().prove(world.lima.certificate.fingerprint, NOW))
    samples = [site.encode(), user.encode(), f"{site} {behind}".encode()]
    return lambda data: world.admitted(data.decode("latin-1")), samples, MeshError


def site_proof(world):
    """What that text holds of a site."""
    good = world.lima.assertion(world.oslo.certificate.fingerprint, NOW)
    return lambda data: world.admitted(peer_proof(data)), [good], MeshError


def users_proof(world):
    """What that text holds of a user."""
    token = world.authority.create_token("lima", "submit", NOW)
    good = token.holder().prove(world.oslo.certificate.fingerprint, NOW)
    return lambda data: world.admitted(user_proof(data)), [good], MeshError


def request(world):
    """The only one that is read without a proof, as gRPC hands it over."""

    def decode(data):
        limits.check_fields(data, Packet.DESCRIPTOR)
        Packet.FromString(data)

    return decode, [Packet(data=bytes(300)).SerializeToString()], (MeshError, DecodeError)


def enrolment(world):
    """What is in that request, from somebody who knows an invitation but not its secret."""
    known = Invitation.parse(world.authority.invite(NOW, [HERE]))
    good = encode([known.id, make_csr(world.lima.key, "rome"), bytes(32)])
    return lambda data: world.authority.redeem(data, NOW), [good], MeshError


def certificate(world):
    """What a client is shown by whoever answers at an address."""

    def decode(data):
        claimed(data)
        return world.oslo.anchor.member(data, NOW).fingerprint != world.lima.certificate.fingerprint

    return decode, [world.lima.certificate.der, world.oslo.anchor.der], MeshError


def pasted(world):
    """An invitation or a token, from whoever hands one out."""
    token = world.authority.create_token("ada", "submit", NOW).text
    samples = [from_text(invitation.PREFIX, world.invitation, "", 4096), from_text(access.PREFIX, token, "", 4096)]

    def decode(data):
        for prefix, read in ((invitation.PREFIX, Invitation.parse), (access.PREFIX, Access.parse)):
            try:
                read(to_text(prefix, data))
            except MeshError as error:
                assert "\n" not in str(error)

    return decode, samples, ()


def preface(world):
    """How a connection to a worker begins."""
    cookie = bytes(range(16))
    good = b"ISTHMUS2" + cookie
    return (
        lambda data: isinstance(read_preface(data, cookie), Preface) and not data.startswith(good),
        [good + bytes(17), question()],
        FrameError,
    )


def address(world):
    """Of a worker, as another site tells it."""
    good = b"tcp1" + bytes(16) + (7700).to_bytes(2) + b"192.0.2.1"

    def decode(data):
        host, port, cookie = endpoint(data)
        assert host.isascii() and 0 < port < 1 << 16 and len(cookie) == 16

    return decode, [good], AddressError


def hello(world):
    """How a channel begins, at who accepts it."""
    key, ours = bytes(32), bytes(range(32))
    good = write_hello(b"job/1", key, ours)
    return lambda data: answer_hello(read_hello(memoryview(data)), key, ours), [good], FrameError


def welcome(world):
    """The same at who connects."""
    key, ours = bytes(32), bytes(range(32))
    said = write_hello(b"job/1", key, ours)
    good, _ = answer_hello(read_hello(memoryview(said)), key, ours[::-1])
    return lambda data: read_welcome(memoryview(data), said, key, ours), [good], FrameError


DECODERS = [
    datagram, account_datagram, account_proof, call_proof, site_proof, users_proof, request, enrolment, certificate,
    pasted, preface, address, hello, welcome,
]  # fmt: skip


@pytest.mark.filterwarnings("ignore")  # which are errors here, and would hide what comes behind them in a peer
@pytest.mark.parametrize("make", DECODERS, ids=lambda make: make.__name__)
def test_what_a_stranger_sends_is_refused(make, world, monkeypatch):
    monkeypatch.setattr(limits, "_SMALL_BYTES", 0)  # fields are counted in small requests too
    refuses(*make(world), rounds(500))
