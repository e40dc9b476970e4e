"""Serialises the messages of `mesh.protocol.worker`. Pure.

A message is a 4-byte big-endian length and that many bytes of msgpack: a map with the message's name and its fields.
Unknown fields are skipped, because a worker on a cluster node may run another release than its peer.
"""

from __future__ import annotations

from dataclasses import fields
from typing import Any, Final, get_args

from mesh.common import codec
from mesh.protocol.images import read_images
from mesh.protocol.worker import (
    Command,
    Event,
    ProtocolError,
    StartGeneration,
)

#: The longest message. A prompt of a million tokens is 5 MB; anything longer is a broken peer.
MAX_MESSAGE_BYTES: Final = 64 << 20
_LENGTH_BYTES: Final = 4
_COMMANDS: Final[dict[str, type[Any]]] = {kind.name: kind for kind in get_args(Command)}
_EVENTS: Final[dict[str, type[Any]]] = {kind.name: kind for kind in get_args(Event)}
_FIELDS: Final = {kind: [each.name for each in fields(kind)] for kind in (*_COMMANDS.values(), *_EVENTS.values())}


def encode(message: Command | Event) -> bytes:
    """Serialise one command or event for the pipe between daemon and worker, with its length prefix."""
    body = codec.encode({"name": message.name} | {name: getattr(message, name) for name in _FIELDS[type(message)]})
    if len(body) > MAX_MESSAGE_BYTES:
        raise ProtocolError(f"control message {message.name} of {len(body)} bytes: the most is {MAX_MESSAGE_BYTES}")
    return len(body).to_bytes(_LENGTH_BYTES, "big") + body


class Decoder:
    """An incremental decoder for one direction of a worker's pipe: `Decoder.commands()` or `Decoder.events()`."""

    def __init__(self, known: dict[str, type[Any]]) -> None:
        self._known = known
        self._buffer = bytearray()

    @classmethod
    def commands(cls) -> Decoder:
        """A decoder of commands, for the worker's end of the pipe."""
        return cls(_COMMANDS)

    @classmethod
    def events(cls) -> Decoder:
        """A decoder of events, for the daemon's end of the pipe."""
        return cls(_EVENTS)

    def feed(self, data: bytes | bytearray) -> list[Any]:
        """Add bytes read from the pipe, and return the messages that are now complete, in order.

        After a ProtocolError the decoder is unusable.
        """
        self._buffer += data
        messages = []
        start = 0
        while len(self._buffer) - start >= _LENGTH_BYTES:
            length = int.from_bytes(self._buffer[start : start + _LENGTH_BYTES], "big")
            if length > MAX_MESSAGE_BYTES:
                raise ProtocolError(f"control message of {length} bytes announced: the most is {MAX_MESSAGE_BYTES}")
            end = start + _LENGTH_BYTES + length
            if len(self._buffer) < end:
                break
            messages.append(self._decode(bytes(self._buffer[start + _LENGTH_BYTES : end])))
            start = end
        del self._buffer[:start]
        return messages

    def _decode(self, body: bytes) -> Any:
        try:
            document = codec.decode(body)
            message = codec.convert(document, self._known[document["name"]])
            if isinstance(message, StartGeneration):
                read_images(message.request.images)
        except (codec.Malformed, KeyError, TypeError) as error:
            raise ProtocolError(f"malformed control message ({type(error).__name__}: {error})") from error
        return message
