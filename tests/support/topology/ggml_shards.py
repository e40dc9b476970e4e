"""A GGUF model, and near sites on which llama.cpp can shard it."""

from __future__ import annotations

from itertools import combinations

from tests.support.topology.meshes import MIB, cpu, mesh, site
from topology import ModelSpec, Site, Snapshot
from topology.model import Format, Sharding
from topology.snapshot import Decoding

#: SmolLM2-1.7B in Q4_0.
SHARDING = Sharding(32, 1, 8192, 32, 9437184, 28311552)
Q4 = Format("q4_0", True, 37765120, 82575360, 82575360, 8192, sharding=SHARDING)
MODEL = ModelSpec("smol", 24, 2048, 32, 32, 64, 8192, 49152, True, "float32", 8192, formats=(Q4,))
GBIT = 125e6


def peer(name: str, speed: float = 1.0, memory: int = 16384 * MIB, flops: float = 60e9) -> Site:
    decoding = {"ggml q4_k": Decoding(5e-5, 0.0, 7e9 * speed, flops=flops * speed)}
    return site(name, cpu(memory=memory, decoding=decoding, reserve=0.0))


def near(*sites: Site, rtt_ms: float = 0.1, **link: float) -> Snapshot:
    rtts = {f"{a.name}-{b.name}": rtt_ms for a, b in combinations(sites, 2)}
    return mesh(list(sites), rtts, **{"bandwidth": 10 * GBIT, **link})
