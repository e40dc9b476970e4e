"""Every call proves itself, and may do what its role allows; a refusal is an error of its own in the caller."""

import time
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest

from mesh.app.datadir import DataDir
from mesh.daemon.trust.announce import announced
from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.guard import OF_TASK, SERVES, CallerKind, Guard, check, user_of
from mesh.errors import ConfigError, IdentityError, NotAllowed
from mesh.identity.authority.authority import Authority
from mesh.identity.certificate import tls_name
from mesh.identity.errors import ForeignCluster
from mesh.identity.invitation import Invitation
from mesh.identity.site import Joiner, SiteIdentity
from mesh.identity.users.tokens import LOCAL, Principal
from mesh.rpc.channel import Connection
from mesh.rpc.credentials import AUTHORIZATION, Credentials, for_user
from mesh.rpc.errors import Unanswered, unreachable
from mesh.wire.v1 import identity_pb2, identity_pb2_grpc, mesh_pb2, mesh_pb2_grpc, peer_pb2, peer_pb2_grpc
from tests.support.serving import serving

#: TLS checks certificates against the real clock.
NOW = time.time()
pytestmark = pytest.mark.usefixtures("present")


class AnyMesh(mesh_pb2_grpc.MeshServicer):
    async def Status(self, request, context):
        return mesh_pb2.Document(json="{}")

    async def Submit(self, request, context):
        return mesh_pb2.JobStatus(job="j")

    async def Watch(self, request, context):
        await context.send(mesh_pb2.JobStatus(job="j"))


class AnyPeer(peer_pb2_grpc.PeerServicer):
    async def Ping(self, request, context):
        return peer_pb2.Done()


class AnyIdentity(identity_pb2_grpc.IdentityServicer):
    async def Tokens(self, request, context):
        return identity_pb2.TokenList()


for missing in ("Prepare", "Connect", "Stop", "Displace", "Release", "Events", "Gossip", "Keys"):
    setattr(AnyPeer, missing, lambda self, request, context: peer_pb2.Done())
for missing in ("Topology", "Plan", "Jobs", "Cancel", "Generate"):
    setattr(AnyMesh, missing, lambda self, request, context: mesh_pb2.Document())
AnyIdentity.__abstractmethods__ = AnyPeer.__abstractmethods__ = AnyMesh.__abstractmethods__ = frozenset()


@pytest.fixture(name="world")
def _world(tmp_path):
    """A cluster of two sites; `ams` serves."""
    wall = [NOW]
    identity = Authority.create_cluster(tmp_path / "ams", "demo", "ams", NOW)
    authority = Authority.load(tmp_path / "ams")
    ams = Cluster(identity, authority, wall=lambda: wall[0])
    guard = Guard(ams.authenticate)
    services = [
        (mesh_pb2_grpc.add_MeshServicer_to_server, AnyMesh()),
        (peer_pb2_grpc.add_PeerServicer_to_server, AnyPeer()),
        (identity_pb2_grpc.add_IdentityServicer_to_server, AnyIdentity()),
    ]
    with serving(*services, guard=guard, credentials=ams.server_credentials) as address:
        yield address, ams, guard, wall


def ask(address, credentials, service="Mesh", method="Status", request=None):
    connection = Connection(address, credentials)
    try:
        stubs = {
            "Mesh": mesh_pb2_grpc.MeshStub, "Peer": peer_pb2_grpc.PeerStub, "Identity": identity_pb2_grpc.IdentityStub,
        }  # fmt: skip
        stub = stubs[service](connection.transport)
        return connection.call(getattr(stub, method), request or mesh_pb2.StatusRequest(), method, 5.0)
    finally:
        connection.close()


def user(ams, address, role, ttl_s=60.0):
    return for_user(ams.authority.create_token("bob", role, NOW, ttl_s).text, address)


def test_a_user_with_a_token_is_served_up_to_the_role(world):
    address, ams, guard, _ = world
    assert ask(address, user(ams, address, "observe")).json == "{}"
    assert ask(address, user(ams, address, "submit"), method="Submit", request=mesh_pb2.JobSpec()).job == "j"
    with pytest.raises(NotAllowed, match="observe"):
        ask(address, user(ams, address, "observe"), method="Submit", request=mesh_pb2.JobSpec())
    assert guard.refused == {"not-allowed": 1}


@pytest.mark.parametrize(("role", "of_task"), [("observe", "observe"), ("execute", "submit"), ("administer", "submit")])
def test_a_task_may_submit_at_most(role, of_task):
    guard = Guard(lambda proof: Principal("user", "ada", proof, b"", 0))
    assert guard.caller([(AUTHORIZATION, role)]).role == role
    assert guard.caller([(AUTHORIZATION, OF_TASK + role)]).role == of_task


@pytest.mark.parametrize("role", ["observe", "submit", "administer"])
def test_of_all_methods_eleven_are_passed_on_and_to_the_same_roles(role):
    direct = Principal("user", "ada", role, b"", 0)
    behind = replace(direct, through="fra")
    passed_on = []
    for method in SERVES:
        if CallerKind.STRANGER in SERVES[method]:
            continue  # nobody is asked for a proof there
        if served(method, behind):
            assert served(method, direct)
            passed_on.append(method.rpartition("/")[2])
    looking, using = (
        ["Watch", "Describe"],
        ["Verify", "Cancel", "Generate", "Abandon", "Tokenize"] if role != "observe" else [],
    )
    updating = ["Revision", "Revise"] if role != "observe" else []
    before, after = (["Publish"], ["Give"]) if role == "administer" else ([], [])
    assert passed_on == updating + before + looking + using + after
    assert not user_of(behind, "ams").administrator
    assert user_of(direct, "ams").administrator == (role == "administer")


def served(method, caller):
    try:
        check(method, caller)
    except NotAllowed:
        return False
    return True


def test_what_peers_ask_of_each_other_is_not_for_users_whatever_their_role(world):
    address, ams, _, _ = world
    with pytest.raises(NotAllowed, match="is only for peers"):
        ask(address, user(ams, address, "administer"), "Peer", "Ping", peer_pb2.Done())


def test_a_call_without_a_proof_is_refused(world):
    address, ams, guard, _ = world
    nobody = Credentials(ams.identity.anchor.pem, lambda: "")
    with pytest.raises(IdentityError):
        ask(address, nobody)
    assert guard.refused == {"identity": 1}


def test_an_expired_and_a_withdrawn_token_are_refused(world):
    address, ams, _, wall = world
    credentials = user(ams, address, "observe", ttl_s=60)
    wall[0] += 61
    with pytest.raises(IdentityError, match="expired"):
        ask(address, credentials)
    wall[0] = NOW
    credentials = user(ams, address, "observe")
    ams.identity.take_document(_withdrawn(ams))
    with pytest.raises(IdentityError, match="revoked"):
        ask(address, credentials)


def _withdrawn(ams):
    newest = ams.authority.tokens(NOW)[-1]
    ams.authority.revoke_token(bytes.fromhex(newest["id"]), NOW)
    return ams.authority.document_bytes


def test_a_member_may_call_what_peers_call_and_a_revoked_one_nothing(world, tmp_path):
    address, ams, guard, _ = world
    fra = member(tmp_path, ams)
    assert ask(address, fra.credentials("ams"), "Peer", "Ping", peer_pb2.Done()) == peer_pb2.Done()
    ams.authority.revoke("fra", NOW)
    ams.identity.take_document(ams.authority.document_bytes)
    with pytest.raises(IdentityError, match="revoked"):
        ask(address, fra.credentials("ams"), "Peer", "Ping", peer_pb2.Done())
    assert guard.refused == {"identity": 1}


def member(tmp_path, ams):
    from mesh.identity.invitation import Invitation
    from mesh.identity.site import Joiner

    invitation = Invitation.parse(ams.authority.invite(NOW, ["127.0.0.1:1"]))
    joining = Joiner(tmp_path / "fra", invitation, "fra")
    identity = joining.finish(ams.authority.redeem(joining.request, NOW), NOW)
    cluster = Cluster(identity, None, wall=lambda: NOW)
    identity.directory.learn(ams.identity.certificate.der, NOW)
    return cluster


def test_what_a_site_forwards_of_a_users_key_does_not_open_that_site(world, tmp_path):
    _, ams, _, _ = world
    fra = member(tmp_path, ams)
    key = "Bearer " + ams.authority.create_token("ada", "submit", NOW).api_key(
        fra.identity.certificate.fingerprint, NOW
    )
    forwarded = fra.passing_on("ams", fra.authenticate(key), key).proof()
    assert ams.authenticate(forwarded).name == "ada"
    with pytest.raises(IdentityError, match="without its secret"):
        fra.authenticate(forwarded[forwarded.index("Bearer ") :])


def test_a_site_vouches_for_its_own_account_only_and_not_after_its_revocation(world, tmp_path):
    _, ams, _, _ = world
    proof = member(tmp_path, ams).passing_on("ams", LOCAL, "").proof()
    account = ams.authenticate(proof)
    assert (user_of(account, "ams").name, user_of(account, "ams").administrator) == ("local@fra", False)
    allowed = {method.rpartition("/")[2] for method in SERVES if served(method, account)}
    assert allowed == {
        "Publish",
        "Watch",
        "Describe",
        "Verify",
        "Cancel",
        "Revision",
        "Revise",
        "Grant",
        "Generate",
        "Abandon",
        "Tokenize",
        "Give",
    }
    with pytest.raises(IdentityError):
        ams.authenticate(f"{proof} ams")
    ams.authority.revoke("fra", NOW)
    ams.identity.take_document(ams.authority.document_bytes)
    with pytest.raises(IdentityError, match="revoked"):
        ams.authenticate(proof)


def test_only_the_authoritys_newest_policy_counts_and_without_one_a_cluster_is_closed(world, tmp_path):
    _, ams, _, _ = world
    fra, first = member(tmp_path, ams).identity, ams.identity.policy
    assert not fra.policy.is_open
    assert fra.take_policy(first.signed) and SiteIdentity.load(tmp_path / "fra", NOW).policy.is_open
    assert fra.take_policy(ams.authority.policy(first, NOW - 60, is_open=False))
    assert not fra.take_policy(first.signed)
    with pytest.raises(IdentityError, match="not signed by this cluster's authority"):
        fra.take_policy(fra.policy.following(fra.key, int(NOW), NOW, is_open=True))
    assert not fra.policy.is_open


def test_a_member_is_no_operator(world, tmp_path):
    address, ams, _, _ = world
    joining = Joiner(tmp_path / "fra", Invitation.parse(ams.authority.invite(NOW, ["127.0.0.1:1"])), "fra")
    fra = Cluster(joining.finish(ams.authority.redeem(joining.request, NOW), NOW), None, wall=lambda: NOW)
    fra.identity.directory.learn(ams.identity.certificate.der, NOW)
    for method in ("Invite", "CreateToken", "Revoke", "Rotate", "SetPolicy", "SetTrust"):
        with pytest.raises(NotAllowed, match="needs the token of a user who may administer: fra is a site"):
            ask(address, fra.credentials("ams"), "Identity", method, identity_pb2.RotateRequest())
    assert list(ask(address, fra.credentials("ams"), "Identity", "Tokens", identity_pb2.TokensRequest()).tokens) == []


def test_a_member_of_another_cluster_and_a_client_of_another_authority_are_strangers(world, tmp_path):
    address, ams, _, _ = world
    other = Authority.create_cluster(tmp_path / "evil", "demo", "evil", NOW)
    stranger = Cluster(other, None, wall=lambda: NOW)
    proof = Credentials(ams.identity.anchor.pem, lambda: stranger_proof(stranger, ams))
    with pytest.raises(IdentityError):
        ask(address, proof, "Peer", "Ping", peer_pb2.Done())
    with pytest.raises(ForeignCluster, match=r"ams belongs to another cluster, demo\.\w{8} and not demo\.\w{8}"):
        ask(address, Credentials(other.anchor.pem, lambda: "x"))


def stranger_proof(stranger, ams):
    from mesh.identity.users.access import peer_proof

    return peer_proof(stranger.identity.assertion(ams.identity.certificate.fingerprint, NOW))


def test_the_local_token_opens_this_peer_and_lies_where_only_its_owner_reads(world, tmp_path, monkeypatch):
    address, ams, _, _ = world
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    monkeypatch.delenv("MESH_TOKEN", raising=False)
    ams.leave_token()
    path = ams.identity.folder / "local.token"
    with DataDir(path.parents[1]), announced("ams", path.parents[1], address, address):
        (word,) = (tmp_path / "data" / "isthmus" / "running").iterdir()  # the runtime folder goes with the last log-out
        assert path.stat().st_mode & 0o777 == word.stat().st_mode & 0o777 == 0o600
        assert ask(address, for_user(str(path), address)).json == "{}"
        found = for_user(None, address.replace("127.0.0.1", "localhost"))
        assert ask(address, found).json == "{}"
        connected = found()
        ams.leave_token()  # as at its next start
        assert ask(address, connected).json == "{}"
        ams.remove_token()
    assert not path.exists() and not word.exists()
    with pytest.raises(IdentityError, match="needs a token"):
        ask(address, for_user(None, address))
    with pytest.raises(ConfigError, match="neither an access token nor a file"):
        for_user(str(path), address)


def test_without_a_token_a_client_is_told_that_it_needs_one(world):
    address, _, _, _ = world
    with pytest.raises(IdentityError, match=r"needs a token: it is ams of cluster demo\.\w{8}; set MESH_TOKEN"):
        ask(address, None)


def test_a_client_with_a_token_is_not_told_that_it_needs_one_by_a_peer_that_has_just_started(world):
    address, ams, _, _ = world
    meeting = Mock(side_effect=[unreachable(address), user(ams, address, "observe")()])
    with closing(Connection(address, meeting)) as connection:
        with pytest.raises(Unanswered) as failure:
            connection.meet()
        assert connection.explained(failure.value) is failure.value
        assert connection.call(connection.stub.Status, mesh_pb2.StatusRequest(), "status", 5.0).json == "{}"


def test_a_token_for_one_site_is_not_shown_to_another(world):
    address, ams, _, _ = world
    with pytest.raises(IdentityError, match="is ams and not fra"):
        ask(address, Credentials(ams.identity.anchor.pem, lambda: "x", tls_name("fra"), "fra"))
