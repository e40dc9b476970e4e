"""Small matrices as the libraries of each quantised format store them."""

import itertools
import json
from pathlib import Path

import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from mesh.worker.loader.source import open_model

#: What scripts/quantise_layers.py had the libraries make.
LAYERS_FILE = Path(__file__).with_name("quantised_layers.safetensors")
with safe_open(LAYERS_FILE, "pt") as file:
    CASES = {name: json.loads(config) for name, config in file.metadata().items()}
AWQ_ORDER = [0, 2, 4, 6, 1, 3, 5, 7]


def source(folder, tensors, quantised):
    (folder / "config.json").write_text(json.dumps({"model_type": "llama", "quantization_config": quantised}))
    save_file(tensors, folder / "model.safetensors")
    return open_model(str(folder))


def slices(shape):
    """Blocks that begin and end inside groups, and the whole."""
    return itertools.product(*({(0, size), (size // 3, size), (1, size // 2 + 1)} for size in shape))


def library_made(name):
    found = load_file(LAYERS_FILE).items()
    return {key.removeprefix(f"{name}/"): tensor for key, tensor in found if key.startswith(f"{name}/")}


def words(codes, axis, order=range(8)):
    """Eight codes of four bits in each whole number, along an axis."""
    parts = codes.int().unflatten(axis, (-1, 8)).unbind(axis + 1)
    return sum((parts[place] << 4 * shift for shift, place in enumerate(order)), torch.zeros_like(parts[0]))
