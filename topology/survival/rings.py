"""Takes a plan apart into one plan for each ring, and puts rings together again. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from topology.plan import Plan, Replica
from topology.snapshot import Snapshot
from topology.weights.disks import layers_by_site, with_layers

#: Stands for a figure of 0 as a divisor. A plan may come from another site.
_LEAST: Final = 1e-9


def rings_of(plan: Plan) -> list[Plan]:
    """One plan for each ring of a plan. The first keeps the standbys."""
    if not plan.replicas:
        return [plan]
    of_replicas = sum(replica.tokens_per_s for replica in plan.replicas)
    first = at_rate(replace(plan, replicas=()), max(0.0, rate_of(plan) - of_replicas))
    rings, first = [first], first.with_prefiller(None)
    for replica in plan.replicas:
        slower = max(replica.token_ms, _LEAST) / max(first.predicted.token_ms, _LEAST)
        predicted = replace(
            first.predicted,
            token_ms=replica.token_ms,
            tokens_per_s=first.predicted.tokens_per_s / slower,
            first_token_ms=replica.first_token_ms or first.predicted.first_token_ms * slower,
            bottleneck_share=replica.bottleneck_share,
            saturated_tokens_per_s=replica.tokens_per_s,
        )
        rings.append(replace(first, stages=replica.stages, predicted=predicted, share=replica.share, standbys=()))
    return rings


def joined(rings: Sequence[Plan]) -> Plan:
    """The plan of a job with these rings: the inverse of `rings_of`."""
    first, *others = rings
    if not others:
        return first
    replicas = tuple(Replica.of(at_rate(ring, rate_of(ring)), ring.share) for ring in others)
    return at_rate(replace(first, replicas=replicas), sum(map(rate_of, rings)))


def sharing(rings: Sequence[Plan]) -> Plan:
    """The plan of a job with these rings, each with a share of the requests that follows its rate."""
    rates = [max(rate_of(ring), _LEAST) for ring in rings]
    return joined([replace(ring, share=rate / sum(rates)) for ring, rate in zip(rings, rates, strict=True)])


def rate_of(plan: Plan) -> float:
    """The tokens/s of all of a plan's rings over many requests."""
    return plan.predicted.saturated_tokens_per_s or plan.predicted.tokens_per_s


def at_rate(plan: Plan, tokens_per_s: float) -> Plan:
    """The plan with another rate over many requests."""
    return replace(plan, predicted=replace(plan.predicted, saturated_tokens_per_s=tokens_per_s))


def price_of(snapshot: Snapshot, plans: Iterable[Plan]) -> float:
    """The hourly price of the devices and sites that these plans use. A site is paid once."""
    keys = {key for plan in plans for key in plan.memory_bytes}
    prices = []
    for site in snapshot.sites:
        if used := [device for device in site.devices if f"{site.name}/{device.name}" in keys]:
            prices += [site.price_per_hour, *(device.price_per_hour for device in used)]
    return math.fsum(prices)


def with_price(snapshot: Snapshot, plan: Plan) -> Plan:
    """The plan with the price of just those rings and standbys that it has."""
    return replace(plan, predicted=replace(plan.predicted, price_per_hour=price_of(snapshot, [plan])))


def beside(snapshot: Snapshot, plans: Iterable[Plan]) -> Snapshot:
    """A copy of the snapshot with the memory that these plans need subtracted from the free memory."""
    for plan in plans:
        snapshot = snapshot.with_freed({key: -size for key, size in plan.needed_bytes.items()})
    return snapshot


def with_loaded(snapshot: Snapshot, rings: Iterable[Plan]) -> Snapshot:
    """The snapshot in which the sites of these rings, and of their standbys, have their layers on disk."""
    for ring in rings:
        snapshot = with_layers(snapshot, ring.model, layers_by_site(ring))
    return snapshot
