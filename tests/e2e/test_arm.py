"""An aarch64 peer under qemu-user and this machine's peer compute one answer. `make arm` sets it up."""

import os
import shutil
import sys
from pathlib import Path

import pytest

import mesh
from simulations.processes import MESH, Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import DRAFT, device
from tests.support.e2e.small import below

PYTHON = Path(__file__).resolve().parents[2] / ".venv" / "arm" / "bin" / "python"
pytestmark = [pytest.mark.long, pytest.mark.skipif(not PYTHON.exists(), reason="run `make arm`")]

#: The prompt is short, because an owner gives up on a step after a minute.
COUNTING, COUNTED, TOKENS = "1, 2, 3,", " 4, 5, 6", 8
WAIT_S = 900


class MixedFleet(Fleet):
    """A fleet whose site `arm` is emulated."""

    def _entered(self, site):
        return (str(PYTHON), *MESH[1:]) if site == "arm" else MESH


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    """Only `x86` has the file, at `fleet.model`."""
    folders = {name: tmp_path_factory.mktemp(name) for name in ("x86", "arm")}
    sites = [SiteSpec(name, device(), settings={"models": str(folder)}) for name, folder in folders.items()]
    with MixedFleet(sites, identities=True) as fleet:
        fleet.model = shutil.copy(DRAFT, folders["x86"])
        try:
            wait_converged(fleet, "x86", WAIT_S)
            yield fleet
        finally:
            print(*map(fleet.log, folders))


@pytest.mark.parametrize("shards", [[1, 1], [2]], ids=["stages", "shards"])
def test_two_instruction_sets_share_a_real_model_and_give_its_text(fleet, shards):
    with (
        mesh.connect(fleet.address("x86"), token=fleet.token) as owner,
        mesh.connect(fleet.address("arm"), token=fleet.token) as other,
    ):
        job = owner.submit(fleet.model, constraints={"shards": shards, "context": 256})
        job.wait(WAIT_S)
        answer = other.job(job.id).generate(COUNTING, max_tokens=TOKENS, temperature=0, idle_timeout_s=WAIT_S)
        print([(each.start, each.end, [shard.site for shard in each.shards]) for each in job.plan.stages], answer.text)
        assert answer.text == COUNTED and set(job.refresh().plan.sites) == {"x86", "arm"}
        programs = {each.as_dict(["exe"])["exe"] for each in below(fleet.pid("arm"))}
        assert "qemu-aarch64-static" in {Path(each).name for each in programs if each}
        assert os.path.realpath(sys.executable) not in programs
        job.cancel()
