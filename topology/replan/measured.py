"""Corrects a snapshot's speeds by the times that a model's stages really took, so that its next plan learns from them.

Calibration times synthetic layers on an idle device, and a new peer has only an estimate. A job's own steps show what
this model costs on a healthy device. Only steps of healthy devices come here, and `Device.slowdown` applies on top, so
the two never cancel each other.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from statistics import median
from typing import Final, NamedTuple

from topology.constraints import Constraints
from topology.cost.computing import PREFILL_TOKENS
from topology.cost.stage import Fit, fit
from topology.network.network_model import build_network_model
from topology.plan import Plan, Stage
from topology.search.formats import held_by
from topology.slots import device_of
from topology.snapshot import Device, Snapshot
from topology.typical_request import answer_depth

#: The bounds of a correction. Beyond them a stage's clock or its report is at fault.
MIN_FACTOR, MAX_FACTOR = 0.1, 20.0
#: Devices of one kind whose factors are within this of their median get the median: noise should not move layers.
ALIKE: Final = 1.25
#: Memory that holds any stage. A running ring's own memory does not show as free.
_AMPLE_BYTES: Final = 2**50
#: The collectives of a step besides those of its layers: two at its start, and one for the logits.
_OUTSIDE_LAYERS: Final = 3


class StageStep(NamedTuple):
    """The mean decode step of one request at a stage: its compute seconds, and its rows after the first."""

    seconds: float
    drafts: float = 0.0
    #: The seconds that rank 0 spent in collectives.
    network_s: float = 0.0


class MeasuredRing(NamedTuple):
    """A plan with minimum KV caches, and the mean step of each of its stages."""

    plan: Plan
    steps: Sequence[StageStep]


def corrected(snapshot: Snapshot, measured: MeasuredRing) -> Snapshot:
    """The snapshot with each measured device as fast as its stage was.

    The other devices of a measured kind get the median correction: most of an error is the cost model's, and would
    otherwise make every device look better than those that were tried. But the error of a preliminary speed says
    nothing about a calibrated device. Sites with shards of llama.cpp also get the latency that their all-reduces had.
    """
    own, delays_s = dict[str, float](), dict[str, float]()
    for stage, step, cost in _predictions(snapshot, measured):
        own |= dict.fromkeys((node.key for node in cost.nodes), _factor(measured.plan, stage, step, cost))
        if delay_s := _delay_s(stage, step, cost):
            delays_s |= dict.fromkeys((node.site for node in cost.nodes), delay_s)
    kinds = {f"{site.name}/{d.name}": (d.kind, d.preliminary) for site in snapshot.sites for d in site.devices}
    usual = {kind: median(own[key] for key in own if kinds[key] == kind) for kind in {kinds[key] for key in own}}

    def factor(key: str, kind: str) -> float:
        common = usual.get(kinds[key], usual.get((kind, False), 1.0))
        found = own.get(key, common)
        return common if common / ALIKE <= found <= common * ALIKE else found

    sites = (
        replace(
            site,
            devices=tuple(slower(d, factor(f"{site.name}/{d.name}", d.kind)) for d in site.devices),
            local_rtt_s=site.local_rtt_s + 2 * delays_s.get(site.name, 0.0),
        )
        for site in snapshot.sites
    )
    return replace(snapshot, sites=tuple(sites))


def _predictions(snapshot: Snapshot, measured: MeasuredRing) -> Iterator[tuple[Stage, StageStep, Fit]]:
    """Yield each stage whose devices are still there, with its measured step and its predicted cost."""
    plan = measured.plan
    near = snapshot.without(frozenset(site.name for site in snapshot.sites) - set(plan.sites))
    ample = partial(replace, memory_bytes=_AMPLE_BYTES, free_bytes=_AMPLE_BYTES, slowdown=1.0)
    sites = tuple(replace(site, drained=False, devices=tuple(map(ample, site.devices))) for site in near.sites)
    network = build_network_model(
        replace(near, sites=sites), plan.model, Constraints(), reserve=False, origin=None, dtypes=held_by(plan)
    )
    network = replace(network, answer_depth=answer_depth(plan.typical, plan.model.context))
    nodes = {node.key: node for name in network.sites for node in network.nodes[name]}
    for stage, step in zip(plan.stages, measured.steps, strict=True):
        keys = [device_of(shard.key) for shard in stage.shards]
        if not nodes.keys() >= set(keys):
            continue
        group = tuple(nodes[key] for key in keys)
        cost = fit(
            network,
            plan.model,
            plan.context,
            group,
            "speed",
            first=not stage.start,
            last=stage is plan.stages[-1],
            requests=1,
            running=[(each.kv_heads, each.columns, each.vocabulary) for each in stage.shards],
            runs_as_group=stage.is_group,
        )
        if cost is not None:
            yield stage, step, cost


def _factor(plan: Plan, stage: Stage, step: StageStep, cost: Fit) -> float:
    """A stage's measured compute time over its predicted one."""
    layer_s = cost.layer_s + step.drafts * cost.prefill_layer_s / PREFILL_TOKENS
    if cost.is_group:  # its worker cannot tell sums from computing
        layer_s += _sums_s(step, cost)
    waking_s = cost.nodes[0].waking_s if len(plan.stages) > 1 else 0.0
    predicted_s = (stage.end - stage.start) * layer_s + cost.head_s + waking_s
    return min(max(step.seconds / predicted_s, MIN_FACTOR), MAX_FACTOR)


def _delay_s(stage: Stage, step: StageStep, cost: Fit) -> float:
    """How much longer than predicted each collective among shards of llama.cpp took; 0 for any other stage."""
    if cost.sharding is None or cost.is_group:
        return 0.0
    layers = stage.end - stage.start
    collectives = layers * cost.sharding.all_reduces(len(cost.nodes)) + _OUTSIDE_LAYERS
    return max(step.network_s - layers * _sums_s(step, cost) - cost.head_network_s, 0.0) / collectives


def _sums_s(step: StageStep, cost: Fit) -> float:
    """The predicted seconds of a layer's all-reduces in a step."""
    return cost.layer_network_s + step.drafts * cost.prefill_layer_network_s / PREFILL_TOKENS


def slower(device: Device, factor: float) -> Device:
    """A device that takes `factor` times as long for everything that it computes."""
    decoding = {
        name: replace(
            each,
            layer_s=each.layer_s * factor,
            row_s=each.row_s * factor,
            bandwidth=each.bandwidth / factor,
            flops=each.flops / factor,
            waking_s=each.waking_s * factor,
            launch_s=each.launch_s * factor,
        )
        for name, each in device.decoding.items()
    }
    flops = {name: each / factor for name, each in device.flops.items()}
    if (group := device.group) is not None:
        smaller = tuple((sum_s * factor, bandwidth / factor) for sum_s, bandwidth in group.smaller)
        group = replace(group, sum_s=group.sum_s * factor, bandwidth=group.bandwidth / factor, smaller=smaller)
    bandwidth = device.memory_bandwidth / factor
    return replace(device, flops=flops, memory_bandwidth=bandwidth, decoding=decoding, group=group)
