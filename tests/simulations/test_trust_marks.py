"""`trusted_only` follows the cluster's marks through every recovery: the real control plane, in virtual time."""

import json

import pytest

from mesh.errors import PlanError
from mesh.identity.errors import Damaged
from mesh.identity.marks import TrustMarks
from mesh.rpc.client_bridge import unary
from mesh.wire.v1.identity_pb2 import TrustRequest
from mesh.wire.v1.identity_pb2_grpc import IdentityStub
from mesh.wire.v1.mesh_pb2 import TrainSpec
from simulations.peers.training import ASKED
from tests.support.simulations.long_answers import workers
from tests.support.simulations.sites import running

ONLY = {"trusted_only": True}


def mark(mesh, sites, *, trusted=True):
    """Call the authority as `mesh trust` does. Gossip takes the marks to the other sites."""

    def call(client):
        stub, request = IdentityStub(client._connection.transport), TrustRequest(sites=list(sites), trusted=trusted)
        return unary(client._connection, stub.SetTrust, request, "trust", 10)

    mesh.ask("a", call)
    mesh.wait(3)


def used(job):
    return {*job.sites, *job.successors.sites}


def test_trusted_only_is_refused_before_the_first_mark_and_after_the_last():
    with running() as mesh:
        for _ in range(2):
            for call in (
                lambda client: client.submit("toy", "auto", ONLY),
                lambda client: client.plan("toy", "auto", ONLY),
            ):
                with pytest.raises(PlanError, match="trusted_only: no site is marked"):
                    mesh.ask("a", call)
            mark(mesh, "b")
            mark(mesh, "b", trusted=False)


def test_a_job_does_not_widen_when_its_site_has_no_marks_any_more():
    with running() as mesh:
        mark(mesh, "ab")
        mesh.submit(ONLY)
        for cluster in mesh.simulation.identities.clusters.values():
            cluster.identity.marks = TrustMarks()
        mesh.wait(20)
        (job,) = mesh.jobs()
        assert "c" not in used(job) | {worker.site for worker in mesh.simulation.floor.workers}
        assert job.waiting and job.owner == "a"
        mark(mesh, "ab")
        assert mesh.answers("a", mesh.served())


def test_a_job_waits_rather_than_recover_at_an_unmarked_site_also_after_a_restart():
    with running() as mesh:
        mark(mesh, "ab")
        job = mesh.submit(ONLY)
        assert used(job) == {"a", "b"}
        mesh.stop("a")
        mesh.wait(30)
        assert [(each.owner, bool(each.waiting)) for each in mesh.jobs()] == [("b", True)]
        mesh.stop("bc")
        mesh.start("cba", 5)
        assert used(mesh.served()) == {"a", "b"}


@pytest.mark.parametrize("standbys", [0, 1])
def test_a_job_leaves_a_site_that_loses_its_mark(standbys):
    with running("abcd") as mesh:
        mark(mesh, "abcd")
        job = mesh.submit(ONLY | {"standbys": standbys})
        leaving = job.plan.standbys[0].site if standbys else max(job.plan.sites)
        mark(mesh, leaving, trusted=False)
        assert leaving not in used(mesh.served()) and mesh.answers("a", job)
        mesh.until(lambda: not any(key.startswith(f"{leaving}/") for key in job.held_bytes))


def test_an_owner_that_loses_its_mark_hands_the_job_over_for_good():
    with running("ab", 12.0) as mesh:
        mark(mesh, "ab")
        mesh.submit(ONLY)
        mesh.stop("a")
        mesh.until(lambda: [job.owner for job in mesh.jobs()] == ["b"])
        mesh.start("a")
        assert mesh.served().owner == "b"
        mark(mesh, "b", trusted=False)
        job = mesh.served()
        assert {job.owner, *used(job)} == {"a"} and mesh.answers("a", job)
        mesh.stop("ab")
        mesh.start("b", 10)
        assert not mesh.jobs()
        mesh.start("a")
        assert mesh.served().owner == "a"


def test_a_stored_plan_is_not_restored_at_a_site_that_has_lost_its_mark_meanwhile():
    with running() as mesh:
        mark(mesh, "abc")
        leaving = max(mesh.submit(ONLY).plan.sites)
        mesh.stop("abc")
        mesh.start("a")
        mark(mesh, leaving, trusted=False)
        mesh.start("bc")
        job = mesh.served()
        assert leaving not in used(job) and not job.recovery_log.last_loss


def test_a_site_cannot_vouch_for_itself():
    with running() as mesh:
        mark(mesh, "a")
        own, at_a = (mesh.simulation.identities.clusters[site].identity for site in "ca")
        forged = own.marks.following(own.key, *own.marks.order, [own.certificate.fingerprint])
        with pytest.raises(Damaged, match="not signed by this cluster's authority"):
            at_a.take_marks(forged)
        assert [at_a.trusts(site) for site in "abc"] == [True, False, False]


def test_a_replica_leaves_a_site_that_loses_its_mark():
    with running("abcd", 12.0) as mesh:
        mark(mesh, "abc")
        job = mesh.submit(ONLY | {"replicas": 2})
        (leaving,) = {shard.site for stage in job.plan.replicas[0].stages for shard in stage.shards}
        mark(mesh, leaving, trusted=False)
        mesh.wait(10)
        assert {worker.site for worker in mesh.simulation.floor.workers} == set("abc") - {leaving}


def test_a_training_leaves_a_site_that_loses_its_mark():
    with running() as mesh:
        mark(mesh, "ab")
        asked = ASKED | {"options": ASKED["options"] | {"rounds": 100}}
        spec = TrainSpec(program=b"toy", asked_json=json.dumps(asked), constraints_json=json.dumps(ONLY))
        mesh.ask("a", lambda client: client._ask("Train", spec, "train"))
        assert mesh.served().sites == {"a", "b"}
        mark(mesh, "b", trusted=False)
        mesh.wait(10)
        assert {worker.site for worker in mesh.simulation.floor.workers} == {"a"}
        mesh.cancel("a", mesh.jobs()[0])


def test_the_idle_worker_of_a_job_that_waits_ends_when_its_site_loses_the_mark():
    with running() as mesh:
        mark(mesh, "abc")
        job = mesh.submit({**ONLY, "sites": ["b", "c"]})
        mesh.stop("c")
        mesh.wait(15)
        assert job.waiting and workers(mesh, "b")
        mark(mesh, "b", trusted=False)
        mesh.until(lambda: not workers(mesh, "b"), within_s=5)
        mesh.cancel("a", job)
        mesh.start("c")
        mesh.wait(10)
