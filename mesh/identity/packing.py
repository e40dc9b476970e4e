"""Strict parsing of the small msgpack lists in invitations, documents and tokens.

Every parser raises the same error class, `Damaged`. Sizes are checked before anything is parsed.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from typing import Any

import msgpack

from mesh.common.stored_formats import newer_format
from mesh.identity.errors import Damaged

#: Timestamps stay in a range that every library can print (year 2200 at most).
MAX_TIME_S = 7_258_118_400
_CHECK_BYTES = 4
#: The prefix of a text: its kind, and the version of its format.
_PREFIX = re.compile(r"([a-z-]+)([0-9]{1,9})\.")
#: Longer than any likely name of a file.
_EMBEDDED = re.compile(r"(isthmus(?:-[a-z]+)?[0-9]+\.)([A-Za-z0-9_-]{100,8192})")


def pack(fields: list[Any]) -> bytes:
    """Encode fields as a msgpack list."""
    data: bytes = msgpack.packb(fields, use_bin_type=True)
    return data


def unpack(data: object, count: int | tuple[int, ...], what: str, limit_bytes: int) -> list[Any]:
    """Parse `data` as a msgpack list of `count` fields; a tuple gives several allowed lengths. Raises Damaged."""
    if type(data) is not bytes or not 0 < len(data) <= limit_bytes:
        raise Damaged(f"{what}: not between 1 and {limit_bytes} bytes")
    try:
        fields = msgpack.unpackb(
            data, raw=False, strict_map_key=True, max_array_len=1024, max_map_len=0, max_ext_len=0, max_str_len=4096
        )
    except Exception as error:  # msgpack raises half a dozen unrelated classes; for us they all mean the same
        raise Damaged(f"{what}: not readable ({type(error).__name__})") from None
    if type(fields) is not list or len(fields) not in ((count,) if isinstance(count, int) else count):
        raise Damaged(f"{what}: not a list of {count} fields")
    return fields


def blob(value: object, what: str, low: int, high: int | None = None) -> bytes:
    """Validate a bytes field of `low` to `high` bytes (exactly `low` without `high`). Raises Damaged."""
    if type(value) is not bytes or not low <= len(value) <= (low if high is None else high):
        raise Damaged(f"{what}: a field has the wrong size")
    return value


def number(value: object, what: str, low: int, high: int) -> int:
    """Validate an integer field from `low` to `high`. Raises Damaged."""
    if type(value) is not int or not low <= value <= high:
        raise Damaged(f"{what}: a number is out of bounds")
    return value


def moment(value: object, what: str) -> int:
    """Validate a timestamp field, in whole seconds of Unix time. Raises Damaged."""
    return number(value, what, 0, MAX_TIME_S)


def listing(value: object, what: str, maximum: int) -> list[Any]:
    """Validate a list field of at most `maximum` items. Raises Damaged."""
    if type(value) is not list or len(value) > maximum:
        raise Damaged(f"{what}: a list is missing or too long")
    return value


def to_text(prefix: str, data: bytes) -> str:
    """Encode bytes as one line for copy and paste: the prefix, then base64url of the bytes and a checksum."""
    check = hashlib.sha256(prefix.encode() + data).digest()[:_CHECK_BYTES]
    return prefix + base64.urlsafe_b64encode(data + check).rstrip(b"=").decode()


def embedded(text: str) -> str | None:
    """Find a line from `to_text` in a mail or a chat message, whatever quotes and line breaks that has added.

    Its checksum says where it ends. A damaged one is returned too, for `from_text` to refuse: it is still a secret.
    """
    found = _EMBEDDED.search("".join(text.replace(">", "").split()))
    if found is None:
        return None
    prefix, body = found.groups()
    data = base64.urlsafe_b64decode(body + "A" * (-len(body) % 4))
    for end in range(len(data) - _CHECK_BYTES, 0, -1):
        if hashlib.sha256(prefix.encode() + data[:end]).digest()[:_CHECK_BYTES] == data[end : end + _CHECK_BYTES]:
            return to_text(prefix, data[:end])
    return found[0]


def from_text(prefix: str, text: object, what: str, limit_bytes: int) -> bytes:
    """Decode a line from `to_text` (prefix, base64url, checksum), ignoring surrounding white space. Raises Damaged."""
    if type(text) is not str or len(text) > 2 * limit_bytes + len(prefix) + 64:
        raise Damaged(f"{what}: too long to be one")
    line = text.strip()
    ours, theirs = _PREFIX.match(prefix), _PREFIX.match(line)
    if ours and theirs and ours[1] == theirs[1] and int(theirs[2]) > int(ours[2]):
        raise Damaged(f"{what}: {newer_format(int(theirs[2]), int(ours[2]))}")
    if not line.startswith(prefix):
        raise Damaged(f"{what}: does not start with {prefix!r}; copy all of it")
    body = line[len(prefix) :]
    try:
        data = base64.b64decode((body + "=" * (-len(body) % 4)).encode("ascii"), altchars=b"-_", validate=True)
    except (ValueError, binascii.Error):
        raise Damaged(f"{what}: holds a character that does not belong there; copy all of it") from None
    if not _CHECK_BYTES < len(data) <= limit_bytes + _CHECK_BYTES:
        raise Damaged(f"{what}: a part is missing; copy all of it")
    data, check = data[:-_CHECK_BYTES], data[-_CHECK_BYTES:]
    if hashlib.sha256(prefix.encode() + data).digest()[:_CHECK_BYTES] != check or to_text(prefix, data) != line:
        raise Damaged(f"{what}: a part is missing or changed; copy all of it")
    return data
