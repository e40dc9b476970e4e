"""Real worker processes: the same tokens from every plan, and a good end in every case."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from dataclasses import replace

import pytest
import torch
import trio
from transformers import AutoModelForCausalLM

from mesh.daemon.host.workers import WorkerPool
from mesh.errors import RequestError, WorkerError
from mesh.processes.forking import ForkServer
from mesh.protocol.serialization import Decoder, encode
from mesh.protocol.worker import CommandReply, WorkerPing
from tests.support.worker.worker_models import HALVES, LAYERS, VOCAB, WHOLE, Crew, write_model
from transport.place import LOOPBACK

PROMPT = [7, 30, 11, 52, 3]
#: The longest that a busy machine may take to end a process that ends by itself.
END_S = 30.0


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("tiny"))


@pytest.fixture
async def crew(model):
    with trio.fail_after(180):
        async with (
            ForkServer.open() as forks,
            WorkerPool.open(place=LOOPBACK, backends=("tcp",), open_process=forks.open_process) as pool,
        ):
            yield Crew(pool, model)


async def test_every_plan_gives_the_same_tokens_and_workers_change_plan_without_a_restart(crew):
    found = []
    names = ["a", "b", "c"]
    pids = set()
    for cuts, shards in (
        ([0, LAYERS], None),
        ([0, 1, LAYERS], None),
        ([0, 1, 3, LAYERS], None),
        ([0, LAYERS], [HALVES]),
        ([0, 2, LAYERS], [HALVES, WHOLE]),
        ([0, 2, LAYERS], [WHOLE, HALVES]),
    ):
        await crew.deploy(cuts, shards, names=names)
        pids.add(crew.pool.pid("job", "a"))
        await crew.start(PROMPT, 24, temperature=0.8, seed=5)
        found.append(await crew.tokens())
    assert len(pids) == 1
    assert len(found[0]) == 24 and len(set(found[0])) > 4
    assert found == [found[0]] * len(found)


async def test_one_ring_of_three_backends_gives_the_tokens_of_transformers(crew, model):
    whole = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    made = whole.generate(torch.tensor([PROMPT]), max_new_tokens=24, do_sample=False, eos_token_id=None, pad_token_id=0)
    await crew.deploy([0, 1, 3, LAYERS], backends=["pytorch", "ggml", "jax"])
    await crew.start(PROMPT, 24)
    assert await crew.tokens() == made[0, len(PROMPT) :].tolist()


async def test_a_killed_stage_is_accused_and_the_stream_goes_on_under_the_next_epoch(crew):
    await crew.deploy([0, 2, LAYERS], names=["a", "b"])
    await crew.start(PROMPT, 40)
    whole = await crew.tokens()
    await crew.start(PROMPT, 400, request="again", seed=1)
    so_far = await crew.tokens(limit=10)
    os.kill(crew.pool.pid("job", "b"), signal.SIGKILL)
    reports = [await crew.failure(), await crew.failure()]
    failures = {(report.device, report.failure.neighbour, report.failure.fatal) for report in reports}
    assert failures == {("a", "s/b", False), ("b", "", True)}
    await crew.deploy([0, LAYERS], names=["a"])
    await crew.start(PROMPT, 40, done=so_far)
    assert so_far + await crew.tokens() == whole


async def test_a_stopped_neighbour_does_not_hold_a_worker_beyond_the_next_epoch(crew):
    await crew.deploy([0, LAYERS], [HALVES], names=["a", "b"])
    other = crew.pool.pid("job", "b")
    os.kill(other, signal.SIGSTOP)
    try:
        await crew.start(PROMPT, 5)
        await trio.sleep(0.3)
        await crew.deploy([0, LAYERS], names=["a"])  # the other is still stopped
        await crew.start(PROMPT, 5)
        assert len(await crew.tokens()) == 5
    finally:
        os.kill(other, signal.SIGKILL)


async def test_an_emulated_distance_is_waited_for_once_a_hop(crew):
    await crew.deploy([0, 2, LAYERS], names=["a", "b"], delay_s=0.02)
    await crew.start(PROMPT, 12)
    await crew.tokens(limit=1)
    gaps_s = []
    for _ in range(11):
        began = time.monotonic()
        await crew.tokens(limit=1)
        gaps_s.append(time.monotonic() - began)
    # Real time, because the delay is between processes. Twice a hop would be 80 ms for the fastest token as well.
    assert sum(gaps_s) >= 11 * 0.040
    assert min(gaps_s) < 0.080


async def test_a_shard_that_would_not_fit_is_refused_before_it_is_loaded(crew):
    await crew.deploy([0, LAYERS], names=["a"])
    tight = replace(crew.plan["a"], memory_bytes=50_000, epoch=(9, "owner"))
    with pytest.raises(WorkerError, match=r"a: layers 0 to 4 on cpu: it needs .* of weights and .* of KV caches"):
        await crew.pool.prepare(tight, name="a")


async def test_token_ids_without_an_embedding_are_refused_and_break_nothing(crew):
    await crew.deploy([0, LAYERS], names=["a"])
    with pytest.raises(RequestError, match=f"no embedding for token id {VOCAB + 5}, only for 0 to {VOCAB - 1}"):
        await crew.start([VOCAB + 5], 5)
    await crew.start([5], 3)
    assert len(await crew.tokens()) == 3


FAILS = """
import sys, mesh.worker.backends.pytorch.fused_layers as fused
rows = fused.FusedStack._rows
def fail(self, layer, x, *rest):
    if sys.argv[-1] == "b" and x.shape[0] == 3 and layer is self.layers[2]:
        raise MemoryError
    return rows(self, layer, x, *rest)
fused.FusedStack._rows = fail
from mesh.worker.process import main
main()
"""


async def test_a_shard_without_memory_in_the_middle_of_a_step_costs_that_request_alone(model):
    with trio.fail_after(60):
        command = (sys.executable, "-c", FAILS)
        async with WorkerPool.open(place=LOOPBACK, backends=("tcp",), command=command) as pool:
            crew = Crew(pool, model)
            await crew.deploy([0, LAYERS], [HALVES], names=["a", "b"])
            await crew.start([5, 6, 7], 5, request="large")
            failure = (await crew.failure()).failure
            assert failure.request == "large"
            assert failure.reason.startswith("stage 1 of 1, shard 2 of 2, layers 0:4, position 0: out of memory")
            await crew.start([5, 6], 20, undrafted=True)  # two draft tokens would make three rows again
            assert len(await crew.tokens()) == 20


BUSY = """
import mesh.worker.ring.step_loop, torch
def run(self):
    print("chatter on stdout")
    a = torch.ones(1500, 1500)
    while True:
        torch.mm(a, a)
mesh.worker.ring.step_loop.StepLoop.run = run
from mesh.worker.process import main
main()
"""


def spawn(code: str = "from mesh.worker.process import main; main()", **options) -> subprocess.Popen:
    return subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options
    )


def ping(worker: subprocess.Popen) -> CommandReply:
    worker.stdin.write(encode(WorkerPing(1)))
    worker.stdin.flush()
    decoder = Decoder.events()
    while True:
        data = os.read(worker.stdout.fileno(), 65536)
        assert data, "it ended"
        for event in decoder.feed(data):
            if isinstance(event, CommandReply):
                return event


def finish(worker: subprocess.Popen) -> None:
    try:
        worker.wait(END_S)
    finally:
        worker.kill()
        worker.wait()
        for stream in (worker.stdin, worker.stdout, worker.stderr):
            stream.close()


def test_a_worker_whose_daemon_is_gone_ends_even_in_the_middle_of_a_step():
    worker = spawn(BUSY)
    assert ping(worker).body["pid"] == worker.pid
    assert worker.stderr.readline() == b"chatter on stdout\n"
    worker.stdin.close()
    finish(worker)


def test_a_worker_outlives_the_thread_that_spawned_it():
    made = []
    thread = threading.Thread(target=lambda: made.append(spawn()))
    thread.start()
    thread.join()
    (worker,) = made
    ping(worker)
    time.sleep(0.2)
    assert worker.poll() is None
    assert ping(worker).body["pid"] == worker.pid
    worker.stdin.close()
    finish(worker)


PARENT = """
import subprocess, sys, os
worker = subprocess.Popen([sys.executable, "-m", "mesh.worker.process"], stdin=0, stdout=subprocess.PIPE)
os.read(worker.stdout.fileno(), 100)
print(worker.pid, flush=True)
worker.wait()
"""


def test_a_killed_daemon_takes_its_worker_along_even_where_the_pipe_stays_open():
    # This process holds the other end of the worker's stdin, so that only the parent's death can tell.
    parent = spawn(PARENT)
    pid = int(parent.stdout.readline())
    parent.kill()
    parent.wait()
    deadline = time.monotonic() + END_S
    while _runs(pid):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    finish(parent)


def _runs(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat") as file:  # noqa: PTH123 - a file that vanishes while it is read
            return file.read().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False
