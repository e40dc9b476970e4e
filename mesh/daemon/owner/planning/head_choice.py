"""Draft heads in files of their own: whether one fits a job's model, and finding one for `draft="auto"`."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path
from typing import Final

from mesh.daemon.jobs.drafts import Drafters
from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.errors import MeshError, ModelError
from mesh.models.files import read_config
from mesh.weights.locate import shown
from topology.model import GGML

logger = logging.getLogger(__name__)

#: The most files that are inspected for one job.
_MAX_TRIED: Final = 3


def misfit(model: ModelInfo, head: ModelInfo) -> str:
    """Why the file `head` cannot draft for `model`, judging by their shapes; empty if it can."""
    spec, needs, layers = model.spec, head.spec, model.spec.file_layer(model.spec.layers)
    assert needs.head is not None, "the file holds only a head"
    taps = needs.head.taps
    if not any(each.backend == GGML and (taps or each.own) for each in spec.formats):
        return "llama.cpp does not run this model" if taps else "it needs the model as a GGUF file"
    if not taps and (family := _family(head)) != _family(model):
        return f"it is for the architecture {family}"
    faults = {
        f"it is for a hidden size of {needs.hidden}, not {spec.hidden}": needs.hidden != spec.hidden,
        f"it is for a vocabulary of {needs.vocab} tokens, not {spec.vocab}": needs.vocab != spec.vocab,
        f"it is for {needs.layers} layers, not {layers}": not taps and needs.layers != layers,
        f"it reads the states after layer {needs.layers}, and the model has {layers}": needs.layers > layers,
        "it reads the embedding's states, which no stage hands on": 0 in taps,
    }
    return next((text for text, applies in faults.items() if applies), "")


def _family(info: ModelInfo) -> str:
    return str(read_config(Path(info.path)).get("model_type"))


async def with_head(info: ModelInfo, head: ModelInfo, name: str, helpers: Helpers) -> ModelInfo:
    """Return the model with the head that was inspected as `name`, in place of any own. Raises ModelError."""
    assert head.spec.head is not None, "the file holds only a head"
    if wrong := misfit(info, head):
        raise ModelError(f"the draft head {shown(name)} does not fit {info.spec.name}: {wrong}")
    await helpers.same_tokens(info.tokenizer, head.tokenizer, f"{info.spec.name} and the draft head {shown(name)}")
    found = replace(head.spec.head, name=shown(name), content=head.content)
    return replace(info, spec=replace(info.spec, head=found, no_head="")).accompanied_by(head)


async def with_head_beside(info: ModelInfo, drafters: Drafters, inspector: Inspector, helpers: Helpers) -> ModelInfo:
    """Return the model with the first head that lies beside it and fits. If none fits, `no_head` says why."""
    reason = ""
    for name in (await drafters.heads(info))[:_MAX_TRIED]:
        try:
            head = await inspector(name)
            if not head.spec.only_head:
                continue
            if not (wrong := misfit(info, head)):
                return await with_head(info, head, name, helpers)
        except (MeshError, OSError) as error:
            logger.info("%s does not draft for %s: %s", shown(name), info.spec.name, error)
            wrong = "it cannot be read, or has another tokenizer"  # the error may name a private path
        reason = reason or f"{shown(name)} does not fit: {wrong}"
    return replace(info, spec=replace(info.spec, no_head=reason)) if reason else info
