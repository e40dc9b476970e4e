"""Saves the LoRA adapter of a trained module as peft does, so that it can be served without being merged."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from mesh.models.files import PEFT_WEIGHTS


def save_adapter(module: torch.nn.Module, target: Path) -> None:
    """Write the adapter of the peft model within `module` to the new folder `target`, if there is exactly one."""
    adapted: Any = next((each for each in module.modules() if hasattr(each, "merge_and_unload")), None)
    if [each.peft_type for each in getattr(adapted, "peft_config", {}).values()] != ["LORA"]:
        return
    from peft import get_peft_model_state_dict

    ((name, config),) = adapted.peft_config.items()
    tensors = get_peft_model_state_dict(adapted, adapter_name=name, save_embedding_layers=False)
    config.save_pretrained(str(target))
    save_file({key: each.detach().clone() for key, each in tensors.items()}, target / PEFT_WEIGHTS, {"format": "pt"})
