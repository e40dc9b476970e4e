"""The number of this release, and the version of the protocol between sites that it speaks. Pure.

The package's metadata is built from `VERSION`. Programs tell each other a range of protocols, so that a later release
may speak several. docs/contributing.md has the rules for changing a wire format.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

VERSION = "0.7.0"
PROTOCOL: Final = 7
#: The key of the gossip entry in which a peer publishes its `Release`.
RELEASE_KEY: Final = "release"

_MAX_PROTOCOL: Final = 0xFFFF
_NUMBER: Final = re.compile(r"[0-9A-Za-z][0-9A-Za-z.+-]{0,31}")


class Release(NamedTuple):
    """A release's `version` number and the range of protocols that it supports, `oldest` to `newest`."""

    version: str
    oldest: int
    newest: int

    def __str__(self) -> str:
        if self.oldest == self.newest:
            return f"Isthmus {self.version} (protocol {self.newest})"
        return f"Isthmus {self.version} (protocols {self.oldest} to {self.newest})"

    def speaks(self, protocol: int) -> bool:
        """Whether the program reads and writes this version of the protocol."""
        return self.oldest <= protocol <= self.newest

    def to_dict(self) -> dict[str, Any]:
        """Return a plain dict, the inverse of `read`. The keys never change, so even incompatible releases can
        read it.
        """
        return {"version": self.version, "protocols": [self.oldest, self.newest]}

    @classmethod
    def read(cls, document: object) -> Release | None:
        """Parse the release that another program sent. Returns None if it is missing or invalid."""
        match document:
            case {"version": str(version), "protocols": [int(oldest), int(newest), *_]}:
                if _NUMBER.fullmatch(version) and 0 <= oldest <= newest <= _MAX_PROTOCOL:
                    return cls(version, oldest, newest)
        return None


THIS_RELEASE: Final = Release(VERSION, PROTOCOL, PROTOCOL)


def mismatch(releases: Mapping[str, Release]) -> str:
    """Return a one-line message naming the two programs whose protocols are furthest apart, and what to do.

    `releases` maps each program's name to its release.
    """
    old = min(releases, key=lambda name: releases[name].newest)
    new = max(releases, key=lambda name: releases[name].oldest)
    return (
        f"{old} runs {releases[old]} and {new} runs {releases[new]}, which share no protocol: upgrade {old}. "
        "To upgrade a mesh, stop all peers, install, and start them; jobs then come back"
    )
