"""What a mesh of real cores promises, on a virtual network: detection, refutation, healing, restarts, names."""

from __future__ import annotations

import pytest

from mesh.gossip.core import GossipCore
from mesh.gossip.links import read
from simulations.network import VirtualNetwork


def far_apart(source: str, target: str) -> float:
    """One-way latencies of 5 to 75 ms, as between continents."""
    return 0.005 + 0.014 * ((sum(map(ord, source)) + sum(map(ord, target))) % 6)


def mesh(count: int, seed: int, **paths: object) -> VirtualNetwork:
    net = VirtualNetwork(seed=seed, **{"latency": far_apart, "jitter": 0.2, **paths})
    for number in range(count):
        net.spawn(f"s{number:02}", seeds=["s00"])
    net.run_until(net.agreed, 5.0)
    return net


def false_alarms(net: VirtualNetwork, *, but: tuple[str, ...] = ()) -> list[tuple[str, float, str, str]]:
    return [
        (node.site, time_s, event.kind, event.site)
        for node in net.nodes.values()
        for time_s, event in node.events
        if event.kind == "dead" and event.site not in but
    ]


@pytest.mark.parametrize("count", [2, 3, 11])
def test_peers_that_know_one_seed_find_each_other_within_a_second(count):
    for seed in range(5):
        net = VirtualNetwork(seed=seed, latency=0.04)
        for number in range(count):
            net.spawn(f"s{number:02}", seeds=["s00"])
        assert net.run_until(net.agreed, 5.0) < 1.0


def test_peers_find_each_other_when_the_seed_starts_late():
    net = VirtualNetwork(seed=1, latency=0.04)
    net.spawn("b", seeds=["a"])
    net.spawn("c", seeds=["a"])
    net.run_for(5.0)
    net.spawn("a")
    assert net.run_until(net.agreed, 10.0) < 3.0


def test_a_chain_of_seeds_is_enough():
    net = VirtualNetwork(seed=1, latency=0.02)
    for site, seed in [("a", []), ("b", ["a"]), ("c", ["b"]), ("d", ["c"])]:
        net.spawn(site, seeds=seed)
    assert net.run_until(net.agreed, 5.0) < 2.0


def test_a_peer_may_be_its_own_seed():
    net = VirtualNetwork(seed=1)
    for site in ("a", "b"):
        net.spawn(site, seeds=["a", "b"])
    net.run_until(net.agreed, 2.0)


@pytest.mark.parametrize(("count", "usual_s", "worst_s"), [(2, 3.0, 4.5), (3, 3.0, 6.0), (11, 3.0, 6.0)])
@pytest.mark.in_ci(rows=2)
def test_a_dead_site_is_declared_dead_by_everybody_in_time(count, usual_s, worst_s):
    times = []
    for seed in range(8):
        net = mesh(count, seed)
        net.run_for(5.0 + 0.31 * seed)
        net.crash("s01")
        times.append(net.run_until(lambda net=net: net.agreed(gone=["s01"]), worst_s))
        assert not false_alarms(net, but=("s01",))
    assert sorted(times)[len(times) // 2] < usual_s


def test_two_of_three_dying_at_once_are_both_noticed_by_the_third():
    for seed in range(5):
        net = mesh(3, seed)
        net.run_for(5.0)
        net.crash("s01")
        net.crash("s02")
        net.run_until(lambda net=net: net.agreed(gone=["s01", "s02"]), 8.0)


@pytest.mark.parametrize("loss", [0.05, 0.2])
@pytest.mark.in_ci("0.2")
def test_lost_datagrams_do_not_kill_anybody(loss):
    for seed in range(4):
        net = mesh(5, seed, loss=0.0)
        net.loss = loss
        net.run_for(120.0)
        assert not false_alarms(net)


def test_a_cut_between_two_sites_is_bridged_by_a_helper():
    net = mesh(3, 1)
    net.run_for(3.0)
    net.cut("s01", "s02")
    net.run_for(60.0)
    assert not false_alarms(net)
    assert net.agreed()


def test_a_site_that_stalls_for_a_moment_refutes_and_stays():
    for seed in range(5):
        net = mesh(3, seed)
        net.run_for(5.0)
        net.pause("s01", 1.2)
        net.run_for(10.0)
        assert net.agreed()
        assert not false_alarms(net)


def test_a_process_that_slept_does_not_bury_the_others_when_it_wakes():
    for seed in range(5):
        net = mesh(3, seed)
        net.run_for(5.0)
        net.pause("s01", 30.0)
        net.run_for(60.0)
        assert net.agreed()
        assert not [event for _, event in net.nodes["s01"].events if event.kind == "dead"]


@pytest.mark.parametrize("lasts_s", [2.0, 30.0, 900.0])
@pytest.mark.in_ci("2.0", "30.0")
def test_a_partition_heals_by_itself(lasts_s):
    for seed in range(3):
        net = mesh(5, seed)
        net.partition(["s00", "s01", "s02"], ["s03", "s04"])
        net.run_for(lasts_s)
        net.heal()
        assert net.run_until(net.agreed, 30.0) < 25.0


def test_a_partition_heals_through_the_seeds_when_both_sides_have_forgotten_each_other():
    net = mesh(3, 1)
    net.partition(["s00"], ["s01", "s02"])
    net.run_for(3700.0)
    assert len(net.nodes["s01"].core.members()) == 2
    net.heal()
    assert net.run_until(net.agreed, 60.0) < 30.0


def test_a_leaving_site_is_gone_at_once_and_nobody_calls_it_dead():
    net = mesh(5, 1)
    net.run_for(3.0)
    start_s = net.clock()
    net.leave("s03")
    assert net.clock() - start_s < 0.5
    assert net.agreed(gone=["s03"])
    net.run_for(30.0)
    assert all(node.when("left", "s03") and not node.when("dead", "s03") for node in net.nodes.values())


def test_a_site_whose_key_is_revoked_is_dead_at_once_to_who_knows_of_it_and_to_nobody_else():
    net = mesh(5, 1)
    knows = net.nodes["s01"]
    knows.core.drop_revoked("s03", net.clock())
    states = {member.site: member.state for member in knows.core.members()}
    assert states.pop("s03") == "dead" and set(states.values()) == {"alive"}
    assert [event.kind for event in knows.core.events()][-1:] == ["dead"]
    net.run_for(0.5)
    assert false_alarms(net, but=("s03",)) == []


def test_a_dead_site_is_forgotten_at_once_for_the_asking_and_still_comes_back():
    net = mesh(3, seed=4)
    asked = net.nodes["s00"].core
    assert not asked.forget("s02")  # it lives
    net.crash("s02")
    net.run_for(30.0)
    assert asked.forget("s02") and not asked.forget("s02")
    net.run_for(60.0)  # the other one still tells of its death
    assert [member.site for member in asked.members()] == ["s00", "s01"]
    net.spawn("s02", seeds=["s00"])
    net.run_until(net.agreed, 10.0)


def test_left_and_dead_sites_are_forgotten_after_a_bounded_time():
    net = mesh(3, 1)
    net.publish("s01", "load", {"free": 1})
    net.run_for(3.0)
    net.leave("s01")
    net.crash("s02")
    net.run_for(70.0)
    assert set(net.nodes["s00"].states()) == {"s00", "s02"}
    assert net.nodes["s00"].core.entry("s01", "load") is None
    net.run_for(3600.0)
    assert set(net.nodes["s00"].states()) == {"s00"}


@pytest.mark.parametrize("after_s", [0.0, 0.3, 10.0])
@pytest.mark.parametrize("incarnation", [0, 1])
def test_a_restarted_peer_takes_its_name_back_even_with_a_lost_counter(after_s, incarnation):
    for seed in range(3):
        net = mesh(3, seed)
        net.publish("s01", "load", {"start": 1})
        net.run_for(3.0)
        net.crash("s01")
        net.run_for(after_s)
        net.spawn("s01", seeds=["s00"], incarnation=incarnation)
        net.publish("s01", "load", {"start": 2})
        net.run_until(lambda net=net: net.agreed() and net.same_entries("load"), 6.0)
        assert net.nodes["s02"].core.entry("s01", "load") == {"start": 2}


def test_a_restart_shows_as_an_event_even_where_nobody_missed_the_peer():
    net = mesh(3, 1)
    net.publish("s01", "load", {"start": 1})
    net.run_for(3.0)
    net.crash("s01")
    net.spawn("s01", seeds=["s00"])
    net.publish("s01", "load", {"start": 2})
    net.run_for(2.0)
    assert net.nodes["s00"].when("restarted", "s01")
    assert net.nodes["s02"].when("restarted", "s01")


@pytest.mark.parametrize("incarnation", [0, 1])
def test_a_peer_that_moved_to_another_address_is_found_there(incarnation):
    net = mesh(3, 1)
    net.run_for(3.0)
    net.crash("s01")
    net.spawn("s01", seeds=["s00"], address="elsewhere:9", incarnation=incarnation)
    net.run_until(net.agreed, 8.0)
    addresses = {member.site: member.address for member in net.nodes["s02"].core.members()}
    assert addresses["s01"] == "elsewhere:9"


def test_a_second_peer_of_the_same_name_is_told_so_and_falls_silent():
    for seed in range(5):
        net = mesh(3, seed)
        net.run_for(12.0)
        first = net.nodes["s01"]
        second = net.spawn("s01", seeds=["s00"], address="elsewhere:9")
        net.run_for(5.0)
        assert second.core.taken_by == first.address
        assert second.when("conflict", "s01")
        assert first.core.taken_by is None
        net.nodes["s01"] = first
        net.run_for(20.0)
        assert net.agreed()


def test_a_lone_peer_tells_a_newcomer_of_its_own_name():
    net = VirtualNetwork(seed=1)
    first = net.spawn("a")
    net.run_for(20.0)
    second = net.spawn("a", seeds=[first.address], address="elsewhere:9")
    net.run_for(2.0)
    assert second.core.taken_by == first.address
    assert first.core.taken_by is None
    assert net.datagrams < 20


def test_round_trips_are_measured_and_published_as_links():
    net = VirtualNetwork(seed=1, latency=lambda a, b: 0.05 if {a, b} == {"a", "b"} else 0.01)
    for site in "abc":
        net.spawn(site, seeds=["a"])
    net.run_for(3.0)
    core: GossipCore = net.nodes["c"].core
    assert core.rtts()["a"].min_s == pytest.approx(0.02, rel=0.01)
    assert core.rtts()["a"].samples >= 4
    assert read(core.entries("links")["a"])["b"].min_s == pytest.approx(0.1, rel=0.01)
    assert set(core.entries("links")) == {"a", "b", "c"}


def test_an_idle_mesh_of_three_says_little():
    net = mesh(3, 1, jitter=0.0)
    net.run_for(10.0)
    before, before_bytes = net.datagrams, net.bytes
    net.run_for(60.0)
    assert (net.datagrams - before) / 60 / 3 < 5
    assert (net.bytes - before_bytes) / 60 / 3 < 300


def test_two_established_peers_of_one_name_do_not_flood_the_mesh():
    net = VirtualNetwork(seed=1, latency=0.02)
    for site in "abcd":
        net.spawn(site, seeds=["a"])
    net.run_for(2.0)
    net.partition(["a", "b", "x"], ["c", "d", "y"])
    first = net.spawn("x", seeds=["a"])
    net.run_for(15.0)
    # The virtual network tells nodes apart by name, the mesh under test must not: "y" runs a core that calls itself x.
    second = net.spawn("x", seeds=["c"], address="elsewhere:9")
    second.site, net.nodes = "y", {**net.nodes, "x": first, "y": second}
    net.run_for(15.0)
    net.heal()
    net.run_for(10.0)
    before = net.datagrams
    net.run_for(30.0)
    assert (net.datagrams - before) / 30 / 6 < 30  # 8 in peace; the strangers are probed through helpers
    assert net.nodes["a"].states() == dict.fromkeys("abcdx", "alive")
    assert net.nodes["c"].states() == dict.fromkeys("abcdx", "alive")


def rest(net: VirtualNetwork, is_resting: bool, *sites: str) -> None:
    for node in (net.nodes[site] for site in sites or net.nodes):
        node.core.rest(is_resting, net.clock.now_s)
        net.settle(node)


def test_a_resting_peer_of_three_sends_a_datagram_every_six_seconds_at_most():
    net = mesh(3, 0, jitter=0.8)
    net.run_for(30)
    rest(net, True)
    before = {site: node.core.counters["sent"] for site, node in net.nodes.items()}
    net.run_for(3600)
    assert all(node.core.counters["sent"] - before[site] < 600 for site, node in net.nodes.items())
    assert not false_alarms(net)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(("woken", "within_s"), [(["s00", "s01"], 4.0), (["s00"], 4.5), (["s02"], 55.0)])
def test_a_loss_is_noticed_at_rest_and_quickly_once_a_peer_wakes(woken, within_s, seed):
    net = mesh(3, seed)
    rest(net, True)
    net.run_for(100)
    rest(net, False, *woken)
    net.crash("s02")
    assert net.run_until(lambda: net.agreed(gone=["s02"]), 60) < within_s
