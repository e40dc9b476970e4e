"""Tasks hold no more of a resource than their site declares, and others do not wait behind them."""

import pytest

from mesh.config import load
from mesh.errors import ConfigError, RequestError
from mesh.tasks.client.options import read_needs
from mesh.tasks.client.placement import TaskSite
from mesh.tasks.client.scheduler import PLACE_TIMEOUT_S, TaskScheduler
from mesh.tasks.daemon.capacity import TaskCapacity
from mesh.tasks.daemon.dispatcher import OVERTAKEN_S, Dispatcher, StopProcess
from mesh.tasks.messages import Needs, TaskBatch, pack, read_batch
from tests.support.tasks.dispatching import GIB, started, task
from tests.support.tasks.scheduling import PATHS, work

ONE = (("fpga", 1.0),)
PLAIN, BOARD = TaskSite("a", 16, 64 * GIB, 1e9), TaskSite("b", 16, 64 * GIB, 1e9, resources=ONE)


def fpga(amount):
    return read_needs({"resources": {"fpga": amount}})


def site_with(*amounts):
    dispatcher = Dispatcher(TaskCapacity(16, 64 * GIB, resources=ONE))
    return dispatcher, [dispatcher.add(task(at, fpga(each)), b"", "alice", "s", 0.0) for at, each in enumerate(amounts)]


@pytest.mark.parametrize("count", [1, 2, 6, 10])
def test_as_many_tasks_run_as_fit_and_a_lost_process_frees_its_share(count):
    dispatcher, queued = site_with(*[1 / count] * 12)
    assert started(dispatcher.take(0.0)) == list(range(count))
    dispatcher.gone(queued[0].process)
    assert started(dispatcher.take(0.0)) == [count]


def test_a_task_that_waited_long_reserves_its_resource_and_no_cores():
    (dispatcher, (half, _)), late_s = site_with(0.5, 1), OVERTAKEN_S + 1
    assert started(dispatcher.take(0.0)) == [0]
    for number, amount in ((2, 0.5), (3, 0)):
        dispatcher.add(task(number, fpga(amount)), b"", "alice", "s", late_s)
    assert started(dispatcher.take(late_s)) == [3]
    dispatcher.ended(half.process, late_s, late_s)
    actions = dispatcher.take(late_s)
    assert started(actions) == [1] and actions[0] == StopProcess(half.process)


def test_a_backlog_for_a_resource_holds_up_no_other_task_and_spreads_to_a_new_site():
    scheduler, other = TaskScheduler(), work(sites=frozenset("b"))
    scheduler.offered([PLAIN, BOARD], PATHS, "a", 0.0)
    for each in (*(work(needs=fpga(1)) for _ in range(100)), other):
        scheduler.add(each, 0.0)
    ((site, sent),) = scheduler.take(0.0).items()
    assert site == "b" and other in sent and len(sent) == 3
    scheduler.offered([PLAIN, BOARD, BOARD._replace(name="c")], PATHS, "a", 5.0)
    assert list(scheduler.take(5.0)) == ["c"]


def test_a_task_that_asks_for_too_much_is_told_what_sites_declare():
    scheduler, large = TaskScheduler(), work(needs=fpga(2))
    scheduler.offered([PLAIN, BOARD], PATHS, "a", 0.0)
    scheduler.add(large, 0.0)
    scheduler.offered([PLAIN, BOARD], PATHS, "a", PLACE_TIMEOUT_S + 1)
    assert b"fpga=2, and the sites where it may run declare fpga=1 at b" in large.outcome.data


@pytest.mark.parametrize("amount", [-1, float("nan"), float("inf"), 1e-9, "1"])
def test_an_amount_that_cannot_be_held_is_refused_by_client_and_site(amount):
    with pytest.raises(RequestError, match="fpga is a number from"):
        fpga(amount)
    with pytest.raises(RequestError, match="Expected `float`" if amount == "1" else "fpga is a number from"):
        read_batch(pack(TaskBatch([task(1, Needs(resources=[("fpga", amount)]))], {})))


@pytest.mark.parametrize(
    "given", [["fpga=1", "x=.5"], "fpga=1, x=.5", ['{"fpga": 1, "x": 0.5}'], {"fpga": 1, "x": 0.5}]
)
def test_resources_are_declared_as_words_or_as_a_table(given):
    assert load({"resources": given}, {}).resources == {"fpga": 1, "x": 0.5}


@pytest.mark.parametrize(
    ("given", "why"),
    [
        ({"resources": ["fpga"]}, "write NAME=AMOUNT"),
        ({"resource_files": {"fpga": "/dev/x"}}, "declare 'fpga' in `resources` too"),
        ({"resources": "fpga=1", "resource_files": {"fpga": ["x"]}}, "write absolute paths"),
    ],
)
def test_a_wrong_declaration_says_what_to_write(given, why):
    with pytest.raises(ConfigError, match=why):
        load(given, {})
