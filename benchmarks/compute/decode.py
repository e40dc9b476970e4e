"""Measures decoding on one device against transformers' `generate`, and the memory of a worker.

    python -m benchmarks.compute.decode [--model FOLDER] [--threads 1] [--batch 1] [--tokens 64] [--rounds 3] [--json]
        [--backend pytorch | ggml | jax]

Both run alternately in this process on the same threads, so that other load on the machine affects both alike; the best
round of each counts. `--batch` sequences decode in every step, and their tokens are summed. Memory is measured in a
fresh process that loads the model and decodes, as a worker does.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.command import command
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import Backend, BatchSlice
from topology.units import format_bytes

PROMPT = 32
DEFAULT_MODEL = Path(__file__).resolve().parents[2] / ".models" / "SmolLM2-135M-Instruct"


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compute.decode", description=__doc__)
    parser.add_argument("--backend", choices=("pytorch", "ggml", "jax"), default="pytorch")
    parser.add_argument("--model", default=str(DEFAULT_MODEL))
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--batch", type=int, default=1)
    parser.add_argument("--tokens", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--dtype", action="append", choices=("float32", "bfloat16"))
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--memory-of", choices=("float32", "bfloat16"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.memory_of:
        print(json.dumps(_memory(options.backend, options.model, options.memory_of, options.threads)))
        return
    results = [_measure(options, dtype) for dtype in options.dtype or ("float32", "bfloat16")]
    if options.json:
        print(json.dumps(results))
        return
    for result in results:
        print(
            f"{result['backend']} {result['dtype']:9} {result['threads']} threads, batch {result['batch']}:"
            f" decode {result['mesh_tokens_per_s']:.1f} tokens/s,"
            f" transformers {result['transformers_tokens_per_s']:.1f} (x{result['speedup']:.2f});"
            f" prefill {result['mesh_prefill_tokens_per_s']:.0f};"
            f" memory {format_bytes(result['rss_bytes'])}, of it weights {format_bytes(result['weight_bytes'])}"
        )


def whole(model: str, dtype: str, threads: int) -> Assignment:
    """The assignment of one CPU that holds the whole model."""
    config: dict[str, Any] = json.loads((Path(model) / "config.json").read_text())
    return Assignment.of(
        job="benchmark",
        epoch=(1, "benchmark"),
        model=model,
        dtype=dtype,
        device="cpu",
        threads=threads,
        memory_bytes=0,
        context=1024,
        stage=0,
        stages=1,
        start=0,
        end=config["num_hidden_layers"],
        rank=0,
        size=1,
        kv_heads=(0, config["num_key_value_heads"]),
        columns=(0, config["intermediate_size"]),
        vocabulary=(0, config["vocab_size"]),
    )


def _measure(options: argparse.Namespace, dtype: str) -> dict[str, Any]:
    import torch
    from transformers import AutoModelForCausalLM

    torch.set_num_threads(options.threads)
    stage = load(options.backend, options.model, dtype, options.threads)
    reference = AutoModelForCausalLM.from_pretrained(options.model, dtype=getattr(torch, dtype))
    prompts = [list(range(100 + number, 100 + number + PROMPT)) for number in range(options.batch)]
    ids = torch.tensor(prompts)
    ours, theirs, prefill = [], [], []
    same = False
    for turn in range(options.rounds + 1):  # the first one warms up
        begun = time.perf_counter()
        made = [_said(stage, 0, prompts)]
        started = time.perf_counter()
        for place in range(PROMPT, PROMPT + options.tokens - 1):
            made.append(_said(stage, place, [[token] for token in made[-1]]))
        ended = time.perf_counter()
        begun_reference = time.perf_counter()
        one = reference.generate(ids, max_new_tokens=1, do_sample=False, eos_token_id=None, pad_token_id=0)
        started_reference = time.perf_counter()
        del one
        found = reference.generate(
            ids, max_new_tokens=options.tokens, do_sample=False, eos_token_id=None, pad_token_id=0
        )
        ended_reference = time.perf_counter()
        same = found[:, PROMPT:].T.tolist() == made
        if turn:
            prefill.append(options.batch * PROMPT / (started - begun))
            ours.append(options.batch * (options.tokens - 1) / (ended - started))
            first = started_reference - begun_reference
            theirs.append(options.batch * (options.tokens - 1) / (ended_reference - started_reference - first))
    command = [sys.executable, "-m", "benchmarks.compute.decode", "--model", options.model, "--memory-of", dtype]
    command += ["--backend", options.backend]
    command += ["--threads", str(options.threads)]
    environment = {**os.environ, "OMP_NUM_THREADS": str(options.threads)}
    memory = json.loads(subprocess.run(command, check=True, capture_output=True, timeout=600, env=environment).stdout)
    return {
        "backend": options.backend,
        "dtype": dtype,
        "threads": options.threads,
        "batch": options.batch,
        "tokens": options.tokens,
        "mesh_tokens_per_s": max(ours),
        "transformers_tokens_per_s": max(theirs),
        "speedup": max(ours) / max(theirs),
        "mesh_prefill_tokens_per_s": max(prefill),
        "same_tokens": same,
        **memory,
    }


def _said(stage: Backend, position: int, tokens: list[list[int]]) -> list[int]:
    """Run one batched step, and return the greedy next token of each sequence."""
    parts = [BatchSlice(number, position, len(each), num_logits=1) for number, each in enumerate(tokens)]
    logits = stage.forward(parts, tokens=[token for each in tokens for token in each]).logits
    assert logits is not None
    said: list[int] = logits.argmax(1).tolist()
    return said


def load(backend: str, model: str, dtype: str, threads: int) -> Backend:
    """Load the whole model into a backend."""
    from mesh.worker.loading import load_stage

    return load_stage(replace(whole(model, dtype, threads), backend=backend), None, lambda done, total: None)


def _memory(backend: str, model: str, dtype: str, threads: int) -> dict[str, int]:
    import psutil

    stage = load(backend, model, dtype, threads)
    for place in range(8):
        _said(stage, place, [[100 + place]])
    info = psutil.Process().memory_full_info()
    return {"rss_bytes": info.rss, "uss_bytes": info.uss, "weight_bytes": stage.weight_bytes}


if __name__ == "__main__":
    command(main)
