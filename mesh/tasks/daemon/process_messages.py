"""Parses the messages from a task process. They are untrusted, because a task can write to the pipe itself."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgpack

from mesh.tasks.daemon.dispatcher import MAX_AHEAD

#: The max size of a message: the outcomes of all tasks queued at the process, with their output.
MAX_BYTES: Final = 16 << 20
#: The most lists in a message: one for each outcome, and one around them. An empty list is one byte, and takes 56.
MAX_LISTS: Final = MAX_AHEAD + 1


class ProcessMessages:
    """A streaming msgpack parser, with size limits, for the output of one task process."""

    def __init__(self) -> None:
        self._lists = 0
        self._unpacker = msgpack.Unpacker(max_buffer_size=MAX_BYTES, max_array_len=MAX_AHEAD, list_hook=self._counted)

    def read(self, data: bytes | bytearray) -> Iterator[Any]:
        """Feed in bytes and yield the messages that they complete. Raises ValueError for malformed or oversized
        input.
        """
        try:
            self._unpacker.feed(data)
            for message in self._unpacker:
                self._lists = 0
                yield message
        except msgpack.UnpackException:
            raise ValueError("it sent a malformed outcome of a task") from None

    def _counted(self, found: list[Any]) -> list[Any]:
        self._lists += 1
        if self._lists > MAX_LISTS:
            raise ValueError("it sent more than outcomes of tasks")
        return found
