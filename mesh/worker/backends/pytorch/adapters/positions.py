"""Gives each sequence its own positions, in families that would count them by the length of the cache."""

from __future__ import annotations

from typing import Any

import torch

from mesh.worker.backends.pytorch.adapters.current_pass import CurrentPass


def adapt_position_embedding(module: Any, current: CurrentPass) -> None:
    """Adapt the learned or sinusoidal position embedding of BART and its kin."""
    offset = getattr(module, "offset", 0)
    module.forward = lambda *args, **options: module.weight[current.batch.tensor(current.places + offset)]


def adapt_computed_positions(module: Any, current: CurrentPass) -> None:
    """Adapt TrOCR's sinusoids, which are in no file and begin after the padding token's id."""
    table = module.get_embedding(len(module.weights), module.embedding_dim, module.padding_idx)

    def forward(input_ids: torch.Tensor, **options: Any) -> torch.Tensor:
        nonlocal table
        table = table.to(input_ids.device)
        found: torch.Tensor = table[current.batch.tensor(current.places + module.padding_idx + 1)]
        return found

    module.forward = forward


def adapt_image_prefix(attention: Any, current: CurrentPass) -> None:
    """Keep GIT from extending the padding mask by the positions of an image, which the cache does not have."""
    attention.image_patch_tokens = 0


def adapt_query_temperature(attention: Any, current: CurrentPass) -> None:
    """Adapt Llama 4's layers without rotary embedding, which scale queries by their position."""
    if not attention.attn_temperature_tuning or attention.use_rope:
        return
    attention.attn_temperature_tuning = False

    def scaled(module: Any, inputs: Any, queries: torch.Tensor) -> torch.Tensor:
        periods = current.batch.tensor((current.places + 1) // int(attention.floor_scale))
        scales: torch.Tensor = periods.float().log1p() * attention.attn_scale + 1.0
        return (queries * scales[..., None]).to(queries.dtype)

    attention.q_proj.register_forward_hook(scaled)
