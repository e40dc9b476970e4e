"""Decides which checkpoints a training may open: those of its user, and for an administrator all."""

from __future__ import annotations

from pathlib import Path

from mesh.errors import RequestError
from mesh.training.checkpoint import CHECKPOINT, user_of
from mesh.training.part import TrainingAssignment


def checkpoint_of(part: TrainingAssignment, training: str) -> Path | None:
    """Return this site's checkpoint of a training; None if there is none, or if it is another user's.

    A checkpoint of a release before 0.7 names no user, and opens for all. Raises RequestError for a damaged file.
    """
    path = Path(part.folder, training, CHECKPOINT)
    if not training or not path.is_file():
        return None
    try:
        user = user_of(path)
    except ValueError as error:
        raise RequestError(f"{part.site}: the checkpoint of {training} is {error}") from None
    return path if part.administrator or user in ("", part.user) else None


def checkpoint_to_continue(part: TrainingAssignment) -> Path | None:
    """Return the training's own checkpoint, or else that of the training which it resumes. Raises RequestError."""
    return checkpoint_of(part, part.training) or checkpoint_of(part, part.resume)
