"""What is refused leaves nothing behind and says who holds what is missing; what a recovery drops is said."""

from contextlib import asynccontextmanager

import pytest
import trio

from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.dropped import dropped
from mesh.daemon.owner.planning.holders import MAX_NAMED, holders
from mesh.daemon.owner.registry import Registry
from mesh.errors import ModelError, PeerUnreachable, PlanError
from tests.support.owner.coordinators import ALL_NEEDED, running
from tests.support.owner.job_fakes import World, helpers_here, write_tokenizer
from topology import Constraints
from topology.explain.eviction import RunningJob
from topology.snapshot import Device, Site, Snapshot

ADA = User("ada")


@asynccontextmanager
async def owner(tmp_path, memory_bytes=12_000_000):
    async with trio.open_nursery() as nursery:
        world = World(("a", "b", "c"), nursery, write_tokenizer(tmp_path), memory_bytes)
        yield world, Registry("a", world, world.inspector, nursery, lambda: None, helpers=helpers_here(), serves=None)
        nursery.cancel_scope.cancel()


async def test_a_job_without_a_plan_is_refused_with_the_reason_and_forgotten(tmp_path, autojump_clock):
    async with owner(tmp_path, 10_000) as (_, registry):
        with pytest.raises(PlanError, match="memory"):
            await registry.wait_planned(ADA, registry.submit(ADA, "toy", "auto", {}))
        assert not list(registry)


async def test_a_model_that_cannot_be_read_is_refused_and_forgotten(tmp_path, autojump_clock):
    async with owner(tmp_path) as (world, registry):
        world.inspector_error = ModelError("no such folder")
        with pytest.raises(ModelError, match="no such folder"):
            await registry.wait_planned(ADA, registry.submit(ADA, "toy", "auto", {}))
        assert not list(registry)


async def test_a_job_whose_caller_goes_away_before_it_has_a_plan_ends(tmp_path, autojump_clock):
    async with owner(tmp_path) as (_, registry):
        job = registry.submit(ADA, "toy", "auto", {})
        with trio.move_on_after(0.001):
            await registry.wait_planned(ADA, job)
        while not job.ended:
            await job.changed()
        assert not list(registry)


async def test_a_job_that_would_get_another_plan_than_the_one_looked_at_is_refused(tmp_path, autojump_clock):
    async with owner(tmp_path) as (_, registry):
        plan = await registry.plan("toy", "auto", {})
        with pytest.raises(PlanError, match=f"has changed, and its index is now {plan.index}: see `mesh plan`"):
            await registry.wait_planned(ADA, registry.submit(ADA, "toy", "auto", {}, index="000000000000"))
        assert not list(registry)
        await registry.wait_planned(ADA, registry.submit(ADA, "toy", "auto", {}, index=plan.index))


async def test_a_job_that_has_a_plan_stays(tmp_path, autojump_clock):
    async with owner(tmp_path) as (world, registry):
        job = registry.submit(ADA, "toy", "auto", {})
        world.coordinator = registry.get(job.id)
        await registry.wait_planned(ADA, job)
        assert job.plan is not None
        await job.wait_ready()
        assert [coordinator.job for coordinator in registry] == [job]


async def test_who_holds_the_missing_memory_is_named(tmp_path, autojump_clock):
    async with owner(tmp_path) as (world, registry):
        world.held = {"old": ("b", RunningJob("old", 0, {f"{site}/cpu0": 12_000_000 for site in "abc"}))}
        said = r"held now: job old of b 34\.3 MiB \(a/cpu0, b/cpu0, c/cpu0\)"
        with pytest.raises(PlanError, match=said):
            await registry.wait_planned(ADA, registry.submit(ADA, "toy", "auto", {}))
        with pytest.raises(PlanError, match=said):
            await registry.plan("toy", "auto", {})


def test_holders_are_named_largest_first_with_other_work_and_slots_together():
    device = Device("cpu0", "cpu", "test", 1000 << 20, 100 << 20, {"float32": 1e9}, 1e9)
    snapshot = Snapshot((Site("a", "here", (device,)), Site("b", "here", (device,))), ())
    jobs = {
        "x": ("a", RunningJob("x", 0, {"a/cpu0": 300 << 20, "a/cpu0#1": 400 << 20})),
        "y": ("b", RunningJob("y", 0, {"b/cpu0": 900 << 20, "gone/cpu0": 5})),
    }
    assert holders(snapshot, jobs) == [
        "job y of b 900 MiB (b/cpu0)",
        "job x of a 700 MiB (a/cpu0)",
        "other work 200 MiB (a/cpu0)",
    ]
    many = {f"j{i}": ("a", RunningJob(f"j{i}", 0, {"a/cpu0": 150 << 20})) for i in range(6)}
    assert holders(snapshot, many)[MAX_NAMED:] == ["3 more"]


async def test_wishes_that_a_recovery_cannot_keep_are_told_with_the_plan(tmp_path, autojump_clock):
    async with running(tmp_path, constraints={"stages": 3}) as world:
        job = world.coordinator.job
        await job.wait_ready()
        assert not any("dropped" in line for line in job.plan.why)
        world.peers["c"].kill()
        await trio.sleep(5)
        await job.wait_ready()
        assert "dropped by a recovery: stages=3 was asked, 2 is left" in job.plan.why


async def test_a_job_that_has_not_served_yet_is_refused_rather_than_given_less_than_was_asked(tmp_path, autojump_clock):
    async with running(tmp_path, constraints={"stages": 3}) as world:
        while (job := world.coordinator.job).plan is None:
            await job.changed()
        world.peers["c"].kill()
        with pytest.raises(PlanError, match=r"c.*; no other plan meets the constraints: stages=3 was asked, 2 is left"):
            await job.wait_ready()


async def test_a_site_that_fails_for_a_moment_is_waited_for_where_no_other_plan_is_as_asked(tmp_path, autojump_clock):
    async with running(tmp_path, constraints={"stages": 3}) as world:
        job, peer = world.coordinator.job, world.peers["c"]
        left = 2

        async def refuse(request, progress):
            nonlocal left
            left -= 1
            if not left:
                del peer.prepare
            peer.ping_errors = [PeerUnreachable("c is known by its former key")] * 2
            raise peer.ping_errors[0]

        peer.prepare = refuse
        await job.wait_ready()
        assert not left and len(job.plan.stages) == 3


async def test_each_wish_that_can_be_dropped_has_its_line(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        plan = world.coordinator.job.plan
    constraints = {
        "replicas": 2,
        "standbys": 1,
        "max_sites": 1,
        "stages": 2,
        "shards": [2, 1],
        "max_token_latency_ms": 1e-3,
        "min_tokens_per_s": 1e9,
    }
    lines = dropped(Constraints.parse(constraints), plan, rings=1)
    assert [line.split("=")[0] for line in lines] == list(constraints)
    assert dropped(Constraints(), plan, rings=1) == ()


def outrace(world, site, after_s=0.0):
    """Another job takes all memory of a site just before this one's worker asks for it. Returns the refused epochs."""
    refused, prepare = [], world.peers[site].prepare

    async def refuse(request, progress):
        if refused and not world.held:
            return await prepare(request, progress)
        await trio.sleep(after_s)
        refused.append(request.epoch.counter)
        world.held["other"] = (site, RunningJob("other", 0, {f"{site}/cpu0": world.memory_bytes}))
        raise PlanError(f"{site}/cpu0 has 0 B left")

    world.peers[site].prepare = refuse
    return refused


async def test_a_new_job_does_not_ask_again_for_memory_that_another_took_first(tmp_path, autojump_clock):
    async with running(tmp_path, memory_bytes=ALL_NEEDED) as world:
        job, refused = world.coordinator.job, outrace(world, "b")
        with pytest.raises(PlanError, match="held now: job other of b"):
            await job.wait_ready()
        assert refused == [1]
        assert not job.status().waiting_for


async def test_a_requested_model_that_loses_the_race_waits_for_its_turn(tmp_path, autojump_clock):
    async with running(tmp_path, memory_bytes=ALL_NEEDED) as world:
        job, refused = world.coordinator.job, outrace(world, "b")
        job.is_requested = True
        await trio.sleep(60)
        world.held.clear()
        await job.wait_ready()
        assert refused == [1]


async def test_two_new_jobs_that_each_took_a_part_do_not_both_fail(tmp_path, autojump_clock):
    async with running(tmp_path, memory_bytes=ALL_NEEDED) as world:
        job, refused = world.coordinator.job, outrace(world, "b", after_s=0.5)
        while not job.waiting:
            job.raise_if_ended()
            await job.changed()
        assert job.status().waiting_for == "memory at b/cpu0, which another job took first"
        await trio.sleep(0.1)
        assert world.peers["a"].released == [(1, ())], "the other job may have this part now"
        world.held.clear()  # but it has backed out as well
        await job.wait_ready()
        assert (refused, job.counter, job.waiting) == ([1], 2, "")


async def test_a_job_that_serves_after_a_refusal_counts_its_memory_as_its_own(tmp_path, autojump_clock):
    async with running(tmp_path, names=("a", "b", "c", "d"), memory_bytes=ALL_NEEDED) as world:
        job = world.coordinator.job
        outrace(world, "b")
        await job.wait_ready()
        assert job.counter == 2
        world.held.clear()
        world.drained.add("c")
        await trio.sleep(20)
        assert job.is_ready and sorted(job.plan.sites) == ["a", "b", "d"]
