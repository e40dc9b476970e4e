"""Plans and estimates for a model of 141 GB, whose weights take hours over home lines."""

import json
import math
from dataclasses import replace
from itertools import permutations

import pytest

from topology import Device, Link, ModelSpec, Site, Snapshot, partition
from topology.files.cluster import cluster_document, read_cluster
from topology.model import Format
from topology.plan import Shard, Stage
from topology.snapshot import Disk, ModelCopy
from topology.units import format_duration
from topology.weights import rules
from topology.weights.disks import GOODPUT, Disks
from topology.weights.estimate import time_to_serve
from topology.weights.rules import SpareFacts, SpareScope
from topology.whatif import PlacedJob, aftermath

MODEL = ModelSpec("big", 80, 8192, 64, 8, 128, 28672, 128256, False, "bfloat16", 8192)
TOTAL_BYTES = 80 * MODEL.layer_bytes + 2 * MODEL.embedding_bytes
#: 20 Mbit/s.
LINE = 2.5e6


def site(name, *layers, gb=96, speed=1e12, at_hub=False, **disk):
    device = Device("gpu0", "gpu", "nvidia", int(gb * 1e9), int(gb * 1e9), {"bfloat16": 1e14}, speed)
    copies = (ModelCopy("big", layers, 0, TOTAL_BYTES, at_hub),) if layers else ()
    return Site(name, "", (device,) if gb else (), disk=Disk(copies, **disk))


def mesh(*sites, rate=LINE):
    pairs = permutations([each.name for each in sites], 2)
    return Snapshot(sites, tuple(Link(a, b, 0.02, bandwidth=rate, bandwidth_measured=True) for a, b in pairs))


def stage(name, start, end):
    return Stage(start, end, (Shard(name, "gpu0", (0, 8), (0, 28672), (0, 0), 0),))


def layers_s(snapshot, *stages):
    """A transfer's time, in the time of one layer on one line."""
    return Disks(snapshot, MODEL).transfer(stages).seconds * GOODPUT * LINE / MODEL.layer_bytes


@pytest.fixture(scope="module")
def running():
    plan = partition(mesh(site("a", (0, 40)), site("b", (40, 80))), MODEL)
    assert [(each.rank0.site, each.end) for each in plan.stages] == [("a", 40), ("b", 80)]
    return plan


def test_transfers_share_an_uplink_and_sources_add_up():
    one, two = (mesh(site("a", (0, 80)), site("b"), site("c", *more)) for more in ((), [(0, 80)]))
    assert layers_s(one, stage("a", 0, 80)) == 0
    assert layers_s(one, stage("b", 10, 20)) == pytest.approx(10)
    assert layers_s(one, stage("b", 10, 20), stage("c", 20, 30)) == pytest.approx(20)
    assert layers_s(two, stage("b", 10, 20)) == pytest.approx(5)


def test_hugging_face_is_a_source_at_its_measured_rate():
    snapshot = mesh(site("a", (0, 5), at_hub=True), site("b", hub_bandwidth=10 * LINE), site("c", hub_bandwidth=None))
    assert layers_s(snapshot, stage("b", 10, 20)) == pytest.approx(1)
    assert time_to_serve(Disks(snapshot, MODEL), [stage("c", 10, 20)]).wait_s == math.inf


def test_sources_do_not_add_up_beyond_a_symmetric_line():
    snapshot = mesh(site("a", (0, 80)), site("b"), site("c", (0, 80)), rate=50 * LINE)
    assert layers_s(snapshot, stage("b", 10, 20)) == pytest.approx(10 / 50)


def test_a_site_adds_nothing_to_a_line_that_hugging_face_fills():
    snapshot = mesh(site("a", (0, 80), at_hub=True), site("b", hub_bandwidth=2 * LINE))
    assert layers_s(snapshot, stage("b", 10, 20)) == pytest.approx(5)


def test_a_line_that_nobody_has_measured_counts_as_its_way_back():
    snapshot = mesh(site("a", (0, 80)), site("b"))
    guessed = replace(snapshot, links=(Link("a", "b", 0.02), snapshot.links[1]))
    assert layers_s(guessed, stage("b", 10, 20)) == pytest.approx(10)


def test_quantised_weights_travel_at_their_stored_size():
    quantised = replace(MODEL, formats=(Format("q4_k", True, 500_000_000, 10**9, 10**9, 0),))
    transfer = Disks(mesh(site("a", (0, 80)), site("b")), quantised).transfer([stage("b", 70, 80)])
    assert transfer.lacking_bytes == {"b": pytest.approx(6e9, rel=0.02)}


def test_the_site_with_the_file_takes_a_stage_although_it_seems_a_little_slower():
    assert "c" in partition(mesh(site("a"), site("b"), site("c", (0, 80), speed=0.9e12)), MODEL).sites


def test_the_site_with_a_small_file_takes_a_stage_before_any_line_is_measured():
    small = ModelSpec("big", 30, 288, 9, 3, 32, 768, 8000, True, "bfloat16", 64)
    sites = site("a", gb=0.06, speed=1e9), site("b", gb=0.06, speed=1e9), site("c", (0, 30), gb=0.06, speed=0.85e9)
    links = tuple(Link(a, b, 0.03) for a, b in permutations("abc", 2))
    assert "c" in partition(Snapshot(sites, links), small).sites


@pytest.mark.parametrize("others", [1, 20])
def test_recovery_takes_the_spare_site_that_has_the_lost_layers(running, others):
    empty = [site(f"c{number}", speed=2e12) for number in range(others)]
    plan = partition(mesh(site("a", (0, 40)), *empty, site("z", (40, 80))), MODEL, previous=running)
    assert [(each.rank0.site, each.end) for each in plan.stages] == [("a", 40), ("z", 80)]


def test_an_unfinished_plan_gives_way_to_a_site_that_has_its_layers(running):
    snapshot = mesh(site("a", (0, 80)), site("b", (40, 42)), site("c", (40, 80)))
    assert partition(snapshot, MODEL, previous=running).sites == ("a", "c")


def test_a_move_of_hours_is_made_for_a_much_faster_site(running):
    snapshot = mesh(site("a", (0, 40)), site("b", (40, 80)), site("c", gb=200, speed=5e12), rate=5 * LINE)
    assert partition(snapshot, MODEL, previous=running).sites == ("c",)


def test_a_change_of_speeds_shifts_a_boundary_and_swaps_no_stages(running):
    snapshot = mesh(site("a", (0, 40), gb=160, speed=0.2e12), site("b", (40, 80), gb=160))
    plan = partition(snapshot, MODEL, {"min_latency": "low"}, previous=running)
    assert list(Disks(snapshot, MODEL).transfer(plan.stages).lacking_bytes) == ["b"]


def test_a_site_gets_no_more_layers_than_its_disk_has_room_for():
    snapshot = mesh(site("a", (0, 80), gb=130), site("b", gb=130, speed=3e12, room_bytes=50 * 10**9))
    plan = partition(snapshot, MODEL)
    assert 40e9 < Disks(snapshot, MODEL).transfer(plan.stages).lacking_bytes["b"] <= 50e9


def test_whatif_counts_the_transfer_also_from_a_site_without_devices(running):
    ring = site("a", (0, 40), gb=75), site("b", (40, 80)), site("c")
    (alone,), (helped,) = (
        aftermath(mesh(*ring, *more), [PlacedJob("job", running, "a")], ["b"]).fates
        for more in ((), [site("hub", (0, 80), gb=0)])
    )
    assert alone.plan is None
    assert "waits for b" in alone.why
    assert format_duration(helped.stall_s) == "9 h"


def test_disks_come_back_from_documents():
    snapshot = mesh(site("a", (0, 40), room_bytes=5, hub_bandwidth=None), site("b"))
    assert Snapshot.from_dict(snapshot.to_dict()) == snapshot
    assert read_cluster(json.loads(json.dumps(cluster_document(snapshot))))[0].sites[0].disk == snapshot.sites[0].disk


@pytest.mark.parametrize(
    ("facts", "scope"),
    [
        (SpareFacts(None, "ab"), SpareScope.MESH),
        (SpareFacts(False, "ab"), SpareScope.NONE),
        (SpareFacts(None, "a"), SpareScope.NONE),
        (SpareFacts(True, "a"), SpareScope.MESH),
        (SpareFacts(None, "ab", is_submitted=False, used_s=30), SpareScope.NONE),
        (SpareFacts(None, "ab", is_submitted=False, used_s=900), SpareScope.MESH),
        (SpareFacts(None, "ab", is_restricted=True), SpareScope.RING),
        (SpareFacts(True, "ab", is_restricted=True), SpareScope.MESH),
        (SpareFacts(True, "ab", is_withheld=True), SpareScope.NONE),
    ],
)
def test_which_jobs_get_spare_copies(facts, scope):
    assert rules.spare_scope(facts)[0] is scope


def test_a_short_queue_starts_no_transfer_of_hours_for_a_replica():
    assert rules.replica_may_fetch(10, queued_s=0)
    assert not rules.replica_may_fetch(7200, queued_s=1.5)
    assert rules.replica_may_fetch(7200, queued_s=300)


@pytest.mark.parametrize(("reload_s", "waits_s"), [(1, 0), (100, 10), (3600, 15)])
def test_survivors_wait_briefly_for_a_lost_site_only_before_a_long_reload(reload_s, waits_s):
    assert rules.patience_s(reload_s) == waits_s


def slowed(healthy, slowdown):
    return replace(healthy, devices=(replace(healthy.devices[0], slowdown=slowdown),))


def test_layers_at_hand_shift_before_a_slow_device_is_left_over_a_home_line(running):
    snapshot = mesh(site("a", (0, 80), gb=145), slowed(site("b", (40, 80)), 5), site("c"))
    first = partition(snapshot, MODEL, previous=running, margin=0.1, streams=1)
    assert first.sites == ("a", "b") and first.stages[0].end == 66  # all that a holds
    assert partition(snapshot, MODEL, previous=first, margin=0.1, streams=1).sites == ("a", "c")


@pytest.mark.parametrize(
    ("asked", "rtt_s", "sites"),
    [({}, 0.001, ("b", "c")), ({}, 0.02, ("a",)), ({"objective": "fewest_sites"}, 0.02, ("b", "c"))],
)
def test_by_default_a_job_on_a_slow_device_takes_more_sites_only_if_they_are_close(asked, rtt_s, sites):
    large, others = site("a", (0, 80), gb=200), (site("b"), site("c"))
    alone = partition(mesh(large, *others), MODEL, asked)
    assert alone.sites == ("a",)
    later = mesh(slowed(large, 5), *others, rate=1e9)
    later = replace(later, links=tuple(replace(link, rtt_s=rtt_s) for link in later.links))
    assert partition(later, MODEL, asked, previous=alone, streams=1).sites == sites


def test_an_idle_device_takes_the_place_of_a_slow_middle_stage():
    a, b, c, d = (site(name, (0, 80), gb=64) for name in "abcd")
    before = partition(mesh(a, b, c), MODEL)
    after = partition(mesh(a, slowed(b, 5), c, d), MODEL, previous=before, streams=3)
    assert (before.ring, after.ring) == (("a", "b", "c"), ("a", "d", "c"))
