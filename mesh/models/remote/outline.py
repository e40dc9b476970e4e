"""A model's outline: its config, its tokenizer and the headers of its weight files, without the weights.

Inspection and planning read nothing else. A site keeps its outlines in one folder:

    KEY/outline.json    the model's name and its `Listing`
    KEY/files/          the small files, and sparse files of full length with only their headers
    KEY/hashes/         hashes of the weights' blocks, once sites have reported them (`mesh.weights.hub`)

No worker may open an outline, because its weights read as zeros.
"""

from __future__ import annotations

import fcntl
import hashlib
import io
import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

from mesh.common.atomic_file import replacing, write_atomically
from mesh.errors import ModelError
from mesh.models import gguf_header, safetensors_header
from mesh.models.families import check_served
from mesh.models.files import read_config
from mesh.models.hub import HubName, offline
from mesh.models.remote.client import HubClient, HubUnavailable
from mesh.models.remote.listing import CONFIG, PARALLEL, HubFile, Listing, cached_file, list_model, read_small

VERSION: Final = 1
#: The folder of outlines within the inspector's.
OUTLINES: Final = "hub"
#: An outline of which no weights have been fetched is compared with the hub again after this long.
FRESH_S: Final = 600.0
#: A GGUF header has no length, so it is read in requests that grow from the first size to the second.
_FIRST_BYTES, _MAX_BYTES = 32 << 10, 1 << 20
#: Rotary factors are settings that GGUF stores as small tensors.
_SETTINGS_TENSOR, _SETTINGS_BYTES = "rope_", 1 << 16
_RECORD: Final = "outline.json"


class Outline(NamedTuple):
    """A hub model's metadata without its weights, stored in `home`. `name` is spelt as at the hub."""

    home: Path
    name: str
    listing: Listing

    @property
    def path(self) -> Path:
        """The path to open in order to inspect the model: the outline's folder of files, or its first GGUF file."""
        return self.place(self.listing.weights[0]) if self.listing.is_gguf else self.home / "files"

    @property
    def hashes(self) -> Path:
        """The folder for the hashes of the weights' blocks."""
        return self.home / "hashes"

    @property
    def content(self) -> str:
        """A content id, equal for outlines of identical files: see `ModelInfo.content`."""
        files = json.dumps([self.listing.weights, self.listing.small])
        return hashlib.blake2b(files.encode(), digest_size=16).hexdigest()

    @property
    def is_current(self) -> bool:
        """Whether the outline can be used without asking the hub. A model that has run stays pinned to its commit."""
        # A file server's clock may be ahead.
        return self.hashes.is_dir() or abs(time.time() - (self.home / _RECORD).stat().st_mtime) < FRESH_S

    def place(self, file: HubFile) -> Path:
        """The local path of a listed file."""
        return self.home / "files" / file.path

    @classmethod
    def load(cls, home: Path) -> Outline | None:
        """Load the model outline saved in a folder; None if there is none. Raises ModelError if it cannot be read."""
        try:
            record = json.loads((home / _RECORD).read_bytes())
            if record["version"] != VERSION:
                raise ValueError(f"it has version {record['version']}, and this release reads {VERSION}")
            return cls(home, str(record["name"]), Listing.from_dict(record["listing"]))
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError, ModelError) as error:
            raise ModelError(
                f"{home / _RECORD} cannot be read ({error}): delete its folder to fetch it again"
            ) from None


def find_outline(name: str, folder: Path) -> Outline | None:
    """Look up a hub model's saved outline (metadata without weights) in `folder`. Raises ModelError."""
    wanted = HubName.parse(name)
    return None if wanted is None else Outline.load(_home(wanted, folder))


def remove_outline(name: str, folder: Path) -> None:
    """Forget a model's outline, so that its name is looked up at the hub again."""
    wanted = HubName.parse(name)
    if wanted is not None:
        _remove(_home(wanted, folder))


def prune_outlines(folder: Path) -> None:
    """Delete the leftovers of interrupted outline fetches, and the outlines of models that never ran.

    Call it only while no outline is in use.
    """
    with suppress(OSError):
        for path in list(folder.iterdir()):
            if path.is_file():
                path.unlink()
            elif not (path / "hashes").is_dir() or not any((path / "hashes").iterdir()):
                _remove(path)


def fetch_outline(
    name: HubName,
    folder: Path,
    progress: Callable[[int], None] = lambda done: None,
    on_wait: Callable[[str], None] = lambda what: None,
) -> Outline:
    """Fetch a hub model's outline (config, tokenizer and tensor headers), unless `folder` has a current one.

    `progress` receives the bytes fetched so far. Raises ModelError, also for a model whose config.json shows that it
    cannot be served.
    """
    home = _home(name, folder)
    if offline() and not home.is_dir():
        raise HubUnavailable(f"HF_HUB_OFFLINE forbids to fetch {name}")
    try:
        with _locked(home):
            known = Outline.load(home)
            if known is not None and known.is_current:
                return known
            try:
                client = HubClient(name.repository, on_wait)
                listing = list_model(client, name)
            except HubUnavailable:
                if known is None:
                    raise
                return known
            if known is not None and known.listing == listing:
                os.utime(home / _RECORD)
                return known
            draft = Outline(home.with_suffix(".partial"), str(name._replace(repository=listing.repository)), listing)
            _remove(draft.home)
            try:
                _fill(draft, client, progress)
                _remove(home)
                draft.home.replace(home)
            finally:
                _remove(draft.home)
            return draft._replace(home=home)
    except OSError as error:
        raise ModelError(f"the settings of {name} cannot be written to {folder}: {error.strerror}") from error


def _home(name: HubName, folder: Path) -> Path:
    return folder / hashlib.blake2b(name.key.encode(), digest_size=16).hexdigest()


def _remove(home: Path) -> None:
    with suppress(OSError):
        (home / _RECORD).unlink()  # first, so that a crash leaves no valid-looking outline
    shutil.rmtree(home, ignore_errors=True)


@contextmanager
def _locked(home: Path) -> Iterator[None]:
    home.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with home.with_suffix(".lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _fill(outline: Outline, client: HubClient, progress: Callable[[int], None]) -> None:
    listing, done = outline.listing, 0

    def fetch(file: HubFile) -> int:
        path = outline.place(file)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if file in listing.weights:
            with replacing(path) as temporary:
                return _fetch_header(client, listing, file, temporary)
        cached = cached_file(listing, file)
        write_atomically(path, cached.read_bytes() if cached else read_small(client, listing.commit, file))
        return file.size

    settings = [file for file in listing.small if file.path == CONFIG]
    pool = ThreadPoolExecutor(PARALLEL)
    try:
        if settings:
            fetch(settings[0])
            check_served(read_config(outline.path), outline.path)
        for count in pool.map(fetch, [file for file in (*listing.weights, *listing.small) if file not in settings]):
            done += count
            progress(done)
    except ModelError as error:
        raise type(error)(str(error).replace(str(outline.home / "files"), listing.repository)) from None
    finally:
        client.stop()
        pool.shutdown(cancel_futures=True)
    record = {"version": VERSION, "name": outline.name, "listing": listing.to_dict()}
    write_atomically(outline.home / _RECORD, json.dumps(record).encode())


def _fetch_header(client: HubClient, listing: Listing, file: HubFile, path: Path) -> int:
    """Write a sparse file with the header of a file of weights. Returns the bytes that were fetched."""
    with path.open("w+b", buffering=0) as out, closing(listing.reader(client, file)) as reader:
        out.truncate(file.size)

        def copy(offset: int, length: int) -> bytes:
            data = reader.read(offset, max(0, min(length, file.size - offset)))
            os.pwrite(out.fileno(), data, offset)
            return data

        if not listing.is_gguf:
            length = int.from_bytes(copy(0, 8), "little")
            # An oversized header is skipped here, and reported later by the header parser.
            return 8 + (len(copy(8, length)) if length <= safetensors_header.MAX_HEADER_BYTES else 0)
        source = _GrowingReads(copy)
        stream: BinaryIO = io.BufferedReader(source, _MAX_BYTES)
        try:
            header = gguf_header.read_header(path, stream)
        except ModelError as error:
            raise type(error)(str(error).replace(str(path), f"{listing.repository}/{file.path}")) from None
        copy(source.tell(), min(header.data - source.tell(), _SETTINGS_BYTES))  # the padding before the first tensor
        for name, tensor in header.tensors.items():
            if name.startswith(_SETTINGS_TENSOR) and tensor.nbytes <= _SETTINGS_BYTES:
                copy(tensor.offset, tensor.nbytes)
        return source.tell()


class _GrowingReads(io.RawIOBase):
    """A sequential stream over `read(offset, length)`, whose request size grows with the position."""

    def __init__(self, read: Callable[[int, int], bytes]) -> None:
        self._read = read
        self._position = 0

    def readable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def readinto(self, buffer: Any) -> int:
        data = self._read(self._position, min(len(buffer), max(_FIRST_BYTES, self._position // 2)))
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)
