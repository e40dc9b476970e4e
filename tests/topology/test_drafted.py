"""A model that drafts: what plans expect of it, and that it makes far sites worth more."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations

import pytest

from tests.support.topology.meshes import MIB, SMOL, cpu, mesh, site
from topology import partition
from topology.model import Drafting, ModelSpec
from topology.snapshot import Held

DRAFTING = Drafting("smol.q4", 98 * MIB, 30, 0.9)
#: A slow device that holds the model, and two quick ones far apart that hold half of it each.
SNAPSHOT = mesh(
    [
        site("slow", cpu("cpu", 2**30, 6e9)),
        *(site(name, cpu("cpu", 560 * MIB, 60e9, flops={"float32": 6e11})) for name in ("x", "y")),
    ],
    {"slow-x": 300, "slow-y": 300, "x-y": 90},
)


def test_drafts_make_a_split_faster_that_is_slower_a_turn() -> None:
    plain = partition(SNAPSHOT, SMOL, {"objective": "latency"})
    assert plain.ring == ("slow",) and plain.predicted.tokens_per_turn == 1.0
    drafted = partition(SNAPSHOT, replace(SMOL, drafting=DRAFTING, beside_bytes=MIB), {"objective": "latency"})
    assert set(drafted.ring) == {"x", "y"}
    assert drafted.predicted.token_ms > plain.predicted.token_ms
    assert drafted.predicted.drafted_tokens_per_s > 2 * plain.predicted.tokens_per_s
    (line,) = [line for line in drafted.why if "smol.q4 drafts" in line]
    assert "90% of its draft tokens accepted; the whole model at slow/cpu would give" in line


@pytest.mark.parametrize("chance", [0.0, 0.9])
def test_what_is_expected_follows_how_many_guesses_were_right(chance) -> None:
    plan = partition(SNAPSHOT, replace(SMOL, drafting=replace(DRAFTING, chance=chance)), {"sites": ["x", "y"]})
    assert (plan.predicted.tokens_per_turn > 3) == (chance > 0)
    assert plan.predicted.drafted_tokens_per_s >= plan.predicted.tokens_per_s
    assert ModelSpec.from_dict(plan.model.to_dict()) == plan.model


@pytest.mark.parametrize("origin", ["x", "y"])
def test_of_equal_devices_the_submitting_sites_drafts_even_if_it_then_holds_fewer_layers(origin) -> None:
    whole = (Held(SMOL.name, "", 0, SMOL.layers, (0, SMOL.kv_heads), (0, SMOL.intermediate)),)
    sites = [site(name, cpu("cpu", 600 * MIB, 60e9, held=whole if name == origin else ())) for name in "xy"]
    model = replace(SMOL, drafting=DRAFTING, beside_bytes=98 * MIB)
    assert partition(mesh(sites, {"x-y": 90}), model, origin=origin).ring[0] == origin


def test_a_much_faster_device_drafts_wherever_the_job_was_submitted() -> None:
    fast = {"flops": {"float32": 6e12}}
    sites = [site("x", cpu("cpu", 600 * MIB, 5e9, **fast)), site("y", cpu("cpu", 600 * MIB, 100e9, **fast))]
    model = replace(SMOL, drafting=DRAFTING, beside_bytes=98 * MIB)
    assert partition(mesh(sites, {"x-y": 90}), model, origin="x").ring == ("y", "x")


def test_with_drafts_a_slightly_faster_device_does_not_take_nearly_all_layers() -> None:
    sites = [site(name, cpu("cpu", 2**31, speed)) for name, speed in (("x", 12e9), ("y", 10e9), ("z", 10e9))]
    snapshot = mesh(sites, {"x-y": 80, "x-z": 80, "y-z": 80})

    def most(model: ModelSpec) -> int:
        plan = partition(snapshot, model, {"stages": 3, "objective": "fewest_sites"}, origin="x")
        return max(stage.end - stage.start for stage in plan.stages)

    assert most(SMOL) > 15 >= most(replace(SMOL, drafting=replace(DRAFTING, weight_bytes=20 * MIB)))


@pytest.mark.parametrize("count", [2, 3])
def test_equal_machines_nearby_become_no_stages_for_the_sake_of_drafts(count):
    plain = ModelSpec("smol", 24, 2048, 32, 32, 64, 8192, 49152, True, "float16", 512)
    model = replace(plain, drafting=Drafting("small", 200 << 20, 30, 0.6), beside_bytes=300 << 20)
    names = "xyz"[:count]
    rtts_ms = {f"{one}-{other}": 2 for one, other in combinations(names, 2)}
    snapshot = mesh([site(name, cpu("cpu", 2**33, 40e9)) for name in names], rtts_ms, bandwidth=125e6)
    assert partition(snapshot, model, {"min_latency": "low"}, strategy="pipeline", origin="x").ring == ("x",)
