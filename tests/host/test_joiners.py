"""A worker that lacks the state of its training gets it from other sites, or hears why not."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from mesh.daemon.host.requests import check
from mesh.errors import ModelError, RequestError, WorkerError
from mesh.protocol.worker import FetchEvent
from mesh.training.daemon.joiners import Joiners
from mesh.training.daemon.states import StateExchange
from mesh.training.joining import MANIFEST, STATE

LACKS = FetchEvent((2, "owner"), "j", bytes(32), ("a", "b"), 1000)


class FakePool:
    def __init__(self, error=None):
        self.told, self.error = [], error

    async def adopt(self, job, epoch, device, path, why=""):
        await trio.lowlevel.checkpoint()
        self.told.append((job, epoch, device, path, why))
        if self.error:
            raise self.error


class FakeFetches:
    """Writes a file, or fails; waits for `gate`."""

    def __init__(self, error=None):
        self.error, self.requests = error, []
        self.gate = trio.Event()
        self.gate.set()

    async def run(self, order, holders, request, progress):
        self.requests.append(request)
        await self.gate.wait()
        if self.error:
            raise self.error
        await trio.Path(order.path).write_bytes(order.root)


@asynccontextmanager
async def peer(folder, pool, fetches):
    store = SimpleNamespace(begin=trio.lowlevel.checkpoint)
    states = StateExchange(folder, "here", store, fetches)
    async with trio.open_nursery() as nursery:
        yield Joiners(pool, states), nursery
        nursery.cancel_scope.cancel()


async def test_the_worker_is_told_where_the_state_lies_which_is_removed_then(tmp_path):
    pool, fetches = FakePool(), FakeFetches()
    async with peer(tmp_path, pool, fetches) as (joiners, _):
        await joiners.bring("owner/j", "cpu0", LACKS)
    file = tmp_path / "j" / "fetched.safetensors"
    assert pool.told == [("owner/j", (2, "owner"), "cpu0", str(file), "")]
    assert not file.exists()
    check(fetches.requests[0], "here")  # as the site that is asked does


async def test_the_worker_hears_why_there_is_none(tmp_path):
    pool = FakePool()
    async with peer(tmp_path, pool, FakeFetches(ModelError("the disk is full"))) as (joiners, _):
        await joiners.bring("owner/j", "cpu0", LACKS)
    assert pool.told[0][3:] == ("", "the disk is full")


async def test_what_was_fetched_stays_for_the_next_attempt_if_another_epoch_has_begun(tmp_path):
    pool = FakePool(WorkerError("epoch 2 is over"))
    async with peer(tmp_path, pool, FakeFetches()) as (joiners, _):
        await joiners.bring("owner/j", "cpu0", LACKS)
        assert (tmp_path / "j" / "fetched.safetensors").exists()
        joiners.ended("owner/j", "cpu0")
        assert not list((tmp_path / "j").iterdir())


async def test_what_cannot_be_removed_ends_nothing(tmp_path):
    folder = tmp_path / "j"
    (folder / ".a-program-made-it").mkdir(parents=True)
    (folder / ".written-in-part").touch()
    async with peer(tmp_path, FakePool(), FakeFetches()) as (joiners, _):
        joiners.ended("owner/j", "cpu0")
    assert [each.name for each in folder.iterdir()] == [".a-program-made-it"]


async def test_only_the_last_state_that_a_worker_lacks_is_fetched(tmp_path):
    pool, fetches = FakePool(), FakeFetches()
    fetches.gate = trio.Event()
    async with peer(tmp_path, pool, fetches) as (joiners, nursery):
        for counter in (2, 3):
            lacks = FetchEvent((counter, "owner"), "j", bytes(32), ("a",), 1000)
            nursery.start_soon(joiners.bring, "owner/j", "cpu0", lacks)
            await trio.testing.wait_all_tasks_blocked()
        fetches.gate.set()
        await trio.testing.wait_all_tasks_blocked(0.01)
    assert [epoch for _, epoch, *_ in pool.told] == [(3, "owner")]


async def test_a_training_that_has_ended_leaves_its_checkpoint_alone_and_no_name_leads_elsewhere(tmp_path):
    states = StateExchange(tmp_path / "training", "here", None, None)
    for folder in ("training/j", "training/k", "j"):
        (tmp_path / folder).mkdir(parents=True)
        for name in (STATE, MANIFEST, "checkpoint.safetensors", ".half"):
            (tmp_path / folder / name).touch()
    states.tidy("../j")
    states.tidy("*")
    left = [sorted(path.name for path in (tmp_path / folder).iterdir()) for folder in ("training/j", "training/k", "j")]
    assert [len(names) for names in left] == [1, 4, 4]
    assert left[0] == ["checkpoint.safetensors"]
    with pytest.raises(RequestError, match="is no training"):
        await states.ticket(SimpleNamespace(name="../j"))
