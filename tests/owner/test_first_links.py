"""A job's first plan has the near links measured that decide it, and no others."""

from dataclasses import replace
from types import SimpleNamespace

import trio

from mesh.daemon.owner.planning.first_links import deciding_links, measure, with_near_links_at_best
from mesh.errors import RequestError
from mesh.scenarios.models import find_model
from topology import Link, partition
from topology.files.cluster import read_cluster

MODEL = find_model("llama-3.1-8b:Q4_K_M")
BOTH_WAYS = {("a", "b"), ("b", "a")}


def new_mesh(rtt_s):
    """Two machines whose link only gossip has timed, and a far one."""
    snapshot = read_cluster({"sites": [{"name": name, "devices": ["CPU 32 GB"]} for name in "abc"]})[0]
    links = (Link(x, y, 0.05 if "c" in (x, y) else rtt_s) for x in "abc" for y in "abc" if x != y)
    return replace(snapshot, links=tuple(links))


def deciding(snapshot, asked):
    plan, at_best = (partition(each, MODEL, asked) for each in (snapshot, with_near_links_at_best(snapshot)))
    return deciding_links(plan, at_best, snapshot)


def test_a_near_link_is_measured_if_it_may_turn_out_short_enough_for_shards():
    assert deciding(new_mesh(3e-3), {"min_latency": "low"}) == deciding(new_mesh(3e-3), {}) == BOTH_WAYS


def test_no_link_is_measured_that_is_far_or_decides_nothing():
    far = new_mesh(8e-3)
    assert with_near_links_at_best(far) is far
    assert not deciding(new_mesh(3e-3), {"objective": "fewest_sites"})
    assert not deciding(new_mesh(3e-3), {"min_latency": "low", "exclude_sites": ["b"]})


async def test_a_job_does_not_wait_for_a_site_that_refuses_probes(autojump_clock):
    async def refuse(target, backends):
        raise RequestError("probes = false")

    view = SimpleNamespace(snapshot=lambda: new_mesh(3e-3), peer=lambda site: SimpleNamespace(measure=refuse))
    assert not await measure(BOTH_WAYS, view)
    assert trio.current_time() == 0
