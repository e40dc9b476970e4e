"""Chooses which of transformers' implementations computes a mixture of experts, for each forward pass.

`grouped_mm` has a kernel of its own on few GPUs. Elsewhere it copies offsets to the host and loops over all experts.
So decoding takes `batched_mm` on everything but a CPU. That one copies an expert's weights for
each token that is routed to it, which pays for few rows only. Packed experts have to be copied anyway:
for many rows they take the family's own loop, which unpacks each expert that is used once.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import torch
from torch import nn

from mesh.worker.backends.pytorch.packed_weights import PackedExperts
from mesh.worker.loader.packing import is_experts
from topology.model import COPIED_EXPERTS_BYTES

#: Experts per token if the config does not say.
_USUAL_TOP_K: Final = 8


class ExpertsChoice:
    """Chooses by batch size which of transformers' mixture-of-experts implementations a shard's loaded layers use."""

    def __init__(self, layers: Iterable[nn.Module], device: torch.device) -> None:
        modules: list[Any] = [module for layer in layers for module in layer.modules() if is_experts(module)]
        self._configs = list({id(module.config): module.config for module in modules}.values())
        packed = any(isinstance(each, PackedExperts) for module in modules for each in vars(module).values())
        default = self._configs[0]._experts_implementation if modules else ""
        if default == "auto":  # its choice may copy more than the plan has room for
            default = "grouped_mm"
        self._for_many = "eager" if packed else default
        self._for_few = "batched_mm" if packed or (device.type != "cpu" and default == "grouped_mm") else default
        self._row_bytes = max((_copied_bytes(module) for module in modules), default=0)

    def choose(self, rows: int) -> None:
        """Select the experts' implementation for a forward pass of `rows` rows."""
        few = rows * self._row_bytes <= COPIED_EXPERTS_BYTES
        for config in self._configs:
            config._experts_implementation = self._for_few if few else self._for_many


def _copied_bytes(module: Any) -> int:
    """Return the bytes of expert weights that `batched_mm` copies for one row."""
    named = (getattr(module.config, name, None) for name in ("num_experts_per_tok", "top_k_experts", "moe_topk"))
    top_k = next((each for each in named if isinstance(each, int)), _USUAL_TOP_K)
    matrices = (module.gate_up_proj if module.has_gate else module.up_proj, module.down_proj)
    return top_k * sum(int(each.shape[1] * each.shape[2] * each.dtype.itemsize) for each in matrices)
