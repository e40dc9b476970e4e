"""A synthetic model for llama.cpp, on which devices are measured."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from mesh.protocol.assignment import Assignment
from mesh.worker.backends.ggml.context import Context
from mesh.worker.backends.ggml.files.shards import shard_of
from mesh.worker.backends.ggml.files.slices import cut
from mesh.worker.backends.ggml.files.tensors import Tensor
from mesh.worker.backends.ggml.library import library
from mesh.worker.backends.ggml.outline import GraphOutline
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.backends.synthetic import HEAD_DIM, Size


class ZeroLayers:
    """A synthetic model of identical all-zero layers with GGUF tensor names, for timing llama.cpp.

    Implements `mesh.worker.backends.ggml.files.slices.Model`. Its layers are a middle stage, or the `whole` model.
    """

    def __init__(self, size: Size, layers: int, format: str, *, whole: bool = False) -> None:
        hidden, kv_heads, columns = size
        heads, kv = 2 * kv_heads * HEAD_DIM, kv_heads * HEAD_DIM
        self.layers, self._whole = layers, whole
        self._kind = {"float32": "F32", "bfloat16": "BF16", "float16": "F16"}.get(format, format.upper())
        one = {
            "attn_norm": (hidden,),
            "attn_q": (heads, hidden),
            "attn_k": (kv, hidden),
            "attn_v": (kv, hidden),
            "attn_output": (hidden, heads),
            "ffn_norm": (hidden,),
            "ffn_gate": (columns, hidden),
            "ffn_up": (columns, hidden),
            "ffn_down": (hidden, columns),
        }
        self.weights = sum(math.prod(each) for each in one.values())
        self.shapes: dict[str, tuple[int, ...]] = {"token_embd.weight": (32, hidden), "output_norm.weight": (hidden,)}
        blocks = layers if whole else layers + 2  # a middle stage lies between two layers that it does not hold
        self.shapes |= {f"blk.{layer}.{name}.weight": each for layer in range(blocks) for name, each in one.items()}
        settings = {
            "block_count": blocks,
            "context_length": 2048,
            "embedding_length": hidden,
            "feed_forward_length": columns,
            "attention.head_count": 2 * kv_heads,
            "attention.head_count_kv": kv_heads,
            "attention.layer_norm_rms_epsilon": 1e-5,
            "attention.key_length": HEAD_DIM,
            "attention.value_length": HEAD_DIM,
            "rope.dimension_count": HEAD_DIM,
        }
        self.settings: Mapping[str, Any] = {
            "general.architecture": "llama",
            **{f"llama.{key}": value for key, value in settings.items()},
        }

    @property
    def layer_bytes(self) -> int:
        """Bytes of one layer."""
        return sum(self.tensor(name, name).nbytes for name in self.shapes if name.startswith("blk.0."))

    def tensor(self, name: str, called: str) -> Tensor:
        """An all-zero tensor with the shape of the weight `name`, under the name `called`."""

        def read(_: int, into: memoryview) -> None:
            into[:] = bytes(len(into))

        shape = self.shapes[name]
        return Tensor(called, shape, self._kind if len(shape) > 1 else "F32", read)

    def close(self) -> None:
        """Do nothing: this model has no open files."""

    def outline(self) -> GraphOutline | None:
        """What llama.cpp reports of the model's graph; None if its settings tell."""
        return None

    def load(self, assignment: Assignment) -> GgmlStage:
        """Load the layers as a llama.cpp stage."""
        return self.stage(self.assigned(assignment))

    def assigned(self, middle: Assignment) -> Assignment:
        """The place of the layers in this model, for a `mesh.worker.backends.synthetic.middle_stage`."""
        if self._whole:
            return replace(middle, stage=0, stages=1, whole_models=True)
        return replace(middle, start=middle.start + 1, end=middle.end + 1)

    def stage(self, assignment: Assignment) -> GgmlStage:
        """Load the layers of an assignment by their numbers in this model. A shard's all-reduces exchange nothing."""
        held = cut(self, assignment, self.outline())
        held = shard_of(held, assignment) if assignment.size > 1 else held
        return GgmlStage(assignment, held, Context(library(), held, assignment, lambda done, total: None))
