"""Tries whether a device's backend computes a tiny model as the CPU does: whole, or a layer cut out of its graph.

Some backends translate the whole graph into a program of their own, and know only the graphs of whole models.
"""

from __future__ import annotations

from mesh.errors import WorkerError
from mesh.worker.backends.ggml.random_layers import RandomLayers
from mesh.worker.backends.synthetic import Size, middle_stage
from mesh.worker.checks.device_check import NoReference, compare_with_reference
from mesh.worker.checks.windows import Window


def try_device(ggml_device: str, *, whole: bool) -> None:
    """Raise WorkerError unless the device agrees with the CPU. A backend may also end the process."""
    model = RandomLayers(Size(256, 2, 512), 1 + whole, "q8_0", whole=whole)
    stage = model.assigned(middle_stage(model.layers, "cpu", 1, ggml_device))
    window = Window(stage.start, stage.end, model.layers, 0, frozenset())
    try:
        found = compare_with_reference(stage, [window], model.stage)
    except NoReference as error:
        raise WorkerError(f"it cannot be compared with the CPU: {error}") from None
    for phase, comparison in found.items():
        if comparison.differs:
            raise WorkerError(f"{phase} of a tiny model differs from the CPU's ({comparison})")
