"""Requests are split over the rings of a job, and a replica is evicted where its devices are needed."""

from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.requests.replicas import Replicas
from mesh.daemon.owner.requests.router import RequestRouter
from mesh.protocol.job_states import JobState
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
    def __init__(self, job, ring_plan, taken, admit):
        self.job, self.plan = job, ring_plan
        self.serving = Ready(job)
        self.run = object()

    def cancel(self):
        self.job.transition(JobState.CANCELLED)

    def site_left(self, site):
        pass

    async def wait_released(self):
        pass


def rings(*shares, ready=True, missing=0):
    spawned = []
    job = OwnedJob("j", "toy", "auto", {"replicas": 1 + len(shares) + missing, "context": 64}, "a", plan=plan(*shares))
    replicas = Replicas(job, Ring, spawned.append)
    replicas.start_all(plan(*shares))
    for ring in replicas:
        ring.job.transition(JobState.LOADING)
        if ready:
            ring.job.transition(JobState.READY)
    return replicas, spawned


def test_the_replicas_of_a_later_owner_have_new_names():
    replicas = Replicas(OwnedJob("j", "toy", "auto", {}, "a", counter=4), Ring, [].append)
    replicas.start_all(plan(0.5))
    assert [ring.job.id for ring in replicas] == ["j-r1e4"]


def test_every_replica_runs_its_ring_under_a_name_of_its_own():
    replicas, spawned = rings(0.25, 0.25)
    assert [ring.job.id for ring in replicas] == ["j-r1", "j-r2"]
    assert len(spawned) == 2
    assert all(ring.plan.stages == STAGES and not ring.plan.replicas for ring in replicas)
    assert all(ring.job.constraints == {"context": 64} for ring in replicas)


def test_requests_go_where_the_fewest_are_for_the_share():
    replicas, _ = rings(0.25)
    own = ready(1, 2)
    (ring,) = replicas
    router = RequestRouter(replicas._job, own, replicas, grow=None)
    assert router.choose() is own  # three over 0.75 and one over 0.25 are alike: the own ring first
    ring.serving.live = (1,)
    assert router.choose() is own
    own.live = (1, 2, 3, 4, 5, 6)
    assert router.choose() is ring.serving


def test_a_replica_that_is_not_ready_gets_no_request():
    replicas, _ = rings(0.9, ready=False)
    own = ready(*range(50))
    assert RequestRouter(replicas._job, own, replicas, grow=None).choose() is own


async def test_replicas_are_evicted_one_by_one_until_none_is_left():
    replicas, _ = rings(0.25, 0.25)
    first, second = replicas
    assert await replicas.evict_one() is not None
    assert (first.job.state, second.job.state) == ("ready", "cancelled")
    assert await replicas.evict_one() is not None
    assert await replicas.evict_one() is None


def test_a_successor_starts_the_replicas_that_had_no_ring_when_the_owner_was_lost():
    replicas, _ = rings(0.25, missing=1)
    assert [ring.plan is None for ring in replicas] == [False, True]
