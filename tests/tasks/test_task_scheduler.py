"""Each task has one outcome, whatever is lost on the way."""

import pytest

from mesh.rpc import in_task as within
from mesh.rpc.credentials import Credentials
from mesh.tasks.client.placement import TaskSite
from mesh.tasks.client.scheduler import BACK_S, PLACE_TIMEOUT_S, TaskScheduler
from mesh.tasks.client.session import Session
from mesh.tasks.client.work import Ref
from mesh.tasks.messages import DROPPED, Accelerator, Needs, TaskEnd, TaskOutcome, pack
from simulations.tasks import TaskWorld, run
from tests.support.tasks.scheduling import PATHS, work
from topology.network.paths import Path

GIB = 1 << 30
DIGEST = b"d" * 32


def value(number):
    return TaskOutcome(number, TaskEnd.VALUE, b"v", 1, 0.01)


def kept(number, digest=DIGEST):
    return TaskOutcome(number, TaskEnd.KEPT, digest, 10**6, 0.01)


@pytest.fixture
def scheduler():
    scheduler = TaskScheduler()
    offer(scheduler, "a", "b")
    return scheduler


def offer(scheduler, *names, now=0.0):
    scheduler.offered([TaskSite(name, 2, 4 * GIB, 1e9) for name in names], PATHS, "a", now)


def sent(scheduler, now=0.0):
    return {site: [each.number for each in works] for site, works in scheduler.take(now).items()}


def test_a_task_waits_for_its_inputs_and_runs_once(scheduler):
    first = work()
    second = work(first, first)
    scheduler.add(second, 0.0) if first.outcome else scheduler.add(first, 0.0)
    scheduler.add(second, 0.0)
    ((site, numbers),) = sent(scheduler).items()
    assert numbers == [first.number]
    scheduler.ended(site, [value(first.number), value(first.number)], 0.0)
    assert scheduler.over == [first]
    assert [second.number] in sent(scheduler).values()


def test_a_lost_task_runs_elsewhere_and_what_its_site_says_later_is_ignored(scheduler):
    task = work(sites=frozenset("ab"))
    scheduler.add(task, 0.0)
    ((site, (number,)),) = sent(scheduler).items()
    scheduler.lost(site, "it burnt down", 1.0)
    ((other, (again,)),) = sent(scheduler, 1.0).items()
    assert other != site and again != number
    scheduler.ended(site, [value(number)], 1.0)
    assert scheduler.over == []
    scheduler.ended(other, [value(again)], 1.0)
    assert scheduler.over == [task]


def test_a_task_that_ends_its_process_each_time_fails_after_its_retries(scheduler):
    task = work(retries=2)
    scheduler.add(task, 0.0)
    for _ in range(3):
        ((site, (number,)),) = sent(scheduler).items()
        scheduler.ended(site, [TaskOutcome(number, TaskEnd.DIED, b"killed by SIGSEGV")], 0.0)
    assert scheduler.over == [task] and b"lost 3 times" in task.outcome.data and b"SIGSEGV" in task.outcome.data


def test_a_result_that_went_with_its_site_is_computed_again_for_who_needs_it(scheduler):
    first = work()
    scheduler.add(first, 0.0)
    ((site, (number,)),) = sent(scheduler).items()
    scheduler.ended(site, [kept(number)], 0.0)
    scheduler.lost(site, "gone", 1.0)
    second = work(first)
    scheduler.add(second, 1.0)
    ((other, (again,)),) = sent(scheduler, 1.0).items()
    assert again == first.number
    scheduler.ended(other, [kept(again)], 1.0)
    assert sent(scheduler, 1.0) == {other: [second.number]}


def test_a_result_that_its_site_has_dropped_is_computed_again(scheduler):
    first, second = work(), None
    scheduler.add(first, 0.0)
    ((site, (number,)),) = sent(scheduler).items()
    scheduler.ended(site, [kept(number)], 0.0)
    second = work(first, name="g")
    scheduler.add(second, 0.0)
    ((at, (number,)),) = sent(scheduler).items()
    scheduler.ended(at, [TaskOutcome(number, TaskEnd.GONE, pack([DIGEST, "not here"]))], 0.0)
    ((at, (number,)),) = sent(scheduler).items()
    assert number == first.number
    scheduler.ended(at, [value(number)], 0.0)
    assert [second.number] in sent(scheduler).values()


@pytest.mark.parametrize(("site", "why", "again"), [("b", DROPPED, True), ("a", DROPPED, False), ("b", "gone", False)])
def test_data_that_was_put_is_lost_only_if_its_own_site_has_lost_it(scheduler, site, why, again):
    reader = work(Ref("a", DIGEST.hex(), 10, movable=True), sites=frozenset({site}))
    scheduler.add(reader, 0.0)
    scheduler.ended(site, [TaskOutcome(*sent(scheduler)[site], TaskEnd.GONE, pack([DIGEST, why]))], 0.0)
    assert (reader.outcome is None) == again


def test_a_task_that_waits_for_a_site_does_not_go_there_before_a_lost_input_is_back(scheduler):
    offer(scheduler, "a")
    first = work()
    scheduler.add(first, 0.0)
    scheduler.ended("a", [kept(*sent(scheduler)["a"])], 0.0)
    readers = [work(first, name="g") for _ in range(10)]
    for each in readers:
        scheduler.add(each, 0.0)
    early = sent(scheduler)["a"]
    assert len(early) < 10
    scheduler.ended("a", [TaskOutcome(number, TaskEnd.GONE, pack([DIGEST, "not here"])) for number in early], 0.0)
    assert sent(scheduler)["a"] == [first.number]
    scheduler.ended("a", [kept(first.number)], 0.0)
    while scheduler.busy:
        scheduler.ended("a", [value(number) for number in sent(scheduler, 1.0)["a"]], 1.0)
    assert all(each.is_done for each in readers)


async def test_a_task_is_sent_though_its_input_was_lost_while_its_site_was_busy(monkeypatch):
    monkeypatch.setattr(within, "credentials", lambda: Credentials(None, str))
    session = Session("127.0.0.1:1", None, list)
    first = work(site="b", outcome=kept(1))
    session.send([work(first, name="g")])
    first.outcome = None  # b is gone, and another task has it computed again
    batch = await session._batch()
    assert batch.tasks[0].inputs == [[DIGEST, "b"]]  # the site will say that it cannot get it


def test_an_urgent_task_is_sent_to_a_full_site_and_the_one_that_made_way_runs_again(scheduler):
    offer(scheduler, "a")
    usual = [work(retries=0) for _ in range(10)]
    for each in usual:
        scheduler.add(each, 0.0)
    numbers = sent(scheduler)["a"]
    assert len(numbers) < 10
    urgent = work(name="g", priority=1)
    scheduler.add(urgent, 0.0)
    assert sent(scheduler) == {"a": [urgent.number]}
    scheduler.ended("a", [TaskOutcome(numbers[0], TaskEnd.PREEMPTED)], 0.0)
    scheduler.ended("a", [value(number) for number in (urgent.number, *numbers[1:])], 0.0)
    while scheduler.busy:
        scheduler.ended("a", [value(number) for number in sent(scheduler)["a"]], 0.0)
    assert sorted(each.name for each in scheduler.over) == ["f"] * 10 + ["g"]
    assert all(each.is_done for each in scheduler.over)


def test_tasks_wait_for_an_accelerator_that_a_job_has_and_go_where_one_is_free(scheduler):
    def host(name, free_bytes):
        return TaskSite(name, 2, 4 * GIB, 1e9, accelerators=[Accelerator("gpu0", GIB, free_bytes, 1e12)])

    def offered(a_bytes, b_bytes, now):
        scheduler.offered([host("a", a_bytes), host("b", b_bytes)], PATHS, "a", now)

    offered(0, 0, 0.0)
    task = work(needs=Needs(device_bytes=GIB))
    scheduler.add(task, 0.0)
    assert sent(scheduler, 100.0) == {}
    offered(0, GIB, 200.0)
    assert sent(scheduler, 200.0) == {"b": [task.number]}


def test_an_error_reaches_all_that_build_on_it(scheduler):
    first = work()
    second = work(first)
    third = work(second)
    for each in (first, second, third):
        scheduler.add(each, 0.0)
    ((site, (number,)),) = sent(scheduler).items()
    scheduler.ended(site, [TaskOutcome(number, TaskEnd.ERROR, b"boom")], 0.0)
    assert [each.outcome.data for each in (first, second, third)] == [b"boom"] * 3
    assert not scheduler.busy


@pytest.mark.parametrize(
    ("options", "inputs", "why"),
    [
        ({"needs": Needs(64, GIB)}, (), "f needs 64 cores and 1 GiB: the most that one site can give it is 2 cores"),
        (
            {"needs": Needs(device_bytes=GIB)},
            (),
            "f needs a core, 512 MiB and an accelerator with 1 GiB: the most that one site can give it is 2 cores and",
        ),
        ({"sites": frozenset("c")}, (), "f has to run at c which cannot be now"),
        ({}, (Ref("c", "scans", is_path=True),), "f has to run at c, where its data stays, which cannot be now"),
    ],
)
def test_a_task_that_no_site_can_run_fails_with_the_reason(scheduler, options, inputs, why):
    task = work(*inputs, **options)
    scheduler.add(task, 0.0)
    offer(scheduler, "a", "b", now=PLACE_TIMEOUT_S - 1)
    assert scheduler.over == []
    offer(scheduler, "a", "b", now=BACK_S + 1)
    assert scheduler.over == [task] and why in task.outcome.data.decode()


def test_a_cancelled_task_is_over_and_its_site_is_told(scheduler):
    running, waiting = work(), work(sites=frozenset("c"))
    for each in (running, waiting):
        scheduler.add(each, 0.0)
    ((site, _),) = sent(scheduler).items()
    assert scheduler.cancel(running, 0.0) == site
    assert scheduler.cancel(waiting, 0.0) == ""
    assert [each.outcome.end for each in scheduler.over] == [TaskEnd.STOPPED] * 2 and not scheduler.busy


@pytest.mark.parametrize("sites", [30, pytest.param(100, marks=pytest.mark.long)])
def test_sites_run_a_hundred_tasks_each_though_three_in_ten_are_lost(sites):
    """Nothing that has to stay is moved, nothing is lost, and nothing ends twice. Tasks have the accelerators that they
    need, jobs get those that they take, and the urgent tasks end first.
    """
    found = run(sites=sites, tasks=100 * sites, seed=1, losses=3 * sites // 10)
    assert (found["done"], found["unended"], found["moved"], found["failed"]) == (100 * sites, 0, [], [])
    assert found["again"] > 0
    assert found["misplaced"] == [] and found["given_back"] > 0
    assert found["ended_s"][2] < found["ended_s"][1] < found["ended_s"][0]


@pytest.mark.parametrize("seconds", [0.005, 0.05])
def test_far_sites_are_busy_nearly_all_the_time(seconds):
    """Though nobody knows how long a function takes before its first result is back."""
    world = TaskWorld([TaskSite(name, 2, 4 * GIB, 1.0) for name in "abc"], seed=1)
    for pair in world.paths:
        world.paths[pair] = Path(0.045, 1e8, 0.09)
    tasks = [work() for _ in range(round(50 / seconds))]
    world.operations[tasks[0].function] = seconds
    assert 50 / 6 / world.run(tasks) > 0.95


def test_tasks_wait_for_a_site_that_waits_for_its_nodes_and_for_no_other(scheduler):
    anywhere, elsewhere = work(), work(sites=frozenset("b"))
    scheduler.lost("a", "its nodes are gone", 0.0)
    scheduler.lost("b", "it is gone", 0.0)
    for each in (anywhere, elsewhere):
        scheduler.add(each, 0.0)
    for now in range(0, 200, 5):
        scheduler.offered([], PATHS, "a", float(now), awaited=frozenset("a"))
    assert scheduler.over == [elsewhere] and scheduler.waits
    offer(scheduler, "a", now=200.0)
    assert sent(scheduler, 200.0) == {"a": [anywhere.number]}


def test_a_drained_site_gets_no_new_task_but_ends_its_own_and_keeps_their_results(scheduler):
    tasks = [work(near="a", retries=0) for _ in range(10)]
    for task in tasks:
        scheduler.add(task, 0.0)
    there = sent(scheduler)["a"]
    scheduler.offered([TaskSite("b", 20, 4 * GIB, 1e9)], PATHS, "a", 0.0, drained=frozenset("a"))
    assert sent(scheduler) == {"b": [task.number for task in tasks[len(there) :]]}
    scheduler.ended("a", map(kept, there), 0.0)
    assert [task.outcome.end for task in scheduler.over] == [TaskEnd.KEPT] * len(there)
    reader = work(tasks[0])
    scheduler.add(reader, 0.0)
    assert sent(scheduler) == {"b": [reader.number]}


def test_a_task_waits_until_the_one_that_it_is_to_be_near_has_a_site(scheduler):
    first = work(sites=frozenset("a"))
    second = work(first, sites=frozenset("b"))
    third = work(near=second)
    fourth = work(near=third)
    for task in (first, second, third, fourth):
        scheduler.add(task, 0.0)
    assert sent(scheduler) == {"a": [first.number]}
    scheduler.ended("a", [value(first.number)], 0.0)
    assert sent(scheduler) == {"b": [second.number, third.number, fourth.number]}


def test_a_task_runs_though_the_one_that_it_is_to_be_near_never_does(scheduler):
    first = work(sites=frozenset("c"))
    second = work(near=first)
    for task in (first, second):
        scheduler.add(task, 0.0)
    scheduler.cancel(first, 0.0)
    assert list(sent(scheduler).values()) == [[second.number]]
