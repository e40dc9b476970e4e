"""A site whose workers run at nodes of a scheduler: here submitit's own, which starts processes of this machine."""

import socket
import time
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

import mesh
from mesh.errors import MeshError
from mesh.tasks.client.overview import Overview
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e import sharded
from tests.support.e2e.fleets import PROMPTS, device, running
from tests.support.e2e.small import eventually

TOKENS = 16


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


def test_a_training_on_two_nodes_equals_one_on_a_node_with_the_doubled_batch(lab):
    sharded.check_equal(
        lab.fleet, "lab", sharded.train(lab.fleet, "lab", 2), sharded.train(lab.fleet, "lab", 4, devices=1)
    )


@pytest.mark.long
@pytest.mark.parametrize("seal", ["on", "off"])
def test_nodes_listen_for_gloo_only_without_seal_and_a_training_outlasts_their_loss(tmp_path, seal):
    (data := tmp_path / "data").write_bytes(sharded.PROGRAM.read_bytes())
    settings = {"engine": "slurm", "nodes": 2, "engine_options": {"cluster": "local"}, "training": "on", "seal": seal}
    with Fleet([SiteSpec("lab", device("3GiB"), settings=settings)]) as fleet:
        wait_converged(fleet, "lab", sharded.LOAD_S)
        with mesh.connect(fleet.address("lab")) as client:
            eventually(lambda: client.status()["devices"], what="two nodes")
        more = {"data": {"lab": f"2 {data}"}, "rounds": 100_000, "save_s": 0.1}
        job = sharded.train(fleet, "lab", 2, "names_its_processes", **more)
        before = sharded.until(job, lambda now: now.round > 20)
        ranks = [psutil.Process(int((tmp_path / f"pid-{rank}").read_text())) for rank in (0, 1)]
        hosts = [[each.laddr.ip for each in rank.net_connections() if each.status == "LISTEN"] for rank in ranks]
        assert {host for each in hosts for host in each} == {"127.0.0.1"}
        assert len(hosts[1]) == (1 if seal == "on" else 2), "its channels, and gloo"
        next(each for each in ranks[1].parents() if "submitit" in " ".join(each.cmdline())).kill()
        lost = sharded.until(job, lambda now: not now.sites)
        back = sharded.until(job, lambda now: now.sites and now.round > lost.round)
        assert back.site_devices == before.site_devices == {"lab": ["n0-cpu0", "n1-cpu0"]} and not back.warnings
        assert back.loss < before.history[0][1] and not any(rank.is_running() for rank in ranks)
        job.cancel()
