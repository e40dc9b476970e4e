"""Converts a local training checkpoint into a model that the mesh can serve, in a subprocess."""

from __future__ import annotations

import json
import subprocess
import tempfile
from pathlib import Path

import trio

from mesh.common.codec import encode
from mesh.daemon.host.weights.contents import WeightsOffer
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.errors import DeadlineExceeded, MeshError, ModelError, ModelMissing
from mesh.models.adapters import BASE, PUBLISHED_SUFFIX, adapter_config
from mesh.models.files import PEFT_CONFIG
from mesh.processes.forking import RunProcess, run_process
from mesh.processes.interpreter import python_module
from mesh.processes.replies import NoReply, reply_of
from mesh.training.access import checkpoint_of
from mesh.training.part import ADAPTER, TrainingAssignment
from mesh.weights.locate import shown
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
    published.check(request.name, request.user, administrator=part.administrator)
    try:
        published.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=published.folder, prefix=".") as scratch:
            await trio.to_thread.run_sync(_write, part, Path(scratch))
            with trio.move_on_after(MAKE_S) as scope:
                made = _read(part.site, await run_process(python_module("mesh.training.publish", scratch)))
            if scope.cancelled_caught:
                raise DeadlineExceeded(f"{part.site} has not made the model within {MAKE_S:.0f} s")
            root = await weights.publish(request.name, request.user, Path(scratch, "model"))
            adapter_root = await _publish_adapter(request, part, weights, Path(scratch, ADAPTER))
    except OSError as error:
        raise ModelError(f"{part.site} cannot write the model: {error.strerror}") from error
    return peer_pb2.Published(root=root, adapter_root=adapter_root, round=made)


async def _publish_adapter(
    request: peer_pb2.PublishRequest, part: TrainingAssignment, weights: SiteWeights, folder: Path
) -> bytes:
    """Publish the LoRA adapter in `folder`, if there is one and its name is free. Returns its root hash, or nothing."""
    name, offer = request.name + PUBLISHED_SUFFIX, request.training.weights
    try:
        weights.published.check(name, request.user, administrator=part.administrator)
    except MeshError:
        return b""
    if not await trio.to_thread.run_sync(_name_base, folder, WeightsOffer.read(offer).name if offer else ""):
        return b""
    return await weights.publish(name, request.user, folder)


def _name_base(folder: Path, base: str) -> bool:
    """Give an adapter its config.json, which names its model as the mesh does. Returns whether there is an adapter."""
    if (config := adapter_config(folder)) is not None:
        config[BASE] = shown(base or str(config.get(BASE) or ""))
        for name in ("config.json", PEFT_CONFIG):
            (folder / name).write_text(json.dumps(config, indent=2))
    return config is not None


def _write(part: TrainingAssignment, folder: Path) -> None:
    """Write the training assignment into `folder`, as input for the subprocess that builds a model from the checkpoint.

    Raises ModelMissing if there is no checkpoint that the user may open.
    """
    if checkpoint_of(part, part.training) is None:
        raise ModelMissing(f"{part.site} has no checkpoint of the training {part.training} that is yours")
    (folder / "part").write_bytes(encode(part.to_dict()))


def _read(site: str, done: subprocess.CompletedProcess[bytes]) -> int:
    """Return the round from which the subprocess built the model, or raise the error that it reports."""
    try:
        return reply_of(done, dict[str, int])["round"]
    except NoReply as error:
        raise ModelError(f"the process that makes the model at {site} {error}") from None
    except MeshError as error:
        raise type(error)(f"{site}: {error}") from None
