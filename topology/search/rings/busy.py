"""How long each processor of a ring works. A processor does one thing at a time, for however many stages it works.

It works for several if it holds the first and the last stage, if it holds a stage and a GPU's experts or those of
several GPUs, or if sites run on the same hardware.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from topology.cost.stage import Fit


def by_processor(stages: Sequence[Fit], stages_s: Iterable[float], on_hosts_s: Iterable[float] = ()) -> list[float]:
    """The seconds of each processor, given those of each stage, and the parts of those that hosts spend on experts.

    A GPU waits for its host meanwhile, so those parts count for both.
    """
    sums = defaultdict[tuple[str, str], float](float)
    for stage, seconds in zip(stages, stages_s, strict=True):
        sums[stage.nodes[0].processor] += seconds
    for stage, seconds in zip(stages, on_hosts_s, strict=False):
        if stage.offload is not None:
            sums[stage.nodes[0].processor[0], stage.offload.host] += seconds
    return list(sums.values())


def step_on_host_s(stage: Fit, rows: float = 1.0) -> float:
    """The seconds that a stage's host spends on the experts of its mean layer, in a step of so many `rows`."""
    return 0.0 if stage.offload is None else stage.offload.cost.row_s + stage.offload.cost.batch_s(rows)
