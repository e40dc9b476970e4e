"""Keeps each training's program at the sites that run it, because a job's successors do not get it."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from mesh.common.atomic_file import write_atomically
from mesh.errors import RequestError
from mesh.training.part import TrainingAssignment

#: The name of the program in the folder of its training.
PROGRAM: Final = "program.py"


def with_program(part: TrainingAssignment) -> TrainingAssignment:
    """Store an assignment's program, or add the stored one if it came without. Raises RequestError."""
    if not (part.function and part.is_program_kept):
        return part
    path = Path(part.folder, part.training, PROGRAM)
    if part.program:
        with suppress(OSError):  # a full disk is reported with the first checkpoint
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_atomically(path, part.program.encode())
        return part
    try:
        return replace(part, program=path.read_bytes().decode())
    except OSError, ValueError:
        raise RequestError(
            f"{part.name} is not at {part.site}, and the peer that had it was lost: submit it again with resume"
        ) from None
