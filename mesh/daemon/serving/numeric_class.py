"""Whether two plans compute bit-identical results. Pure.

Two stages of one numeric class (kind of device, backend, format, sharding) add the same numbers in the same order. Sums
in another order differ in their last bits, which occasionally changes a token.
"""

from __future__ import annotations

from itertools import groupby
from typing import Annotated, NamedTuple

from msgspec import Meta

from topology.plan import Plan, Stage

#: In these formats a recomputed KV cache gives the same tokens, whatever the chunk size of the recomputation.
_STEADY = frozenset({"float32", "float64", "jax float32"})


class _Class(NamedTuple):
    """What determines a layer's exact floating-point results: its weight format, device kinds, and sharding."""

    held: str
    kinds: str
    cuts: tuple[str, ...]


class Numerics(NamedTuple):
    """What determines a plan's exact results: the number of layers and the class of each stage, and the `_codes`."""

    stages: Annotated[list[tuple[Annotated[int, Meta(ge=0, le=1024)], _Class]], Meta(max_length=1024)]
    codes: list[tuple[int, str]]


def numerics(plan: Plan) -> Numerics:
    """Describe a plan for `difference`."""
    return Numerics([(each.end - each.start, _class(each, plan.model.dtype)) for each in plan.stages], _codes(plan))


def difference(former: Numerics, present: Numerics) -> str:
    """Explain why results may differ in their last bits if a request moves between two plans; else empty."""
    before, after = ([kind for layers, kind in each.stages for _ in range(layers)] for each in (former, present))
    changed = [layer for layer in range(min(len(before), len(after))) if before[layer] != after[layer]]
    for _, run in groupby(enumerate(changed), key=lambda pair: pair[1] - pair[0]):
        layers = [layer for _, layer in run]
        one, other = before[layers[0]], after[layers[0]]
        now, then = _named(other, one), _named(one, other)
        return f"layers {layers[0]}-{layers[-1]} are computed in {now} now, and were in {then}"
    if former.codes != present.codes:
        return "hidden states travel in lossy codes between other layers now"
    narrow = sorted({each.held for each in after} - _STEADY)
    return f"caches were computed again in {narrow[0]}, in steps of other sizes" if narrow else ""


def _class(stage: Stage, dtype: str) -> _Class:
    held = "+".join(dict.fromkeys(shard.held or dtype for shard in stage.shards))
    kinds = "+".join(dict.fromkeys(shard.kind for shard in stage.shards))
    cuts = tuple(f"{shard.kv_heads} {shard.columns} {shard.heads} {shard.group_size}" for shard in stage.shards)
    return _Class(held, kinds, cuts)


def _codes(plan: Plan) -> list[tuple[int, str]]:
    """The quantisation of hidden states between stages, by the index of the layer that receives them."""
    return [(stage.end, stage.code) for stage in plan.stages[:-1] if stage.code]


def _named(layer: _Class, other: _Class) -> str:
    where = "" if layer.kinds == other.kinds else f" ({layer.kinds})"
    return f"{layer.held}{where}" if len(layer.cuts) == 1 else f"{layer.held} on {len(layer.cuts)} devices{where}"
