"""A job with two rings keeps each ring that a fault leaves whole, with its workers and caches, whoever owns the job."""

import pytest
import trio

from mesh.daemon.host.worker_cache import LEASE_S
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.succession import successor
from mesh.daemon.owner.succession.successor import Successor
from simulations.peers.tokens import tokens_of
from tests.support.simulations.long_answers import PROMPT, TOKENS, long_answer, workers
from tests.support.simulations.sites import running

#: One site holds the model.
GIB = 12.0


def two_rings(mesh, sites):
    job = mesh.submit({"replicas": 2, "sites": list(sites), "context": 2048})
    mesh.until(lambda: all(ring.is_ready for ring in job.rings) and job.successors.in_sync(job.counter))
    return job


def test_a_successor_adopts_the_ring_that_is_left_whichever_ring_was_at_the_owner():
    with running("abc", GIB) as mesh:
        job = two_rings(mesh, "ab")
        before = workers(mesh, "b")
        mesh.stop("a")
        after = mesh.served()
        assert (after.plan.sites, after.plan.replicas, workers(mesh)) == (("b",), (), before)
        assert after.counter > job.counter and mesh.answers("c", job)
        mesh.start("a")
        mesh.until(lambda: [ring.is_ready for ring in mesh.served().rings] == [True, True])
        assert workers(mesh, "b") == before


@pytest.mark.parametrize("how", ["kill", "leave"])
def test_the_answers_of_all_rings_go_on_from_their_caches_at_a_successor(how):
    with running("abcd", GIB) as mesh:
        job = mesh.submit({"replicas": 2, "sites": ["b", "c"], "context": 2048})
        mesh.wait(5)
        prompts = PROMPT, PROMPT[::-1]
        before, answers = workers(mesh), [long_answer(mesh, job, "d", prompt, 4 * TOKENS) for prompt in prompts]
        assert [runner.serving.load for runner in mesh.sites["a"].registry.get(job.id).rings] == [1, 1]
        mesh.wait(0.5)
        mesh.stop("a", how)
        mesh.until(lambda: all(len(arrived) >= 4 * TOKENS for arrived in answers), within_s=80)
        for prompt, arrived in zip(prompts, answers, strict=True):
            assert [token for _, token in arrived] == tokens_of("toy", prompt, 4 * TOKENS)
        recoveries = mesh.served().recovery_log.last
        assert workers(mesh) == before and [recovery.requests for recovery in recoveries] == [1, 1]
        assert sum(recovery.replayed for recovery in recoveries) < len(PROMPT)


def test_a_site_that_has_never_called_the_owner_waits_for_its_successor():
    with running("abcd", GIB) as mesh:
        job = two_rings(mesh, "bcd")
        mesh.wait(5)
        (stranger,) = set("bcd").difference(job.successors.sites)
        mesh.stop("a")
        assert mesh.answers(stranger, job) and mesh.served().owner != "a"


@pytest.mark.parametrize("later_s", [0.0, 0.1, 0.3, 0.6, 1.0, 3.0])
def test_the_second_successor_goes_on_if_the_first_is_lost_just_after_it_has_taken_over(later_s):
    with running("abcd", GIB) as mesh:
        job = two_rings(mesh, "bcd")
        mesh.wait(5)
        first = job.successors.sites[0]
        survivor = min(job.sites - {first})
        before = workers(mesh, survivor)
        mesh.stop("a")
        mesh.until(lambda: job.id in mesh.sites[first].registry)
        mesh.wait(later_s)
        mesh.stop(first)
        assert mesh.answers(survivor, job) and workers(mesh, survivor) == before
        assert mesh.served().owner != first


def test_a_takeover_that_one_host_accepts_and_another_refuses_stops_no_ring(monkeypatch):
    votes, honest = [], MeshView.owns

    async def owns(view, site, job):
        votes.append(view.site != overloaded and await honest(view, site, job))
        return votes[-1]

    with running("abcd", GIB) as mesh:
        job = two_rings(mesh, "bcd")
        mesh.wait(5)
        before, counter, overloaded = workers(mesh), job.counter, min(job.sites)
        with monkeypatch.context() as patch:
            patch.setattr(MeshView, "owns", owns)
            patch.setattr(Successor, "_is_silent", lambda self, followed: True)
            patch.setattr(successor, "SILENT_S", 0.5)  # so the owner's records come too late
            mesh.until(lambda: set(votes) == {True, False})
            mesh.wait(3)
        mesh.wait(2 * LEASE_S)
        assert mesh.jobs() == [job] and job.counter == counter and not job.recovery_log.losses
        assert mesh.answers("b", job) and workers(mesh) == before


def test_a_successor_knows_which_ring_has_the_prefix_of_a_chat():
    with running("abcd", GIB) as mesh:
        job = two_rings(mesh, "bcd")
        (elsewhere,) = set("bcd") - job.sites
        chats = [[token] * 300 for token in (30, 31)]
        for chat in chats:  # the second begins while the first keeps its ring busy
            long_answer(mesh, job, elsewhere, chat)
        mesh.until(lambda: not mesh.sites["a"].registry.get(job.id).requests.is_busy)
        mesh.wait(2)
        mesh.stop("a")
        owner = mesh.served().owner

        async def next_turns(client):
            handle = await client.job(job.id)
            return [(await handle.generate([*chat, 40], max_tokens=1)).timings["cached"] for chat in chats]

        assert owner != "a" and min(mesh.ask(elsewhere, next_turns)) >= 256


def test_each_side_of_a_partition_answers_and_afterwards_one_owner_has_both_rings_again():
    with running("ab", GIB) as mesh:
        job = two_rings(mesh, "ab")
        before = workers(mesh)
        mesh.begin("cut", 30, "b")
        mesh.wait(10)
        assert sorted(each.owner for each in mesh.jobs()) == ["a", "b"]
        assert mesh.answers("a", job) and mesh.answers("b", job)
        mesh.wait(20 + 2 * LEASE_S)
        assert [ring.is_ready for ring in mesh.served().rings] == [True, True] and workers(mesh) == before


def test_the_survivor_of_a_ring_is_idle_while_the_other_ring_serves():
    with running("abcde") as mesh:
        job = two_rings(mesh, "bcde")
        before, (away, _) = workers(mesh), job.rings[1].plan.sites
        mesh.begin("cut", 4 * LEASE_S, away)
        mesh.wait(3 * LEASE_S)
        assert job.is_ready and job.rings[1].is_stuck and mesh.answers("a", job)
        mesh.until(lambda: job.rings[1].is_ready)
        mesh.until(lambda: mesh.jobs() == [job], 5)  # the site that was alone had taken the job over
        assert workers(mesh) == before


def test_a_job_that_restarts_without_one_of_its_sites_serves_on_one_ring_and_gets_the_other_back():
    with running("ab", GIB, a={"restart_wait_s": 5}) as mesh:
        job = two_rings(mesh, "ab")
        mesh.wait(2)
        mesh.stop("ab")
        mesh.start("a")
        assert mesh.served().plan.why[-1].endswith("replicas=2 was asked, 1 is left") and mesh.answers("a", job)
        mesh.start("b")
        mesh.until(lambda: [ring.is_ready for ring in mesh.served().rings] == [True, True])


def test_an_owner_that_restarts_without_a_successor_adopts_both_rings(monkeypatch):
    async def never(*arguments, **options):
        await trio.sleep_forever()

    monkeypatch.setattr(Successor, "_pre_vote", never)
    with running("abc", GIB) as mesh:
        job = two_rings(mesh, "bc")
        before = workers(mesh)
        mesh.wait(2)
        mesh.begin("lose", 2 * LEASE_S, "a")
        mesh.wait(2 * LEASE_S)
        mesh.until(lambda: [ring.is_ready for each in mesh.jobs() for ring in each.rings] == [True, True])
        assert workers(mesh) == before and mesh.answers("b", job)
