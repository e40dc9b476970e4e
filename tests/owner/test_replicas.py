"""Requests are split over the rings of a job, and a replica is evicted where its devices are needed."""

from dataclasses import replace

from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.requests.pace import Pace
from mesh.daemon.owner.requests.replicas import Replicas
from mesh.daemon.owner.requests.router import RequestRouter
from mesh.daemon.owner.ring_state import ReplicaState
from mesh.daemon.owner.rings.reconciler import _slots_of
from mesh.protocol.job_states import JobState
from tests.support.owner.replicas import two_rings
from topology import Constraints
from topology.model import ModelSpec
from topology.plan import Plan, Predicted, Replica, Shard, Stage

SPEC = ModelSpec("toy", 6, 64, 4, 2, 16, 128, 128, False, "float32", 256)
STAGES = (Stage(0, 6, (Shard("b", "cpu0", (0, 2), (0, 128), (0, 128), 1000),)),)


def plan(*shares):
    replicas = tuple(Replica(STAGES, share, 10.0, 100.0) for share in shares)
    return Plan(
        SPEC, "single", 256, STAGES, Predicted(9, 9, 0, 9, 111), ("why",), share=1 - sum(shares), replicas=replicas
    )


class Ready:
    """The requests of a ring."""

    slowdown = 1.0
    pace = None

    def __init__(self, job, *live):
        self.job, self.live = job, live

    @property
    def load(self):
        return len(self.live)

    @property
    def ready(self):
        return self.job.state == "ready"


def ready(*live):
    return Ready(OwnedJob("j", "toy", "auto", {}, "a", state="ready"), *live)


class Ring:
    def __init__(self, ring):
        self.ring, self.serving = ring, Ready(ring)

    def cancel(self):
        self.ring.transition(JobState.CANCELLED)

    async def wait_released(self):
        pass


def rings(*shares, ready=True):
    job = OwnedJob("j", "toy", "auto", {}, "a", plan=plan(*shares))
    replicas, state = Replicas(job), JobState.READY if ready else JobState.LOADING
    for share in shares:
        replicas.add(Ring(ReplicaState(replicas.next_id(), "toy", "auto", {}, "a", state=state, share=share, main=job)))
    return replicas, job


def test_the_replicas_of_a_later_owner_have_new_names():
    replicas = Replicas(OwnedJob("j", "toy", "auto", {}, "a", counter=4))
    assert replicas.next_id() == "j-r1e4"


async def test_every_replica_runs_its_ring_under_a_name_of_its_own(tmp_path, autojump_clock):
    async with two_rings(tmp_path) as (world, replica):
        job, ring = world.coordinator.job, replica.ring
        assert [each.id for each in job.rings] == ["j", "j-r1"]
        assert ring.plan.stages == job.plan.replicas[0].stages and not ring.plan.replicas
        assert ring.wanted == replace(job.wanted, replicas=None)


def test_requests_go_where_the_fewest_are_for_the_share():
    replicas, job = rings(0.25)
    own = ready(1, 2)
    (ring,) = replicas
    router = RequestRouter(job, own, replicas, grow=None)
    assert router.choose() is own  # three over 0.75 and one over 0.25 are alike: the own ring first
    ring.serving.live = (1,)
    assert router.choose() is own
    own.live = (1, 2, 3, 4, 5, 6)
    assert router.choose() is ring.serving


def test_a_ring_with_a_slow_device_gets_requests_only_when_the_other_is_as_much_busier():
    replicas, job = rings(0.5)
    own, (ring,) = ready(), replicas
    own.slowdown = 3.0
    router = RequestRouter(job, own, replicas, grow=None)
    assert router.choose() is ring.serving
    ring.serving.live = (1, 2, 3)
    assert router.choose() is own


def test_measured_paces_override_planned_shares_unless_load_explains_them():
    replicas, job = rings(0.25)
    own, (ring,) = ready(), replicas
    router = RequestRouter(job, own, replicas, grow=None)
    ring.serving.pace = Pace(0.1, streams=1, noise=0)
    own.pace = Pace(0.3, streams=1, noise=0)
    assert router.choose() is ring.serving
    own.pace = Pace(0.3, streams=4, noise=0)
    assert router.choose() is own


def test_a_replica_that_is_not_ready_gets_no_request():
    replicas, job = rings(0.9, ready=False)
    own = ready(*range(50))
    assert RequestRouter(job, own, replicas, grow=None).choose() is own


async def test_replicas_are_evicted_one_by_one_until_none_is_left():
    replicas, _ = rings(0.25, 0.25)
    first, second = replicas
    assert await replicas.evict_one() is not None
    assert (first.ring.state, second.ring.state) == ("ready", "cancelled")
    assert await replicas.evict_one() is not None
    assert await replicas.evict_one() is None


def test_a_successor_starts_the_replicas_that_had_no_ring_when_the_owner_was_lost():
    assert [slot.plan is None for slot in _slots_of(plan(0.25), Constraints(replicas=3))] == [False, True]
