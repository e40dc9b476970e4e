"""A GPU for llama.cpp on a machine without one: conda-forge's build on Mesa's lavapipe, from scripts/install_vulkan.

It has memory and kernels of its own, and compiles each kernel at its first use, in seconds, for each type of
weights, length of heads and count of rows up to 8. So all tests use one tiny model; Mesa keeps the kernels on disk.

    python -m tests.support.vulkan

compiles the kernels of the trial that precedes a peer's first load. They take 45 s of a core, and beside other tests
longer than a test waits for a job.
"""

import functools
import multiprocessing
import os
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor
from pathlib import Path

import gguf
import numpy as np
import pytest

from tests.support.paths import ROOT

DEVICE = "Vulkan0"
PREFIX = ROOT / ".venv" / "vulkan"
_DRIVERS = sorted(PREFIX.glob("share/vulkan/icd.d/lvp_icd*.json"))
#: As it is before any test moves XDG_CACHE_HOME: in an empty folder all kernels would be compiled again.
_CACHE = os.environ.get("XDG_CACHE_HOME") or str(Path.home() / ".cache")
#: For a child or a daemon. ggml lists a software device only where it is named; real GPUs stay out.
ENVIRONMENT = {
    "MESH_LLAMA_LIBRARY": str(PREFIX),
    "GGML_VK_VISIBLE_DEVICES": "0",
    "VK_ICD_FILENAMES": os.pathsep.join(map(str, _DRIVERS)),
    "MESA_SHADER_CACHE_DIR": _CACHE,
}
#: As `ENVIRONMENT`, with lavapipe named twice: a site then has the two like GPUs `PAIR_DEVICES`, which form a group.
PAIR_ENVIRONMENT = ENVIRONMENT | {"GGML_VK_VISIBLE_DEVICES": "0,0"}
PAIR_DEVICES = ("vulkan:0,memory=1GiB", "vulkan:1,memory=1GiB")
#: What makes an assignment on `DEVICE` that of the group.
GROUP = {"members": ("vulkan1",), "ggml_members": ("Vulkan1",)}
needed = pytest.mark.skipif(
    not _DRIVERS and "ISTHMUS_TEST_HUB" not in os.environ,
    reason="no Vulkan device for llama.cpp: run `make vulkan`",
)
LAYERS, HIDDEN, HEAD_DIM, COLUMNS, VOCAB = 4, 64, 32, 96, 128
#: A GPU rounds to float16 in places: its logits are within this share of the largest.
CLOSE = 0.004
_TIMEOUT_S = 300
_stages = []


def write_model(path, *, kind=None, experts=0, tied=False, overflowing=None, kv_heads=1):
    """A GGUF file of the llama family with random weights.

    `kind` quantises the matrices. `overflowing` is a token whose embedding is infinite.
    """
    random = np.random.default_rng(0)
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_context_length(2048)
    writer.add_embedding_length(HIDDEN)
    writer.add_block_count(LAYERS)
    writer.add_feed_forward_length(COLUMNS)
    writer.add_head_count(HIDDEN // HEAD_DIM)
    writer.add_head_count_kv(kv_heads)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list(["t", *"0123456789", *(f"t{index}" for index in range(VOCAB - 11))])
    writer.add_token_merges(["t 1"])
    layer = {"attn_q": (HIDDEN, HIDDEN), "attn_output": (HIDDEN, HIDDEN), "attn_norm": (HIDDEN,), "ffn_norm": (HIDDEN,)}
    layer |= {"attn_k": (kv_heads * HEAD_DIM, HIDDEN), "attn_v": (kv_heads * HEAD_DIM, HIDDEN)}
    mlp = {"ffn_gate": (COLUMNS, HIDDEN), "ffn_up": (COLUMNS, HIDDEN), "ffn_down": (HIDDEN, COLUMNS)}
    if experts:
        writer.add_expert_count(experts)
        writer.add_expert_used_count(2)
        mlp = {f"{name}_exps": (experts, *shape) for name, shape in mlp.items()} | {"ffn_gate_inp": (experts, HIDDEN)}
    shapes = {"token_embd": (VOCAB, HIDDEN), "output_norm": (HIDDEN,)} | ({} if tied else {"output": (VOCAB, HIDDEN)})
    shapes |= {f"blk.{index}.{name}": shape for index in range(LAYERS) for name, shape in (layer | mlp).items()}
    for name, shape in shapes.items():
        values = random.standard_normal(shape, np.float32) * (1 if name == "token_embd" else 0.1) + (len(shape) == 1)
        if name == "token_embd" and overflowing is not None:
            values[overflowing] = np.inf
        if kind is not None and len(shape) > 1:
            writer.add_tensor(f"{name}.weight", gguf.quantize(values, kind), raw_dtype=kind)
        else:
            writer.add_tensor(f"{name}.weight", values)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def assignment(path, start=0, end=LAYERS, **changes):
    """Layers of that model on the device; `ggml_device=""` puts them on the CPU."""
    from mesh.worker.backends.ggml.sizes import layers_of

    stage = int(start > 0)
    layers = layers_of(str(path), start, end, stage=stage, stages=stage + 1 + (end < LAYERS))
    return layers.changed(**{"backend": "ggml", "context": 128, "ggml_device": DEVICE, **changes})


def cpu_tokens(path, prompt, count):
    """Greedy tokens by the wheel's llama.cpp on the CPU, none of which a GPU's rounding can change."""
    from mesh.worker.backends.contract import BatchSlice
    from mesh.worker.backends.ggml.stage import GgmlStage

    stage, text, position = GgmlStage.load(assignment(path, ggml_device="")), list(prompt), 0
    for _ in range(count):
        [logits] = stage.forward([BatchSlice(1, position, len(text) - position, 1)], tokens=text[position:]).logits
        second, best = np.sort(logits)[-2:]
        assert best - second > 2 * CLOSE * np.abs(logits).max(), "a near tie: choose another prompt"
        position = len(text)
        text.append(int(logits.argmax()))
    stage.close()
    return text[len(prompt) :]


def run(function, *arguments, **options):
    """Call an importable function in the one process that has this library: a process holds only one llama.cpp."""
    try:
        return _process().submit(function, *arguments, **options).result(_TIMEOUT_S)
    except BrokenExecutor:
        _process.cache_clear()  # the next test gets a new one
        raise


class RemoteStage:
    """A `GgmlStage` in that process."""

    def __init__(self, shard):
        self._index, attributes = run(_load, shard)
        vars(self).update(attributes)

    def __getattr__(self, method):
        return functools.partial(self._call, method)

    def _call(self, method, *arguments, **options):
        if options.get("states") is not None:
            options["states"] = bytes(options["states"])
        return run(_call, self._index, method, arguments, options)


@functools.cache
def _process():
    # The child imports this module anew, in the environment of whichever test starts it.
    environment = PAIR_ENVIRONMENT | {"XDG_CACHE_HOME": _CACHE}
    return ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), _enter, (environment,))


def _enter(environment):
    os.environ.update(environment)


def _load(shard):
    from mesh.worker.backends.ggml.stage import GgmlStage

    _stages.append(stage := GgmlStage.load(shard))
    public = {name: value for name, value in vars(stage).items() if not name.startswith("_")}
    return len(_stages) - 1, public | {"intake": None}  # which holds the context, so it cannot leave this process


def _call(index, method, arguments, options):
    if options.get("states") is not None:
        options["states"] = memoryview(options["states"])
    result = getattr(_stages[index], method)(*arguments, **options)
    if getattr(result, "states", None) is not None:
        return result._replace(states=bytes(result.states))
    return result


def _compile_trials():
    from mesh.worker.checks.build_trial import Setup, fault

    for setup in (Setup(DEVICE), Setup(DEVICE, GROUP["ggml_members"]), Setup(DEVICE, sharded=True)):
        assert not (found := fault(setup)), found


if __name__ == "__main__" and _DRIVERS:
    _enter(PAIR_ENVIRONMENT)
    _compile_trials()
