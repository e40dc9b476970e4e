"""Writes a model with its adapters merged, one layer at a time, so that it need not fit into memory."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from typing import Final

import torch
from safetensors.torch import save_file

from mesh.errors import RequestError
from mesh.training import checkpoint
from mesh.training.learning.adapter import save_adapter
from mesh.training.options import TrainingOptions
from mesh.training.part import ADAPTER, TrainingAssignment
from mesh.training.pipeline.skeleton import AdaptedSkeleton
from mesh.worker.loader.shard import TORCH_DTYPES

#: A file of weights ends with the layer that makes it this large.
FILE_BYTES: Final = 256 << 20

Tensors = dict[str, torch.Tensor]


def merge(part: TrainingAssignment, target: Path) -> int:
    """Write the model of a LoRA training's checkpoint to `target`. Returns its round. Raises MeshError."""
    from transformers import AutoTokenizer

    rank = TrainingOptions.parse(part.options).lora
    skeleton = AdaptedSkeleton(part.model, rank, dtype="float32", device="cpu", layers=range(1 << 20))
    try:
        state = checkpoint.read(Path(part.folder, part.training, checkpoint.CHECKPOINT), skeleton.layout)
    except ValueError as error:
        raise RequestError(f"the checkpoint of {part.training} is {error}") from None
    torch.nn.utils.vector_to_parameters(torch.from_numpy(state.parameters), skeleton.adapters().values())
    save_adapter(skeleton.adapted, target.with_name(ADAPTER))
    config = skeleton.model.config
    config.dtype = dtype = TORCH_DTYPES[skeleton.source.default_dtype()]
    config.architectures = [type(skeleton.model).__name__]
    config.save_pretrained(target)
    _write(_merged(skeleton, dtype), target)
    AutoTokenizer.from_pretrained(part.model).save_pretrained(target)
    if (generation := Path(part.model, "generation_config.json")).is_file():
        shutil.copyfile(generation, target / generation.name)
    return state.about["round"] // state.about.get("exchanges", 1)


def _merged(skeleton: AdaptedSkeleton, dtype: torch.dtype) -> Iterator[Tensors]:
    """Yield the weights of each layer in turn, and of each module outside them, with their adapters added."""
    from peft.tuners.lora import LoraLayer

    adapters: dict[int, list[LoraLayer]] = {}
    for module in skeleton.model.modules():
        if isinstance(module, LoraLayer):
            adapters.setdefault(id(module.get_base_layer()._parameters), []).append(module)
    stored = [each for each in skeleton.weights if skeleton.stored_name(each) == each.name in skeleton.source]
    for _, group in groupby(stored, lambda each: each.module_path if each.layer is None else each.layer):
        weights = list(group)
        for _ in skeleton.load(weights):
            pass
        for weight in weights:
            for adapter in adapters.pop(id(weight.tensors), ()):
                adapter.merge()
        yield {each.name: _as_stored(each.tensors[each.key], dtype) for each in weights}
        skeleton.unload(weights)


def _as_stored(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Cast a parameter to the model's dtype. Buffers, such as the biases of a router, keep their precision."""
    return tensor.detach().to(dtype) if isinstance(tensor, torch.nn.Parameter) else tensor


def _write(parts: Iterable[Tensors], target: Path) -> None:
    """Write tensors as safetensors files with an index, as transformers reads them."""
    files: dict[str, str] = {}
    total_bytes = 0
    for number, tensors in enumerate(_gathered(parts), 1):
        name = f"model-{number:05}.safetensors"
        save_file(tensors, target / name, {"format": "pt"})
        files |= dict.fromkeys(tensors, name)
        total_bytes += sum(each.nbytes for each in tensors.values())
    index = {"metadata": {"total_size": total_bytes}, "weight_map": files}
    (target / "model.safetensors.index.json").write_text(json.dumps(index, indent=2))


def _gathered(parts: Iterable[Tensors]) -> Iterator[Tensors]:
    """Join parts until they have `FILE_BYTES`."""
    tensors: Tensors = {}
    for part in parts:
        tensors |= part
        if sum(each.nbytes for each in tensors.values()) >= FILE_BYTES:
            yield tensors
            tensors = {}
    if tensors:
        yield tensors
