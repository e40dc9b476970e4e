"""Real peers: a job with a long text gets a mirror by itself, which takes over, and yields to another job."""

import itertools
from contextlib import ExitStack

import pytest

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e.friends import until

pytestmark = pytest.mark.long

#: So slow on paper that the tiny model's prompt would take seconds.
DEVICE = "cpu,threads=1,memory=100MiB,flops=5e7,bandwidth={}"
#: The ring takes the two faster sites, and the others mirror its stages.
BANDWIDTHS = {"a": 1e8, "b": 1e8, "c": 0.85e8, "d": 0.85e8}
CONSTRAINTS = {"context": 2048, "concurrency": 1, "draft": "off", "rebalance": False}
PROMPT = list(range(3, 1003))
ANSWER = {"max_tokens": 1000, "ignore_eos": True}
TIMEOUT_S = 120


def lend_only(fleet, client, sites):
    for site in fleet.sites:
        with mesh.connect(fleet.address(site)) as there:
            there.drain(site not in sites)
    until(lambda: {row["site"] for row in client.status()["sites"] if row["state"] == "online"} == sites)


@pytest.fixture
def mirrored(tiny):
    """The sites, a client of the owner, a job, its running stream, and the mirror of the stage at the owner's site."""
    rtts_ms = {frozenset(pair): 20.0 for pair in itertools.combinations(BANDWIDTHS, 2)}
    with Fleet([SiteSpec(name, (DEVICE.format(rate),)) for name, rate in BANDWIDTHS.items()], rtts_ms=rtts_ms) as fleet:
        wait_converged(fleet, "a", TIMEOUT_S)
        with mesh.connect(fleet.address("a")) as client:
            # On a busy machine the measured links differ by more than the devices do, and the ring might leave out `a`.
            lend_only(fleet, client, {"a", "b"})
            job = client.submit(str(tiny), "auto", {**CONSTRAINTS, "stages": 2})
            job.wait(TIMEOUT_S)
            lend_only(fleet, client, set(BANDWIDTHS))
            with job.stream(PROMPT, **ANSWER) as stream:
                assert any(len(job.refresh().standing_by) == 2 for _ in stream), fleet.log("a")
                assert "a" in job.plan.ring, fleet.log("a")
                mirror = next(standby for standby in job.plan.standbys if job.plan.ring[standby.stage] == "a")
                yield fleet, client, job, stream, mirror


def test_a_mirror_gives_its_memory_to_a_job_that_needs_it(mirrored, tiny):
    _, client, job, _, mirror = mirrored
    large = {"sites": [mirror.site], "context": 2048, "concurrency": 16}
    other = client.submit(str(tiny), "auto", large, share=False)
    assert sum(other.plan.needed_bytes.values()) + mirror.memory_bytes > 100 << 20
    other.wait(TIMEOUT_S)
    status = job.refresh()
    assert (status.epoch, len(status.plan.standbys)) == (1, 1)


def test_a_submission_without_mirrors_shares_the_job_and_ends_them(mirrored, tiny):
    _, client, job, _, _ = mirrored
    assert client.submit(str(tiny), "auto", {**CONSTRAINTS, "stages": 2, "mirror": False}).id == job.id
    status = job.refresh()
    assert (status.epoch, len(status.plan.standbys)) == (1, 0)


def test_the_successor_of_a_lost_owner_goes_on_with_the_mirror_of_its_stage(mirrored):
    fleet, _, job, stream, mirror = mirrored
    list(itertools.islice(stream, 20))  # the successors learn of the mirror
    fleet.kill("a")
    list(stream)
    (recovery,) = job.refresh().recoveries
    assert job.plan.ring[mirror.stage] == mirror.site
    assert recovery["replayed"] < len(PROMPT) / 4
    assert stream.generation.token_ids == job.generate(PROMPT, **ANSWER).token_ids


@pytest.mark.parametrize("shape", [{"shards": 2}, {"replicas": 2}], ids=["shards", "replica"])
def test_a_mirror_takes_over_in_a_gguf_job_of_this_shape(model, shape):
    sites = [SiteSpec(name, ("cpu,threads=1,memory=1GiB,flops=2e10,bandwidth=5e9",)) for name in "abcd"]
    # The stated speeds are not this machine's, so the job would move. A prefiller would take a mirror's device.
    fixed = {"stages": 1, "context": 2048, "draft": "off", "rebalance": False, "prefiller": False}
    rings = shape.get("replicas", 1)
    with Fleet([SiteSpec("hub", ("none",)), *sites], identities=True) as fleet, ExitStack() as stack:
        wait_converged(fleet, "hub", TIMEOUT_S)
        client = stack.enter_context(mesh.connect(fleet.address("hub")))
        job = client.submit(f"{model}.Q4_1.gguf", "auto", fixed | shape)
        job.wait(TIMEOUT_S)
        prompts = [PROMPT[first : first + 600] for first in range(rings)]
        streams = []
        for prompt in prompts:
            streams.append(stack.enter_context(job.stream(prompt, idle_timeout_s=TIMEOUT_S, **ANSWER)))
            next(streams[-1])
        next(token for token in streams[-1] if len(job.refresh().standing_by) == rings)
        mirrors = job.refresh().standing_by
        list(itertools.islice(streams[-1], 300))  # on a busy core, a mirror counts as ready before it has caught up

        def shards():
            plan = job.refresh().plan
            return (plan.replicas or [plan])[0].stages[0].shards

        first_stages = job.refresh().plan.stages
        fleet.kill(shards()[-1].site)
        next(token for token in streams[-1] if shards()[0].key in mirrors)
        assert len(list(itertools.islice(streams[-1], 50))) == 50
        assert len(shards()) == 1
        (recovery,) = job.refresh().recoveries
        assert recovery["replayed"] < len(prompts[0]) / 4
        assert rings == 1 or job.refresh().plan.stages == first_stages
