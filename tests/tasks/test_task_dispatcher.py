"""A site's processes never have more than the site, and each task runs once."""

from hypothesis import given
from hypothesis import strategies as st

from mesh.tasks.daemon.capacity import TaskCapacity
from mesh.tasks.daemon.dispatcher import (
    MAX_AHEAD,
    OVERTAKEN_S,
    PREEMPT_S,
    Dispatcher,
    GiveBack,
    StartProcess,
    StopProcess,
)
from mesh.tasks.messages import Accelerator, Needs
from tests.support.tasks.dispatching import GIB, QUICK, SLOW, started, task


class Site:
    """Does what a dispatcher says, and counts what its processes have."""

    def __init__(self, cores, memory_bytes, accelerators=()):
        self.dispatcher = Dispatcher(TaskCapacity(cores, memory_bytes, accelerators))
        self.processes = []

    def take(self, now):
        """What is given back comes again, as its program sends it."""
        actions = self.dispatcher.take(now)
        for each in [action.task for action in actions if isinstance(action, GiveBack)]:
            self.dispatcher.add(each.task, b"", each.kind.user, each.session, now)
        for action in actions:
            if isinstance(action, StartProcess):
                self.processes.append(action.process)
            elif isinstance(action, StopProcess):
                assert not action.process.tasks
                self.processes.remove(action.process)
            for room in self.dispatcher.rooms:
                there = [process for process in self.processes if process.room is room]
                cores = [core for process in there for core in process.cores]
                assert len(cores) == len(set(cores)) and set(cores) <= set(range(room.cores))
                assert sum(each.needs.memory_bytes for each in there) <= room.memory_bytes
                for name, device in room.accelerators.items():
                    held = sum(each.needs.device_bytes for each in there if each.device == name)
                    assert held <= device.memory_bytes
        return actions


arrivals = st.lists(
    st.tuples(
        st.sampled_from(("alice", "bob")),
        st.integers(1, 4),
        st.integers(1, 4),
        st.sampled_from((0, 0, 1, 2)),
        st.integers(-2, 2),
        st.booleans(),
    ),
    max_size=40,
)
GPUS = [Accelerator("gpu0", GIB, GIB, 1e13), Accelerator("gpu1", 2 * GIB, 2 * GIB, 1e14)]


@given(arrivals, st.lists(st.sampled_from(("end", "die")), max_size=30))
def test_every_task_runs_within_what_the_site_has(arrivals, fates):
    site, ended, again = Site(4, 4 * GIB, GPUS), [], iter(fates)
    site.dispatcher.rooms = [*site.dispatcher.rooms, TaskCapacity(2, 2 * GIB, name="another")]
    for number, (user, cores, gib, device_gib, priority, quick) in enumerate(arrivals):
        needs = Needs(cores, gib * GIB, device_bytes=device_gib * GIB)
        site.dispatcher.add(task(number, needs, priority, QUICK if quick else SLOW), b"", user, user, number)
        site.take(number)
    now = len(arrivals)
    while busy := [process for process in site.processes if process.tasks]:
        now += 1
        process = busy[0]
        if next(again, "end") == "die":
            site.processes.remove(process)
            ended.append(site.dispatcher.gone(process).task.number)
        else:
            seconds = 1e-5 if process.tasks[0].task.function == QUICK else 1.0
            ended.append(site.dispatcher.ended(process, seconds, now).task.number)
        site.take(now)
    assert sorted(ended) == list(range(len(arrivals)))


def test_users_take_turns_and_only_their_own_priorities_count():
    site = Site(1, GIB)
    for number, (user, priority) in enumerate([("a", 0), ("a", 900), ("a", 5), ("b", -1), ("b", 3)]):
        site.dispatcher.add(task(number, priority=priority), b"", user, user, 0.0)
    order = []
    for _ in range(5):
        order += started(site.take(1.0))
        (process,) = [process for process in site.processes if process.tasks]
        site.dispatcher.ended(process, 1.0, 1.0)
    assert order == [1, 4, 2, 3, 0]


def test_short_tasks_are_handed_over_ahead_and_long_ones_are_not():
    site = Site(1, GIB)
    for number in range(200):
        site.dispatcher.add(task(number, function=QUICK), b"", "a", "a", 0.0)
    assert started(site.take(0.0)) == [0]
    site.dispatcher.ended(site.processes[0], 1e-5, 0.0)
    assert len(started(site.take(0.0))) == MAX_AHEAD


def test_short_tasks_do_not_wait_behind_a_long_one():
    site = Site(2, 2 * GIB)
    for number, function in ((0, SLOW), (1, QUICK)):
        site.dispatcher.add(task(number, function=function), b"", "a", "a", 0.0)
    site.take(0.0)
    for number in range(2, 10):
        site.dispatcher.add(task(number, function=QUICK), b"", "a", "a", 0.0)
    slow, quick = site.processes
    site.dispatcher.ended(quick, 1e-5, 0.0)
    site.take(0.0)
    assert (len(slow.tasks), len(quick.tasks)) == (1, 8)


def test_what_was_behind_a_task_that_ended_its_process_runs_elsewhere():
    site = Site(1, GIB)
    queued = [site.dispatcher.add(task(number, function=QUICK), b"", "a", "a", 0.0) for number in range(5)]
    site.take(0.0)
    site.dispatcher.ended(site.processes[0], 1e-5, 0.0)
    site.take(0.0)
    assert site.dispatcher.withdraw(queued[3]) is None  # it waits in the process, and is not run again
    assert site.dispatcher.gone(site.processes.pop()) is queued[1]
    assert started(site.take(0.0)) == [2, 4]


def test_a_task_that_needs_the_whole_site_is_not_passed_by_for_ever():
    site = Site(2, 2 * GIB)
    for number in range(2):
        site.dispatcher.add(task(number), b"", "a", "a", 0.0)
    site.take(0.0)
    site.dispatcher.add(task(9, Needs(2, 2 * GIB)), b"", "a", "a", 1.0)
    first, second = site.processes
    for number, now in ((3, 2.0), (4, 2.0 + OVERTAKEN_S)):
        site.dispatcher.add(task(number), b"", "a", "a", now)
        site.dispatcher.ended(first, 1.0, now)
        assert started(site.take(now)) == ([3] if number == 3 else [])
    site.dispatcher.ended(second, 1.0, 20.0)
    assert started(site.take(20.0)) == [9]


def test_a_task_is_late_once_it_has_run_for_its_timeout():
    site = Site(1, GIB)
    site.dispatcher.add(task(1, timeout_s=5.0), b"", "a", "a", 0.0)
    site.take(100.0)
    assert list(site.dispatcher.late(104.0)) == []
    assert list(site.dispatcher.late(106.0)) == site.processes


def test_an_urgent_task_takes_the_place_of_a_less_urgent_one_of_its_user_that_has_done_least():
    site = Site(2, 2 * GIB)
    for number, user in ((0, "a"), (1, "a")):
        site.dispatcher.add(task(number), b"", user, user, 0.0)
        site.take(float(number))
    site.dispatcher.add(task(2, priority=5), b"", "b", "b", 2.0)  # of another user: it has to wait
    site.dispatcher.add(task(3, priority=5), b"", "a", "a", 2.0)
    assert started(site.take(2.0)) == []
    actions = site.dispatcher.take(2.0 + PREEMPT_S)
    assert [action.task.task.number for action in actions if isinstance(action, GiveBack)] == [1]
    assert started(actions) == [3]


def test_a_task_gets_an_accelerator_that_suits_it_beside_others():
    site = Site(4, 4 * GIB, GPUS)
    for number, needs in enumerate([
        Needs(1, GIB, device_bytes=GIB, flops=5e13),
        Needs(1, GIB, device_bytes=GIB),
        Needs(1, GIB, device_bytes=GIB),
        Needs(1, GIB, device_bytes=GIB),
    ]):  # fmt: skip
        site.dispatcher.add(task(number, needs), b"", "a", "a", 0.0)
    assert started(site.take(0.0)) == [0, 1, 2]
    assert sorted(process.device for process in site.processes) == ["gpu0", "gpu1", "gpu1"]
    assert site.processes[0].device == "gpu1"


def test_tasks_leave_an_accelerator_that_a_job_needs_and_go_back_to_their_program_if_it_stays():
    site = Site(4, 4 * GIB, GPUS[:1])
    needs = Needs(1, GIB // 2, device_bytes=GIB // 2)
    for number, priority in ((0, 1), (1, 0)):
        site.dispatcher.add(task(number, needs, priority), b"", "a", "a", 0.0)
    assert started(site.take(0.0)) == [0, 1]
    site.dispatcher.leave({"gpu0": GIB // 2})
    assert [type(action) for action in site.take(1.0)] == [StopProcess, GiveBack]
    assert [process.tasks[0].task.number for process in site.processes] == [0]
    site.dispatcher.leave({"gpu0": 0})
    site.take(2.0)
    assert site.processes == []
    actions = site.dispatcher.take(2.1 + OVERTAKEN_S)
    assert sorted(action.task.task.number for action in actions) == [0, 1]
    site.dispatcher.add(task(2, needs), b"", "a", "a", 20.0)
    assert started(site.take(20.0)) == []
    site.dispatcher.leave({"gpu0": GIB})
    assert started(site.take(20.0)) == [2]


def test_a_process_has_all_of_its_cores_at_one_machine_and_what_fits_no_more_goes_back():
    site = Site(2, 2 * GIB)
    first, second = site.dispatcher.rooms = [*site.dispatcher.rooms, TaskCapacity(2, 2 * GIB, name="second")]
    for number, cores in enumerate((1, 2, 2)):
        site.dispatcher.add(task(number, Needs(cores, GIB)), b"", "a", "a", 0.0)
    assert started(site.take(0.0)) == [0, 1]  # of the four cores one is left at the first machine
    assert [process.room for process in site.processes] == [first, second]
    site.dispatcher.rooms = [TaskCapacity(1, GIB)]
    for process in site.processes:
        site.dispatcher.gone(process)
    (action,) = site.dispatcher.take(1.0 + OVERTAKEN_S)
    assert isinstance(action, GiveBack) and action.task.task.number == 2


def test_a_task_waits_until_jobs_have_given_up_the_memory_that_they_took_by_default():
    site = Site(4, 4 * GIB, GPUS[:1])
    site.dispatcher.leave({"gpu0": GIB // 4}, {"gpu0": GIB // 2})
    site.dispatcher.add(task(0, Needs(1, GIB, device_bytes=GIB // 2)), b"", "a", "a", 0.0)
    assert site.take(1.0 + OVERTAKEN_S) == []
    assert site.dispatcher.device_bytes() == {"gpu0": GIB // 2}
    site.dispatcher.leave({"gpu0": GIB // 2}, {"gpu0": GIB // 4})
    assert started(site.take(2.0 + OVERTAKEN_S)) == [0]
    assert site.dispatcher.device_bytes() == {"gpu0": GIB // 2}
