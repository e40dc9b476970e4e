"""The owner of a training chooses a pipeline, places its stages and replaces lost ones, in virtual time."""

from dataclasses import replace

import msgpack
import pytest
import trio

from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import LoadedShard
from mesh.daemon.network.view import RELAYS_S
from mesh.daemon.owner.workload_job import WorkloadJob
from mesh.errors import EMPTY_DATA, JobFailed, NotAllowed, PlanError, RequestError
from mesh.protocol.job_states import TRAINING, JobState
from mesh.training.daemon.owner.placement import StagePlacer
from mesh.training.daemon.owner.run import TrainingRun
from mesh.training.daemon.owner.spec import TrainingSpec
from mesh.training.options import TrainingOptions
from mesh.wire.v1 import peer_pb2
from tests.support.owner.job_fakes import FakePeer, World
from topology import Constraints, Device, ModelSpec, Site, Snapshot, TopologyError, partition
from topology.training_stages import TrainingCosts

MIB = 1 << 20
#: SmolLM2-360M, which takes 1.4 GiB in float32.
MODEL = ModelSpec("smol", 32, 960, 15, 5, 64, 2560, 49152, True, "bfloat16", 8192)
OPTIONS = {"strategy": "auto", "rounds": 9, "steps": 2, "lora": 8, "batch": 4, "context": 32}
ROUND = {
    "seconds": 1.5, "exchange_s": 0.0, "loss": 2.0, "tokens": 30, "all_tokens": 60, "all_sent_bytes": 7, "sites": {},
    "late": [], "blamed": {},
}  # fmt: skip


class StageSite(FakePeer):
    """A peer whose workers hold stages: they report what the test says."""

    def __init__(self, name, world):
        super().__init__(name, world)
        self.requests, self.error, self.step, self.digest = [], None, 0, "same"

    async def prepare(self, request, progress):
        await self._answer()
        if self.error:
            raise self.error
        self.requests.append(request)
        loaded = {"step": self.step, "step_s": 0.1, "tokens": 10, "parameters": 100}
        loaded |= {"digest": self.digest} if msgpack.unpackb(request.assignment)["compares_data"] else {}
        self.tell(request.epoch.counter, request.epoch.owner, request.device, loaded=loaded)
        return LoadedShard({"tcp": b"address"})

    def tell(self, counter, owner, device="cpu0", **report):
        epoch = peer_pb2.Epoch(counter=counter, owner=owner)
        self.report(peer_pb2.WorkerEvent(device=device, epoch=epoch, report={"data": msgpack.packb(report)}))


async def inspect(model):
    return ModelInfo(MODEL, None, frozenset())


async def plan(*arguments, **more):
    """As a helper process, of whose errors only the text arrives."""
    try:
        return partition(*arguments, **more)
    except TopologyError as error:
        raise TopologyError(str(error)) from None


async def offer(model, content, progress, job):
    return b"offer"


class Training:
    """A fine-tuning on sites with `mib` of memory each."""

    def __init__(self, nursery, tmp_path, data, *, sites="abcd", mib=800, constraints=None, resume="", **options):
        self.world = World(sites, nursery, tmp_path, mib * MIB)
        self.world.peers, self.world.offer = {name: StageSite(name, self.world) for name in sites}, offer
        asked = {"name": "smol", "function": "texts", "model": "smol", "resume": resume, "memory_bytes": MIB}
        asked |= {"data": dict.fromkeys(data, "secret.txt") if data else "secret.txt", "options": OPTIONS | options}
        work = TrainingSpec.parse(b"secret", asked, trusted=True).packed()
        self.nursery = nursery
        self.begin(WorkloadJob("j", "smol", TRAINING, constraints or {}, "a", workload=TRAINING, work=work))

    def begin(self, job):
        self.job, self.run = job, TrainingRun(job, self.world, lambda: None, inspect, plan)
        self.nursery.start_soon(self.run.run)

    def __getitem__(self, name):
        return self.world.peers[name]

    @property
    def sites(self):
        return "".join(each["site"] for each in self.job.report["stages"])

    async def until(self, holds, most_s=60):
        with trio.fail_after(most_s):
            while not holds():
                await trio.sleep(0.05)
        return self

    async def ready(self, counter=1):
        await self.until(lambda: self.job.ended or (self.job.is_ready and self.job.counter >= counter))
        assert self.job.error is None
        return self

    async def error(self, most_s=60):
        return (await self.until(lambda: self.job.ended, most_s)).job.error

    async def tell(self, sites, /, **report):
        for site in sites:
            self[site].tell(*self.job.epoch, **report)
        await trio.sleep(0.1)

    def kill(self, site):
        self[site].dead = True
        self.run.site_left(site, announced=False)


@pytest.fixture
def make(nursery, tmp_path):
    return lambda data="abc", **more: Training(nursery, tmp_path, data, **more)


async def test_the_first_named_site_gives_the_data_although_it_has_just_come_up(make, autojump_clock):
    training = make("cab")
    found, seen_at = training.world.snapshot(), trio.current_time() + RELAYS_S
    training.world.recent = lambda: found if trio.current_time() > seen_at else found.without({"c"})
    assert (await training.ready()).sites[0] == "c"


async def test_a_model_that_no_site_holds_is_split_among_the_sites_with_data_and_the_plan_says_why(
    make, autojump_clock
):
    training = await make("cab", held_out="secret-test.txt").ready()
    report = training.job.report
    assert report["strategy"] == "pipeline" and training.sites[0] == "c" and sorted(training.sites) == ["a", "b", "c"]
    assert report["why"].startswith("pipeline: no device with data holds smol: with its adapters it takes 1.4 GiB in f")
    assert [each["start"] for each in report["stages"]] == [0, *(each["end"] for each in report["stages"][:2])]
    assert report["stages"][-1]["end"] == 32 and max(training.job.workers.values()) <= 800 * MIB
    assert "warnings" not in report and not training["d"].requests

    await training.tell("c", round=9, **ROUND)
    await training.tell("c", finished=18)
    await training.tell("ca", copied=18)
    assert not training.job.ended and set(training.job.report["took_part"]) == set("abc")
    await training.tell("b", copied=18)
    assert training.job.state == "finished"


async def test_a_model_that_a_site_holds_is_trained_whole_unless_a_pipeline_is_asked_for(make, autojump_clock):
    whole = await make(mib=2000).ready()
    assert "stages" not in whole.job.report
    for asked, count in (({"strategy": "pipeline"}, 3), ({"data": "ab", "constraints": {"stages": 2}}, 2)):
        piped = await make(mib=2000, **asked).ready()
        assert len(set(piped.sites)) == len(piped.sites) == count and "as asked" in piped.job.report["why"]


async def test_texts_and_labels_stay_at_a_single_site_with_data_unless_another_is_trusted(make, autojump_clock):
    alone = await make("b", constraints={"sites": list("abcd")}, held_out="secret-test.txt").ready()
    assert alone.sites[0] == alone.sites[-1] == "b" and "b" not in alone.sites[1:-1]
    assert {site for site in "abcd" for each in alone[site].requests if b"secret" in each.SerializeToString()} == {"b"}
    trusting = await make("b", constraints={"trusted_sites": ["b", "d"], "sites": ["b", "c", "d"]}).ready()
    assert trusting.sites == "bcd" and not trusting.job.report.get("warnings")
    error = await make("b", mib=550, sites="abcde", strategy="pipeline", constraints={"sites": list("abcde")}).error()
    assert isinstance(error, PlanError) and "unless trusted_sites also names a site for the labels" in str(error)


async def test_trusted_sites_also_hold_where_the_model_needs_no_pipeline(make, autojump_clock):
    whole = await make("", mib=2000, constraints={"trusted_sites": ["a", "c"]}).ready()
    assert "stages" not in whole.job.report and [site for site in "abcd" if whole[site].requests] == ["a", "c"]
    named = make("abc", mib=2000, constraints={"trusted_sites": ["a", "c"]})
    assert "b: trusted_sites does not name it" in str(await named.error()) and not named["b"].requests


async def test_a_pipeline_stays_at_the_sites_of_its_data_also_after_a_loss_and_a_takeover(make, autojump_clock):
    short = make("bc", strategy="pipeline")
    assert "only if the constraint sites names them" in str(await short.error())
    training = await make("abc", sites="abcde").ready()
    taken = replace(training.job, owner="d", state=JobState.RECOVERING, program="")
    assert not TrainingSpec.read(taken.work).program
    training.kill("b")
    await trio.sleep(30)
    training.run.hand_over()
    training.begin(taken)
    training.run.take_over("a", 0.0)
    await trio.sleep(30)
    assert taken.state == "recovering" and not short["d"].requests and not training["d"].requests
    training["b"].dead = False
    assert sorted((await training.ready(3)).sites) == ["a", "b", "c"] and not training["e"].requests


@pytest.mark.parametrize("data", ["abc", ""])
@pytest.mark.parametrize(("digest", "why"), [("other", "the data at a, b, c differs"), ("", "are streams")])
async def test_a_pipeline_is_refused_unless_its_sites_have_the_same_data(make, autojump_clock, data, digest, why):
    training = make(data, sites="abc")
    training["c"].digest = digest
    assert why in str(await training.error())


async def test_every_site_with_data_gets_a_stage_or_the_pipeline_is_refused(make, autojump_clock):
    assert sorted((await make("abcd").ready()).sites) == list("abcd"), "although three would do"
    for constraints in ({"stages": 2}, {"exclude_sites": ["b"]}):
        error = await make(mib=2000, strategy="pipeline", constraints=constraints).error()
        assert "would not be learnt" in str(error)
    common = make("")
    common["d"].error = NotAllowed("d takes no training")
    assert sorted((await common.ready()).sites) == list("abc")


async def test_sites_that_are_excluded_or_refuse_get_no_stage_and_a_reason(make, autojump_clock):
    training = make("ac", sites="abcdefg", constraints={"sites": list("acefg")})
    training["e"].error = NotAllowed("e takes no training")
    training.world.drained.add("g")
    training.world.rtts_s |= {frozenset((site, "f")): 0.2 for site in "ac"}
    await training.ready()
    left_out = training.job.report["left_out"]
    assert training.sites == "afc" and not training["d"].requests
    assert left_out["e"] == "e takes no training" and not training["b"].requests


async def test_a_spare_site_takes_the_place_of_a_lost_one_and_the_report_goes_back_to_the_copy(make, autojump_clock):
    training = await make("ac", mib=900, constraints={"sites": list("abcd")}).ready()
    before = training.job.report["stages"]
    lost = training.sites[1]
    for number in (1, 2, 3):
        await training.tell("a", round=number, **ROUND)
    await training.tell(training.sites, copied=2)
    training["a"].step = training["c"].step = 2
    training.kill(lost)
    await training.ready(2)
    assert [each["end"] for each in training.job.report["stages"]] == [each["end"] for each in before]
    assert training.sites == f"a{'bd'.replace(lost, '')}c" and lost in training.job.report["left_out"]
    await training.tell("a", begun=1)
    assert (training.job.report["round"], training.job.report["history"]) == (1, [[1, 2.0]])


async def test_without_a_spare_site_it_waits_for_the_lost_one_until_the_timeout(make, autojump_clock):
    training = await make(sites="abc", constraints={"recovery_timeout": 100}).ready()
    training.kill("b")
    await trio.sleep(50)
    assert training.job.state == "recovering" and "no pipeline for smol fits" in training.job.waiting
    training["b"].dead = False
    await training.ready(2)
    training.kill("b")
    error = await training.error(200)
    assert isinstance(error, JobFailed) and "b: " in str(error)


async def test_it_never_begins_anew_in_silence_when_the_checkpoint_is_gone(make, autojump_clock):
    training = await make(sites="abc").ready()
    await training.tell("abc", copied=4)
    failure = peer_pb2.FailureEvent(reason="it was killed", fatal=True)
    training["b"].report(peer_pb2.WorkerEvent(device="cpu0", epoch={"counter": 1, "owner": "a"}, failure=failure))
    assert str(await training.error()) == "the checkpoint of step 4 is at no site any more"
    assert str(await make(resume="old").error()) == "resume: no checkpoint of job old that is yours is at a, b, c"


async def test_a_successor_goes_on_with_the_pipeline(make, autojump_clock):
    training = await make("bc", constraints={"sites": list("abcd")}).ready()
    await training.tell("b", round=1, **ROUND)
    taken = replace(training.job, owner="b", state=JobState.RECOVERING)
    training.run.hand_over()
    training["a"].dead = True
    training.begin(taken)
    training.run.take_over("a", 0.0)
    await training.ready(3)
    assert training.sites == "bdc" and taken.report["round"] == 1


async def test_a_site_without_texts_reads_none_and_other_faults_of_the_data_end_the_job(make, autojump_clock):
    training = make("abc", constraints={"sites": list("abcd")})
    training["a"].error = RequestError("cpu0: no text", reason=EMPTY_DATA)
    await training.ready()
    assert training.sites[0] == "b" and "a does not take part: cpu0: no text" in training.job.report["warnings"]
    training = make("abc")
    training["a"].error = RequestError("cpu0: line 3 is no JSON")
    assert str(await training.error()) == "a: cpu0: line 3 is no JSON"


@pytest.mark.parametrize(
    ("more", "why"),
    [({"lora": 0}, "set the option lora"), ({"noise": 1.0}, "promise of noise"), ({"mib": 300}, "no pipeline for")],
)
async def test_where_no_pipeline_can_be_had_sites_try_the_whole_model_with_a_warning(make, autojump_clock, more, why):
    warnings = (await make(**more).ready()).job.report["warnings"]
    assert warnings[0].endswith("each site tries to load all of it") and why in warnings[1]


async def test_what_is_asked_for_and_cannot_be_is_refused(make, autojump_clock):
    with pytest.raises(RequestError, match="name a model, and set the option lora"):
        make(strategy="pipeline", lora=0)
    assert "promise of noise" in str(await make(strategy="pipeline", noise=1.0).error())
    assert "the constraint codes is for" in str(await make(strategy="diloco", constraints={"codes": "fp8"}).error())


@pytest.mark.parametrize(
    ("more", "code"), [({"bits": 8}, "int8"), ({"constraints": {"codes": "fp8"}}, "fp8"), ({}, "")]
)
async def test_states_are_compressed_on_request_only(make, autojump_clock, more, code):
    training = await make(**more).ready()
    assert msgpack.unpackb(training["b"].requests[0].assignment)["stage"]["code"] == code


@pytest.mark.parametrize(("mib", "devices", "is_lacking"), [(1024, 0, True), (1600, 0, False), (1600, 1, True)])
def test_devices_of_one_site_that_together_have_the_memory_asked_for_need_no_pipeline(mib, devices, is_lacking):
    two = tuple(Device(f"cpu{at}", "cpu", "", 900 * MIB, 900 * MIB, {"float32": 1e12}, 1e9) for at in range(2))
    spec = TrainingSpec("", "", "", "x", TrainingOptions.parse(OPTIONS | {"devices": devices}), mib * MIB)
    placer = StagePlacer(spec, MODEL, Constraints(), plan, "a")
    assert bool(placer.lacking(Snapshot((Site("a", "", two),), ()))) == is_lacking


def test_layers_are_split_by_speed_as_far_as_memory_allows():
    def split(*devices):
        sites = [Site(str(at), "", (each,)) for at, each in enumerate(devices)]
        stages = TrainingCosts(MODEL, 8, 4, 32).split(Snapshot(tuple(sites), ()), [(site.name, "d") for site in sites])
        return stages and [(each.end - each.start, each.dtype) for each in stages]

    def device(kind, mib, flops):
        return Device("d", kind, "", mib * MIB, mib * MIB, {"float32": flops, "bfloat16": flops}, reserve=0.0)

    slow = device("cpu", 4000, 1e12)
    assert split(slow, slow) == [(18, "float32"), (14, "float32")], "the last stage also computes the logits"
    assert split(device("cuda", 4000, 4e12), slow) == [(28, "bfloat16"), (4, "float32")]
    assert split(device("cuda", 330, 4e12), slow) == [(10, "bfloat16"), (22, "float32")]
    assert split(device("cpu", 500, 1e12), device("cpu", 500, 1e12)) is None
