"""Losses and moves where weights take half an hour to travel, in virtual time."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from mesh.app import control_plane
from mesh.daemon.host import worker_cache
from mesh.daemon.jobs import peers
from mesh.daemon.jobs.fetch import nothing_to_fetch
from mesh.daemon.network import calls
from mesh.daemon.owner.decision import decide
from mesh.daemon.owner.registry import Registry
from mesh.errors import NO_SOURCE, ModelError
from simulations.peers import peer
from simulations.seeds.toy import with_weights
from tests.support.simulations.heavy import heavy
from tests.support.simulations.sites import running


@pytest.mark.in_ci(rows=2)
@pytest.mark.parametrize(
    ("fault", "site", "away_s", "late_s", "routers"),
    [
        ("freeze", "b", 5, 3, None),
        ("lose", "b", 5, 5, None),
        ("cut", "b", 20, 3, None),
        ("cut", "a", 20, 3, {"a": "home"}),
        ("freeze", "a", 8, 3, None),
    ],
)
def test_an_answer_goes_on_when_a_lost_site_returns_before_its_replacement(fault, site, away_s, late_s, routers):
    with heavy(routers=routers) as mesh:
        times_s = mesh.stream(mesh.serve_on_a_and_b())
        mesh.begin(fault, away_s, site)
        mesh.wait(away_s + 12)
        assert mesh.pause_s(times_s) < away_s + late_s
        assert [job.plan.sites for job in mesh.jobs()] == [("a", "b")]
        if fault != "lose":
            assert mesh.jobs()[0].recovery_log.last[-1].replayed < 10, "the KV caches were kept"


def test_survivors_keep_their_workers_for_as_long_as_the_replacement_fetches(monkeypatch):
    monkeypatch.setattr(worker_cache, "IDLE_S", 8.0)
    with heavy() as mesh:
        job = mesh.serve_on_a_and_b({"context": 2048, "concurrency": 1})
        times_s = mesh.stream(job)
        survivors = [each for each in mesh.simulation.floor.workers if each.site == "a"]
        mesh.begin("lose", 1000, "b")
        mesh.wait(25)
        assert list(mesh.simulation.floor.workers) == survivors
        assert not job.lacking, "HTTP requests wait, and get no 503"
        (step,) = job.status().progress
        assert step.left_s == pytest.approx((step.total_bytes - step.done_bytes) / 2.5e6, rel=0.05)
        with mesh.hours():
            assert mesh.served().plan.sites == ("a", "c")
        assert times_s[-1] > mesh.now_s - 1
        assert survivors[0] in mesh.simulation.floor.workers


def test_idle_survivors_outlast_their_timer_while_the_replacement_fetches(monkeypatch):
    monkeypatch.setattr(worker_cache, "IDLE_S", 10.0)
    monkeypatch.setattr(decide, "STEADY_S", 2.0)
    with heavy() as mesh:
        job = mesh.serve_on_a_and_b({"context": 2048, "concurrency": 1})
        survivors = [each for each in mesh.simulation.floor.workers if each.site == "a"]
        with mesh.without("c"):
            mesh.begin("lose", 1000, "b")
            mesh.wait(4)
            assert job.lacking
        mesh.wait(16)
        assert list(mesh.simulation.floor.workers) == survivors


def test_the_invariant_finds_a_job_that_ignores_a_return(monkeypatch):
    monkeypatch.setattr(decide, "goes_back", lambda *_, **__: False)
    monkeypatch.setattr(decide, "takes_rival", lambda *_: False)
    with heavy() as mesh:
        mesh.serve_on_a_and_b()
        mesh.begin("lose", 5, "b")
        with pytest.raises(AssertionError, match="quickest_way_back"):
            mesh.wait(45)


def test_a_first_load_goes_on_at_a_site_that_was_silent():
    with heavy(mbps=400) as mesh:
        with mesh.without("c"):
            mesh.ask("a", lambda client: client.submit("toy"))
            mesh.wait(25)
        mesh.wait(2)
        mesh.begin("cut", 8, "b")
        mesh.wait(14)
        with mesh.hours():
            assert mesh.served().plan.sites == ("a", "b")


def test_a_long_load_outlasts_its_deadline_and_outages_at_either_end(monkeypatch):
    for module in (peers, calls):
        monkeypatch.setattr(module, "PREPARE_DEADLINE_S", 5.0)
    with heavy("ab", mbps=200) as mesh:
        mesh.ask("a", lambda client: client.submit("toy"))
        mesh.wait(12)
        assert mesh.jobs()[0].counter == 1
        for fault, site in [("cut", "b")] * 6 + [("lose", "b"), ("lose", "a")]:
            mesh.begin(fault, 6, site)
            mesh.wait(16)
        with mesh.hours():
            job = mesh.served()
        assert mesh.answers("b", job)
        unfinished_bytes = 8 * mesh.weights.block_bytes(0)
        assert mesh.sent_bytes(spare=False) < mesh.weights.space("b").used + unfinished_bytes


def test_a_ring_serves_while_a_drain_fetches_and_stays_after_an_undrain():
    with heavy(no_spares=["c"]) as mesh:
        job = mesh.serve_on_a_and_b()
        times_s = mesh.stream(job)
        with mesh.without("b"):
            mesh.wait(8)
            assert [each.site for each in job.status().progress if each.left_s > 300] == ["c"]
        mesh.wait(6)
        assert not job.status().progress
        with mesh.without("b"), mesh.hours():
            mesh.until(lambda: job.is_ready and job.plan.sites == ("a", "c"))
        assert mesh.pause_s(times_s) < 2


def test_only_the_request_that_needs_a_longer_context_waits_for_its_weights():
    with heavy(gib=4.3, no_spares=["c"]) as mesh:
        job = mesh.serve_on_a_and_b({"concurrency": 6})
        assert job.plan.context < 4000
        times_s, long_s = mesh.stream(job), mesh.stream(job, 3, "b", [20] * 4000)
        mesh.wait(8)
        assert mesh.answers("c", job)
        assert not long_s
        assert mesh.pause_s(times_s) < 1
        with mesh.hours():
            mesh.until(lambda: long_s)
        assert job.plan.sites == ("a", "b", "c")


@pytest.mark.long
def test_after_a_restart_a_job_serves_at_once_instead_of_fetching_for_a_dropped_constraint():
    with heavy("abcd") as mesh:
        with mesh.without("d"), mesh.hours():
            job = mesh.submit({"stages": 3, "spare_weights": False, "rebalance": False})
            mesh.begin("lose", 1000, "c")
            mesh.wait(20)
        assert job.plan.sites == ("a", "b")
        for site in "abd":
            mesh.begin("lose", 2, site)
        mesh.wait(20)
        assert [(each.is_ready, each.plan.sites) for each in mesh.jobs()] == [(True, ("a", "b"))]


def test_a_plan_leaves_out_a_site_whose_disk_is_too_small():
    for small, other in ("bc", "cb"):
        with heavy(disk_gib={small: 2.0}) as mesh, mesh.hours():
            assert mesh.submit().plan.sites == ("a", other)


def test_a_first_download_from_the_hub_outlasts_an_outage_and_a_restart(monkeypatch):
    attempts, real = [], peer.inspect

    async def inspect(model, **more):
        return replace(await real(model, **more), outline="at the hub")

    async def download(content, shards, listener_of):
        attempts.append(content)
        listener_of("a")(len(attempts), 3)
        if len(attempts) < 3:
            raise ModelError("nothing more came", reason=NO_SOURCE)

    hub = SimpleNamespace(fetch=nothing_to_fetch, download=download)
    monkeypatch.setattr(peer, "inspect", inspect)
    monkeypatch.setattr(control_plane, "Registry", lambda *given, **more: Registry(*given, **more | {"hub": hub}))
    with running("a", gib=12.0) as mesh:
        job = mesh.ask("a", lambda client: client.submit("toy"))
        mesh.until(lambda: len(attempts) == 2)
        mesh.stop("a")
        mesh.start("a")
        assert mesh.served().id == job.id


@pytest.mark.long
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(124, id="no fallback plan uses a dead site"),
        pytest.param(169, id="no site fetches for an old epoch"),
        *(pytest.param(seed, id=f"the quickest way back is taken ({seed})") for seed in (133, 336, 339, 391)),
        pytest.param(235, id="a long prompt gets a mirror"),
        pytest.param(412, id="a first load outlasts the loss of its replica"),
        pytest.param(442, id="an owner is lost after a successor has yielded to it"),
        pytest.param(501, id="no answer waits for the weights of a plan with more standbys"),
    ],
)
def test_the_invariants_hold_at_users_sizes(seed):
    assert not with_weights(seed, 6, 90.0).simulation().run().wrongs
