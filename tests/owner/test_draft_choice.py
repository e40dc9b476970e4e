"""`draft="auto"`: which draft model a job takes, and that none ever costs it a start, a request or its memory."""

from contextlib import asynccontextmanager
from dataclasses import replace

import msgpack
import pytest
import trio

from mesh.daemon.jobs.drafts import DraftCandidate
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.owner.coordinator import Coordinator
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning import draft_choice, head_choice
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.restart.revival import Revival
from mesh.daemon.owner.restart.stored import StoredJob
from mesh.daemon.owner.ring_state import wire_epoch
from mesh.errors import NO_SOURCE, ModelError, QuotaExceeded, WorkerError
from mesh.wire.v1 import peer_pb2
from tests.support.owner.job_fakes import SPEC, NoOtherJobs, World, helpers_here, write_tokenizer
from topology.model import DraftHeadSpec, Format

#: 1.1 billion parameters, 4.3 GB.
LARGE = replace(SPEC, layers=16, hidden=2048, heads=16, kv_heads=16, head_dim=128, intermediate=8192)
SMALL = replace(SPEC, name="small", layers=2, hidden=2048, heads=16, kv_heads=1, head_dim=128, intermediate=8192)
MB = 10**6


class Shelf:
    """The draft models of a fake mesh, each at the sites given. It is the mesh's `Drafters` and its `Inspector`."""

    def __init__(self, folder, model, drafts):
        self.folder, self.model, self.drafts = write_tokenizer(folder), model, drafts
        self.inspected = []
        self.download_s = 0.0

    async def candidates(self, info):
        return [
            DraftCandidate(name, size, size / 4e9, 1.0, frozenset(at), is_head=name == "head")
            for name, (size, at) in self.drafts.items()
        ]

    async def heads(self, info):
        return []

    async def located(self, candidate):
        return candidate.name

    async def __call__(self, model):
        if model == "toy":
            return ModelInfo(self.model, self.folder, frozenset())
        self.inspected.append(model)
        if model not in self.drafts:
            raise ModelError(f"/secret/{model} is not here")
        size, sites = self.drafts[model]
        await trio.sleep(0.0 if sites else self.download_s)
        if model == "damaged":
            raise ModelError("/secret/damaged is cut short")
        if model == "head":
            head = DraftHeadSpec(size, size, 64, True, elements=size // 4)
            spec = replace(self.model, name=model, head=head, only_head=True)
            return ModelInfo(spec, self.folder, frozenset(), content=model)
        (path := self.folder / model).mkdir(exist_ok=True)
        with (path / "model.safetensors").open("wb") as file:
            file.truncate(size)
        return ModelInfo(replace(SMALL, name=model), self.folder, frozenset(), path=str(path), content=model)


def far_world(folder, nursery, drafts, memory=2500 * MB, model=LARGE):
    world, shelf = World(("a", "b", "c"), nursery, folder, memory), Shelf(folder, model, drafts)
    world.rtts_s = {frozenset(pair): 0.2 for pair in ("ab", "ac", "bc")}
    world.bandwidths = dict.fromkeys("abc", 4e10)
    return world, shelf


@asynccontextmanager
async def far_job(folder, drafts, *, owner="c", memory=2500 * MB, model=LARGE, before=None, admit=None, **constraints):
    """Yield the world, its shelf and the coordinator of a job that is ready, on three sites 200 ms apart.

    With `admit`, the job's user has a memory quota with no room beside the job.
    """
    async with trio.open_nursery() as nursery:
        world, shelf = far_world(folder, nursery, drafts, memory, model)
        job = OwnedJob("j", "toy", "auto", {"context": 64, **constraints}, owner=owner)
        more = {"admit": admit, "other_jobs": NoOtherJobs(lambda: 0)} if admit else {"other_jobs": NoOtherJobs()}
        running = world.coordinator = Coordinator(
            job, world, shelf, lambda: None, spawn=nursery.start_soon, helpers=helpers_here(), drafters=shelf, **more
        )
        if before is not None:
            before(world, shelf)
        nursery.start_soon(running.run)
        while job.state != "ready":
            job.raise_if_ended()
            await trio.sleep(0.05)
        yield world, shelf, running
        nursery.cancel_scope.cancel()


def said(job):
    return " ".join(line for line in job.plan.why if "draft" in line)


async def test_the_ring_begins_where_the_best_draft_model_lies(tmp_path, autojump_clock):
    drafts = {"half": (2000 * MB, "c"), "small": (300 * MB, "c")}
    async with far_job(tmp_path, drafts) as (_, shelf, running):
        assert running.job.draft_name == "small" and running.job.plan.ring[0] == "c"
        assert shelf.inspected == ["small"] and "small drafts" in said(running.job)


async def test_an_unreadable_one_is_passed_over(tmp_path, autojump_clock):
    async with far_job(tmp_path, {"damaged": (200 * MB, "c"), "small": (100 * MB, "c")}) as (_, shelf, running):
        assert shelf.inspected == ["damaged", "small"] and running.job.draft_name == "small"


async def test_a_head_with_the_name_of_a_model_is_passed_over(tmp_path, autojump_clock, monkeypatch):
    head = replace(SMALL, head=DraftHeadSpec(1, 1, 1, True), only_head=True)
    monkeypatch.setitem(globals(), "SMALL", head)
    monkeypatch.setattr(head_choice, "misfit", lambda model, head: "")
    async with far_job(tmp_path, {"small": (100 * MB, "c")}) as (_, _, running):
        assert not running.job.draft_name and "small does not draft: it is a draft head" in said(running.job)


@pytest.mark.parametrize(("memory", "why"), [(2120 * MB, "take the reserve"), (2720 * MB, "need more devices")])
async def test_none_is_taken_at_the_cost_of_the_models_memory(tmp_path, autojump_clock, memory, why):
    async with far_job(tmp_path, {"small": (700 * MB, "abc")}, memory=memory) as (_, _, running):
        assert not running.job.draft_name and f"small does not draft: it would {why}" in said(running.job)


@pytest.mark.parametrize("constraints", [{"draft": "off"}, {"model": SPEC, "max_sites": 1}])
async def test_none_is_read_if_drafts_are_off_or_a_small_model_is_near(tmp_path, autojump_clock, constraints):
    async with far_job(tmp_path, {"small": (1000, "abc")}, **constraints) as (_, shelf, running):
        await trio.sleep(100)
        assert not running.job.draft_name and not shelf.inspected


def refuse_drafts(world, shelf):
    for peer in world.peers.values():

        async def prepare(request, progress, real=peer.prepare):
            part = msgpack.unpackb(request.assignment)
            if part.get("draft") or part["model"] == "small":
                raise ModelError("this site cannot load it")
            return await real(request, progress)

        peer.prepare = prepare


async def test_a_job_starts_without_one_that_does_not_load(tmp_path, autojump_clock):
    async with far_job(tmp_path, {"small": (100 * MB, "c")}, before=refuse_drafts) as (_, shelf, running):
        await trio.sleep(100)
        assert not running.job.draft_name and "could not start with it" in said(running.job)
        assert shelf.inspected == ["small"] and running.job.counter == 2


WITH_HEAD = replace(LARGE, head=DraftHeadSpec(4 * MB, 4 * MB, 64, True, MB))


async def test_a_model_with_a_head_of_its_own_takes_no_draft_model(tmp_path, autojump_clock):
    async with far_job(tmp_path, {"small": (100 * MB, "abc")}, model=WITH_HEAD) as (_, shelf, running):
        await trio.sleep(100)
        assert "also runs the model's draft head" in said(running.job) and not shelf.inspected


async def test_a_job_starts_without_a_head_over_which_its_last_worker_ends(tmp_path, autojump_clock):
    def refuse_heads(world, shelf):
        for peer in world.peers.values():

            async def prepare(request, progress, real=peer.prepare):
                part = msgpack.unpackb(request.assignment)
                if part.get("head") and part["stage"] == part["stages"] - 1:
                    raise WorkerError("the worker ended with SIGABRT")
                return await real(request, progress)

            peer.prepare = prepare

    async with far_job(tmp_path, {}, model=WITH_HEAD, before=refuse_heads) as (_, _, running):
        assert running.job.plan.model.head is None and "could not start with it" in said(running.job)


@pytest.mark.parametrize("model", [LARGE, WITH_HEAD])
async def test_a_job_waits_for_the_only_site_with_its_weights_and_keeps_its_drafts(tmp_path, autojump_clock, model):
    async with far_job(tmp_path, {"small": (100 * MB, "abc")}, model=model, memory=3000 * MB) as (world, _, running):
        await trio.sleep(100)
        job = running.job
        drafts = job.draft_name, job.plan.model.head
        assert any(drafts)
        source = world.peers[next(site for site in job.plan.ring if site != job.owner)]
        attempts = set()
        for peer in world.peers.values():

            async def prepare(request, progress, real=peer.prepare):
                if source.dead:
                    attempts.add(job.counter)
                    raise ModelError("no data came for 30 s", reason=NO_SOURCE)
                return await real(request, progress)

            peer.prepare = prepare

        source.kill()
        await trio.sleep(400)
        assert job.waiting.startswith(f"{source.site}, because no site in reach has all of the weights")
        assert len(attempts) <= 5
        source.dead = False
        await trio.sleep(5)
        assert job.state == "ready" and (job.draft_name, job.plan.model.head) == drafts


@pytest.mark.parametrize("model", [LARGE, WITH_HEAD])
async def test_a_job_whose_quota_holds_only_the_model_runs_without_drafts(tmp_path, autojump_clock, model):
    def admit(plan):
        if plan.model.drafting is not None or plan.model.head is not None:
            raise QuotaExceeded("no room")

    async with far_job(tmp_path, {"small": (100 * MB, "c")}, model=model, admit=admit) as (_, _, running):
        await trio.sleep(100)
        assert not running.job.draft_name and running.job.plan.model.head is None and running.job.counter == 1


def slow_hub(world, shelf):
    shelf.download_s = 600.0


async def test_one_from_the_hub_delays_nothing_and_drafts_once_it_is_at_the_first_stage(tmp_path, autojump_clock):
    async with far_job(tmp_path, {"small": (100 * MB, "")}, before=slow_hub) as (world, _, running):
        assert trio.current_time() < 5 and "small may draft" in said(running.job)
        await trio.sleep(590)
        assert not running.job.draft_name and running.job.counter == 1
        await trio.sleep(30)
        assert running.job.draft_name == "small" and running.job.state == "ready" and running.job.counter == 2
        assert running.info.draft.named == "small"
        assert ("cpu0", 0, SMALL.layers) in world.peers[running.job.plan.ring[0]].assigned


async def test_one_that_cannot_be_fetched_leaves_the_ring_alone(tmp_path, autojump_clock):
    async with far_job(tmp_path, {"small": (100 * MB, "")}, before=refuse_drafts) as (_, shelf, running):
        await trio.sleep(100)
        assert shelf.inspected == ["small"] and not running.job.draft_name and running.job.counter == 1
        assert "small does not draft: the owner's log says why" in said(running.job)


async def test_the_plan_says_why_a_fetched_one_does_not_pay(tmp_path, autojump_clock):
    async with far_job(tmp_path, {"small": (700 * MB, "")}, memory=2720 * MB) as (_, _, running):
        await trio.sleep(100)
        assert "small does not draft: it would need more devices" in said(running.job)


@pytest.mark.parametrize("at", ["", "a"])
async def test_a_private_job_takes_none_from_the_hub_or_another_site(tmp_path, autojump_clock, at):
    async with far_job(tmp_path, {"small": (100 * MB, at)}, private=True, memory=3000 * MB) as (_, shelf, running):
        await trio.sleep(100)
        assert not shelf.inspected and not said(running.job)


@pytest.mark.parametrize(("constraints", "last"), [({}, ""), ({"draft": "small"}, "small")])
async def test_a_ring_that_breaks_twice_drops_one_that_nobody_named(tmp_path, autojump_clock, constraints, last):
    async with far_job(tmp_path, {"small": (100 * MB, "c")}, **constraints) as (world, _, running):
        for expected in ("small", last):
            failure = peer_pb2.FailureEvent(reason="the worker ended")
            world.peers["c"].report(peer_pb2.WorkerEvent(device="cpu0", epoch=wire_epoch(running.job), failure=failure))
            await trio.sleep(60)
            assert (running.job.state, running.job.draft_name) == ("ready", expected)
        assert running.job.counter == 3


async def test_a_ring_that_has_to_move_waits_for_no_files_and_drafts_again_later(tmp_path, autojump_clock):
    async with far_job(tmp_path, {"small": (100 * MB, "ac")}, memory=9000 * MB, exclude_sites="c") as found:
        world, _, running = found
        assert running.job.plan.ring == ("a",) and running.job.draft_name
        world.drained.add("a")
        while running.job.plan.ring == ("a",):
            await trio.sleep(0.05)
        assert not running.job.draft_name
        await trio.sleep(30)
        assert running.job.plan.ring == ("b",) and running.job.draft_name


def record_of(running):
    return StoredJob.decode(StoredJob.of(running.job, running.job.plan, running.info, "", 0.0).encode())


@asynccontextmanager
async def restarted(folder, stored, drafts, *, before=lambda world, shelf: None, **sizes):
    """Yield the coordinator of a stored job, half a minute after its site has started with `drafts`."""

    async def serves(model, job):
        return False

    async with trio.open_nursery() as nursery:
        world, shelf = far_world(folder, nursery, drafts, **sizes)
        before(world, shelf)
        more = {"helpers": helpers_here(), "drafters": shelf, "serves": serves}
        registry = Registry("c", world, shelf, nursery, lambda: None, **more)
        revival = Revival(stored, world, lambda: None, resolve=shelf.located, sites=(), wait_s=0)
        registry.resume(stored, shelf, revival)
        world.coordinator = registry.get(stored.id)
        await trio.sleep(30)
        yield world.coordinator
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("kind", ["model", "head"])
async def test_a_stored_job_serves_without_the_named_draft_and_with_it_once_it_is_back(
    tmp_path, autojump_clock, monkeypatch, kind
):
    drafts = {"small": (100 * MB, "c")}
    if kind == "head":
        monkeypatch.setitem(globals(), "SMALL", replace(SMALL, head=WITH_HEAD.head, only_head=True))
        monkeypatch.setattr(head_choice, "misfit", lambda model, head: "")
    async with far_job(tmp_path, drafts, draft="small") as (_, _, running):
        stored = record_of(running)
        assert stored.plan.model.drafting or stored.plan.model.head
    async with restarted(tmp_path, stored, {}) as running:
        job = running.job
        assert job.state == "ready" and not (job.plan.model.drafting or job.plan.model.head)
        assert said(job) == "small does not draft: the owner's site cannot open it"
        assert kind == "head" or job.plan.stages == stored.plan.stages
        stored = record_of(running)
    async with restarted(tmp_path, stored, drafts) as running:
        job = running.job
        assert job.state == "ready" and (job.plan.model.drafting or job.plan.model.head)
        assert "does not draft" not in said(job)


async def test_a_stored_plan_does_not_name_a_chosen_draft_model_that_is_gone(tmp_path, autojump_clock):
    async with far_job(tmp_path, {"small": (100 * MB, "c")}) as (_, _, running):
        stored = record_of(running)
    async with restarted(tmp_path, stored, {}) as running:
        assert (running.job.state, running.job.draft_name, said(running.job)) == ("ready", "", "")


async def test_a_new_job_fails_without_the_draft_that_it_names(tmp_path, autojump_clock):
    with pytest.RaisesGroup(pytest.RaisesExc(ModelError, match="small is not here")):
        async with far_job(tmp_path, {}, draft="small"):
            pass


@pytest.mark.parametrize("at", ["c", ""], ids=["at hand", "fetched"])
@pytest.mark.parametrize("room", [False, True])
async def test_the_quota_holds_for_a_draft_model_after_a_restart(tmp_path, autojump_clock, at, room):
    async with far_job(tmp_path, {}) as (_, _, running):
        job = running.job
        job.rights.submitter = "ada"
        job.quota_bytes = sum(job.held_bytes.values()) + (1000 if room else 1) * MB
        stored = record_of(running)
    async with restarted(tmp_path, stored, {"small": (100 * MB, at)}) as running:
        assert (running.job.state, running.job.draft_name) == ("ready", "small" if room else "")


#: A GGUF file to the choice of heads. The fake sites run it with PyTorch.
GGUF = replace(LARGE, formats=(Format("q8_0", True, 1, 1, 1, 1),))


@pytest.fixture
def heads_fit(monkeypatch):
    for module in (draft_choice, head_choice):
        monkeypatch.setattr(module, "misfit", lambda model, head: "")


async def test_a_head_from_the_hub_delays_nothing_and_drafts_once_it_has_come(tmp_path, autojump_clock, heads_fit):
    async with far_job(tmp_path, {"head": (4 * MB, "")}, model=GGUF, before=slow_hub) as (_, _, running):
        assert trio.current_time() < 5 and "head may draft" in said(running.job)
        await trio.sleep(590)
        assert not running.job.draft_name and running.job.counter == 1
        await trio.sleep(100)
        assert (running.job.state, running.job.draft_name, running.job.counter) == ("ready", "head", 2)
        assert running.info.spec.head.name == "head"


async def test_a_head_that_does_not_pay_is_not_sent(tmp_path, autojump_clock, heads_fit):
    async with far_job(tmp_path, {"head": (900 * MB, "")}, model=GGUF, memory=2720 * MB) as (world, _, running):
        assigned = {site: list(peer.assigned) for site, peer in world.peers.items()}
        await trio.sleep(100)
        assert "head does not draft: it would need more" in said(running.job) and running.job.counter == 1
        assert assigned == {site: list(peer.assigned) for site, peer in world.peers.items()}


async def test_a_checkpoint_is_told_that_its_head_needs_a_gguf_file(tmp_path, autojump_clock):
    async with far_job(tmp_path, {"head": (4 * MB, "")}) as (_, shelf, running):
        await trio.sleep(100)
        assert "head does not draft: it needs the model as a GGUF file" in said(running.job) and not shelf.inspected


async def test_a_ring_that_breaks_twice_drops_a_fetched_head_for_good(tmp_path, autojump_clock, heads_fit):
    async with far_job(tmp_path, {"head": (4 * MB, "")}, model=GGUF) as (world, _, running):
        await trio.sleep(100)
        for expected in ("head", ""):
            failure = peer_pb2.FailureEvent(reason="the worker ended")
            event = peer_pb2.WorkerEvent(device="cpu0", epoch=wire_epoch(running.job), failure=failure)
            world.peers[running.job.plan.ring[-1]].report(event)
            await trio.sleep(60)
            assert (running.job.state, running.job.draft_name) == ("ready", expected)
        assert running.job.counter == 4


@pytest.mark.parametrize(("at", "epochs"), [("abc", 1), ("", 2), (None, 1)], ids=["at hand", "fetched", "gone"])
async def test_a_stored_job_keeps_its_layers_with_or_without_its_head(tmp_path, autojump_clock, heads_fit, at, epochs):
    async with far_job(tmp_path, {"head": (4 * MB, "")}, model=GGUF) as (_, _, running):
        await trio.sleep(100)
        running.job.quota_bytes = float("inf")  # as admission sets it
        stored, before = record_of(running), running.job.counter
        assert stored.plan.model.head
    async with restarted(tmp_path, stored, {} if at is None else {"head": (4 * MB, at)}, model=GGUF) as running:
        job = running.job
        assert (job.state, job.draft_name, job.counter - before) == ("ready", "" if at is None else "head", epochs)
        assert job.plan.index == stored.plan.index and bool(said(job)) == (at is not None)


FITS_ONE = {"memory": 9000 * MB, "model": replace(LARGE, context=512)}


def near_cpus(world, shelf):
    """Put the sites 10 ms apart, and make a further row cost most of a step."""
    world.rtts_s = dict.fromkeys(world.rtts_s, 0.01)
    world._device = lambda site, real=world._device: replace(real(site), flops={"float32": 3e10})


@pytest.mark.parametrize("at", ["c", ""], ids=["at hand", "to be fetched"])
async def test_a_near_site_becomes_no_stage_for_the_sake_of_drafts(tmp_path, autojump_clock, at):
    constraints = {"min_latency": "low", "sites": "a,c", "context": 512}
    async with far_job(tmp_path, {"small": (100 * MB, at)}, before=near_cpus, **FITS_ONE, **constraints) as parts:
        await trio.sleep(200)
        job = parts[-1].job
        assert (job.state, len(job.plan.ring)) == ("ready", 1)
