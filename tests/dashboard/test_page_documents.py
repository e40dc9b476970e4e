"""What the page is told of sites and links, whatever other peers publish."""

import math
from types import SimpleNamespace

import pytest

from mesh.daemon.dashboard.documents import Documents
from mesh.daemon.dashboard.failures import publish_failures
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.owner.job import OwnedJob
from mesh.errors import WorkerError
from topology.snapshot import Site, Snapshot


def documents(capabilities, links=()):
    snapshot = Snapshot([Site(name, "", ()) for name in capabilities], links)
    gossip, view = (
        SimpleNamespace(entries=lambda key: capabilities),
        SimpleNamespace(recent=lambda: snapshot, annotated=lambda found: found),
    )
    return Documents(gossip=gossip, view=view, registry=(), elsewhere=dict, state=str, cluster=None, tell=print)


def test_a_job_that_fails_at_another_peer_is_shown_with_its_reason():
    published, live = {}, {"1": ("b", PublishedJob(model="toy", state="ready", epoch=1))}
    gossip = SimpleNamespace(
        publish=published.__setitem__,
        entry=lambda site, key: published.get(key),
        entries=lambda key: {"b": published.get(key)},
    )
    view = SimpleNamespace(site="a")
    at_a = Documents(gossip=gossip, view=view, registry=(), elsewhere=live.copy, state=str, cluster=None, tell=id)
    job = OwnedJob("1", "/private/toy", "auto", {}, "b")
    publish_failures(gossip, "b", [job])
    assert published == {}
    job.fail(WorkerError("b/gpu0 is out of memory"))
    publish_failures(gossip, "b", [job])
    at_a.note_jobs()
    assert [each["state"] for each in at_a.jobs()] == ["ready"]
    live.clear()
    at_a.note_jobs()
    assert [(each["model"], each["state"], each["error"]) for each in at_a.jobs()] == [
        ("toy", "failed", "b/gpu0 is out of memory")
    ]
    publish_failures(gossip, "b", [])
    at_a.note_jobs()
    assert at_a.jobs() == []
    assert [event["text"] for event in at_a.journal.events] == ["ready", "failed: b/gpu0 is out of memory"]


@pytest.mark.parametrize(
    ("workload", "error", "reason"),
    [
        ("", "/home/ann/my models/toy/config.json is damaged", "toy/config.json is damaged"),
        ("", "b/gpu0: cannot write '/home/ann/cache/block'", "b/gpu0: cannot write 'block'"),
        ("", "https://hub.example/org/toy answers 404", "https://hub.example/org/toy answers 404"),
        ("training", "patients.jsonl, line 3: 'Ann has a cold' is no chat", "the page of b says why"),
    ],
)
def test_other_sites_learn_no_folder_and_no_data_from_a_failure(workload, error, reason):
    published, job = {}, OwnedJob("1", "/home/ann/my models/toy", "auto", {}, "b", workload=workload)
    job.fail(WorkerError(error))
    publish_failures(SimpleNamespace(publish=published.__setitem__), "b", [job])
    assert published["failures"]["1"]["error"] == reason


@pytest.mark.parametrize("wrong", [None, 7, "north", b"12", [1], [1, 2, 3], [91, 0], [0, math.nan], [[], {}]])
def test_a_site_with_an_invalid_location_is_shown_without_one(wrong):
    sites = documents({"a": {"location": [52.4, 4.9]}, "b": {"location": wrong}, "c": wrong}).sites()
    assert [site["location"] for site in sites.values()] == [(52.4, 4.9), None, None]
