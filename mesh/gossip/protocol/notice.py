"""The version notice, by which two peers with incompatible gossip versions report their releases to each other.

    magic "ISTM" | 0 | hash of the cluster's name | msgpack [wants an answer, version, oldest protocol, newest protocol]

No release may change this layout, except by appending to the list. A notice is not encrypted, because the peers'
encryption may be incompatible too. So a notice affects only the messages shown to operators.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from mesh.common.codec import Malformed, decode_small, encode
from mesh.gossip.protocol.sealing import Foreign
from mesh.version import Release

#: The value of the header's version byte that marks a notice.
NOTICE_VERSION: Final = 0


class _NoticeBody(NamedTuple):
    asks: object
    version: str
    oldest: int
    newest: int


class Notice(NamedTuple):
    """A message that reports the sender's release to a peer with another gossip version.

    If `asks` is set, the receiver replies with its own notice, `asks` unset.
    """

    asks: bool
    release: Release

    def pack(self) -> bytes:
        """Encode the notice's body, which follows the datagram's header."""
        return encode(_NoticeBody(self.asks, *self.release))

    @classmethod
    def read(cls, body: bytes) -> Notice | None:
        """Decode a version notice from a datagram's body. Returns None if the body is not a valid notice."""
        try:
            asks, version, *protocols = decode_small(body, _NoticeBody, 16)
        except Malformed:
            return None
        release = Release.read({"version": version, "protocols": protocols})
        return None if release is None else cls(asks is True, release)


class OtherVersion(Foreign):
    """Raised for a datagram of this cluster with another gossip `version`. `notice` is set if it is a valid notice."""

    def __init__(self, version: int, notice: Notice | None = None) -> None:
        super().__init__(f"gossip version {version}")
        self.version = version
        self.notice = notice
