"""Who succeeds an owner, what a successor knows, and when it acts: the same answers at every site."""

import hmac
from types import SimpleNamespace

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.daemon.jobs.appointments import MAX_APPOINTMENTS, Appointments, shortened
from mesh.daemon.jobs.ids import new_id
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.owner.succession.claims import ORPHANS, WITHDRAWN, orphan_rows, orphans_of, owned
from mesh.daemon.owner.succession.order import SUCCESSORS, first, successors
from mesh.daemon.owner.succession.record import MAX_JOB_BYTES, RecordedJob
from mesh.daemon.owner.succession.verdict import SuccessionVerdict, judge
from mesh.gossip.state.values import pack_value
from mesh.protocol.observed import Observed, SeenRing, SeenWorker
from topology import Constraints
from topology.snapshot import Site, Snapshot

NAMES = st.sets(st.sampled_from([f"s{number}" for number in range(12)]), min_size=3)
SITES = Snapshot(
    tuple(Site(name, region, ()) for name, region in (("a", "eu"), ("b", "eu"), ("c", "us"), ("d", "eu"))), ()
)


# -- order


@given(NAMES, st.text(max_size=12), st.data())
def test_a_site_that_comes_or_goes_changes_no_other_successor(sites, job, data):
    chosen = first(job, sites)
    assert chosen == first(job, sorted(sites, reverse=True)) and len(chosen) == SUCCESSORS
    gone = data.draw(st.sampled_from(sorted(sites)))
    assert [site for site in chosen if site != gone] == [site for site in first(job, sites - {gone}) if site in chosen]


def test_a_drained_successor_stays_only_while_no_other_site_can_take_its_place():
    def chosen(names, **asked):
        sites = tuple(Site(name, "here", (), drained=name in "bx") for name in names)
        return set(successors("job", "a", Constraints.parse(asked), Snapshot(sites, ()), present=("b", "c")))

    assert chosen("abcx") == {"b", "c"}
    assert chosen("abcd") == {"c", "d"}
    assert chosen("abc", exclude_sites="b") == {"c"}


def test_jobs_have_different_successors():
    found = {first(f"job{number}", ("a", "b", "c", "d")) for number in range(100)}
    assert len(found) == 12


@pytest.mark.parametrize(
    ("asked", "may"),
    [
        ({}, {"b", "c", "d"}),
        ({"private": True}, set()),
        ({"trusted_sites": ["a", "c"]}, {"c"}),
        ({"exclude_sites": ["b"]}, {"c", "d"}),
        ({"regions": ["eu"]}, {"b", "d"}),
    ],
)
def test_only_sites_that_may_see_the_prompts_succeed(asked, may):
    found = {site for number in range(30) for site in successors(f"job{number}", "a", Constraints.parse(asked), SITES)}
    assert found == may


def test_the_first_successor_of_a_job_that_has_to_survive_its_region_is_outside_it():
    assert {successors(f"job{number}", "a", Constraints(survive="region"), SITES)[0] for number in range(30)} == {"c"}


# -- appointments


class FakeProver:
    """Signs with a key of its site's name. A site can be checked if its certificate is shown."""

    def __init__(self, site):
        self.site = site

    def sign(self, message):
        return hmac.digest(self.site.encode(), message, "sha256")

    def verify_statement(self, site, der, message, proof):
        return der == f"certificate of {site}".encode() and proof == FakeProver(site).sign(message)


def of(site, cluster="lab"):
    return Appointments(site, cluster, FakeProver(site), f"certificate of {site}".encode)


def test_whom_the_owner_appointed_may_take_its_place_and_nobody_else():
    job = new_id("a")
    shown = of("a").make(job, ["b", "c"])
    here = of("d")
    assert here.leads(job, "a", "b", [shown]) and here.prove(job, "b", [shown])
    assert here.prove(job, "a", None)
    assert not here.leads(job, "a", "evil", [shown]) and not here.prove(job, "evil", [shown])
    assert not here.leads(new_id("a"), "a", "b", [shown])
    assert not of("d", "another cluster").leads(job, "a", "b", [shown])
    # What it signs itself, or in the owner's name.
    assert not here.prove(job, "evil", [of("evil").make(job, ["evil"])])
    forged = Appointments("a", "lab", FakeProver("evil"), lambda: b"certificate of a").make(job, ["evil"])
    assert not here.prove(job, "evil", [forged])


def test_a_job_that_changed_hands_twice_is_proven_by_both_owners():
    job = new_id("a")
    chain = [of("a").make(job, ["b", "c"]), of("b").make(job, ["d", "c"])]
    assert of("e").prove(job, "d", chain)
    assert not of("e").prove(job, "d", chain[1:])
    assert not of("e").prove(job, "d", chain * MAX_APPOINTMENTS)
    assert shortened(chain, "d") == tuple(chain) and shortened(chain, "c") == tuple(chain[:1])


@given(st.binary(max_size=40) | st.integers() | st.lists(st.binary(max_size=40), max_size=3) | st.none())
def test_any_other_bytes_prove_nothing(shown):
    job = "00000000ffff"
    assert not of("b").prove(job, "evil", shown)
    assert not of("b").leads(job, "a", "evil", [shown])


@pytest.mark.parametrize("successors", [5, None, [5], [["b"]], "b"])
def test_successors_that_are_no_names_prove_nothing(successors):
    shown = msgpack.packb(["a", successors, b"", b""])
    assert not Appointments("b").prove(new_id("a"), "b", [shown])


def test_of_two_owners_the_higher_epoch_counts():
    job = new_id("a")
    shown = [of("a").make(job, ["b"])]
    told = {"a": {job: {"epoch": 3}}, "b": {job: {"epoch": 4, "appointments": shown}}}
    everybody = owned(told, of("c").prove, lambda site: True)
    assert everybody[job][0] == "b"
    told["a"][job]["epoch"] = 5
    assert owned(told, of("c").prove, lambda site: True)[job][0] == "a"
    assert owned(told, of("c").prove, lambda site: site != "a")[job][0] == "b"


def test_a_job_that_a_user_ended_is_nobodys_but_only_its_owners_may_say_so():
    job = new_id("a")
    told = {"a": {job: {"epoch": 3}}, "b": {job: {"state": WITHDRAWN, "appointments": [of("a").make(job, ["b"])]}}}
    assert owned(told, of("c").prove, lambda site: True) == {}
    told["b"][job]["appointments"] = [of("b").make(job, ["b"])]
    assert owned(told, of("c").prove, lambda site: True)[job][0] == "a"


# -- the record


def test_a_record_is_bounded():
    with pytest.raises(ValueError, match="a job of"):
        RecordedJob.read(bytes(MAX_JOB_BYTES + 1), "j", "b")


# -- the verdict


def test_one_successor_acts_and_the_next_one_if_that_is_lost():
    told = SimpleNamespace(successors=("b", "c"), owner="a")

    def verdict(site, lost, current_owner=None):
        return judge(site, told.successors, owner=told.owner, current_owner=current_owner, lost=lost)

    assert verdict("b", {"a"}) is SuccessionVerdict.TAKE_OVER and verdict("c", {"a"}) is SuccessionVerdict.WAIT
    assert verdict("c", {"a", "b"}) is SuccessionVerdict.TAKE_OVER
    assert verdict("b", set()) is SuccessionVerdict.FOLLOW and verdict("c", {"b"}) is SuccessionVerdict.FOLLOW
    assert (
        verdict("c", {"a"}, current_owner="b") is SuccessionVerdict.LEAVE
        and verdict("d", {"a"}) is SuccessionVerdict.LEAVE
    )


@given(st.permutations(["b", "c", "d"]), st.sets(st.sampled_from(["b", "c", "d"])))
def test_where_all_see_the_same_losses_exactly_one_takes_over(order, dead):
    alive = [site for site in order if site not in dead]
    verdicts = [judge(site, order, owner="a", current_owner=None, lost={"a", *dead}) for site in alive]
    assert verdicts.count(SuccessionVerdict.TAKE_OVER) == min(1, len(alive))


def test_gossip_takes_the_entry_of_an_orphan_whose_rings_are_observed():
    ring = SeenRing("j", "ready", "", (SeenWorker("a/gpu0", 0, 4, "ready"),), False)
    rows = orphan_rows({("a", "j"): PublishedJob(state="ready", observed=Observed((ring,)))})
    assert orphans_of("a", {"b": msgpack.unpackb(pack_value({ORPHANS: rows}))}) == {"j": {"state": "ready"}}
