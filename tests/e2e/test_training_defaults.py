"""What users get who change nothing in a training or a task, on peers with identities and their own disks."""

import importlib
import time
from pathlib import Path

import pytest
from safetensors.numpy import load_file

import mesh
from mesh.client.training import Training
from mesh.identity.authority.authority import Authority
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, SPEED
from tests.support.e2e.small import eventually

pytestmark = pytest.mark.long

WAIT_S = 120.0
PROGRAM = """
import torch

class Fit(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.w = torch.nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return (self.w * x - 300 * x).square().mean()

def make():
    module = Fit()
    return module, [torch.ones(1)], torch.optim.SGD(module.parameters(), lr=0.01)
"""


@pytest.fixture(scope="module")
def fleet():
    sites = [SiteSpec(name, (f"cpu,threads=1,memory=1600MiB,{SPEED}",)) for name in ("hub", "kim", "lab")]
    settings = {**NO_PROBES, "training": "on", "tasks": "trusted"}
    with Fleet(sites, settings=settings, identities=True, own_disks=True) as fleet:
        wait_converged(fleet, "hub", CONVERGE_TIMEOUT_S)
        authority = Authority.load(fleet.data_dir("hub"))
        fleet.users = {name: authority.create_token(name, "execute", time.time()).text for name in ("alice", "bob")}
        yield fleet


@pytest.fixture
def train(fleet, tmp_path):
    (tmp_path / "fit.py").write_text(PROGRAM)

    def train(peer, token, **more):
        options = {"data": {"kim": ""}, "rounds": 5, "memory": "200MiB", **more}
        program = "" if "model" in more else f"{tmp_path / 'fit.py'}:make"
        return mesh.train(program, peer=fleet.address(peer), token=token, **options)

    return train


def checkpoint(fleet, job):
    return fleet.data_dir("kim") / "training" / job.id / "checkpoint.safetensors"


def test_a_task_leaves_the_password_of_its_module_at_home(fleet, tmp_path, monkeypatch):
    (tmp_path / "own_helpers.py").write_text("PASSWORD = 'hunter2'\ndef double(x): return 2 * x")
    monkeypatch.syspath_prepend(tmp_path)
    helpers = importlib.import_module("own_helpers")

    def run(x):
        return helpers.double(x), "hunter" + str(x) in helpers.double.__globals__.values()

    with mesh.Executor(fleet.address("kim"), token=fleet.token) as executor:
        assert executor.task(run, 2, sites=["hub"]).result(WAIT_S) == (4, False)


def test_a_program_is_not_clipped_and_its_checkpoint_stays_its_users_over_a_restart(fleet, train):
    alice, bob = fleet.users.values()
    job = train("hub", alice).wait(WAIT_S)
    assert load_file(checkpoint(fleet, job))["model.w"] == pytest.approx(299.99, abs=0.01)
    for peer in ("hub", "lab"):
        with mesh.Mesh(fleet.address(peer), token=bob) as other:
            assert not any(each.report for each in other.jobs())
    fleet.kill("kim")
    fleet.start("kim")
    wait_converged(fleet, "hub", CONVERGE_TIMEOUT_S)
    for peer, token in (("kim", bob), ("lab", None)):  # the second is lab's account
        with pytest.raises(mesh.RequestError, match="that is yours"):
            train(peer, token, resume=job.id, rounds=6).wait(WAIT_S)
    for token in (alice, fleet.token):
        assert train("lab", token, resume=job.id, rounds=6).wait(WAIT_S).progress().history[0][0] == 6


def test_a_pipeline_stays_with_its_data_and_is_refused_if_that_differs(fleet, train, tiny, tmp_path):
    for name in ("one", "other"):
        (tmp_path / name).write_text(f"The {name} keeper counts the ships. " * 20)
    options = {"model": tiny, "strategy": "pipeline", "lora": 2, "rounds": 1, "steps": 2, "context": 16, "batch": 2}
    same = dict.fromkeys(("kim", "lab"), tmp_path / "one")
    progress = train("kim", fleet.token, data=same, **options).wait(WAIT_S).progress()
    assert sorted(each["site"] for each in progress.stages) == ["kim", "lab"]
    with pytest.raises(mesh.RequestError, match="the data at kim, lab differs"):
        train("kim", fleet.token, data=same | {"lab": tmp_path / "other"}, **options).wait(WAIT_S)


def test_a_successor_without_the_program_goes_on_and_its_account_cannot_publish(fleet, train):
    """Last, because a site stays dead."""
    alice = fleet.users["alice"]
    job = train("lab", alice, rounds=1_000_000, save_s=0.2)
    next(each for each in job.watch(WAIT_S) if len(each.successors) == 2 and each.report.get("round"))
    eventually(checkpoint(fleet, job).exists, what="a checkpoint")
    fleet.kill("lab")
    taken = next(each for each in job.watch(WAIT_S) if each.owner != "lab" and each.state == "ready")
    later = taken.report["round"] + 3
    assert next(each for each in job.watch(WAIT_S) if each.report["round"] > later).failure is None
    assert not list(Path(fleet.data_dir("hub")).glob(f"training/{job.id}/*"))
    if taken.owner == "hub":
        with mesh.Mesh(fleet.address("hub")) as hub, pytest.raises(mesh.NotAllowed, match="is alice's"):
            Training(hub, taken).publish("taken")
    job.cancel()
