"""Builds the planner's `ModelSpec` of safetensors that llama.cpp converts, for a site without PyTorch."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from mesh.errors import WorkerError
from mesh.models.converted import rope_of
from mesh.models.files import weight_files
from mesh.models.safetensors_header import read_header
from mesh.worker.backends.ggml.files.checkpoint import Checkpoint
from mesh.worker.backends.ggml.files.slices import HEAD, without_weights
from mesh.worker.backends.ggml.library import library
from mesh.worker.backends.ggml.survey import check_loadable
from mesh.worker.loader.header_spec import decoder_spec, default_dtype
from topology.model import ModelSpec

#: PyTorch's names of the dtypes of safetensors that a model can run in.
_DTYPES: Final = {"F32": "float32", "BF16": "bfloat16", "F16": "float16"}


def checkpoint_spec(folder: Path, config: Mapping[str, Any]) -> ModelSpec:
    """Build the spec from the files' headers. Raises ModelError if they do not fit the config."""
    with closing(Checkpoint(folder, "")) as model:
        held = without_weights(model, str(folder))
        with suppress(WorkerError):  # without a llama.cpp here, the sites that compute check it
            check_loadable(library(), held, str(folder))
    family = model.settings["general.architecture"]
    complete = {
        **config,
        "num_key_value_heads": model.settings[f"{family}.attention.head_count_kv"],
        "head_dim": model.settings[f"{family}.attention.key_length"],
        "vocab_size": held.vocab,
        "tie_word_embeddings": HEAD not in model.shapes,
        "rope_parameters": None if family == "gemma3" else rope_of(config),  # its length includes the scaling
    }
    stored = {name: entry.dtype for file in weight_files(folder) for name, entry in read_header(file).items()}
    dtype = default_dtype(config, (_DTYPES.get(stored[name], "") for name in sorted(stored)))
    return replace(decoder_spec(model.shapes, complete, folder.name), dtype=dtype)
