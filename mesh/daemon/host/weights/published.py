"""The registry of models that users have published from trainings at this site (`mesh.training.daemon.publishing`)."""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from mesh.common.atomic_file import write_atomically
from mesh.common.codec import decode_json
from mesh.common.stored_formats import check_folder, mark_folder
from mesh.daemon.jobs.rights import User
from mesh.errors import ConfigError, NotAllowed, RequestError

#: A name must be a valid folder name, and must not look like a Hugging Face id.
_NAME: Final = re.compile(r"[A-Za-z0-9][\w.-]{0,63}", re.ASCII)
_INDEX: Final = ".index.json"


class _Entry(NamedTuple):
    """The user who published a model, and the model's root hash in hex."""

    user: str
    root: str


class PublishedModels:
    """The index of published models, by name.

    Each model has a subfolder of `folder`. For a model stored at another site, only the root hash is kept.
    """

    def __init__(self, folder: Path) -> None:
        """Load the index.

        Raises ConfigError if it is unreadable: otherwise the next model would overwrite the index, and could take any
        user's name.
        """
        self.folder = folder
        self._index = folder / _INDEX
        check_folder(folder)
        try:
            rows = decode_json(self._index.read_bytes(), dict[str, tuple[str, str]])
            self._entries = {name: _Entry(user, bytes.fromhex(root).hex()) for name, (user, root) in rows.items()}
        except FileNotFoundError:
            self._entries = {}
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"{self._index}: the list of published models cannot be read "
                f"({getattr(error, 'strerror', None) or 'damaged'}); restore it, or move it away and publish them again"
            ) from None

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._entries))

    def __contains__(self, name: str) -> bool:
        return name in self._entries

    def check(self, name: str, user: str, *, administrator: bool) -> None:
        """Raise RequestError if `name` is invalid, or NotAllowed if it belongs to another user's model."""
        if not _NAME.fullmatch(name):
            raise RequestError(
                f"{name!r:.80} is no name for a model: write at most 64 letters, digits, '.', '_' and '-', and begin "
                f"with a letter or a digit"
            )
        entry = self._entries.get(name)
        if entry is not None and not User(user, administrator).acts_for(entry.user):
            raise NotAllowed(f"{name} is a model that {entry.user} has published: choose another name")

    def path(self, name: str) -> str | None:
        """The folder of a published model, if the model is stored at this site."""
        folder = self.folder / name
        return str(folder) if name in self._entries and (folder / "config.json").is_file() else None

    def root(self, name: str) -> bytes | None:
        """The root hash (content id) of the model that was published under this name."""
        entry = self._entries.get(name)
        return None if entry is None else bytes.fromhex(entry.root)

    def place(self, name: str, made: Path) -> Path:
        """Move the finished folder `made`, on the same disk, to `name`, replacing any model there.

        Call `note` next. Raises OSError.
        """
        folder = self.folder / name
        with tempfile.TemporaryDirectory(dir=self.folder, prefix=".") as former:
            if folder.exists():
                folder.replace(Path(former, name))
            made.replace(folder)
        return folder

    def note(self, name: str, user: str, root: bytes) -> None:
        """Save a model's name, user and root hash in the index. Raises OSError."""
        self._entries[name] = _Entry(user, root.hex())
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        mark_folder(self.folder)
        write_atomically(self._index, json.dumps(self._entries).encode())
