"""A served model outlives its owner's SIGTERM right after `ready` and a restart of all sites; no weights travel."""

import shutil

import pytest

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, READY_TIMEOUT_S, SPEED
from tests.support.e2e.small import eventually

DEVICE = (f"cpu,threads=1,memory=100MiB,{SPEED}",)


def cached(fleet):
    """Every file of weights in the sites' caches: where it is, and when it was written."""
    files = (path for site in "abc" for path in (fleet.data_dir(site) / "weights").rglob("*.gguf"))
    return {path: path.stat().st_mtime_ns for path in files}


def jobs(fleet, site):
    with mesh.connect(fleet.address(site)) as client:
        return [(job.id, job.owner) for job in client.jobs()]


@pytest.mark.long
def test_a_model_is_served_again_after_a_site_without_its_files_took_it_over(tiny_gguf, tmp_path):
    for site in "abc":
        (tmp_path / site).mkdir()
    shutil.copy(tiny_gguf, tmp_path / "a")
    sites = [SiteSpec(site, DEVICE, settings={"models": str(tmp_path / site)}) for site in "abc"]
    with Fleet(sites, settings=NO_PROBES) as fleet:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("a")) as client:
            job = client.submit("tiny.gguf", "auto", {"stages": 3, "context": 2048}, name="house")
            job.wait(READY_TIMEOUT_S)
            tokens = job.generate([5, 6, 7], max_tokens=8, ignore_eos=True).token_ids
        assert fleet.leave("a") == 0
        eventually(lambda: [*fleet.data_dir("b").glob("served/*.json"), *fleet.data_dir("c").glob("served/*.json")])
        for site in "bc":
            fleet.kill(site)
        weights = cached(fleet)
        assert weights
        for site in "cba":
            fleet.start(site)
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("a")) as client:
            again = client.job(job.id)
            again.wait(READY_TIMEOUT_S)
            assert again.generate([5, 6, 7], max_tokens=8, ignore_eos=True).token_ids == tokens
            assert again.last.names == ("house",)
        eventually(lambda: all(jobs(fleet, site) == [(job.id, again.last.owner)] for site in "abc"))
        assert cached(fleet) == weights
