"""The usable devices of a site, with their memory and speed.

The figures in a snapshot come from other peers, so each is checked against bounds.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final

from topology.constraints import Constraints
from topology.errors import TopologyError
from topology.model import CALIBRATED, DTYPE_BYTES, GGML, Format, ModelSpec, Sharding, in_float32
from topology.network.eligible import allowed_device
from topology.offload import OffloadCost
from topology.slots import device_of
from topology.snapshot import MAX_PRICE, Decoding, Device, GpuGroup, Site

#: Bounds of plausible figures: 1 EB of memory, 1 PB/s, 1 ZFLOP/s.
MAX_MEMORY_BYTES: Final = 2**60
MAX_MEMORY_BANDWIDTH: Final = 1e15
MAX_FLOPS: Final = 1e21
#: A device busier than this is not used.
MAX_LOAD: Final = 0.99
#: A device that is slowed down by more than this factor against its calibration is not used.
MAX_SLOWDOWN: Final = 100.0
#: The most seconds of overhead of a layer, or of a row of a matrix, on a usable device.
MAX_LAYER_S: Final = 1.0
#: The most by which devices of a site slow one another down.
MAX_TOGETHER: Final = 8.0
#: The prefill speed of llama.cpp's older formats on a CPU, as a share of q4_k's. From `python -m mesh.devices.ggml` on
#: one core of a Xeon, where q4_0, q3_k, q5_k, q6_k, iq2_xs and iq4_xs had 0.85 to 1.05.
_CPU_PREFILL_SHARES: Final = {"q4_1": 0.4, "q5_0": 0.5, "q5_1": 0.35}
#: The slowdown of a weight that is unpacked for each matmul, against a dequantised one. Estimated from memory traffic:
#: about 10 bytes per weight against 2.
UNPACKING_COST: Final = 5.0
#: The int4 kernel is tuned for few rows. In prefill it is assumed to be this many times slower than a dense matmul.
_INT4_PREFILL_COST: Final = 4.0
_INT4_KINDS: Final = ("cuda", "rocm", "mps")
#: Kinds of device whose layers are calibrated as captured graphs, and `Decoding.launch_s` where it was not measured:
#: the host's time for a tiny fused Qwen3 layer, on one core of an AMD EPYC.
GRAPH_KINDS, LAUNCH_S = ("cuda", "rocm"), 470e-6
#: The seconds that a layer takes longer in a shard of llama.cpp on an accelerator, whose graph stops at each all-reduce
#: to copy the rows to the host and back. Assumed for a device that has not measured `Decoding.launch_s`.
GRAPH_SPLITS_S: Final = 150e-6


@dataclass(frozen=True, slots=True)
class Offload:
    """How a GPU keeps mixture-of-experts weights in host memory (`topology.search.host_experts`)."""

    #: The name of the site's CPU device that lends the memory.
    host: str
    #: The real bytes of the GPU's own memory. The rest of the node's memory is the host's.
    own_bytes: int
    #: What a layer takes longer if its experts lie there. In a `topology.cost.stage.Fit`, the stage's mean layer.
    cost: OffloadCost
    #: See `topology.plan.Shard`.
    prefill_rows: int
    offload_rows: int


@dataclass(frozen=True, slots=True)
class Node:
    """A usable device, as the cost model sees it for one model.

    If the device holds weights in another format than the model's dtype, its figures are converted to bytes of the
    model's dtype: one such byte takes `scale` real bytes.
    """

    site: str
    name: str
    #: Weight bytes/s while decoding.
    speed: float
    #: FLOP/s.
    flops: float
    #: The memory that a plan may use. With a `format` this is an upper bound, and `topology.cost.whole_stage` counts a
    #: stage exactly.
    usable_bytes: int
    price_per_hour: float = 0.0
    #: Fixed seconds per layer, on top of reading its weights; None if not measured.
    layer_s: float | None = None
    #: Seconds per row of the LM head.
    row_s: float = 0.0
    #: The slowdown while another device of the site computes.
    together: float = 1.0
    #: Extra seconds per token if the device was idle while it waited for the token.
    waking_s: float = 0.0
    #: The weight format; empty for the model's own dtype.
    dtype: str = ""
    scale: float = 1.0
    #: Added after scaling, for buffers that are float32 in every dtype.
    extra_bytes: int = 0
    #: Set if llama.cpp or JAX holds the weights.
    format: Format | None = None
    kind: str = ""
    #: Fixed seconds per layer in a tensor-parallel group, which runs without captured graphs.
    launch_s: float = 0.0
    #: See `topology.snapshot.Device.shared_memory`.
    shared_memory: bool = False
    offload: Offload | None = None
    #: See `topology.snapshot.Device.whole_models`.
    whole_models: bool = False
    #: See `topology.snapshot.Device.group`. None also if llama.cpp cannot split the model so.
    group: GpuGroup | None = None
    #: See `topology.snapshot.Site.hardware`.
    hardware: str = ""
    #: The device's real free bytes, and those of them that are its reserve. Larger KV caches depend on them.
    free_bytes: int = field(default=0, compare=False)
    reserve_bytes: int = field(default=0, compare=False)
    _hash: int = field(init=False, repr=False, compare=False, default=0)

    def __post_init__(self) -> None:
        object.__setattr__(self, "_hash", hash((self.site, self.name)))

    def __hash__(self) -> int:
        """Hashes the names only, which are unique in a network: groups are looked up very often."""
        return self._hash

    @property
    def key(self) -> str:
        """The device's identifier, `site/device`, in the same form as `topology.plan.Shard.key`."""
        return f"{self.site}/{self.name}"

    @property
    def processor(self) -> tuple[str, str]:
        """What computes for this node. The halves of a device share it, and so do sites on the same hardware."""
        return self.hardware or self.site, device_of(self.name)

    @property
    def sharding(self) -> Sharding | None:
        """How llama.cpp splits a stage that this device shares with others; None if it takes no such shard."""
        return self.format.sharding if self.format and not self.whole_models and self.offload is None else None

    @property
    def host_table_bytes(self) -> int:
        """The bytes of a first stage's embeddings that take none of this device's memory, because its host has them."""
        has_own_memory = self.kind not in ("", "cpu") and not self.shared_memory
        return self.format.host_table_bytes if self.format is not None and has_own_memory else 0

    def real_bytes(self, counted: int) -> int:
        """Convert a size that was `counted` in the model's dtype to real bytes on this device."""
        return counted if self.scale == 1 else math.ceil(counted * self.scale) + self.extra_bytes

    @property
    def step_times(self) -> tuple[object, ...]:
        """The decode characteristics other than `speed`, as a key for recognising equal devices."""
        times = self.layer_s, self.row_s, self.together, self.launch_s, self.group
        return *times, self.dtype, self.shared_memory, self.offload, self.whole_models

    @property
    def rank(self) -> tuple[float, str, str]:
        """A sort key that orders devices fastest first, then by name."""
        return (-self.speed, self.site, self.name)


#: A tensor-parallel group: devices that hold a stage together. The first is its rank 0.
Group = tuple[Node, ...]


def within(value: object, most: float, *, zero: bool = False) -> bool:
    """Whether the value is a finite number from 0 to `most`; 0 itself only with `zero`."""
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not math.isfinite(value):
        return False
    return (value >= 0 if zero else value > 0) and value <= most


def plausible_devices(site: Site, constraints: Constraints, notes: list[str]) -> list[Device]:
    """The site's allowed devices whose figures are within bounds, sorted by name. Implausible ones get a note."""
    if len({device.name for device in site.devices}) != len(site.devices):
        raise TopologyError(f"site {site.name} names a device twice: give its devices different names")
    sound = []
    for device in sorted(site.devices, key=lambda device: device.name):
        problem = _problem(device)
        if problem:
            notes.append(f"{site.name}/{device.name} left out: {problem}")
        elif allowed_device(device, constraints):
            sound.append(device)
    return sound


def node_of(  # noqa: PLR0917 - `_node` with one thing more
    site: Site, device: Device, model: ModelSpec, reserve: bool, notes: list[str], dtype: str
) -> Node | None:
    """Build the cost model's view (`Node`) of a device that holds the weights in `dtype`.

    Its speed and memory are converted to bytes of the model's own dtype.
    """
    form = model.format(dtype)
    if dtype == model.dtype:
        return _node(site, device, model, reserve, notes)
    if form is not None:
        return _in_format(site, device, model, reserve, form)
    node = _node(site, device, replace(model, dtype=dtype), reserve, notes) if dtype in device.flops else None
    if node is None:
        return None
    scale = DTYPE_BYTES[dtype] / DTYPE_BYTES[model.dtype]
    # Norms compute in float32 and logits are in it, whatever the dtype: what is counted for them does not shrink.
    extra = math.ceil(max(1 - scale, 0.0) * in_float32(model))
    usable = max(math.floor((node.usable_bytes - extra) / scale), 0)
    if not usable:
        return None
    return replace(node, speed=node.speed / scale, usable_bytes=usable, dtype=dtype, scale=scale, extra_bytes=extra)


def _in_format(site: Site, device: Device, model: ModelSpec, reserve: bool, form: Format) -> Node | None:
    """Build the `Node` of a device that runs llama.cpp or JAX in the weight format `form`.

    Returns None if the device lacks that backend or has no free memory.
    """
    measured = calibration_for(device, form.held, form.layer_bytes / model.layer_parameters)
    if measured is None or (form.backend == GGML and model.kv_cache and not device.quantised_cache):
        return None
    flops = device.flops or {model.dtype: measured.flops or measured.bandwidth}
    plain = _node(site, replace(device, flops=flops), model.with_packing(None), reserve, [])
    if plain is None:
        return None
    idle = (1 - device.load) / device.slowdown
    # Scale by whatever shrinks most against the model's dtype: layer weights, the embedding, or the KV cache.
    shrunk = (
        _least_layer_ratio(model, form),
        (form.embedding_bytes - form.host_table_bytes) / model.embedding_bytes,
        model.cached_bytes(form) / model.element_bytes,
    )
    scale = min(shrunk)
    in_shard_s = measured.launch_s / idle or measured.layer_s / idle + GRAPH_SPLITS_S
    return replace(
        plain,
        speed=model.layer_bytes / form.layer_bytes * measured.bandwidth * idle,
        flops=(measured.flops or plain.flops / idle) * idle,
        usable_bytes=math.floor(plain.usable_bytes / scale),
        layer_s=measured.layer_s / idle,
        row_s=(measured.row_s + form.head_bytes / model.vocab / measured.bandwidth) / idle,
        together=measured.together,
        waking_s=measured.waking_s,
        dtype=form.held,
        scale=scale,
        format=form,
        launch_s=in_shard_s if form.sharding and device.kind != "cpu" else 0.0,
        whole_models=device.whole_models,
        group=device.group if form.groups and _sums(device.group) else None,
    )


@lru_cache(maxsize=64)  # every device asks
def _least_layer_ratio(model: ModelSpec, form: Format) -> float:
    """The bytes of a layer in a format over those in the model's dtype, for the layer that shrinks most."""
    layers = zip(form.bytes_by_layer(model.layers), model.bytes_by_layer, strict=True)
    return min((held / plain for held, plain in layers if held and plain), default=1.0)


def calibration_for(device: Device, held: str, weight_bytes: float) -> Decoding | None:
    """The device's calibration for a format such as "ggml q4_1", or else for the closest one in bytes per weight."""
    backend, _, wanted = held.partition(" ")
    known = {
        name.removeprefix(f"{backend} "): measured
        for name, measured in device.decoding.items()
        if name.startswith(f"{backend} ") and _decodes(measured) and within(measured.flops, MAX_FLOPS, zero=True)
    }
    like = sorted((name for name in known if name in CALIBRATED), key=lambda name: abs(CALIBRATED[name] - weight_bytes))
    if wanted in known or not like:
        return known.get(wanted)
    nearest = known[like[0]]
    if device.kind == "cpu" and like[0] == "q4_k" and wanted in _CPU_PREFILL_SHARES:
        return replace(nearest, flops=nearest.flops * _CPU_PREFILL_SHARES[wanted])
    return nearest


def _node(site: Site, device: Device, model: ModelSpec, reserve: bool, notes: list[str]) -> Node | None:
    flops = device.flops.get(model.dtype)
    if flops is None:
        flops, instead = _derived(device, model.dtype)
        notes.append(f"{site.name}/{device.name} has no measured {model.dtype} speed, {instead} is assumed")
    # At batch size one each weight is read for two operations, so decoding is nearly always memory-bound.
    idle = (1 - device.load) / device.slowdown
    speed, layer_s = min(device.memory_bandwidth, flops * model.weight_bytes / 2), None
    row_s, together, waking_s, launch_s = model.row_bytes / speed, 1.0, 0.0, 0.0
    measured = device.decoding.get(model.dtype)
    if measured is None and model.dtype not in device.flops and "float32" in device.decoding:
        # Without hardware support for a narrower dtype, a weight takes as long as in float32.
        wide = device.decoding["float32"]
        measured = replace(wide, bandwidth=wide.bandwidth * model.element_bytes / DTYPE_BYTES["float32"])
    if measured is not None and (model.packed or model.weight_bytes == model.element_bytes):
        if _decodes(measured):
            speed, layer_s = _decoding(measured, model.with_packing(None))
            if model.packed and not multiplies_packed(model, device.kind):
                speed *= model.weight_bytes / model.element_bytes / UNPACKING_COST
            launch_s = measured.launch_s or (LAUNCH_S if device.kind in GRAPH_KINDS and measured.layer_s else 0.0)
            if not model.graphs:  # the host launches kernels while the device computes, and the slower one counts
                layer_s = max(layer_s, launch_s - model.read_bytes / speed)
            layer_s /= idle
            row_s, together = measured.row_s + model.row_bytes / measured.bandwidth, measured.together
            waking_s = measured.waking_s
        else:
            notes.append(f"{site.name}/{device.name} reports impossible times of {model.dtype} layers: ignored")
    speed *= idle
    if model.packed and multiplies_packed(model, device.kind):
        flops /= _INT4_PREFILL_COST
    free = min(device.free_bytes, device.memory_bytes)
    kept = device.reserve * device.memory_bytes if reserve else 0.0
    usable = max(math.floor(free - kept), 0)
    if not usable:
        return None
    if device.slowdown != 1.0:
        notes.append(f"{site.name}/{device.name} takes {device.slowdown:.2f} times as long as it was measured to, now")
    row_s /= idle
    price = device.price_per_hour
    figures = speed, flops * idle, usable, price, layer_s, row_s, together, waking_s
    return Node(
        site.name,
        device.name,
        *figures,
        kind=device.kind,
        launch_s=launch_s,
        shared_memory=device.shared_memory,
        hardware=site.hardware,
        free_bytes=free,
        reserve_bytes=int(device.reserve * device.memory_bytes),
    )


def multiplies_packed(model: ModelSpec, kind: str) -> bool:
    """Whether PyTorch has a kernel on this kind of device that multiplies the packed weights without unpacking them."""
    return model.packing is not None and model.packing.int4 and model.element_bytes == 2 and kind in _INT4_KINDS


def _decodes(measured: Decoding) -> bool:
    return (
        within(measured.layer_s, MAX_LAYER_S, zero=True)
        and within(measured.row_s, MAX_LAYER_S, zero=True)
        and within(measured.bandwidth, MAX_MEMORY_BANDWIDTH)
        and within(measured.together, MAX_TOGETHER)
        and within(measured.waking_s, MAX_LAYER_S, zero=True)
        and within(measured.launch_s, MAX_LAYER_S, zero=True)
        and measured.together >= 1.0
    )


def _sums(group: GpuGroup | None) -> bool:
    return group is not None and all(
        within(sum_s, MAX_LAYER_S, zero=True) and within(bandwidth, MAX_MEMORY_BANDWIDTH)
        for sum_s, bandwidth in ((group.sum_s, group.bandwidth), *group.smaller)
    )


def _decoding(measured: Decoding, model: ModelSpec) -> tuple[float, float]:
    """A device's decode speed for this model: weight bytes/s, and the seconds per layer that sharding does not reduce.

    A shard has fewer rows of q, k, v, gate and up; of o and down it has fewer columns, and all the rows.
    """
    cut_rows = (model.heads + 2 * model.kv_heads) * model.head_dim + 2 * model.intermediate
    weights = (model.layer_parameters - 2 * model.hidden) * model.weight_bytes
    speed = weights / (cut_rows * measured.row_s + weights / measured.bandwidth)
    return speed, measured.layer_s + 2 * model.hidden * measured.row_s


def _derived(device: Device, dtype: str) -> tuple[float, str]:
    """Estimate FLOP/s for an unmeasured dtype, with a note on the source of the estimate.

    float16 and bfloat16 count as equally fast, except on CPUs, many of which support only one of them. A dtype wider
    than the measured one is slower in proportion. A narrower one is not assumed to be faster, because a device without
    hardware support converts it.
    """
    alike = {"float16": "bfloat16", "bfloat16": "float16"}.get(dtype, "")
    if alike in device.flops and device.kind != "cpu":
        return device.flops[alike], f"that of {alike}"
    slowest = min(device.flops, key=lambda name: (device.flops[name], name))
    factor = min(1.0, DTYPE_BYTES.get(slowest, 1) / DTYPE_BYTES[dtype])
    share = "" if factor == 1 else f"{factor:g} times "
    return device.flops[slowest] * factor, f"{share}that of {slowest}, its slowest dtype,"


def _problem(device: Device) -> str:
    """Why a device cannot be used, or an empty string."""
    if not within(device.memory_bytes, MAX_MEMORY_BYTES):
        return f"memory_bytes is {device.memory_bytes}"
    if not within(device.free_bytes, MAX_MEMORY_BYTES, zero=True):
        return f"free_bytes is {device.free_bytes}"
    if not within(device.memory_bandwidth, MAX_MEMORY_BANDWIDTH):
        return f"memory_bandwidth is {device.memory_bandwidth}"
    if not within(device.reserve, 1.0, zero=True):
        return f"reserve is {device.reserve}"
    if not within(device.price_per_hour, MAX_PRICE, zero=True):
        return f"price_per_hour is {device.price_per_hour}"
    if not within(device.load, MAX_LOAD, zero=True):
        return f"load is {device.load}"
    if not within(device.slowdown, MAX_SLOWDOWN):
        return f"slowdown is {device.slowdown}"
    if not device.flops and not any(held.startswith(f"{GGML} ") for held in device.decoding):
        return "no measured flops"
    for dtype, value in sorted(device.flops.items()):
        if not within(value, MAX_FLOPS):
            return f"flops of {dtype} is {value}"
    return ""
