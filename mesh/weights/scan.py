"""Builds the manifest of a model folder by hashing every byte once, and saves the result.

A saved manifest is valid while each file's size, times and inode are unchanged. The ctime is included because it cannot
be set, so an edited file is detected even if its mtime was restored.
"""

from __future__ import annotations

import hashlib
import logging
import os
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from mesh.common.boot import boot_id
from mesh.common.codec import decode_exactly, encode
from mesh.errors import ModelError, one_line
from mesh.models import safetensors_header
from mesh.models.blocks.manifest import (
    BLOCK_BYTES,
    MAX_NAME_CHARACTERS,
    MAX_TENSORS,
    FileEntry,
    Manifest,
    TensorRange,
    check_size,
    is_weights,
)
from mesh.models.files import (
    FLAT_POOLING,
    FLAT_TOOL_TEMPLATE,
    LATER_FILES,
    MAX_SMALL_BYTES,
    POOLING_DEFAULTS,
    SMALL_NAMES,
    SMALL_SUFFIXES,
    file_in,
    flat_name,
    has_pooling_defaults,
    read_json,
    weight_files,
)
from mesh.models.gguf_header import read_header
from mesh.models.gguf_names import PROJECTOR, is_gguf, is_projector
from mesh.models.gguf_parts import gguf_of, model_files

logger = logging.getLogger(__name__)

#: Increase this when the saved format changes.
VERSION = 2
#: Hashing begins this long after a file's times are read, so that any later change gets other ones. Kernels keep them
#: in ticks of up to 10 ms, and a file server by a clock that does not tell this machine how old they are.
_TICK_S = 0.02


#: The most files in a model's folder. The largest published models have a few hundred.
MAX_FILES = 10_000

#: A progress callback, which receives the bytes read and the total bytes.
Progress = Callable[[int, int], None]


def parts(folder: Path) -> tuple[list[Path], list[Path]]:
    """List a model folder's weight files and its small (configuration, tokenizer) files. Raises ModelError."""
    there = _files(folder)
    gguf = gguf_of(folder)
    weights = weight_files(folder) if gguf is None else model_files(gguf)
    alone = any(path.name == "model.safetensors" for path in weights)  # then the index is not read
    small = [
        path
        for path in there
        if _is_small(path)
        and not (alone and path.name == "model.safetensors.index.json")
        and path.is_file()
        and path.stat().st_size <= MAX_SMALL_BYTES
    ]
    template = file_in(folder, FLAT_TOOL_TEMPLATE)
    has_template = template.is_file() and template.stat().st_size <= MAX_SMALL_BYTES
    return weights, small + _defaults(folder) + [template] * has_template


def _defaults(folder: Path) -> list[Path]:
    return [folder / POOLING_DEFAULTS] if has_pooling_defaults(folder) else []


def _files(folder: Path) -> list[Path]:
    """The files in a model's folder, by name. Raises ModelError, OSError."""
    if not (folder / "config.json").is_file():
        raise ModelError(f"{folder} is not a model: it has no config.json")
    found = list(islice(folder.iterdir(), MAX_FILES + 1))
    if len(found) > MAX_FILES:
        raise ModelError(f"{folder} holds more than {MAX_FILES} files: put the model into a folder of its own")
    pooling = file_in(folder, FLAT_POOLING)
    found = [path for path in found if path.name not in (FLAT_POOLING, FLAT_TOOL_TEMPLATE)] + [
        pooling
    ] * pooling.is_file()
    return sorted(found, key=partial(flat_name, folder))


def _is_small(path: Path) -> bool:
    return path.name in SMALL_NAMES or path.suffix in SMALL_SUFFIXES


def stats(folder: Path) -> list[tuple[str, int, int, int, int]]:
    """The name, size, timestamps and inode of each file of a model, for detecting changes. Raises ModelError or
    OSError.
    """
    weights, small = parts(folder)
    return [stat_of(flat_name(folder, path), path.stat()) for path in (*weights, *small)]


def stat_of(name: str, found: os.stat_result) -> tuple[str, int, int, int, int]:
    """The metadata by which a change to a file is detected: name, size, modification time, change time and inode."""
    return name, found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_ino


def content_id(folder: Path) -> str:
    """Identify a folder's model files by their metadata. The result is the same in every process on this machine.

    It shows that files are unchanged, or that two paths lead to the same files, without reading them, so the daemon can
    call it. Unlike a root or a fingerprint, it differs between copies. Raises ModelError or OSError.

    Unlike `stats`, it ignores the ctime, which also changes when a backup adds or removes a hard link. That must not
    end a job.
    """
    files = [path for path in _files(folder) if is_weights(path.name) or _is_small(path)] + _defaults(folder)
    there = [(path.name, path.stat()) for path in files if path.is_file()]
    found = [(name, each.st_size, each.st_mtime_ns, each.st_ino, each.st_dev) for name, each in there]
    return hashlib.blake2b(encode([VERSION, boot_id(), found]), digest_size=16).hexdigest()


def scan(
    folder: Path, name: str, progress: Progress = lambda done, total: None, hashes: Sequence[bytes] = ()
) -> Manifest:
    """Hash a model folder and return its manifest, named `name`. Takes as long as reading the files.

    If `hashes` gives the block hashes of each weight file, only the headers of those files are read. Raises ModelError,
    also if a file changes meanwhile.
    """
    try:
        weights, small = parts(folder)
        before = stats(folder)
        time.sleep(_TICK_S)
        total = sum(size for _, size, *_ in before)
        check_size(name, files=len(before), total_bytes=total)
        done = 0

        def more(count: int) -> None:
            nonlocal done
            done += count
            progress(done, total)

        heads, tensors = [], []
        for number, path in enumerate(weights):  # all headers first: hashing may take an hour
            head, found = (_gguf if is_gguf(path.name) else _safetensors)(path)
            heads.append(head)
            tensors += [TensorRange(tensor, number, *place) for tensor, *place in found]
            check_size(name, tensors=len(tensors))
        files = [
            FileEntry(path.name, path.stat().st_size, head, hashes[number]) if hashes else _entry(path, head, more)
            for number, (path, head) in enumerate(zip(weights, heads, strict=True))
        ]
        files += [replace(_entry(path, path.stat().st_size, more), name=flat_name(folder, path)) for path in small]
        config = read_json(folder / "config.json")
        if stats(folder) != before:
            raise ModelError(f"the files of {folder} change while they are read: try again when they are complete")
    except (OSError, ValueError, KeyError, TypeError, struct.error) as error:
        raise ModelError(f"{folder} cannot be read as a model: {one_line(error)[:200]}") from error
    return Manifest(name[-MAX_NAME_CHARACTERS:], tuple(files), tuple(tensors), *_heads(config))


def scan_file(path: Path) -> Manifest:
    """Hash a single file and return a manifest for it, without tensors. Raises ModelError or OSError."""
    return Manifest(path.name, (_entry(path, 0, lambda count: None),), ())


def _entry(path: Path, head: int, more: Callable[[int], None]) -> FileEntry:
    digests = []
    with path.open("rb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        buffer = bytearray(BLOCK_BYTES)
        view = memoryview(buffer)
        for offset in range(0, size, BLOCK_BYTES):
            length = min(BLOCK_BYTES, size - offset)
            done = 0
            while done < length:
                count = file.readinto(view[done:length])
                if not count:
                    raise ModelError(f"{path} shrinks while it is read")
                done += count
            digests.append(hashlib.sha256(view[:length]).digest())
            more(length)
    return FileEntry(path.name, size, min(head, size), b"".join(digests))


def _safetensors(path: Path) -> tuple[int, list[tuple[str, int, int, int]]]:
    """Read a safetensors header. Returns the header's size, and each tensor's name, offset, size and row count."""
    header = safetensors_header.read_header(path)
    found = [(name, each.offset, each.nbytes, max(1, (each.shape or (1,))[0])) for name, each in header.items()]
    return min((offset for _, offset, _, _ in found), default=path.stat().st_size), found


def _gguf(path: Path) -> tuple[int, list[tuple[str, int, int, int]]]:
    header = read_header(path)
    if is_projector(path.name):  # it is read whole, and its layers are not the model's
        return header.data, [(PROJECTOR, header.data, path.stat().st_size - header.data, 1)]
    return header.data, [(name, each.offset, each.nbytes, each.shape[0]) for name, each in header.tensors.items()]


def _heads(config: Any) -> tuple[int, int]:
    """The numbers of query heads and KV heads in a config.json; (0, 0) if they are unknown."""
    if not isinstance(config, dict):
        return 0, 0
    heads = config.get("num_attention_heads") or 0
    kv_heads = config.get("num_key_value_heads") or heads
    good = all(isinstance(each, int) and 0 <= each <= MAX_TENSORS for each in (heads, kv_heads))
    return (heads, kv_heads) if good else (0, 0)


#: A saved manifest: `VERSION`, the folder, the model's name, the folder's `stats`, and `Manifest.encoded`.
_Remembered = tuple[int, str, str, list[tuple[str, int, int, int, int]], bytes]


def _key(folder: Path) -> str:
    return hashlib.blake2b(str(folder).encode(), digest_size=16).hexdigest()


def remembered(kept: Path, folder: Path) -> Manifest | None:
    """Load the saved manifest of a model folder; None if there is none or the files have changed since they were
    hashed.
    """
    try:
        version, path, name, then, encoded = decode_exactly((kept / _key(folder)).read_bytes(), _Remembered)
        if version != VERSION or path != str(folder):
            return None
        manifest = Manifest.decode(encoded, hashlib.sha256(encoded).digest(), name)
        now = stats(folder)
        if then == now:
            return manifest
        last, size, *_ = now.pop()
        if then == now and last in LATER_FILES:  # see `former_manifest`
            entry = _entry(file_in(folder, last), size, lambda count: None)
            return replace(manifest, files=(*manifest.files, replace(entry, name=last)))
    except OSError, ValueError, TypeError, ModelError:
        pass
    return None


def remember(kept: Path, folder: Path, manifest: Manifest, known: list[tuple[str, int, int, int, int]]) -> None:
    """Save a model folder's manifest, so that the folder need not be hashed again. Raises OSError.

    `known` is the metadata of its files (`stats`) from before hashing, and is saved too.
    """
    kept.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = kept / _key(folder)
    part = path.with_name(f".{path.name}.part")
    part.write_bytes(encode([VERSION, str(folder), manifest.name, known, manifest.encoded]))
    part.replace(path)


def folders(kept: Path) -> list[Path]:
    """List the model folders that have been hashed and have a saved manifest."""
    found = []
    for path in sorted(kept.iterdir()) if kept.is_dir() else ():
        try:
            version, folder, _, _, _ = decode_exactly(path.read_bytes(), _Remembered)
        except OSError, ValueError, TypeError:
            version = None
        if version == VERSION:
            found.append(Path(folder))
        elif not path.name.startswith("."):  # being written
            logger.warning("%s is damaged or of another format; its model is hashed again when it is used", path)
    return found
