"""A job's id tells whose it is, so that no other site is sent what is meant for its owner."""

from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from mesh.app.peer import Peer
from mesh.daemon.jobs.ids import id_is_of, new_id
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.owner.succession.claims import WITHDRAWN
from mesh.daemon.owner.workload_job import WorkloadJob

SITES = ("ams", "fra", "evil", "nyc")


def test_an_id_is_its_owners_and_hardly_ever_anothers():
    ids = [new_id("ams") for _ in range(1000)]
    assert all(id_is_of(job, "ams") for job in ids) and len(set(ids)) == len(ids)
    assert sum(id_is_of(job, site) for job in ids for site in SITES[1:]) <= 3  # one in 65,536 is expected


@given(st.text(max_size=20))
def test_any_text_may_be_asked_for(job):
    assert id_is_of(job, "ams") in (True, False)


def test_a_member_that_claims_the_job_of_another_is_not_asked_for_it():
    job, own = new_id("ams"), new_id("evil")
    while id_is_of(job, "evil"):
        job = new_id("ams")
    told = {"ams": {job: {"state": "ready"}}, "evil": {job: {"state": "ready"}, own: {"state": "ready"}}}
    peer = peer_that_hears(told, {})
    assert {name: site for name, (site, _) in peer.elsewhere().items()} == {job: "ams", own: "evil"}
    del told["ams"]  # also while the owner is not there
    assert list(peer.elsewhere()) == [own]


def test_a_job_that_lost_its_owner_is_there_until_its_successor_publishes_it():
    job, alone = new_id("ams"), new_id("ams")
    told, lost = {"fra": {}}, {"ams": {job: {"state": "ready", "successors": ["nyc"]}, alone: {"state": "ready"}}}
    peer = peer_that_hears(told, lost)
    assert peer.elsewhere() == {job: ("ams", PublishedJob(state="recovering", successors=("nyc",)))}
    told["nyc"] = {job: {"state": "loading"}}
    assert peer.elsewhere() == {job: ("nyc", PublishedJob(state="loading"))}
    told["nyc"] = {job: {"state": WITHDRAWN}}
    assert not peer.elsewhere()


def test_a_job_that_is_too_large_to_be_published_hides_no_other():
    small, large = (WorkloadJob(new_id("fra"), "toy", "auto", {}, "fra") for _ in range(2))
    large.workers = {f"site-{number}/cpu0": 1 for number in range(3000)}
    peer, published = peer_that_hears({}, {}), {}
    peer._gossip = SimpleNamespace(publish=published.__setitem__)
    peer._registry = Jobs([SimpleNamespace(job=small), SimpleNamespace(job=large)])
    peer.publish_jobs()
    assert list(published["jobs"]) == [small.id]


def peer_that_hears(told, lost):
    """`told` are the jobs that present sites publish, `lost` those that others did before they were lost."""
    return Peer(
        config=SimpleNamespace(site="fra"),
        gossip=SimpleNamespace(address="", entries=lambda key: told, lost_entries=lambda key, within_s: dict(lost)),
        view=SimpleNamespace(alive=lambda site: site not in lost),
        registry=Jobs(),
        service=None,
        proves=lambda job, site, appointments: id_is_of(job, site) or site == "nyc",
    )


class Jobs(list):
    handed_over = ()
