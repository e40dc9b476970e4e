"""Slow is not dead and dead is not slow: what an epoch of a job takes for a loss, and what it does not."""

import pytest
import trio

from mesh.daemon.owner.deployment.failure_detector import (
    ANSWER_S,
    CHECK_S,
    MIN_ANSWER_S,
    REPORT_S,
    REPORT_TIMEOUT_S,
    SILENCE_S,
    STALL_S,
    FailureDetector,
)
from mesh.errors import DeadlineExceeded, PeerBusy, PeerUnreachable
from mesh.wire.v1 import peer_pb2
from tests.support.owner.coordinators import expected, request, running, tokens_of


def looking(watch, since, until):
    """Look every `CHECK_S`, as the epoch does."""
    now = since
    while now < until:
        now += CHECK_S
        watch.check(now)
    return now


def test_a_site_that_neither_reports_nor_answers_is_silent_and_one_that_answers_is_unheard():
    watch = FailureDetector(("b", "c"), 0.0)
    now = looking(watch, 0.0, SILENCE_S + 1)
    watch.reported("b", now)
    assert watch.silent(now) == ("c",)
    watch.answered("c", now)
    assert watch.silent(now) == ()
    now = looking(watch, now, REPORT_TIMEOUT_S + 1)
    watch.reported("b", now)
    assert watch.overdue(now) == ("c",)


def test_what_we_were_held_up_ourselves_is_not_held_against_others():
    watch = FailureDetector(("b",), 0.0)
    watch.stepped("b/cpu0", 1, 0.0)
    watch.check(CHECK_S)
    away_s = 10 * STALL_S
    watch.check(CHECK_S + away_s)
    now = CHECK_S + away_s
    assert watch.suspended_s == pytest.approx(away_s - CHECK_S)
    assert watch.silent(now) == watch.overdue(now) == ()
    assert not watch.is_stalled(0.0, now)
    now = looking(watch, now, now + STALL_S)
    assert watch.silent(now) == ("b",)
    assert watch.is_stalled(0.0, now)


def test_a_site_whose_reports_come_late_has_more_time_for_an_answer():
    watch, now = FailureDetector(("quiet", "busy"), 0.0), 0.0
    for step in range(1, 41):
        now = REPORT_S * step
        watch.reported("quiet", now)
        if step % 2 == 0:
            watch.reported("busy", now)
    assert watch.answer_s("quiet") < 1.5 * MIN_ANSWER_S
    assert watch.answer_s("busy") == MIN_ANSWER_S + 2 * REPORT_S
    watch.missed("quiet")
    assert watch.answer_s("quiet") == ANSWER_S


def test_reports_of_who_is_not_watched_are_not_kept():
    watch = FailureDetector(("b",), 0.0)
    watch.reported("standby", 0.0)
    assert "standby" not in watch.overdue(looking(watch, 0.0, 2 * REPORT_TIMEOUT_S))


async def still(world):
    """That nothing was taken for a loss."""
    await trio.sleep(3 * SILENCE_S)
    assert (world.coordinator.job.state, world.coordinator.job.counter) == ("ready", 1)


@pytest.mark.parametrize("error", [DeadlineExceeded("late"), PeerBusy("full")])
async def test_a_start_without_an_answer_is_asked_again(tmp_path, autojump_clock, error):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        rank0 = world.peers[world.coordinator.job.plan.stages[0].rank0.site]
        rank0.start_errors = [error, error]
        assert (await tokens_of(world, request(5)))[0] == expected(5)
        await still(world)


async def test_a_start_that_finds_no_worker_is_a_suspicion(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        rank0 = world.peers[world.coordinator.job.plan.stages[0].rank0.site]
        rank0.start_errors = [PeerUnreachable("nobody there")]
        assert (await tokens_of(world, request(5)))[0] == expected(5)
        assert world.coordinator.job.counter == 2


@pytest.mark.parametrize("error", [PeerBusy("full"), PeerUnreachable("reset")])
async def test_a_refusal_for_load_and_one_broken_call_are_no_death(tmp_path, autojump_clock, error):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        world.peers["c"].ping_errors = [error]
        world.fail("b", "the worker died")
        await trio.sleep(1)
        await world.coordinator.job.wait_ready()
        assert set(world.coordinator.job.plan.sites) == {"a", "b", "c"}


async def test_a_site_that_gossip_holds_for_dead_but_that_answers_is_kept(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        world.coordinator.site_left("b", announced=False)
        await still(world)
        world.peers["b"].silent = True
        world.coordinator.site_left("b", announced=False)
        await trio.sleep(3)
        await world.coordinator.job.wait_ready()
        assert "b" not in world.coordinator.job.plan.sites


async def test_a_site_that_falls_silent_while_the_job_is_deployed_is_missed_within_seconds(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        peer = world.peers["c"]
        begun = trio.Event()

        async def hang(message, progress):
            peer.silent = True
            begun.set()
            await trio.sleep_forever()

        peer.prepare = hang
        await begun.wait()
        with trio.fail_after(12):
            await world.coordinator.job.wait_ready()
        assert "c" not in world.coordinator.job.plan.sites


async def test_a_site_that_falls_silent_under_a_stream_is_missed_by_its_token_and_one_that_is_slow_is_not(
    tmp_path, autojump_clock
):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        times = {}

        def disturb(count):
            times[count] = trio.current_time()
            if count == 10:
                world.stalled = True  # everybody answers, and nothing comes for a while
                world.nursery.start_soon(heal)
            if count == 20:
                world.peers["b"].silent = True

        async def heal():
            await trio.sleep(5)
            assert world.coordinator.job.counter == 1
            world.stalled = False

        assert (await tokens_of(world, request(30), disturb))[0] == expected(30)
        assert world.coordinator.job.counter == 2
        assert "b" not in world.coordinator.job.plan.sites
        assert times[21] - times[20] < 2.0


async def test_a_worker_that_says_nothing_is_replaced_although_its_site_lives(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        world.peers["b"].worker_silent = True
        with trio.fail_after(REPORT_TIMEOUT_S + 5):
            while world.coordinator.job.counter == 1:
                await world.coordinator.job.changed()
        world.peers["b"].worker_silent = False
        await world.coordinator.job.wait_ready()
        assert world.peers["b"].released == [(2, ())]
        assert world.peers["b"].prepared == [1, 2]
        assert world.peers["c"].released == []


async def test_a_late_error_of_an_older_epoch_leaves_the_new_one_alone(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        old = world.coordinator.rings.lead._live
        world.fail("b", "died")
        while world.coordinator.job.counter == 1:
            await world.coordinator.job.changed()
        await world.coordinator.job.wait_ready()
        old.suspect("c", "long ago")
        old.declare_lost("c", "long ago")
        world.fail("c", "long ago", peer_pb2.Epoch(counter=1, owner="a"))
        await trio.sleep(3 * SILENCE_S)
        assert world.coordinator.job.counter == 2


async def test_a_rumour_about_a_job_that_has_ended_troubles_nobody(tmp_path, autojump_clock):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        world.coordinator.cancel()
        await trio.sleep(1)
        assert world.coordinator.job.ended
        world.coordinator.site_left("b", announced=False)
        world.coordinator.site_left("b")
        await trio.sleep(1)
