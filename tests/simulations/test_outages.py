"""An outage of a site that a job cannot do without costs its own length: the workers are idle, and then adopted."""

import pytest

from mesh.daemon.host.worker_cache import IDLE_S, LEASE_S
from simulations.peers.tokens import tokens_of
from tests.support.simulations.long_answers import PROMPT, TOKENS, long_answer, workers
from tests.support.simulations.sites import running


@pytest.mark.parametrize("away_s", [3, 10, 60])
@pytest.mark.parametrize(("kind", "site"), [("freeze", "b"), ("freeze", "a"), ("cut", "b"), ("cut", "a")])
@pytest.mark.in_ci(rows=6)
def test_an_answer_goes_on_with_the_same_workers_and_caches(kind, site, away_s):
    with running("ab") as mesh:
        job = mesh.submit()
        before, arrived = workers(mesh), long_answer(mesh, job, "a" if site == "b" else "b")
        mesh.begin(kind, away_s, site)
        mesh.wait(away_s)
        back_s = mesh.simulation.clock.now_s
        mesh.until(lambda: len(arrived) >= TOKENS)
        assert [token for _, token in arrived] == tokens_of("toy", PROMPT, TOKENS)
        assert min(at_s for at_s, _ in arrived if at_s > back_s + 0.2) < back_s + 5
        after = mesh.served()
        assert workers(mesh) == before
        assert sum(each.replayed for each in after.recovery_log.last) < len(PROMPT)


@pytest.mark.parametrize("site", ["b", "c"])
def test_a_successor_that_is_cut_off_keeps_its_workers_for_an_owner_without_any(site):
    with running("abc") as mesh:
        job = mesh.submit({"sites": ["b", "c"]})
        mesh.wait(5)
        before, arrived = workers(mesh), long_answer(mesh, job, "a")
        mesh.begin("cut", 15, site)
        mesh.wait(14)
        assert any(each.owner == site and each.counter == job.counter for each in mesh.jobs())
        mesh.until(lambda: len(arrived) >= TOKENS)
        assert [token for _, token in arrived] == tokens_of("toy", PROMPT, TOKENS)
        assert workers(mesh) == before


def test_workers_stay_while_gossip_is_slow_to_give_up_an_owner_that_was_away_before():
    with running("ab") as mesh:
        mesh.submit()
        before = workers(mesh)
        for away_s in (10, 10, 60):
            mesh.begin("freeze", away_s, mesh.served().owner)
            mesh.wait(away_s)
        assert mesh.answers("b", mesh.served()) and workers(mesh) == before


def test_idle_workers_end_after_some_minutes():
    with running("ab") as mesh:
        mesh.submit()
        mesh.begin("cut", IDLE_S + 40, "b")
        mesh.wait(IDLE_S - 10)
        assert len(workers(mesh)) == 2
        mesh.wait(45)
        assert not workers(mesh)
        assert mesh.answers("b", mesh.served())


def test_workers_stay_as_long_for_an_owner_that_was_stopped_as_for_a_lost_one():
    with running("abcd") as mesh:
        job = mesh.submit({"stages": 4})
        (host,) = set("bcd") - set(job.successors.sites)
        before = workers(mesh, host)
        for site in job.successors.sites:
            mesh.begin("freeze", IDLE_S - 60, site)
        mesh.stop("a", "leave")
        mesh.wait(IDLE_S - 70)
        assert workers(mesh, host) == before
        mesh.start("a")
        assert mesh.answers("a", mesh.served())


def test_another_job_takes_the_memory_of_idle_workers():
    with running("abc") as mesh:
        first = mesh.submit({"sites": ["a", "b"]})
        mesh.begin("freeze", 60, "b")
        mesh.wait(LEASE_S + 2)
        (idle,) = workers(mesh, "a")
        second = mesh.ask("a", lambda client: client.submit("toy", "auto", {"sites": ["a", "c"]}))
        mesh.until(lambda: any(job.id == second.id and job.is_ready for job in mesh.jobs()), within_s=10)
        assert idle not in workers(mesh)
        mesh.cancel("a", second)
        mesh.wait(55)
        assert mesh.served().id == first.id and mesh.answers("a", first)


def test_a_pause_ends_idle_workers_at_once():
    with running("ab") as mesh:
        job = mesh.submit()
        mesh.begin("freeze", 20, "b")
        mesh.wait(LEASE_S + 2)
        assert workers(mesh, "a")
        mesh.begin("drain", 5, "a")
        mesh.wait(2)
        assert not workers(mesh, "a")
        mesh.wait(12)
        assert mesh.answers("a", mesh.served()) and mesh.served().id == job.id


@pytest.mark.parametrize("ends", [False, True], ids=["goes on elsewhere", "is cancelled"])
def test_a_site_that_returns_frees_the_workers_of_a_job_that_needs_them_no_more(ends):
    with running("abc") as mesh:
        job = mesh.submit({"rebalance": False})
        lost = next(site for site in job.plan.sites if site != "a")
        mesh.begin("cut", 40, lost)
        mesh.wait(35)
        assert workers(mesh, lost) and lost not in job.plan.sites
        if ends:
            mesh.cancel("a", job)
        mesh.until(lambda: not workers(mesh, lost), within_s=30 if ends else 30 + int(IDLE_S))
        mesh.wait(5)


def test_a_job_that_has_gone_on_without_a_site_gets_its_worker_back_after_the_next_loss():
    with running("abc") as mesh:
        job = mesh.submit()
        (first,) = set(job.plan.sites) - {"a"}
        (second,) = {"b", "c"} - {first}
        before = workers(mesh, first)
        mesh.begin("cut", 30, first)
        mesh.wait(60)
        mesh.begin("lose", 1000, second)
        mesh.wait(5)
        assert first in mesh.served().plan.sites and mesh.answers("a", job) and workers(mesh, first) == before


def test_the_workers_that_a_successor_has_loaded_outlast_the_next_outage():
    with running("abc") as mesh:
        mesh.submit({"sites": ["b", "c"]})
        mesh.begin("lose", 1000, "a")
        mesh.wait(10)
        (other,) = {"b", "c"} - {mesh.served().owner}
        mesh.begin("kill", 1, other)
        mesh.served()
        before = workers(mesh)
        mesh.begin("cut", 30, other)
        mesh.wait(30)
        assert mesh.answers(other, mesh.served()) and workers(mesh) == before


def test_a_ring_that_breaks_on_a_drained_site_keeps_its_other_workers():
    with running("ab") as mesh:
        mesh.submit()
        survivors = workers(mesh, "a")
        mesh.begin("drain", 30, "b")
        mesh.wait(3)
        mesh.begin("kill_worker", 1, "b")
        mesh.wait(30)
        assert mesh.answers("b", mesh.served()) and workers(mesh, "a") == survivors
