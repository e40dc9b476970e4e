"""Divides a shard's layers into windows: a few layers that load as a stage of their own, in a bounded memory."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from itertools import pairwise
from typing import Final, NamedTuple

from mesh.protocol.assignment import Assignment
from topology.model import DTYPE_BYTES, GGML

#: The traits of the windows that embed tokens and that compute logits.
FIRST, LAST = "the embedding", "the LM head"
_CONTEXT: Final = 128
_SCRATCH_BYTES: Final = 1 << 30
_NUMBERS: Final = re.compile(r"\d+")


class Window(NamedTuple):
    """The layers `[start, end)` of a shard."""

    start: int
    end: int
    #: The layers in its files. A model that PyTorch cannot cut is planned as one layer.
    depth: int
    weight_bytes: int
    #: The role and type of each of its tensors. Windows with the same traits run the same kernels.
    traits: frozenset[str]

    @property
    def is_routed(self) -> bool:
        """Whether its layers choose among experts."""
        return any("_exps" in trait or "expert" in trait for trait in self.traits)

    def of(self, a: Assignment) -> Assignment:
        """The assignment of this window of the shard `a`, with room for a few rows and lossless output."""
        first, last = a.first and self.start == a.start, a.last and self.end == a.end
        # llama.cpp chooses LongRoPE's factors by the size of its cache.
        keeps_size = any("rope_factors_long" in trait for trait in self.traits)
        return a.changed(
            start=self.start,
            end=self.end,
            stage=int(not first),
            stages=3 - first - last,
            vocabulary=a.shard.vocabulary if last else (0, 0),
            context=max(a.context, _CONTEXT) if keeps_size else _CONTEXT,
            requests=max(a.requests, 2) if keeps_size else 2,
            memory_bytes=2 * self.weight_bytes + max(_SCRATCH_BYTES, a.memory_bytes * keeps_size),
            host_experts=max(0, min(a.start + a.host_experts, self.end) - self.start),
            code="",
            code_in=a.link.code_in if self.start == a.start else "",
            draft=None,
            head=False,
            head_model="",
            taps=(),
            adapters=(),
        )


class _Tensor(NamedTuple):
    #: None outside the layers.
    layer: int | None
    kind: str
    nbytes: int


def windows_of(a: Assignment) -> list[Window]:
    """The smallest windows of a shard, in order. Reads no weights. Raises ModelError."""
    tensors, cuts = _in_ggml(a) if a.backend == GGML else _in_pytorch(a)
    outside = {name: each for name, each in tensors.items() if each.layer is None}
    end_bytes = sum(sorted(each.nbytes for each in outside.values())[-1:])
    factors = {name for name in outside if name.startswith("rope_factors")}
    found = []
    for start, end in pairwise([a.start, *(cut for cut in cuts if a.start < cut < a.end), a.end]):
        first, last = a.first and start == a.start, a.last and end == a.end
        own = {
            name: each
            for name, each in tensors.items()
            if each.layer is not None and start <= each.layer and (each.layer < end or last)
        }
        traits = {f"{_NUMBERS.sub('', name)} {each.kind}" for name, each in own.items()} | factors
        traits |= {trait for trait, holds in ((FIRST, first), (LAST, last)) if holds}
        size = sum(each.nbytes for each in own.values()) + end_bytes * (first + last)
        found.append(Window(start, end, len({each.layer for each in own.values()}), size, frozenset(traits)))
    return found


def encoder_window(a: Assignment) -> Window:
    """The one window of an encoder, which is never cut. A plan may count its layers as one."""
    return Window(a.start, a.end, max(a.end - a.start, 2), a.memory_bytes, frozenset((FIRST, LAST)))


def joined(windows: Sequence[Window]) -> Window:
    """One window with the layers of consecutive `windows`."""
    depth, size = sum(each.depth for each in windows), sum(each.weight_bytes for each in windows)
    traits = frozenset[str]().union(*(each.traits for each in windows))
    return Window(windows[0].start, windows[-1].end, depth, size, traits)


def within(windows: Sequence[Window], max_bytes: int) -> Iterator[Window]:
    """Join consecutive windows as far as their weights stay within `max_bytes`."""
    pending = windows[0]
    for each in windows[1:]:
        if pending.weight_bytes + each.weight_bytes > max_bytes:
            yield pending
            pending = each
        else:
            pending = joined([pending, each])
    yield pending


def _in_ggml(a: Assignment) -> tuple[Mapping[str, _Tensor], Sequence[int]]:
    from mesh.worker.backends.ggml.files.slices import layer_of
    from mesh.worker.backends.ggml.library import library
    from mesh.worker.backends.ggml.stage import open_files
    from mesh.worker.backends.ggml.support import is_plain
    from mesh.worker.backends.ggml.survey import survey

    with closing(open_files(a)[0]) as model:
        tensors = (model.tensor(name, name) for name in model.shapes)
        cuts = range(a.end) if is_plain(model.settings) else sorted(survey(library(), model, a.model).cuts)
        return {each.name: _Tensor(layer_of(each.name), each.kind, each.nbytes) for each in tensors}, cuts


def _in_pytorch(a: Assignment) -> tuple[Mapping[str, _Tensor], Sequence[int]]:
    from mesh.weights.ranges import layer_of
    from mesh.worker.loader.source import open_model

    with closing(open_model(a.model)) as source:
        sizes = {name: math.prod(source.shape(name)) * DTYPE_BYTES[a.dtype] for name in source.names()}
    return {name: _Tensor(layer_of(name), a.dtype, size) for name, size in sizes.items()}, range(a.end)
