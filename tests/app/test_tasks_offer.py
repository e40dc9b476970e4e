"""What a site keeps for tasks, and where it refuses to run any."""

import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import cloudpickle
import msgpack
import pytest
import trio

from mesh.app.tasks import left_for_jobs, open_tasks, shared
from mesh.config import load
from mesh.daemon.jobs.rights import User
from mesh.devices.device import LocalDevice
from mesh.errors import ConfigError, RequestError
from mesh.processes import sandbox
from mesh.tasks.accelerators import drivers, part_of, variables
from mesh.tasks.client.options import read_needs
from mesh.tasks.messages import Needs, Task, TaskBatch
from topology.snapshot import Device

GIB = 1 << 30
GOSSIP = SimpleNamespace(publish=lambda key, value: None)
DEVICES = [
    LocalDevice(Device("cpu0", "cpu", "amd", 8 * GIB, 6 * GIB, {"float32": 1e11}), "cpu", 4),
    LocalDevice(Device("cuda0", "cuda", "nvidia", 80 * GIB, 80 * GIB, {"float32": 1e13}), "cuda:0", 1),
]


def config(tmp_path, **values):
    return load({"site": "ams", "data_dir": tmp_path, **values}, {})


def test_jobs_and_tasks_each_have_half_of_the_processors_memory(tmp_path):
    assert left_for_jobs(config(tmp_path), DEVICES) == DEVICES
    processor, accelerator = left_for_jobs(config(tmp_path, tasks="on"), DEVICES)
    assert (processor.device.memory_bytes, processor.device.free_bytes) == (4 * GIB, 4 * GIB)
    assert accelerator == DEVICES[1]


@pytest.mark.parametrize(
    ("change", "devices", "why"),
    [
        ({"data_dir": Path(sys.prefix) / "peer"}, DEVICES, "which they may read; with tasks=trusted"),
        ({}, DEVICES[1:], "they run on a processor, and `device` names none"),
        ({"task_data": "/nowhere"}, DEVICES, "task_data: /nowhere is no folder"),
    ],
)
async def test_a_site_that_cannot_run_tasks_safely_does_not_start(tmp_path, change, devices, why):
    with pytest.raises(ConfigError, match=why):
        async with open_tasks(config(tmp_path, **{"tasks": "on", **change}), devices, GOSSIP):
            pass


async def test_without_a_sandbox_only_trusted_tasks_run(tmp_path, monkeypatch):
    monkeypatch.setattr(sandbox, "lacking", lambda private: "this kernel has no Landlock")
    with pytest.raises(ConfigError, match="tasks=on: this kernel has no Landlock; with tasks=trusted"):
        async with open_tasks(config(tmp_path, tasks="on"), DEVICES, GOSSIP):
            pass
    async with open_tasks(config(tmp_path, tasks="trusted"), DEVICES, GOSSIP) as host:
        assert host is not None


@pytest.mark.parametrize(("tasks", "offering"), [("on", ["n1"]), ("trusted", ["n0", "n1"])])
def test_a_node_that_cannot_confine_tasks_is_kept_from_those_who_are_not_trusted(tmp_path, tasks, offering):
    used = []
    nodes = [
        SimpleNamespace(name=name, devices=DEVICES[:1], unconfined=why, open_process=None)
        for name, why in (("n0", "this kernel has no Landlock"), ("n1", ""))
    ]
    left = shared(config(tmp_path, tasks=tasks), nodes, SimpleNamespace(use=used.extend))
    assert [each.name for each in used] == offering and used[-1].confined
    assert [local.device.memory_bytes // GIB for local in left] == [
        4 if name in offering else 8 for name in ("n0", "n1")
    ]


async def test_a_task_with_an_accelerator_is_told_which_one_and_leaves_it_to_a_job(tmp_path):
    """The accelerator is a made-up one: what a library does with it is not tried here."""
    outcomes, heard = [], trio.Event()

    async def send(packed):
        if packed:
            outcomes.extend(msgpack.unpackb(packed))
        heard.set()

    def seen():
        import os

        return os.environ["CUDA_VISIBLE_DEVICES"]

    user, needs = User("alice", administrator=True), Needs(1, GIB, device_bytes=8 * GIB)
    code = cloudpickle.dumps(seen), cloudpickle.dumps(signal.pause), cloudpickle.dumps(((), {}))

    def task(number, kind, needs):
        return Task(number, "seen", bytes([kind]) * 32, code[2], (), needs)

    async def fetch(digest, site):
        raise AssertionError("there is nothing to fetch")

    async with open_tasks(config(tmp_path, tasks="trusted"), DEVICES, GOSSIP) as host, trio.open_nursery() as nursery:
        nursery.start_soon(host.attend, "session", "alice", send, lambda shown: SimpleNamespace(close=str))
        await heard.wait()
        batch = TaskBatch([task(1, 0, needs), task(2, 0, Needs(1, GIB))], {bytes(32): code[0]})
        host.run("session", user, batch, fetch, "")
        with trio.fail_after(60):
            while len(outcomes) < 2:
                heard = trio.Event()
                await heard.wait()
        assert {number: cloudpickle.loads(data) for number, _, data, *_ in outcomes} == {1: "0", 2: ""}
        host.run("session", user, TaskBatch([task(3, 1, needs)], {b"\1" * 32: code[1]}), fetch, "")
        heard = trio.Event()
        host.leave({"cuda0": 70 * GIB})
        assert next(iter(host.tasks("alice")))["state"] == "running"
        host.leave({"cuda0": 7 * GIB})
        await host.cleared("cuda0")
        await heard.wait()
        assert outcomes[-1][:2] == [3, "preempted"]
        nursery.cancel_scope.cancel()


def test_an_accelerator_is_named_as_the_vendors_libraries_know_it(tmp_path):
    accelerator = DEVICES[1]
    second = LocalDevice(accelerator.device, "cuda:1", 1)
    needs = Needs(device_bytes=20 * GIB)
    assert variables(part_of(second, needs), {})["CUDA_VISIBLE_DEVICES"] == "1"
    told = variables(part_of(second, needs), {"CUDA_VISIBLE_DEVICES": "GPU-5ebe9fc4,GPU-01b6b0f4"})
    assert told == {"CUDA_VISIBLE_DEVICES": "GPU-01b6b0f4", "XLA_PYTHON_CLIENT_MEM_FRACTION": "0.250"}
    for name in ("nvidia0", "nvidiactl", "sda"):
        (tmp_path / name).touch()
    assert drivers("cuda", tmp_path) == [tmp_path / "nvidia0", tmp_path / "nvidiactl"]


def test_needs_are_named_by_what_a_device_must_do():
    assert read_needs({"matmul-throughput": True}) == Needs(1, 4 * GIB, device_bytes=4 * GIB)
    assert read_needs({"matmul-throughput": 5e13, "device-memory": "20GiB", "memory": "8GiB"}) == Needs(
        1, 8 * GIB, device_bytes=20 * GIB, flops=5e13
    )
    assert read_needs({"matmul-throughput": False}) == Needs()
    for needs, why in (
        ({"matmul-throughputs": True}, "did you mean 'matmul-throughput'"),
        ({"matmul-throughput": "fast"}, "matmul-throughput is True, or FLOP/s such as 50e12"),
        ({"device-memory": "much"}, "needs: "),
    ):
        with pytest.raises(RequestError, match=why):
            read_needs(needs)
