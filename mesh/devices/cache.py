"""Stores measured speeds in the data directory, so that only the first start has to measure.

A file that is unreadable or has values out of bounds is logged and rewritten. If the disk is full, the next start
measures again. Peers that start together on one machine measure one at a time, and the later ones reuse the result of
the first: see `undisturbed`.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import math
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta, Struct, structs

from mesh.common.atomic_file import write_atomically
from mesh.common.codec import Malformed, convert, decode_json
from mesh.devices.calibration import Speed
from topology.network.nodes import MAX_TOGETHER
from topology.snapshot import Decoding

logger = logging.getLogger(__name__)

FILE_NAME = "calibration.json"
#: Increase this when the method of measuring changes, so that devices are measured again.
_FORMAT = 6
_MAX_ENTRIES = 64

_Rate = Annotated[float, Meta(ge=1e3, le=1e18)]
_Seconds = Annotated[float, Meta(ge=0, le=1)]


class _StoredDecoding(Struct):
    layer_s: _Seconds
    row_s: _Seconds
    bandwidth: _Rate
    together: Annotated[float, Meta(ge=1, le=MAX_TOGETHER)] = 1.0
    waking_s: _Seconds = 0.0
    flops: Annotated[float, Meta(ge=0, le=1e18)] = 0.0
    launch_s: _Seconds = 0.0


class _StoredSpeed(Struct):
    flops: dict[str, _Rate]
    memory_bandwidth: _Rate
    decoding: dict[str, _StoredDecoding]
    exchange_s: _Seconds | None = None
    no_ggml: str = ""
    whole_models: bool = False
    host_sum_bandwidth: Annotated[float, Meta(ge=0, le=1e18)] = 0.0
    all_reduce: tuple[_Seconds, _Rate] | None = None
    no_group: str = ""


class _SpeedFile(Struct):
    #: Each is read on its own, so that a bad one does not spoil the others.
    speeds: dict[str, Any]
    format: Any = None


class SpeedCache:
    """A JSON file of measured speeds, keyed by device identity (hardware, threads, torch version)."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / FILE_NAME

    def get(self, key: str) -> Speed | None:
        """The cached speed of the device whose identity is `key`; None if there is none."""
        return self._read().get(key)

    def put(self, key: str, speed: Speed) -> bool:
        """Cache a device's measured speed. Returns False if the cache file cannot be written."""
        entries = self._read()
        entries.pop(key, None)
        newest = dict([*entries.items(), (key, speed)][-_MAX_ENTRIES:])
        document = {
            "format": _FORMAT,
            "speeds": {
                name: {key: value for key, value in asdict(entry).items() if key in _StoredSpeed.__struct_fields__}
                for name, entry in newest.items()
            },
        }
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(self.path, json.dumps(document, indent=1).encode())
        except OSError:
            return False
        return True

    def age_s(self, now_s: float) -> float:
        """Seconds since the cache file was written, infinite if there is none. `now_s` is the wall clock."""
        try:
            return now_s - self.path.stat().st_mtime
        except OSError:
            return math.inf

    def _read(self) -> dict[str, Speed]:
        try:
            document = decode_json(self.path.read_bytes(), _SpeedFile)
        except FileNotFoundError, NotADirectoryError:
            return {}
        except OSError, Malformed:
            logger.warning("%s cannot be read; the devices are measured again", self.path)
            return {}
        if document.format != _FORMAT:
            logger.warning("%s is of another release's method; the devices are measured again", self.path)
            return {}
        speeds = {key: speed for key, entry in document.speeds.items() if (speed := _checked(entry)) is not None}
        if len(speeds) < len(document.speeds):
            logger.warning("%s has figures out of bounds; those devices are measured again", self.path)
        return speeds


def _checked(entry: Any) -> Speed | None:
    """Parse a cache entry into a `Speed`; None if it is malformed or out of bounds."""
    try:
        stored = convert(entry, _StoredSpeed)
    except Malformed:
        return None
    only_ggml = not stored.flops and stored.decoding
    if not ("float32" in stored.flops or only_ggml):
        return None
    fields = structs.asdict(stored)
    fields["decoding"] = {dtype: Decoding(**structs.asdict(each)) for dtype, each in stored.decoding.items()}
    return Speed(**fields)


@contextlib.contextmanager
def undisturbed(
    path: Path,
    timeout_s: float,
    *,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> Iterator[bool]:
    """Hold a file lock on `path`, so that peers on this machine measure one at a time.

    Yields True if the lock is held, and False after `timeout_s` or if locking is impossible. The caller then measures
    anyway.
    """
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    except OSError:
        yield False
        return
    try:
        end = clock() + timeout_s
        held = False
        while True:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                if clock() >= end:
                    break
                sleep(0.05)
            except OSError:  # a file system without locks
                break
            else:
                held = True
                break
        yield held
    finally:
        os.close(descriptor)
