"""Measures GPU decoding as a share of the memory-bandwidth bound, with 1.2 billion random weights in bfloat16.

    python -m benchmarks.compute.gpu [--device cuda:0] [--batch 32] [--context 512] [--steps 64] [--json]

Every step reads all weights and the KV caches once, so it takes at least their bytes divided by the bandwidth, which is
measured first, as calibration does. The rows: without CUDA graphs, with them, and with FlashAttention too where it is
installed. "Layers" is a stage that outputs hidden states, "whole" one that also copies logits to the host. `--layers 1
--width 64 --device cpu` tries the command where there is no GPU.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.command import command
from benchmarks.compute.decode import whole
from mesh.cli.tables import table

#: Attention heads for each KV head, and elements of a head.
GROUP, HEAD = 4, 64


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compute.gpu", description=__doc__)
    parser.add_argument("--device", default="cuda:0", help="torch's name for it")
    parser.add_argument("--batch", type=int, default=32, help="sequences that decode together")
    parser.add_argument("--context", type=int, default=512, help="positions that each has before")
    parser.add_argument("--steps", type=int, default=64)
    parser.add_argument("--layers", type=int, default=16)
    parser.add_argument("--width", type=int, default=2048, help="of a hidden state")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        _write(Path(folder), options.layers, options.width)
        rows = _measure(folder, options)
    if options.json:
        print(json.dumps(rows, indent=2))
        return 0
    cells = [[row["steps"], row["stage"], f"{row['tokens_per_s']:.0f}", f"{row['share']:.2f}"] for row in rows]
    table(["steps", "stage", "tokens/s", "share of the bound"], cells)
    return 0


def _write(folder: Path, layers: int, width: int) -> None:
    """Write a random model with the proportions of Llama 3.2 1B."""
    import torch
    from safetensors.torch import save_file

    heads, columns, vocabulary = width // HEAD, 4 * width, 64 * width
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "hidden_size": width,
        "intermediate_size": columns,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": max(1, heads // GROUP),
        "head_dim": HEAD,
        "vocab_size": vocabulary,
        "rms_norm_eps": 1e-5,
        "rope_theta": 500000.0,
        "max_position_embeddings": 1 << 17,
        "tie_word_embeddings": True,
        "hidden_act": "silu",
    }
    (folder / "config.json").write_text(json.dumps(config))
    kv = max(1, heads // GROUP) * HEAD
    shapes = {
        "self_attn.q_proj": (width, width),
        "self_attn.k_proj": (kv, width),
        "self_attn.v_proj": (kv, width),
        "self_attn.o_proj": (width, width),
        "mlp.gate_proj": (columns, width),
        "mlp.up_proj": (columns, width),
        "mlp.down_proj": (width, columns),
    }
    tensors = {"model.embed_tokens.weight": (vocabulary, width)}
    tensors |= {f"model.layers.{i}.{name}.weight": size for i in range(layers) for name, size in shapes.items()}
    made = {name: torch.empty(size, dtype=torch.bfloat16).normal_(std=width**-0.5) for name, size in tensors.items()}
    norms = [
        f"model.layers.{i}.{name}" for i in range(layers) for name in ("input_layernorm", "post_attention_layernorm")
    ]
    made |= {f"{name}.weight": torch.ones(width, dtype=torch.bfloat16) for name in (*norms, "model.norm")}
    save_file(made, folder / "model.safetensors")


def _measure(folder: str, options: argparse.Namespace) -> list[dict[str, Any]]:
    from dataclasses import replace

    import torch

    from mesh.devices.calibration import calibrate
    from mesh.worker.backends.pytorch.accelerated.choice import Accelerations, choose, graphs
    from mesh.worker.backends.pytorch.stage import StageModel

    threads = torch.get_num_threads()
    speed = calibrate(torch, options.device, threads=threads, dtypes=(), free_bytes=4 << 30, clock=time.perf_counter)
    room = options.context + options.steps + 16
    a = replace(whole(folder, "bfloat16", threads), device=options.device, context=room, requests=options.batch)
    found = []
    for steps, way in (("eager", lambda *_: Accelerations()), ("CUDA graphs", graphs), ("as chosen", choose)):
        for stage, last in (("layers", False), ("whole", True)):
            shard = a if last else a.changed(stages=2, vocabulary=(0, 0))
            model = StageModel.load(shard, choose=way)
            step_s = _step_s(model, options, wanted=int(last))
            read_bytes = model.weight_bytes + model.kv_bytes
            if not last:
                read_bytes -= model.vocab * model.hidden * 2  # of the embedding a few rows are read
            model.close()
            found.append(
                {
                    "steps": steps,
                    "stage": stage,
                    "batch": options.batch,
                    "tokens_per_s": options.batch / step_s,
                    "share": read_bytes / speed.memory_bandwidth / step_s,
                    "bandwidth": speed.memory_bandwidth,
                    "device": options.device,
                }
            )
    return found


def _step_s(model: Any, options: argparse.Namespace, *, wanted: int) -> float:
    """The median seconds of a decode step. The first quarter is not counted, because CUDA graphs are captured then."""
    from mesh.worker.backends.contract import BatchSlice

    for number in range(options.batch):
        model.forward([BatchSlice(number, 0, options.context)], tokens=[number + 1] * options.context)
    times = []
    for place in range(options.context, options.context + options.steps):
        parts = [BatchSlice(number, place, 1, wanted) for number in range(options.batch)]
        began = time.perf_counter()
        model.forward(parts, tokens=[place % 64 + 1] * options.batch)
        times.append(time.perf_counter() - began)
    return sorted(times[options.steps // 4 :])[len(times[options.steps // 4 :]) // 2]


if __name__ == "__main__":
    command(main)
