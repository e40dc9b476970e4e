"""Lists the files of a hub repository that a model needs, with their sizes and published hashes."""

from __future__ import annotations

import hashlib
import json
import re
import zlib
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta, Struct

from mesh.common.codec import Malformed, convert, decode_json
from mesh.errors import ModelError
from mesh.models.files import FLAT_POOLING, MAX_SMALL_BYTES, POOLING_FILES, SMALL_NAMES, SMALL_SUFFIXES, TEMPLATES
from mesh.models.gguf_names import is_gguf, projector_for
from mesh.models.hub import HubName, repository_folders
from mesh.models.remote.client import HubClient, NotAtHub, RangeReader
from mesh.models.remote.gating import recorded_gating, says_gated

#: The format version of `Listing.to_dict`, which is stored and sent to other sites.
VERSION: Final = 1
#: Requests that one download makes at a time.
PARALLEL: Final = 4
MAX_FILES: Final = 4096
MAX_FILE_BYTES: Final = 1 << 42
#: A listing of `MAX_FILES` takes some 600 KiB.
_MAX_JSON_BYTES: Final = 1 << 20
CONFIG, WEIGHTS, INDEX = "config.json", "model.safetensors", "model.safetensors.index.json"
#: The file names to probe on a mirror that has no listing API.
_USUAL: Final = (
    *sorted({*SMALL_NAMES, *POOLING_FILES} - {FLAT_POOLING}), "tokenizer.model", "spiece.model", "tiktoken.model",
    "chat_template.jinja",
)  # fmt: skip
#: Git names a repository's commits and files by SHA-1 or by SHA-256.
_IN_CACHE: Final = re.compile(
    r"/models--(?P<repository>[^/]+)/snapshots/(?P<commit>[0-9a-f]{40}|[0-9a-f]{64})/(?P<path>.+)"
)
_WORD: Final = re.compile(r"[A-Za-z0-9][\w.-]{0,127}", re.ASCII)


class HubFile(NamedTuple):
    """A file in a hub repository. `etag` is its SHA-256 or Git hash, but a mirror may return any identifier."""

    path: str
    size: int
    etag: str

    @classmethod
    def checked(cls, path: Any, size: Any, etag: Any) -> HubFile:
        """Build a `HubFile` after checking that its path and etag are safe as file names. Raises ValueError."""
        if not isinstance(path, str) or not path.isprintable() or {"", ".", ".."} & set(path.split("/")):
            raise ValueError(f"{path!r:.80} is no path within a repository")
        if type(size) is not int or not 0 <= size <= MAX_FILE_BYTES or not _WORD.fullmatch(etag):
            raise ValueError(f"{path:.80} has no valid size or hash")
        return cls(path, size, etag)


class Checksum:
    """Hashes a file's bytes, in order, to compare them with the hub's hash."""

    def __init__(self, file: HubFile) -> None:
        self._file = file
        self._hashes = []
        git_header = b"blob %d\0" % file.size
        if re.fullmatch(r"[0-9a-f]{64}", file.etag):
            self._hashes = [hashlib.sha256()]
            if file.size <= MAX_SMALL_BYTES:  # the hub keeps no large file in Git itself
                self._hashes.append(hashlib.sha256(git_header))
        elif re.fullmatch(r"[0-9a-f]{40}", file.etag):  # Git's, or at some mirrors that of the bare content
            self._hashes = [hashlib.sha1(git_header), hashlib.sha1()]

    @property
    def is_binding(self) -> bool:
        """Whether the file's etag is a real hash. If it is not, `check` accepts any data."""
        return bool(self._hashes)

    def update(self, data: bytes) -> None:
        """Feed the file's next bytes into the hash."""
        for each in self._hashes:
            each.update(data)

    @property
    def matches(self) -> bool:
        """Whether the data so far has the hub's hash, or the hub gives none."""
        return not self._hashes or self._file.etag in [each.hexdigest() for each in self._hashes]

    def check(self, repository: str) -> None:
        """Raise ModelError if the data does not match the hub's hash."""
        if not self.matches:
            raise ModelError(
                f"{self._file.path} of {repository} does not have the hash that the hub publishes for it: "
                f"it was discarded; try again, and check any mirror or proxy in between"
            )


class _ListingDocument(Struct):
    repository: str
    commit: Annotated[str, Meta(pattern=rf"(?a)\A{_WORD.pattern}\Z")]
    weights: Annotated[list[tuple[str, int, str]], Meta(min_length=1, max_length=MAX_FILES)]
    small: Annotated[list[tuple[str, int, str]], Meta(max_length=MAX_FILES)]
    is_gated: bool = False


class Listing(NamedTuple):
    """The files of a hub model at one commit."""

    repository: str
    commit: str
    #: The weight files, in the order of the manifest.
    weights: tuple[HubFile, ...]
    #: The configuration and tokenizer files.
    small: tuple[HubFile, ...] = ()
    #: Whether the hub calls the repository gated or private.
    is_gated: bool = False

    @property
    def is_gguf(self) -> bool:
        """Whether the weights are the parts of a GGUF model, which its projector may follow."""
        return is_gguf(self.weights[0].path)

    def reader(self, client: HubClient, file: HubFile) -> RangeReader:
        """Create a `RangeReader` that reads one of the listed files from the hub. The caller closes it."""
        return RangeReader(client, self.commit, file.path, file.size)

    def to_dict(self) -> dict[str, Any]:
        """Convert the listing to a versioned, JSON-compatible dict."""
        return {"version": VERSION, **self._asdict()}

    def packed(self) -> bytes:
        """Serialise the list of weight files for another site, compressed to some 45 bytes per file."""
        return zlib.compress(json.dumps(self._replace(small=()).to_dict()).encode())

    @classmethod
    def unpacked(cls, data: bytes) -> Listing:
        """Parse a list of weight files that another site serialised with `packed`. Raises ModelError."""
        try:
            return cls.from_dict(decode_json(zlib.decompressobj().decompress(data, _MAX_JSON_BYTES)))
        except (zlib.error, Malformed) as error:
            raise ModelError(f"the list of a model's files at the hub is invalid: {error}") from None

    @classmethod
    def from_dict(cls, document: Any) -> Listing:
        """Validate and parse a listing that `to_dict` produced, here or at another site. Raises ModelError."""
        try:
            if document["version"] != VERSION:
                raise ValueError(f"it has version {document['version']!r:.20}, and this release reads {VERSION}")
            found = convert(document, _ListingDocument)
            if HubName.parse(found.repository) != HubName(found.repository):
                raise ValueError("it names no repository")
            weights, small = (tuple(HubFile.checked(*row) for row in rows) for rows in (found.weights, found.small))
        except (KeyError, TypeError, ValueError) as error:
            raise ModelError(f"the list of a model's files at the hub is invalid: {error}") from None
        return cls(found.repository, found.commit, weights, small, found.is_gated)


def cached_file(listing: Listing, file: HubFile) -> Path | None:
    """The path of a hub file in the local Hugging Face cache, if it is there with its full size."""
    with suppress(OSError):
        for home in repository_folders(listing.repository):
            for path in (home / "blobs" / file.etag, home / "snapshots" / listing.commit / file.path):
                if path.is_file() and path.stat().st_size == file.size:
                    return path
    return None


def listing_of_cached(weights: Sequence[Path]) -> Listing | None:
    """Reconstruct the listing of weight files that are in, or link into, one snapshot of the Hugging Face cache.

    Returns None for other files. Hashes are not checked. Raises OSError.
    """
    places, files = set(), []
    for path in weights:
        found = _IN_CACHE.search(path.as_posix()) or (
            path.is_symlink() and _IN_CACHE.search(path.readlink().as_posix())
        )
        if not found:
            return None
        places.add((found["repository"].replace("--", "/", 1), found["commit"]))
        files.append((found["path"], path.stat().st_size, _stand_in(found["commit"], found["path"])))
    if len(places) != 1:
        return None
    repository, commit = places.pop()
    is_gated = bool(recorded_gating(repository))
    try:
        return Listing.from_dict(Listing(repository, commit, (), is_gated=is_gated).to_dict() | {"weights": files})
    except ModelError:
        return None


def _stand_in(commit: str, path: str) -> str:
    """A placeholder `HubFile.etag` for a file whose hash is unknown."""
    return "unhashed-" + hashlib.sha256(f"{commit}/{path}".encode()).hexdigest()[:32]


def read_small(client: HubClient, commit: str, file: HubFile) -> bytes:
    """Download a small file, such as a config, from the hub, verify its hash, and return its bytes. Raises
    ModelError.
    """
    if file.size > MAX_SMALL_BYTES:
        raise ModelError(f"{file.path} of {client.repository} has {file.size} bytes: no such file is that large")
    reader, checksum = RangeReader(client, commit, file.path, file.size), Checksum(file)
    try:
        data = reader.read(0, file.size)
    finally:
        reader.close()
    checksum.update(data)
    checksum.check(client.repository)
    return data


def list_model(client: HubClient, name: HubName) -> Listing:
    """Ask the hub which files a model needs. Downloads only the safetensors index, if any. Raises ModelError."""
    try:
        repository = _Repository(client, name)
        paths = repository.paths
        small: list[str]
        if name.is_gguf or (
            any(is_gguf(path) for path in paths)
            and not (CONFIG in paths and any(_is_checkpoint(path) for path in paths))
        ):
            weights, small = name.choose_gguf(paths), []
            weights += filter(None, [projector_for(weights[0], paths)])
        else:
            weights, small = _safetensors(repository, name)
        files = repository.files([*weights, *small])
    except ValueError as error:
        raise ModelError(f"{client.endpoint} describes {name} in a way that cannot be used: {error}") from None
    for path in weights:
        if path not in files:
            raise ModelError(f"{name} is incomplete at the hub: {path} is missing")
    kept = [files[path] for path in small if path in files and files[path].size <= MAX_SMALL_BYTES]
    found = Listing(client.repository, repository.commit, tuple(files[path] for path in weights), tuple(kept))
    return Listing.from_dict(found._replace(is_gated=repository.is_gated).to_dict())


def _is_checkpoint(path: str) -> bool:
    return path.endswith(".safetensors") and "/" not in path


def _is_small(path: str) -> bool:
    file = PurePosixPath(path)
    if str(file.parent) == TEMPLATES:
        return file.suffix == ".jinja"
    return path in POOLING_FILES or ("/" not in path and (path in SMALL_NAMES or file.suffix in SMALL_SUFFIXES))


def _safetensors(repository: _Repository, name: HubName) -> tuple[list[str], list[str]]:
    """Choose the files to download for a safetensors model. Returns the paths of the weights and of the small files.

    The choice is the same as `mesh.models.files.weight_files` makes for a local folder.
    """
    there = repository.files([path for path in (CONFIG, WEIGHTS, INDEX) if path in repository.paths])
    if CONFIG not in there:
        raise ModelError(f"{name} is not a model that can be served: it has neither a config.json nor a GGUF file")
    small = [path for path in repository.paths if _is_small(path)]
    if WEIGHTS in there:
        return [WEIGHTS], [path for path in small if path != INDEX]
    if INDEX in there:
        try:
            index = json.loads(read_small(repository.client, repository.commit, there[INDEX]))
            weights = sorted(set(index["weight_map"].values()))
            if not 0 < len(weights) <= MAX_FILES or not all(map(_is_checkpoint, weights)):
                raise ValueError
        except ValueError, KeyError, AttributeError, TypeError, RecursionError:
            raise ModelError(f"{INDEX} of {name} is damaged, or names files of other folders") from None
        return weights, small
    weights = sorted(path for path in repository.paths if _is_checkpoint(path) and path != WEIGHTS)
    if not weights:
        raise ModelError(f"{name} holds no .safetensors or .gguf files; weights in other formats are not read")
    return weights, small


class _Repository:
    """The file metadata of one commit of a hub repository. `paths` lists candidates, and `files` checks which exist.

    Methods raise ModelError or ValueError.
    """

    def __init__(self, client: HubClient, name: HubName) -> None:
        self.client = client
        self.commit = ""
        self.is_gated = False
        self.paths: list[str] = []
        self._known: dict[str, HubFile | None] = {}
        try:
            self._read(client.describe(name.revision))
        except NotAtHub, KeyError, TypeError, AttributeError:  # some mirrors serve files and no listing of them
            self.paths = [name.file] if name.file else [WEIGHTS, *_USUAL]
            self.commit = client.head(name.revision, name.file or CONFIG).get("x-repo-commit", "")
            if name.quantisation:
                raise ModelError(f"{client.endpoint} lists no files: name the file, as OWNER/NAME/FILE.gguf") from None
        if not isinstance(self.commit, str) or not _WORD.fullmatch(self.commit):
            raise ValueError("it names no commit")

    def _read(self, document: Mapping[str, Any]) -> None:
        self.commit = document["sha"]
        self.is_gated = says_gated(document)
        self.paths = [str(entry["rfilename"]) for entry in document["siblings"]]
        if not self.paths:
            raise KeyError("siblings")
        spelt = document.get("id")  # in the right letter case, or under the repository's new name
        if isinstance(spelt, str) and HubName.parse(spelt) == HubName(spelt):
            self.client.repository = spelt
        for path, entry in zip(self.paths, document["siblings"], strict=True):
            etag = entry["lfs"].get("sha256") if entry.get("lfs") else entry.get("blobId")
            try:
                self._known[path] = HubFile.checked(path, entry.get("size"), etag or "")
            except ValueError:
                continue  # `files` sends a HEAD request, whose error says why the hash is withheld

    def files(self, paths: Sequence[str]) -> dict[str, HubFile]:
        """The metadata of each of `paths` that exists, by path."""
        unknown = [path for path in dict.fromkeys(paths) if path not in self._known]
        pool = ThreadPoolExecutor(PARALLEL)
        try:
            self._known.update(zip(unknown, pool.map(self._describe, unknown), strict=True))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        return {path: file for path in paths if (file := self._known[path]) is not None}

    def _describe(self, path: str) -> HubFile | None:
        try:
            headers = self.client.head(self.commit, path)
        except NotAtHub:
            return None
        size = int(headers.get("x-linked-size") or headers.get("content-length") or -1)
        etag = (headers.get("x-linked-etag") or headers.get("etag") or "").removeprefix("W/").strip('"')
        if not _WORD.fullmatch(etag):
            etag = _stand_in(self.commit, path)
        return HubFile.checked(path, size, etag)
