"""Format versions of stored data, and the error for a format that a later release wrote.

A folder whose files carry no version of their own has one in the file `.format`. Without that file it has version 1.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from mesh.common.atomic_file import write_atomically
from mesh.errors import ConfigError
from mesh.version import VERSION

FORMAT_FILE: Final = ".format"
#: The format version of the data directory, with its terms of lending, usage and guest port, and of `identity`,
#: `authority` and `published` in it. Raise it when an earlier release would misread their files.
FOLDER_FORMAT: Final = 1


def newer_format(found: int, known: int) -> str:
    """Return the error text for a format that is too new. The caller puts the name of the file or object before it."""
    return f"has format {found}, and Isthmus {VERSION} reads up to {known}: upgrade Isthmus"


def check_folder(folder: Path) -> None:
    """Raise ConfigError if a data folder's format version is unreadable, or newer than this release supports."""
    path = folder / FORMAT_FILE
    try:
        found = int(path.read_bytes())
    except FileNotFoundError, NotADirectoryError:
        return
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read ({error.strerror})") from None
    except ValueError:
        raise ConfigError(f"{path}: damaged; remove it, unless a later release has used {folder}") from None
    if found > FOLDER_FORMAT:
        raise ConfigError(f"{folder} {newer_format(found, FOLDER_FORMAT)}")


def mark_folder(folder: Path) -> None:
    """Write the format version file of a data folder, if it has none. Raises OSError."""
    if not (folder / FORMAT_FILE).exists():
        write_atomically(folder / FORMAT_FILE, b"%d\n" % FOLDER_FORMAT)
