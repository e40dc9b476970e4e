"""Finds model folders that other sites on the same machine, run by the same user, have opened.

Several sites may share a machine, as in a simulation, and need not fetch files that are already on its disk. No path is
sent over the network: a site that opens a model leaves a symlink in a folder private to the user, named by the files'
content id (`mesh.weights.scan.content_id`).
"""

from __future__ import annotations

import os
import re
import stat
import tempfile
from pathlib import Path

#: How many of the most recent symlinks are kept.
KEPT = 256
_CONTENT_ID = re.compile(r"[0-9a-f]{32}")


def default_folder() -> Path:
    """The per-user folder in which sites on one machine register their models as symlinks.

    It is in `XDG_RUNTIME_DIR`, or else in the temporary directory.
    """
    return Path(os.environ.get("XDG_RUNTIME_DIR") or tempfile.gettempdir()) / f"isthmus-models-{os.getuid()}"


class SameMachine:
    """A registry of model folders by content id, stored as symlinks in `folder`, which is created if needed."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def note(self, content: str, path: str) -> None:
        """Register the model folder `path` under the content id `content`. Errors are ignored."""
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not self._ours() or not _CONTENT_ID.fullmatch(content):
                return
            part = self._folder / f".{content}.{os.getpid()}"
            part.unlink(missing_ok=True)
            part.symlink_to(Path(path).absolute())
            part.replace(self._folder / content)
            links = sorted(self._folder.iterdir(), key=lambda link: link.lstat().st_mtime)
            for link in links[:-KEPT]:
                link.unlink(missing_ok=True)
        except OSError:
            pass  # the model is fetched then

    def find(self, content: str) -> str | None:
        """The model folder with the content id `content`, if a site on this machine has registered it."""
        try:
            return str((self._folder / content).readlink()) if _CONTENT_ID.fullmatch(content) and self._ours() else None
        except OSError:
            return None

    def _ours(self) -> bool:
        """Whether the registry's folder is private to this user. Another user could have created a folder of the same
        name.
        """
        found = self._folder.lstat()
        return stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o077
