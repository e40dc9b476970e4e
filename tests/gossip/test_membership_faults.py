"""Paths that work one way or not at all, sites on bad paths, many sites: who may not be declared dead, and who must."""

from __future__ import annotations

import random
from itertools import permutations

import pytest

from mesh.gossip.config import Timing
from simulations.faults import parse_fault, strike
from simulations.network import VirtualNetwork


def mesh(count: int, seed: int = 1, **paths: object) -> VirtualNetwork:
    net = VirtualNetwork(seed=seed, **{"latency": 0.02, "jitter": 0.1, **paths})
    for number in range(count):
        net.spawn(f"s{number:02}", seeds=["s00"])
    net.run_until(net.agreed, 5.0)
    net.run_for(5.0)
    return net


def deaths(net: VirtualNetwork, *, but: tuple[str, ...] = ()) -> list[tuple[str, str]]:
    """(observer, site) of every death reported by and of others than `but`."""
    return [
        (node.site, event.site)
        for node in net.nodes.values()
        for _, event in node.events
        if event.kind == "dead" and node.site not in but and event.site not in but
    ]


def test_a_one_way_path_is_seen_as_such_from_both_ends_and_nobody_dies():
    net = mesh(4)
    net.cut_one_way("s01", "s02")
    net.run_for(60.0)
    assert not deaths(net)
    assert net.agreed()
    there, back = net.nodes["s01"].core.reach()["s02"], net.nodes["s02"].core.reach()["s01"]
    assert (there.out, there.into) == (False, True)  # it hears s02, which never answers
    assert (back.out, back.into) == (None, False)  # it hears nothing, and cannot know whether it is heard
    assert net.nodes["s00"].core.reach()["s02"].out is True
    net.heal()
    net.run_for(20.0)
    assert net.nodes["s01"].core.reach()["s02"].out is True
    assert net.nodes["s02"].core.reach()["s01"].into is True


def test_a_pair_that_does_not_reach_each_other_lives_on_for_all():
    net = mesh(3)
    net.cut("s01", "s02")
    net.run_for(300.0)
    assert not deaths(net)
    assert net.agreed()
    assert net.nodes["s01"].core.reach()["s02"].broken
    assert not net.nodes["s01"].core.reach()["s00"].broken


def test_a_death_behind_a_broken_path_is_noticed_all_the_same():
    net = mesh(3)
    net.cut("s01", "s02")
    net.run_for(30.0)
    net.crash("s02")
    net.run_until(lambda: net.agreed(gone=["s02"]), 6.0)


def test_a_partial_partition_with_one_bridge_kills_nobody():
    net = mesh(7)
    for one in ("s01", "s02", "s03"):
        for other in ("s04", "s05", "s06"):
            net.cut(one, other)  # only s00 reaches both sides
    net.run_for(120.0)
    assert not deaths(net)


@pytest.mark.parametrize("latency", [0.005, 0.1])
def test_three_sites_with_a_ring_of_one_way_paths_live_and_a_crash_is_still_noticed(latency):
    net = mesh(3, latency=latency)
    for source, target in (("s00", "s01"), ("s01", "s02"), ("s02", "s00")):
        net.cut_one_way(source, target)
    net.run_for(120.0)
    assert not deaths(net)
    net.crash("s02")  # what is left is a path that works one way
    net.run_until(lambda: net.nodes["s00"].states()["s02"] == net.nodes["s01"].states()["s02"] == "dead", 30.0)


def one_way_mesh(steps: tuple[int, ...], latency: float) -> VirtualNetwork:
    """Five sites in a circle, of which each can send only to those that are `steps` further on."""
    net = mesh(5, latency=latency)
    for source, target in permutations(range(5), 2):
        if (target - source) % 5 not in steps:
            net.cut_one_way(f"s{source:02}", f"s{target:02}")
    return net


@pytest.mark.parametrize(("steps", "latency"), [((1,), 0.005), ((1,), 0.1), ((1, 2), 0.02)])
@pytest.mark.in_ci(rows=1)
def test_five_sites_whose_paths_all_work_one_way_live(steps, latency):
    net = one_way_mesh(steps, latency)
    net.run_for(100.0)
    assert not deaths(net)


def test_among_one_way_paths_a_crash_is_noticed_and_kills_no_other():
    net = one_way_mesh((1, 2), 0.02)
    net.run_for(20.0)
    net.crash("s04")
    net.run_until(lambda: len(deaths(net)) == 4, 120.0)
    net.run_for(30.0)
    assert not deaths(net, but=("s04",))


def test_the_helper_that_reached_a_target_is_asked_again():
    net = mesh(12)
    for site in [f"s{number:02}" for number in range(2, 12)]:
        net.cut("s01", site)  # s00 alone reaches s01
    net.run_for(30.0)
    for node in net.nodes.values():
        node.events.clear()
    net.run_for(60.0)
    assert not deaths(net)
    suspicions = [event for node in net.nodes.values() for _, event in node.events if event.kind == "suspect"]
    assert len(suspicions) < 24


@pytest.mark.parametrize("fault", ["loss:1:0.8", "flap-ingress:1:20:20", "slow:1:3", "oneway:4"])
@pytest.mark.in_ci("loss")
def test_healthy_sites_never_die_of_a_bad_one(fault):
    net = mesh(11, 3)
    struck = strike(net, parse_fault(fault), sorted(net.nodes), random.Random(3))
    net.run_for(150.0)
    assert not deaths(net, but=tuple(struck.bad))


@pytest.mark.parametrize("fault", [pytest.param("loss:2:0.8", marks=pytest.mark.long), "flap-ingress:2:10:10"])
def test_healthy_sites_do_not_even_suspect_each_other_because_of_bad_ones(fault):
    # Of the seeds 0 to 39 one (4) has an accusation under loss:2:0.8, refuted before most have heard of it.
    net = mesh(20, 5)
    struck = strike(net, parse_fault(fault), sorted(net.nodes), random.Random(5))
    net.run_for(40.0)
    assert not [
        (node.site, event.site)
        for node in net.nodes.values()
        for _, event in node.events
        if event.kind == "suspect" and node.site not in struck.bad and event.site not in struck.bad
    ]


@pytest.mark.parametrize("fault", ["loss:1:0.8", "slow:1:5", "flap-ingress:1:20:20"])
@pytest.mark.in_ci(rows=1)
def test_a_bad_one_of_three_does_not_part_the_other_two(fault):
    net = mesh(3, 5, loss=0.02)
    struck = strike(net, parse_fault(fault), sorted(net.nodes), random.Random(5))
    net.run_for(300.0)
    assert not deaths(net, but=tuple(struck.bad))
    one, other = [site for site in net.nodes if site not in struck.bad]
    assert net.nodes[one].states()[other] == net.nodes[other].states()[one] == "alive"


@pytest.mark.long
def test_a_bad_site_does_not_go_back_and_forth_for_ever():
    net = mesh(7, 2)
    net.impair("s03", loss=0.8)
    net.run_for(120.0)
    for node in net.nodes.values():
        node.events.clear()
    net.run_for(180.0)
    assert len([1 for node in net.nodes.values() for _, event in node.events if event.kind == "dead"]) <= 3


def test_who_hears_nobody_does_not_declare_the_mesh_dead_for_a_while():
    net = mesh(7)
    net.impair("s03", deaf=True)
    net.run_for(20.0)
    assert not [event for _, event in net.nodes["s03"].events if event.kind == "dead"]


@pytest.mark.long
def test_a_hundred_sites_lose_ten_at_once_and_all_know_within_seconds():
    # Without links: what 100 sites publish about each other is not what this is about.
    net = VirtualNetwork(seed=5, latency=0.03, jitter=0.1, timing=Timing(links_first_s=1e6))
    for number in range(100):
        net.spawn(f"s{number:02}", seeds=["s00", "s01"])
    net.run_for(10.0)
    assert net.agreed()
    gone = [f"s{number:02}" for number in range(10, 20)]
    for site in gone:
        net.crash(site)
    net.run_for(12.0)
    assert net.agreed(gone=gone)
    assert not [pair for pair in deaths(net) if pair[1] not in gone]


@pytest.mark.parametrize("count", [3, pytest.param(7, marks=pytest.mark.long)])
def test_ten_minutes_of_two_percent_loss_kill_nobody(count):
    net = mesh(count, 7, loss=0.02)
    net.run_for(600.0)
    assert not deaths(net)
    assert net.agreed()


def test_the_last_of_five_gives_the_others_up_in_the_end():
    net = mesh(5)
    gone = ["s01", "s02", "s03", "s04"]
    for site in gone:
        net.crash(site)
    net.run_until(lambda: net.agreed(gone=gone), 45.0)
