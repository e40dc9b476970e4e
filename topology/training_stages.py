"""The memory and time that the stages of a training pipeline take, and the split of the layers among them. Pure.

`partition` chooses the devices and their ring, for a model whose layers are as large as they are in training
(`TrainingCosts.for_planner`). `split` then balances the layers, because a pipeline that is kept busy is as fast as its
slowest stage.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from topology.constraints import CODES
from topology.model import DTYPE_BYTES, LOGIT_BYTES, ModelSpec
from topology.slots import device_of
from topology.snapshot import Device, Link, Snapshot

#: Bytes for each trained number: its value, its first value, its gradient and AdamW's two moments, in float32.
TRAINED_BYTES: Final = 5 * 4
#: Bytes of host memory for each adapter's number of the whole model, while a stage writes a checkpoint.
CHECKPOINT_BYTES: Final = 4 * 4
#: How many tensors of the size of the logits the loss and its gradient take at once.
LOGIT_COPIES: Final = 3
#: FLOPs for each token and weight of a layer: forward, forward again, and the gradient of the input. The LM head is not
#: computed again.
LAYER_FLOPS, HEAD_FLOPS = 6, 4


class TrainingStage(NamedTuple):
    """The layers `[start, end)` of a training pipeline, in `dtype`, on a `device` (a slot, as in plans) of a site."""

    site: str
    device: str
    start: int
    end: int
    dtype: str
    memory_bytes: int
    #: The predicted seconds for one micro-batch, forward and back.
    seconds: float

    @property
    def key(self) -> str:
        """The worker's name, `site/device`."""
        return f"{self.site}/{self.device}"


@dataclass(frozen=True, slots=True)
class TrainingCosts:
    """What it takes to train adapters of `rank` on `model`, in steps of `batch` sequences of `context` tokens."""

    model: ModelSpec
    rank: int
    batch: int
    context: int
    #: The sequences of a micro-batch.
    micro_batch: int = 1

    @property
    def micro_batches(self) -> int:
        """The micro-batches of a step."""
        return -(-self.batch // self.micro_batch)

    @property
    def _tokens(self) -> int:
        """The tokens of a micro-batch."""
        return min(self.micro_batch, self.batch) * self.context

    @property
    def _adapter_numbers(self) -> int:
        """The trained numbers of one layer: `rank` for each row and each column of its matrices."""
        model = self.model
        attention = 4 * model.hidden + 2 * (model.heads + model.kv_heads) * model.head_dim
        return self.rank * (attention + model.besides.mlp_matrices * (model.hidden + model.intermediate))

    def dtype_on(self, device: Device) -> str:
        """The dtype of the frozen weights on a device. Few CPUs compute in 16 bits at any speed."""
        return self.model.dtype if device.kind != "cpu" and self.model.dtype in device.flops else "float32"

    # -- memory

    def whole_bytes(self, dtype: str) -> int:
        """The bytes of the whole model's weights and adapters, without anything that a batch needs."""
        model = self.model
        outside = model.vocab * model.hidden * (1 if model.tied_embeddings else 2)
        weights = (model.layers * model.layer_parameters + outside) * DTYPE_BYTES[dtype]
        return weights + model.layers * self._adapter_numbers * TRAINED_BYTES

    def _layer_bytes(self, dtype: str) -> int:
        """A layer's weights and adapters, and its input for a whole batch."""
        elements = self.model.layer_parameters + self.batch * self.context * self.model.hidden
        return elements * DTYPE_BYTES[dtype] + self._adapter_numbers * TRAINED_BYTES

    def _stage_bytes(self, *, on_host: bool) -> int:
        """What any stage needs: one layer's activations, a batch's states in transit, and room for a checkpoint."""
        model = self.model
        width = 12 * model.hidden + 4 * (model.heads + model.kv_heads) * model.head_dim
        width += math.ceil(8 * model.intermediate * model.active)
        copy = model.layers * self._adapter_numbers * CHECKPOINT_BYTES if on_host else 0
        return 4 * (self._tokens * width + 2 * self.batch * self.context * model.hidden) + copy

    @property
    def _logit_bytes(self) -> int:
        return LOGIT_COPIES * LOGIT_BYTES * self._tokens * self.model.vocab

    def base_bytes(self, device: Device, *, first: bool, last: bool) -> int:
        """The bytes of a stage without its layers."""
        model, table = self.model, self.model.vocab * self.model.hidden
        elements = first * (table + model.besides.start) + last * (table + model.besides.end)
        elements -= table if first and last and model.tied_embeddings else 0
        working = self._stage_bytes(on_host=_on_host(device)) + last * self._logit_bytes
        return elements * DTYPE_BYTES[self.dtype_on(device)] + working

    def for_planner(self, snapshot: Snapshot) -> tuple[Snapshot, ModelSpec]:
        """Return a mesh and a model for which a plan with a context of one token has room for this training."""
        devices = [device for site in snapshot.sites for device in site.devices]
        dtype = min(map(self.dtype_on, devices), key=DTYPE_BYTES.__getitem__, default="float32")
        size = DTYPE_BYTES[dtype]

        def adjusted(device: Device) -> Device:
            own = self.dtype_on(device)
            share = size / DTYPE_BYTES[own]
            free_bytes = max(0, device.free_bytes - self._stage_bytes(on_host=_on_host(device)))
            return replace(
                device,
                memory_bytes=math.floor(device.memory_bytes * share),
                free_bytes=math.floor(free_bytes * share),
                flops={dtype: device.flops[own]} if own in device.flops else {},
            )

        more = self.model.besides
        extras = replace(
            more,
            whole=more.whole + math.ceil(self._layer_bytes(dtype) / size) - self.model.layer_parameters,
            end=more.end + math.ceil(self._logit_bytes / size),
            # The device of the first stage may also hold the last.
            start=more.start + math.ceil(self._stage_bytes(on_host=any(map(_on_host, devices))) / size),
        )
        model = replace(
            self.model,
            layer_weights=None,
            layer_caches=None,
            dtype=dtype,
            extras=extras,
            bytes_per_parameter=None,
            packing=None,
            formats=(),
        )
        sites = (replace(site, devices=tuple(map(adjusted, site.devices))) for site in snapshot.sites)
        return Snapshot(tuple(sites), snapshot.links), model

    # -- time

    def _seconds(self, device: Device, layers: int, *, last: bool) -> float:
        model = self.model
        flops = LAYER_FLOPS * layers * (model.layer_parameters - model.idle_parameters)
        flops += last * HEAD_FLOPS * model.vocab * model.hidden
        return self._tokens * flops * device.slowdown / max(1.0, device.flops.get(self.dtype_on(device), 0.0))

    def split(self, snapshot: Snapshot, ring: Sequence[tuple[str, str]]) -> tuple[TrainingStage, ...] | None:
        """Split the layers among these (site, device) so that the busiest device has least to do.

        The devices' reserve stays free if it can. Returns None if the layers do not fit.
        """
        known = {(site.name, device.name): device for site in snapshot.sites for device in site.devices}
        names = [(site, device_of(slot)) for site, slot in ring]
        devices, last = [known[name] for name in names], len(ring) - 1
        bases = [self.base_bytes(each, first=not at, last=at == last) for at, each in enumerate(devices)]
        sizes = [self._layer_bytes(self.dtype_on(each)) for each in devices]
        times = [self._seconds(each, 1, last=False) for each in devices]
        for reserve in (True, False):
            counts, room, busy_s = [1] * len(ring), Counter[tuple[str, str]](), dict.fromkeys(names, 0.0)
            room.update({name: _usable_bytes(known[name], reserve=reserve) for name in names})
            for at, name in enumerate(names):
                room[name] -= bases[at] + sizes[at]
                busy_s[name] += self._seconds(devices[at], 1, last=at == last)
            while sum(counts) < self.model.layers:
                fitting = [at for at, name in enumerate(names) if room[name] >= sizes[at]]
                if not fitting:
                    break
                at = min(fitting, key=lambda at: (busy_s[names[at]] + times[at], counts[at]))
                counts[at] += 1
                room[names[at]] -= sizes[at]
                busy_s[names[at]] += times[at]
            if sum(counts) == self.model.layers and min(room.values()) >= 0:
                return tuple(
                    TrainingStage(
                        *ring[at],
                        start,
                        end,
                        self.dtype_on(devices[at]),
                        bases[at] + counts[at] * sizes[at],
                        self._seconds(devices[at], counts[at], last=at == last),
                    )
                    for at, (start, end) in enumerate(pairwise(accumulate(counts, initial=0)))
                )
        return None

    def step(self, stages: Sequence[TrainingStage], links: Collection[Link], code: str = "") -> tuple[float, int]:
        """Predict the seconds of a step, and the bytes of hidden states and gradients that sites send in it.

        The first micro-batch passes every stage and link twice. The others follow at the pace of the slowest of them.
        """
        known = {(link.source, link.target): link for link in links}
        busy_s = dict.fromkeys(((each.site, device_of(each.device)) for each in stages), 0.0)
        for each in stages:
            busy_s[each.site, device_of(each.device)] += each.seconds
        trip_s, slowest_s, sent_bytes = sum(busy_s.values()), max(busy_s.values()), 0.0
        for source, target in (*pairwise(stages), *pairwise(stages[::-1])):
            if source.site != target.site:
                size = self._tokens * self.model.hidden * CODES.get(code, DTYPE_BYTES[source.dtype])
                link = known.get((source.site, target.site))
                transfer_s = size / link.bandwidth if link is not None and link.bandwidth > 0 else 0.0
                trip_s += transfer_s + (0.0 if link is None else link.rtt_s / 2)
                slowest_s, sent_bytes = max(slowest_s, transfer_s), sent_bytes + size
        return trip_s + (self.micro_batches - 1) * slowest_s, round(sent_bytes * self.micro_batches)


def _on_host(device: Device) -> bool:
    return device.kind == "cpu" or device.shared_memory


def _usable_bytes(device: Device, *, reserve: bool) -> int:
    return device.free_bytes - (math.ceil(device.reserve * device.memory_bytes) if reserve else 0)
