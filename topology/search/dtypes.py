"""Chooses the dtype in which each device holds its weights, if the user allows several.

A device's figures depend on the dtype: a CPU without bfloat16 instructions decodes faster in float32, with twice the
memory. The search itself handles one dtype, and the figures of a device with another one are converted
(`topology.network.nodes.Node.scale`). So each choice of dtypes gives a network, and the best plans of the networks are
compared. If few devices have a real choice, all combinations are tried. Otherwise the planner tries the fastest dtype
everywhere, the most compact everywhere, and then changes one device of the best plan at a time.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from topology.errors import ms
from topology.model import CALLED, DTYPE_BYTES, ModelSpec
from topology.network.network_model import NetworkModel, Node
from topology.search.rings.candidate import Candidate
from topology.slots import device_of

Choice = Mapping[str, str]  # dtypes by `site/device`; the model's own where there is none

#: Up to `LISTED` combinations are all tried. With more, at most `CHANGES` single-device changes are tried.
LISTED: Final = 8
CHANGES: Final = 8
#: The search for one combination gets the work budget divided by this.
SEARCHES: Final = 4
#: Another dtype than the model's must be better at something by more than the noise of calibration.
WORTH: Final = 0.02


def allowed(asked: str | tuple[str, ...] | None, checkpoint: str) -> tuple[str, ...]:
    """The dtypes in which a device may hold weights. The first is also the dtype of messages between devices.

    The first is the checkpoint's dtype if that is allowed, else the widest. "auto" allows the checkpoint's dtype and
    float32, which represents both 16-bit dtypes exactly.
    """
    if asked is None:
        return (checkpoint,)
    if asked == "auto":
        return tuple(dict.fromkeys((checkpoint, "float32")))
    names = (asked,) if isinstance(asked, str) else asked
    return tuple(sorted(names, key=lambda name: (name != checkpoint, -DTYPE_BYTES[name], name)))


@dataclass(frozen=True, slots=True)
class DtypeResult:
    """The result of planning with one choice of dtypes."""

    #: A sort key; lower is better.
    cost: Any
    #: The `site/device` keys of the devices in use.
    used: tuple[str, ...]
    found: Any


def options(
    networks: Mapping[str, NetworkModel], own: str, *, needs_shards: bool = False
) -> dict[str, tuple[str, ...]]:
    """The dtypes worth trying on each device: those that no other dtype beats in every respect. `own` comes first.

    `networks` maps a dtype to the mesh with all devices in that dtype; devices not measured in it are missing there.
    With `needs_shards`, PyTorch stays a choice where none of the better formats can be sharded.
    """
    nodes = {dtype: nodes_of(network) for dtype, network in networks.items()}
    found: dict[str, tuple[str, ...]] = {}
    for key in sorted(set().union(*nodes.values())):
        there = {dtype: by_key[key] for dtype, by_key in nodes.items() if key in by_key}
        kept: list[str] = []
        for dtype in sorted(there, key=lambda name: (name != own, -DTYPE_BYTES.get(name, 0), name)):
            if all(_gains(there[dtype], there[other]) for other in kept):
                kept = [*(other for other in kept if _gains(there[other], there[dtype])), dtype]
        if needs_shards and own in there and all(there[held].format and not there[held].sharding for held in kept):
            kept.insert(0, own)
        found[key] = tuple(kept)
    return found


def choose(
    choices: Mapping[str, tuple[str, ...]],
    networks: Mapping[str, NetworkModel],
    attempt: Callable[[Choice], DtypeResult | None],
) -> DtypeResult | None:
    """Try assignments of a dtype to each device, from `choices`, and return the best result of planning with them.

    `attempt` plans one assignment. Ties go to the first tried. Returns None if no assignment gives a plan.
    """
    fixed = {key: each[0] for key, each in choices.items()}
    free = [key for key, each in choices.items() if len(each) > 1]
    answers: dict[tuple[str, ...], DtypeResult | None] = {}

    def best(many: Iterable[Choice]) -> tuple[Choice, DtypeResult] | None:
        given = []
        for choice in many:
            name = tuple(choice[key] for key in free)
            if name not in answers:
                answers[name] = attempt(choice)
            answer = answers[name]
            if answer is not None:
                given.append((choice, answer))
        return min(given, key=lambda each: each[1].cost, default=None)

    if math.prod(len(choices[key]) for key in free) <= LISTED:
        ways = itertools.product(*(choices[key] for key in free))
        found = best([{**fixed, **dict(zip(free, each, strict=True))} for each in ways])
        return None if found is None else found[1]
    nodes = {dtype: nodes_of(network) for dtype, network in networks.items()}

    def most(figure: Callable[[Node], float]) -> Choice:
        return {**fixed, **{key: max(choices[key], key=lambda d: figure(nodes[d][key])) for key in free}}

    found = best([fixed, most(lambda node: node.speed), most(lambda node: node.usable_bytes)])
    for _ in range(CHANGES if found is not None else 0):
        assert found is not None
        used = [key for key in free if key in found[1].used]
        changed = [{**found[0], key: dtype} for key in used for dtype in choices[key]]
        fresh = [choice for choice in changed if tuple(choice[key] for key in free) not in answers]
        other = best(fresh[:1])
        if other is not None and other[1].cost < found[1].cost:
            found = other
    return None if found is None else found[1]


def reasons(
    chosen: Candidate, choices: Mapping[str, tuple[str, ...]], networks: Mapping[str, NetworkModel], model: ModelSpec
) -> tuple[str, ...]:
    """A sentence for each device of the plan that had a choice of weight format, comparing speed and capacity."""
    nodes = {dtype: nodes_of(network) for dtype, network in networks.items()}
    lines = []
    for node in (node for each in chosen.fits for node in each.nodes):
        key = f"{node.site}/{device_of(node.name)}"
        taken = node.dtype or model.dtype
        others = [dtype for dtype, by_key in nodes.items() if dtype != taken and key in by_key]
        if others and (node.dtype or len(choices[key]) > 1):
            listing = ", ".join(
                f"{_described(nodes[dtype][key], model)} {_way(nodes[dtype][key], dtype)}" for dtype in others
            )
            how = f"computes with {CALLED[node.format.backend]} in" if node.format else "holds its weights in"
            name = node.format.name if node.format else taken
            lines.append(f"{key} {how} {name}, {_described(nodes[taken][key], model)}; it would be {listing}")
    return tuple(lines)


def nodes_of(network: NetworkModel) -> dict[str, Node]:
    """The devices of a network by `site/device`."""
    return {node.key: node for nodes in network.nodes.values() for node in nodes}


def _gains(new: Node, old: Node) -> bool:
    """Whether a device is faster or holds more as `new` than as `old`, by more than the noise of calibration."""
    if old.layer_s is None and new.layer_s and new.format is not None and new.format.own:
        return True  # the overhead of `old` is unknown, as with a shape file's quantised weights in PyTorch
    pairs = [(new.speed, old.speed), (new.flops, old.flops), (new.usable_bytes, old.usable_bytes)]
    pairs += [(old.layer_s or 0.0, new.layer_s or 0.0), (old.row_s, new.row_s)]
    return any(better > other * (1 + WORTH) for better, other in pairs)


def _way(node: Node, dtype: str) -> str:
    """Describe a backend and format: "with llama.cpp in q8_0", "with PyTorch in bfloat16"."""
    return f"with {CALLED[node.format.backend]} in {node.format.name}" if node.format else f"with PyTorch in {dtype}"


def _described(node: Node, model: ModelSpec) -> str:
    took_s = model.read_bytes / node.speed + (node.layer_s or 0.0)
    layer_bytes = node.format.layer_bytes if node.format else model.layer_bytes
    capacity = node.usable_bytes * node.scale // layer_bytes if node.format else node.usable_bytes // layer_bytes
    return f"{ms(took_s)} a layer and room for the weights of {capacity:.0f} layers"
