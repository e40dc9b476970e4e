"""Jobs that nobody holds any more stay for a while, give way to all others, and end."""

import math
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import pytest
import trio

from mesh.daemon.owner.idle import end_when_idle
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.registry import Registry
from mesh.errors import UNLOADED, JobCancelled, JobNotFound, ModelError, RequestError
from mesh.protocol.job_states import JobState
from mesh.wire.v1 import peer_pb2
from tests.support.owner.coordinators import request
from tests.support.owner.job_fakes import World, helpers_here, serve, write_tokenizer
from tests.support.owner.registries import ADA, MEMORY

ASKED = "toy", "auto", {"context": 64}


@asynccontextmanager
async def served(tmp_path):
    """A registry with one job that is ready."""

    async def serves(model, job):
        await trio.lowlevel.checkpoint()
        return model == job.model

    async with trio.open_nursery() as nursery:
        world = World(("a", "b"), nursery, write_tokenizer(tmp_path), MEMORY)
        registry = Registry("a", world, world.inspector, nursery, lambda: None, helpers=helpers_here(), serves=serves)
        job = registry.submit(ADA, *ASKED)
        world.coordinator = registry.get(job.id)
        with trio.fail_after(60):
            await job.wait_ready()
        yield registry, job
        nursery.cancel_scope.cancel()


async def test_a_job_that_was_taken_back_ends_once_it_was_idle(tmp_path, autojump_clock):
    async with served(tmp_path) as (registry, job):
        registry.take_back(ADA, job.id, keep_alive_s=300)
        assert job.status().keep_alive_s == 300
        await trio.sleep(290)
        assert job.state == "ready"
        await trio.sleep(50)
        assert job.state == "cancelled"


async def test_a_job_that_may_stay_for_next_to_nothing_does_not_keep_the_loop_busy(autojump_clock):
    looks = 0

    class Requests:
        @property
        def is_busy(self):
            nonlocal looks
            looks += 1
            assert looks < 100
            return False

        async def confirm_idle(self):
            return True

    job = OwnedJob("j", "toy", "auto", {}, "a", state=JobState.LOADING, keep_alive_s=1e-9)
    coordinator = SimpleNamespace(
        job=job,
        requests=Requests(),
        unload=lambda: job.transition(JobState.CANCELLED),
    )
    with trio.move_on_after(10):
        await end_when_idle(coordinator)
    job.transition(JobState.READY)
    with trio.fail_after(2):
        await end_when_idle(coordinator)
    assert job.ended


async def test_whoever_submits_the_model_again_finds_and_holds_it(tmp_path, autojump_clock):
    async with served(tmp_path) as (registry, job):
        registry.take_back(ADA, job.id, keep_alive_s=300)
        await trio.sleep(200)
        assert await registry.share(ADA, *ASKED) == (job, True)
        assert job.status().keep_alive_s == 0
        await trio.sleep(1000)
        assert job.state == "ready"
        registry.take_back(ADA, job.id)
        await job.changed()
        assert job.ended


async def test_it_gives_way_to_any_other_job_without_counting_as_failed(tmp_path, autojump_clock):
    async with served(tmp_path) as (registry, job):
        other = peer_pb2.DisplaceRequest(job=job.id, by="x", priority=0, owner="b")
        with pytest.raises(RequestError, match="has priority 0"):
            await registry.evict(other)
        registry.take_back(ADA, job.id, keep_alive_s=300)
        await registry.evict(other)
        assert job.state == "cancelled"


@pytest.mark.parametrize("way", ["eviction", "reload", "keep-alive"])
async def test_a_job_that_is_being_unloaded_admits_no_request(tmp_path, autojump_clock, way):
    """Its client loads the model again, but only for a request that has not begun."""
    async with served(tmp_path) as (registry, job):
        coordinator, events = registry.get(job.id), []
        registry.take_back(ADA, job.id, keep_alive_s=300)
        if way == "eviction":
            await registry.evict(peer_pb2.DisplaceRequest(job=job.id, by="x", owner="b", only_idle=True))
        elif way == "reload":
            coordinator.drain()
        else:
            job.keep_alive_s = 1e-9
            autojump_clock.jump(0.001)
            await end_when_idle(coordinator)
        message = request(3)
        message.job = job.id
        with pytest.raises(JobCancelled) as raised:
            await serve(registry._view, message, events.append, user=ADA)
        assert (raised.value.reason, events) == (UNLOADED, [])


@pytest.mark.parametrize("lead_ms", [-60, -3, -1, 0, 0.5, 1, 2, 5])
@pytest.mark.parametrize("entry", "ab")
async def test_a_request_that_meets_an_eviction_gets_all_or_nothing(tmp_path, autojump_clock, entry, lead_ms):
    async with served(tmp_path) as (registry, job), trio.open_nursery() as nursery:
        registry.take_back(ADA, job.id, keep_alive_s=300)
        message, tokens = request(10), []
        message.job = job.id

        async def evict():
            await trio.sleep(0.1 - lead_ms / 1e3)
            with suppress(RequestError):
                await registry.evict(peer_pb2.DisplaceRequest(job=job.id, by="x", owner="b", only_idle=True))

        nursery.start_soon(evict)
        await trio.sleep(0.1)
        with suppress(JobCancelled, JobNotFound):
            await serve(registry._view, message, lambda event: tokens.extend(event.token_ids), user=ADA, at=entry)
        assert len(tokens) == (0 if job.ended or registry.get(job.id).cancelled else 10)


@pytest.mark.parametrize("seconds", [-1.0, math.nan, math.inf])
async def test_a_time_that_is_none_is_refused(tmp_path, autojump_clock, seconds):
    async with served(tmp_path) as (registry, job):
        with pytest.raises(RequestError, match="keep_alive_s"):
            registry.take_back(ADA, job.id, keep_alive_s=seconds)
        assert job.rights.submissions.total() == 1


async def test_a_model_from_the_hub_is_fetched_before_it_is_planned(tmp_path, autojump_clock):
    async def fetch(model, told):
        told(0, 0)
        await trio.sleep(3600)
        told(50, 100)
        await trio.sleep(3600)
        if model == "org/gone":
            raise ModelError("the hub has no such model")

    async with trio.open_nursery() as nursery:
        world = World(("a", "b"), nursery, write_tokenizer(tmp_path), MEMORY)
        options = {"helpers": helpers_here(), "serves": None, "hub": SimpleNamespace(fetch=fetch)}
        registry = Registry("a", world, world.inspector, nursery, lambda: None, **options)
        job, gone = (registry.submit(ADA, model, "auto", {"context": 64}) for model in ("toy", "org/gone"))
        world.coordinator = registry.get(job.id)
        with trio.fail_after(1):
            await registry.wait_planned(ADA, job)
        assert (job.state, job.plan) == ("fetching", None)
        await trio.sleep(4000)
        assert (job.progress.loaded_bytes, job.progress.total_bytes) == (50, 100)
        await job.wait_ready()
        while not gone.ended:
            await gone.changed()
        with pytest.raises(ModelError, match="no such model"):
            gone.raise_if_ended()
        nursery.cancel_scope.cancel()
