"""A standby loads what a shard holds, is nobody's loss, and serves at once when the shard's site is gone."""

from dataclasses import replace

import pytest
import trio

from mesh.daemon.jobs import peers
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.timing import STEADY_S
from mesh.errors import WorkerError
from mesh.wire.v1 import peer_pb2
from tests.support.owner.coordinators import expected, request, running, tokens_of
from tests.support.owner.job_fakes import World, coordinator, write_tokenizer
from topology.plan import Standby

MEMORY = 2_250_000


async def run(tmp_path, during, **constraints):
    async with trio.open_nursery() as nursery:
        world = World(("a", "b", "c", "d", "e", "f"), nursery, write_tokenizer(tmp_path), MEMORY)
        job = OwnedJob("j", "toy", "auto", {"standbys": 1, **constraints}, owner="a")
        world.coordinator = coordinator(job, world)
        nursery.start_soon(world.coordinator.run)
        with trio.fail_after(30):
            await job.wait_ready()
            await trio.sleep(5 if constraints else 2)
        with trio.fail_after(3 * STEADY_S):
            result = await during(world, job)
        nursery.cancel_scope.cancel()
        return result


async def test_a_standby_holds_the_layers_of_a_shard_and_is_not_connected(tmp_path, autojump_clock):
    async def during(world, job):
        (standby,) = job.plan.standbys
        stage = job.plan.stages[standby.stage]
        assert world.peers[standby.site].assigned == [(standby.device, stage.start, stage.end)]
        assert standby.site not in job.plan.sites
        assert job.status().standing_by == [standby.key]

    await run(tmp_path, during)


async def test_losing_a_standby_is_no_loss_to_the_job(tmp_path, autojump_clock):
    async def during(world, job):
        epoch = job.epoch
        world.peers[job.plan.standbys[0].site].kill()
        await job.changed()
        assert not job.lead.standbys.ready
        await trio.sleep(20)
        assert (job.state, job.epoch) == ("ready", epoch)

    await run(tmp_path, during)


async def test_the_standby_takes_the_place_of_a_lost_site(tmp_path, autojump_clock):
    async def during(world, job):
        standby = job.plan.standbys[0]
        lost = job.plan.stages[standby.stage].rank0.site
        world.peers[lost].kill()
        await trio.sleep(3)
        await job.wait_ready()
        assert standby.site in job.plan.sites
        assert lost not in job.plan.sites

    await run(tmp_path, during)


async def test_after_a_standby_took_over_another_one_stands_by(tmp_path, autojump_clock):
    async def during(world, job):
        former = job.plan.standbys[0]
        world.peers[job.plan.stages[former.stage].rank0.site].kill()
        await trio.sleep(3)
        await job.wait_ready()
        await trio.sleep(3)
        (standby,) = job.plan.standbys
        assert standby.site not in {former.site, *job.plan.sites}
        assert world.peers[standby.site].assigned[-1][0] == standby.device

    await run(tmp_path, during)


async def test_the_next_standby_takes_over_without_a_plan_too(tmp_path, autojump_clock):
    async def during(world, job):
        async def never(info):
            await trio.sleep_forever()

        world.coordinator.rings.lead.planning.following = never
        for _ in range(2):
            (standby,) = job.plan.standbys
            world.peers[job.plan.stages[standby.stage].rank0.site].kill()
            await trio.sleep(6)
            assert job.state == "ready" and standby.site in job.plan.sites

    await run(tmp_path, during)


async def test_a_standby_that_never_finishes_loading_is_no_loss_to_the_job(tmp_path, autojump_clock, monkeypatch):
    deadline_s = 600.0  # six hours take a minute to simulate
    monkeypatch.setattr(peers, "PREPARE_DEADLINE_S", deadline_s)
    async with trio.open_nursery() as nursery:
        world = World(("a", "b", "c", "d", "e", "f"), nursery, write_tokenizer(tmp_path), MEMORY)
        job = OwnedJob("j", "toy", "auto", {"standbys": 1}, owner="a")
        for peer in world.peers.values():
            prepare = peer.prepare

            async def stuck_once_ready(request, progress, prepare=prepare):
                if job.state == "ready":
                    await trio.sleep_forever()
                return await prepare(request, progress)

            peer.prepare = stuck_once_ready
        world.coordinator = coordinator(job, world)
        nursery.start_soon(world.coordinator.run)
        await job.wait_ready()
        await trio.sleep(deadline_s + 60)
        assert job.state == "ready", job.error
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("reporter", ["itself", "its neighbour"])
async def test_the_standby_takes_the_place_of_a_worker_that_died_at_a_site_that_lives(
    tmp_path, autojump_clock, reporter
):
    async def during(world, job):
        async def never(info):
            await trio.sleep_forever()

        world.coordinator.rings.lead.planning.following = never
        (standby,) = job.plan.standbys
        dead, before = (job.plan.stages[standby.stage - back].rank0 for back in (0, 1))
        if reporter == "itself":
            world.fail(dead.site, "out of memory")
        else:
            world.fail(before.site, "the channel broke", neighbour=dead.key)
        await trio.sleep(1)
        assert job.state == "ready"
        assert job.plan.stages[standby.stage].rank0.key == standby.key

    await run(tmp_path, during)


async def test_a_job_gets_a_standby_again_although_the_planner_would_not_keep_the_one_that_took_over(
    tmp_path, autojump_clock
):
    async def during(world, job):
        async def unchanged(info, plan):
            return plan

        world.coordinator.rings.lead.planning.renewed = unchanged
        world.fail(job.plan.stages[job.plan.standbys[0].stage].rank0.site, "out of memory")
        await trio.sleep(5)
        assert not job.plan.standbys
        await trio.sleep(STEADY_S + 10)
        assert (job.state, len(job.lead.standbys.ready)) == ("ready", 1)

    await run(tmp_path, during)


async def lose_the_mirrored_stage(world, job, *, standby_tells=True):
    """In the middle of an answer, soon after all workers have said what they hold. Returns the standby."""
    (standby,) = job.plan.standbys
    lost = job.plan.stages[standby.stage].rank0.site

    def at(count):
        if count == 5:
            held = peer_pb2.Held(request="j.request-a1", number=9, positions=4, outputs=4, epoch=1)
            for site in (*job.plan.sites, standby.site):
                holds = peer_pb2.HoldsEvent(held=[held] if standby_tells or site != standby.site else [])
                world.peers[site].report(peer_pb2.WorkerEvent(device="cpu0", epoch=world.epoch(job), holds=holds))
        elif count == 10:
            world.peers[lost].ping_errors = [AssertionError("it was asked whether it lives")]
            world.peers[lost].kill()

    assert (await tokens_of(world, request(30), at))[0] == expected(30)
    assert job.recovery_log.losses == 1
    assert job.plan.stages[standby.stage].rank0.key == standby.key
    return standby


async def test_a_standby_that_follows_takes_over_with_one_call_to_each_peer(tmp_path, autojump_clock):
    async def during(world, job):
        standby = await lose_the_mirrored_stage(world, job)
        for site in job.plan.sites:
            (call,) = world.peers[site].at_once
            assert (call.epoch.counter, world.peers[site].prepared) == (2, [1])
        assert [(each.number, each.starts[standby.stage]) for each in call.resumed] == [(9, 4)]

    await run(tmp_path, during, mirror=True)


async def test_workers_are_asked_what_they_hold_if_one_no_longer_holds_what_it_said(tmp_path, autojump_clock):
    async def during(world, job):
        world.peers[job.plan.standbys[0].site].at_once_error = WorkerError("0 are held here")
        await lose_the_mirrored_stage(world, job)
        assert {tuple(world.peers[site].prepared) for site in job.plan.sites} == {(1, 3)}

    await run(tmp_path, during, mirror=True)


async def test_workers_are_asked_what_they_hold_if_one_has_not_told_of_a_request(tmp_path, autojump_clock):
    async def during(world, job):
        await lose_the_mirrored_stage(world, job, standby_tells=False)
        assert not any(peer.at_once for peer in world.peers.values())

    await run(tmp_path, during, mirror=True)


async def test_a_standby_that_notices_the_loss_of_its_stage_first_takes_over(tmp_path, autojump_clock):
    async def during(world, job):
        async def never(info):
            await trio.sleep_forever()

        world.coordinator.rings.lead.planning.following = never
        (standby,) = job.plan.standbys
        dead = job.plan.stages[standby.stage].rank0
        world.fail(standby.site, "the channel broke", neighbour=dead.key)
        await trio.sleep(0.1)
        world.fail(dead.site, "killed")
        await trio.sleep(1)
        assert (job.state, job.plan.stages[standby.stage].rank0.key) == ("ready", standby.key)

    await run(tmp_path, during, mirror=True)


async def test_the_neighbours_of_a_stage_without_a_standby_are_connected_before_it_is_lost(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        await trio.sleep(1)
        ends = [stage.rank0 for stage in world.coordinator.job.plan.stages]
        assert len(ends) == 3
        for before, behind in zip(ends, ends[2:] + ends[:2], strict=True):
            assert (1, behind.key, "spare") in world.peers[before.site].roles


async def test_sites_that_stand_by_for_each_other_are_asked_if_both_connections_break(tmp_path, autojump_clock):
    async def during(world, job):
        one, other = (stage.rank0 for stage in job.plan.stages[:2])
        crossed = Standby(other.site, "cpu1", 0, 0, 1), Standby(one.site, "cpu1", 1, 0, 1)
        job.lead.amend_plan(replace(job.plan, standbys=crossed))
        job.lead.standbys = replace(job.lead.standbys, ready=frozenset(each.key for each in crossed))
        live = LiveEpoch(job.lead, job.plan, world, world.coordinator.rings.lead.serving, {})
        live._broken = {one.site}
        assert await live.unreachable_sites({one.site}) == {one.site}
        live._broken = {one.site, other.site}
        assert not await live.unreachable_sites({one.site, other.site})

    await run(tmp_path, during)
