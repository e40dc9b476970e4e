"""A real site mends its damaged spare copy, says that a removed one returns, and gives its space back."""

import os
import shutil
from types import SimpleNamespace

import pytest

import mesh
from mesh.cli import main
from simulations.processes import SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, DRAFT, SPEED
from tests.support.e2e.friends import WAIT_S, Friends, until

pytestmark = pytest.mark.long


@pytest.fixture
def spare(tmp_path):
    """A job on two of three sites, whose spare copy is complete at the `idle` one."""

    def copied_bytes():
        return sum(path.stat().st_blocks * 512 for path in fleet.data_dir(idle).glob("weights/models/*/*/*.gguf"))

    def is_copied():
        return job.refresh().survival.get("spare_share") == 1 and copied_bytes() > DRAFT.stat().st_size / 4

    def restart(**settings):
        fleet.leave(idle)
        own[idle].update(settings)
        fleet.start(idle)

    shutil.copy(DRAFT, tmp_path / "big.gguf")
    device, own = (f"cpu,threads=1,memory=180MiB,{SPEED}",), {"s0": {"models": str(tmp_path)}}
    sites = [SiteSpec(name, device, settings=own.setdefault(name, {})) for name in ("s0", "s1", "s2")]
    with Friends(sites, settings={"download_drafts": False}, own_disks=True) as fleet:
        wait_converged(fleet, "s0", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("s0")) as client:
            job = client.submit("big.gguf").wait(WAIT_S)
            (idle,) = set(fleet.sites).difference(job.plan.sites)
            until(is_copied)
            yield SimpleNamespace(
                fleet=fleet, job=job, idle=idle, copied_bytes=copied_bytes, is_copied=is_copied, restart=restart
            )


def test_a_spare_copy_is_true_and_modest(spare, capsys):
    fleet, idle = spare.fleet, spare.idle
    for path in fleet.data_dir(idle).glob("weights/models/*/*/*.gguf"):
        os.truncate(path, 0)
    until(spare.is_copied)
    assert "blocks are damaged, and are fetched again" in fleet.log(idle)

    assert main(["rm", "big", "--peer", fleet.address(idle)]) == 0
    assert "`spare_weights = false`" in capsys.readouterr().err
    until(spare.is_copied)
    spare.job.cancel()
    spare.restart(weights_cache="5MiB")
    until(lambda: spare.copied_bytes() <= 5 << 20)


@pytest.mark.parametrize("setting", [{"spare_weights": False}, {"price_per_hour": 1.0}], ids=str)
def test_a_site_that_turns_spare_copies_off_deletes_them_and_the_job_says_so(spare, setting):
    spare.restart(**setting)
    until(lambda: spare.copied_bytes() <= 5 << 20)
    until(lambda: f"{spare.idle} takes no spare copies" in str(spare.job.refresh().survival))
    assert spare.job.refresh().survival["spare_share"] < 1
