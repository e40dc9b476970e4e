"""What tests of drafts on real peers share: far sites that do not see each other's files, and their jobs."""

import contextlib
import itertools

import mesh
from simulations.drills.earlier import MixedFleet
from simulations.processes import MESH, SiteSpec, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, READY_TIMEOUT_S, device

SITES = [SiteSpec(name, device()) for name in "abc"]
GREEDY = {"temperature": 0, "ignore_eos": True}


def sites_with_folders(root):
    """Three sites with folders of models, `root / name`. With such a folder, a site does not open another's files."""
    for name in "abc":
        (root / name).mkdir()
    return [SiteSpec(name, device(), settings={"models": str(root / name)}) for name in "abc"]


@contextlib.contextmanager
def far_fleet(sites=SITES, *, rtt_ms=80.0, **settings):
    """A converged fleet and a client of its site `a`."""
    rtts_ms = dict.fromkeys(map(frozenset, itertools.combinations("abc", 2)), rtt_ms)
    fleet = MixedFleet(sites, MESH, rtts_ms=rtts_ms, settings=settings)
    with fleet, mesh.connect(fleet.address("a"), token=fleet.token) as client:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        yield fleet, client


def served(client, path, **constraints):
    """A job that is ready, of three stages by default, and its plan's reasons."""
    job = client.submit(path, "auto", {"stages": 3, "context": 128, **constraints})
    job.wait(READY_TIMEOUT_S)
    return job, " ".join(job.refresh().plan.why)
