"""Which job holds a service's name, what an update takes, and what release 0.6 has stored of names."""

import json
import os
from itertools import permutations

import pytest
from msgspec.structs import replace

from mesh.common.codec import convert_valid
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.jobs.revisions import MAX_ENTRIES, Carrier, Services, Specification, Standing, first_revision
from mesh.daemon.owner.restart.store import JobFolder
from mesh.daemon.owner.restart.stored import StoredJob
from mesh.daemon.owner.updates import changes
from tests.support.owner.job_fakes import SPEC
from topology import Device, Site, Snapshot, partition

DEVICE = Device("cpu0", "cpu", "test", 1 << 30, 1 << 30, {"float32": 1e10}, 1e10, price_per_hour=2.0)
PLAN = partition(Snapshot((Site("a", "", (DEVICE,)),), ()), SPEC, {"context": 64})


def specification(**constraints):
    return Specification("/models/toy.gguf", "auto", constraints, frozenset())


FIRST = first_revision("job", "Prod", specification(), 100.0)


def after(revision, site="a", now_s=200.0, **fields):
    return replace(revision.followed_by(specification(), number=0, site=site, now_s=now_s), **fields)


@pytest.mark.parametrize(
    ("rival", "wins"),
    [
        (after(FIRST, now_s=1.0), True),  # a clock that is behind does not matter
        (after(FIRST, standing=Standing.AWAITED), True),
        (after(FIRST, standing=Standing.TRIAL), False),
        (after(FIRST, standing=Standing.REPLACED), False),
        (first_revision("younger", "prod", specification(), 101.0), True),
        (after(first_revision("older", "prod", specification(), 99.0)), False),
        (after(first_revision("listed", "prod", specification(), 0.0)), False),
    ],
)
def test_all_sites_choose_the_same_holder(rival, wins):
    for carriers in permutations([Carrier("first", FIRST), Carrier("rival", rival)]):
        services = Services(carriers)
        assert services.holder("PROD:latest").job == ("rival" if wins else "first")
        assert services.names_of("first", ["Prod", "other"]) == (("other",) if wins else ("Prod", "other"))


def test_a_request_follows_its_own_service_and_no_namesake():
    namesake = first_revision("younger", "prod", specification(), 101.0)
    assert Services([Carrier("second", after(FIRST))]).by_id(FIRST.service).job == "second"
    assert Services([Carrier("first", FIRST), Carrier("younger", namesake)]).by_id(FIRST.service) is None


def test_a_revision_has_lost_only_to_one_that_did_not_know_of_it():
    second, rival = after(FIRST), after(FIRST, "b")
    assert second.has_lost_to(rival) and second.has_lost_to(after(rival))
    assert not (FIRST.has_lost_to(after(second)) or second.has_lost_to(FIRST))


def test_a_site_keeps_its_last_entry_however_many_updates_follow():
    revision = FIRST.with_entry(("a", "old")).with_entry(("a", "new"))
    assert revision.has_had("a", "new") and revision.has_had("b", "old")
    assert not (revision.has_had("a", "old") or revision.has_had("b", "other"))
    for number in range(2 * MAX_ENTRIES):
        revision = revision.with_entry(("", str(number)))
    assert revision.has_had("a", "new") and len(revision.entries) == MAX_ENTRIES


def test_other_sites_get_no_path_and_gossip_no_specification():
    assert "/models" not in repr(after(FIRST).without_paths())
    entry = PublishedJob(revisions=(after(FIRST).published,)).to_entry()
    assert "toy" not in json.dumps(entry) and convert_valid(entry, PublishedJob).revisions == (after(FIRST).published,)


@pytest.mark.parametrize("odd", [{"number": -1}, {"created_s": float("nan")}, {"name": "x" * 65}, {"standing": "best"}])
def test_an_odd_revision_hides_no_job(odd):
    entry = PublishedJob("toy", revisions=(FIRST.published,)).to_entry()
    entry["revisions"][0].update(odd)
    assert convert_valid(entry, PublishedJob) == PublishedJob("toy")


@pytest.mark.parametrize(
    ("change", "is_in_place"),
    [
        *((each, True) for each in ({"replicas": 2}, {"survive": "site"}, {"context": 128}, {"sites": ["b"]})),
        *((each, False) for each in ({"replicas": "auto"}, {"context": 32}, {"dtype": "float16"}, {"draft": "off"})),
        ({"max_price_per_hour": 2.0}, True),
        ({"max_price_per_hour": 1.0}, False),
    ],
)
def test_a_job_takes_in_place_what_it_can_follow(change, is_in_place):
    old, new = specification(context=64), specification(**{"context": 64, **change})
    assert changes.fits_in_place(old, new, PLAN) == is_in_place


@pytest.mark.parametrize(
    ("narrow", "wide"),
    [
        ({"sites": ["a"]}, {"sites": ["a", "b"]}),
        ({"regions": ["eu-*"]}, {}),
        ({"exclude_sites": ["a", "b"]}, {"exclude_sites": ["b"]}),
        ({"exclude_regions": ["us"]}, {}),
        ({"trusted_only": True}, {}),
        ({"private": True}, {}),
        ({"trusted_sites": ["a"]}, {}),
        ({"trusted_layers": 8, "private": True}, {"private": True}),
        ({"disk_cache": False}, {}),
    ],
)
def test_each_constraint_on_privacy_widens_in_one_direction(narrow, wide):
    assert changes.widened(narrow, wide) == [next(iter(narrow))] and not changes.widened(wide, narrow)


def test_a_trusted_site_beside_private_widens():
    assert changes.widened({"private": True}, {"private": True, "trusted_sites": ["b"]}) == ["trusted_sites"]


@pytest.mark.parametrize(
    ("old", "new", "is_open", "gained", "common"),
    [
        ([], ["local@b"], True, [], {"local@a", "local@b"}),
        ([], ["local@b"], False, ["local@b"], {"local@a"}),
        (["bob"], [], False, ["@members-if-open"], {"local@a"}),
        (["@members"], ["local@b", "bob"], False, ["bob"], {"local@a", "local@b"}),
        (["bob", "eve"], ["bob"], True, [], {"local@a", "bob"}),
    ],
)
def test_users_are_compared_by_who_gets_access(old, new, is_open, gained, common):
    assert changes.gained_users("local@a", old, new, is_open=is_open) == gained
    assert changes.common_users("local@a", old, new, is_open=is_open) == common


def test_stored_jobs_that_share_a_name_all_come_back_and_the_newest_keeps_it(tmp_path):
    for job, written_s in (("newer", 2000), ("older", 1000)):
        record = StoredJob(job, "toy", "auto", {}, "a", names=("prod",), submitter="ada", submissions={"ada": 1})
        document = json.loads(record.encode())
        del document["revisions"]  # as 0.6 wrote it
        (tmp_path / f"{job}.json").write_text(json.dumps(document))
        os.utime(tmp_path / f"{job}.json", (written_s, written_s))
    served = JobFolder(tmp_path).load().served
    assert [StoredJob.decode(each.encode()) for each in served] == served and len(served) == 2
    assert Services(Carrier(each.id, *each.revisions) for each in served).holder("prod").job == "newer"
