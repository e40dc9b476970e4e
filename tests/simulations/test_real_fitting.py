"""What `--real` makes of a scenario and of its peers' words. Peers run in tests/e2e/test_real_scenarios.py."""

import os
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from mesh.errors import ConfigError
from mesh.names.shapes import catalog_shape
from mesh.protocol.values import JobStatus
from mesh.rpc.running import folders
from mesh.scenarios import read_scenario
from simulations.rehearsal.real import run_real
from simulations.rehearsal.real.fitting import fitted, on_loopback
from simulations.rehearsal.real.sites import own_environment
from simulations.rehearsal.real.watching import Watcher
from topology import Snapshot, partition
from topology.scenario import FaultAction, TimedFault


@pytest.fixture(scope="module")
def example():
    return read_scenario(Path(__file__).parents[2] / "examples" / "three-regions.toml")


def with_stand_in(scenario, free_bytes):
    return fitted(scenario, {scenario.jobs[0].name: catalog_shape("smollm2:135m")}, free_bytes)


def test_a_small_model_stands_in_on_memory_of_the_same_proportions(example):
    small = with_stand_in(example, 16 << 30)
    scales = [
        after.memory_bytes / before.free_bytes
        for stated, site in zip(example.snapshot.sites, small.snapshot.sites, strict=True)
        for before, after in zip(stated.devices, site.devices, strict=True)
    ]
    assert max(scales) == pytest.approx(min(scales)) and max(scales) < 0.02
    (job,) = small.jobs
    assert set(job.weights_at) == {"fra", "dub", "office"}
    assert f"{job.model.name} ran in place of {example.jobs[0].model.name}" in " ".join(small.assumptions)


def test_a_file_that_is_too_large_is_refused_at_once(example):
    with pytest.raises(ConfigError, match=r"--real needs .* of memory, and .* are free"):
        with_stand_in(example, 2 << 30)
    sites = tuple(replace(example.snapshot.sites[0], name=f"s{number}") for number in range(9))
    with pytest.raises(ConfigError, match="at most 8 sites, and the file has 9"):
        run_real(replace(example, snapshot=Snapshot(sites, ())))


def test_sites_without_links_are_refused_at_once(example):
    with pytest.raises(ConfigError, match="no links lead from dub to fra"):
        run_real(replace(example, snapshot=Snapshot(example.snapshot.sites, ())))


def test_loopback_takes_no_fault_of_links_and_says_what_it_lacks(example):
    assert "bandwidth has no limit" in on_loopback(example).assumptions[-1]
    cut = TimedFault(FaultAction.CUT, "fra", ("fra",), 1.0)
    with pytest.raises(ConfigError, match='cut = "fra" needs network namespaces'):
        run_real(replace(example, faults=(cut,)), loopback=True)


def test_the_peers_share_no_setting_and_no_folder_with_a_running_mesh(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "environ", {**os.environ, "MESH_PEER": "127.0.0.1:1", "mesh_join": "127.0.0.1:1"})
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with own_environment() as own:
        assert not [name for name in os.environ if name.upper().startswith("MESH_")]
        assert all(folder.is_relative_to(own) for folder in folders())
    assert not own.exists()


def status(owner, state):
    return JobStatus("id", "small", state, owner, 2, 0, 0, "", "", None)


def test_an_owner_that_is_cut_off_does_not_hide_its_successor():
    watcher = Watcher(None, "ab", {"job": status("a", "ready")}, zero_s=0.0)
    for owner, state in ("b", "recovering"), ("a", "recovering"), ("b", "ready"), ("a", "recovering"), ("b", "ready"):
        watcher.note_job(owner, status(owner, state))
    seen = [(job.owner, job.state) for job in watcher.observations.jobs]
    assert seen == [("a", "ready"), ("b", "recovering"), ("b", "ready")]


def test_the_first_owner_counts_again_once_its_rival_has_yielded():
    watcher = Watcher(None, "ab", {"job": status("a", "ready")}, zero_s=0.0)
    for site, owner in ("b", "b"), ("a", "a"), ("b", "a"), ("a", "a"):
        watcher.note_job(site, status(owner, "ready"))
    assert [job.owner for job in watcher.observations.jobs] == ["a", "b", "a"]


def test_a_replica_is_recorded_once_its_ring_is_ready(example):
    plan = partition(example.snapshot, catalog_shape("smollm2:135m"), {"replicas": 2})

    def with_rings(*states):
        rings = (
            {"state": state, "workers": [{"device": shard.key} for stage in ring.stages for shard in stage.shards]}
            for ring, state in zip((plan, *plan.replicas), states, strict=True)
        )
        return replace(status("a", "ready"), plan_document=plan.to_dict(), rings=tuple(rings))

    watcher = Watcher(None, "a", {"job": with_rings("ready", "loading")}, zero_s=0.0)
    for state in "ready", "ready", "missing":
        watcher.note_job("a", with_rings("ready", state))
    assert [job.ready_replicas for job in watcher.observations.jobs] == [(), plan.replicas, ()]
