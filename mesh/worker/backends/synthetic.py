"""The sizes and the assignment of the synthetic layers on which devices are timed."""

from __future__ import annotations

from typing import Final, NamedTuple

from mesh.protocol.assignment import Assignment


class Size(NamedTuple):
    """The shape of one test layer. Each KV head has two query heads, and `columns` is the MLP width."""

    hidden: int
    kv_heads: int
    columns: int


HEAD_DIM: Final = 64
#: About the same shapes as in `mesh.devices.layers`.
NARROW, WIDE = Size(512, 4, 1536), Size(1536, 12, 4096)
#: On an accelerator those shapes would be launch-bound. The wide layer is that of a 7B model.
ACCELERATOR_NARROW, ACCELERATOR_WIDE = Size(1024, 8, 2816), Size(4096, 32, 11008)
#: The size of a stack on a CPU and on an accelerator: above the last-level cache.
CPU_BYTES, ACCELERATOR_BYTES = 64 * 2**20, 2**29
_CONTEXT: Final = 256


def middle_stage(layers: int, device: str, threads: int, ggml_device: str = "") -> Assignment:
    """The assignment of a middle pipeline stage for calibration: layers only, with no embedding or LM head."""
    nothing = (0, 0)
    return Assignment.of(
        job="calibration",
        epoch=(0, ""),
        model="",
        dtype="float32",
        device=device,
        ggml_device=ggml_device,
        threads=threads,
        memory_bytes=0,
        context=_CONTEXT,
        stage=1,
        stages=3,
        start=0,
        end=layers,
        rank=0,
        size=1,
        kv_heads=nothing,
        columns=nothing,
        vocabulary=nothing,
    )
