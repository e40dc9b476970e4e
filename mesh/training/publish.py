"""Converts a training checkpoint to a servable model: `python -m mesh.training.publish FOLDER`.

The file `part` in the folder is the site's `TrainingAssignment`. The user's program runs once more, to build the module
that the checkpoint is loaded into. The model is written to `model` in transformers' format. One line of JSON is
printed: the checkpoint's `{"round": NUMBER}`, or `{"error": CODE, "message": LINE}`.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mesh.common.codec import decode
from mesh.errors import MeshError, ModelError, RequestError
from mesh.processes.libraries import set_up_libraries
from mesh.processes.replies import answer
from mesh.training import checkpoint
from mesh.training.learning import program
from mesh.training.learning.adapter import save_adapter
from mesh.training.learning.learner import TorchLearner
from mesh.training.options import PIPELINE
from mesh.training.part import ADAPTER, TrainingAssignment

if TYPE_CHECKING:
    import torch


def main(folder: Path) -> None:
    """Export a training's checkpoint as a model, and print the result as JSON.

    The training's assignment is read from `folder/part`, and the model is written to `folder/model`. A LoRA
    adapter is merged into it, and is also written to `folder/adapter`.
    """
    part = TrainingAssignment.from_dict(decode((folder / "part").read_bytes()))

    def work() -> dict[str, int]:
        try:
            return {"round": publish(part, folder / "model")}
        except MeshError:
            raise
        except Exception as error:
            raise ModelError(program.explained(error, part.name)) from None

    answer(work)


def publish(part: TrainingAssignment, target: Path) -> int:
    """Export a training's checkpoint to `target` as a model. Returns the checkpoint's round. Raises RequestError."""
    set_up_libraries()
    from transformers import AutoConfig

    if part.options.get("strategy") == PIPELINE:
        from mesh.training.pipeline.merge import merge

        return merge(part, target)
    module, batches, optimiser, *_ = program.make(part)
    learner = TorchLearner(module, batches, optimiser, device="cpu", clip=0.0, name=part.name)
    state = checkpoint.read(Path(part.folder, part.training, checkpoint.CHECKPOINT), learner.layout)
    learner.write(state.parameters)
    learner.write_buffers(state.buffers)
    save_adapter(module, target.with_name(ADAPTER))
    model = _served(module, part.name)
    if part.model:  # it may have been trained in float32
        model.to(AutoConfig.from_pretrained(part.model).dtype)
    tokenizer = _tokenizer(module, model, part.name)
    model.save_pretrained(target)
    tokenizer.save_pretrained(target)
    return state.about["round"] // state.about.get("exchanges", 1)


def _served(module: torch.nn.Module, name: str) -> Any:
    """Find the transformers model inside a module, and merge its adapters. Raises RequestError if there is none."""
    from transformers import PreTrainedModel

    each: Any
    for each in module.modules():
        if hasattr(each, "merge_and_unload"):  # as peft's models have it
            return each.merge_and_unload()
        if isinstance(each, PreTrainedModel):
            return each
    raise RequestError(f"{name}: the mesh serves models of transformers, and the module holds none")


def _tokenizer(module: torch.nn.Module, model: Any, name: str) -> Any:
    """Return the module's `tokenizer` attribute, or else load the tokenizer from the model's original folder."""
    from transformers import AutoTokenizer

    tokenizer = getattr(module, "tokenizer", None)
    if tokenizer is not None:
        return tokenizer
    try:
        if model.name_or_path:
            return AutoTokenizer.from_pretrained(model.name_or_path)
    except OSError, ValueError:
        pass  # the folder has no tokenizer
    raise RequestError(
        f"{name}: no tokenizer belongs to the model: load it from a folder with one, or set `tokenizer` of the module"
    )


if __name__ == "__main__":
    main(Path(sys.argv[1]))
