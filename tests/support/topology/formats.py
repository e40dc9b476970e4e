"""Models in llama.cpp's formats."""

from __future__ import annotations

from dataclasses import replace

from tests.support.topology.meshes import SMOL, cpu, site
from topology import Snapshot
from topology.model import Format
from topology.snapshot import Decoding

#: As `mesh.worker.backends.ggml.sizes` counts SmolLM2-135M.
WIDE = Format("float32", False, 14160384, 113246208, 113246208, 76032)
HALF = Format("bfloat16", False, 7082496, 56623104, 56623104, 76032)
BYTES = Format("q8_0", False, 3764736, 30081024, 30081024, 76032)
OWN = Format("q4_1", True, 2216448, 30081024, 30081024, 76032)
FILE = replace(SMOL, formats=(OWN, WIDE, HALF, BYTES))
GGML = {f"ggml {name}": Decoding(5e-5, 0.0, 15e9, flops=60e9) for name in ("float32", "bfloat16", "q8_0", "q4_k")}
#: Slow in bfloat16 with PyTorch, as a processor without units for it.
OLD = {"float32": 60e9, "bfloat16": 2e9}


def both(name: str = "cpu", **other: object) -> object:
    return cpu(name, flops=OLD, decoding=GGML, **other)


ALONE = Snapshot((site("x", both(memory=2**31)),), ())
