"""A training's state as one safetensors file, for checkpoints on disk and for sites that join.

    model.NAME       the trained parameters, in float32, and the site's own buffers, such as a running mean
    momentum.NAME    the outer optimiser's momentum
    residual         with sparse rounds, the changes that the site has not sent yet, as one vector
    optimiser.N.KEY  the state of the inner optimiser for parameter N, as in torch's `state_dict`

The metadata has one entry, `training`: a JSON object with the `format`, the `user`, the round, each site's batch count,
and the optimiser's non-tensor state. So any safetensors tool can read the model, and any set of sites can resume. Equal
states produce identical files.
"""

from __future__ import annotations

import errno
import json
import math
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NotRequired, TypedDict

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save_file

from mesh.common.codec import Natural, Positive, convert, decode_json
from mesh.common.stored_formats import newer_format
from mesh.training.arithmetic.codes import Vector

#: The name of a checkpoint in the folder of its training.
CHECKPOINT: Final = "checkpoint.safetensors"
#: The current format version. A file that states none has version 1.
FORMAT: Final = 1

Layout = Mapping[str, tuple[int, ...]]
Buffers = Mapping[str, NDArray[Any]]


class CheckpointProgress(TypedDict):
    """How far the training in a checkpoint has come. `round` counts exchanges, of which `exchanges` make a round."""

    round: Natural
    exchanges: NotRequired[Positive]
    lineage: str
    usual: float
    positions: Mapping[str, Natural]
    tokens: Natural
    sent_bytes: Natural
    #: A pipeline's `Tally`.
    pipeline: NotRequired[list[Any]]


@dataclass(frozen=True)
class Optimiser:
    """An optimiser's saved state: its `tensors`, keyed `INDEX.NAME` by parameter index, and its non-tensor values."""

    tensors: Mapping[str, NDArray[Any]] = field(default_factory=dict)
    plain: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class CheckpointState:
    """The contents of a checkpoint. If it has no `optimiser` or `buffers`, each site keeps its own."""

    parameters: Vector
    momentum: Vector
    about: CheckpointProgress
    optimiser: Optimiser | None = None
    buffers: Buffers = field(default_factory=dict)
    #: With sparse rounds: `parameters` minus the site's local model.
    residual: Vector | None = None


class _NewerCheckpoint(ValueError):
    """The checkpoint has a newer format than this release can read."""


def write(path: Path, layout: Layout, state: CheckpointState, *, user: str = "", shared: bool = False) -> None:
    """Write a checkpoint without copying the state. Raises OSError.

    `layout` gives the parameters' names and shapes, in the order of the flat vectors. A `shared` file omits the format
    version: a joining site fetches it from several sites by its hash, so every release must write the same bytes.
    `user` is whose checkpoint it is: see `mesh.training.access`.
    """
    tensors = {f"model.{name}": np.asarray(each, order="C") for name, each in state.buffers.items()}
    for name, at in _places(layout):
        tensors[f"model.{name}"] = state.parameters[at].reshape(layout[name])
        tensors[f"momentum.{name}"] = state.momentum[at].reshape(layout[name])
    if state.residual is not None:
        tensors["residual"] = state.residual
    plain = None
    if state.optimiser is not None:
        plain = state.optimiser.plain
        tensors |= {f"optimiser.{name}": np.ascontiguousarray(each) for name, each in state.optimiser.tensors.items()}
    labels = {} if shared else {"format": FORMAT, "user": user}
    metadata = json.dumps({**state.about, "optimiser": plain, **labels}, sort_keys=True)
    try:
        save_file(tensors, path, {"training": metadata})
    except SafetensorError as error:  # it names the system's error in its text
        found = re.search(r"os error (\d+)", str(error))
        number = int(found[1]) if found else errno.EIO
        raise OSError(number, os.strerror(number)) from error


def read(path: Path, layout: Layout) -> CheckpointState:
    """Read a checkpoint. Raises ValueError if the file is not a checkpoint of a model with this layout."""
    try:
        with safe_open(path, "numpy") as file:
            metadata = decode_json(file.metadata()["training"])
            if (found := metadata.get("format", 1)) > FORMAT:
                raise _NewerCheckpoint(f"of a later release: it {newer_format(found, FORMAT)}")
            about, plain = convert(metadata, CheckpointProgress), metadata["optimiser"]
            parameters, momentum = (_joined(file, part, layout) for part in ("model", "momentum"))
            tensors = {name: file.get_tensor(f"optimiser.{name}") for name in _names(file, "optimiser.")}
            buffers = {name: file.get_tensor(f"model.{name}") for name in _names(file, "model.") if name not in layout}
            residual = file.get_tensor("residual") if _names(file, "residual") else None
            if residual is not None and (residual.shape, residual.dtype) != (parameters.shape, np.float32):
                raise ValueError(f"its residual is {residual.dtype} {list(residual.shape)}")
    except _NewerCheckpoint:
        raise
    except Exception as error:  # safetensors has an exception of its own, which is no ValueError
        raise ValueError(f"not a checkpoint of this model: {type(error).__name__}: {error}") from None
    optimiser = None if plain is None else Optimiser(tensors, plain)
    return CheckpointState(parameters, momentum, about, optimiser, buffers, residual)


def user_of(path: Path) -> str:
    """Read the name of a checkpoint's user; empty if it has none. Raises ValueError if the file is no checkpoint."""
    try:
        with safe_open(path, "numpy") as file:
            return str(decode_json(file.metadata()["training"]).get("user", ""))
    except Exception as error:
        raise ValueError(f"not a checkpoint of this model: {type(error).__name__}: {error}") from None


def _names(file: Any, prefix: str) -> list[str]:
    return [name.removeprefix(prefix) for name in file.keys() if name.startswith(prefix)]  # noqa: SIM118 - no mapping


def _places(layout: Layout) -> Iterator[tuple[str, slice]]:
    """Yield each parameter's name and its slice of the flat vectors."""
    at = 0
    for name, shape in layout.items():
        yield name, slice(at, at := at + math.prod(shape))


def _joined(file: Any, part: str, layout: Layout) -> Vector:
    whole = np.empty(sum(map(math.prod, layout.values())), np.float32)
    for name, at in _places(layout):
        tensor = file.get_tensor(f"{part}.{name}")
        if tensor.shape != tuple(layout[name]) or tensor.dtype != np.float32:
            raise ValueError(f"{name} is {tensor.dtype} {list(tensor.shape)}, not float32 {list(layout[name])}")
        whole[at] = tensor.reshape(-1)
    return whole
