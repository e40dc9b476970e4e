"""A service changes while clients ask it at every site. `test_update_faults` adds faults."""

import pytest

from mesh.errors import JobFailed, JobNotFound, NotAllowed, PlanError, RequestError
from tests.support.simulations.services import NAME, USER, V1, V2, V3, serving


def test_what_a_job_can_take_changes_in_place_at_any_site():
    with serving(constraints={"context": 1024, "rebalance": False}) as service:
        service.ask_at("abc")
        (job,), workers = service.mesh.jobs(), service.workers()
        steps = [{"replicas": 2}, {"replicas": 2, "max_price_per_hour": 9, "priority": -1}, {}, {"standbys": 1}, {}]
        for number, (site, more) in enumerate(zip("bcabc", steps, strict=True), start=2):
            status, update = service.submit(site, V1, {"context": 1024, "rebalance": False, **more})
            assert (status.id, status.revision, update["action"]) == (job.id, number, "in place")
            assert [ring.is_ready for ring in job.rings] == [True] * more.get("replicas", 1)
            assert len(job.lead.standbys.ready) >= more.get("standbys", 0)
        assert workers <= service.workers(), "the ring that stays was never loaded again"
        service.submit("b", V1, {"context": 4096, "rebalance": False})
        assert service.settled() is job and job.plan.context == 4096 and not job.plan.standbys
        assert service.seen() == [V1]


def test_a_goal_comes_and_goes_in_place():
    with serving() as service:
        (job,), workers = service.mesh.jobs(), service.workers()
        service.submit("b", V1, {"survive": "site", "max_pause_s": 5})
        service.mesh.until(lambda: job.survival and job.survival.goal_met, within_s=90)
        service.submit("b", V1)
        service.mesh.until(lambda: len(job.rings) == 1 and not job.plan.standbys)
        assert service.mesh.jobs() == [job] and workers <= service.workers()


def test_an_equal_submission_changes_nothing_and_anybody_else_is_refused():
    with serving(constraints={"context": 1024}) as service:
        (job,) = service.mesh.jobs()
        for site in "ab":
            status, update = service.submit(site, V1, {"context": 1024, "min_latency": "medium"}, name=NAME.upper())
            assert (status.id, status.revision, update["action"]) == (job.id, 1, "unchanged")
            for model in (V1, V2):
                with pytest.raises(NotAllowed, match=f"the name {NAME} is taken: job {job.id} is {USER}'s"):
                    service.submit(site, model, {"context": 1024}, user="bob")
        assert service.mesh.jobs() == [job]


def test_new_weights_load_beside_the_old_ones_and_a_rollback_returns_to_those():
    with serving() as service:
        service.ask_at("abc")
        (first,) = service.mesh.jobs()
        with pytest.raises(RequestError, match="has no revision before"):
            service.rollback("a")
        status, update = service.submit("b", V2)
        assert (status.revision, status.owner, update["action"]) == (2, "b", "beside")
        assert service.settled().id == status.id != first.id and first.withdrawn
        assert service.rollback("a")[0].revision == 3
        assert service.settled().model == V1 and service.seen() == [V1, V2, V1]
        assert not any(job.recovery_log.losses for job in (first, *service.mesh.jobs()))


def test_where_memory_is_short_the_rings_change_one_by_one():
    with serving("ab", constraints={"replicas": 2}) as service:
        service.ask_at("ab")
        assert service.submit("a", V2, {"replicas": 2})[1]["action"] == "by ring"
        job = service.settled()
        service.mesh.until(lambda: [ring.is_ready for ring in job.rings] == [True, True], within_s=90)
        assert service.seen() == [V1, V2]


def test_an_update_that_needs_a_pause_is_refused_unless_that_is_accepted():
    with serving("ab", 6.0) as service:
        service.ask_at("ab")
        with pytest.raises(PlanError, match=r"would pause it for about [\d.]+ s .* --accept-pause allows that"):
            service.submit("b", V2)
        assert len(service.mesh.jobs()) == 1
        assert service.submit("b", V2, accept_pause=True)[1]["action"] == "pause"
        assert service.settled().model == V2 and service.seen() == [V1, V2]


def test_a_revision_without_a_plan_costs_nothing():
    with serving() as service:
        service.ask_at("abc")
        (job,) = service.mesh.jobs()
        for model in (V1, V2):
            with pytest.raises(PlanError):
                service.submit("b", model, {"replicas": 9}, accept_pause=True)
        assert service.settled() is job and job.revisions[0].number == 1 and service.seen() == [V1]


@pytest.mark.parametrize(("names", "gib", "rings"), [("abc", 12.0, 1), ("ab", 12.0, 2), ("ab", 6.0, 1)])
def test_a_revision_that_crashes_at_its_first_step_leaves_the_old_one_as_it_was(names, gib, rings):
    with serving(names, gib, {"replicas": rings}) as service:
        service.mesh.simulation.floor.crashing_models = {V2}
        service.ask_at(names)
        (job,) = service.mesh.jobs()
        with pytest.raises(JobFailed, match=f"revision 2 of {NAME} was given up, because"):
            service.submit("b", V2, {"replicas": rings}, accept_pause=True)
        assert service.settled() is job and service.seen() == [V1]
        service.mesh.until(lambda: [ring.is_ready for ring in job.rings] == [True] * rings, within_s=90)


def test_a_later_update_takes_the_place_of_one_that_still_loads():
    with serving("ab") as service:
        service.ask_at("ab")
        service.submit("b", V2, wait=False)
        assert service.submit("b", V2, wait=False)[1]["action"] == "unchanged"
        (second,) = (job for job in service.mesh.jobs() if job.model == V2)
        assert service.submit("b", V3)[0].revision == 3
        assert "revision 3, submitted at b, is later" in str(second.error)
        assert service.settled().model == V3 and service.seen() == [V1, V3]


def test_stopping_a_service_also_stops_its_update():
    with serving() as service:
        (job,) = service.mesh.jobs()
        service.submit("b", V2, wait=False)
        service.mesh.wait(1)

        async def cancel(client):
            await (await client.job(NAME)).cancel()

        service.mesh.ask("c", cancel, USER)
        service.mesh.until(lambda: not (service.mesh.jobs() or service.workers()))
        assert job.withdrawn
        with pytest.raises(JobNotFound, match="no service is called"):
            service.rollback("a")


@pytest.mark.parametrize("model", [V1, V2])
def test_a_user_loses_access_at_once_and_gets_it_back_only_with_the_flag(model):
    with serving(users=["bob", "eve"]) as service:
        mesh, (job,) = service.mesh, service.mesh.jobs()
        service.submit("a", model, users=["bob"], wait=False)
        assert mesh.answers("b", job, "bob")
        with pytest.raises(NotAllowed):
            mesh.answers("b", job, "eve")
        assert service.settled().rights.granted == {"bob"}
        with pytest.raises(RequestError, match="would widen its users, by eve, so prod stays: --widen allows it"):
            service.rollback("a")
        service.rollback("a", widen=True)
        assert service.settled().rights.granted == {"bob", "eve"}


@pytest.mark.parametrize("model", [V1, V2])
@pytest.mark.parametrize("narrower", [{"private": True}, {"trusted_sites": ["a"]}, {"exclude_sites": ["b"]}])
def test_narrower_privacy_holds_at_once_and_loses_no_request(model, narrower):
    with serving(constraints={"sites": ["b"]}) as service:
        mesh, (job,) = service.mesh, service.mesh.jobs()
        service.submit("a", V1, widen=True)
        service.ask_at("a")
        assert job.plan.sites == ("b",)
        service.submit("a", model, narrower, wait=False)
        assert not any("b" in each.serving_sites for each in mesh.jobs())
        assert service.settled().plan.ring[0] != "b"
        assert service.seen() == list(dict.fromkeys([V1, model]))
        with pytest.raises(RequestError, match=f"would widen {next(iter(narrower))}"):
            service.submit("a", model)


def test_an_update_leaves_a_job_to_the_submissions_that_share_it():
    with serving() as service:
        mesh, (job,) = service.mesh, service.mesh.jobs()
        assert service.submit("a", V1, name="other")[0].id == job.id
        status, update = service.submit("a", V1, {"context": 4096})
        mesh.wait(10)
        assert update["action"] == "beside" and job.names == ["other"] and job.is_ready
        assert service.holder_at("c").number == status.revision == 2
        service.submit("a", V2, name="other")
        mesh.until(lambda: job.ended)


def test_the_handle_of_a_replaced_submission_follows_the_name_and_withdraws_nothing():
    async def work(client):
        old = await client.job(NAME)
        held = await client.submit(V1, name=NAME)
        new = await client.submit(V2, name=NAME)
        await new.wait()
        await held.cancel()
        with pytest.raises(RequestError, match="would end with this command"):
            await client.submit(V3, name=NAME, foreground=True)
        return (await old.refresh()).id, new.id

    with serving() as service:
        assert service.mesh.ask("b", work, USER) == (service.settled().id,) * 2


def test_an_update_goes_on_without_its_base_and_has_the_grants_made_meanwhile():
    with serving() as service:
        (job,) = service.mesh.jobs()
        service.submit("b", V2, wait=False)
        service.mesh.wait(1)

        async def work(client):
            await (await client.job(NAME)).grant("bob")
            await (await client.job(job.id)).cancel()

        service.mesh.ask("a", work, USER)
        service.mesh.wait(2)
        assert job.ended and service.holder_at("c").number == 2
        assert service.settled().rights.granted == {"bob"}


def test_the_loser_of_two_updates_is_told_although_it_asks_late():
    async def work(client):
        loser = await client.submit(V2, name=NAME)
        await (await client.submit(V3, name=NAME)).wait()
        with pytest.raises(JobFailed, match="revision 2 of prod was given up"):
            await loser.wait()

    with serving() as service:
        service.mesh.ask("b", work, USER, within_s=90)
        assert service.settled().model == V3


def test_nobody_else_gets_the_name_of_a_protected_service_whose_owner_is_down():
    with serving(constraints={"private": True}) as service:
        service.mesh.stop("a")
        service.mesh.wait(30)
        with pytest.raises(NotAllowed, match=r"the name prod is taken: .* and a is down"):
            service.submit("b", V2, user="bob")
        with pytest.raises(RequestError, match="needs more of a name"):
            service.submit("b", V2, name=":latest")
        service.mesh.start("a")
        assert service.settled().names == [NAME]


def test_an_update_in_place_that_gets_nowhere_is_undone():
    async def work(client):
        job = await client.submit(V1, "auto", {"replicas": 2}, name=NAME)
        service.mesh.simulation.after(0.1, service.mesh.sites["b"].kill)
        with pytest.raises(JobFailed, match="revision 2 of prod was undone: it has waited in vain for"):
            await job.wait(200)

    with serving("ab") as service:
        service.ask_at("a")
        service.mesh.ask("a", work, USER, within_s=200)
        job = service.settled()
        assert (job.revisions[0].number, len(job.rings), service.seen()) == (3, 1, [V1])
