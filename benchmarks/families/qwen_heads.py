"""Writes tiny Qwen3.5 and Qwen3-Next checkpoints with `mtp.*` tensors, and compares their drafts with llama.cpp's.

python -m benchmarks.families.qwen_heads LLAMA_CPP     the folder of llama.cpp's source, for its converter
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from safetensors.numpy import save_file
from transformers import CONFIG_MAPPING, AutoModelForCausalLM, AutoModelForImageTextToText

from benchmarks.families import tiny
from benchmarks.families.tiny_gguf import random_values
from benchmarks.families.tiny_heads import counting, load, own_drafts, report
from mesh.models.tensor_names import EMBEDDING, HEAD, text_name
from mesh.protocol.assignment import assignments
from mesh.worker.backends.contract import Backend, head_of
from mesh.worker.inspect import _spec
from mesh.worker.loader.draft_head import QWEN_FAMILIES
from mesh.worker.loader.source import open_model
from mesh.worker.loading import load_stage
from topology import Device, Link, Site, Snapshot, partition

#: The tensors whose experts are stored one by one, by family. Qwen3.5-35B-A3B stacks the model's, but not the head's.
_UNSTACKED: Final = {"qwen3_next": ("model.", "mtp."), "qwen3_5_moe": ("mtp.",)}
_COUNTING: Final = {EMBEDDING: "token_embd.weight", HEAD: "output.weight", "mtp.fc.weight": "eh_proj.weight"}
#: Runs llama.cpp's converter, without a tokenizer, in a process of its own: it needs the `gguf` package beside it.
_CONVERTER: Final = f"""
import json, pathlib, sys
sys.path[:0] = [sys.argv[1], sys.argv[1] + "/gguf-py"]
import conversion, gguf
for folder in map(pathlib.Path, sys.argv[2:]):
    converter = conversion.get_model_class(json.loads((folder / "config.json").read_text())["architectures"][0])
    converter.set_vocab = lambda self: (self._set_vocab_none(), self.gguf_writer.add_vocab_size({tiny.VOCAB}))
    converter(folder, gguf.LlamaFileType.ALL_F32, folder.with_suffix(".gguf"), eager=True).write()
"""


def write_qwen(family: str, folder: Path, *, noise: float | None = None, **changes: Any) -> None:
    """Write a checkpoint of one of `QWEN_FAMILIES` as its makers do. `changes` are those of the decoder's settings.

    The weights depend only on the tensors' names. `noise` is as for `tiny_heads.write_with_head`.
    """
    settings = tiny.settings(CONFIG_MAPPING[family], family)
    text, has_vision = settings.get("text_config", settings), "text_config" in settings
    rope: dict[str, Any] = {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 0.5}
    text |= {"rope_parameters": rope | ({} if family == "qwen3_next" else {"mrope_section": [2, 1, 1]}), **changes}
    config = CONFIG_MAPPING[family](**settings | {"tie_word_embeddings": text.get("tie_word_embeddings", False)})
    with torch.device("meta"):
        model = (AutoModelForImageTextToText if has_vision else AutoModelForCausalLM).from_config(config)
    config.architectures = [type(model).__name__]
    config.save_pretrained(folder)
    shapes = {name: tuple(tensor.shape) for name, tensor in model.state_dict().items()}
    if config.tie_word_embeddings:
        del shapes[HEAD]
    tensors = {name: _values(text_name(name), shape, noise) for name, shape in (shapes | _head_shapes(shapes)).items()}
    for name in [name for name in tensors if ".experts." in name and name.startswith(_UNSTACKED.get(family, ()))]:
        experts, _, kind = name.rpartition(".")
        parts = kind.removesuffix("_proj").split("_")
        for expert, values in enumerate(tensors.pop(name)):
            matrices = zip(parts, np.split(values, len(parts)), strict=True)
            tensors |= {f"{experts}.{expert}.{part}_proj.weight": matrix for part, matrix in matrices}
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})


def _head_shapes(shapes: dict[str, tuple[int, ...]]) -> dict[str, tuple[int, ...]]:
    """The names and shapes of the `mtp.*` tensors for a model with these."""
    layer = next(name.partition("self_attn.")[0] for name in shapes if "self_attn." in name)
    (hidden,) = shapes[f"{layer}input_layernorm.weight"]
    found = {name.replace(layer, "mtp.layers.0."): shape for name, shape in shapes.items() if name.startswith(layer)}
    found |= {f"mtp.{name}.weight": (hidden,) for name in ("pre_fc_norm_embedding", "pre_fc_norm_hidden", "norm")}
    return found | {"mtp.fc.weight": (hidden, 2 * hidden)}


def _values(name: str, shape: tuple[int, ...], noise: float | None) -> np.ndarray:
    if noise is not None and name in _COUNTING:
        return counting(_COUNTING[name], shape, noise)
    values: npt.NDArray[np.float32] = random_values(name, shape)
    if "norm" in name and "linear_attn" not in name:  # these norms multiply by one plus their weight
        return values - 1
    return values * np.float32(noise if noise is not None and re.search(r"\.(o|out|down)_proj", name) else 1)


def _pytorch_stages(folder: Path) -> list[Backend]:
    sites = tuple(Site(name, "", (Device("cpu0", "cpu", "", 2**30, 2**30, {"float32": 1e9}, 1e9),)) for name in "ab")
    snapshot = Snapshot(sites, (Link("a", "b", 0.08), Link("b", "a", 0.08)))
    plan = partition(snapshot, _spec(open_model(str(folder)), folder), {"stages": 2, "context": 128})
    parts = assignments(plan, job="", epoch=(0, ""), model=str(folder)).values()
    return [load_stage(replace(each, device="cpu", threads=1), None, lambda *_: None) for each in parts]


def _llama_cpp_stages(path: Path) -> Sequence[Backend]:
    stages = load(path, [0, tiny.LAYERS])
    # llama.cpp's server feeds the head a row for a text's first token, with a state of zeros. vLLM and PyTorch do not.
    head: Any = head_of(stages[-1])
    filled = head.filled
    head.filled = lambda seq_id: filled(seq_id) or -1
    return stages


def compared(folder: Path) -> str:
    """Print llama.cpp's tokens and drafts, and compare those of two PyTorch stages. Returns "equal" if they are."""
    ours, theirs = own_drafts(_pytorch_stages(folder)), own_drafts(_llama_cpp_stages(folder.with_suffix(".gguf")))
    print(theirs)
    return "equal" if ours == theirs else f"wrong: {ours}"


def main() -> int:
    """Print the result for each family. Returns 1 if any is wrong."""
    parser = argparse.ArgumentParser(description="Compare PyTorch's drafts from Qwen's MTP heads with llama.cpp's.")
    parser.add_argument("llama_cpp", type=Path, help="the folder of llama.cpp's source")
    source = parser.parse_args().llama_cpp
    with tempfile.TemporaryDirectory() as scratch:
        folders = [Path(scratch) / family for family in QWEN_FAMILIES]
        for folder in folders:
            write_qwen(folder.name, folder)
        subprocess.run([sys.executable, "-c", _CONVERTER, source, *folders], check=True, timeout=300)
        return report((f"{folder.name:16}", partial(compared, folder)) for folder in folders)


if __name__ == "__main__":
    raise SystemExit(main())
