"""`mesh status` shows the mesh's jobs at every peer."""

from types import SimpleNamespace
from unittest.mock import Mock

from mesh.cli.view.status import with_other_jobs
from mesh.errors import RequestError

OWN = {"job": "a", "model": "small", "state": "ready", "owner": "home", "epoch": 2}


def peer(jobs):
    return SimpleNamespace(status=lambda: {"site": "home", "jobs": [OWN]}, jobs=jobs)


def test_the_live_jobs_of_other_owners_are_listed_after_the_peers_own():
    jobs = [
        SimpleNamespace(id=name, model="large", state=state, condition=state, owner="hub")
        for name, state in (("b", "ready"), ("a", "ready"), ("c", "cancelled"))
    ]
    assert with_other_jobs(peer(lambda: jobs)) == {
        "site": "home",
        "jobs": [OWN, {"job": "b", "model": "large", "state": "ready", "condition": "ready", "owner": "hub"}],
    }


def test_the_status_is_shown_when_the_list_of_jobs_is_refused():
    assert with_other_jobs(peer(Mock(side_effect=RequestError("refused"))))["jobs"] == [OWN]
