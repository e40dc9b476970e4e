"""An encoder as one whole stage, computed by transformers: for embeddings, and for a reranker's scores.

A token id of type 1, which the second text of a pair has, arrives with the vocabulary's size added.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file

from mesh.errors import ModelError, one_line
from mesh.models.families import is_reranker
from mesh.models.files import read_config, weight_files
from mesh.models.resolve import resolve
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import Progress
from mesh.worker.backends.encoder_stage import WholeInputStage
from mesh.worker.loader.shard import TORCH_DTYPES
from mesh.worker.measures.memory import check_bytes


class EncoderStage(WholeInputStage):
    """The backend for encoder models: embeddings and rerankers. Create it with `load`."""

    def __init__(self, a: Assignment, model: Any, *, scores: bool) -> None:
        self._token_ids: int = model.config.vocab_size
        super().__init__(a, model.config.hidden_size, 2 * self._token_ids)
        self.numeric_class = f"pytorch {a.dtype}"
        self.weight_bytes = sum(each.nbytes for each in model.parameters())
        self._model = model
        self._scores = scores

    @classmethod
    def load(cls, a: Assignment, progress: Progress) -> EncoderStage:
        """Load the whole model. Raises ModelError, and WorkerError where it takes more memory than was granted."""
        folder = resolve(a.model)
        if a.stages > 1 or a.size > 1:
            raise ModelError(f"{folder}: an encoder runs on one device only")
        if a.threads > 0:
            torch.set_num_threads(a.threads)
        config = read_config(folder)
        stage = cls(a, _loaded(folder, config, TORCH_DTYPES[a.dtype]).to(a.device), scores=is_reranker(config))
        check_bytes(a, stage.weight_bytes, 0)
        progress(stage.weight_bytes, stage.weight_bytes)
        return stage

    @torch.inference_mode()
    def _encode(self, inputs: Sequence[list[int]]) -> list[np.ndarray]:
        """Return each input's hidden states, float32 [tokens, hidden], or a reranker's score [1, 1]."""
        if not inputs:
            return []
        config, longest = self._model.config, max(map(len, inputs))
        padded = [[*each, *[config.pad_token_id or 0] * (longest - len(each))] for each in inputs]
        ids = torch.tensor(padded, device=self._a.device)
        lengths = torch.tensor([len(each) for each in inputs], device=ids.device)
        given = {
            "input_ids": ids % self._token_ids,
            "attention_mask": (torch.arange(longest, device=ids.device) < lengths[:, None]).long(),
        }
        if getattr(config, "type_vocab_size", 0) > 1:
            given["token_type_ids"] = ids // self._token_ids
        output = self._model(**given, return_dict=True)
        self.layers_computed += 1
        if self._scores:
            return list(output.logits[:, None].float().cpu().numpy())
        hidden = output.last_hidden_state.float().cpu().numpy()
        return [rows[: len(each)] for rows, each in zip(hidden, inputs, strict=True)]

    def close(self) -> None:
        """Free the weights. Nothing can be computed afterwards."""
        self._model = None


def _loaded(folder: Path, config: dict[str, Any], dtype: torch.dtype) -> Any:
    """Build the transformers model and load the folder's weights. Raises ModelError."""
    import transformers

    # Settings that name code, kernels or other files are left out.
    plain = {key: value for key, value in config.items() if not key.endswith(("_implementation", "_map", "_weights"))}
    table = "MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING" if is_reranker(config) else "MODEL_MAPPING"
    try:
        settings = transformers.AutoConfig.for_model(**plain)
        # Copies, because `load_file` maps the file, which may change.
        weights = {name: each.clone() for path in weight_files(folder) for name, each in load_file(path).items()}
        model, report = getattr(transformers, table)[type(settings)].from_pretrained(
            None, config=settings, state_dict=weights, dtype=dtype, output_loading_info=True
        )
    except ModelError, MemoryError:
        raise
    except Exception as error:  # both libraries raise what they like
        raise ModelError(f"{folder} cannot be loaded as an encoder: {one_line(error)[:200]}") from error
    # An embedding model does not use its pooler layer, and some files lack it.
    missing = [name for name in report["missing_keys"] if is_reranker(config) or not name.startswith("pooler.")]
    if missing:
        raise ModelError(f"{folder} has no tensor {min(missing)}: fetch the model again")
    return model.eval()
