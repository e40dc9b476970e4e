"""The number of this release, and the versions of the protocol between sites that it speaks. Pure.

The package's metadata is built from `VERSION`. To find out what another site understands, ask the peer's view of the
mesh: `view.release(site).speaks(4)`. docs/contributing.md has the rules for changing a wire format.

    protocol  first release  what it added
    1         0.1.0          refuses unknown fields, and does not publish its release
    2         0.2.0          skips unknown fields and messages; pools hidden states; takes images
    3         0.3.0          keeps prefixes on disk
    4         0.4.0          counts penalties in a window; knows trust marks
    5         0.6.0          keeps prefixes from epoch to epoch; mirrors a ring with stages of any shape
    6         0.7.0          fetches a private file with its job's key, and keeps the copy to itself
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

VERSION = "0.7.0"
#: The newest protocol of this release, and the oldest that it still speaks: at most that of the release before.
PROTOCOL: Final = 6
OLDEST_PROTOCOL: Final = 3
#: The key of the gossip entry in which a peer publishes its `Release`.
RELEASE_KEY: Final = "release"

#: For each protocol that this release no longer speaks, the last release that does.
_LAST_RELEASE: Final = {1: "0.2", 2: "0.3"}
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
    def read(cls, document: object) -> Release:
        """Parse the release that another program sent. Returns `UNVERSIONED` if it is missing or invalid."""
        match document:
            case {"version": str(version), "protocols": [int(oldest), int(newest), *_]}:
                if _NUMBER.fullmatch(version) and 0 <= oldest <= newest <= _MAX_PROTOCOL:
                    return cls(version, oldest, newest)
        return UNVERSIONED


THIS_RELEASE: Final = Release(VERSION, OLDEST_PROTOCOL, PROTOCOL)
#: The last release whose peers did not publish their version.
UNVERSIONED: Final = Release("0.1.0", 1, 1)


def common_protocol(releases: Iterable[Release]) -> int | None:
    """Return the newest protocol that all `releases` (at least one) support, or None."""
    _, oldest, newest = zip(*releases, strict=True)
    return min(newest) if max(oldest) <= min(newest) else None


def by_way_of(protocol: int, target: Release) -> str:
    """Return the end of the advice to upgrade a peer of `protocol` to `target`: the known releases between, if any."""
    steps = [version for each, version in _LAST_RELEASE.items() if protocol <= each < target.oldest]
    return f" by way of Isthmus {' and then '.join(steps)}" if steps and protocol in _LAST_RELEASE else ""


def mismatch(releases: Mapping[str, Release]) -> str:
    """Return a one-line message naming the two programs whose protocols are furthest apart, and which to upgrade.

    `releases` maps each program's name to its release.
    """
    old = min(releases, key=lambda name: releases[name].newest)
    new = max(releases, key=lambda name: releases[name].oldest)
    advice = f"upgrade {old}{by_way_of(releases[old].newest, releases[new])}"
    return f"{old} runs {releases[old]} and {new} runs {releases[new]}, which share no protocol: {advice}"
