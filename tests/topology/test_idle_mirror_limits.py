"""A mirror that nobody asked for costs no money, no prompt's time and no large download."""

from dataclasses import replace

import pytest

from tests.support.topology.meshes import MIB, cpu, mesh, site
from topology import Constraints, ModelSpec, partition
from topology.recovery.idle_mirrors import idle_mirrors
from topology.snapshot import Held

#: Layers of 64 MiB, and an embedding and an LM head of 384 MiB each.
MODEL = ModelSpec("wide", 12, 1024, 8, 8, 128, 4096, 98304, False, "float32", 8192)
MEMORY = 4096 * MIB


def held(*spans):
    return tuple(Held(MODEL.name, "", *span, (0, MODEL.kv_heads), (0, MODEL.intermediate)) for span in spans)


def mirrored(*, stages=2, has=((0, 12),), device=None, place=None, link=None, positions=3000):
    """The stages that the idle site c would mirror, each if it were the only one without a standby."""
    ring = [site(name, cpu(memory=MEMORY, held=held((0, 12)))) for name in "ab"[:stages]]
    idle = site("c", cpu(**{"memory": MEMORY, "held": held(*has), **(device or {})}), **place or {})
    snapshot = mesh([*ring, idle], {"a-b": 10, "a-c": 10, "b-c": 10} if stages == 2 else {"a-c": 10})
    links = (replace(each, **link or {}) if "c" in (each.source, each.target) else each for each in snapshot.links)
    snapshot = replace(snapshot, links=tuple(links))
    constraints = Constraints.parse({"stages": stages, "context": 4096, "concurrency": 1})
    plan = partition(snapshot.without(["c"]), MODEL, constraints, origin="a")
    assert [stage.end for stage in plan.stages] == [6, 12][-stages:]
    found = []
    while offers := list(idle_mirrors(snapshot, plan, constraints, positions=positions, idle=["c/cpu"], origin="a")):
        (offer,) = offers
        found.append(offer.standby.stage)
        plan = replace(plan, standbys=(*plan.standbys, replace(offer.standby, site=f"other{len(found)}")))
    return sorted(found)


def test_a_free_near_site_with_the_weights_may_mirror_any_stage():
    assert (mirrored(), mirrored(stages=1)) == ([0, 1], [0])


@pytest.mark.parametrize(
    "case",
    [
        {"device": {"price_per_hour": 0.01}},
        {"place": {"price_per_hour": 0.01}},
        {"device": {"memory": 700 * MIB}},
        {"device": {"flops": {"float32": 30e9}}},
        {"device": {"speed": 5e9}},
        {"link": {"rtt_s": 0.2}},
        {"link": {"reachable": False}},
        {"link": {"reachable": False}, "stages": 1},
        {"has": ()},
        {"positions": 100},
    ],
    ids=str,
)
def test_no_mirror_where_it_would_cost_something_or_could_not_keep_up(case):
    assert mirrored(**case) == []


def test_a_narrow_link_carries_only_the_token_ids_of_the_first_stage():
    # A row has 4 KiB, and a stage computes 280 of them in a second.
    assert mirrored(link={"bandwidth": 2e6}) == [0, 1]
    assert mirrored(link={"bandwidth": 1e6}) == [0]


@pytest.mark.parametrize(
    ("has", "stages"),
    [
        ([(0, 3), (9, 12)], [0, 1]),
        ([(0, 1), (9, 12)], [1]),  # five layers are 320 MiB
        ([(1, 12)], [1]),  # one layer, but the embedding too
        ([(0, 11)], [0]),  # or the LM head
    ],
)
def test_a_mirror_downloads_256_mib_at_most(has, stages):
    assert mirrored(has=has) == stages
