"""A request that always breaks the ring is ended, a job that keeps breaking fails, and both after a bounded time."""

import json
from itertools import pairwise

import pytest
import trio

from mesh.common.backoff import (
    LONGEST_PAUSE_S,
    MAX_SETBACKS,
    SOUND_S,
    Backoff,
    Setbacks,
)
from mesh.daemon.owner.decision.suspicions import Suspicions
from mesh.daemon.owner.deployment.outcomes import DeployFailure, RingLoss, ShardFailed
from mesh.daemon.owner.planning.losses import MAX_REFUSALS, RingLosses
from mesh.daemon.owner.timing import AGAIN_S
from mesh.daemon.serving.manager import START_AGAIN_S
from mesh.daemon.serving.quarantine import MAX_BREAKS, MAX_EXTERNAL_BREAKS, PROOF_TOKENS, count_break, startable
from mesh.errors import JobFailed, RequestError, WorkerError, superseded
from tests.support.owner.coordinators import ALL_NEEDED, expected, request, running, tokens_of
from tests.support.owner.job_fakes import generate, reported, token_at

POISON = "w9 w8"


class Tried:
    def __init__(self, breaks=0, started_with=None, tokens=0, over=False):
        self.breaks, self.started_with, self.finished = breaks, started_with, over
        self.tokens = list(range(tokens))
        self.acquitted = False


def test_all_start_at_once_while_nobody_is_suspected():
    one, two, over = Tried(), Tried(breaks=1), Tried(over=True)
    assert startable([one, two, over], new_epoch=True) == [one, two]
    assert startable([one, two, over], new_epoch=False) == [one, two]


def test_suspects_start_one_by_one_once_the_others_have_proven_sound():
    trusted, first, second = Tried(), Tried(breaks=2), Tried(breaks=2)
    everybody = [trusted, first, second]
    assert startable(everybody, new_epoch=True) == [trusted]
    trusted.started_with = 0
    assert startable(everybody, new_epoch=False) == []
    trusted.tokens = [1] * PROOF_TOKENS
    assert startable(everybody, new_epoch=False) == [first]
    first.started_with = 0
    newcomer = Tried()
    assert startable([*everybody, newcomer], new_epoch=False) == []
    first.finished = True
    assert startable([*everybody, newcomer], new_epoch=False) == [second]


def test_only_a_request_that_got_nowhere_is_blamed_for_a_break():
    got_on = Tried(breaks=2, started_with=4, tokens=4 + PROOF_TOKENS)
    got_nowhere = Tried(breaks=2, started_with=4, tokens=5)
    waited = Tried(breaks=1)
    assert count_break([got_on, got_nowhere, waited]) == [got_nowhere]
    assert (got_on.breaks, waited.breaks) == (0, 1)


def test_a_bystander_of_a_poison_request_survives_the_next_break():
    bystander = Tried(breaks=2)
    assert count_break([poison := Tried(breaks=2, started_with=0), bystander]) == [poison]
    bystander.started_with = 0
    assert count_break([bystander]) == []


def test_poison_requests_excuse_each_other_only_once():
    left, breaks = [Tried() for _ in range(5)], 0
    while left:
        for each in startable(left, new_epoch=True):
            each.started_with = 0
        ended, breaks = count_break(left), breaks + 1
        left = [each for each in left if each not in ended]
        for each in left:
            each.started_with = None
    assert breaks == 2 + 1 + 5


def test_pauses_double_up_to_the_longest():
    backoff = Backoff(1.0, 5.0)
    assert [backoff.next_s() for _ in range(4)] == [1.0, 2.0, 4.0, 5.0]
    backoff.reset()
    assert backoff.next_s() == 1.0


def test_setbacks_count_until_the_ring_has_served_for_a_while():
    setbacks = Setbacks()
    pauses = []
    for _ in range(MAX_SETBACKS):
        assert not setbacks.exhausted
        pauses.append(setbacks.note(served_s=SOUND_S / 2))
    assert setbacks.exhausted
    assert pauses[0] == 0
    assert pauses[-1] == LONGEST_PAUSE_S
    assert setbacks.note(served_s=SOUND_S) == 0
    assert not setbacks.exhausted


@pytest.mark.parametrize(
    ("error", "blamed"), [(WorkerError("lost"), {"a/gpu0"}), (superseded((1, "a"), (2, "b")), set())]
)
def test_only_a_worker_that_fails_by_itself_counts_against_its_device(error, blamed):
    losses = RingLosses("j", Suspicions())
    for _ in range(MAX_REFUSALS):
        losses.note(DeployFailure(ShardFailed("a", error, "a/gpu0")), 0.0, excused=False)
    assert (losses.refusing_devices, bool(losses.refusing)) == (blamed, bool(blamed))


def test_a_site_that_flaps_is_left_alone_for_longer_each_time():
    losses, loss = RingLosses("j", Suspicions()), RingLoss("silent", frozenset("b"))
    for now in (0.0, 1.0):  # the same loss
        losses.note(loss, now, excused=False)
    assert (losses.sites(AGAIN_S - 1), losses.sites(AGAIN_S)) == ({"b"}, set())
    losses.note(loss, 100.0, excused=False)
    assert (losses.sites(100.0 + 2 * AGAIN_S - 1), losses.sites(100.0 + 2 * AGAIN_S)) == ({"b"}, set())


@pytest.mark.parametrize("index", [0, 20])
async def test_a_request_that_always_breaks_the_ring_is_ended_and_the_others_lose_no_token(
    tmp_path, autojump_clock, index
):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        world.poison[9, 8] = index
        said = []

        async def innocent():
            tokens, _, last = await tokens_of(world, request(200))
            assert tokens == expected(200)
            said.append(json.loads(last.timings_json)["recoveries"])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(innocent)
            await trio.sleep(1)
            with pytest.raises(RequestError, match=r"the ring broke 3 times .* last: .*a step failed"):
                with trio.fail_after(60):
                    await tokens_of(world, request(50, text=POISON))
        assert said == [MAX_BREAKS + (index > 0)]
        assert world.coordinator.job.state == "ready"
        assert world.coordinator.job.recovery_log.losses == MAX_BREAKS + (index > 0)
        await reported()
        assert world.coordinator.rings.lead.serving.recoveries == {said[0]: 2}
        # The owner's calls and reports overtake each other, and it backs off unless it hears of the cause in time.
        assert [world.manager().report().poisoned_in for _ in "12"] == [world.coordinator.job.counter - 1] * 2


async def test_a_request_that_waits_in_a_quarantine_is_told_that_the_workers_get_on(tmp_path, autojump_clock):
    """Its client would otherwise give up, although the ring is about to serve it."""
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        world.poison[9, 8], world.first_token_s, world.stepping = 0, 20.0, True
        heard_at = []

        async def poison():
            with pytest.raises(RequestError, match="the ring broke 3 times"):
                await tokens_of(world, request(5, text=POISON))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(poison)
            await trio.sleep(1)
            async for event in generate(world, request(5)):
                heard_at += [trio.current_time()] * bool(event.working or event.token_ids)
        assert heard_at[-1] - heard_at[0] > 60 and max(b - a for a, b in pairwise(heard_at)) < 20


async def recovered(job):
    while job.state == "ready":
        await job.changed()
    await job.wait_ready()


async def cut_connection(world):
    for listener in world.peers[world.coordinator.job.plan.sites[0]].listeners:
        listener.close()
    await recovered(world.coordinator.job)


async def fail_step(world):
    world.fail(world.coordinator.job.plan.sites[0], "a step failed")
    await recovered(world.coordinator.job)


async def recoveries_of_answer(world, count, *, beside):
    """Ask for `count` tokens while `beside` runs. All of them must be right."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(beside)
        tokens, _, last = await tokens_of(world, request(count))
    assert tokens == expected(count)
    return json.loads(last.timings_json)["recoveries"]


async def test_connections_that_break_between_the_owner_and_a_site_count_against_no_request(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        job = world.coordinator.job
        await job.wait_ready()
        world.first_token_s = 1.0

        async def cut():
            for _ in range(MAX_BREAKS):
                await trio.sleep(0.5)
                await cut_connection(world)

        assert await recoveries_of_answer(world, 20, beside=cut) == MAX_BREAKS


@pytest.mark.parametrize("breaks", [MAX_EXTERNAL_BREAKS - 1, MAX_EXTERNAL_BREAKS])
@pytest.mark.parametrize("cause", ["SIGKILL", "SIGTERM", "channel"])
async def test_a_request_outlasts_breaks_from_outside_and_the_job_outlasts_the_request(
    tmp_path, autojump_clock, cause, breaks
):
    async with running(tmp_path, constraints={"stages": 2}) as world:
        job = world.coordinator.job
        await job.wait_ready()
        world.first_token_s = 5.0

        async def disturb():
            for _ in range(breaks):
                await trio.sleep(0.5)
                first, second = job.plan.shards
                if cause == "channel":
                    world.fail(first.site, "the connection was reset", neighbour=second.key)
                else:
                    world.fail(first.site, f"the worker was killed by {cause}", fatal=True)
                await recovered(job)

        if breaks < MAX_EXTERNAL_BREAKS:
            assert await recoveries_of_answer(world, 20, beside=disturb) == breaks
        else:
            with pytest.RaisesGroup(pytest.RaisesExc(RequestError, match=f"broke {breaks} times")):
                await recoveries_of_answer(world, 20, beside=disturb)
        assert (await tokens_of(world, request(5)))[0] == expected(5)


async def test_breaks_do_not_count_against_a_request_that_has_gone_on_since(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        world.first_token_s = 1.0

        async def disturb():
            for _ in range(MAX_BREAKS - 1):
                await trio.sleep(0.5)
                await fail_step(world)
            await trio.sleep(world.first_token_s + 2 * PROOF_TOKENS * world.step_s)
            await cut_connection(world)  # no request is judged at this loss
            await trio.sleep(0.5)
            await fail_step(world)

        assert await recoveries_of_answer(world, 100, beside=disturb) == MAX_BREAKS + 1


async def test_a_request_whose_client_leaves_just_after_a_recovery_is_not_started_again(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        job = world.coordinator.job
        await job.wait_ready()
        world.first_token_s = 1.0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tokens_of, world, request(20))
            await trio.sleep(0.5)
            await cut_connection(world)
            nursery.cancel_scope.cancel()
        await trio.sleep(2 * START_AGAIN_S)
        assert [start.epoch.counter for peer in world.peers.values() for start in peer.started] == [1, 2]


async def test_a_ring_that_keeps_breaking_fails_a_job_with_a_timeout_and_says_why(tmp_path, autojump_clock):
    async with running(tmp_path, constraints={"recovery_timeout": 600}) as world:
        await world.coordinator.job.wait_ready()

        async def harm():
            while True:
                await trio.sleep(0.5)
                if world.coordinator.job.state == "ready":
                    world.fail("b", "the device reports an error")

        world.nursery.start_soon(harm)
        with pytest.raises(JobFailed, match=r"broke 10 times in a row.*the device reports an error"):
            with trio.fail_after(300):
                while True:
                    world.coordinator.job.raise_if_ended()
                    await world.coordinator.job.changed()


async def test_a_ring_that_serves_between_its_breaks_goes_on(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        for counter in range(1, 2 * MAX_SETBACKS):
            with trio.fail_after(60):
                while world.coordinator.job.counter != counter or world.coordinator.job.state != "ready":
                    await world.coordinator.job.changed()
            await trio.sleep(SOUND_S + 1)
            world.fail("b", "a hiccup")
        await world.coordinator.job.changed()
        assert not world.coordinator.job.ended


async def test_where_workers_do_not_come_up_the_job_goes_elsewhere(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        world.peers["c"].prepare_error = WorkerError("the worker was killed by SIGKILL")
        with trio.fail_after(60):
            await world.coordinator.job.wait_ready()
        assert "c" not in world.coordinator.job.plan.sites
        assert world.coordinator.job.counter == 3


async def test_a_worker_that_dies_while_loading_is_started_again(tmp_path, autojump_clock):
    async with running(tmp_path, memory_bytes=ALL_NEEDED) as world:
        world.peers["c"].prepare_error = WorkerError("the worker was killed by SIGKILL")

        async def heal():
            await trio.sleep(0.15)
            world.peers["c"].prepare_error = None

        world.nursery.start_soon(heal)
        with trio.fail_after(60):
            await world.coordinator.job.wait_ready()
        assert "c" in world.coordinator.job.plan.sites
        assert (await tokens_of(world, request(3)))[0] == [token_at(3 + i) for i in range(3)]


@pytest.mark.parametrize("constraints", [{}, {"recovery_timeout": 100}])
async def test_a_served_model_outlasts_workers_that_keep_dying_until_its_timeout(tmp_path, autojump_clock, constraints):
    async with running(tmp_path, memory_bytes=ALL_NEEDED, constraints=constraints) as world:
        job = world.coordinator.job
        await job.wait_ready()
        world.peers["c"].prepare_error = WorkerError("the worker was killed by SIGKILL")
        world.fail("c", "the worker was killed by SIGKILL")
        await trio.sleep(90)
        assert "SIGKILL" in job.lacking
        await trio.sleep(810)
        assert job.ended == bool(constraints) and job.counter < 40
        if not constraints:
            world.peers["c"].prepare_error = None
            await trio.sleep(40)
            assert (await tokens_of(world, request(3)))[0] == expected(3)


def test_a_device_that_has_refused_stays_doubted_and_for_longer_each_time():
    losses, refusal = RingLosses("j", Suspicions()), DeployFailure(ShardFailed("a", WorkerError("gone"), "a/gpu1"))
    for began_s, doubted_s in ((0.0, 600.0), (1000.0, 1200.0)):
        for _ in range(MAX_REFUSALS + 1):
            losses.note(refusal, began_s, excused=False)
        losses.note_served()
        assert losses.doubted_devices(began_s + doubted_s - 1) == {"a/gpu1"}
        assert not losses.doubted_devices(began_s + doubted_s)
