"""The fleet that the files of this folder share. A file may kill sites, and must end its jobs."""

import pytest

import mesh
from mesh.protocol.job_states import ENDED
from simulations.processes import Fleet, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, site
from tests.support.e2e.small import eventually

#: None of the first four holds the real model in float32, so that every plan on them crosses a link.
SITES = [*(site(name, memory="560MiB") for name in "abcd"), site("e", count=2)]
RTTS_MS = {frozenset("ab"): 8.0, frozenset("cd"): 20.0}


@pytest.fixture(scope="package")
def shared_fleet():
    with Fleet(SITES, rtts_ms=RTTS_MS, settings={"transport": "tcp", **NO_PROBES}, http=True) as fleet:
        yield fleet


@pytest.fixture(scope="module")
def fleet(shared_fleet):
    """The fleet with all its sites up. Its `client` is one of site `a`."""
    fleet = shared_fleet
    for name in fleet.sites:
        if not fleet.alive(name):
            fleet.start(name)
    wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
    with mesh.connect(fleet.address("a")) as fleet.client:
        yield fleet
        leaked = [job.id for job in fleet.client.jobs() if job.state not in ENDED]
        for job in leaked:
            fleet.client.job(job).cancel(unless_shared=False)
    eventually(lambda: not any(map(fleet.workers, filter(fleet.alive, fleet.sites))), what="the end of all workers")
    assert not leaked
