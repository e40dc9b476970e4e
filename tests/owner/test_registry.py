"""Jobs that do something else than serve lie beside those that do, with the same rights and the same successors."""

import math

import msgpack
import pytest
import trio
import trio.lowlevel

from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.registry import Registry, Takeover
from mesh.daemon.owner.requests.no_requests import NoRequests
from mesh.daemon.owner.succession.record import RecordedJob, pack_job
from mesh.daemon.owner.workload import Workload
from mesh.errors import JobFailed, NotAllowed, RequestError
from mesh.protocol.job_states import JobState
from tests.support.owner.job_fakes import World, helpers_here

ADA, BOB = User("ada"), User("bob")


class Counting(Workload):
    """Counts to what it was asked for."""

    def __init__(self, job, on_change):
        super().__init__(job, on_change)
        self.requests = NoRequests()
        self.released = False
        self.lost = ""

    async def _run(self):
        self.job.begin_workload_epoch({"a/cpu0": 5, "b/cpu0": 5})
        if not self.lost:
            self._transition(JobState.LOADING)
        self._transition(JobState.READY)
        for number in range(int(self.job.work)):
            await trio.sleep(1)
            self.job.set_report({"number": number + 1})
        if self.job.model == "bad":
            raise ZeroDivisionError("nobody can")
        self._transition(JobState.FINISHED)

    async def _release(self):
        self.released = True

    def take_over(self, owner, quiet_s):
        self.lost = owner

    def site_left(self, site, *, announced=True):
        pass


@pytest.fixture
def registry(nursery, tmp_path):
    world = World(("a", "b"), nursery, tmp_path, 10)
    return Registry(
        "a", world, world.inspector, nursery, lambda: None, helpers=helpers_here(), serves=None,
        workloads={"counting": lambda job: Counting(job, lambda: None)},
    )  # fmt: skip


def begin(registry, model="numbers", **more):
    return registry.begin(ADA, "counting", model=model, constraints={}, work=b"3", **more)


async def test_it_finishes_by_itself_and_its_workers_end(registry, autojump_clock):
    job = begin(registry, name="mine")
    await trio.sleep(2.5)
    status = job.status()
    assert (status.state, status.workload, status.report_json) == ("ready", "counting", '{"number": 2}')
    assert (job.sites, job.held_bytes) == ({"a", "b"}, {"a/cpu0": 5, "b/cpu0": 5})
    await trio.sleep(1)
    assert job.state == "finished" and registry.get(job.id).released and not job.held_bytes


async def test_an_internal_error_ends_this_job_alone(registry, autojump_clock, caplog):
    job, other = begin(registry, "bad"), begin(registry)
    await trio.sleep(4)
    assert isinstance(job.error, JobFailed) and "ZeroDivisionError: nobody can" in str(job.error)
    assert other.state == "finished" and "Traceback" in caplog.text


async def test_what_fails_in_a_job_that_is_cancelled_ends_nothing_else(registry, autojump_clock, caplog):
    async def fail_on_the_way_out():
        try:
            await trio.sleep_forever()
        finally:
            raise ValueError("nothing could be tidied up")

    async def run():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail_on_the_way_out)
            await trio.sleep_forever()

    job, other = begin(registry), begin(registry)
    registry.get(job.id)._run = run
    await trio.sleep(1)
    registry.cancel(ADA, job.id)
    await trio.sleep(3)
    assert (job.state, other.state) == ("cancelled", "finished")
    assert registry.get(job.id).released and "nothing could be tidied up" in caplog.text


async def test_it_answers_no_requests_and_is_its_submitters(registry, autojump_clock):
    job = begin(registry)
    with pytest.raises(RequestError, match="answers no requests: it runs a counting"):
        registry.usable(ADA, job.id)
    with pytest.raises(NotAllowed):
        registry.cancel(BOB, job.id)
    registry.cancel(ADA, job.id)
    await trio.lowlevel.checkpoint()
    await trio.sleep(1)
    assert job.state == "cancelled"


@pytest.mark.parametrize(
    "changes",
    [
        {"constraints": {"nonsense": 1}},
        {"constraints": {"context": -5}},
        {"names": ["x" * 65]},
        {"names": list("abcde")},
        {"counter": 2**62},
        {"claimed_bytes": math.inf},
        {"workers": {"a/cpu0": 2**60}},
        {"workers": {"a/cpu0": -1}},
    ],
    ids=str,
)
async def test_a_record_that_no_owner_writes_is_not_kept(registry, autojump_clock, changes):
    job = begin(registry)
    await trio.sleep(1.5)
    told = msgpack.unpackb(pack_job(job, None, b"appointment"))
    assert RecordedJob.read(msgpack.packb(told), job.id, "b")
    with pytest.raises(ValueError):
        RecordedJob.read(msgpack.packb({**told, **changes}), job.id, "b")


async def test_a_successor_goes_on_with_what_its_record_says(registry, autojump_clock):
    job = begin(registry)
    await trio.sleep(1.5)
    kept = RecordedJob.read(pack_job(job, None, b"appointment"), job.id, "b")
    assert (kept.record.info, kept.job.sites, kept.job.report) == (None, {"a", "b"}, {"number": 1})
    registry.give_up(job.id)
    resumed = registry.resume(kept.record, None, Takeover("a", 0.1))
    assert registry.get(job.id).lost == "a"
    assert isinstance(registry.get(job.id).job, OwnedJob) and registry.get(job.id).job.owner == "b"
    await trio.sleep(4)
    assert resumed.state == "finished"
