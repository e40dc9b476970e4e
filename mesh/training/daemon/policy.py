"""The policy for training jobs at this site. Their programs run with the rights of the daemon's OS account."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from mesh.common.codec import decode
from mesh.daemon.jobs.ids import id_is_of
from mesh.daemon.jobs.rights import User
from mesh.devices.local import LocalDevice
from mesh.errors import NotAllowed, RequestError
from mesh.processes.interpreter import python_module
from mesh.training.options import TrainingOptions
from mesh.training.part import TrainingAssignment
from mesh.training.pipeline.position import StagePosition
from mesh.wire.v1 import peer_pb2

#: The command line of a training worker.
TRAINER: Final = python_module("mesh.training.worker")
#: That of a worker that holds a stage of a pipeline.
STAGE_TRAINER: Final = python_module("mesh.training.pipeline.worker")
#: A training's id is part of a path.
_ID: Final = re.compile(r"[A-Za-z0-9_-]{1,64}")


@dataclass(frozen=True)
class Trainings:
    """Validates training assignments and applies the site's training policy."""

    site: str
    #: The site's setting `training`.
    policy: str
    #: Where checkpoints are stored.
    folder: Path
    #: Without identities all peers are on this machine, and their accounts are one person.
    has_identity: bool = True

    def read(
        self, request: peer_pb2.PrepareRequest, job: str, epoch: tuple[int, str], local: LocalDevice
    ) -> TrainingAssignment:
        """Parse a request's training assignment, and fill in the local device and folder.

        Raises NotAllowed if the site's policy forbids the training, and RequestError if the request is invalid.
        """
        if self.policy == "off":
            raise NotAllowed(f'{self.site} takes no training: its operator has to set training = "trusted" or "on"')
        try:
            fields = decode(request.assignment, dict[str, Any])
            part = TrainingAssignment.from_dict({**fields, "job": job, "epoch": epoch, "site": self.site})
            _check(part)
            program = request.program.decode()
        except ValueError as error:
            raise RequestError(f"the part in a training is invalid: {error}") from None
        if self.policy == "trusted" and not part.trusted:
            raise NotAllowed(f'{self.site} trains for administrators only: its operator has to set training = "on"')
        here = replace(part, device=local.torch_device, threads=local.threads, folder=str(self.folder))
        user = User(part.user, part.administrator)
        administrator = user.administers(self.site) if self.has_identity else user.administrator
        # A member could forge the id, but its program could also read the token from the peer's account.
        with_token = id_is_of(part.training, self.site)
        return replace(here, program=program, model="", administrator=administrator, with_token=with_token)


def folder_of(folder: Path, training: str) -> Path:
    """The folder of a training's files. Raises RequestError for an invalid training id."""
    if not _ID.fullmatch(training):
        raise RequestError(f"{training!r:.80} is no training")
    return folder / training


def _check(part: TrainingAssignment) -> None:
    """Check what the types of an assignment do not say. Raises ValueError or RequestError."""
    if not all(text.isprintable() for text in (part.name, part.function, part.data)):
        raise ValueError("its name, function or data has characters that names cannot have")
    TrainingOptions.parse(part.options)
    if part.stage:
        StagePosition.read(part.stage)
