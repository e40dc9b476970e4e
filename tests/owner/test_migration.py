"""A ring leaves a drained site, or a slow one, with its weights at the new places first, and loses no token."""

from contextlib import nullcontext
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import pytest
import trio

from mesh.daemon.owner.deployment.deploy import shard_channels
from mesh.daemon.owner.deployment.intermediate_plans import memory_freeing_step, partial_step
from mesh.daemon.owner.deployment.layer_migration import migrate_layers
from mesh.daemon.owner.deployment.migration import (
    Migration,
    beside,
    by_device,
    feeds,
    in_place,
    prepare_migration,
    time_left_s,
    worth_mirroring,
)
from mesh.daemon.owner.job import OwnedJob
from mesh.errors import PeerUnreachable, PlanError, WorkerError
from mesh.version import THIS_RELEASE
from mesh.wire.v1 import peer_pb2
from tests.support.owner.coordinators import MEMORY, expected, request, running, tokens_of
from tests.support.owner.plans import plan, shard
from topology.model import DraftHeadSpec
from topology.weights.estimate import replay_s

NOW = plan((0, 3, shard("a")), (3, 6, shard("b")))


def devices(plan):
    return [shard.key for shard in plan.shards]


def test_a_device_that_has_another_part_gets_a_second_worker_and_one_that_keeps_its_part_does_not():
    after = plan((0, 3, shard("a")), (3, 5, shard("b")), (5, 6, shard("c")))
    assert devices(beside(after, NOW)) == ["a/cpu0", "b/cpu0#1", "c/cpu0"]


def test_the_next_plan_finds_the_worker_that_is_there():
    moved = plan((0, 3, shard("a")), (3, 6, shard("b", "cpu0#1")))
    assert devices(in_place(NOW, moved)) == ["a/cpu0", "b/cpu0#1"]
    assert devices(in_place(moved, NOW)) == ["a/cpu0", "b/cpu0"]
    twice = plan((0, 3, shard("b")), (3, 6, shard("b", "cpu0#1")))
    assert devices(in_place(twice, NOW)) == ["b/cpu0", "b/cpu0#1"]


def test_the_planner_sees_a_second_worker_only_where_a_device_has_two():
    assert by_device(plan((0, 3, shard("a")), (3, 6, shard("b", "cpu0#1")))) == NOW
    twice = plan((0, 3, shard("b")), (3, 6, shard("b", "cpu0#1")))
    assert by_device(twice) == twice


def spans(plan):
    return [(stage.start, stage.end, stage.rank0.key) for stage in plan.stages]


def test_layers_move_first_where_there_is_room_for_them():
    now = plan((0, 2, shard("a")), (2, 5, shard("b")), (5, 6, shard("c")))
    after = plan((0, 4, shard("a")), (4, 6, shard("b")))
    step = partial_step(now, after, ["a/cpu0"])
    assert spans(step) == [(0, 4, "a/cpu0"), (4, 5, "b/cpu0"), (5, 6, "c/cpu0")]
    assert spans(partial_step(step, after, ["a/cpu0", "b/cpu0"])) == spans(after)
    assert partial_step(now, after, []) is None


def test_a_ring_moves_at_once_where_a_step_would_cost_caches():
    now = plan((0, 3, shard("a")), (3, 6, shard("b")))
    assert partial_step(now, plan((0, 2, shard("a")), (2, 6, shard("b"))), ["b/cpu0"]) is None  # a gives away its last
    quantised = plan((0, 2, shard("a")), (2, 6, shard("b", backend="ggml", format="q4_1")))
    assert partial_step(quantised, plan((0, 3, shard("a")), (3, 6, shard("b", backend="ggml"))), ["a/cpu0"]) is None


def test_stages_that_move_towards_a_drained_first_one_give_their_last_layers_away_first_and_from_the_back():
    now = plan((0, 2, shard("a")), (2, 5, shard("b")), (5, 8, shard("c")), (8, 9, shard("d")))
    after = plan((0, 3, shard("b")), (3, 6, shard("c")), (6, 9, shard("d")))
    step = memory_freeing_step(now, after)
    assert [span[:2] for span in spans(step)] == [(0, 2), (2, 5), (5, 6), (6, 9)]
    step = memory_freeing_step(step, after)
    assert [span[:2] for span in spans(step)] == [(0, 2), (2, 3), (3, 6), (6, 9)]
    assert memory_freeing_step(step, after) is None


def test_no_step_leaves_a_ring_without_its_head_or_a_device_with_more_than_it_has_or_will_have():
    def last(site):
        return replace(shard(site), vocabulary=(0, 128))

    now = plan((0, 2, shard("a")), (2, 5, shard("b")), (5, 8, last("c")))
    assert memory_freeing_step(now, plan((0, 3, shard("b")), (3, 6, shard("c")), (6, 8, last("d")))) is None
    step = partial_step(now, plan((0, 2, shard("a")), (2, 6, shard("c")), (6, 8, last("d"))), ["c/cpu0"])
    assert (spans(step)[-1], step.stages[-1].rank0.vocabulary) == ((2, 8, "c/cpu0"), (0, 128))


@pytest.mark.parametrize("ready", [{"b/cpu0", "c/cpu0"}, {"c/cpu0"}])
async def test_no_step_is_taken_to_make_room_if_it_would_cost_caches(ready, monkeypatch):
    class Direct(Exception):
        pass

    async def migrate_layers(present, following, name=""):
        if following is after:
            raise Direct
        return ready

    monkeypatch.setattr("mesh.daemon.owner.deployment.migration.migrate_layers", migrate_layers)
    now = plan((0, 2, shard("a")), (2, 5, shard("b")), (5, 6, shard("c")))
    after = plan((0, 3, shard("b")), (3, 6, shard("c")))
    with nullcontext() if len(ready) == 2 else pytest.raises(Direct):
        step = await prepare_migration(
            SimpleNamespace(plan=now, addresses={}),
            after,
            SimpleNamespace(),
            None,
            in_steps=True,
            must=True,
            on_loaded=None,
            positions=None,
        )
        assert [span[:2] for span in spans(step.plan)] == [(0, 2), (2, 3), (3, 6)]


@pytest.fixture
def growing(monkeypatch):
    """Lets a ring grow whose workers answer after so many seconds, by site. Gives its channels, and who was asked."""

    async def run(now, after, seconds):
        channels, asked = [], []

        async def open_channels(wanted, addresses, name):
            channels.extend((each.connector.site, each.connector_role, each.acceptor.site) for each in wanted)

        async def load_shard(view, site, request, part, progress):
            asked.append((site, trio.current_time()))
            await trio.sleep(seconds.get(site, 0))

        monkeypatch.setattr("mesh.daemon.owner.deployment.layer_migration.load_shard", load_shard)
        job = OwnedJob("a-1", "toy", "auto", {}, "a")
        view = SimpleNamespace(release=lambda site: THIS_RELEASE)
        ready = await migrate_layers(
            SimpleNamespace(ring=job, plan=now, view=view, addresses={}, open_channels=open_channels), after
        )
        assert ready == {f"{site}/cpu0" for site, _ in asked}
        return channels, asked

    return run


async def test_a_stage_that_gives_its_last_layers_away_gets_its_inputs_again_and_feeds_the_next(growing):
    now = plan((0, 2, shard("a")), (2, 5, shard("b")), (5, 6, shard("c")))
    channels, _ = await growing(now, plan((0, 2, shard("a")), (2, 3, shard("b")), (3, 6, shard("c"))), {})
    assert channels == [("a", "shadow", "b"), ("b", "growth", "c")]
    channels, _ = await growing(now, plan((0, 1, shard("a")), (1, 5, shard("b")), (5, 6, shard("c"))), {})
    assert channels == [("a", "growth", "b")]  # the first stage has the tokens


async def test_a_stage_that_is_ready_before_the_source_of_its_inputs_is_asked_again(growing, autojump_clock):
    now = plan((0, 2, shard("a")), (2, 4, shard("b")), (4, 6, shard("c")))
    _, asked = await growing(now, plan((0, 3, shard("a")), (3, 6, shard("c"))), {"a": 30, "c": 3})
    assert [at_s for site, at_s in asked if site == "c"] == [0, 30]


async def test_a_stream_goes_on_elsewhere_when_its_site_is_drained(tmp_path, autojump_clock):
    async with running(tmp_path, names=("a", "b", "c", "d"), memory_bytes=2 * MEMORY) as world:
        await world.coordinator.job.wait_ready()
        before = world.coordinator.job.plan
        victim = next(site for site in reversed(before.ring) if site != "a") if len(before.sites) > 1 else "a"

        times = []

        def drain(count):
            times.append(trio.current_time())
            if count == 10:
                world.drained.add(victim)

        tokens, _, _ = await tokens_of(world, request(200), drain)
        assert tokens == expected(200)
        job = world.coordinator.job
        assert victim not in job.plan.sites
        assert (job.counter, job.recovery_log.losses) == (2, 0)
        assert max(later - one for one, later in pairwise(times)) < 0.5
        told = job.recovery_log.last[-1]
        assert (told.failed, told.noticed.how) == (f"{victim} is drained", "drain")
        for shard_ in job.plan.shards:
            assert 1 in world.peers[shard_.site].prepared  # loaded under the epoch that still served


async def test_the_channels_of_the_next_ring_are_opened_while_the_present_one_serves(tmp_path, autojump_clock):
    async with running(tmp_path, names=("a", "b", "c", "d")) as world:
        job = world.coordinator.job
        await job.wait_ready()
        before = job.plan
        world.drained.add(before.ring[-1])
        await tokens_of(world, request(200))
        new = set(shard_channels(job.plan)) - set(shard_channels(before))
        assert new
        for channel in new:
            assert (1, channel.acceptor.key, "spare") in world.peers[channel.connector.site].roles


@pytest.mark.parametrize("drained_too", [False, True])
async def test_a_drain_in_steps_keeps_its_goal_while_that_can_be_reached(
    tmp_path, autojump_clock, monkeypatch, drained_too
):
    goals = []

    async def in_two_steps(present, following, *_, **__):
        goals.append(following)
        if len(goals) > 1:
            return Migration(following)
        chosen = following.sites[0]
        world.bandwidths[chosen] = 1e6  # the planner would go elsewhere now
        world.drained |= {chosen} if drained_too else set()
        return Migration(present.plan)

    monkeypatch.setattr("mesh.daemon.owner.rings.preparation.prepare_migration", in_two_steps)
    async with running(tmp_path, memory_bytes=2 * MEMORY) as world:
        await world.coordinator.job.wait_ready()
        world.drained |= set(world.coordinator.job.plan.sites)
        await trio.sleep(10)
        first, second = goals
        assert (second.sites != first.sites) == drained_too


def drain_last_stage(world):
    """Drain a site of the ring. Returns the ring's sites, and the peers of the others."""
    sites = world.coordinator.job.plan.ring
    world.drained.add(sites[-1])
    return sites, [peer for name, peer in world.peers.items() if name not in sites]


@pytest.mark.parametrize("step", ["connect", "ping"])
async def test_a_ring_serves_on_if_its_new_worker_dies_before_the_switch(tmp_path, autojump_clock, step):
    async with running(tmp_path, names=tuple("abcd")) as world:
        job, epochs_at_death = world.coordinator.job, []
        await job.wait_ready()
        sites, (spare,) = drain_last_stage(world)
        usual = getattr(spare, step)

        async def die_once(*arguments):
            await usual(*arguments)
            if not epochs_at_death:
                epochs_at_death.append(job.counter)
                spare.workers.clear()

        setattr(spare, step, die_once)
        assert (await tokens_of(world, request(200)))[0] == expected(200)
        assert (epochs_at_death, spare.prepared) == ([1], [1, 1, 2])
        assert (sites[-1] in job.plan.sites, job.counter, job.recovery_log.losses) == (False, 2, 0)


async def test_the_death_of_a_new_worker_at_a_site_of_the_ring_is_no_loss(tmp_path, autojump_clock):
    async with running(tmp_path, names=tuple("abcd")) as world:
        job = world.coordinator.job
        await job.wait_ready()
        failure = peer_pb2.FailureEvent(reason="the worker was killed", fatal=True)
        event = peer_pb2.WorkerEvent(device="cpu0#1", epoch=world.epoch(job), failure=failure)
        world.peers[job.plan.ring[0]].report(event)
        await trio.sleep(5)
        assert job.counter == 1


@pytest.mark.parametrize("error", [WorkerError("it has crashed"), PlanError("another job has taken the memory")])
async def test_a_drain_turns_to_another_device_if_its_new_worker_keeps_failing(tmp_path, autojump_clock, error):
    async with running(tmp_path, names=tuple("abcde")) as world:
        job = world.coordinator.job
        await job.wait_ready()
        _, (failing, sound) = drain_last_stage(world)
        failing.prepare_error, world.bandwidths[sound.site] = error, 1e8
        await trio.sleep(20)
        assert (sound.site in job.plan.sites, job.counter, job.recovery_log.losses) == (True, 2, 0)


async def test_a_ring_does_not_stop_for_a_new_site_that_has_fallen_silent(tmp_path, autojump_clock):
    async with running(tmp_path, names=tuple("abcd")) as world:
        job = world.coordinator.job
        await job.wait_ready()
        _, (spare,) = drain_last_stage(world)
        spare.ping_errors = [PeerUnreachable("silent")] * 100
        await trio.sleep(10)
        assert (spare.prepared, job.counter) == ([1], 1)


async def test_a_site_that_is_leaving_gets_away_without_its_new_worker(tmp_path, autojump_clock):
    async with running(tmp_path, names=tuple("abcd")) as world:
        job = world.coordinator.job
        await job.wait_ready()
        sites, (spare,) = drain_last_stage(world)
        world.is_leaving, spare.prepare_error = world.drained.__contains__, WorkerError("it was killed")
        while job.counter == 1:
            await job.changed()
        spare.prepare_error = None
        await trio.sleep(5)
        assert job.is_ready and sites[-1] not in job.plan.sites


async def test_a_job_stays_while_there_is_no_other_place(tmp_path, autojump_clock):
    async with running(tmp_path, memory_bytes=1_500_000) as world:
        await world.coordinator.job.wait_ready()
        world.drained.add("b")
        assert (await tokens_of(world, request(200)))[0] == expected(200)
        assert world.coordinator.job.counter == 1


async def test_a_plan_on_preliminary_speeds_is_made_again_when_the_devices_are_calibrated(tmp_path, autojump_clock):
    async with running(tmp_path, memory_bytes=2 * MEMORY) as world:
        world.preliminary |= {"a", "b", "c"}
        job = world.coordinator.job
        await job.wait_ready()
        assert job.plan.sites == ("a",)
        assert any("preliminary" in line for line in job.plan.why)

        def calibrate(count):
            if count == 10:
                world.preliminary.clear()
                world.bandwidths["b"] = 1e10

        tokens, _, _ = await tokens_of(world, request(100), calibrate)
        assert tokens == expected(100)
        assert (job.plan.sites, job.counter) == (("a",), 1)  # no request gets other last bits
        await trio.sleep(5)
        assert (job.plan.sites, job.counter, job.recovery_log.losses) == (("b",), 2, 0)
        assert job.recovery_log.last[-1].failed == "a/cpu0, b/cpu0, c/cpu0 are calibrated now"
        assert 1 in world.peers["b"].prepared  # loaded beside the ring that still served


async def test_a_calibration_moves_no_job_to_another_shape_than_was_asked_for(tmp_path, autojump_clock):
    async with running(tmp_path, ("a", "b"), 2 * MEMORY, {"stages": 2}) as world:
        world.preliminary.add("a")
        job, whole = world.coordinator.job, world.snapshot
        await job.wait_ready()
        world.snapshot = world.recent = lambda: whole().without({"b"})  # as while gossip suspects it
        world.preliminary.clear()
        await trio.sleep(5)
        assert (len(job.plan.stages), job.counter) == (2, 1)


async def test_a_site_that_leaves_before_its_calibration_moves_no_job(tmp_path, autojump_clock):
    async with running(tmp_path, memory_bytes=2 * MEMORY, constraints={"rebalance": False}) as world:
        world.preliminary.add("c")
        job, whole = world.coordinator.job, world.snapshot
        await job.wait_ready()
        world.bandwidths["b"] = 1e10  # so that planning again would move the job
        world.snapshot = world.recent = lambda: whole().without({"c"})
        await trio.sleep(5)
        assert (job.plan.sites, job.counter) == (("a",), 1)


async def test_a_plan_that_proves_right_stays_and_tells_the_measured_figures(tmp_path, autojump_clock):
    async with running(tmp_path, memory_bytes=2 * MEMORY) as world:
        world.preliminary.add("a")
        job = world.coordinator.job
        await job.wait_ready()
        before = job.plan
        world.preliminary.clear()
        world.bandwidths["a"] = 0.9e9
        await trio.sleep(5)
        assert (job.plan.index, job.counter) == (before.index, 1)
        assert job.plan.predicted.token_ms > before.predicted.token_ms
        assert not any("preliminary" in line for line in job.plan.why)


def test_no_intermediate_plan_keeps_a_draft_head_that_the_next_plan_drops():
    now = replace(NOW, model=replace(NOW.model, head=DraftHeadSpec(1, 1, 1, True)))
    after = plan((0, 3, shard("a")), (3, 5, shard("c")), (5, 6, shard("d")))
    assert partial_step(NOW, after, ["c/cpu0"]) is not None
    assert partial_step(now, after, ["c/cpu0"]) is None


def test_a_ring_without_taps_feeds_no_new_stage_that_expects_them():
    after = plan((0, 2, shard("x")), (2, 6, shard("y")))
    tapping = replace(after, model=replace(after.model, head=DraftHeadSpec(1, 1, 1, True, taps=(1, 4))))
    loaded = ["x/cpu0", "y/cpu0"]
    assert feeds(NOW, after, loaded) and not feeds(NOW, tapping, loaded)


def test_no_mirror_slows_the_answers_that_a_ring_finishes_before_it_moves():
    """The stage at b has no source of its new inputs, so it stays cold."""
    shifted = plan((0, 2, shard("a", "cpu0#1")), (2, 6, shard("b")))
    assert worth_mirroring(NOW, shifted, ["b/cpu0"], ["a/cpu0#1"], 10**7) == set()
    assert worth_mirroring(NOW, shifted, ["b/cpu0"], ["a/cpu0#1"], 1) == {"a/cpu0#1"}, "a short pause is not avoided"
    elsewhere = plan((0, 2, shard("x")), (2, 6, shard("b")))
    assert worth_mirroring(NOW, elsewhere, ["b/cpu0"], ["x/cpu0"], 10**7) == {"x/cpu0"}
    warm = plan((0, 2, shard("a", "cpu0#1")), (2, 6, shard("y")))
    assert worth_mirroring(NOW, warm, [], ["a/cpu0#1", "y/cpu0"], 10**7) == {"a/cpu0#1", "y/cpu0"}


def test_the_prompts_of_a_backlog_add_up_in_the_time_that_a_ring_needs_to_finish():
    """A ring that took itself to be near the end would hold new requests back for the whole backlog."""
    ring = plan((0, 6, shard("a")))
    ring = replace(ring, predicted=replace(ring.predicted, first_token_ms=1000, token_ms=100, bottleneck_share=1.0))
    prompt = SimpleNamespace(prompt_tokens=ring.context, tokens=0, max_tokens=20)
    answer = SimpleNamespace(prompt_tokens=ring.context, tokens=10, max_tokens=60)
    assert time_left_s(ring, [prompt]) == pytest.approx(1 + 2)
    assert time_left_s(ring, [answer, *[prompt] * 40]) == pytest.approx(replay_s(ring, 40 * ring.context) + 5)
