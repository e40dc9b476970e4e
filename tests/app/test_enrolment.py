"""What a site asks of others before it starts, over real TLS."""

import json
import shutil
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import trio

from mesh.app.enrolment import ask_member, enrol
from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.guard import Guard
from mesh.daemon.trust.opening import open_cluster
from mesh.daemon.trust.reissue import reissued
from mesh.errors import IdentityError, PeerUnreachable
from mesh.identity.authority.authority import Authority
from mesh.identity.authority.takeover import read_backup, restore
from mesh.identity.errors import ForeignCluster
from mesh.identity.invitation import Invitation
from mesh.identity.site import Joiner, SiteIdentity
from mesh.rpc.diagnosis import look
from mesh.wire.v1 import identity_pb2, identity_pb2_grpc, peer_pb2_grpc
from tests.support.serving import serving

NOW = time.time()
pytestmark = pytest.mark.usefixtures("present")


def load(data_dir):
    return SiteIdentity.load(data_dir, NOW)


class Member(identity_pb2_grpc.IdentityServicer, peer_pb2_grpc.PeerServicer):
    """The calls in question, answered as `mesh.app` does."""

    def __init__(self, cluster, guard):
        self.cluster, self.guard = cluster, guard

    async def Enrol(self, request, context):
        return identity_pb2.Packet(data=self.cluster.authority.redeem(request.data, NOW))

    async def Reissue(self, request, context):
        return identity_pb2.Packet(data=self.cluster.authority.readmit(request.data, NOW))

    async def Keys(self, request, context):
        caller = self.guard.caller(context.invocation_metadata())
        known = self.cluster.identity.directory.site(caller.name)
        return identity_pb2.Packet(data=self.cluster.identity.handover(known.der, NOW))


def serve(data_dir, authority=None):
    return serve_as(Cluster(load(data_dir), authority))


def serve_as(cluster):
    guard = Guard(cluster.authenticate)
    member = Member(cluster, guard)
    services = [
        (identity_pb2_grpc.add_IdentityServicer_to_server, member),
        (peer_pb2_grpc.add_PeerServicer_to_server, member),
    ]
    return serving(*services, guard=guard, credentials=cluster.server_credentials)


@pytest.fixture(name="ams")
def _ams(tmp_path):
    """The first site of a cluster, its address, and a function that serves others."""
    Authority.create_cluster(tmp_path / "ams", "demo", "ams", NOW)
    authority = Authority.load(tmp_path / "ams")
    with ExitStack() as servers:
        address = servers.enter_context(serve(tmp_path / "ams", authority))
        yield authority, address, lambda data_dir: servers.enter_context(serve(data_dir))


def test_a_restored_authority_catches_up_with_a_member(ams, tmp_path):
    authority, address, also = ams
    shutil.copytree(tmp_path / "ams" / "authority", tmp_path / "backup")
    enrol(tmp_path / "fra", "fra", authority.invite(NOW, [address]))
    authority.rotate(NOW)
    fra = load(tmp_path / "fra")
    fra.take(authority.handover(fra.certificate.der, NOW), NOW)
    member = also(tmp_path / "fra")
    places = ["127.0.0.1:1", member]
    files = read_backup(tmp_path / "backup")
    site = restore(tmp_path / "new", files, site=None, now=NOW, ask=lambda identity: ask_member(identity, places))
    assert site.document.version > authority.document.version and {*fra.keyring.keys} < {*site.keyring.keys}


def test_a_member_that_keeps_the_gossip_keys_from_us_is_named_once_for_each_reason(ams, tmp_path, caplog):
    reasons = iter(["fra was revoked", "fra was revoked", "busy"])

    class Declining:
        async def keys(self, version):
            raise IdentityError(next(reasons))

    cluster = Cluster(load(tmp_path / "ams"), None)
    for _ in range(3):
        trio.run(cluster._fetch, ["nyc"], None, lambda site: Declining())
    assert [record.getMessage().partition(": ")[2] for record in caplog.records] == ["fra was revoked", "busy"]


def test_who_is_not_of_the_cluster_or_not_there_is_named(ams, tmp_path):
    authority, address, _ = ams
    other = Authority.create_cluster(tmp_path / "osl", "other", "osl", NOW)
    with pytest.raises(ForeignCluster, match=r"ams belongs to another cluster, demo\.\w{8} and not other"):
        ask_member(other, [address])
    token = Authority.load(tmp_path / "osl").invite(NOW, [address])
    with pytest.raises(ForeignCluster, match=r"ams belongs to another cluster, demo\.\w{8} and not other"):
        enrol(tmp_path / "rom", "rom", token)
    with pytest.raises(PeerUnreachable, match=r"cannot resolve ams\.example\.invalid"):
        enrol(tmp_path / "rom2", "rom", authority.invite(NOW, ["ams.example.invalid:7700"]))


def made_days_ago(folder, days):
    """Makes a cluster of ams and fra, and returns its authority."""
    then = NOW - days * 86400
    Authority.create_cluster(folder / "ams", "demo", "ams", then)
    authority = Authority.load(folder / "ams")
    joiner = Joiner(folder / "fra", Invitation.parse(authority.invite(then, ["127.0.0.1:1"])), "fra")
    joiner.finish(authority.redeem(joiner.request, then), then)
    return authority


def test_new_connections_get_the_renewed_certificate(tmp_path):
    authority = made_days_ago(tmp_path, 300)
    ams = load(tmp_path / "ams")
    with serve_as(Cluster(ams, authority)) as address:
        former = look(address).certificate
        ams.renewed(authority.reissue(ams.csr(), NOW), NOW)
        assert look(address).certificate == ams.certificate.der != former


@pytest.mark.parametrize("is_revoked", [False, True])
def test_sites_that_were_off_for_a_year_renew_as_they_start_unless_revoked(tmp_path, is_revoked):
    authority = made_days_ago(tmp_path, 370)
    with serve_as(open_cluster(tmp_path / "ams", "ams")) as address, ExitStack() as outcome:
        if is_revoked:
            authority.revoke("fra", NOW)
            outcome.enter_context(pytest.raises(IdentityError, match=r"was revoked.*join with a new invitation"))
        open_cluster(tmp_path / "fra", "fra", reissue=lambda own: reissued(own, [], [address]))
        assert not load(tmp_path / "fra").certificate.wants_renewal(NOW)


def test_an_authority_that_started_with_a_clock_years_ahead_starts_again_with_the_right_one(tmp_path):
    made_days_ago(tmp_path, 1)
    open_cluster(tmp_path / "ams", "ams", wall=lambda: NOW + 1e8)
    open_cluster(tmp_path / "ams", "ams", wall=lambda: NOW).identity.certificate.check_time(NOW)


async def test_a_member_renews_soon_after_the_authority_appears(tmp_path, autojump_clock):
    authority = made_days_ago(tmp_path, 300)
    fra, began = open_cluster(tmp_path / "fra", "fra"), trio.current_time()

    async def renew(csr):
        return authority.reissue(csr, NOW)

    def entries(key):
        return {"ams": {"authority": True}} if trio.current_time() > began + 5 else {}

    gossip = SimpleNamespace(entries=entries, publish=lambda key, value: None)
    with trio.move_on_after(10):
        await fra._renew(gossip, lambda site: SimpleNamespace(renew=renew))
    assert not fra.identity.certificate.wants_renewal(NOW)


@pytest.mark.parametrize("name", ["ring", "document", "authority.pem"])
def test_an_empty_file_of_an_identity_is_named_with_a_remedy_that_works(tmp_path, name):
    made_days_ago(tmp_path, 1)
    (path := tmp_path / "fra" / "identity" / name).write_bytes(b"")
    with pytest.raises(IdentityError, match=f"{name} is damaged.*from another member"):
        load(tmp_path / "fra")
    shutil.copy(tmp_path / "ams" / "identity" / name, path)
    assert load(tmp_path / "fra").site == "fra"


@pytest.mark.parametrize(("upgraded_days_ago", "stays_out"), [(1, True), (10, False)])
def test_a_site_that_had_expired_before_the_upgrade_stays_out(tmp_path, upgraded_days_ago, stays_out):
    authority = made_days_ago(tmp_path, 370)
    register = authority.register()
    del register["readmits_since_s"]
    authority.files.write("register.json", json.dumps(register).encode())
    open_cluster(tmp_path / "ams", "ams", wall=lambda: NOW - upgraded_days_ago * 86400)
    with pytest.raises(IdentityError, match="ask for an invitation") if stays_out else ExitStack():
        open_cluster(tmp_path / "ams", "ams").authority.readmit(SiteIdentity.load(tmp_path / "fra", None).csr(), NOW)


def test_a_member_takes_over_after_a_year_off_and_readmits_sites_that_the_backup_lacks(tmp_path):
    authority, then = made_days_ago(tmp_path, 370), NOW - 369 * 86400
    backup, joined = read_backup(authority.folder), {}
    for site in ("nyc", "osl"):
        joiner = Joiner(tmp_path / site, Invitation.parse(authority.invite(then, ["127.0.0.1:1"])), site)
        joined[site] = joiner.finish(authority.redeem(joiner.request, then), then)
    joined["nyc"].directory.learn(joined["osl"].certificate.der, then)
    joined["nyc"].save_directory()
    restore(tmp_path / "nyc", backup, site="nyc", now=NOW, alone=True)
    with serve_as(open_cluster(tmp_path / "nyc", "nyc")) as address:
        for site in ("fra", "osl"):
            open_cluster(tmp_path / site, site, reissue=lambda own: reissued(own, [], [address]))
            assert not load(tmp_path / site).certificate.wants_renewal(NOW)
