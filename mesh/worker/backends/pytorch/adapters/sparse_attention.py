"""Sparse attention that chooses blocks of keys, over a padded batch. Blocks count from a sequence's first position."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from mesh.worker.backends.pytorch.adapters.current_pass import CurrentPass


def adapt_block_maxima(attention: Any, current: CurrentPass) -> None:
    """Adapt MiniMax-M3's sparse layers, which take a key's column for its position: they get padding on the right.

    That is the layout of a static cache, whose mask begins with negative counts for the columns that are unused.
    """
    if attention.indexer is None:
        return

    def by_position(cached: torch.Tensor) -> torch.Tensor:
        if not current.padding.any():
            return cached
        columns = current.batch.tensor(np.minimum(current.padding + np.arange(current.columns), current.columns - 1))
        return cached.gather(2, columns[:, None, :, None].expand_as(cached))

    def with_cache(module: Any, args: Any, options: dict[str, Any]) -> tuple[Any, Any]:
        own = current.batch.cache

        def update(*given: Any, **named: Any) -> tuple[torch.Tensor, ...]:
            return tuple(by_position(each) for each in own.update(*given, **named))

        cache = SimpleNamespace(update=update, update_compressed_states=own.update_compressed_states)
        counts = current.batch.tensor(np.arange(current.columns + 1) - current.padding)
        return args, {**options, "cache": cache, "attention_mask": counts}

    attention.register_forward_pre_hook(with_cache, with_kwargs=True)
