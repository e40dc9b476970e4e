"""Faults during an update leave one revision, and a configuration undoes no later update."""

import pytest

from mesh.daemon.dashboard.journal import Journal
from tests.support.simulations.services import NAME, V1, V2, V3, serving

LOW = {"priority": -1}


@pytest.mark.parametrize("lost", ["a", "b"])
@pytest.mark.parametrize("after_s", [0.5, 4, 9])
def test_an_update_outlasts_the_owner_of_either_revision(lost, after_s):
    with serving("abcd") as service:
        service.ask_at("cd")
        service.submit("b", V2, wait=False)
        service.mesh.wait(after_s)
        service.mesh.stop(lost)
        service.mesh.wait(20)
        job = service.settled()
        assert service.seen() == list(dict.fromkeys([V1, job.model]))
        assert job.model == V2 or (lost, after_s) == ("b", 0.5), "no successor knew of it yet"
        service.mesh.start(lost)
        service.mesh.wait(20)
        assert service.settled().id == job.id


@pytest.mark.parametrize("after_s", [1, 6, 12])
def test_a_restart_of_all_sites_leaves_one_revision(after_s):
    with serving() as service:
        service.submit("b", V2, wait=False)
        service.mesh.wait(after_s)
        service.mesh.stop("abc")
        service.mesh.start("abc", 3)
        service.mesh.wait(15)
        job = service.settled()
        assert (job.model, job.names) == (V2, [NAME])
        assert service.rollback("a")[0].revision == 3 and service.settled().model == V1


@pytest.mark.parametrize(
    ("first", "second", "winner"),
    [((V2, {}), (V3, {}), "b"), ((V1, LOW), (V3, {}), "b"), ((V2, {}), (V1, LOW), "a")],
    ids=[
        "the later",
        "the later, of a job that the other changed",
        "the one that ended the job which the other changed",
    ],
)
def test_of_two_updates_across_a_partition_one_stays_and_the_other_side_is_told(first, second, winner):
    with serving("abcd", 24.0) as service:
        mesh, journals = service.mesh, {site: Journal(lambda: 0.0) for site in "ab"}

        def told():
            for site, journal in journals.items():
                journal.services(mesh.sites[site].any_job.services())
            return {
                site for site, journal in journals.items() if "has lost to revision 2" in journal.events[-1]["text"]
            }

        mesh.begin("cut", 90, "a")
        mesh.wait(30)
        service.submit("a", *first)
        service.submit("b", *second)
        assert not told()
        mesh.wait(70)
        job = service.settled()
        assert (job.model, job.constraints) == {"a": first, "b": second}[winner]
        assert {service.holder_at(site).id for site in "abcd"} == {job.revisions[0].id}
        assert told() == {"a", "b"} - {winner}


def test_an_update_in_place_on_one_side_of_a_partition_outlasts_it():
    with serving("abcd", 24.0, users=["bob"]) as service:
        service.mesh.begin("cut", 60, "a")
        service.mesh.wait(40)
        service.submit("a", V1, users=[])
        service.mesh.wait(60)
        job = service.settled()
        assert job.revisions[0].number == 2 and "bob" not in job.rights.granted


def test_an_edited_entry_is_an_update_and_an_unchanged_one_undoes_none():
    def entry(model):
        return {"serve": [{"model": model, "name": NAME, "users": ["ada"]}]}

    def restart(site, model=None):
        mesh.stop(site, "leave")
        mesh.sites[site].settings = entry(model) if model else mesh.sites[site].settings
        mesh.start(site)
        mesh.wait(30)
        return service.settled()

    with serving("abcd", a=entry(V1)) as service:
        mesh = service.mesh
        service.settled()
        service.ask_at("cd")
        assert restart("a", V2).revisions[0].number == 2
        service.submit("a", V3, user="", users=["ada"])
        assert restart("a").model == restart("b", V1).model == V3
        assert restart("a", V1).revisions[0].number == 4
        assert service.seen() == [V1, V2, V3, V1]
