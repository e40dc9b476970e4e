"""A link counts with the time that a ring's frames take on it, whatever its probes say."""

from dataclasses import replace
from itertools import permutations

import pytest

from mesh.daemon.owner.decision.move_rules import LINK_REMEMBERED_S
from mesh.daemon.owner.planning.links import MetLinks
from mesh.daemon.owner.timing import STEADY_S
from mesh.daemon.serving.pace import MeanPass
from tests.support.topology.meshes import MIB, SMOL, cpu, site
from topology import Link, Snapshot, partition

SITES = tuple(site(name, cpu("cpu", 2048 * MIB, 10e9)) for name in "abc")
MESH = Snapshot(SITES, tuple(Link(*ends, rtt_s=0.002, bandwidth=1e6) for ends in permutations("abc", 2)))
RING = partition(MESH, SMOL, {"stages": 3})
HEALTHY = (0.004, 0.004, 0.001)
SLOW = (0.004, 0.1, 0.001)


def meet(windows, *, plan=RING, snapshot=MESH, rows=1, collectives_s=0.0):
    """Show a ring a window every 2 s, with these times on its links. Returns its links and their changes."""
    links, changes, stages = MetLinks(), [], len(plan.stages)
    for index, links_s in enumerate(windows):
        latest = MeanPass(2 * index, rows, [0.002] * stages, [collectives_s] * stages, links_s)
        links.observe(plan, snapshot, latest, latest.at_s)
        changes += filter(None, [links.change(latest.at_s, STEADY_S)])
    return links, changes


def test_the_blame_stays_on_one_link_when_workers_spread_the_delay_over_all():
    links, changes = meet([SLOW] * 20 + [(0.035,) * 3] * 40)
    assert changes == ["the path from {} to {} has become slower".format(*RING.hops[1])]
    assert links.applied(MESH).link(*RING.hops[0]) == MESH.link(*RING.hops[0])
    assert links.applied(MESH).link(*RING.hops[1]).bandwidth == pytest.approx(SMOL.activation_bytes / 0.1, rel=0.3)


@pytest.mark.parametrize("probed", [{"loss": 0.02}, {"jitter_s": 0.05}], ids=str)
def test_stalls_in_some_windows_count_with_their_mean(probed):
    snapshot = replace(MESH, links=tuple(replace(link, **probed) for link in MESH.links))
    links, _ = meet([SLOW, HEALTHY, HEALTHY] * 15, snapshot=snapshot)
    met = links.applied(snapshot).link(*RING.hops[1])
    assert (met.rtt_s, met.bandwidth) == (pytest.approx(0.2 / 3, rel=0.2), 1e6)


@pytest.mark.parametrize("afterwards", [[], [HEALTHY] * 30], ids=["idle", "healthy"])
def test_a_slow_half_minute_is_no_change(afterwards):
    links, changes = meet([SLOW] * 15 + afterwards)
    assert not changes and not links.change(300, STEADY_S) and links.applied(MESH) is MESH


def test_the_prompts_and_drafts_of_the_job_itself_make_no_link_slow():
    assert not meet([SLOW] * 40, rows=64)[1]


def test_the_link_between_shards_is_judged_by_their_collectives():
    plan = partition(MESH, SMOL, {"stages": 1, "shards": 2})
    assert not meet([()] * 40, plan=plan, collectives_s=0.25)[1]
    links, _ = meet([()] * 40, plan=plan, collectives_s=2 * SMOL.layers * 0.03)
    assert links.applied(MESH).link(*plan.sites).rtt_s == pytest.approx(0.06, rel=0.15)


def test_a_link_that_no_frame_has_met_for_long_gets_another_chance():
    links, _ = meet([SLOW] * 40)
    later_s = 80 + LINK_REMEMBERED_S
    links.observe(RING, MESH, None, later_s)
    assert links.change(later_s, STEADY_S).endswith("no longer counts as slow") and links.applied(MESH) is MESH
