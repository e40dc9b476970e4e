"""The pool of worker processes, against a stub of a worker that is quick to start and misbehaves on demand."""

from __future__ import annotations

import math
import os
import signal
import sys
from contextlib import asynccontextmanager
from types import SimpleNamespace

import msgpack
import psutil
import pytest
import trio
import trio.testing

from mesh.daemon.host import worker_process, workers
from mesh.daemon.host.machine import Machine
from mesh.daemon.host.worker_process import WorkerProcess
from mesh.daemon.host.workers import WorkerPool
from mesh.errors import DeadlineExceeded, ModelError, WorkerError, is_fenced
from mesh.processes import liveness
from mesh.protocol.assignment import Assignment
from mesh.protocol.worker import CommandReply, LoadProgressEvent, WorkerPing
from mesh.wire.v1 import peer_pb2
from tests.support.paths import SUPPORT
from transport.place import LOOPBACK, BindAddress

STUB = (sys.executable, str(SUPPORT / "host" / "worker_stub.py"))
EPOCH = (3, "owner")


def assignment(job="job", epoch=EPOCH) -> Assignment:
    return Assignment.of(
        job=job, epoch=epoch, model="m", dtype="float32", device="cpu", threads=1, memory_bytes=0, context=64, stage=0,
        stages=1, start=0, end=1, rank=0, size=1, kv_heads=(0, 1), columns=(0, 1), vocabulary=(0, 1),
    )  # fmt: skip


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    """The stub sends no heartbeats. After a slow start the pool would send some for it, among the events under test."""
    monkeypatch.setattr(liveness, "SILENCE_S", 3600.0)


@asynccontextmanager
async def open_pool(command=STUB):
    before = set(psutil.Process().children())
    with trio.fail_after(20):
        async with WorkerPool.open(place=LOOPBACK, backends=("tcp",), command=command) as pool:
            yield pool
    assert set(psutil.Process().children()) <= before


@pytest.mark.parametrize(("start", "is_ended"), [(1, True), (0, False)])
async def test_a_worker_is_ended_if_nobody_needs_the_weights_that_it_still_loads(start, is_ended, monkeypatch):
    monkeypatch.setattr(workers, "_LOAD_GRACE_S", 0.01)
    async with open_pool() as pool:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pool.prepare, assignment("large"))
            while not any(worker.loads for worker in pool._all):
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
        first = pool.pid("large", "cpu")
        with trio.move_on_after(math.inf if is_ended else 0.1):
            await pool.prepare(assignment("large", (4, "owner")).changed(start=start, end=2))
        assert (pool.pid("large", "cpu") != first) == is_ended == (not psutil.pid_exists(first))
        pool.kill()


async def test_a_new_worker_never_starts_beside_one_that_is_slow_to_exit():
    async with open_pool() as pool, trio.open_nursery() as nursery:
        await pool.prepare(assignment("stubborn"))
        first = pool.pid("stubborn", "cpu")
        nursery.start_soon(pool.release, "stubborn", "cpu")
        await trio.testing.wait_all_tasks_blocked()
        await pool.prepare(assignment("stubborn"))
        assert not psutil.pid_exists(first)
        pool.kill()


async def test_a_second_release_also_waits_until_the_worker_has_left_its_memory():
    async with open_pool() as pool, trio.open_nursery() as nursery:
        await pool.prepare(assignment("stubborn"))
        pid = pool.pid("stubborn", "cpu")
        nursery.start_soon(pool.release, "stubborn", "cpu")
        await trio.testing.wait_all_tasks_blocked()
        await pool.release("stubborn", "cpu")
        assert not psutil.pid_exists(pid)


async def test_preparing_starts_one_worker_for_a_job_and_a_device():
    progress = []
    async with open_pool() as pool:
        prepared = await pool.prepare(assignment(), lambda done, total: progress.append((done, total)), name="cpu:0")
        assert prepared == ({"tcp": b"tcp at 127.0.0.1"}, (), ())
        assert progress == [(5, 10)]
        first = pool.pid("job", "cpu:0")
        await pool.prepare(assignment(epoch=(4, "")), name="cpu:0")
        await pool.prepare(assignment(), name="cpu:1")
        assert pool.pid("job", "cpu:0") == first != pool.pid("job", "cpu:1")
        assert (await pool.ping("job", "cpu:0"))["pid"] == first


async def test_what_a_worker_says_is_in_the_log_and_libraries_chatter_is_not(caplog):
    caplog.set_level("INFO")
    async with open_pool() as pool:
        await pool.prepare(assignment(), name="cpu:0")
        while "worker job/cpu:0: the cores are shared" not in caplog.text:
            await trio.sleep(0.01)
    assert "chatter" not in caplog.text


async def test_workers_of_one_machine_are_beside_each_other_unless_a_drill_sets_them_apart():
    def machine(device):
        return Machine(trio.lowlevel.open_process, BindAddress("10.0.0.2" if device.startswith("n1") else "10.0.0.1"))

    async with WorkerPool.open(place=LOOPBACK, backends=("tcp",), machine=machine) as pool:

        def beside(name, delay_s, site="here"):
            neighbour = peer_pb2.Neighbour(role="shard", name=name, key=bytes(32), delay_s=delay_s)
            return pool._is_beside("n0-cpu0", neighbour, site)

        assert beside("here/n0-cpu1", 0.0)
        assert not beside("here/n1-cpu0", 0.0)
        assert not beside("here/n0-cpu1", 0.001)
        assert not beside("there/n0-cpu1", 0.0)
        assert not beside("here/n0-cpu1", 0.0, site=None)


async def test_two_who_prepare_at_once_share_a_worker():
    async with open_pool() as pool:
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(pool.prepare, assignment())
        assert len(pool._all) == 1


async def test_events_of_a_worker_arrive_as_they_go_to_the_owner():
    async with open_pool() as pool:
        await pool.prepare(assignment(), name="cpu:0")
        neighbour = peer_pb2.Neighbour(role="next", name="b/cpu", backend="tcp", key=bytes(32), delay_s=0.5)
        await pool.connect("job", EPOCH, "cpu:0", [neighbour])
        epoch = peer_pb2.Epoch(counter=3, owner="owner")
        await pool.start_request(
            "job",
            peer_pb2.StartRequest(
                epoch=epoch, device="cpu:0", request="r", tokens=[1, 2, 3], prompt_tokens=2, max_tokens=3
            ),
        )
        failure, one, two, alive = [await pool.events.receive() for _ in range(4)]
        assert {event.job for event in (failure, one, two, alive)} == {"job"}
        assert failure.message.failure == peer_pb2.FailureEvent(neighbour="b/cpu", reason="0.5")
        assert (one.message.token.index, two.message.token.index, two.message.token.token) == (1, 2, 4)
        assert msgpack.unpackb(one.message.token.timings) == {"compute_s": 0.25}
        assert alive.message == peer_pb2.WorkerEvent(device="cpu:0", epoch=epoch, alive=peer_pb2.AliveEvent(steps=7))


async def test_an_error_of_the_worker_keeps_its_class_and_a_worker_that_cannot_load_is_ended():
    async with open_pool() as pool:
        with pytest.raises(ModelError, match=r"cpu: there is no such model"):
            await pool.prepare(assignment("bad-model"))
        assert pool.pid("bad-model", "cpu") is None


async def test_a_crash_is_told_with_the_last_thing_the_worker_said():
    async with open_pool() as pool:
        with pytest.raises(WorkerError, match="cpu: the worker exited with code 1: ValueError: cannot load this"):
            await pool.prepare(assignment("crash"))


async def test_a_worker_that_is_killed_is_reported_as_gone():
    async with open_pool() as pool:
        await pool.prepare(assignment(), name="cpu:0")
        os.kill(pool.pid("job", "cpu:0"), signal.SIGKILL)
        event = await pool.events.receive()
        failure = event.message.failure
        assert (failure.fatal, failure.neighbour, failure.reason) == (True, "", "the worker was killed by SIGKILL")
        assert (event.message.device, event.message.epoch.counter) == ("cpu:0", 3)
        with pytest.raises(WorkerError, match="no worker runs for job job"):
            await pool.ping("job", "cpu:0")
        await pool.prepare(assignment(), name="cpu:0")


async def test_a_worker_that_sends_nonsense_is_ended():
    async with open_pool() as pool:
        with pytest.raises(WorkerError, match="control message"):
            await pool.prepare(assignment("nonsense"))


async def test_no_command_waits_longer_than_its_deadline(monkeypatch):
    monkeypatch.setattr(workers, "PREPARE_S", 0.2)
    monkeypatch.setattr(worker_process, "EXIT_S", 0.2)
    async with open_pool() as pool:
        with pytest.raises(DeadlineExceeded, match=r"cpu: no answer to prepare within 0\.2 s"):
            await pool.prepare(assignment("mute"))
        assert pool.pid("mute", "cpu") is None


@pytest.mark.parametrize("under_way", [1, 0], ids=["its own", "an earlier one that nobody waits for"])
async def test_a_load_that_makes_progress_is_given_time(autojump_clock, under_way):
    worker = WorkerProcess("job", "cpu", lambda *event: None)
    worker._child = SimpleNamespace(send=lambda data: None)
    worker.loads = dict.fromkeys((under_way, 1), assignment())
    loaded = []

    async def load():
        for done in range(1, 9):
            await trio.sleep(0.8 * workers.PREPARE_S)
            worker._take(LoadProgressEvent(under_way, done, 8))
        worker._take(CommandReply(1))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(load)
        await worker.call(WorkerPing, workers.PREPARE_S, lambda done, total: loaded.append(done))
    assert loaded == list(range(1, 9))


async def test_a_worker_that_is_stopped_is_ended_and_replaced(monkeypatch):
    monkeypatch.setattr(liveness, "SILENCE_S", 0.3)
    monkeypatch.setattr(liveness, "LOOK_S", 0.1)
    async with open_pool() as pool:
        with pytest.raises(WorkerError, match=r"cpu: the worker was stopped, and said nothing for"):
            await pool.prepare(assignment("stopped"))
        assert pool.pid("stopped", "cpu") is None
        await pool.prepare(assignment())
        first = pool.pid("job", "cpu")
        os.kill(first, signal.SIGSTOP)
        while True:
            event = await pool.events.receive()
            if event.job == "job" and not event.message.HasField("alive"):
                break
        assert event.message.failure.fatal
        await pool.prepare(assignment())
        assert pool.pid("job", "cpu") not in (first, None)


async def test_a_worker_too_busy_for_signs_of_life_is_reported_as_working_and_one_that_hangs_is_not(monkeypatch):
    monkeypatch.setattr(liveness, "SILENCE_S", 0.1)
    monkeypatch.setattr(liveness, "LOOK_S", 0.05)
    epoch = peer_pb2.Epoch(counter=3, owner="owner")
    start = peer_pb2.StartRequest(epoch=epoch, device="cpu", request="r", tokens=[1], prompt_tokens=1, max_tokens=3)
    async with open_pool() as pool:
        for job in ("hung", "busy"):
            await pool.prepare(assignment(job))
            await pool.start_request(job, start)
        in_a_row = []
        while len(in_a_row) < 10:
            event = await pool.events.receive()
            in_a_row = [*in_a_row, event.message] if event.job == "busy" else []
        assert all(each.epoch == epoch and each.HasField("alive") for each in in_a_row)
        assert len({each.alive.layers for each in in_a_row}) == 10  # which the owner counts as progress
        for job in ("hung", "busy"):
            os.kill(pool.pid(job, "cpu"), signal.SIGKILL)


async def test_an_older_epoch_is_refused_without_disturbing_the_worker():
    async with open_pool() as pool:
        await pool.prepare(assignment())
        with pytest.raises(WorkerError, match="epoch 2 of owner is over") as refusal:
            await pool.prepare(assignment(epoch=(2, "owner")))
        assert is_fenced(refusal.value)
        await pool.ping("job", "cpu")


async def test_a_released_worker_is_gone_and_nobody_is_alarmed(monkeypatch):
    monkeypatch.setattr(worker_process, "EXIT_S", 0.3)
    async with open_pool() as pool:
        for job in ("job", "stubborn"):
            await pool.prepare(assignment(job))
            pid = pool.pid(job, "cpu")
            await pool.release(job, "cpu")
            assert not psutil.pid_exists(pid)
            await pool.release(job, "cpu")
        with pytest.raises(trio.WouldBlock):
            pool.events.receive_nowait()


async def test_a_cancelled_prepare_leaves_a_worker_that_still_obeys(monkeypatch):
    monkeypatch.setattr(worker_process, "EXIT_S", 0.2)
    async with open_pool() as pool:
        with trio.move_on_after(0.3):
            await pool.prepare(assignment("mute"))
        await pool.prepare(assignment())
        assert not next(iter(pool._all)).calls


async def test_a_command_that_does_not_exist_is_said_so():
    async with open_pool(("/no/such/python",)) as pool:
        with pytest.raises(WorkerError, match="no worker could be started"):
            await pool.prepare(assignment())
