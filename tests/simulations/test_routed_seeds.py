"""The control plane holds its invariants where most sites can only dial out."""

import pytest

from simulations.seeds.faults import Fault
from simulations.seeds.run import ScenarioSource, run_one
from simulations.seeds.toy import Scenario


def test_a_job_on_two_relayed_sites_outlives_each_of_two_relays():
    faults = (Fault("kill", 10, 4, ("hub1",)), Fault("kill", 22, 4, ("hub2",)))
    memory_gib = {"a": 8.0, "b": 8.0, "hub1": 0.1, "hub2": 0.1}
    simulation = Scenario(
        1, memory_gib, faults, users=1, faulty_s=30.0, routers={"a": "home", "b": "symmetric"}
    ).simulation()
    outcome = simulation.run()
    assert not outcome.wrongs
    assert outcome.figures["tokens"] and simulation.network.lost_relays("a", "b")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_seeds_with_three_of_four_sites_behind_routers_hold(seed):
    outcome = run_one(ScenarioSource(sites=4, faulty_s=40, routers=3, is_toy=True), seed).outcome
    assert not outcome.wrongs
    assert outcome.figures["tokens"]


def test_a_relayed_pair_takes_as_long_as_its_two_links_and_has_no_path_without_its_relay():
    routers = {"a": "home", "b": "symmetric", "c": "home"}
    simulation = Scenario(0, dict.fromkeys(("hub", *routers), 8.0), routers=routers).simulation()
    network = simulation.network
    network.servers["hub:7700"] = object()
    assert network.path("a", "b").delay_s == pytest.approx(sum(network.path(site, "hub").delay_s for site in "ab"))
    del network.servers["hub:7700"]
    assert (network.reaches("a", "b"), network.lost_relays("a", "b")) == (False, 1)
    assert (network.reaches("a", "c"), network.lost_relays("a", "c")) == (True, 0)
