"""The room for layers on a device that holds a stage of llama.cpp or JAX alone, and the experts that its host holds."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from topology.cost import whole_stage
from topology.cost.layer_room import LayerRoom, Place
from topology.model import Format, ModelSpec
from topology.network.nodes import Node, Offload
from topology.offload import left_in_host


class WholeMemory(NamedTuple):
    """The fields `fixed_bytes`, `rooms` and `offload` of a `topology.cost.stage.Fit`, in the bytes of its node."""

    fixed_bytes: int
    rooms: tuple[LayerRoom, ...]
    offload: Offload | None = None


def whole_memory(
    model: ModelSpec, form: Format, node: Node, place: Place, *, context: int, requests: int, layers: int
) -> WholeMemory:
    """The memory of a stage with KV caches for `requests` times `context` tokens.

    A GPU that may keep experts in host memory leaves as few there as so many `layers` need, and has no room for layers
    that would need more. If `layers` is 0, it leaves as many as it may.
    """
    first, last, _ = place
    tokens = context * requests
    layer_bytes = whole_stage.memory_by_layer(model, form, context, requests)
    fixed_bytes = whole_stage.fixed_bytes(model, form, first=first, last=last, tokens=tokens)
    fixed_bytes += whole_stage.margin_bytes(model, form, context, requests, is_whole=first and last)
    fixed_bytes += whole_stage.scratch_bytes(model, form, node.kind, tokens, last=last)
    fixed_bytes -= node.host_table_bytes if first else 0
    fixed = math.ceil(fixed_bytes / node.scale)
    room = scaled_room(node, fixed, layer_bytes)
    if (offload := node.offload) is None:
        return WholeMemory(fixed, (room,))
    on_gpu = room._replace(free_bytes=math.floor(offload.own_bytes / node.scale) - fixed)
    if 0 < layers <= on_gpu.capacity(place):
        return WholeMemory(fixed, (on_gpu,))

    fixed_bytes += whole_stage.offload_bytes(form, first=first)
    fixed_bytes += whole_stage.large_chunk_bytes(model, form, offload.prefill_rows, tokens)
    fixed = math.ceil(fixed_bytes / node.scale)
    room = scaled_room(node, fixed, layer_bytes)
    experts = whole_stage.experts_by_layer(form, model.layers)
    rest = [size + math.ceil(node.scale) - routed for size, routed in zip(layer_bytes, experts, strict=True)]
    without_experts = LayerRoom.of(offload.own_bytes - node.real_bytes(fixed), rest)
    count = layers or max(min(room.capacity(place), without_experts.capacity(place)), 1)
    run = place.run(count, model.layers)
    taken = room.taken_bytes(run.start, run.stop)
    _, host_bytes = left_in_host(experts[run], node.real_bytes(fixed + taken) - offload.own_bytes)
    if layers:
        with_host = max(math.floor((offload.own_bytes + host_bytes) / node.scale) - fixed, taken)
        room = room._replace(free_bytes=min(room.free_bytes, with_host))
    mean = offload.cost.times(host_bytes / form.expert_bytes / (run.stop - run.start))
    return WholeMemory(fixed, (room, without_experts), replace(offload, cost=mean))


def scaled_room(node: Node, fixed: int, layer_bytes: tuple[int, ...]) -> LayerRoom:
    """The room of a device of llama.cpp or JAX. `layer_bytes` are real bytes, and `fixed` is in those of the node."""
    return _scaled_layers(layer_bytes, node.scale)._replace(free_bytes=node.usable_bytes - fixed)


@lru_cache(maxsize=1024)
def _scaled_layers(layer_bytes: tuple[int, ...], scale: float) -> LayerRoom:
    return LayerRoom.of(0, [math.ceil(size / scale) for size in layer_bytes])
