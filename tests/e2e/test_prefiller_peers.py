"""Real peers: a far site prefills for a job whose file it lacks, and gives way to another job."""

import pytest

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.friends import until

DEVICE = "cpu,threads=1,memory=1GiB,flops=3e10,bandwidth={}"
ASKED = {"min_latency": "low", "draft": "off", "rebalance": False, "context": 1024, "disk_cache": False}
TIMEOUT_S = 120


def prefiller_of(job):
    ready = (
        each["worker"]["device"] for each in job.refresh().standbys if each["prefills"] and each["state"] == "ready"
    )
    return next(ready, None)


def ask(job, first):
    return job.generate(list(range(first, first + 600)), max_tokens=2, ignore_eos=True)


@pytest.fixture(scope="module")
def fleet():
    sites = [SiteSpec("home", (DEVICE.format(2e10),)), SiteSpec("far", (DEVICE.format(1e10),))]
    with Fleet(sites, rtts_ms={frozenset(("home", "far")): 20.0}, identities=True, own_disks=True) as started:
        wait_converged(started, "home", TIMEOUT_S)
        yield started


def test_a_far_site_prefills_until_another_job_needs_its_device(fleet, model):
    file = f"{model}.Q4_1.gguf"
    with mesh.connect(fleet.address("home")) as home, mesh.connect(fleet.address("far"), token=fleet.token) as far:
        job = home.submit(file, "auto", ASKED)
        job.wait(TIMEOUT_S)
        job.grant("drill")
        until(lambda: prefiller_of(job) == "far/cpu0")
        assert job.plan.sites == ("home",) and job.plan.prefiller.shard.site == "far"
        assert ask(far.job(job.id), 1000).timings["prefilled"] > 0
        other = home.submit(file, "auto", {"sites": ["far"], "draft": "off"})
        other.wait(TIMEOUT_S)
        until(lambda: job.refresh().plan.prefiller is None)
        assert "far/cpu0 was given up: another job" in str(job.plan.why)
        assert "prefilled" not in ask(job, 2000).timings
        assert job.refresh().epoch == 1
