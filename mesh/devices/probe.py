"""Runs a tiny model and a stack of large layers on one device with one backend, as a worker would.

    python -m mesh.devices.probe REQUEST

takes a `ProbeRequest` as JSON, and prints one line of JSON: {"logits": [...], "bytes_per_s": number or null}, or
{"error": text}. A process of its own, because a backend that does not suit the device may end it.
"""

from __future__ import annotations

import json
import os
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from mesh.common.codec import decode_json
from mesh.devices import stacks
from mesh.devices.calibration import RunTimer, synchronizer
from mesh.devices.self_test import ProbeRequest
from mesh.errors import WorkerError
from mesh.processes.orphans import end_with_parent
from mesh.processes.replies import answer
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.synthetic import ACCELERATOR_WIDE, middle_stage
from mesh.worker.checks.build_trial import Setup, fault
from mesh.worker.loading import load_unchecked
from topology.model import GGML, JAX

_LAYERS, _HIDDEN, _HEADS, _KV_HEADS, _COLUMNS, _VOCAB = 2, 256, 4, 2, 512, 256
#: The tokens of the prompt, and those of the decode steps after it.
_PROMPT, _STEPS = tuple(range(3, 200, 13)), (5, 77, 120)
_CONTEXT: Final = 256
#: The weights that are timed: more than any cache holds, on a CPU and on an accelerator.
_CPU_BYTES, _ACCELERATOR_BYTES = 2**28, 2**30


def write_model(folder: Path) -> None:
    """Write a model of the llama family with seeded random weights."""
    from safetensors.numpy import save_file

    random = np.random.default_rng(0)
    head_dim = _HIDDEN // _HEADS
    shapes = {"model.embed_tokens": (_VOCAB, _HIDDEN), "lm_head": (_VOCAB, _HIDDEN), "model.norm": (_HIDDEN,)}
    layer: dict[str, tuple[int, ...]] = {
        **dict.fromkeys(("self_attn.q_proj", "self_attn.o_proj"), (_HIDDEN, _HIDDEN)),
        **dict.fromkeys(("self_attn.k_proj", "self_attn.v_proj"), (_KV_HEADS * head_dim, _HIDDEN)),
        **dict.fromkeys(("mlp.gate_proj", "mlp.up_proj"), (_COLUMNS, _HIDDEN)),
        **dict.fromkeys(("input_layernorm", "post_attention_layernorm"), (_HIDDEN,)),
        "mlp.down_proj": (_HIDDEN, _COLUMNS),
    }
    shapes |= {f"model.layers.{index}.{name}": shape for index in range(_LAYERS) for name, shape in layer.items()}
    tensors = {
        f"{name}.weight": random.normal(0, shape[-1] ** -0.5, shape) if len(shape) > 1 else np.ones(shape)
        for name, shape in shapes.items()
    }
    save_file({name: each.astype(np.float32) for name, each in tensors.items()}, folder / "model.safetensors")
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "dtype": "float32",
        "vocab_size": _VOCAB,
        "hidden_size": _HIDDEN,
        "intermediate_size": _COLUMNS,
        "num_hidden_layers": _LAYERS,
        "num_attention_heads": _HEADS,
        "num_key_value_heads": _KV_HEADS,
        "head_dim": head_dim,
        "hidden_act": "silu",
        "max_position_embeddings": _CONTEXT,
        "rms_norm_eps": 1e-5,
        "rope_parameters": {"rope_theta": 10000.0, "rope_type": "default"},
        "tie_word_embeddings": False,
    }
    (folder / "config.json").write_text(json.dumps(config))


def logits(request: ProbeRequest) -> list[float]:
    """Run the self-test's tiny model, and return its logits after prefill and each decode step as one flat list."""
    whole = middle_stage(_LAYERS, request.torch_device, request.threads, request.ggml_device).changed(
        model=request.model,
        stage=0,
        stages=1,
        memory_bytes=2**28,
        context=_CONTEXT,
        kv_heads=(0, _KV_HEADS),
        columns=(0, _COLUMNS),
        vocabulary=(0, _VOCAB),
    )
    if request.backend in (GGML, JAX):
        whole = replace(whole, backend=request.backend, format=request.format)
    stage = load_unchecked(whole if request.backend == GGML else replace(whole, dtype=request.format))
    found, position = [], 0
    try:
        for tokens in (_PROMPT, *((token,) for token in _STEPS)):
            output = stage.forward([BatchSlice(0, position, len(tokens), 1, _CONTEXT, len(_PROMPT))], tokens=tokens)
            found += np.asarray(output.logits).ravel().tolist()
            position += len(tokens)
    finally:
        stage.close()
    return found


def bytes_per_s(request: ProbeRequest) -> float | None:
    """Measure the weight bytes/s of a decode step through layers of a 7B model; None if not even one layer fits."""
    size, on_cpu = ACCELERATOR_WIDE, request.torch_device == "cpu" and not request.ggml_device
    layer_bytes = _stack(request, 1).layer_bytes
    count = min(
        max((_CPU_BYTES if on_cpu else _ACCELERATOR_BYTES) // layer_bytes, 1), request.free_bytes // 2 // layer_bytes
    )
    if not count:
        return None
    if request.backend in (GGML, JAX):
        assignment = middle_stage(count, request.torch_device, request.threads, request.ggml_device)
        return count * layer_bytes / stacks.step_s(_stack(request, count).load(assignment), 1, time.perf_counter)
    import torch

    from mesh.devices.layers import SampleLayers, stack

    with torch.inference_mode():
        step = stack(torch, request.torch_device, request.format, SampleLayers(*size), count, graphs=True)
        timer = RunTimer(time.perf_counter, synchronizer(torch, request.torch_device))
        return count * layer_bytes / timer.typical_s(step)


def _stack(request: ProbeRequest, layers: int) -> stacks.Stack:
    """A stack of 7B-sized layers for the request's backend. The JAX stack also gives the sizes for PyTorch."""
    if request.backend == GGML:
        from mesh.worker.backends.ggml.zero_layers import ZeroLayers

        return ZeroLayers(ACCELERATOR_WIDE, layers, request.format)
    from mesh.devices.jax import EqualLayers  # needs PyTorch

    return EqualLayers(ACCELERATOR_WIDE, request.format)


def main() -> int:
    """Run the self-test of one backend on one device, and print its logits and speed, or the error, as JSON."""
    request = decode_json(sys.argv[1], ProbeRequest)

    def work() -> dict[str, Any]:
        try:
            if not Path(request.model, "config.json").exists():
                write_model(Path(request.model))
            if request.backend == GGML and (why := fault(Setup(request.ggml_device))):
                raise WorkerError(why)
            return {"logits": logits(request), "bytes_per_s": bytes_per_s(request) if request.free_bytes else None}
        except Exception as error:  # whatever a library raises on this device is the result
            raise WorkerError(str(error).partition("\n")[0] or type(error).__name__) from None

    return answer(work)


if __name__ == "__main__":
    end_with_parent()
    os._exit(main())  # at a normal exit, llama.cpp's Metal backend aborts if a buffer is left
