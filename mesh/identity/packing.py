"""Invitations, tokens and API keys as lines of text with a checksum, which people copy and paste."""

from __future__ import annotations

import base64
import hashlib
import re

from mesh.common.stored_formats import newer_format
from mesh.identity.errors import Damaged

_CHECK_BYTES = 4
#: The prefix of a text: its kind, and the version of its format.
_PREFIX = re.compile(r"([a-z-]+)([0-9]{1,9})\.")
#: Longer than any likely name of a file.
_EMBEDDED = re.compile(r"(isthmus(?:-[a-z]+)?[0-9]+\.)([A-Za-z0-9_-]{100,8192})")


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
    body = line[len(prefix) :].replace("-", "+").replace("_", "/")
    try:
        data = base64.b64decode(body + "=" * (-len(body) % 4), validate=True)
    except ValueError:
        raise Damaged(f"{what}: holds a character that does not belong there; copy all of it") from None
    if not _CHECK_BYTES < len(data) <= limit_bytes + _CHECK_BYTES:
        raise Damaged(f"{what}: a part is missing; copy all of it")
    data, check = data[:-_CHECK_BYTES], data[-_CHECK_BYTES:]
    if hashlib.sha256(prefix.encode() + data).digest()[:_CHECK_BYTES] != check or to_text(prefix, data) != line:
        raise Damaged(f"{what}: a part is missing or changed; copy all of it")
    return data
