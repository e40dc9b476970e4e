"""A recovery keeps its healthy workers, and takes the way that answers soonest."""

from itertools import pairwise

import pytest

from mesh.scenarios import build_scenario
from simulations.peers.oracle.finding import WAIT
from simulations.rehearsal.figures import pauses
from simulations.rehearsal.virtual import simulate

SMALL, LARGE = "llama-3.1-8b:Q8_0", "llama-3.3-70b:Q4_K_M"


def played(devices, fault, *later, duration, model=SMALL, job=None, site=None, links=(), load=None, **constraints):
    """The job's owner and its client are at o, which has no device unless `devices` gives it some."""
    sites = [
        {"name": name, "location": "frankfurt", "devices": own, **(site or {}).get(name, {})}
        for name, own in {"o": [], **devices}.items()
    ]
    job = {"model": model, "owner": "o", "weights_at": [*devices], "constraints": constraints, **(job or {})}
    load = {"from": "o", "requests": "20/min", "prompt_tokens": 20, "answer_tokens": 2, **(load or {})}
    document = {"duration": duration, "sites": sites, "jobs": job, "load": load, "links": list(links)}
    seen = simulate(build_scenario({**document, "faults": [{"at": "3 s", **fault}, *later]}))
    # A job that never moves takes no stopgap, as the manual says. The oracle finds that wait too long.
    waits = [WAIT] if constraints.get("rebalance") is False else []
    assert [each.check for each in seen.violations] == waits and not any(request.error for request in seen.requests)
    return seen


def longest_pause_s(seen):
    return max((pause.seconds for pause in pauses(seen)), default=0.0)


def served_on(seen):
    return list(dict.fromkeys(tuple(job.plan.sites) for job in seen.jobs if job.state == "ready"))


def test_a_group_that_loses_a_gpu_loads_once_and_from_the_page_cache():
    job = {"strategy": "tensor_parallelism"}
    seen = played({"a": ["8 x H100"]}, {"lose": "a/gpu1"}, duration="10 s", model="qwen3-235b:Q8_0", job=job, shards=4)
    assert longest_pause_s(seen) < 75  # the disk alone would take 250 s


def test_a_shorter_context_is_better_than_a_dead_device():
    seen = played({"a": ["L40S"], "b": ["RTX 3060"]}, {"lose": "a/gpu0"}, duration="10 s", context=100_000)
    assert served_on(seen) == [("a",), ("b",)] and longest_pause_s(seen) < 15


@pytest.mark.parametrize("rebalance", [True, False])
@pytest.mark.in_ci(rows=1)
def test_a_shorter_context_answers_while_the_weights_for_the_whole_context_travel(rebalance):
    seen = played(
        {"a": ["H100"], "b": ["RTX 3060"], "c": ["L40S"]},
        {"lose": "a"},
        duration="3 min" if rebalance else "10 s",
        job={"weights_at": ["a", "b"]},
        site={"c": {"line": "1 Gbit/s"}},
        context=100_000,
        rebalance=rebalance,
    )
    assert (served_on(seen)[1], served_on(seen)[-1]) == (("b",) if rebalance else ("c",), ("c",))
    assert seen.jobs[-1].plan.context == 100_000
    assert not rebalance or longest_pause_s(seen) < 15


def test_the_survivor_stays_until_a_site_behind_a_relay_is_back():
    devices, cut = {"o": ["RTX 3060"], "b": ["RTX 3060"], "r": []}, {"from": "o", "to": "b", "reachable": False}
    far = {"b": {"location": "us-east-1"}}
    seen = played(devices, {"stop": "b", "for": "40 s"}, duration="50 s", model="qwen3-14b:Q8_0", site=far, links=[cut])
    assert len(served_on(seen)) == 1


@pytest.mark.parametrize(("rebalance", "sites"), [(True, "abc"), (False, "ac")])
@pytest.mark.in_ci(rows=1)
def test_a_far_slower_ring_answers_while_a_faster_one_lacks_its_weights(rebalance, sites):
    devices = {"a": ["H100"], "b": ["L4"], "c": ["RTX 5090"]}
    seen = played(
        devices,
        {"lose": "a"},
        duration="3 min" if rebalance else "10 s",
        job={"weights_at": ["a", "b"]},
        site={"c": {"line": "1 Gbit/s"}},
        rebalance=rebalance,
    )
    assert served_on(seen) == [(name,) for name in sites]
    assert not rebalance or longest_pause_s(seen) < 15


def test_a_ready_mirror_takes_over_from_a_site_that_stops_although_a_group_would_be_faster():
    devices = {"a": ["4 x H100"], "b": ["4 x H100"]}
    wanted = {"standbys": 1, "mirror": True}
    seen = played(devices, {"stop": "a"}, duration="10 s", model=LARGE, **wanted)
    assert seen.jobs[0].plan.stages[0].is_group
    assert served_on(seen) == [("a",), ("b",)] and longest_pause_s(seen) < 1


def test_a_move_keeps_what_it_has_loaded_when_the_site_leaves_before_its_end():
    devices = {"a": ["H100"], "b": ["2 x RTX 4090"], "c": ["2 x RTX 3090"]}
    seen = played(devices, {"stop": "a"}, duration="50 s", model=LARGE)
    assert served_on(seen) == [("a",), ("b",)] and longest_pause_s(seen) < 33  # the whole load takes 43 s


def test_a_ring_leaves_a_lost_relay_before_its_connections_time_out():
    devices, cut = {"a": ["RTX 3060"], "b": ["RTX 3060"], "r": []}, {"from": "a", "to": "b", "reachable": False}
    far = {"o": {"location": "eu-west-1"}}
    seen = played(devices, {"lose": "r"}, duration="15 s", model="qwen3-14b:Q8_0", site=far, links=[cut])
    assert (seen.jobs[0].relays, seen.jobs[-1].relays) == (("r",), ("o",)) and longest_pause_s(seen) < 10


def test_a_waiting_ring_plans_again_as_soon_as_its_sites_have_another_relay():
    home = {"devices": ["RTX 4090"], "line": {"down": "300 Mbit/s", "up": "40 Mbit/s"}}
    sites = [
        {"name": "anna", "location": "eu-central-1", **home},
        {"name": "ben", "location": "eu-west-3", **home},
        {"name": "vps1", "location": "eu-central-1"},
        {"name": "vps2", "location": "eu-west-1"},
    ]
    document = {
        "duration": "40 s",
        "sites": sites,
        "links": [{"from": "anna", "to": "ben", "reachable": False}],
        "jobs": [{"model": LARGE, "owner": "anna"}],
        "load": [{"requests": "6/min", "prompt_tokens": 500, "answer_tokens": 20}],
        "faults": [{"at": "20 s", "lose": "vps1"}],
    }
    seen = simulate(build_scenario(document))
    assert seen.jobs[-1].relays == ("vps2",) and longest_pause_s(seen) < 8


def test_a_dead_device_does_not_interrupt_the_transfer_to_its_replacement(caplog):
    # The transfer ends within a minute, after which the device would rightly get another try.
    devices, slow = {"a": ["2 x RTX 3090"], "b": ["2 x RTX 3090"]}, {name: {"line": "1.5 Gbit/s"} for name in "ab"}
    job = {"strategy": "tensor_parallelism", "weights_at": ["a"]}
    with caplog.at_level("INFO", "mesh.daemon.owner.rings.runner"):
        seen = played(devices, {"lose": "a/gpu1"}, duration="10 s", job=job, site=slow, shards=2, stages=1)
    assert served_on(seen) == [("a",), ("b",)] and "gives up its load" not in caplog.text


def test_a_group_that_needs_its_dead_gpu_fails_once_and_the_healthy_workers_stay(caplog):
    devices = {"a": ["2 x RTX 4090"], "b": ["RTX 4090"]}
    seen = played(devices, {"lose": "a/gpu0", "for": "50 s"}, duration="55 s", model="gpt-oss-120b", stages=2)
    assert len(served_on(seen)) == 1 and caplog.text.count("failed as a GPU group") == 1


def loads(seen):
    """The sites that have loaded weights after the first fault, for longer than an adoption takes."""
    spans = ((job, following.at_s - job.at_s) for job, following in pairwise(seen.jobs))
    return {site for job, seconds in spans if job.at_s > 3 and seconds > 3 for site in job.loading_at}


def test_a_far_site_gives_its_workers_to_the_successor_of_a_frozen_owner():
    far = {"a": {"location": "ap-southeast-2"}}
    load = {"from": "s"}
    seen = played({"a": ["H100"], "s": []}, {"freeze": "o", "for": "30 s"}, duration="35 s", site=far, load=load)
    assert {job.owner for job in seen.jobs} > {"o"} and not loads(seen) and longest_pause_s(seen) < 10


def test_a_successor_goes_back_to_the_site_whose_replacement_the_former_owner_was_loading():
    devices, lost = {"a": ["H100"], "b": ["2 x RTX 3090"], "s": []}, {"at": "10 s", "lose": "o"}
    seen = played(devices, {"cut": "a", "for": "17 s"}, lost, duration="30 s", model=LARGE, load={"from": "s"})
    assert served_on(seen) == [("a",)] and longest_pause_s(seen) < 25  # the replacement loads for 43 s


def test_a_job_with_a_shortened_context_moves_back_to_the_workers_of_a_site_that_returns():
    devices, fault = {"a": ["L40S"], "b": ["RTX 3060"]}, {"cut": "a", "for": "25 s"}
    seen = played(devices, fault, duration="45 s", context=100_000)
    back_s = next(job.at_s for job in seen.jobs if job.at_s > 28 and job.state == "ready" and "a" in job.plan.sites)
    assert served_on(seen) == [("a",), ("b",)] and back_s < 40


def test_a_device_gets_one_try_after_its_worker_has_died(caplog):
    seen = played({"a": ["2 x RTX 4090"]}, {"lose": "a/gpu0"}, duration="10 s", shards=1, stages=1)
    assert len(served_on(seen)) == 1 and caplog.text.count("continues: gpu0: the device does not answer") == 1


def test_a_successor_waits_for_no_refusal_from_an_owner_that_gossip_has_given_up():
    seen = played({"o": ["L4"], "b": ["L4"], "c": []}, {"lose": "o"}, duration="10 s", sites=["o", "b"])
    assert next(job.at_s for job in seen.jobs if job.owner != "o") < 3 + 4


def test_a_successor_recovers_on_the_spare_copies_although_a_faster_site_could_fetch_the_weights():
    devices, job = {"o": ["RTX 3090"], "b": ["L4"], "c": ["2 x L4"]}, {"weights_at": ["o", "b"]}
    site = {name: {"line": "10 Gbit/s"} for name in devices}
    seen = played(devices, {"lose": "o"}, duration="10 s", job=job, site=site, spare_weights=True)
    assert served_on(seen) == [("o",), ("b",)]


def test_a_burst_that_queues_for_the_kv_caches_is_shared_among_the_rings():
    load = {"from": "o", "streams": 12, "prompt_tokens": 900, "answer_tokens": 20}
    sites = [{"name": name, "location": "frankfurt", "devices": ["L4"]} for name in "oab"]
    job = {"model": SMALL, "owner": "o", "constraints": {"context": 1024, "replicas": 3}}
    seen = simulate(build_scenario({"duration": "8 s", "sites": sites, "jobs": job, "load": load}))
    burst = sorted(request.tokens_s[0] for request in seen.requests[:12])
    assert burst[-1] < 4  # an answer takes 0.9 s, and each ring has four


@pytest.mark.parametrize("spare", [{"replicas": 2}, {"standbys": 1, "mirror": True}], ids=str)
def test_a_frozen_worker_is_given_up_sooner_if_its_requests_can_go_on_elsewhere(spare):
    devices, load = {"a": ["H100"], "b": ["RTX 4090"]}, {"requests": "60/min"}
    seen = played(devices, {"freeze": "a/gpu0", "for": "20 s"}, duration="12 s", load=load, **spare)
    assert 4 < longest_pause_s(seen) < 8  # its own site would end it after 15 s
