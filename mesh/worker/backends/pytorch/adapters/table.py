"""Which of transformers' modules are adapted, and how."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from mesh.worker.backends.pytorch.adapters import expert_loops, positions, sparse_attention
from mesh.worker.backends.pytorch.adapters.current_pass import CurrentPass

_LEARNED: Final = ("Bart", "BigBirdPegasus", "Blenderbot", "BlenderbotSmall", "MBart", "Mvp", "PLBart", "TrOCR")
#: By the name of the module's class.
_ADAPTERS: Final[dict[str, Callable[[Any, CurrentPass], None]]] = {
    **{f"{family}LearnedPositionalEmbedding": positions.adapt_position_embedding for family in _LEARNED},
    "MarianSinusoidalPositionalEmbedding": positions.adapt_position_embedding,
    "PegasusSinusoidalPositionalEmbedding": positions.adapt_position_embedding,
    "TrOCRSinusoidalPositionalEmbedding": positions.adapt_computed_positions,
    "GitSelfAttention": positions.adapt_image_prefix,
    "Llama4TextAttention": positions.adapt_query_temperature,
    "DbrxExperts": expert_loops.adapt_dbrx,
    "JetMoeParallelExperts": expert_loops.adapt_jetmoe,
    "MiniMaxM3VLAttention": sparse_attention.adapt_block_maxima,
}


def adapt_modules(model: Any, current: CurrentPass) -> bool:
    """Adapt the modules of a model that need it, and return whether there were any."""
    found = [(module, _ADAPTERS[name]) for module in model.modules() if (name := type(module).__name__) in _ADAPTERS]
    for module, adapt in found:
        adapt(module, current)
    return bool(found)
