"""Replicas follow load and callers: the real control plane of three sites that each hold the model, in virtual time."""

from unittest.mock import AsyncMock

import pytest
import trio

from mesh.daemon.jobs.rights import MEMBERS
from mesh.daemon.owner import verification
from mesh.daemon.owner.decision import demand
from mesh.daemon.owner.deployment import eviction
from mesh.errors import JobCancelled, NotAllowed
from mesh.identity.users.quota import Quota
from simulations.peers.tokens import tokens_of
from tests.support.simulations.long_answers import long_answer
from tests.support.simulations.sites import running


def prompt_of(number, length=300):
    return [10 + number, *range(20, 19 + length)]


def generate(job, prompt, count=4, model="toy", on_token=lambda: None):
    async def work(client):
        tokens = []
        async with (await client.job(job.id)).stream(prompt, max_tokens=count, ignore_eos=True) as stream:
            async for chunk in stream:
                tokens += chunk.token_ids
                on_token()
        assert tokens == tokens_of(model, prompt, count)

    return work


def crowd(mesh, site, job, requests=10):
    async def work(client):
        async with trio.open_nursery() as nursery:
            for number in range(requests):
                nursery.start_soon(generate(job, prompt_of(number), model=job.model), client)

    mesh.ask(site, work)
    mesh.wait(5)


def load(mesh, model="toy", constraints=None):
    """As a request loads a model: nobody holds it afterwards."""

    async def work(client):
        job = await client.submit(model, "auto", constraints, users=[MEMBERS])
        await job.wait()
        await job.cancel(unless_shared=True, keep_alive_s=1000)

    mesh.ask("a", work)
    return next(job for job in mesh.jobs() if job.model == model)


def replicas(job):
    return sorted(plan.sites for plan in job.scaled_plans.values())


def at_lead(mesh, job):
    """How many requests have ended on the job's first ring, which is at its owner's site."""
    return mesh.sites[job.owner].registry.get(job.id).rings.lead.serving.recoveries.total()


@pytest.fixture
def scaled():
    """A job at a, with a replica at c."""
    with running(gib=12.0) as mesh:
        job = mesh.submit({"max_replicas": 2}, users=[MEMBERS, "ada"])
        assert job.plan.sites == ("a",)
        crowd(mesh, "c", job)
        assert replicas(job) == [("c",)]
        yield mesh, job


def test_a_replica_comes_to_the_callers_answers_them_there_and_goes_with_the_load(scaled, monkeypatch):
    mesh, job = scaled
    assert '"share": 0.5' in job.status().plan_json
    before, tokens = at_lead(mesh, job), mesh.sites["a"].registry.get(job.id).requests.tokens_total
    mesh.ask("c", generate(job, prompt_of(50)))
    mesh.wait(1)
    assert at_lead(mesh, job) == before
    assert mesh.sites["a"].registry.get(job.id).requests.tokens_total == tokens + 4
    monkeypatch.setattr(demand, "COOLDOWN_S", 5.0)
    mesh.until(lambda: not job.scaled_plans)
    mesh.wait(1)
    mesh.ask("c", generate(job, prompt_of(51)))


@pytest.mark.parametrize(("limit", "expected"), [(2.5, []), (3.0, [("c",)])])
def test_replicas_stay_within_the_jobs_price_limit(limit, expected):
    prices = {site: {"price_per_hour": price} for site, price in zip("abc", (1.0, 9.0, 2.0), strict=True)}
    with running(gib=12.0, **prices) as mesh:
        job = mesh.submit({"max_replicas": 2, "max_price_per_hour": limit}, users=[MEMBERS])
        assert (job.plan.sites, job.plan.predicted.price_per_hour) == (("a",), 1.0)
        crowd(mesh, "c", job)
        assert replicas(job) == expected


def test_a_replica_at_its_callers_site_is_verified_by_another(scaled, monkeypatch):
    async def verify(client):
        return await (await client.job(job.id)).verify()

    mesh, job = scaled
    monkeypatch.setattr(verification, "_samples", AsyncMock(return_value=[None]))  # simulated workers have no rows
    monkeypatch.setattr(verification, "_recomputed", AsyncMock(return_value={"differs": False}))
    assert [each["verdict"] for each in mesh.ask("b", verify)] == ["agrees", "agrees"]


def test_a_request_whose_prefix_another_ring_has_goes_there(scaled):
    mesh, job = scaled
    mesh.ask("a", generate(job, prompt_of(50)), "ada")
    mesh.wait(1)
    before, hits = at_lead(mesh, job), mesh.simulation.floor.counts["prefix_hits"]
    mesh.ask("c", generate(job, [*prompt_of(50), 77]), "ada")
    mesh.wait(1)
    assert (at_lead(mesh, job), mesh.simulation.floor.counts["prefix_hits"]) == (before + 1, hits + 1)


def test_an_answer_at_a_replica_goes_on_at_another_ring_when_its_worker_dies(scaled):
    mesh, job = scaled
    (worker,) = (each for each in mesh.simulation.floor.workers if each.site == "c")
    before, seen = at_lead(mesh, job), []

    def kill_later():
        seen.append(at_lead(mesh, job))
        if len(seen) == 5:
            mesh.simulation.after(0.0, worker.kill)

    mesh.ask("c", generate(job, prompt_of(50), count=120, on_token=kill_later))
    mesh.wait(2)
    assert (seen[0], at_lead(mesh, job), job.scaled_plans) == (before, before + 1, {})


def test_a_rings_pace_counts_the_streams_of_every_entry_peer():
    with running(gib=12.0) as mesh:
        job = mesh.submit({"sites": ["c"]})
        for at, site in enumerate("abcc"):
            long_answer(mesh, job, site, prompt=[20, 21 + at], tokens=1500)
        mesh.wait(15)
        assert mesh.sites["a"].registry.get(job.id).rings.lead.serving.last_pace.streams == pytest.approx(4)


def test_an_answer_at_a_replica_outlasts_the_jobs_owner(scaled):
    mesh, job = scaled
    mesh.simulation.after(1.0, mesh.sites["a"].kill)
    mesh.ask("c", generate(job, prompt_of(50), count=400))
    assert mesh.served().owner != "a"


def test_a_site_with_a_replica_refuses_whom_the_owner_refuses(scaled):
    mesh, job = scaled
    with pytest.raises(NotAllowed):
        mesh.ask("c", generate(job, prompt_of(50)), "eve")

    async def grant(client):
        await (await client.job(job.id)).grant("eve")

    mesh.ask("a", grant)
    mesh.wait(1)
    before = at_lead(mesh, job)
    mesh.ask("c", generate(job, prompt_of(50)), "eve")
    mesh.wait(1)
    assert at_lead(mesh, job) == before


def test_another_model_takes_a_replicas_memory(scaled):
    mesh, job = scaled
    mesh.ask("a", lambda client: client.submit("other", "auto", {"sites": ["c"]}))
    mesh.until(lambda: [each.state for each in mesh.jobs()] == ["ready", "ready"])
    assert not job.scaled_plans
    mesh.ask("c", generate(job, prompt_of(50)))


def test_a_loaded_model_scales_by_default_over_idle_models_but_not_over_submitted_ones():
    with running(gib=12.0) as mesh:
        job, idle = load(mesh), load(mesh, "idle", {"sites": ["b"]})
        mesh.ask("a", lambda client: client.submit("kept", "auto", {"sites": ["c"]}))
        mesh.wait(8)
        kept = next(each for each in mesh.jobs() if each.model == "kept")
        crowd(mesh, "c", job, requests=20)
        assert (replicas(job), idle.is_unloaded, kept.state) == ([("b",)], True, "ready")
        crowd(mesh, "c", kept)
        assert not kept.scaled_plans


def test_a_replica_leaves_a_drained_site(scaled):
    mesh, job = scaled
    mesh.begin("drain", 30, "c")
    mesh.until(lambda: not job.scaled_plans, within_s=5)


def test_a_replica_gives_its_users_memory_quota_back_to_a_new_job(scaled):
    mesh, job = scaled
    job.quota_bytes = 2.5 * job.claimed_bytes
    mesh.wait(1)
    assert job.scaled_plans
    mesh.ask("a", lambda client: client.submit("other", "auto", {"sites": ["b"]}))
    mesh.until(lambda: not job.scaled_plans, within_s=2)
    mesh.until(lambda: all(each.is_ready for each in mesh.jobs()))


def submit_during_an_answer(mesh):
    """Submit a model that needs the memory of one that answers. Returns what it waited for."""
    old, waits, begun = load(mesh, constraints={"sites": ["b"]}), set(), trio.Event()
    mesh.wait(2)

    def on_token():
        begun.set()
        waits.update(job.waiting.replace(old.id, "OLD") for job in mesh.jobs())

    async def work(client):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(generate(old, prompt_of(1), count=200, on_token=on_token), client)
            await begun.wait()
            await client.submit("other", "auto", {"sites": ["b"]})

    mesh.ask("c", work)
    return waits


def served_instead(mesh):
    """The second of two jobs, once it serves and the first, which is kept to its site, stays unloaded."""
    mesh.wait(8)
    former, job = mesh.jobs()
    mesh.until(lambda: former.is_unloaded and job.is_ready)
    return job


def test_a_submission_lets_a_loaded_model_finish_its_answers():
    with running(gib=12.0) as mesh:
        assert "job OLD to finish its answers" in submit_during_an_answer(mesh)
        job = served_instead(mesh)
        assert (job.model, job.waiting, job.counter) == ("other", "", 1)


def test_a_model_that_stays_busy_gives_way_to_a_submission_in_the_end(monkeypatch):
    monkeypatch.setattr(eviction, "FINISH_S", 0.5)
    with running(gib=12.0) as mesh:
        with pytest.RaisesGroup(JobCancelled, allow_unwrapped=True):
            submit_during_an_answer(mesh)
        assert served_instead(mesh).model == "other"


def test_idle_models_make_room_for_a_loaded_model_that_loses_its_site():
    with running(gib=12.0) as mesh:
        idle, job = load(mesh, "idle", {"sites": ["b"]}), load(mesh, constraints={"sites": ["b", "c"]})
        mesh.until(lambda: idle.idle)
        mesh.simulation.after(1.0, mesh.sites["c"].kill)
        mesh.ask("a", generate(job, prompt_of(1), count=200))
        assert (job.plan.sites, idle.is_unloaded) == (("b",), True)


@pytest.mark.parametrize("is_guest", [False, True])
def test_a_replica_evicts_an_idle_model_unless_the_load_is_a_guests(monkeypatch, is_guest):
    with running(gib=12.0) as mesh:
        idle, job = load(mesh, "idle", {"sites": ["b"]}), load(mesh, constraints={"sites": ["b", "c"]})
        mesh.until(lambda: idle.idle)
        monkeypatch.setattr(Quota, "allows_jobs", not is_guest)
        crowd(mesh, "a", job)
        assert (idle.is_ready, idle.is_unloaded) == (is_guest, not is_guest)
