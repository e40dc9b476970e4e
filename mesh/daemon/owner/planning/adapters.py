"""A job's LoRA adapters: those that its constraint `adapters` names, and the one that was submitted as its model."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from mesh.daemon.host.weights.contents import WeightsOffer
from mesh.daemon.jobs.drafts import Drafters
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.daemon.jobs.peers import ClusterView, unheard
from mesh.errors import MeshError, ModelError
from mesh.models.families import is_encoder
from mesh.models.files import read_config
from mesh.names.forms import name_key
from mesh.weights.locate import root_of, shown
from topology.model import GGML, MAX_ADAPTERS, AdapterSpec

logger = logging.getLogger(__name__)

#: The most models that are inspected as the base of an adapter.
_MAX_TRIED: Final = 4


async def open_with_adapters(
    model: str, adapters: Sequence[str], inspector: Inspector, drafters: Drafters | None
) -> ModelInfo:
    """Inspect a job's model and its adapters. If `model` is an adapter, the result is its base. Raises ModelError."""
    info = await inspector(model)
    if info.spec.adapters and not info.spec.only_adapter:  # from a former owner
        return info
    found = []
    if info.spec.only_adapter:
        adapter, (base, info) = info, await _base_of(info, _name(model, info), inspector, drafters)
        found.append(replace(_fitting(info, adapter, model), base=base, is_default=True))
        info = info.accompanied_by(info, adapter)  # a job that is named after its adapter has no fingerprint
    for name in adapters:
        adapter = await inspector(name)
        found.append(_fitting(info, adapter, name))
        info = info.accompanied_by(adapter)
    if len({name_key(each.name) for each in found}) < len(found) or len(found) > MAX_ADAPTERS:
        raise ModelError(f"a job has at most {MAX_ADAPTERS} adapters, whose names differ")
    return replace(info, spec=info.spec.with_adapters(found)) if found else info


async def with_roots(info: ModelInfo, view: ClusterView) -> ModelInfo:
    """Hash the model's adapters, so that other sites can fetch them whoever owns the job. Raises MeshError."""

    async def hashed(each: AdapterSpec) -> AdapterSpec:
        root = each.root or WeightsOffer.read(await view.offer(each.name, each.content, unheard)).root.hex()
        return replace(each, root=root)

    adapters = tuple([await hashed(each) for each in info.spec.adapters])
    return replace(info, spec=replace(info.spec, adapters=adapters)) if adapters else info


def misfit(model: ModelInfo, adapter: ModelInfo) -> str:
    """Why `adapter` does not belong to `model`, judging by their shapes; empty if it may. Workers check the rest."""
    spec, needs, layers = model.spec, adapter.spec, model.spec.file_layer(model.spec.layers)
    faults = {
        "that is no model": spec.only_adapter or spec.only_head,
        "adapters are served for decoders only": is_encoder(read_config(Path(model.path))),
        f"adapters need llama.cpp: {spec.no_ggml}": not any(each.backend == GGML for each in spec.formats),
        f"it is for a hidden size of {needs.hidden}, not {spec.hidden}": needs.hidden not in (0, spec.hidden),
        f"it is for {needs.layers} layers, not {layers}": needs.layers > layers,
    }
    return next((text for text, applies in faults.items() if applies), "")


def _name(named: str, info: ModelInfo) -> str:
    return info.spec.name if root_of(named) else shown(named)


def _fitting(model: ModelInfo, adapter: ModelInfo, named: str) -> AdapterSpec:
    name = _name(named, adapter)
    if not adapter.spec.only_adapter:
        raise ModelError(f"{name} is no LoRA adapter: give a GGUF adapter, or a folder that peft has saved")
    if wrong := misfit(model, adapter):
        raise ModelError(f"the adapter {name} does not fit {model.spec.name}: {wrong}")
    return replace(adapter.spec.adapters[0], name=name, content=adapter.content)


async def _base_of(
    adapter: ModelInfo, name: str, inspector: Inspector, drafters: Drafters | None
) -> tuple[str, ModelInfo]:
    """Find the model that an adapter was trained on, and the name by which sites look for it. Raises ModelError."""
    base = adapter.spec.adapters[0].base
    why = f"no site holds its model {base}" if base else "it does not name its model"
    candidates = await drafters.bases(adapter, base) if drafters and base else ()
    for candidate in candidates[:_MAX_TRIED]:
        assert drafters is not None
        try:
            info = await inspector(await drafters.located(candidate))
            if not (wrong := misfit(info, adapter)):
                return shown(candidate.name), info
        except MeshError as error:
            logger.info("%s is not the model of %s: %s", shown(candidate.name), name, error)
            wrong = "that cannot be read"  # the error may name a private path
        why = f"it does not fit {shown(candidate.name)}: {wrong}"
    raise ModelError(f"{name} is a LoRA adapter, and {why}; serve it with `mesh serve MODEL -c adapters={name}`")
