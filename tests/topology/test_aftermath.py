"""What the loss of a site would do, by the planner that would then plan."""

import math
from dataclasses import replace
from itertools import combinations

import pytest

from topology import Constraints, Device, Link, ModelSpec, Site, Snapshot, partition
from topology.weights.estimate import contention_s
from topology.whatif import NOTICE_S, SUCCEED_S, PlacedJob, aftermath, sweep

MODEL = ModelSpec("small", 30, 576, 9, 3, 64, 1536, 49152, True, "float32", 8192)
MIB = 1 << 20


def cluster(**memory_mib):
    def device(mib):
        return Device("cpu0", "cpu", "", mib * MIB, mib * MIB, {"float32": 50e9}, 10e9, reserve=0.0)

    links = [Link(a, b, 0.02) for one, other in combinations(memory_mib, 2) for a, b in ((one, other), (other, one))]
    return Snapshot(tuple(Site(name, "", (device(mib),)) for name, mib in memory_mib.items()), tuple(links))


def placed(snapshot, **asked):
    """A job on the snapshot, and the snapshot as it is while the job runs."""
    constraints = Constraints.parse(asked)
    plan = partition(snapshot, MODEL, constraints)
    job = PlacedJob(f"job-{'-'.join(plan.sites)}", plan, plan.sites[0], constraints=constraints)
    return job, snapshot.with_freed({key: -size for key, size in plan.memory_bytes.items()})


def test_a_job_moves_to_where_its_owner_would_plan_it():
    snapshot = cluster(a=450, b=450, c=450)
    job, running = placed(snapshot, stages=2)
    lost = job.plan.ring[-1]
    (fate,) = aftermath(running, [job], [lost]).fates
    again = partition(snapshot.without([lost]), MODEL, {"stages": 2}, previous=job.plan, origin=job.owner)
    assert fate.plan == again
    assert fate.stall_s > NOTICE_S
    # What stays where it is need not be loaded again.
    assert 0 < fate.moved_bytes < MODEL.layers * MODEL.shared_bytes


def test_a_lost_owner_is_succeeded_except_for_what_is_private_to_it():
    job, running = placed(cluster(a=900, b=900, c=900), sites=["a"])
    owned = replace(job, owner="b")
    assert aftermath(running, [replace(owned, successors=("c",))], ["b", "c"]).stranded
    (fate,) = aftermath(running, [owned], ["b"]).fates
    assert fate.plan.stages == job.plan.stages and fate.moved_bytes == 0 and fate.stall_s > SUCCEED_S
    private = replace(owned, constraints=Constraints(private=True))
    (fate,) = aftermath(running, [private], ["b"]).fates
    assert fate.plan is None and fate.why == "it is private to b, and ends with it"


def test_a_job_that_lost_nothing_does_not_notice():
    job, running = placed(cluster(a=900, b=900), sites=["a"])
    found = aftermath(running, [job], ["b"])
    assert [(fate.plan, fate.stall_s) for fate in found.fates] == [(job.plan, 0.0)]
    assert found.rates[0] == found.rates[1] > 0


def test_a_job_that_fits_nowhere_says_what_is_missing():
    job, running = placed(cluster(a=450, b=450))
    found = aftermath(running, [job], ["b"])
    assert found.stranded == found.fates
    (fate,) = found.fates
    assert fate.stall_s == math.inf
    assert "memory" in fate.why
    assert found.rates[1] == 0


def test_two_jobs_do_not_move_to_the_same_memory():
    snapshot = cluster(a=900, b=900, c=900)
    first, running = placed(snapshot, sites=["a"])
    second, running = placed(running, sites=["b"], priority=1)
    free = [
        PlacedJob(job.id, job.plan, "c", constraints=Constraints(priority=n)) for n, job in enumerate((first, second))
    ]
    found = aftermath(running, free, ["a", "b"])
    assert [fate.plan is None for fate in found.fates] == [True, False]


def test_an_unknown_site_is_named():
    with pytest.raises(KeyError, match="paris"):
        aftermath(cluster(a=900), [], ["paris"])


def test_a_stage_of_shards_goes_to_the_site_of_its_standbys_as_a_whole():
    near = cluster(a=900, b=900)
    pairs = (replace(site, devices=(*site.devices, replace(site.devices[0], name="cpu1"))) for site in near.sites)
    plan = partition(replace(near, sites=tuple(pairs)), MODEL, {"shards": 2, "stages": 1, "standbys": 2})
    (home,), (lost, healthy) = plan.sites, plan.shards
    after = plan.promoted({lost.key})
    assert {shard.key for shard in after.shards} == {standby.key for standby in plan.standbys}
    assert home not in after.sites and [after.held_by(standby) for standby in after.standbys] == [healthy]


def test_a_standby_takes_over_without_loading_and_a_mirror_without_computing_again():
    job, running = placed(cluster(a=900, b=900, c=900), standbys=1)
    (serves,), (standby,) = job.plan.sites, job.plan.standbys
    job = replace(job, owner="")
    (cold,) = aftermath(running, [job], [serves]).fates
    assert cold.plan == job.plan.promoted([serves]) and cold.moved_bytes == 0
    assert cold.stall_s == NOTICE_S + job.plan.predicted.first_token_ms / 1e3
    mirrored = replace(job, constraints=replace(job.constraints, mirror=True))
    assert aftermath(running, [mirrored], [serves]).stall_s == NOTICE_S + job.plan.predicted.token_ms / 1e3
    (spare,) = aftermath(running, [job], [standby.site]).fates
    assert (spare.stall_s, spare.plan.stages, spare.plan.standbys) == (0, job.plan.stages, ())


@pytest.mark.parametrize("ring", [0, 1], ids=["its own ring", "a replica"])
def test_a_job_with_replicas_goes_on_with_as_many_rings_as_have_room(ring):
    def after(**memory_mib):
        job, running = placed(cluster(**memory_mib), replicas=2, context=2048)
        lost = (job.plan, *job.plan.replicas)[ring].ring
        return aftermath(running, [replace(job, owner="")], lost).fates[0]

    roomy, tight = after(a=900, b=900, c=900), after(a=900, b=900)
    assert len(roomy.plan.replicas) == 1 and roomy.plan.ring != roomy.plan.replicas[0].ring
    assert roomy.rates[1] == pytest.approx(roomy.rates[0])
    assert roomy.stall_s == NOTICE_S + roomy.job.plan.predicted.first_token_ms / 1e3  # at the ring that is whole
    assert not tight.plan.replicas and tight.rates[1] == pytest.approx(tight.rates[0] / 2)
    shared = after(a=2000, b=2000)
    assert len(shared.plan.replicas) == 1 and shared.rates[1] == pytest.approx(tight.rates[1])


def test_a_sweep_tries_the_spare_site_and_the_owner_but_no_site_that_changes_nothing():
    job, running = placed(cluster(a=450, b=450, c=450, idle=1, owner=1), stages=2)
    one, other = sorted(job.sites)
    (spare,) = {"a", "b", "c"} - job.sites
    job = replace(job, owner="owner")
    found = {each.lost: each for each in sweep(running, [job], 2)}
    assert [lost for lost in found if len(lost) == 1] == [(one,), (other,), ("owner",)]
    pairs = combinations([site.name for site in running.sites], 2)
    stranding = [lost for lost in pairs if aftermath(running, [job], lost).stranded]
    assert tuple(sorted((one, spare))) in stranding
    assert [lost for lost, each in found.items() if each.stranded] == stranding
    assert not any("idle" in lost for lost in found)


def test_a_ring_that_is_whole_serves_on_when_the_owner_and_another_ring_are_lost():
    job, running = placed(cluster(a=900, b=900), replicas=2, context=2048)
    (fate,) = aftermath(running, [job], [job.owner]).fates
    assert fate.plan.stages == job.plan.replicas[0].stages and fate.moved_bytes == 0
    assert fate.stall_s == SUCCEED_S + job.plan.replicas[0].first_token_ms / 1e3


def test_short_requests_are_served_if_only_a_shorter_context_fits():
    job, running = placed(cluster(a=2000, b=800), context=8192)
    (fate,) = aftermath(running, [replace(job, owner="")], ["a"]).fates
    assert 2048 <= fate.shorter_context == fate.to_dict()["context_after"] < 8192


def test_a_withheld_model_goes_on_only_where_its_weights_are():
    job, running = placed(cluster(a=900, b=900))
    for owner, why in [(job.owner, "its weights are withheld, so it ends with a"), ("", "its weights are withheld")]:
        (fate,) = aftermath(running, [replace(job, owner=owner, is_withheld=True)], job.plan.sites).fates
        assert fate.plan is None and fate.why == why


def test_jobs_that_move_to_one_site_share_its_disk():
    first, _ = placed(cluster(a=2000))
    second = replace(first, id="second")
    wider = cluster(a=2000, b=2000)
    wider = wider.with_freed({key: -2 * size for key, size in first.plan.memory_bytes.items()})
    (alone,) = aftermath(wider, [first], ["a"]).fates
    together = aftermath(wider, [first, second], ["a"]).fates
    assert [fate.stall_s - alone.stall_s for fate in together] == pytest.approx([alone.moved_bytes / 1e9] * 2, rel=0.01)


@pytest.mark.parametrize(
    ("others", "seconds"),
    [([], 0), ([{"b": 9e9}], 0), ([{"a": 2e9}], 2), ([{"a": 90e9}], 5), ([{"a": 90e9}, {"a": 1e9}], 6)],
)
def test_another_load_delays_a_load_only_while_both_read(others, seconds):
    assert contention_s({"a": 5e9}, others) == pytest.approx(seconds)
