"""A job that is kept from some sites or users stays so until it is stopped: the real control plane, in virtual time."""

import pytest

from mesh.errors import JobNotFound
from mesh.protocol.job_states import RELOAD
from mesh.wire.v1.mesh_pb2 import JobRef
from tests.support.simulations.sites import running

AT_B = {"sites": ["b"]}


def workers(mesh):
    return {worker.site for worker in mesh.simulation.floor.workers}


def unloaded(mesh):
    """The only job of the mesh, once it has given up its memory."""
    mesh.until(lambda: [job.waiting for job in mesh.jobs()] == [RELOAD] and not workers(mesh))
    return mesh.jobs()[0]


def unload(mesh, site, job):
    mesh.ask(site, lambda client: client._ask("Cancel", JobRef(job=job.id, unload=True), "unload"))


def on_demand(mesh, constraints, keep_alive_s):
    job = mesh.submit(constraints)
    mesh.cancel("a", job, unless_shared=True, keep_alive_s=keep_alive_s)
    return job


@pytest.mark.parametrize(
    ("constraints", "users", "sites"),
    [({"private": True}, [], "a"), ({"exclude_sites": ["a"], "replicas": 2}, [], "bc"), ({}, ["local@c"], "a")],
)
def test_a_protected_job_that_is_unloaded_loads_again_for_a_request(constraints, users, sites):
    with running(gib=12.0) as mesh:
        job = mesh.submit(constraints, users=users)
        for _ in range(2):
            unload(mesh, "a", job)
            assert not workers(mesh)
            mesh.wait(10)
            assert unloaded(mesh) is job and not job.held_bytes
            assert mesh.answers("c" if users else "a", job) and mesh.served().sites == set(sites)


def test_any_other_job_ends_when_it_is_unloaded():
    with running() as mesh:
        unload(mesh, "a", mesh.submit())
        assert not mesh.jobs()


def test_an_idle_protected_job_stays_unloaded_through_a_takeover_and_a_restart_until_it_is_stopped():
    with running(gib=12.0) as mesh:
        job = on_demand(mesh, {"sites": ["b", "c"]}, 5)
        unloaded(mesh)
        mesh.wait(2)
        mesh.stop("a")
        mesh.wait(10)
        assert unloaded(mesh).owner != "a"
        mesh.stop("bc")
        mesh.start("abc")
        mesh.wait(20)
        assert unloaded(mesh).id == job.id
        assert mesh.answers("a", job) and "a" not in workers(mesh)
        unloaded(mesh)
        mesh.cancel("a", job)
        mesh.stop("abc")
        mesh.start("abc", 5)
        assert not mesh.jobs()


def test_an_evicted_protected_job_is_unloaded_and_takes_its_turn_again():
    with running(gib=12.0) as mesh:
        first = on_demand(mesh, AT_B, 1000)
        second = mesh.ask("a", lambda client: client.submit("toy", "auto", AT_B | {"context": 1024}))
        mesh.until(lambda: [job.is_ready for job in mesh.jobs()] == [False, True])
        mesh.cancel("a", second, unless_shared=True, keep_alive_s=1000)
        assert first.is_unloaded and mesh.answers("a", first)
        assert [job.is_unloaded for job in mesh.jobs()] == [False, True] and workers(mesh) == {"b"}


def test_a_submission_loads_the_unloaded_job_that_it_joins():
    with running(gib=12.0) as mesh:
        job = on_demand(mesh, AT_B, 1)
        unloaded(mesh)
        assert mesh.submit(AT_B) is job


def test_a_protected_job_that_has_failed_comes_back_after_a_restart():
    with running(gib=12.0) as mesh:
        job = mesh.submit(AT_B | {"recovery_timeout": 5})
        mesh.stop("b")
        mesh.until(lambda: job.has_failed_protected)
        mesh.stop("a")
        mesh.start("ab")
        assert mesh.served().id == job.id


def refusal(mesh, site):
    """Why a site loads no toy for its account's request; empty if it would."""
    return mesh.ask(site, lambda client: client.lookup("toy")).protection


def with_lost_owner(mesh, how="kill"):
    """A job that only its owner a may compute, so that it has no successor. It names the account of b."""
    job = mesh.submit({"sites": ["a"]}, users=["local@b"])
    mesh.stop("a", how)
    mesh.wait(30)
    return job


@pytest.mark.parametrize("how", ["kill", "leave"])
def test_no_request_of_its_users_loads_the_model_of_a_protected_job_while_its_owner_is_down(how):
    with running(gib=12.0) as mesh:
        job = with_lost_owner(mesh, how)
        assert f"job {job.id} is protected, and its owner a is down" in refusal(mesh, "b") and not refusal(mesh, "c")
        mesh.stop("b")
        mesh.start("b", 5)
        assert "its owner a is down" in refusal(mesh, "b")
        mesh.start("a")
        assert mesh.served().id == job.id and mesh.answers("b", job) and not refusal(mesh, "b")


@pytest.mark.parametrize("constraints", [{}, AT_B])
def test_another_job_of_the_model_answers_meanwhile_and_leaves_the_protection_as_it_was(constraints):
    with running(gib=12.0) as mesh:
        with_lost_owner(mesh)
        mesh.ask("b", lambda client: client.submit("toy", "auto", constraints))
        other = mesh.served()
        assert [job.id for job in mesh.ask("b", lambda client: client.lookup("toy")).serving] == [other.id]
        mesh.cancel("b", other)
        assert "its owner a is down" in refusal(mesh, "b")


def test_a_user_gives_the_protection_up_by_stopping_the_job_until_its_owner_returns():
    with running(gib=12.0) as mesh:
        job = with_lost_owner(mesh)
        listed = {site: mesh.ask(site, lambda client: client.jobs()) for site in "bc"}
        assert [(each.id, each.state) for each in listed["b"]] == [(job.id, "failed")] and not listed["c"]
        with pytest.raises(JobNotFound, match="cannot be stopped while its owner a is down"):
            mesh.ask("b", lambda client: client._ask("Cancel", JobRef(job=job.id), "cancel"))
        assert not refusal(mesh, "b")
        mesh.wait(6)
        mesh.stop("b")
        mesh.start("b", 5)
        assert not refusal(mesh, "b")
        mesh.start("a")
        assert mesh.served().id == job.id
        mesh.stop("a")
        mesh.wait(30)
        assert "its owner a is down" in refusal(mesh, "b")


@pytest.mark.parametrize("down", ["", "b"], ids=["seen", "missed"])
def test_a_protected_job_that_was_stopped_is_forgotten_at_other_sites(down):
    with running(gib=12.0) as mesh:
        job = mesh.submit({"sites": ["a"]}, users=["local@b"])
        mesh.wait(6)
        mesh.stop(down)
        mesh.cancel("a", job)
        if down:
            mesh.stop("a")
            mesh.start("ab")
        mesh.wait(10)
        mesh.stop("a")
        mesh.wait(30)
        assert not refusal(mesh, "b")
