"""The messages between the stages of a training pipeline, and the tensors in them."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Any, NamedTuple

import torch

from mesh.worker import activation_quantisation
from mesh.worker.loader.shard import TORCH_DTYPES
from transport.collectives.tensors import flattened

_NAMES = {dtype: name for name, dtype in TORCH_DTYPES.items()} | {torch.int64: "int64"}
_DTYPES = {name: dtype for dtype, name in _NAMES.items()}
_CODED = "coded"


class StageMessageKind(IntEnum):
    """The kinds of messages between stages. The comments say where each goes, and list its header's fields."""

    SURVEY = 1  # round the ring: the step and lineage of the checkpoint of each stage so far
    BEGIN = 2  # forward: the same, of all stages
    STATE = 3  # round the ring: the stage that has the newest checkpoint, its tally; payload: all adapters
    LABELS = 4  # first to last: the tensor's form, how many tokens of the batch count; payload: a micro-batch's labels
    FORWARD = 5  # forward: the tensor's form, whether it is learnt, whether it ends the batch; payload: hidden states
    BACKWARD = 6  # back: the tensor's form and, at the end of a batch, `BatchSums`; payload: the states' gradient
    EVALUATED = 7  # last to first: the mean loss of a held-out batch
    STEP = 8  # forward: the gradient's norm (None: no step), and the tally if the adapters are to be copied
    COPY = 9  # round the ring: the stage that it is from, the tally; payload: that stage's adapters


#: The kinds that are sent at low priority. They may arrive after messages that were sent later.
BULK_KINDS = frozenset({StageMessageKind.STATE, StageMessageKind.COPY})


class StageMessage(NamedTuple):
    """A message from or to the `stage` with that index."""

    stage: int
    kind: int
    head: Sequence[Any]
    payload: bytes = b""


class BatchSums(NamedTuple):
    """What the stages add up on a batch's way back."""

    loss: float
    squared_norm: float = 0.0
    sent_bytes: int = 0


def pack(tensor: torch.Tensor, code: str = "") -> tuple[list[Any], bytes]:
    """Return a tensor's form (dtype and shape) and bytes. With a `code`, its last dimension is quantised."""
    if code:
        coded = activation_quantisation.encode(tensor.detach().flatten(0, -2).cpu().float().numpy(), code)
        return [_CODED, *tensor.shape], coded.tobytes()
    flat = flattened(tensor.detach().cpu())
    return [_NAMES[tensor.dtype], *tensor.shape], flat.view(torch.uint8).numpy().tobytes()


def unpack(form: Sequence[Any], payload: bytes) -> torch.Tensor:
    """Rebuild the tensor that `pack` was given. Raises KeyError, RuntimeError, TypeError or ValueError."""
    name, *shape = form
    data = torch.frombuffer(bytearray(payload), dtype=torch.uint8)
    if name != _CODED:
        return data.view(_DTYPES[name]).view(shape)
    rows, length, hidden = shape
    return torch.from_numpy(activation_quantisation.decode(data.numpy(), rows * length, hidden)).reshape(shape)
