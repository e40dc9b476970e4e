"""A mesh on which to plan GGUF files that only llama.cpp computes."""

from topology import Device, Link, Site, Snapshot
from topology.snapshot import Decoding

CPU = Device("cpu0", "cpu", "", 2**30, 2**30, {"float32": 1e9}, 1e9, decoding={"ggml float32": Decoding(0, 0, 1e10)})
MESH = Snapshot((Site("a", "", (CPU,)), Site("b", "", (CPU,))), (Link("a", "b", 0.01), Link("b", "a", 0.01)))
