"""The owner of a training keeps sites together, in virtual time: who comes, who is lost, and what ends it."""

from contextlib import asynccontextmanager
from dataclasses import replace

import msgpack
import pytest
import trio

from mesh.common.backoff import SOUND_S
from mesh.daemon.jobs.peers import LoadedShard
from mesh.daemon.network.view import RELAYS_S
from mesh.daemon.owner.workload_job import WorkloadJob
from mesh.errors import EMPTY_DATA, JobFailed, NotAllowed, PlanError, RequestError
from mesh.protocol.job_states import TRAINING, JobState
from mesh.training.daemon.owner.run import GATHER_S, TrainingRun
from mesh.training.daemon.owner.spec import TrainingSpec
from mesh.training.part import NO_TEXT
from mesh.wire.v1 import peer_pb2
from tests.support.owner.job_fakes import FakePeer, World

MEMORY = 1 << 20
SAID = {
    "seconds": 1.5, "exchange_s": 0.5, "loss": 2.0, "tokens": 30, "all_tokens": 60, "all_sent_bytes": 7,
    "sites": {"a": {"steps": 1, "tokens": 30}}, "late": [], "blamed": {},
}  # fmt: skip


class Site(FakePeer):
    """A peer whose workers train: they report what the test says."""

    def __init__(self, name, world):
        super().__init__(name, world)
        self.together = []
        self.error = None
        self.resumed = False
        #: How long a subscription is under way. Its caller does not wait for that.
        self.subscribing_s = 0.0

    @asynccontextmanager
    async def events(self, request):
        async def subscribed(listener):
            await trio.sleep(self.subscribing_s)
            self.listeners.append(listener)
            listener.send_nowait(peer_pb2.WorkerEvent(alive=peer_pb2.AliveEvent()))

        async with super().events(request) as events:
            if self.subscribing_s:
                self.world.nursery.start_soon(subscribed, self.listeners.pop())
            else:
                self.listeners[-1].send_nowait(peer_pb2.WorkerEvent(alive=peer_pb2.AliveEvent()))
            yield events

    async def prepare(self, request, progress):
        await self._answer()
        if self.error:
            raise self.error
        self.prepared.append(request.epoch.counter)
        said = {"loaded": {"step_s": 0.1, "tokens": 10, "parameters": 100, "resumed": self.resumed}}
        self.report(peer_pb2.WorkerEvent(device="cpu0", report={"data": msgpack.packb(said)}))
        return LoadedShard({"tcp": b"address"})

    async def connect(self, request):
        await self._answer()
        self.together.append((request.epoch.counter, sorted(each.name for each in request.neighbours)))

    def tell(self, run, **said):
        epoch = peer_pb2.Epoch(counter=run.job.counter, owner=run.job.owner)
        self.report(peer_pb2.WorkerEvent(device="cpu0", epoch=epoch, report={"data": msgpack.packb(said)}))

    def accuse(self, run, other, reason="its channel broke"):
        epoch = peer_pb2.Epoch(counter=run.job.counter, owner=run.job.owner)
        failure = peer_pb2.FailureEvent(neighbour=other, reason=reason)
        self.report(peer_pb2.WorkerEvent(device="cpu0", epoch=epoch, failure=failure))


class Mesh:
    """Three sites and the run of one training."""

    def __init__(self, nursery, tmp_path, data="", constraints=None, options=None, resume=""):
        self.world = World("abc", nursery, tmp_path, 10 * MEMORY)
        self.world.peers = {name: Site(name, self.world) for name in "abc"}
        said = {"name": "t.py", "function": "make", "data": data, "memory_bytes": MEMORY, "resume": resume}
        said["options"] = {"rounds": 9, **(options or {})}
        asked = TrainingSpec.parse(b"", said, trusted=True)
        job = WorkloadJob("j", "t.py:make", TRAINING, constraints or {}, "a", workload=TRAINING, work=asked.packed())
        self.run = TrainingRun(job, self.world, lambda: None, None, None)
        self.job, self.nursery = job, nursery
        nursery.start_soon(self.run.run)

    def __getitem__(self, name):
        return self.world.peers[name]

    def speeds(self, **flops):
        """Gossip shows these sites only, with so many FLOP/s."""
        found = self.world.snapshot().without(set("abc") - set(flops))
        sites = [
            replace(site, devices=(replace(site.devices[0], flops={"float32": flops[site.name]}),))
            for site in found.sites
        ]
        self.world.recent = lambda: replace(found, sites=tuple(sites))

    async def until(self, holds, most_s=60):
        with trio.fail_after(most_s):
            while not holds():
                await trio.sleep(0.01)

    async def ready(self, counter=1):
        await self.until(lambda: self.job.state == "ready" and self.job.counter >= counter)


@pytest.fixture
def make(nursery, tmp_path):
    return lambda **more: Mesh(nursery, tmp_path, **more)


async def test_sites_are_connected_once_all_have_loaded_and_the_job_ends_when_they_have_finished(make, autojump_clock):
    mesh = make()
    await mesh.ready()
    assert mesh["a"].together == [(1, ["b/cpu0", "c/cpu0"])]
    assert mesh.job.held_bytes == {f"{name}/cpu0": MEMORY for name in "abc"}
    mesh["a"].tell(mesh.run, round=1, **SAID)
    await mesh.until(lambda: mesh.job.report["round"] == 1)
    assert (mesh.job.report["tokens_per_s"], mesh.job.report["sites"]) == (20.0, ["a", "b", "c"])
    assert mesh.job.report["predicted_round_s"] == 1.5, "the next round is predicted by this one"
    for name in "abc":
        assert not mesh.job.ended
        mesh[name].tell(mesh.run, finished=9)
        await trio.sleep(0.1)
    assert mesh.job.state == "finished"
    await mesh.until(lambda: all(mesh[name].released for name in "abc"))


async def test_a_training_begins_although_the_subscription_to_a_site_is_late(make, autojump_clock):
    mesh = make()
    mesh["b"].subscribing_s = 3.0
    await mesh.ready()
    assert mesh["a"].together == [(1, ["b/cpu0", "c/cpu0"])]


async def test_the_strategy_is_chosen_once_all_sites_have_measured_their_steps(make, autojump_clock):
    mesh = make(options={"strategy": "auto"})
    await mesh.ready()
    assert mesh.job.report["strategy"] == TrainingSpec.read(mesh.job.work).options.strategy == "diloco"
    assert mesh.job.report["why"].startswith("diloco: steps taken together")
    assert len(mesh["b"].prepared) == 2, "it is told the strategy"


async def test_a_lost_site_costs_a_new_epoch_and_takes_part_again_when_it_is_back(make, autojump_clock):
    mesh = make()
    await mesh.ready()
    mesh["c"].kill()
    mesh["a"].accuse(mesh.run, "c/cpu0")
    await mesh.ready(2)
    assert mesh["a"].together[-1][1] == ["b/cpu0"]
    assert "c" in mesh.job.report["left_out"]
    mesh["c"].dead = False
    await mesh.ready(3)
    assert mesh["a"].together[-1][1] == ["b/cpu0", "c/cpu0"]
    assert len(mesh["a"].prepared) == 1, "what it has learnt stays in its worker"


async def test_a_site_that_gossip_doubts_stays_while_it_answers(make, autojump_clock):
    mesh = make()
    await mesh.ready()
    for _ in range(30):
        mesh.run.site_left("b", announced=False)
        await trio.sleep(1)
    assert (mesh.job.state, mesh.job.counter) == ("ready", 1)
    mesh["b"].silent = True
    mesh.run.site_left("b", announced=False)
    await mesh.ready(2)
    assert mesh["a"].together[-1][1] == ["c/cpu0"]


async def test_a_broken_channel_between_living_sites_is_opened_anew_but_not_for_ever(make, autojump_clock):
    mesh = make()
    await mesh.ready()
    for _ in range(20):
        await trio.sleep(SOUND_S + 1)
        mesh["a"].accuse(mesh.run, "b/cpu0")
    await mesh.ready()
    with trio.move_on_after(600):
        while not mesh.job.ended:
            mesh["a"].accuse(mesh.run, "b/cpu0")
            await trio.sleep(0.1)
    assert "its sites could not be kept together 10 times in a row" in str(mesh.job.error)


async def test_a_program_that_fails_ends_the_job_with_its_line(make, autojump_clock):
    mesh = make()
    mesh["b"].error = RequestError("cpu0: t.py:3: ZeroDivisionError")
    await mesh.until(lambda: mesh.job.ended)
    assert str(mesh.job.error) == "b: cpu0: t.py:3: ZeroDivisionError"


async def test_a_site_that_takes_no_training_is_left_out_unless_it_was_named(make, autojump_clock):
    mesh = make()
    mesh["b"].error = NotAllowed("b takes no training")
    await mesh.ready()
    assert mesh["a"].together == [(1, ["c/cpu0"])]
    assert mesh.job.report["left_out"] == {"b": "b takes no training"}


@pytest.mark.parametrize("slim", ["a", "abc"])
async def test_a_mesh_of_slim_sites_alone_says_how_to_install_pytorch(make, autojump_clock, monkeypatch, slim):
    monkeypatch.setattr("mesh.training.daemon.owner.run.has_pytorch", lambda: False)
    mesh = make()
    found = mesh.world.snapshot()
    sites = [replace(s, devices=(replace(s.devices[0], flops={}),)) if s.name in slim else s for s in found.sites]
    mesh.world.recent = lambda: replace(found, sites=tuple(sites))
    await mesh.until(lambda: mesh.job.ended or mesh.job.state == "ready")
    assert mesh.job.ended == ("-m pip install torch" in str(mesh.job.error)) == (slim == "abc")


async def test_one_that_was_named_ends_the_job(make, autojump_clock):
    mesh = make(data={"a": "x", "b": "y"})
    mesh["b"].error = NotAllowed("b takes no training")
    await mesh.until(lambda: mesh.job.ended)
    assert isinstance(mesh.job.error, NotAllowed)
    assert not mesh["c"].prepared


async def test_a_site_without_data_is_left_out_with_a_warning_as_is_a_pattern_that_excludes_none(make, autojump_clock):
    mesh = make(data={"a": "x", "b": "y"}, constraints={"exclude_regions": "usa-*"})
    mesh["b"].error = RequestError("cpu0: nothing here", reason=EMPTY_DATA)
    await mesh.ready()
    pattern, empty = mesh.job.report["warnings"]
    assert mesh.job.report["sites"] == ["a"] and empty == "b does not take part: cpu0: nothing here"
    assert pattern.startswith("exclude_regions=usa-* excludes no site")


async def test_a_training_without_data_at_any_site_fails(make, autojump_clock):
    mesh = make(data={"a": "x"})
    mesh["a"].error = RequestError(f"cpu0: {NO_TEXT}", reason=EMPTY_DATA)
    await mesh.until(lambda: mesh.job.ended)
    assert isinstance(mesh.job.error, RequestError) and str(mesh.job.error) == f"a: cpu0: {NO_TEXT}"


async def test_where_no_site_has_the_memory_it_says_so(make, autojump_clock):
    mesh = make(constraints={"exclude_sites": ["a", "b", "c"]})
    await mesh.until(lambda: mesh.job.ended)
    assert isinstance(mesh.job.error, PlanError)


async def test_memory_that_another_job_has_just_left_is_waited_for(make, autojump_clock):
    mesh = make(data={"a": "x"})
    found, free_at = mesh.world.recent, trio.current_time() + 2
    mesh.world.recent = lambda: found() if trio.current_time() > free_at else found().without({"a"})
    await mesh.ready()
    assert mesh.job.report["sites"] == ["a"]


async def test_a_named_site_that_has_just_come_up_takes_part_in_the_first_round(make, autojump_clock):
    mesh = make(data={"b": "x", "c": "y"})
    mesh.speeds(a=1e9, c=1e9)
    await trio.sleep(RELAYS_S)
    mesh.speeds(a=1e9, b=1e9, c=1e9)
    await mesh.ready()
    assert mesh["c"].together == [(1, ["b/cpu0"])]


async def test_when_the_program_has_failed_everywhere_nothing_is_left_to_wait_for(make, autojump_clock):
    mesh = make()
    await mesh.ready()
    for name in "abc":
        mesh[name].accuse(mesh.run, "", f"t.py:{ord(name)}: ValueError")
    await mesh.until(lambda: mesh.job.ended)
    assert isinstance(mesh.job.error, JobFailed)
    assert "a: t.py:97: ValueError; b: t.py:98" in str(mesh.job.error)


async def test_a_successor_goes_on_with_the_workers_that_are_there(make, autojump_clock):
    mesh = make()
    await mesh.ready()
    record = mesh.job
    mesh.run.hand_over()
    await mesh.until(lambda: mesh.run.job.ended)
    assert not mesh["b"].released, "they go on for the next owner"
    taken = WorkloadJob(
        "j", record.model, TRAINING, {}, "b", workload=TRAINING, work=record.work, workers=record.workers,
        counter=record.counter, report=record.report, state=JobState.RECOVERING,
    )  # fmt: skip
    run = TrainingRun(taken, mesh.world, lambda: None, None, None)
    mesh["a"].kill()
    run.take_over("a", 0.1)
    mesh.nursery.start_soon(run.run)
    await mesh.until(lambda: taken.state == "ready")
    assert mesh["b"].together[-1] == (record.counter + 2, ["c/cpu0"])


async def test_a_named_site_that_the_constraints_leave_out_ends_the_job_with_the_reason(make, autojump_clock):
    mesh = make(data=dict.fromkeys("abc", "x"), constraints={"exclude_sites": "c", "needs": "matmul-throughput"})
    mesh.speeds(a=9e9, b=1e9, c=9e9)
    await mesh.until(lambda: mesh.job.ended)
    assert "b: needs matmul-throughput: " in str(mesh.job.error) and not mesh["a"].together
    assert "c: the constraints do not allow it" in str(mesh.job.error)


async def test_a_training_waits_for_a_named_site_that_loads_for_long(make, autojump_clock):
    mesh = make(data=dict.fromkeys("ab", "x"))
    mesh["b"].subscribing_s = 3 * GATHER_S
    await mesh.until(lambda: mesh.job.state == "ready", 4 * GATHER_S)
    assert mesh["a"].together == [(1, ["b/cpu0"])]


async def test_a_training_fails_if_the_data_of_a_named_site_is_not_learnt(make, autojump_clock):
    late, broken = (make(data=dict.fromkeys("ab", "x")) for _ in range(2))
    await late.ready()
    await broken.ready()
    late["a"].tell(late.run, round=9, **SAID)
    for name in "ab":
        late[name].tell(late.run, finished=9)
    broken["b"].accuse(broken.run, "", "example 900 has no text")
    await late.until(lambda: late.job.ended and broken.job.ended)
    assert "learnt nothing from some of its data (b: it was late" in str(late.job.error)
    assert str(broken.job.error) == "b: example 900 has no text"


async def test_a_fast_site_that_takes_no_training_does_not_keep_the_others_out(make, autojump_clock):
    mesh = make(constraints={"needs": "matmul-throughput"})
    mesh.speeds(a=1e9, b=1e9, c=9e9)
    mesh["c"].error = NotAllowed("c takes no training")
    await mesh.ready()
    assert mesh.job.report["sites"] == ["a", "b"]


async def test_a_fast_site_that_comes_later_takes_part(make, autojump_clock):
    mesh = make(constraints={"needs": "matmul-throughput"})
    mesh.speeds(a=1e9, b=1e9)
    await mesh.ready()
    mesh.speeds(a=1e9, b=1e9, c=9e9)
    await mesh.until(lambda: "c" in mesh.job.report["sites"])


@pytest.mark.parametrize(
    ("constraints", "why"),
    [
        ({"exclude_sites": "cc"}, "exclude_sites names 'cc', which is unknown"),
        ({"regions": "ue-*"}, "regions names 'ue-*', which matches none"),
        ({"private": True}, "with the option noise"),
        ({"max_price_per_hour": 1}, "max_price_per_hour is for serving"),
    ],
)
async def test_a_constraint_that_would_not_be_kept_is_refused(make, autojump_clock, constraints, why):
    mesh = make(constraints=constraints)
    await mesh.until(lambda: mesh.job.ended)
    assert why in str(mesh.job.error)
    assert not mesh["c"].prepared


async def test_a_training_that_resumes_with_no_round_left_reports_the_round_of_its_checkpoint(make, autojump_clock):
    mesh = make(resume="old")
    mesh["a"].resumed = True
    await mesh.ready()
    for name in "abc":
        mesh[name].tell(mesh.run, finished=9)
    await mesh.until(lambda: mesh.job.ended)
    assert (mesh.job.state, mesh.job.report["round"]) == ("finished", 9)


async def test_a_training_resumes_only_if_some_site_has_the_checkpoint(make, autojump_clock):
    mesh = make(resume="old")
    await mesh.until(lambda: mesh.job.ended)
    assert str(mesh.job.error) == "resume: no checkpoint of job old that is yours is at a, b, c"
    mesh = make(resume="old")
    mesh["c"].resumed = True
    await mesh.ready()


async def test_with_fragments_a_strategy_is_chosen_that_has_them(make, autojump_clock):
    mesh = make(data={"a": "x"}, options={"strategy": "auto", "fragments": 2})
    await mesh.ready()
    assert mesh.job.report["strategy"] == "diloco"


async def test_steps_taken_together_are_reported_as_the_rounds_that_were_asked_for(make, autojump_clock):
    mesh = make(data={"a": "x"}, options={"strategy": "auto", "steps": 2})
    await mesh.ready()
    assert (mesh.job.report["strategy"], mesh.job.report["predicted_round_s"]) == ("data_parallel", 0.2)
    for number in range(1, 6):
        mesh["a"].tell(mesh.run, **{**SAID, "round": number, "loss": number})
    await trio.sleep(1)
    assert mesh.job.report["history"] == [[1, 1.5], [2, 3.5]]
    assert (mesh.job.report["round_s"], mesh.job.report["took_part"]) == (3.0, {"a": {"steps": 2, "tokens": 60}})


async def test_when_its_only_site_is_lost_it_says_so_and_goes_on_when_that_is_back(make, autojump_clock):
    mesh = make(data={"b": "x"})
    await mesh.ready()
    mesh["b"].kill()
    await trio.sleep(10)
    meanwhile = mesh.job.state, mesh.job.report["sites"], list(mesh.job.report["left_out"])
    mesh["b"].dead = False
    await mesh.ready(2)
    assert meanwhile == ("recovering", [], ["b"])


async def test_all_devices_of_a_site_are_reserved(make, autojump_clock):
    mesh = make()
    found = mesh.world.snapshot()
    sites = [replace(site, devices=(site.devices[0], replace(site.devices[0], name="cpu1"))) for site in found.sites]
    mesh.world.recent = lambda: replace(found, sites=tuple(sites))
    await mesh.ready()
    assert mesh.job.held_bytes == dict.fromkeys(["a/cpu0", "a/cpu1", "b/cpu0", "b/cpu1", "c/cpu0", "c/cpu1"], MEMORY)
    assert mesh["a"].together == [(1, ["b/cpu0", "c/cpu0"])], "a site is one member"
