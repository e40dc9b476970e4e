"""The nodes that an engine gets are the site's: their devices, and processes that behave like those of this machine."""

import json
import os
import signal
from functools import partial

import pytest
import trio

from mesh.errors import WorkerError
from mesh.launchers import nodes as keeping
from mesh.launchers.contract import NodeInvitation
from mesh.launchers.nodes import Nodes
from mesh.processes.interpreter import python_module
from mesh.processes.limits import OPEN_FILES
from tests.support.launchers.node_processes import PIPES, output
from transport.place import LOOPBACK

DEVICE = "cpu,threads=1,memory=300MiB,flops=50e9,bandwidth=10e9"


class Scheduler:
    """An engine whose nodes are processes of this machine."""

    def __init__(self):
        self.gangs, self.nodes, self.refuses = 0, [], False

    async def start(self, count, entry):
        self.gangs += 1
        if self.refuses:
            raise WorkerError("no such partition")
        environment = {**os.environ, "MESH_NODE": entry.packed()}
        for rank in range(count):
            command = python_module("mesh.launchers.node", str(rank))
            few_files = ["sh", "-c", 'ulimit -Sn 256 && exec "$@"', "sh"]  # as a scheduler may start it
            self.nodes.append(await trio.lowlevel.open_process([*few_files, *command], env=environment))

    async def watch(self):
        await trio.sleep_forever()

    async def stop(self):
        for node in self.nodes:
            node.kill()
            await node.wait()
        self.nodes = []


@pytest.fixture
async def site(tmp_path, monkeypatch):
    """Nodes and their scheduler; `changes` gets what the peer is told, and jobs are idle once `idle` is set."""
    monkeypatch.setattr(keeping, "PAUSE_S", 0.01)
    scheduler, idle = Scheduler(), trio.Event()
    changed, changes = trio.open_memory_channel(100)
    entry = NodeInvitation(b"", b"", "", str(tmp_path), [DEVICE], preload=False)

    def tell():
        changed.send_nowait(([local.device.name for local in nodes.devices], nodes.staying))

    nodes = Nodes(scheduler, 2, entry)
    nodes.scheduler, nodes.idle, nodes.changes = scheduler, idle, changes
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(nodes.run, LOOPBACK, on_change=tell, idle=idle.wait))
            yield nodes
            nursery.cancel_scope.cancel()
    assert scheduler.nodes == []


async def test_a_site_that_sleeps_gives_its_nodes_back_and_asks_for_none_until_it_wakes(site):
    assert (await site.changes.receive())[1]
    site.want(False)
    assert await site.changes.receive() == ([], False)
    await trio.sleep(20 * keeping.PAUSE_S)
    assert site.scheduler.gangs == 1
    site.want(True)
    assert (await site.changes.receive())[1] and site.scheduler.gangs == 2


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR2], ids=["kubernetes", "slurm"])
@pytest.mark.in_ci(rows=1)
async def test_processes_run_at_nodes_until_the_scheduler_takes_them_back(site, number):
    names, staying = await site.changes.receive()
    assert sorted(names) == ["n0-cpu0", "n1-cpu0"] and staying
    machine = site.machine("n1-cpu0")
    assert machine.place.host == "127.0.0.1"

    process = await machine.open_process(python_module("json.tool", "--compact"), **PIPES)
    await process.stdin.send_all(b'{"a": ')
    await process.stdin.send_all(b"[1]}")
    await process.stdin.aclose()
    assert (await output(process.stdout), await process.wait()) == ('{"a":[1]}\n', 0)
    process = await machine.open_process(python_module("json.tool", "/nowhere"), **PIPES)
    assert "No such file" in await output(process.stderr) and await process.wait()
    waiting = await machine.open_process(python_module("json.tool"), **PIPES)
    waiting.kill()
    assert await waiting.wait() == -signal.SIGKILL
    check = f"import resource as r; n, most = r.getrlimit(r.RLIMIT_NOFILE); assert n in ({OPEN_FILES}, most), n"
    process = await machine.open_process(python_module("timeit", "-n1", "-r1", check), **PIPES)
    assert (await output(process.stderr), await process.wait()) == ("", 0)
    with pytest.raises(OSError, match="nodes run modules of this project"):
        await machine.open_process(["sh", "-c", "true"], **PIPES)

    # The scheduler signals all that runs at its nodes. A job goes on until it has moved.
    waiting = await machine.open_process(python_module("json.tool"), **PIPES)
    for node in site.scheduler.nodes:
        node.send_signal(number)
    assert await site.changes.receive() == (names, False)
    await waiting.stdin.send_all(b"[2]")
    await waiting.stdin.aclose()
    assert json.loads(await output(waiting.stdout)) == [2]
    site.idle.set()
    while (await site.changes.receive())[0]:
        pass
    with pytest.raises(WorkerError, match="n1-cpu0: its node is gone"):
        site.machine("n1-cpu0")
    assert sorted((await site.changes.receive())[0]) == ["n0-cpu0", "n1-cpu0"] and site.scheduler.gangs == 2


async def test_what_runs_at_a_lost_node_ends_and_another_gang_is_asked_for(site):
    await site.changes.receive()
    process = await site.machine("n0-cpu0").open_process(python_module("json.tool"), **PIPES)
    site.scheduler.nodes[0].kill()
    assert "its node n0 is gone" in await output(process.stderr)
    assert await process.wait() == -signal.SIGKILL
    site.scheduler.refuses = True
    assert await site.changes.receive() == ([], False)
    while site.scheduler.gangs < 4:  # it asks again and again
        assert await site.changes.receive() == ([], False)
