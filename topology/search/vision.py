"""Decides whether a plan of a vision-language model includes its encoder. Pure."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from topology.errors import ConstraintError
from topology.model import GGML
from topology.units import format_bytes

if TYPE_CHECKING:
    from topology.constraints import Constraints
    from topology.model import ModelSpec
    from topology.plan import Plan


def with_and_without_encoder(model: ModelSpec, requested: Constraints, previous: Plan | None) -> list[ModelSpec]:
    """The variants of the model to plan, in order of preference: with its vision encoder, and for text only.

    The first variant is for the one backend that computes the rows of the model's images. A running job keeps what it
    has. Raises ConstraintError if `images` is required and cannot be had.
    """
    if not model.vision_elements:
        if requested.images and model.no_vision:
            raise ConstraintError(f"images: {model.no_vision}")
        if requested.images:
            raise ConstraintError(
                f"images: {model.name} has no vision encoder that is served; give a GGUF file with its mmproj beside "
                "it, or Qwen-VL, Qwen3.5, Gemma 3 or 4, or SmolVLM as safetensors"
            )
        return [model]
    seeing, text_only = replace(model, formats=()), replace(model, vision_elements=0)
    if model.has_projector:
        seeing = model.for_llama_cpp("images of a GGUF model need llama.cpp, with each stage on one device")
        if requested.backends and GGML not in requested.backends and not requested.images:
            return [text_only]
    elif requested.formats is not None or (requested.backends and "pytorch" not in requested.backends):
        if requested.images:
            raise ConstraintError("images need PyTorch at every stage: leave out backend, formats and kv_cache")
        return [text_only]
    wanted = (
        requested.images if previous is None or requested.images is not None else bool(previous.model.vision_elements)
    )
    return [seeing, text_only] if wanted is None else [seeing if wanted else text_only]


def encoder_reason(model: ModelSpec, plan: Plan) -> tuple[str, ...]:
    """The line by which a plan of `model` says where the vision encoder runs; none for a model without one."""
    if plan.model.vision_elements:
        size = format_bytes(plan.model.vision_bytes)
        return (f"{plan.stages[0].rank0.key} also runs the vision encoder, which takes {size}",)
    if model.no_vision:
        return (f"it serves text only: {model.no_vision}",)
    return ("it serves text only: the constraint images=true requires the vision encoder",) * bool(
        model.vision_elements
    )
