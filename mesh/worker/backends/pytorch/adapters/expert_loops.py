"""Computes all experts at once, in families whose modules loop over them."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from transformers.integrations.moe import _grouped_linear

from mesh.worker.backends.pytorch.adapters.current_pass import CurrentPass
from topology.model import COPIED_EXPERTS_BYTES


def adapt_dbrx(module: Any, current: CurrentPass) -> None:
    """Adapt DBRX's experts, each of whose three tensors holds the rows of all experts."""

    def forward(states: torch.Tensor, chosen: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        mlp = module.mlp
        gate, up, down = (each.view(module.num_experts, -1, module.hidden_size) for each in (mlp.w1, mlp.v1, mlp.w2))
        experts, order = chosen.flatten().sort()
        x = states.reshape(len(chosen), -1)[order // chosen.shape[1]]
        inner = mlp.activation_fn(_linear(x, gate, experts)) * _linear(x, up, experts)
        return _mixed(_linear(inner, down.transpose(1, 2), experts), order, weights).view(states.shape)

    module.forward = forward


def adapt_jetmoe(module: Any, current: CurrentPass) -> None:
    """Adapt one matrix of JetMoE's experts, which gets its rows sorted by expert."""

    def forward(x: torch.Tensor, counts: list[int]) -> torch.Tensor:
        return _linear(x, module.weight, current.batch.tensor(np.repeat(np.arange(len(counts)), counts)))

    module.forward = forward


def _linear(x: torch.Tensor, weight: torch.Tensor, experts: torch.Tensor) -> torch.Tensor:
    """Multiply each row of `x` [n, in] by its expert's matrix in `weight` [experts, out, in]. `experts` [n] ascend.

    It chooses between transformers' two ways as `mesh.worker.backends.pytorch.experts` does.
    """
    if x.device.type != "cpu" and len(x) * weight.nbytes <= COPIED_EXPERTS_BYTES * len(weight):
        return torch.bmm(weight[experts], x[..., None])[..., 0]
    ends = torch.searchsorted(experts, torch.arange(len(weight), device=x.device), right=True, out_int32=True)
    found: torch.Tensor = _grouped_linear(x, weight, ends)
    return found


def _mixed(outputs: torch.Tensor, order: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """Sum the experts' `outputs` [n * k, hidden], which were sorted by `order`, with the `weights` [n, k]."""
    by_token = torch.empty_like(outputs).index_copy_(0, order, outputs).view(*weights.shape, -1)
    return (by_token * weights[..., None]).sum(1).to(outputs.dtype)
