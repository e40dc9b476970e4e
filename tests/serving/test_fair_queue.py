"""Users share a ring by the service that they have had, and a long queue costs a request no more than a short one."""

from collections import Counter

import pytest
import trio

from mesh.daemon.jobs.rights import User
from mesh.daemon.serving import manager, router
from mesh.daemon.serving.fair_queue import FairQueue
from mesh.daemon.serving.manager import HEARTBEAT_S
from mesh.errors import PeerBusy
from tests.support.owner.coordinators import expected, request, running, tokens_of
from tests.support.owner.job_fakes import reported, serve


def served(queue, count, tokens=1000):
    found = []
    for _ in range(count):
        found.append(queue.first())
        queue.admit(found[-1], tokens)
    return found


def backlog(priority=0):
    queue = FairQueue()
    for number in range(20):
        queue.add(f"ann {number}", "ann", priority)
    return queue


@pytest.mark.parametrize("begun", [1, 5])
def test_another_users_request_goes_before_a_backlog(begun):
    queue = backlog()
    served(queue, begun)
    queue.add("bob", "bob", 0)
    assert served(queue, 3) == ["bob", f"ann {begun}", f"ann {begun + 1}"]


def test_a_higher_priority_goes_first_whatever_its_user_has_had():
    queue = backlog(priority=1)
    queue.add("carol", "carol", -1)
    queue.add("bob", "bob", 0)
    queue.add("urgent", "ann", 2)
    assert served(queue, 23) == ["urgent", *(f"ann {number}" for number in range(20)), "bob", "carol"]
    assert queue.first() is None


def test_a_user_who_was_away_has_saved_up_no_claim():
    queue = backlog()
    served(queue, 10)
    for number in range(10):
        queue.add(f"bob {number}", "bob", 0)
    assert Counter(each[:3] for each in served(queue, 9)) == {"bob": 5, "ann": 4}


def test_a_request_that_has_left_takes_no_turn():
    queue = backlog()
    queue.add("bob", "bob", 1)
    queue.remove("bob")
    assert (len(queue), served(queue, 1)) == (20, ["ann 0"])


@pytest.fixture
def one_at_a_time(monkeypatch):
    monkeypatch.setattr(manager, "MAX_ADMITTED", 1)


async def test_a_short_request_is_next_behind_a_backlog_also_if_only_one_fits(tmp_path, autojump_clock, one_at_a_time):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        for _ in range(20):
            world.nursery.start_soon(tokens_of, world, request(40))
        await trio.sleep(3)
        started = world.peers[world.coordinator.job.plan.stages[0].rank0.site].started
        before = len(started)
        assert (await tokens_of(world, request(2), user=User("bob", administrator=True)))[0] == expected(2)
        assert [each.max_tokens for each in started[: before + 1]] == [40] * before + [2]


class Steps(trio.abc.Instrument):
    count = 0

    def before_task_step(self, task):
        self.count += 1


async def cost_behind(tmp_path, waiting):
    """The steps of all tasks and the events of all clients while ten requests pass, with so many others waiting."""
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        await reported()
        world.stalled, events, steps = True, [], Steps()
        for _ in range(10 + waiting):
            world.nursery.start_soon(serve, world, request(2), events.append)
        await trio.sleep(0.5)
        events.clear()
        world.stalled = False
        trio.lowlevel.add_instrument(steps)
        while sum(bool(each.finish_reason) for each in events) < 10:
            await trio.sleep(0.05)
        trio.lowlevel.remove_instrument(steps)
        return steps.count, len(events)


async def test_a_request_costs_the_same_behind_a_thousand_as_behind_ten(tmp_path, autojump_clock, one_at_a_time):
    few, many = [await cost_behind(tmp_path, waiting) for waiting in (10, 1000)]
    assert many == pytest.approx(few, rel=0.1)


async def test_everybody_in_a_long_queue_hears_that_the_ring_works(tmp_path, autojump_clock, one_at_a_time):
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        world.step_s, heard = 1.0, [[] for _ in range(100)]
        world.nursery.start_soon(tokens_of, world, request(100))
        await trio.sleep(2)
        for own in heard:
            world.nursery.start_soon(serve, world, request(2), lambda event, own=own: own.append(event.working))
        await trio.sleep(3 * HEARTBEAT_S + 1)
        assert heard == [[True] * 4] * 100


@pytest.mark.parametrize("entry", "abc")
async def test_a_full_queue_refuses_at_once_and_says_when_to_retry(
    tmp_path, autojump_clock, one_at_a_time, monkeypatch, entry
):
    monkeypatch.setattr(router, "MAX_REQUESTS", 5)
    async with running(tmp_path) as world:
        await world.coordinator.job.wait_ready()
        world.coordinator.job.rights.submitter = "ann"
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(tokens_of, world, request(10))
            await reported()
            with trio.fail_after(0.01), pytest.raises(PeerBusy, match="holds 5 requests") as refused:
                await tokens_of(world, request(), user=User("ann"), at=entry)
        assert refused.value.retry_after_s == router.RETRY_AFTER_S
        assert (await tokens_of(world, request(), user=User("ann"), at=entry))[0] == expected(20)
