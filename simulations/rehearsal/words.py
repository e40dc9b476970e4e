"""Times, faults and placements in the words of a drill's report."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Any, Final

from simulations.rehearsal.observations import ObservedJob
from topology.plan import Plan, Stage
from topology.scenario import Metric, TimedFault

#: The most names in one list.
_LISTED: Final = 4


def clock_time(seconds: float) -> str:
    """A moment of a timeline: "5:03", or "12:00:00"."""
    minutes, rest = divmod(int(seconds), 60)
    return f"{minutes // 60}:{minutes % 60:02}:{rest:02}" if minutes >= 60 else f"{minutes}:{rest:02}"


def span(seconds: float) -> str:
    """A length of time: "80 ms", "4.2 s", "95 s", "6 min 20 s" or "2 h 5 min"."""
    if 0 < seconds < 0.9995:
        return f"{seconds * 1e3:.0f} ms"
    if seconds < 120:
        return f"{seconds:.1f}".removesuffix(".0") + " s"
    if seconds < 7200:
        return "{} min {} s".format(*divmod(round(seconds), 60)).removesuffix(" 0 s")
    return "{} h {} min".format(*divmod(round(seconds / 60), 60)).removesuffix(" 0 min")


def figure(metric: Metric, value: float | None) -> str:
    """The value of a metric with its unit."""
    if value is None:
        return "not measured"
    formats = {Metric.FAILED_REQUESTS: "{:.0f}", Metric.TOKENS_PER_S: "{:.1f}", Metric.COST_PER_HOUR: "{:.2f}"}
    return formats[metric].format(value) if metric in formats else span(value)


def listed(names: Iterable[str]) -> str:
    """Some names: "dub, fra", or "a, b, c, d and 96 more"."""
    ordered = sorted(names)
    more = f" and {len(ordered) - _LISTED} more" if len(ordered) > _LISTED else ""
    return ", ".join(ordered[:_LISTED]) + more


def written(settings: Mapping[str, Any]) -> str:
    """Settings as a scenario file has them: `replicas = 2, survive = "site"`."""
    return ", ".join(f"{key} = {json.dumps(value)}" for key, value in settings.items())


def described(fault: TimedFault) -> str:
    """A fault in a few words: "lose eu-central-1 (fra) for 8 min"."""
    is_named = fault.device or fault.is_link or fault.target == (", ".join(fault.sites) or "all")
    details = [] if is_named or not fault.sites else [listed(fault.sites)]
    if fault.has_new_weights:
        details.append("new weights")
    if fault.constraints is not None:
        details.append(", ".join(f"{key}={value}" for key, value in fault.constraints.items()) or "no constraints")
    if fault.slowdown != 1:
        details.append(f"{fault.slowdown:g} times slower")
    if fault.delay_s:
        details.append(f"{span(fault.delay_s)} more")
    if fault.bandwidth < math.inf:
        details.append(f"{fault.bandwidth * 8 / 1e6:g} Mbit/s")
    if fault.loss:
        details.append(f"{100 * fault.loss:g} % loss")
    lasting = f" for {span(fault.for_s)}" if fault.for_s < math.inf else ""
    return f"{fault.action} {fault.target}" + (f" ({'; '.join(details)})" if details else "") + lasting


def placement(plan: Plan) -> str:
    """Where a plan computes: "fra/gpu0+gpu1 (layers 0-59, tensor-parallel) -> dub/gpu0 (layers 60-79)"."""
    parts = [_ring(plan.stages), *(f"replica {_ring(replica.stages)}" for replica in plan.replicas)]
    for standby in plan.standbys:
        stage = plan.stages[standby.stage]
        parts.append(f"standby {standby.key} (layers {stage.start}-{stage.end - 1})")
    if plan.prefiller is not None:
        parts.append(f"prefiller {plan.prefiller.shard.key} (layers 0-{plan.prefiller.end - 1})")
    return "; ".join(parts)


def serving(job: ObservedJob) -> str:
    """The `placement` of a job that serves, without the replicas and standbys that are not."""
    assert job.plan is not None, "a ring that is ready has a plan"
    standbys = tuple(standby for standby in job.plan.standbys if standby.key in job.ready_standbys)
    parts = [placement(replace(job.plan, replicas=job.ready_replicas, standbys=standbys))]
    if job.relays:
        parts.append(f"relayed by {listed(job.relays)}")
    return "; ".join(parts)


def ring_sites(stages: Sequence[Stage]) -> set[str]:
    """The sites of a ring's shards."""
    return {shard.site for stage in stages for shard in stage.shards}


def _ring(stages: Sequence[Stage]) -> str:
    return " -> ".join(map(_stage, stages))


def _stage(stage: Stage) -> str:
    by_site = groupby(sorted(stage.shards, key=lambda shard: shard.key), lambda shard: shard.site)
    devices = " + ".join(f"{site}/{'+'.join(shard.device for shard in shards)}" for site, shards in by_site)
    return f"{devices} (layers {stage.start}-{stage.end - 1}{', tensor-parallel' if len(stage.shards) > 1 else ''})"


def counted(count: int, noun: str) -> str:
    """A number of things: "1 site", or "3 sites"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"
