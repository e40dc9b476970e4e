"""A peer that finds nobody says of each address why, once."""

import re
import socket
import time

import pytest
import trio

from mesh.daemon.network import seeds
from mesh.daemon.network.seeds import complain_while_alone, reason_of
from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.guard import Guard
from mesh.identity.authority.authority import Authority
from mesh.identity.invitation import Invitation
from mesh.identity.site import Joiner
from mesh.wire.v1 import peer_pb2, peer_pb2_grpc
from tests.support.serving import serving

NOW = time.time()
pytestmark = pytest.mark.usefixtures("present")


class AnyPeer(peer_pb2_grpc.PeerServicer):
    async def Ping(self, request, context):
        return peer_pb2.Done()


def joined(root, authority, site, off_s=0.0):
    joining = Joiner(root / site, Invitation.parse(authority.invite(NOW, ["127.0.0.1:1"])), site)
    return Cluster(joining.finish(authority.redeem(joining.request, NOW), NOW), None, wall=lambda: time.time() + off_s)


@pytest.fixture(name="world")
def _world(tmp_path):
    """`ams` of the cluster `demo` serves at an address; `fra` is a member too."""
    identity = Authority.create_cluster(tmp_path / "ams", "demo", "ams", NOW)
    authority = Authority.load(tmp_path / "ams")
    ams = Cluster(identity, authority)
    service = (peer_pb2_grpc.add_PeerServicer_to_server, AnyPeer())
    with serving(service, guard=Guard(ams.authenticate), credentials=ams.server_credentials) as address:
        yield address, authority, ams, tmp_path


def reason(seed, cluster):
    return trio.run(reason_of, seed, cluster)


def test_a_member_that_only_answers_calls_has_its_datagrams_stopped_on_the_way(world):
    address, authority, _, root = world
    said = reason(address, joined(root, authority, "fra"))
    assert "answers over TCP and not over UDP: is UDP port" in said


def test_a_seed_of_another_cluster_and_one_of_a_cluster_for_a_site_of_none_are_named(world):
    address, _, _, root = world
    other = Authority.create_cluster(root / "osl", "other", "osl", NOW)
    assert "ams belongs to another cluster, demo." in reason(address, Cluster(other, None))
    assert "is ams of cluster demo." in reason(address, None) and "`mesh invite`" in reason(address, None)


def test_a_site_that_was_revoked_is_told_so(world):
    address, authority, ams, root = world
    fra = joined(root, authority, "fra")
    authority.revoke("fra", NOW)
    ams.identity.take_document(authority.document_bytes)
    assert "fra was revoked" in reason(address, fra)


def test_a_clock_that_is_ahead_is_told_by_the_other_end(world):
    address, authority, _, root = world
    said = reason(address, joined(root, authority, "fra", 1000.0))
    assert re.search(r"the clock of fra is (999|1000) s ahead of that of ams", said)


def test_nobody_and_nowhere_are_told_apart():
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{sock.getsockname()[1]}"
        assert reason(address, None) == f"nobody answers at {address} yet"
    assert reason("ams.example.invalid:7700", None).startswith("cannot resolve ams.example.invalid")


def test_the_same_reason_is_told_once(caplog, monkeypatch):
    reasons = iter(["nobody there", "nobody there", "a stranger"])
    contacts = iter([False, False, False, True])

    async def found(seed, cluster, proxy):
        return next(reasons)

    async def in_touch(timeout_s):
        return next(contacts)

    monkeypatch.setattr(seeds, "reason_of", found)
    trio.run(complain_while_alone, in_touch, ["ams:7700"], None)
    assert [record.getMessage() for record in caplog.records] == [
        "nobody there; still trying", "a stranger; still trying",
    ]  # fmt: skip
