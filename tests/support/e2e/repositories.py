"""A model's folder as a repository of the mock hub."""

import json

import numpy
from safetensors.numpy import save

from tests.support.e2e.small import CONFIG, HIDDEN, tensors
from tests.support.weights.mock_hub import files_of

COLUMNS = 8192


def repository(tiny):
    """The tiny model with layers of 4.5 MiB, in three files, and files that nobody needs."""
    random, weights = numpy.random.default_rng(1), tensors()
    for name in [name for name in weights if ".mlp." in name]:
        shape = (HIDDEN, COLUMNS) if "down" in name else (COLUMNS, HIDDEN)
        weights[name] = (random.standard_normal(shape) * 0.05).astype(numpy.float32)
    layers = {name: int(name.split(".")[2]) if ".layers." in name else 0 for name in weights}
    places = {name: f"model-0000{layer // 2 + 1}-of-00003.safetensors" for name, layer in layers.items()}
    files = {name: data for name, data in files_of(tiny).items() if name != "model.safetensors"}
    for file in set(places.values()):
        files[file] = save({name: each for name, each in weights.items() if places[name] == file}, {"format": "pt"})
    files["model.safetensors.index.json"] = json.dumps({"weight_map": places}).encode()
    files["config.json"] = json.dumps({**CONFIG, "intermediate_size": COLUMNS}).encode()
    return files
