"""The folder for temporary files, which a cleaner may remove while a peer runs."""

import tempfile
from pathlib import Path


def temporary_folder() -> Path:
    """Return the folder that `tempfile` has chosen for this process, made again if it is gone. Raises OSError."""
    folder = Path(tempfile.gettempdir())
    make_traversable(folder)
    return folder


def make_traversable(folder: Path) -> None:
    """Make a missing folder and its parents, so that tasks' accounts may pass but not list them. Raises OSError."""
    for each in reversed((folder, *folder.parents)):
        if not each.is_dir():
            each.mkdir(mode=0o711, exist_ok=True)
            each.chmod(0o711)
