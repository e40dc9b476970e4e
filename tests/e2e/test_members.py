"""What somebody can do who has stolen a site's key: ask what the work of that site needs, and nothing to others."""

import json
import subprocess
import time

import grpc
import msgpack
import pytest

import mesh
from mesh.app.enrolment import _ask
from mesh.common.codec import encode
from mesh.daemon.serving.messages import Configure, Failure, JobConfig, RingConfig
from mesh.daemon.trust.cluster import Cluster
from mesh.errors import IdentityError, NotAllowed, RequestError, WorkerError
from mesh.identity.certificate import from_pem
from mesh.identity.invitation import Invitation
from mesh.identity.site import Joiner
from mesh.protocol.assignment import Assignment
from mesh.rpc.channel import Connection
from mesh.wire.v1 import identity_pb2, identity_pb2_grpc, peer_pb2, peer_pb2_grpc
from simulations.processes import free_ports
from tests.support.e2e.operated_sites import MESH, Site, command, until

HIGHEST = 2**62
OPTIONS = {"max_tokens": 60, "temperature": 1.0, "seed": 5, "ignore_eos": True, "idle_timeout_s": 60.0}


class Thief:
    """Whoever has the key of the site `nyc`, which runs no peer."""

    def __init__(self, folder, ams, fra):
        invitation = Invitation.parse(ams.run("invite", "--site", "nyc"))
        joining = Joiner(folder / "nyc", invitation, "nyc")
        self.enrolment = identity_pb2.Packet(data=joining.request)
        identity = joining.finish(_ask(ams.address, invitation, joining.request), time.time())
        self.cluster = Cluster(identity, None)
        for site in (ams, fra):
            certificate = from_pem((site.data / "identity" / "certificate.pem").read_bytes())
            identity.directory.learn(certificate, time.time())

    def ask(self, site, method, request, service="Peer"):
        """One call as `nyc`; of a stream, what comes within a second. Raises the error that it ends with."""
        stubs = {"Peer": peer_pb2_grpc.PeerStub, "Identity": identity_pb2_grpc.IdentityStub}
        connection = Connection(site.address, self.cluster.credentials(site.name))
        call = getattr(stubs[service](connection.transport), method)
        found = []
        try:
            if not call.is_stream:
                return connection.call(call, request, method, 10.0)
            for event in connection.begin(call, request, timeout=1.0):
                found.append(event)  # noqa: PERF402 (what came before the error is wanted)
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED:
                raise connection.error(error, method, 1.0) from None
        finally:
            connection.close()
        return found


@pytest.fixture(name="sites", scope="module")
def _sites(tmp_path_factory, tiny_gguf):
    """`ams`, which holds the authority, `fra`, and the thief."""
    root = tmp_path_factory.mktemp("members")
    ams, fra = (Site(root, name, port) for name, port in zip(("ams", "fra"), free_ports(2), strict=True))
    try:
        create = [*MESH, "cluster", "create", "lab", "--site", "ams", "--data-dir", str(ams.data)]
        subprocess.run(create, check=True, capture_output=True, timeout=60)
        ams.models = fra.models = tiny_gguf.parent
        ams.up()
        until(lambda: ams.members() == {"ams": "alive"}, ams.log.read_text)
        fra.up(invite=ams.run("invite", "--site", "fra"))
        both = {"ams": "alive", "fra": "alive"}
        until(lambda: ams.members() == fra.members() == both, fra.log.read_text)
        yield ams, fra, Thief(root, ams, fra)
    finally:
        ams.end()
        fra.end()


def epoch(owner, counter=HIGHEST):
    return peer_pb2.Epoch(counter=counter, owner=owner)


def prepare(job, memory_bytes):
    assignment = Assignment.of(
        job=job, epoch=(HIGHEST, "fra"), model="m", dtype="float32", device="cpu0", threads=1, context=8, stage=0,
        stages=1, start=0, end=1, rank=0, size=1, kv_heads=(0, 1), columns=(0, 8), vocabulary=(0, 8),
        memory_bytes=memory_bytes,
    )  # fmt: skip
    packed = msgpack.packb(assignment.to_dict())
    return peer_pb2.PrepareRequest(job=job, epoch=epoch("nyc"), device="cpu0", assignment=packed)


def configure(job, owner):
    """A configuration that would end the job's requests."""
    config = JobConfig("1", (RingConfig(job, "nyc"),), ended=Failure("job-cancelled", "stolen"))
    return peer_pb2.ConfigureRequest(job=job, title=epoch(owner), config=encode(Configure(2**30, config)))


def attacks(job):
    """What a member asks about a job of another, and the error it gets; None: it is answered, and has no effect."""
    return [
        ("Release", peer_pb2.ReleaseRequest(job=job, epoch=epoch("fra")), NotAllowed),
        ("Release", peer_pb2.ReleaseRequest(job=job, epoch=epoch("x", 2**63)), RequestError),
        ("Release", peer_pb2.ReleaseRequest(job=job, epoch=epoch("nyc")), None),
        ("Events", peer_pb2.EventsRequest(job=job, epoch=epoch("fra")), NotAllowed),
        ("Configure", configure(job, "fra"), NotAllowed),
        ("Configure", configure(job, "nyc"), mesh.MeshError),
        ("Reports", peer_pb2.ReportsRequest(job=job, owner="fra", session="1"), NotAllowed),
        ("Reports", peer_pb2.ReportsRequest(job=job, owner="nyc", session="1"), WorkerError),
        ("Results", peer_pb2.ResultsRequest(job=job, counter=1, holder="fra"), mesh.MeshError),
        ("Reroute", peer_pb2.RerouteRequest(job=job, owner="nyc", version=99, rings=[{"id": job}]), None),
        ("Prepare", prepare(job, -(10**12)), RequestError),
        ("Displace", peer_pb2.DisplaceRequest(job=job, by="x", priority=100, owner="nyc"), mesh.MeshError),
        ("Displace", peer_pb2.DisplaceRequest(job=job, by="x", priority=100, owner="fra"), NotAllowed),
    ]


def free_bytes(site):
    return [device["free_bytes"] for device in json.loads(site.run("status", "--json"))["devices"]]


def test_a_member_neither_ends_nor_hears_nor_feeds_the_job_of_another(sites, tiny_gguf):
    ams, fra, thief = sites
    with mesh.Mesh(fra.address, token=str(fra.data / "identity" / "local.token")) as client:
        job = client.submit(tiny_gguf, constraints={"stages": 2, "context": 128, "draft": "off"})
        job.wait(120)
        assert set(job.plan.sites) == {"ams", "fra"}
        job.generate("The sea is", max_tokens=1)  # both answers find the prompt cached, and so round alike
        undisturbed = job.generate("The sea is", **OPTIONS).token_ids
        free = free_bytes(ams), free_bytes(fra)
        made, tried = [], [(site, *attack) for site in (ams, fra) for attack in attacks(job.id)]
        for chunk in job.stream("The sea is", **OPTIONS):
            made += chunk.token_ids
            if tried:
                site, method, request, error = tried.pop()
                if error is None:
                    thief.ask(site, method, request)
                else:
                    with pytest.raises(error):
                        thief.ask(site, method, request)
        assert not tried
        assert made == list(undisturbed)
        assert (free_bytes(ams), free_bytes(fra)) == free
        heard = thief.ask(ams, "Events", peer_pb2.EventsRequest(job=job.id, epoch=epoch("nyc")))
        assert not any(event.HasField("token") or event.device for event in heard)
        assert job.status == "ready" and job.refresh().epoch == 1
        job.cancel()


def test_a_member_administers_nothing_and_does_not_come_back_once_it_was_revoked(sites):
    ams, _, thief = sites
    asked = {
        "Invite": identity_pb2.InviteRequest(), "CreateToken": identity_pb2.CreateTokenRequest(name="x", role="submit"),
        "Revoke": identity_pb2.RevokeRequest(site="fra"), "Rotate": identity_pb2.RotateRequest(),
    }  # fmt: skip
    for method, request in asked.items():
        with pytest.raises(NotAllowed, match="nyc is a site"):
            thief.ask(ams, method, request, service="Identity")
    ams.run("revoke", "nyc")
    with pytest.raises(IdentityError, match="revoked"):
        thief.ask(ams, "Ping", peer_pb2.Done())
    renewal = identity_pb2.Packet(data=thief.cluster.identity.csr())
    for method, request in {"Renew": renewal, "Enrol": thief.enrolment}.items():
        with pytest.raises(IdentityError, match="revoked"):
            thief.ask(ams, method, request, service="Identity")
    told = json.loads(command("cluster", "audit", "--data-dir", ams.data, "--json").stdout)["lines"]
    done = [(line["kind"], line["act"], line["what"].get("site")) for line in told if line["result"] == "done"]
    assert done[-1] == ("local user", "Revoke", "nyc") and ("stranger", "Enrol", "nyc") in done
    refused = {(line["by"], line["act"]) for line in told if line["result"] != "done"}
    assert refused == {*(("nyc", method) for method in asked), ("", "Renew"), ("", "Enrol")}
