"""Served models come back after all sites restart: the real control plane of three sites, in virtual time."""

from dataclasses import replace

import pytest

from mesh.cli.view.links import lost
from mesh.daemon.host.service import PeerService
from mesh.daemon.owner.planning import capacity
from mesh.daemon.owner.planning.planning import RingPlanner
from mesh.daemon.owner.restart.stored import StoredJob
from mesh.daemon.owner.succession import replication
from mesh.daemon.serving.messages import Report, RingReport
from mesh.errors import ModelError, NotAllowed, PeerUnreachable, PlanError
from mesh.wire.v1.mesh_pb2 import DrainRequest
from simulations.peers import peer
from simulations.peers.injector import YEAR_S
from simulations.seeds.faults import Fault
from simulations.seeds.toy import Scenario
from tests.support.simulations.sites import SITES, running

LISTED = {"model": "toy", "name": "house", "constraints": {"context": 512}, "users": ["ada"]}


@pytest.mark.parametrize(
    ("how", "stopped", "stop_gap_s", "started", "start_gap_s"),
    [
        ("kill", "abc", 0, "cba", 15),
        ("kill", "abc", 8, "abc", 15),  # every site has owned it, and has a record
        ("leave", "abc", 0, "bac", 0.1),
        ("leave", "acb", 8, "acb", 5),
    ],
)
@pytest.mark.in_ci(rows=2)
def test_a_job_comes_back_once_with_all_that_it_had(how, stopped, stop_gap_s, started, start_gap_s):
    with running() as mesh:
        before = mesh.submit({"stages": 3, "context": 512}, name="house", users=["ada"])
        stages = before.plan.stages
        mesh.stop(stopped, how, stop_gap_s)
        mesh.start(started, start_gap_s)
        job = mesh.served()
        assert (job.id, job.names, job.constraints) == (before.id, ["house"], before.constraints)
        assert (job.rights.submitter, job.rights.granted) == ("local@a", {"ada"})
        assert len(job.plan.stages) == 3 and (stop_gap_s or job.plan.stages == stages)
        assert mesh.answers("c", job, "ada")
        assert [name for name, site in mesh.sites.items() if site.disk.served] == [job.owner]


def test_a_job_has_its_successors_as_soon_as_it_has_a_plan(monkeypatch):
    monkeypatch.setattr(replication, "APPOINT_S", 3600.0)
    with running() as mesh:
        assert sorted(mesh.submit().successors.sites) == ["b", "c"]


def test_one_site_alone_waits_for_nobody():
    with running("a", gib=16.0) as mesh:
        before = mesh.submit()
        mesh.stop("a", "leave")
        mesh.start("a", 0.5)
        assert [(job.id, job.state) for job in mesh.jobs()] == [(before.id, "loading")]
        assert mesh.answers("a", mesh.served())


def test_a_job_waits_for_its_sites_and_says_so_and_then_goes_on_without_them():
    with running(a={"restart_wait_s": 20}) as mesh:
        before = mesh.submit()
        needed = next(site for site in before.plan.sites if site != "a")
        (other,) = set(SITES) - {"a", needed}
        mesh.stop(SITES)
        mesh.start(["a", other], 8)
        (told,) = mesh.ask(other, lambda client: client.jobs())
        assert (told.id, told.state) == (before.id, "recovering")
        assert told.waiting_for == f"{needed} to start again, 20 s at most"
        assert not mesh.simulation.floor.workers
        assert set(mesh.served().plan.sites) == {"a", other}


def test_a_job_without_room_waits_instead_of_failing_and_can_be_cancelled():
    with running(a={"restart_wait_s": 1}) as mesh:
        job = mesh.submit()
        mesh.stop(SITES)
        mesh.start("a", 700)
        assert "on any site; b has not started again" in mesh.jobs()[0].waiting
        mesh.cancel("a", job)
        mesh.stop("a")
        mesh.start(SITES, 3)
        assert not mesh.jobs()


@pytest.mark.parametrize("started", ["abc", "bca"])
def test_what_was_cancelled_while_a_former_owner_was_down_does_not_come_back(started):
    with running() as mesh:
        job = mesh.submit()
        mesh.stop("a")
        heir = mesh.served().owner
        mesh.sites[heir].disk.full = True
        mesh.cancel(heir, job)
        mesh.stop("bc")
        mesh.sites[heir].disk.full = False
        for name in started:
            mesh.start(name)
            for _ in range(20):
                mesh.wait(0.5)
                assert not mesh.simulation.floor.workers
        assert not mesh.jobs() and not any(site.disk.served for site in mesh.sites.values())


@pytest.mark.parametrize("submitted_again", [False, True])
def test_a_job_that_failed_while_its_sites_were_down_comes_back_unless_it_was_replaced(submitted_again):
    with running() as mesh:
        job = mesh.submit({"recovery_timeout": 2})
        mesh.stop("bc")
        mesh.until(lambda: not mesh.jobs())
        mesh.wait(1)
        mesh.stop("a")
        mesh.start("bc", 3)
        if submitted_again:
            mesh.ask("b", lambda client: client.submit("toy"))
        mesh.start("a")
        assert (mesh.served().id == job.id) != submitted_again


def test_a_cancel_that_is_sent_again_after_a_lost_reply_withdraws_one_submission():
    async def cancel_twice(client):
        async def unanswered(*arguments, **options):
            await ask(*arguments, **options)
            raise PeerUnreachable("the reply was lost")

        own, ask = await client.submit("toy"), client._ask
        client._ask = unanswered
        with pytest.raises(PeerUnreachable):
            await own.cancel()
        client._ask = ask
        await own.cancel()

    with running("a", gib=16.0) as mesh:
        job = mesh.submit()
        mesh.ask("a", cancel_twice)
        assert job.state == "ready" and job.rights.submissions.total() == 1


def test_a_job_that_only_a_running_command_holds_does_not_come_back():
    with running() as mesh:
        mesh.submit(foreground=True)
        mesh.stop("a")
        mesh.served()
        mesh.stop("bc")
        mesh.start(SITES, 3)
        assert not mesh.jobs()


@pytest.mark.parametrize(("down_s", "comes_back"), [(10, True), (70, False)])
def test_a_keep_alive_goes_on_over_a_restart(down_s, comes_back):
    with running("a", gib=16.0) as mesh:
        mesh.cancel("a", mesh.submit(foreground=True), unless_shared=True, keep_alive_s=60)
        mesh.stop("a")
        mesh.wait(down_s)
        mesh.start("a", 3)
        assert [job.state for job in mesh.jobs()] == ["ready"] * comes_back
        mesh.wait(55)
        assert not mesh.jobs()


def test_embeddings_renew_a_keep_alive_though_they_generate_no_tokens():
    def embed_at_the_rings_site():
        for coordinator in mesh.sites["a"].registry:
            report = Report(arrivals=["a"], rings={coordinator.job.id: RingReport(results=1)})
            coordinator.requests.take(coordinator.requests._links["a"], report, is_latest=False)

    with running("a", gib=16.0) as mesh:
        mesh.cancel("a", mesh.submit(foreground=True), unless_shared=True, keep_alive_s=60)
        mesh.stop("a")
        mesh.start("a", 3)
        mesh.wait(40)
        mesh.sites["a"].process.call(embed_at_the_rings_site)
        mesh.wait(40)
        assert [job.state for job in mesh.jobs()] == ["ready"]
        mesh.wait(35)
        assert not mesh.jobs()


def test_an_owner_whose_record_has_expired_leaves_the_job_to_the_successor_that_was_asked_for_it_since():
    with running() as mesh:
        mesh.cancel("a", mesh.submit(foreground=True), unless_shared=True, keep_alive_s=30)
        mesh.wait(1)
        mesh.stop("a")
        job = mesh.served()
        mesh.ask(job.owner, lambda client: client.submit("toy"))
        mesh.wait(30)
        mesh.start("a")
        assert mesh.served() is job


def test_a_job_is_stored_once_a_full_disk_has_room_again(caplog):
    with running("a", gib=16.0) as mesh:
        disk = mesh.sites["a"].disk
        disk.full = True
        job = mesh.submit()
        assert not disk.served and caplog.text.count("served models cannot be stored") == 1
        disk.full = False
        mesh.wait(3)
        assert list(disk.served) == [job.id]


def test_a_job_whose_model_is_not_there_at_first_is_tried_again(monkeypatch):
    async def inspect(model, **more):
        if not mounted:
            raise ModelError("no model at toy")
        return await real(model, **more)

    real, mounted = peer.inspect, True
    monkeypatch.setattr(peer, "inspect", inspect)
    with running("a", gib=16.0) as mesh:
        before = mesh.submit()
        mesh.stop("a")
        mounted = False
        mesh.start("a", 8)
        assert [job.waiting for job in mesh.jobs()] == ["another attempt, after: no model at toy"]
        mounted = True
        assert mesh.served().id == before.id


def test_a_job_is_tried_again_although_a_submission_that_shared_it_was_refused(monkeypatch):
    async def inspect(model, **more):
        if not mounted:
            raise ModelError("no model at toy")
        return await real(model, **more)

    real, mounted = peer.inspect, True
    monkeypatch.setattr(peer, "inspect", inspect)
    with running("ab", gib=16.0) as mesh:
        before = mesh.submit()
        mesh.stop("ab")
        mounted = False
        mesh.start("ba")
        mesh.until(lambda: [job.waiting for job in mesh.jobs()] == [""])
        with pytest.raises(ModelError, match="no model at toy"):
            mesh.ask("a", lambda client: client.submit("toy"))
        mounted = True
        assert mesh.served().id == before.id


def test_a_model_whose_shape_has_changed_gets_a_new_plan():
    with running("a", gib=16.0) as mesh:
        job, disk = mesh.submit(), mesh.sites["a"].disk
        mesh.stop("a")
        stored = StoredJob.decode(disk.served[job.id])
        other = replace(stored.info, spec=replace(stored.info.spec, layers=8))
        disk.served[job.id] = replace(stored, info=other, plan=replace(stored.plan, context=77)).encode()
        mesh.start("a")
        assert mesh.served().plan.context == job.plan.context != 77


def test_a_model_that_several_sites_list_is_served_once_and_keeps_its_job_over_a_restart():
    with running(a={"serve": [LISTED]}, b={"serve": [LISTED]}, c={"serve": [LISTED]}) as mesh:
        before = mesh.served()
        assert (before.names, before.plan.context, before.rights.granted) == (["house"], 512, {"ada"})
        assert before.counter == 1 and mesh.answers("b", before, "ada")
        mesh.stop(SITES)
        mesh.start(sorted(SITES, key=before.owner.__eq__), 10)  # its owner is the last
        job = mesh.served()
        assert (job.id, job.plan.stages) == (before.id, before.plan.stages)


def test_a_listed_model_stays_cancelled_until_a_site_that_lists_it_starts():
    with running(a={"serve": [LISTED]}, b={"serve": [LISTED]}) as mesh:
        job = mesh.served()
        mesh.cancel(job.owner, job)
        mesh.wait(20)
        assert not mesh.jobs()
        mesh.stop("a")
        mesh.start("a")
        assert mesh.served().names == ["house"]


@pytest.mark.parametrize("stopped", ["a", "abc"])
def test_a_model_that_is_listed_otherwise_is_served_otherwise(stopped):
    with running(a={"serve": [LISTED]}) as mesh:
        mesh.served()
        mesh.stop(stopped, "leave")
        mesh.wait(10)
        mesh.sites["a"].settings = {"serve": [{**LISTED, "name": "other"}]}
        mesh.start(stopped)
        assert mesh.served().names == ["other"]


def test_a_served_model_outlasts_its_requests_and_returns_with_the_site_that_it_needs(monkeypatch):
    monkeypatch.setattr(capacity, "RECOVERY_TIMEOUT_S", 15.0)
    with running("ab") as mesh:
        job = mesh.submit()
        mesh.stop("b")
        with pytest.raises(PlanError, match=r"waits for .* on any site"):
            mesh.answers("a", job)
        mesh.wait(40)
        assert "b was lost" in job.lacking
        mesh.start("b")
        assert mesh.served() is job and mesh.answers("b", job)


@pytest.mark.parametrize(
    ("names", "gib", "constraints", "cut_off"),
    [
        ("abc", 6, {"stages": 3}, "b"),
        ("abc", 4, {}, "c"),
        ("abc", 6, {}, "c"),
        ("abc", 12, {}, "c"),
        ("ab", 12, {}, "b"),
    ],
)
@pytest.mark.in_ci(rows=2)
def test_a_site_that_was_cut_off_yields_to_the_owner_within_seconds(names, gib, constraints, cut_off):
    with running(names, gib) as mesh:
        job = mesh.submit(constraints)
        mesh.begin("cut", 20, cut_off)
        mesh.wait(20)
        assert {each.owner for each in mesh.jobs()} == {"a", cut_off}
        mesh.until(lambda: len(mesh.jobs()) == 1, 12)
        assert mesh.served() is job and mesh.answers(cut_off, job)


@pytest.mark.parametrize(("names", "kind"), [("abc", "cut"), ("ab", "suspend")])
def test_an_owner_that_was_away_yields_to_the_one_that_served_meanwhile(names, kind):
    with running(names, 12) as mesh:
        job = mesh.submit()
        mesh.begin(kind, 20, "a")
        mesh.wait(19)
        (heir,) = (each for each in mesh.jobs() if each.owner != "a")
        if kind == "cut":
            while job.counter <= heir.counter:
                mesh.begin("kill_worker", 0, "a")
                mesh.begin(kind, 8, "a")
                mesh.wait(6)
        assert job.is_ready and heir.is_ready
        mesh.until(lambda: len(mesh.jobs()) == 1, 20)
        assert mesh.served() is heir and mesh.answers("a", heir)


def test_an_owner_keeps_its_job_if_one_site_is_off_for_the_night_and_the_other_is_cut_off():
    with running("abc", 12) as mesh:
        job = mesh.submit()
        mesh.wait(6)
        mesh.stop("c")
        mesh.wait(70)
        mesh.begin("cut", 20, "b")
        mesh.wait(19)
        assert len(mesh.jobs()) == 2
        mesh.until(lambda: len(mesh.jobs()) == 1, 20)
        assert mesh.served() is job and mesh.answers("b", job)


def test_a_job_that_was_yielded_to_a_site_that_does_not_have_it_comes_back():
    with running("ab") as mesh:
        job, site = mesh.submit(), mesh.sites["a"]
        site.process.call(site.registry.give_up, job.id)
        assert mesh.served().id == job.id and mesh.answers("b", job)


@pytest.mark.parametrize("step", [(PeerService, "prepare"), (RingPlanner, "following")], ids=["loading", "planning"])
def test_a_served_model_whose_files_fail_in_a_recovery_waits_and_returns_with_them(monkeypatch, step):
    async def fail(*arguments):
        raise ModelError("the disk is not mounted")

    with running("ab") as mesh:
        job = mesh.submit()
        with monkeypatch.context() as broken:
            broken.setattr(*step, fail)
            mesh.begin("kill", 20, "b")
            mesh.until(lambda: "the disk is not mounted" in job.lacking, 60)
        assert mesh.served() is job and mesh.answers("b", job)


@pytest.mark.parametrize(("kind", "site"), [("year", "a"), ("year", "b"), ("wrong_date", "a"), ("renumber", "b")])
def test_a_model_answers_every_account_after_a_jump_of_the_clock_or_a_move(kind, site):
    fault = Fault(kind, 10, 4, (site,))
    assert (
        not Scenario(1, dict.fromkeys("ab", 6), (fault,), users=1, faulty_s=15, accounts=["b"])
        .simulation()
        .run()
        .wrongs
    )


def test_a_token_holder_grants_at_a_peer_that_does_not_own_the_job():
    async def grant(client):
        await (await client.job(job.id)).grant("kim")

    with running("ab") as mesh:
        mesh.ask("a", lambda client: client.submit("toy"), "ada")
        job = mesh.served()
        with pytest.raises(NotAllowed, match="ask ada"):
            mesh.ask("b", grant, "kim")
        mesh.ask("b", grant, "ada")
        assert mesh.answers("b", job, "kim")


@pytest.mark.parametrize(("names", "state"), [("abc", "ready"), ("ab", "recovering")])
def test_a_site_that_pauses_is_free_within_seconds_and_the_model_goes_on_or_returns(names, state):
    def pause(paused):
        mesh.ask(site, lambda client: client._ask("Drain", DrainRequest(drained=paused, pause=True), "pause"))

    with running(names) as mesh:
        job = mesh.submit()
        site, began_s = max(job.plan.sites), mesh.simulation.clock.now_s
        pause(True)
        assert mesh.simulation.clock.now_s - began_s < 5
        for wait_s in (0, 20):
            mesh.wait(wait_s)
            assert all(each.free_bytes == each.total_bytes for each in mesh.sites[site].peer.devices().values())
        assert job.state == state
        pause(False)
        mesh.until(lambda: job.is_ready, 15)
        assert mesh.answers(site, job)


def test_a_site_that_starts_alone_names_the_members_that_should_be_there():
    with running() as mesh:
        mesh.stop("abc")
        mesh.start("b", 2)
        assert [gap[0] for gap in lost(mesh.ask("b", lambda client: client.status()))] == ["a", "c"]


def test_a_model_that_is_cancelled_just_after_its_former_owner_yielded_stays_away():
    with running() as mesh:
        job = mesh.submit()
        mesh.stop("a")
        mesh.served()
        mesh.start("a")
        mesh.until(lambda: job.id not in mesh.sites["a"].registry)
        mesh.cancel("a", job)
        for _ in range(20):
            mesh.wait(0.5)
            assert not mesh.jobs()


def test_a_site_renews_its_certificate_at_once_although_the_last_renewal_took_many_attempts():
    with running("ab") as mesh:
        identities = mesh.simulation.identities

        def is_valid():
            return identities.wall_s("b") < identities.clusters["b"].identity.certificate.not_after_s

        mesh.stop("a")
        identities.skipped_s += 2 * YEAR_S
        mesh.wait(40)
        mesh.start("a")
        mesh.until(is_valid, within_s=10)
        identities.skipped_s += 2 * YEAR_S
        mesh.until(is_valid, within_s=5)
