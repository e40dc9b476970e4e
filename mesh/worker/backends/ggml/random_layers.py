"""Tiny models with random weights, on which a build of llama.cpp and its devices are checked."""

from __future__ import annotations

import math
import zlib
from functools import cached_property
from typing import Any, Final

import numpy as np

from mesh.worker.backends.ggml.files.tensors import Tensor, converted
from mesh.worker.backends.ggml.library import library
from mesh.worker.backends.ggml.outline import GraphOutline
from mesh.worker.backends.ggml.survey import survey
from mesh.worker.backends.ggml.zero_layers import ZeroLayers
from mesh.worker.backends.synthetic import HEAD_DIM, Size

_WINDOW: Final = 16
#: The positions that a convolution reads.
_KERNEL: Final = 3


class RandomLayers(ZeroLayers):
    """Layers of the llama family, all of which attend to every position."""

    def __init__(self, size: Size, layers: int, format: str, *, whole: bool = False) -> None:
        super().__init__(size, layers, format, whole=whole)
        self._values: dict[str, np.ndarray] = {}

    def tensor(self, name: str, called: str) -> Tensor:
        """A tensor with seeded random weights, or ones for a norm."""
        shape = self.shapes[name]
        if name not in self._values:
            random = np.random.default_rng(zlib.crc32(name.encode()))
            drawn = random.normal(0, 1 / math.sqrt(shape[-1]), shape) if len(shape) > 1 else np.ones((1, *shape))
            self._values[name] = drawn.astype(np.float32)
        values, kind = self._values[name], super().tensor(name, called).kind
        return converted(called, shape, kind, lambda first, count: values[first : first + count])

    def _become(self, family: str, settings: dict[str, Any]) -> None:
        own = {key.removeprefix("llama."): value for key, value in self.settings.items() if key.startswith("llama.")}
        self.settings = {"general.architecture": family} | {f"{family}.{k}": v for k, v in (own | settings).items()}


class SlidingLayers(RandomLayers):
    """A whole model like Gemma 2, in which every second layer has a sliding window."""

    def __init__(self, size: Size, layers: int) -> None:
        super().__init__(size, layers, "float32", whole=True)
        self._become("gemma2", {"attention.sliding_window": _WINDOW})
        norms = ("post_attention_norm", "post_ffw_norm")
        self.shapes |= {f"blk.{layer}.{name}.weight": (size.hidden,) for layer in range(layers) for name in norms}


class HybridLayers(RandomLayers):
    """A whole model like LFM2, in which every second layer keeps a recurrent state."""

    def __init__(self, size: Size, layers: int) -> None:
        super().__init__(size, layers, "float32", whole=True)
        kv_heads = [size.kv_heads * (layer % 2) for layer in range(layers)]
        self._become("lfm2", {"attention.head_count_kv": kv_heads, "shortconv.l_cache": _KERNEL})
        self.shapes["token_embd_norm.weight"] = self.shapes.pop("output_norm.weight")
        hidden = size.hidden
        convolution = {"conv": (hidden, _KERNEL), "in_proj": (3 * hidden, hidden), "out_proj": (hidden, hidden)}
        for layer, attends in enumerate(kv_heads):
            if attends:
                self.shapes |= {f"blk.{layer}.attn_{name}_norm.weight": (HEAD_DIM,) for name in "qk"}
                continue
            self.shapes |= {f"blk.{layer}.shortconv.{name}.weight": shape for name, shape in convolution.items()}
            for name in ("q", "k", "v", "output"):
                del self.shapes[f"blk.{layer}.attn_{name}.weight"]

    def outline(self) -> GraphOutline:
        """See `ZeroLayers.outline`."""
        return self._surveyed

    @cached_property
    def _surveyed(self) -> GraphOutline:
        return survey(library(), self, "a tiny hybrid model")
