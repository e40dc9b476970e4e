"""Compares a shard's CPU time per token with the prediction from calibration.

    python -m benchmarks.compute.honest_layers [--backend pytorch|ggml|jax] [--model FOLDER] [--json]

One process with one thread calibrates as a daemon does, and then decodes with the real model's shards: whole, two
thirds and one third, without all-reduces. Backends other than PyTorch only run the whole model. This works on a busy
machine too: CPU time does not include other processes, though they still affect caches and memory.
"""

from __future__ import annotations

import argparse
import json
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from benchmarks.command import command
from benchmarks.compute.decode import DEFAULT_MODEL, load, whole
from mesh.cli.tables import table
from mesh.worker.checks.rows import LoneShard
from topology import Device, ModelSpec, Site, Snapshot, partition
from topology.constraints import Constraints
from topology.cost.computing import overhead_s
from topology.cost.weights import attention_bytes, kv_bytes, mlp_bytes
from topology.network.network_model import Node, build_network_model

PROMPT, TOKENS = 32, 32
#: Shard sizes, in thirds of the KV heads, the MLP columns and the output head's rows.
SHARDS = (3, 2, 1)


@dataclass(frozen=True, slots=True)
class Computed:
    """The predicted and measured milliseconds per token of a shard with `thirds` of every layer and of the head."""

    dtype: str
    thirds: int
    predicted_ms: float
    used_ms: float


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compute.honest_layers", description=__doc__)
    parser.add_argument("--backend", choices=("pytorch", "ggml", "jax"), default="pytorch")
    parser.add_argument("--model", default=str(DEFAULT_MODEL))
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    found = measure(options.model) if options.backend == "pytorch" else measure_whole(options.model, options.backend)
    if options.json:
        print(json.dumps([asdict(each) for each in found]))
        return 0
    rows = [
        [
            each.dtype,
            f"{each.thirds}/3",
            f"{each.predicted_ms:.1f}",
            f"{each.used_ms:.1f}",
            f"{each.predicted_ms / each.used_ms - 1:+.0%}",
        ]
        for each in found
    ]
    table(["dtype", "shard", "predicted ms", "CPU time ms", "error"], rows)
    return 0


def measure(path: str) -> list[Computed]:
    """Calibrate, then decode with each shard in each dtype."""
    import torch

    from mesh.devices import layers
    from mesh.devices.calibration import calibrate

    dtypes = ("float32", "bfloat16")
    speed = calibrate(
        torch, "cpu", threads=1, dtypes=dtypes, free_bytes=2**32, clock=time.thread_time, layers=layers.decoding
    )
    device = Device("cpu", "cpu", "", 2**40, 2**40, speed.flops, speed.memory_bandwidth, 0.0, decoding=speed.decoding)
    found = []
    for dtype in [each for each in dtypes if each in speed.decoding]:
        model = _spec(path, dtype)
        network = build_network_model(Snapshot((Site("here", "", (device,)),), ()), model, Constraints())
        found += [
            Computed(
                dtype, thirds, _predicted_ms(model, network.nodes["here"][0], thirds), _used_ms(path, dtype, thirds)
            )
            for thirds in SHARDS
        ]
    return found


def measure_whole(path: str, backend: str) -> list[Computed]:
    """Compare the plan's prediction with the CPU time of a step, for a backend that runs only whole layers."""
    from mesh.devices import ggml, jax
    from mesh.worker.backends.contract import BatchSlice
    from mesh.worker.backends.ggml import sizes
    from mesh.worker.backends.jax import support

    found = []
    for dtype in ("float32", "bfloat16"):
        spec, config = _spec(path, dtype), json.loads((Path(path) / "config.json").read_text())
        if backend == "jax":
            formats, speed = support.formats(spec, config), jax.figures(dtype, "cpu", 1, 2**32, time.process_time)
        else:
            formats, speed = sizes.formats(config, [], Path(path))[0], ggml.figures(dtype, 1, 2**32, time.process_time)
        form = next(each for each in formats if each.name == dtype)
        assert speed is not None, "4 GiB are enough for calibration"
        device = Device("cpu", "cpu", "", 2**40, 2**40, {dtype: 1e11}, 1e10, 0.0, decoding={form.held: speed})
        snapshot = Snapshot((Site("here", "", (device,)),), ())
        plan = partition(snapshot, replace(spec, formats=(form,)), {"backend": backend, "context": PROMPT + TOKENS})
        stage = load(backend, path, dtype, 1)
        stage.forward([BatchSlice(1, 0, PROMPT)], tokens=list(range(3, 3 + PROMPT)))
        times = []
        for place in range(PROMPT, PROMPT + TOKENS):
            began = time.process_time()
            stage.forward([BatchSlice(1, place, 1, num_logits=1)], tokens=[5])
            times.append(time.process_time() - began)
        found.append(Computed(form.held, 3, plan.predicted.compute_ms, 1e3 * sorted(times)[TOKENS // 4]))
        stage.close()
    return found


def _spec(path: str, dtype: str) -> ModelSpec:
    config: dict[str, Any] = json.loads((Path(path) / "config.json").read_text())
    heads, hidden = config["num_attention_heads"], config["hidden_size"]
    return ModelSpec(
        name="the model",
        layers=config["num_hidden_layers"],
        hidden=hidden,
        heads=heads,
        kv_heads=config["num_key_value_heads"],
        head_dim=config.get("head_dim") or hidden // heads,
        intermediate=config["intermediate_size"],
        vocab=config["vocab_size"],
        tied_embeddings=bool(config.get("tie_word_embeddings")),
        dtype=dtype,
        context=config["max_position_embeddings"],
    )


def _predicted_ms(model: ModelSpec, node: Node, thirds: int) -> float:
    groups = model.kv_heads * thirds // 3
    read = attention_bytes(model, groups) + mlp_bytes(model, model.intermediate * thirds // 3)
    read += kv_bytes(model, groups, PROMPT + TOKENS // 2)
    head = model.vocab * thirds // 3 * model.row_bytes
    return 1e3 * (model.layers * (read / node.speed + overhead_s([node])) + head / node.speed)


def _used_ms(path: str, dtype: str, thirds: int) -> float:
    import torch

    from mesh.worker.backends.contract import BatchSlice
    from mesh.worker.backends.pytorch.stage import StageModel

    a = whole(path, dtype, 1)
    cuts = {key: (0, getattr(a.shard, key)[1] * thirds // 3) for key in ("kv_heads", "columns", "vocabulary")}
    stage = StageModel.load(a.changed(**cuts))
    group: Any = None if thirds == 3 else LoneShard(2)
    times = []
    with torch.inference_mode():
        tokens = list(range(3, 3 + PROMPT))
        stage.forward([BatchSlice(1, 0, PROMPT)], tokens=tokens, group=group, timeout_s=1.0)
        for place in range(PROMPT, PROMPT + TOKENS):
            began = time.thread_time()
            stage.forward([BatchSlice(1, place, 1, num_logits=1)], tokens=[5], group=group, timeout_s=1.0)
            times.append(time.thread_time() - began)
    return 1e3 * sorted(times)[TOKENS // 4]


if __name__ == "__main__":
    command(main)
