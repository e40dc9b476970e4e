"""Converts a local training checkpoint into a model that the mesh can serve, in a subprocess."""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path

import trio

from mesh.common.codec import encode
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.errors import DeadlineExceeded, MeshError, ModelError, ModelMissing
from mesh.processes.forking import RunProcess, run_process
from mesh.processes.interpreter import python_module
from mesh.processes.replies import NoReply, reply_of
from mesh.training.checkpoint import CHECKPOINT
from mesh.training.part import TrainingAssignment
from mesh.wire.v1 import peer_pb2

#: The timeout for running the training program once more and writing the model.
MAKE_S = 1800.0


async def publish(
    request: peer_pb2.PublishRequest,
    part: TrainingAssignment,
    weights: SiteWeights,
    run_process: RunProcess = run_process,
) -> peer_pb2.Published:
    """Build a model from a training's checkpoint and publish it under the requested name.

    Raises ModelMissing if this site has no checkpoint, or the error that the training program caused.
    """
    published = weights.published
    published.check(request.name, request.user, administrator=part.trusted)
    try:
        published.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=published.folder, prefix=".") as scratch:
            await trio.to_thread.run_sync(_write, part, Path(scratch))
            with trio.move_on_after(MAKE_S) as scope:
                made = _read(part.site, await run_process(python_module("mesh.training.publish", scratch)))
            if scope.cancelled_caught:
                raise DeadlineExceeded(f"{part.site} has not made the model within {MAKE_S:.0f} s")
            root = await weights.publish(request.name, request.user, Path(scratch, "model"))
    except OSError as error:
        raise ModelError(f"{part.site} cannot write the model: {error.strerror}") from error
    return peer_pb2.Published(root=root, round=made)


def _write(part: TrainingAssignment, folder: Path) -> None:
    """Write the training assignment into `folder`, as input for the subprocess that builds a model from the checkpoint.

    Raises ModelMissing if there is no checkpoint.
    """
    if not Path(part.folder, part.training, CHECKPOINT).is_file():
        raise ModelMissing(f"{part.site} has no checkpoint of the training {part.training}")
    (folder / "part").write_bytes(encode(part.to_dict()))


def _read(site: str, done: subprocess.CompletedProcess[bytes]) -> int:
    """Return the round from which the subprocess built the model, or raise the error that it reports."""
    try:
        return reply_of(done, dict[str, int])["round"]
    except NoReply as error:
        raise ModelError(f"the process that makes the model at {site} {error}") from None
    except MeshError as error:
        raise type(error)(f"{site}: {error}") from None
