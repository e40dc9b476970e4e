"""What holds for every plan under every constraint, on meshes and constraints chosen at random."""

from __future__ import annotations

import fnmatch
import itertools
from dataclasses import replace
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.tiers import examples
from tests.support.topology.meshes import TOY, assert_covers, assert_sound, cpu
from topology import OBJECTIVES, Link, NoFeasiblePlan, Plan, RunningJob, Site, Snapshot, partition
from topology.slots import device_of

KIB = 1024
REGIONS = ("eu-west", "eu-north", "us-east")

devices = st.builds(
    lambda memory, speed, price, vendor, busy: replace(
        cpu(memory=memory, speed=speed, flops={"float32": speed * 20}, price_per_hour=price, load=busy), vendor=vendor
    ),
    st.integers(250 * KIB, 2200 * KIB),
    st.sampled_from([1e6, 2e6, 3.3e6, 1e7]),
    st.sampled_from([0.0, 0.5, 1.0, 3.0]),
    st.sampled_from(["alpha", "beta"]),
    st.sampled_from([0.0, 0.5]),
)


@st.composite
def snapshots(draw: st.DrawFn, most: int = 4) -> Snapshot:
    names = ["ams", "bos", "cpt", "del"][: draw(st.integers(1, most))]
    sites = []
    for name in names:
        held = draw(st.lists(devices, min_size=1, max_size=2))
        named = tuple(replace(device, name=f"cpu{i}") for i, device in enumerate(held))
        region = draw(st.sampled_from(REGIONS))
        sites.append(
            Site(name, region, named, trusted=draw(st.booleans()), price_per_hour=draw(st.sampled_from([0, 1])))
        )
    links = []
    for a, b in itertools.combinations(names, 2):
        rtt_s, bandwidth = draw(st.sampled_from([1e-4, 0.01, 0.13])), draw(st.sampled_from([1e5, 1e8]))
        links += [Link(x, y, rtt_s, bandwidth=bandwidth) for x, y in ((a, b), (b, a))]
    return Snapshot(tuple(sites), tuple(links))


def maybe(**values: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    return st.fixed_dictionaries({}, optional=values)


constraints = maybe(
    objective=st.sampled_from(OBJECTIVES),
    max_token_latency_ms=st.sampled_from([50, 300, 2000]),
    max_first_token_ms=st.sampled_from([500, 9000]),
    min_tokens_per_s=st.sampled_from([1, 5, 20]),
    max_price_per_hour=st.sampled_from([1, 2, 5]),
    max_sites=st.integers(1, 3),
    exclude_regions=st.sampled_from(["us-*", "eu-n*"]),
    trusted_only=st.just(True),
    private=st.just(True),
    trusted_sites=st.just(["ams"]),
    needs=st.sampled_from(["memory-bandwidth", "memory", "low-latency", "low-price"]),
    codes=st.just(["int8"]),
    concurrency=st.sampled_from([1, 3]),
    standbys=st.integers(0, 1),
    replicas=st.sampled_from([1, 2, "auto"]),
)
quick = settings(max_examples=examples(in_ci=12, thorough=30), deadline=None, derandomize=True)


def planned(snapshot: Snapshot, asked: dict[str, Any], **more: Any) -> Plan | NoFeasiblePlan:
    try:
        return partition(snapshot, TOY, asked, origin="ams", **more)
    except NoFeasiblePlan as refusal:
        return refusal


@quick
@given(snapshots(), constraints)
def test_every_plan_keeps_every_constraint(snapshot: Snapshot, asked: dict[str, Any]) -> None:
    plan = planned(snapshot, asked)
    if isinstance(plan, NoFeasiblePlan):
        assert plan.shortfalls
        assert "\n" not in str(plan)
        return
    sites = {site.name: site for site in snapshot.sites}
    held = {f"{s.name}/{d.name}": d for s in snapshot.sites for d in s.devices}
    for key, size in plan.memory_bytes.items():
        assert 0 < size <= held[key].free_bytes
    rings = [plan.stages, *(replica.stages for replica in plan.replicas)]
    for stages in rings:
        assert_covers([(stage.start, stage.end) for stage in stages], TOY.layers)
        assert {stage.code for stage in stages} <= {"", *asked.get("codes", ())}
        if "private" in asked:
            ends = {shard.site for stage in (stages[0], stages[-1]) for shard in stage.shards}
            assert ends == {"ams"}
        if "trusted_sites" in asked:
            ends = {shard.site for stage in (stages[0], stages[-1]) for shard in stage.shards}
            assert ends <= {*asked["trusted_sites"]}
            early = [stage for stage in stages if stage.start < asked.get("trusted_layers", 0)]
            assert {shard.site for stage in early for shard in stage.shards} <= {*asked["trusted_sites"]}
    shards = [shard for stages in rings for stage in stages for shard in stage.shards]
    used = {shard.site for shard in shards} | {standby.site for standby in plan.standbys}
    devices_used = [f"{s.site}/{s.device}" for s in (*shards, *plan.standbys)]
    assert len(devices_used) == len(set(devices_used))
    predicted = plan.predicted
    if "max_token_latency_ms" in asked:
        assert predicted.token_ms <= asked["max_token_latency_ms"] * (1 + 1e-9)
    if "max_first_token_ms" in asked:
        assert predicted.first_token_ms <= asked["max_first_token_ms"] * (1 + 1e-9)
    if "min_tokens_per_s" in asked:
        assert predicted.saturated_tokens_per_s >= asked["min_tokens_per_s"] * (1 - 1e-9)
    price = sum(sites[name].price_per_hour for name in used)
    price += sum(held[key].price_per_hour for key in plan.memory_bytes)
    assert abs(predicted.price_per_hour - price) < 1e-9
    assert price <= asked.get("max_price_per_hour", 1e9) * (1 + 1e-9)
    assert len({shard.site for shard in shards}) <= asked.get("max_sites", 9)
    if "exclude_regions" in asked:
        assert not any(fnmatch.fnmatchcase(sites[name].region, asked["exclude_regions"]) for name in used)
    assert "trusted_only" not in asked or all(sites[name].trusted for name in used)
    assert len(plan.standbys) == asked.get("standbys", 0)
    assert asked.get("replicas", 1) in ("auto", 1 + len(plan.replicas))
    assert abs(plan.share + sum(replica.share for replica in plan.replicas) - 1) < 1e-9
    assert Plan.from_dict(plan.to_dict()) == plan
    if not plan.replicas and all(device_of(s.device) == s.device for s in shards) and asked.get("concurrency", 1) == 1:
        assert_sound(plan, snapshot, reserve=not any("uses the reserve" in line for line in plan.why))


@quick
@given(snapshots(most=2), constraints)
def test_the_front_is_a_front_and_the_bound_is_a_bound(snapshot: Snapshot, asked: dict[str, Any]) -> None:
    plan = planned(snapshot, asked)
    if isinstance(plan, NoFeasiblePlan):
        return
    for a, b in itertools.pairwise(plan.pareto):
        assert a.token_ms < b.token_ms
        assert a.tokens_per_s < b.tokens_per_s
    assert sum(point.chosen for point in plan.pareto) <= 1
    if plan.objective == "latency" and not plan.replicas and not plan.standbys and not asked.get("needs"):
        assert plan.predicted.token_ms <= plan.pareto[0].token_ms * 1.011
    for other in plan.alternatives:
        assert not other.chosen
        assert other.costs


@quick
@given(snapshots(most=2), constraints)
def test_a_relaxation_that_is_offered_works(snapshot: Snapshot, asked: dict[str, Any]) -> None:
    refusal = planned(snapshot, asked)
    if isinstance(refusal, Plan):
        return
    for relaxation in refusal.relaxations:
        assert len(relaxation.changes) in (1, 2)
        again = planned(snapshot, {**asked, **relaxation.constraints})
        assert isinstance(again, Plan), (asked, relaxation)


@quick
@given(snapshots(), constraints, st.randoms(use_true_random=False))
def test_the_order_of_sites_devices_links_and_jobs_does_not_matter(
    snapshot: Snapshot, asked: dict[str, Any], order: Any
) -> None:
    running = [RunningJob(f"job{i}", i, {f"{s.name}/cpu0": 300 * KIB}) for i, s in enumerate(snapshot.sites)]
    used = {key: size for job in running for key, size in job.held_bytes.items()}

    def less(site: Site) -> Site:
        taken = tuple(
            replace(d, free_bytes=max(d.free_bytes - used.get(f"{site.name}/{d.name}", 0), 0)) for d in site.devices
        )
        return replace(site, devices=taken)

    crowded = replace(snapshot, sites=tuple(map(less, snapshot.sites)))
    asked = {**asked, "priority": 3}
    first = planned(crowded, asked, running=running)
    sites, links = list(crowded.sites), list(crowded.links)
    for entries in (sites, links, running):
        order.shuffle(entries)
    mixed = [replace(s, devices=tuple(order.sample(list(s.devices), len(s.devices)))) for s in sites]
    second = planned(Snapshot(tuple(mixed), tuple(links)), asked, running=running)
    if isinstance(first, Plan):
        assert second == first
        assert all(job in {"job0", "job1", "job2"} for job in first.displaces)
    else:
        assert str(second) == str(first)
