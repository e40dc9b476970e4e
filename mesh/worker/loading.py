"""Loads a worker's model. Memory is checked before it is allocated, and a refusal says how much was missing."""

from __future__ import annotations

import os
from collections.abc import Callable

from mesh.errors import DEVICE_FAULT, WorkerError
from mesh.models.families import is_encoder
from mesh.models.files import read_config
from mesh.models.gguf_header import read_header
from mesh.models.gguf_pooling import is_gguf_encoder
from mesh.models.pooling import ENCODER_POSITIONS
from mesh.models.resolve import resolve
from mesh.processes.limits import limited_memory
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.contract import Backend, Progress
from mesh.worker.backends.extended_stage import ExtendedStage
from mesh.worker.blame import out_of_memory
from mesh.worker.checks.device_check import check_device
from mesh.worker.log import muted
from mesh.worker.measures.memory import short

#: Loading may use twice the shard's memory grant plus this much host memory. `check_memory` holds weights and caches to
#: the grant itself; this limit stops allocations that a hostile file would cause.
LOADING_BYTES = 4 << 30
#: llama.cpp reserves up to 1 GiB of addresses for each buffer of each GPU of a group, and touches little of it.
_MEMBER_BYTES = 8 << 30


def load_stage(assignment: Assignment, former: Backend | None, progress: Progress) -> Backend:
    """Load a shard with its backend. Raises ModelError, or WorkerError if weights and KV caches exceed the memory
    grant, if llama.cpp fails its trial (`mesh.worker.checks.build_check`), or if the accelerator differs from the CPU
    (`mesh.worker.checks.device_check`).
    """
    if assignment.offload_rows:  # llama.cpp reads it once, when it finds its GPUs
        os.environ.setdefault("GGML_OP_OFFLOAD_MIN_BATCH", str(assignment.offload_rows))
    load = _loader(assignment, former)
    if assignment.backend == "ggml":
        from mesh.worker.checks.build_check import check_build

        check_build(assignment)
    if assignment.ggml_device or (assignment.backend != "ggml" and assignment.device != "cpu"):
        check_device(assignment, load_unchecked, pooled=_is_encoder(assignment))
    return _within_memory(load, assignment, progress)


def load_unchecked(assignment: Assignment) -> Backend:
    """Load a shard like `load_stage`, without comparing its device with the CPU.

    Nothing is logged: such a shard only serves a comparison, and would look like one of the job's.
    """
    with muted():
        return _within_memory(_loader(assignment, None), assignment, lambda done, total: None)


def _within_memory(
    load: Callable[[Assignment, Progress], Backend], assignment: Assignment, progress: Progress
) -> Backend:
    gpus = 1 + len(assignment.ggml_members)
    reserved_bytes = gpus * _MEMBER_BYTES if gpus > 1 else 0
    granted_bytes = gpus * assignment.memory_bytes + assignment.host_bytes
    try:
        with limited_memory(2 * granted_bytes + LOADING_BYTES + reserved_bytes):
            return load(assignment, progress)
    except (MemoryError, RuntimeError) as error:
        if out_of_memory(error):
            raise WorkerError(short(assignment, f"the {assignment.dtype} weights did not fit")) from error
        raise


def _loader(assignment: Assignment, former: Backend | None) -> Callable[[Assignment, Progress], Backend]:
    """Return the load function for the assignment's backend. A `former` backend that cannot be reused is closed."""
    load: Callable[[Assignment, Progress], Backend]
    if assignment.drafting.taps and assignment.backend != "ggml":
        raise WorkerError("only llama.cpp hands on the states that the draft head reads: plan again")
    if assignment.members and assignment.backend != "ggml":
        raise WorkerError("only llama.cpp computes on a GPU group: plan again", reason=DEVICE_FAULT)
    if assignment.backend == "ggml" and _is_encoder(assignment):
        from mesh.worker.backends.ggml.encoder import GgmlEncoder

        load = GgmlEncoder.load
    elif assignment.backend == "ggml":
        from mesh.worker.backends.ggml.sharded_stage import GgmlShard
        from mesh.worker.backends.ggml.stage import GgmlStage

        load = GgmlShard.load if assignment.size > 1 else GgmlStage.load
    elif assignment.backend == "jax":
        from mesh.worker.backends.jax.stage import JaxStage

        load = JaxStage.load
    elif _is_encoder(assignment):
        from mesh.worker.backends.pytorch.encoder import EncoderStage

        load = EncoderStage.load
    else:
        from mesh.worker.backends.pytorch.stage import StageModel

        if isinstance(former, StageModel):
            return former.reload
        parts = former.parts if isinstance(former, ExtendedStage) else ()
        whole = [part for part in parts if isinstance(part, StageModel)]
        if whole and len(whole) == len(parts):
            for part in whole[1:]:
                whole[0].join(part)
            return whole[0].reload
        load = StageModel.load
    if former is not None:
        former.close()
    return load


def _is_encoder(assignment: Assignment) -> bool:
    """Whether the model is an encoder, which is always planned as one stage. Raises ModelError."""
    if assignment.stages > 1 or assignment.size > 1:
        return False
    path = resolve(assignment.model)
    if path.is_file():
        return is_gguf_encoder(read_header(path).fields)
    config = read_config(path)
    return is_encoder(config) or ENCODER_POSITIONS in config
