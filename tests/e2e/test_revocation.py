"""Keys that are revoked or replaced, on real peers: at once, on a full disk, and for sites that were away meanwhile."""

import resource
import socket
import subprocess
import sys
import threading
import time

import grpc
import pytest

import mesh
from mesh.client.admin import Admin
from mesh.identity.certificate import tls_name
from mesh.identity.site import SiteIdentity
from mesh.identity.users.access import peer_proof
from mesh.rpc.credentials import Credentials
from mesh.rpc.diagnosis import look
from mesh.wire.v1 import peer_pb2, peer_pb2_grpc
from simulations.processes import free_ports
from tests.support.e2e.fleets import ON_GGML
from tests.support.e2e.operated_sites import MESH, Site, until

pytestmark = pytest.mark.e2e

#: Gossip probes each member every few seconds, and asks over a stream where its datagrams stay without an answer.
WATCHED_S = 15.0
#: `mesh up` that drops a replaced gossip key, and tries a full disk again, after a second instead of a minute.
HASTY = """
import sys
from mesh.cli import main
from mesh.identity.sealing import gossip_keys as keyring
from mesh.daemon.trust import cluster
keyring.DROP_S = cluster.SAVE_S = 1.0
sys.exit(main())
"""


class HastySite(Site):
    command = (sys.executable, "-c", HASTY)

    def identity(self):
        """What lies on this site's disk."""
        return SiteIdentity.load(self.data, None)


def call_as(thief, target):
    """The calls of `target`'s peer, by somebody who has the key of the site `thief`."""
    identity = thief.identity()
    callee = identity.directory.learn(look(target.address).certificate, time.time())

    def proof():
        return peer_proof(identity.assertion(callee.fingerprint, time.time()))

    credentials = Credentials(identity.anchor.pem, proof, tls_name(target.name), target.name)
    return peer_pb2_grpc.PeerStub(credentials.channel(target.address, []))


@pytest.fixture(name="sites", scope="module")
def _sites(tmp_path_factory, exact_gguf):
    """`ams` holds the authority, `fra` is a member; `nyc`, `osl` and `eve` are not up yet."""
    root = tmp_path_factory.mktemp("cluster")
    names = ("ams", "fra", "nyc", "osl", "eve")
    sites = {name: HastySite(root, name, port) for name, port in zip(names, free_ports(5), strict=True)}
    for site in sites.values():
        site.models = exact_gguf.parent
    ams = sites["ams"]
    create = [*MESH, "cluster", "create", "lab", "--site", "ams", "--data-dir", str(ams.data)]
    subprocess.run(create, check=True, capture_output=True, timeout=60)
    try:
        ams.up()
        until(lambda: ams.members() == {"ams": "alive"}, "ams is not up")
        sites["fra"].up(invite=ams.run("invite"))
        until(lambda: sites["fra"].members().get("ams") == "alive", "fra is not up")
        yield sites
    finally:
        for site in sites.values():
            site.end()


def test_a_site_that_was_killed_right_after_its_invitation_sleeps_through_rotations_and_comes_back(sites):
    ams, nyc = sites["ams"], sites["nyc"]
    nyc.up(invite=ams.run("invite"))
    until(lambda: " is up at " in nyc.log.read_text(), "nyc does not start")
    nyc.end()
    held = nyc.identity().keyring.keys.keys()
    for _ in range(2):
        ams.run("rotate")
        until(lambda: len(ams.identity().keyring.keys) == 1, "the former gossip key is not dropped")
    assert not held & ams.identity().keyring.keys.keys()
    nyc.up()
    until(lambda: ams.members().get("nyc") == nyc.members().get("ams") == "alive", nyc.log.read_text)


@pytest.mark.long
def test_a_service_that_a_member_gives_as_its_own_address_is_left_alone(sites):
    ams, fra, eve = sites["ams"], sites["fra"], sites["eve"]
    came = []
    with socket.create_server(("127.0.0.1", 0)) as victim:

        def count():
            while True:
                try:
                    connection, _ = victim.accept()
                except OSError:
                    return
                came.append(connection)

        threading.Thread(target=count, daemon=True).start()
        address = f"127.0.0.1:{victim.getsockname()[1]}"
        eve.up("--advertise", address, invite=ams.run("invite"))
        until(lambda: "eve" in ams.members() and "eve" in fra.members(), eve.log.read_text)
        with pytest.raises(grpc.RpcError) as refused:
            call_as(eve, ams).Relay(peer_pb2.RelayRequest(site="eve", other="fra"), timeout=20)
        assert "is not a peer" in refused.value.details()
        time.sleep(WATCHED_S)
        victim.shutdown(socket.SHUT_RDWR)
    eve.end()
    assert len(came) <= 3  # ams, fra and nyc: each looks once
    for connection in came:
        connection.close()


def test_a_full_disk_neither_keeps_a_site_in_nor_ends_a_daemon(sites):
    ams, fra, osl = sites["ams"], sites["fra"], sites["osl"]
    osl.up(invite=ams.run("invite"))
    until(lambda: fra.members().get("osl") == "alive", osl.log.read_text)
    own = osl.identity().certificate.fingerprint
    for site in (ams, fra):
        resource.prlimit(site.process.pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
    ams.run("revoke", "osl")
    until(lambda: ams.members()["osl"] == fra.members()["osl"] == "dead", "osl is still heard")
    assert ams.process.poll() is fra.process.poll() is None
    assert own not in fra.identity().document.revoked  # the disk took nothing
    for site in (ams, fra):
        resource.prlimit(site.process.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    until(lambda: own in ams.identity().document.revoked and own in fra.identity().document.revoked, "it is not kept")


def test_what_rests_on_a_key_that_is_revoked_ends_and_a_job_goes_on_without_its_site(sites, exact_gguf):
    ams, fra, osl = sites["ams"], sites["fra"], sites["osl"]
    osl.end()
    osl.data = osl.data.with_name("osl-again")
    osl.up(invite=ams.run("invite", "--site", "osl"))
    until(lambda: fra.members().get("osl") == ams.members().get("osl") == "alive", osl.log.read_text)
    request = peer_pb2.EventsRequest(job="theirs", epoch=peer_pb2.Epoch(counter=1, owner="osl"))
    held_open = call_as(osl, fra).Events(request)
    assert next(held_open)
    token = str(ams.data / "identity" / "local.token")
    with mesh.connect(ams.address, token=token) as client, Admin(ams.address, token=token) as admin:
        wanted = {"sites": ["fra", "osl"], "stages": 2, "context": 1024, "draft": "off", **ON_GGML}
        job = client.submit(str(exact_gguf), "auto", wanted)
        job.wait(120)
        assert set(job.plan.sites) == {"fra", "osl"}
        with job.stream([5, 6, 7], max_tokens=600, ignore_eos=True, idle_timeout_s=60.0) as stream:
            next(stream)
            admin.revoke(site="osl")
            for _ in stream:
                pass
        until(lambda: job.refresh().epoch > 1 and set(job.plan.sites) == {"fra"}, "the job stays at osl")
        again = job.generate([5, 6, 7], max_tokens=600, ignore_eos=True)
        assert stream.generation.token_ids == again.token_ids
        job.cancel()
    with pytest.raises(grpc.RpcError, match="revoked"):
        for _ in held_open:
            pass
