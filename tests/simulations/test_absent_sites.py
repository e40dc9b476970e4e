"""What a mesh still knows while a site is away, or after it has lost its memory: in virtual time."""

import pytest
import trio

from mesh.daemon.owner.crashes import DEVICE, Crash, Fallbacks, Suspect
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.succession.successor import Successor
from mesh.errors import PlanError
from tests.support.simulations.sites import SITES, running


def test_constraints_may_name_a_site_and_its_region_long_after_it_has_stopped():
    def planned(**constraints):
        return set(mesh.ask("a", lambda client: client.plan("toy", "auto", constraints)).sites)

    with running() as mesh:
        mesh.stop("c", "leave")
        mesh.wait(70)  # gossip drops a member a minute after it has left
        for named in ({"exclude_regions": "c"}, {"exclude_sites": "c"}, {"regions": SITES}, {"sites": SITES}):
            assert planned(**named) == {"a", "b"}
        with pytest.raises(PlanError, match="'d', which is unknown"):
            planned(exclude_regions="d")


def test_a_job_keeps_the_suspects_of_its_crashes_at_a_successor_and_after_a_restart():
    crash = Crash("c/gpu9", "SIGABRT", "the worker was killed by SIGABRT")
    fallbacks = Fallbacks(acquitted=frozenset({Suspect("shards")})).adding(Suspect(DEVICE, crash.worker), crash)
    with running() as mesh:
        job = mesh.submit()
        job.crashes.adopt(job.id, fallbacks)
        mesh.wait(3)
        mesh.stop("a")
        assert mesh.served().crashes.fallbacks == fallbacks
        mesh.stop("bc")
        mesh.start(SITES)
        assert mesh.served().crashes.fallbacks == fallbacks


def test_an_owner_that_restarts_without_its_record_lists_the_job_before_a_successor_has_it(monkeypatch):
    claim_workers = Successor._pre_vote

    async def claim_late(*arguments, **options):
        await trio.sleep(10)
        return await claim_workers(*arguments, **options)

    def listed():
        return [(job.id, job.state, *job.names) for job in mesh.ask("a", lambda client: client.jobs())]

    monkeypatch.setattr(Successor, "_pre_vote", claim_late)
    with running() as mesh:
        job = mesh.submit(name="house")
        mesh.begin("wipe", 0.5, "a")
        mesh.wait(4)
        assert not mesh.jobs() and listed() == [(job.id, "recovering", "house")]
        mesh.cancel("a", mesh.served())
        mesh.wait(15)
        assert [row for row in listed() if row[1] != "cancelled"] == []


@pytest.mark.parametrize("away_s", [10, 60])
def test_a_refusal_by_a_second_peer_does_not_hide_the_job_that_a_lost_one_has_started(monkeypatch, away_s):
    wait_planned = Registry.wait_planned

    async def lose_the_reply(registry, user, job):
        await wait_planned(registry, user, job)
        mesh.begin("cut", away_s, "a")

    async def submit(client):
        await client.status()
        client._switch_to(mesh.sites["a"].address)
        client._return_home = trio.lowlevel.checkpoint
        return await client.submit("toy", "auto", {"sites": "a"})

    monkeypatch.setattr(Registry, "wait_planned", lose_the_reply)
    with running("ab", gib=16.0) as mesh:
        if away_s == 10:
            assert mesh.ask("b", submit, "ada").id == mesh.served().id
        else:
            with pytest.raises(PlanError, match="was lost, and may have started the job"):
                mesh.ask("b", submit, "ada")


def test_a_client_that_has_failed_over_submits_at_its_own_peer_once_that_is_back():
    async def submit(client):
        client._switch_to(mesh.sites["b"].address)
        return await client.submit("toy", "auto", {"sites": "a"})

    with running("ab", gib=16.0) as mesh:
        assert mesh.ask("a", submit, "ada").id == mesh.served().id
        assert mesh.served().owner == "a"
