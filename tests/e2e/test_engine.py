"""A site whose workers run at nodes of a scheduler: here submitit's own, which starts processes of this machine."""

import socket
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from drills import PROMPTS, device, running
from small import eventually

import mesh
from mesh.errors import MeshError
from mesh.tasks.client.overview import Overview
from simulations.processes import Fleet, SiteSpec

TOKENS = 16
PROGRAM = Path(__file__).parent.parent / "training" / "small_program.py"


@pytest.fixture(name="lab", scope="module")
def _lab():
    """The site, once both nodes are there."""
    engine = {"engine": "slurm", "nodes": 2, "engine_options": {"cluster": "local"}, "tasks": "on"}
    engine["training"] = "on"

    def connected():
        fleet.check()
        try:
            return mesh.connect(fleet.address("lab"))
        except MeshError:
            return None

    with Fleet([SiteSpec("lab", device("3GiB"), settings=engine)]) as fleet, eventually(connected) as client:
        names = eventually(lambda: [each["name"] for each in client.status()["devices"]], what="two nodes")
        yield SimpleNamespace(fleet=fleet, client=client, names=names)


def test_a_model_is_cut_between_two_nodes_and_says_the_same(lab, model, expected):
    assert sorted(lab.names) == ["n0-cpu0", "n1-cpu0"]
    with running(lab.client, model, {"shards": [2]}) as job:
        assert {shard.device for shard in job.plan.stages[0].shards} == set(lab.names)
        assert job.generate(PROMPTS[0], max_tokens=TOKENS).token_ids == expected[0][:TOKENS]


def test_functions_run_at_all_nodes_within_their_limits(lab):
    address, private = lab.fleet.address("lab"), lab.fleet.data_dir("lab")

    def tries():
        found = []
        for attempt in (lambda: socket.create_connection(("127.0.0.1", 7700)), lambda: list(private.iterdir())):
            try:
                found.append(attempt())
            except OSError as error:
                found.append(type(error).__name__)
        return found, b"SUBMITIT" in Path("/proc/self/environ").read_bytes()

    with mesh.Executor(address) as executor:
        assert executor.submit(tries).result(60) == (["PermissionError"] * 2, False)
        assert len(executor.submit(bytes, 1_000_000).result(60)) == 1_000_000
        # A node has one core, so these two can only run at both.
        sleeping = [executor.submit(time.sleep, 600) for _ in range(2)]
        eventually(lambda: [each["state"] for each in Overview(address).tasks()].count("running") == 2)
        assert all(each.cancel() for each in sleeping)


def test_a_training_runs_at_a_node(lab):
    options = {"rounds": 4, "steps": 5, "strategy": "diloco", "memory": "200MiB"}
    job = mesh.train(f"{PROGRAM}:make", data={"lab": PROGRAM}, peer=lab.fleet.address("lab"), **options).wait(120)
    progress = job.progress()
    assert progress.round == 4 and progress.loss < progress.history[0][1]
    assert (lab.fleet.data_dir("lab") / "training" / job.id / "checkpoint.safetensors").exists()
