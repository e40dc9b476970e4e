"""The all-reduces of GPU groups that nobody has measured, as the builds of `mesh kernels` make them. Pure.

Those builds have no NCCL. CUDA and ROCm then have an all-reduce of their own for exactly two GPUs, and NVIDIA's must be
Volta or later (`allreduce.cu`). Other groups sum in *rounds*, in each of which pairs of GPUs copy their rows to each
other and add them (`ggml-backend-meta.cpp`). Under Vulkan and SYCL the host waits for each of those copies.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from topology.hardware.data_sheets import DataSheet, data_sheet
from topology.hardware.interconnects import named_interconnect
from topology.hardware.processors import named_processor
from topology.model import MAX_GROUP
from topology.snapshot import GpuGroup

#: The kinds of GPU that form groups: those whose copies need no wait of the host, and the others.
_QUEUING, _WAITING = ("cuda", "rocm"), ("vulkan", "xpu")
#: The all-reduce of two GPUs takes these seconds beside its link's latency, and its rows travel at this share of the
#: link's bandwidth. With them, llama.cpp's published rows for `-sm tensor` hold (`tests/topology/test_group_plans.py`).
PAIR_LAUNCH_S, PAIR_LINK_SHARE = 10e-6, 0.5
#: The same for a round, whose rows pass PCIe also beside a faster link. From the prompts of a 3B and a 70B on two
#: RTX 5090, with and without that all-reduce (llama.cpp's pull request 22299).
ROUND_LAUNCH_S, ROUND_LINK_SHARE = 30e-6, 0.19
#: The seconds and the bytes/s of a round for which the host waits. From a 27B on two Arc Pro B70, which decodes at 0.35
#: of a pipeline's rate (llama.cpp's issue 26409).
WAITED_ROUND: Final = (0.9e-3, 2.7e9)


def assumed_groups(types: Sequence[str], rtt_s: float, bandwidth: float) -> list[GpuGroup | None]:
    """The group of each device of one machine, from their `types` and their link's round trip and bytes/s.

    None for a device without a type or without a like one, and for one whose backend cannot split a model.
    """
    sheets = [data_sheet(text) if text and not named_processor(text) else None for text in types]
    counts = Counter((sheet.name, sheet.kind) for sheet in sheets if sheet)

    def group(sheet: DataSheet) -> GpuGroup | None:
        count = min(counts[sheet.name, sheet.kind], MAX_GROUP)
        if count < 2 or sheet.kind not in _QUEUING + _WAITING or sheet.memory == "shared":
            return None
        *smaller, largest = (_all_reduce(sheet, gpus, rtt_s, bandwidth) for gpus in range(2, count + 1))
        return GpuGroup(sheet.name, *largest, takes_stages=True, smaller=tuple(smaller))

    return [group(sheet) if sheet else None for sheet in sheets]


def in_rounds(gpus: int, round_s: float, bandwidth: float) -> tuple[float, float]:
    """The seconds and the bytes/s of an all-reduce of so many GPUs, from those of one round.

    GPUs beyond a power of two send their rows in one more round, and get the sum back in another.
    """
    rounds = gpus.bit_length() - 1 + 2 * (gpus.bit_count() > 1)
    return rounds * round_s, bandwidth / rounds


def _all_reduce(sheet: DataSheet, gpus: int, rtt_s: float, bandwidth: float) -> tuple[float, float]:
    if sheet.kind in _WAITING:
        return in_rounds(gpus, *WAITED_ROUND)
    if gpus == 2 and not sheet.before_volta:
        return PAIR_LAUNCH_S + rtt_s / 2, PAIR_LINK_SHARE * bandwidth
    over_pcie = min(bandwidth, named_interconnect("PCIe 5").bandwidth)
    return in_rounds(gpus, ROUND_LAUNCH_S + rtt_s / 2, ROUND_LINK_SHARE * over_pcie)
