"""Two machines of a Ray cluster become a site's nodes. Ray starts several on one machine for tests."""

import os
import re
import subprocess
import sys
from functools import partial

import pytest
import trio

from mesh.errors import ConfigError
from mesh.launchers.contract import NodeInvitation
from mesh.launchers.nodes import Nodes
from mesh.launchers.ray import Ray, RunNodes, run_nodes
from mesh.processes.interpreter import python_module
from tests.support.launchers.node_processes import PIPES, output
from transport.place import LOOPBACK

#: Says where it is, and then for each line that it reads which actors it has.
CLUSTER = """
import sys
from ray.cluster_utils import Cluster
from ray.util import list_named_actors
cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 1, "include_dashboard": False})
cluster.add_node(num_cpus=1)
cluster.connect(namespace="isthmus")
print(cluster.address, flush=True)
for _ in sys.stdin:
    print(*sorted(list_named_actors()), flush=True)
cluster.shutdown()
"""
DEVICE = "cpu,memory=300MiB,flops=50e9,bandwidth=10e9"


@pytest.fixture
def cluster():
    """Where a cluster of two machines is, with a core each."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL, "text": True}
    # Ray gives its workers a niceness of 15, at which the tests that run beside this one starve them.
    environment = {**os.environ, "RAY_worker_niceness": "0"}
    with subprocess.Popen([sys.executable, "-c", CLUSTER], env=environment, **pipes) as process:
        yield process
        process.communicate(timeout=60)


def actors(cluster):
    """The names of those that the cluster has."""
    cluster.stdin.write("\n")
    cluster.stdin.flush()
    return cluster.stdout.readline().split()


@pytest.mark.long
async def test_two_machines_become_nodes_and_are_given_back(cluster, tmp_path):
    address = cluster.stdout.readline().strip()
    nodes = Nodes(
        Ray({"address": address}, "lab"), 2, NodeInvitation(b"", b"", "", str(tmp_path), (DEVICE,), preload=False)
    )
    there = trio.Event()
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            idle = trio.sleep_forever
            nursery.start_soon(partial(nodes.run, LOOPBACK, on_change=there.set, idle=idle))
            await there.wait()
            devices = sorted(local.device.name for local in nodes.devices)
            names, threads = actors(cluster), {local.threads for local in nodes.devices}
            process = await nodes.machine("n1-cpu0").open_process(python_module("json.tool"), **PIPES)
            await process.stdin.send_all(b"7")
            await process.stdin.aclose()
            assert (await output(process.stdout), await process.wait()) == ("7\n", 0)
            nursery.cancel_scope.cancel()
        assert devices == ["n0-cpu0", "n1-cpu0"] and nodes.devices == []
        assert threads == {1}, "what `cpus` says, not all of the machine"
        assert [re.sub("[0-9a-f]{8}", "GANG", name) for name in names] == ["lab-GANG-n0", "lab-GANG-n1"]
        while actors(cluster):  # Ray ends them after their driver
            await trio.sleep(0.05)


def test_wrong_options_are_named_beside_those_that_there_are():
    with pytest.raises(ConfigError, match=r"gpu: Extra inputs .* there are address, cpus, gpus, resources"):
        Ray({"gpu": 1}, "lab")


def test_a_peer_whose_machine_is_no_node_is_told_how_to_join(monkeypatch):
    def init(**options):
        raise RuntimeError("No node info found matching attributes: '' when trying to resolve node to connect to.")

    monkeypatch.setattr("ray.init", init)
    assert "no node of the cluster at head:6379" in run_nodes(RunNodes("lab", {"address": "head:6379"}, 1, None), print)
