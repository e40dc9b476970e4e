"""Real models in real formats, and the GPUs that people have."""

from __future__ import annotations

import itertools

from tests.support.topology.meshes import mesh, site
from topology import Device, ModelSpec, partition
from topology.cache_size import with_defaults
from topology.model import CALIBRATED, Format
from topology.snapshot import Decoding

GIB = 2**30
Q4_K, Q6_K, Q8_0, MXFP4 = 144 / 256, 210 / 256, 34 / 32, 17 / 32


def dense(name, layers, hidden, heads, columns, vocab):
    """A dense model of 8 KV heads of 128 in Q4_K_M, whose largest layers have v and down in Q6_K."""
    narrow = hidden * (2 * heads * 128 + 1024 + 2 * columns)
    layer = int(narrow * Q4_K + hidden * (1024 + columns) * Q6_K) + 8 * hidden
    ends = int(vocab * hidden * Q4_K), int(vocab * hidden * Q6_K)
    form = Format("q4_k", True, layer, *ends, 4 * hidden, quantised_cache=True)
    return ModelSpec(name, layers, hidden, heads, 8, 128, columns, vocab, False, "float32", 40960, formats=(form,))


#: The shapes are those of the models' config.json.
QWEN_8B = dense("Qwen3-8B", 36, 4096, 32, 12288, 151936)
QWEN_32B = dense("Qwen3-32B", 64, 5120, 64, 25600, 151936)


def device(name, kind, gib, bandwidth, flops, *, ggml=True, pytorch=True, **other):
    dtypes = ("float32", "bfloat16") if pytorch else ()
    ways = [*dtypes, *(f"ggml {each}" for each in CALIBRATED if ggml)]
    decoding = dict.fromkeys(ways, Decoding(4e-5, 0.0, bandwidth, flops=flops))
    memory = int(gib * GIB)
    figures = memory, memory, dict.fromkeys(dtypes, flops), bandwidth
    return Device(name, kind, "any", *figures, decoding=decoding, quantised_cache=ggml, **other)


def card(name="cuda0", **other):
    """An RTX 4090: CUDA reports 23.5 GiB, of which discovery keeps one back."""
    return device(name, other.pop("kind", "cuda"), 22.5, 900e9, 80e12, host="cpu0", **other)


def desktop(name, *cards):
    return site(name, *(cards or [card()]), device("cpu0", "cpu", 57, 60e9, 1e12))


def joined(*sites, rtt_ms=10.0):
    return mesh(list(sites), {f"{a.name}-{b.name}": rtt_ms for a, b in itertools.combinations(sites, 2)})


def planned(snapshot, model, asked=None, **other):
    """The plan with its default caches, which no device is too small for."""
    plan = with_defaults(partition(snapshot, model, asked, **other), asked, snapshot)
    free = {f"{each.name}/{device.name}": device.free_bytes for each in snapshot.sites for device in each.devices}
    assert all(size <= free[key] for key, size in plan.memory_bytes.items())
    return plan


def places(plan):
    return sorted((shard.key, shard.held) for shard in plan.shards)


def says(plan, *words):
    return any(all(word in line for word in words) for line in plan.why)
