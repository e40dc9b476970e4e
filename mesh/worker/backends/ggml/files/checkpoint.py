"""Converts a safetensors checkpoint as llama.cpp's own converter would, a few rows at a time.

The supported families are in `mesh.models.converted`. Settings that llama.cpp would silently ignore are
refused by name. Tensor names come from gguf-py.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
from gguf import MODEL_ARCH, MODEL_ARCH_NAMES, TensorNameMap, get_tensor_name_map

from mesh.errors import ModelError
from mesh.models.converted import FAMILIES, rope_of
from mesh.models.files import read_config
from mesh.models.tensor_names import by_module
from mesh.worker.backends.ggml.files.numbers import Numbers
from mesh.worker.backends.ggml.files.repacking import kind_of, repacked
from mesh.worker.backends.ggml.files.tensors import Tensor, converted, from_rows
from mesh.worker.backends.ggml.support import FORMATS, refusal

_EXPERT: Final = re.compile(r"\.experts\.(\d+)\.")
_EXPERTS: Final = {
    "expert_count": "num_experts",
    "expert_used_count": "num_experts_per_tok",
    "expert_feed_forward_length": "moe_intermediate_size",
    "expert_shared_feed_forward_length": "shared_expert_intermediate_size",
}
_CAPS: Final = ("attn_logit_softcapping", "final_logit_softcapping")
_ROPE_FACTORS = "rope_freqs.weight"
#: The tensors whose rows the `llama` architecture wants in pairs, for its rotary layout.
_PAIRED = ("attn_q", "attn_k")
#: Gives rows of a tensor of the files, from its name, the first row and how many.
StoredRows = Callable[[str, int, int], np.ndarray]


class Checkpoint:
    """A Hugging Face checkpoint (config.json and safetensors), read under llama.cpp's setting and tensor names.

    Implements `mesh.worker.backends.ggml.files.slices.Model`.
    """

    def __init__(self, folder: Path, format: str, dtype: str = "float32") -> None:
        """Open the checkpoint in `folder`, to be read with its matrices in the weight format `format`.

        Without a `format`, quantised matrices keep their codes if llama.cpp has types for them all (`repacks`);
        otherwise all matrices are in `dtype`.
        """
        config = read_config(folder)
        self._folder, self._numbers = folder, Numbers(folder, config)
        names, tied = by_module(self._numbers.shapes, config)
        self._kind = FORMATS[format or dtype]
        self.settings, self._head_dim = _settings(config, folder)
        self._family = self.settings["general.architecture"]
        found: dict[str, dict[int, str]] = {}
        for name, short, expert in _names(names, self._family, config["num_hidden_layers"], folder):
            if not (tied and short == "output.weight"):
                found.setdefault(short, {})[expert] = names[name]
        #: The checkpoint's tensor names for each llama.cpp name; several for a matrix that each expert has.
        self._stored = {short: [parts[expert] for expert in sorted(parts)] for short, parts in found.items()}
        self.shapes = {
            name: (len(parts), *self._numbers.shapes[parts[0]]) if len(parts) > 1 else self._numbers.shapes[parts[0]]
            for name, parts in self._stored.items()
        }
        quantisation = config.get("quantization_config") or {}
        kinds = {name: kind_of(packed, quantisation) for name, packed in self._numbers.packed.items()}
        alike = all(len({kinds.get(part) for part in parts}) == 1 for parts in self._stored.values())
        #: Whether it is quantised, and llama.cpp has a type for the codes of every matrix, one for all its experts.
        self.repacks = bool(kinds) and all(kinds.values()) and alike
        self._own_kinds = kinds if self.repacks and not format else {}
        self._factors = _rope_factors(config, self._head_dim)
        if self._factors is not None:
            self.shapes[_ROPE_FACTORS] = self._factors.shape

    def tensor(self, name: str, called: str) -> Tensor:
        """Return the tensor that llama.cpp calls `name`, renamed to `called`. Vectors are float32, as llama.cpp
        requires.
        """
        if name == _ROPE_FACTORS and self._factors is not None:
            factors = self._factors[None]
            return converted(called, self.shapes[name], "F32", lambda first, count: factors)
        stored, shape = self._stored[name][0], self.shapes[name]
        self._numbers.check(stored)
        paired = is_paired(self._family, name)
        if name.endswith("norm.weight") and self._family.startswith("gemma"):  # stored as what they differ from 1 by
            return converted(
                called, shape, "F32", lambda first, count: 1 + self._rows(self._numbers.rows, stored, False, 0, 1)
            )
        # The experts' router is small, and stays in float32 as in llama.cpp's own converter.
        exact = len(shape) == 1 or "ffn_gate_inp" in name
        kind = "F32" if exact else self._kind
        read: StoredRows = self._numbers.rows
        make = converted
        if stored in self._own_kinds and not exact:
            kind, read, make = self._own_kinds[stored], self._repacked, from_rows
        elif self._own_kinds and not exact:
            kind = self._numbers.kind(stored)
        if len(self._stored[name]) > 1:
            return make(called, shape, kind, partial(self._experts, read, self._stored[name]))
        return make(called, shape, kind, partial(self._rows, read, stored, paired))

    def close(self) -> None:
        """Close the files."""
        self._numbers.close()

    def _repacked(self, stored: str, first: int, count: int) -> np.ndarray:
        try:
            return repacked(self._numbers.factors(stored, first, count), self._own_kinds[stored])
        except ValueError as error:
            what = f"tensor {stored} has {error}, unlike what its config.json says"
            raise ModelError(f"{self._folder}: {what}: plan with pytorch") from error

    def _experts(self, read: StoredRows, parts: Sequence[str], first: int, count: int) -> np.ndarray:
        """Read `count` rows, from row `first` on, of the experts' matrices as if they were concatenated by rows."""
        each, found = self._numbers.shapes[parts[0]][0], []
        while count:
            expert, row = divmod(first, each)
            found.append(read(parts[expert], row, min(count, each - row)))
            first, count = first + len(found[-1]), count - len(found[-1])
        return np.concatenate(found)

    def _rows(self, read: StoredRows, stored: str, paired: bool, first: int, count: int) -> np.ndarray:
        shape = self._numbers.shapes[stored]
        if len(shape) == 1:
            vector = self._numbers.rows(stored, 0, shape[0])
            return (vector.take(pairs(0, len(vector), self._head_dim)) if paired else vector).reshape(1, -1)
        if not paired:
            return read(stored, first, count)
        start = first - first % self._head_dim
        stop = -(-(first + count) // self._head_dim) * self._head_dim
        heads = read(stored, start, stop - start)
        rows: np.ndarray = heads.take(pairs(first, count, self._head_dim) - start, axis=0)
        return rows


def is_paired(family: str, name: str) -> bool:
    """Whether the rows of the llama.cpp tensor `name` are those of the checkpoint in the order of `pairs`."""
    return family == "llama" and name.split(".")[-2] in _PAIRED


def tensor_names(family: str, layers: int) -> TensorNameMap:
    """Return gguf-py's table from the names of transformers to those of a llama.cpp architecture."""
    number = next(number for number, name in MODEL_ARCH_NAMES.items() if name == family)
    return get_tensor_name_map(MODEL_ARCH(number), layers)


def pairs(first: int, count: int, head_dim: int) -> np.ndarray:
    """Return the checkpoint's row index for each of llama.cpp's rows, where elements that RoPE rotates together are
    adjacent.
    """
    rows = np.arange(first, first + count)
    within = rows % head_dim
    return rows - within + within % 2 * (head_dim // 2) + within // 2


def _names(names: Iterable[str], family: str, layers: int, where: Path) -> Iterator[tuple[str, str, int]]:
    """Yield each tensor's transformers name, its llama.cpp name, and its expert's index (0 if it has no expert).

    Raises ModelError for a layer's tensor that llama.cpp does not know.
    """
    table = tensor_names(family, layers)
    for name in names:
        expert = _EXPERT.search(name)
        short = table.get_name(_EXPERT.sub(".experts.", name), try_suffixes=(".weight", ".bias"))
        if short is not None:
            yield name, short, int(expert[1]) if expert else 0
        elif name.startswith("model.layers.") and "rotary_emb" not in name:
            raise ModelError(f"{where}: tensor {name} is none of llama.cpp's {family}: plan with pytorch")


def _settings(config: Mapping[str, Any], folder: Path) -> tuple[dict[str, Any], int]:
    """Return the model's GGUF metadata and its head size. Raises ModelError for settings that llama.cpp would
    ignore.
    """
    wrong = refusal(config)
    if wrong:
        raise ModelError(f"{folder}: {wrong}: plan with pytorch")
    family, rope = FAMILIES[config["model_type"]], rope_of(config)
    heads, hidden = config["num_attention_heads"], config["hidden_size"]
    head_dim = int(config.get("head_dim") or hidden // heads)
    values = {
        "block_count": config["num_hidden_layers"],
        "context_length": config["max_position_embeddings"],
        "embedding_length": hidden,
        "feed_forward_length": config["intermediate_size"],
        "attention.head_count": heads,
        "attention.head_count_kv": config.get("num_key_value_heads") or heads,
        "attention.key_length": head_dim,
        "attention.value_length": head_dim,
        "attention.layer_norm_rms_epsilon": float(config["rms_norm_eps"]),
        "rope.dimension_count": head_dim,
        "rope.freq_base": float(rope["rope_theta"]),
    }
    if rope["rope_type"] == "linear":
        values |= {"rope.scaling.type": "linear", "rope.scaling.factor": float(rope["factor"])}
    if family in ("gemma2", "gemma3"):
        kinds = config.get("layer_types")
        values |= {
            "attention.sliding_window": config["sliding_window"],
            "attention.sliding_window_pattern": kinds and [kind == "sliding_attention" for kind in kinds],
            **{cap: float(config[cap]) for cap in _CAPS if config.get(cap)},
        }
    values |= {key: config.get(name) for key, name in _EXPERTS.items()}
    values["expert_count"] = config.get("num_local_experts") or values["expert_count"]
    if family == "gemma3":
        values["rope.freq_base_swa"] = float(rope_of(config, "sliding_attention")["rope_theta"])
    values = {key: value for key, value in values.items() if value is not None}
    return {"general.architecture": family, **{f"{family}.{key}": value for key, value in values.items()}}, head_dim


def _rope_factors(config: Mapping[str, Any], head_dim: int) -> np.ndarray | None:
    """Return the divisor of each RoPE frequency under Llama 3's scaling, or None for other RoPE types."""
    rope = rope_of(config)
    if rope["rope_type"] != "llama3":
        return None
    wavelengths = 2 * np.pi * float(rope["rope_theta"]) ** (np.arange(0, head_dim, 2) / head_dim)
    low, high = float(rope["low_freq_factor"]), float(rope["high_freq_factor"])
    original = rope.get("original_max_position_embeddings") or config["max_position_embeddings"]
    smooth = np.clip((original / wavelengths - low) / (high - low), 0, 1)
    factors: np.ndarray = (1 / ((1 - smooth) / rope["factor"] + smooth)).astype(np.float32)
    return factors
