"""On real peers, a kill at any step of a move or a recovery costs no healthy worker.

The ring begins at "a" and "b", and "c" takes the place of "b". The owner computes nothing.
"""

from itertools import combinations
from typing import NamedTuple

import pytest

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.fleets import NO_PROBES, ON_GGML, device
from tests.support.e2e.friends import WAIT_S, until, until_answer
from tests.support.e2e.gates import Gates
from tests.support.e2e.small import likeliest

pytestmark = pytest.mark.long

HOSTS = ("a", "b", "c")
PROMPT = [5, 6, 7]
#: With this round trip between the hosts, an answer lasts for longer than a move takes to begin.
RTT_MS, TOKENS = 30.0, 300
CONSTRAINTS = {**ON_GGML, "stages": 2, "context": 1024, "draft": "off", "mirror": False, "rebalance": False}


class Ring(NamedTuple):
    fleet: Fleet
    gates: Gates
    job: mesh.Job


def drain(fleet, site, drained=True):
    with mesh.connect(fleet.address(site)) as client:
        client.drain(drained)


def pids(fleet, site):
    return [worker.pid for worker in fleet.workers(site)]


def wait_moved(job):
    until_answer(("ready", {"a", "c"}), lambda: ((status := job.refresh()).state, set(status.plan.sites)))


@pytest.fixture(name="ring")
def _ring(exact_gguf, tmp_path, monkeypatch):
    """A job with an answer under way, whose tokens are checked after the test."""
    gates = Gates(tmp_path, monkeypatch)
    sites = [SiteSpec("owner", ("none",)), *(SiteSpec(name, device()) for name in HOSTS)]
    rtts_ms = dict.fromkeys(map(frozenset, combinations(HOSTS, 2)), RTT_MS)
    settings = {"models": str(exact_gguf.parent), "download_drafts": False, **NO_PROBES}
    with Fleet(sites, rtts_ms=rtts_ms, identities=True, settings=settings) as fleet:
        wait_converged(fleet, "owner", WAIT_S)
        with mesh.connect(fleet.address("owner")) as owner, mesh.connect(fleet.address("a")) as client:

            def drained():
                return [site.name for site in owner.topology().sites if site.drained]

            drain(fleet, "c")
            until_answer(["c"], drained)
            submitted = owner.submit(exact_gguf, constraints=CONSTRAINTS).wait(WAIT_S)
            drain(fleet, "c", False)
            until(lambda: not drained() and len(submitted.refresh().successors) == 2)
            job = client.job(submitted.id)
            with job.stream(PROMPT, max_tokens=TOKENS, ignore_eos=True, idle_timeout_s=WAIT_S) as stream:
                next(pieces := iter(stream))
                try:
                    yield Ring(fleet, gates, job)
                finally:
                    print(*(f"--- {site}\n{fleet.log(site)}" for site in fleet.sites))
                list(pieces)
    tokens = list(stream.generation.token_ids)
    assert len(tokens) == TOKENS and tokens == likeliest(exact_gguf, PROMPT, tokens)


def test_a_drained_ring_serves_on_if_its_new_worker_is_killed_while_it_catches_up(ring):
    fleet, gates, job = ring
    before = pids(fleet, "a"), pids(fleet, "b")
    gates.close("catching up")
    drain(fleet, "b")
    until(lambda: gates.holds("catching up"))
    gates.close("loading")
    (new,) = fleet.workers("c")
    new.kill()
    gates.open("catching up")
    until(lambda: gates.holds("loading"))
    assert len(job.generate(PROMPT, max_tokens=4, ignore_eos=True).token_ids) == 4
    assert (job.refresh().epoch, pids(fleet, "a"), pids(fleet, "b")) == (1, *before)
    gates.open("loading")
    wait_moved(job)
    assert (job.refresh().epoch, pids(fleet, "a")) == (2, before[0])


@pytest.mark.parametrize(
    ("change", "step"),
    [
        *(("move", step) for step in ("fetching", "loading", "catching up", "switched")),
        *(("recovery", step) for step in ("noticed", "loading", "connected")),
    ],
)
def test_an_owner_that_is_killed_costs_no_healthy_worker(ring, change, step):
    fleet, gates, job = ring
    gates.close(step)
    if change == "move":
        drain(fleet, "b")
    else:
        fleet.kill("b")
    until(lambda: gates.holds(step))
    healthy = {*pids(fleet, "a"), *pids(fleet, "c")}
    fleet.kill("owner")
    until(lambda: job.refresh().owner != "owner")
    gates.open(step)
    wait_moved(job)
    assert len(job.generate(PROMPT, max_tokens=4, ignore_eos=True).token_ids) == 4
    assert healthy <= {*pids(fleet, "a"), *pids(fleet, "c")}
    assert len(loads := gates.loads()) == len(set(loads)) == len(HOSTS)


def test_a_takeover_that_one_host_accepts_and_another_refuses_stops_no_ring(ring):
    fleet, gates, job = ring
    before, successor = (pids(fleet, "a"), pids(fleet, "b")), job.refresh().successors[0]
    with gates.overloaded():
        until(lambda: fleet.log(successor).count("owner is not lost, it answers b") >= 3)
        assert "it answers a" not in fleet.log(successor)
        assert len(job.generate(PROMPT, max_tokens=4, ignore_eos=True).token_ids) == 4
    status = job.refresh()
    assert (status.owner, status.epoch, pids(fleet, "a"), pids(fleet, "b")) == ("owner", 1, *before)
