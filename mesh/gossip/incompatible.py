"""Tracks the peers of this cluster that use another gossip version, and decides when to send a version notice."""

from __future__ import annotations

from typing import Final, NamedTuple

from mesh.gossip.protocol.codec import VERSION
from mesh.gossip.protocol.notice import NOTICE_VERSION, Notice, OtherVersion
from mesh.version import THIS_RELEASE, Release, mismatch

#: The maximum number of tracked addresses. These datagrams are unauthenticated, so further ones are only counted.
MAX_ADDRESSES: Final = 32
#: An address expires this long after its last datagram.
FORGET_S: Final = 600.0
#: The minimum time between two notices to one address.
NOTICE_GAP_S: Final = 10.0


class _Sighting(NamedTuple):
    version: int
    release: Release | None
    seen_s: float
    notified_s: float


class IncompatiblePeers:
    """The peers seen with another gossip version, by address.

    Memory use, notices sent and warnings are all bounded. Times are seconds on the gossip clock.
    """

    def __init__(self, site: str) -> None:
        self._site = site
        self._sightings: dict[str, _Sighting] = {}
        self._warnings: list[str] = []

    def saw(self, address: str, datagram: OtherVersion, now: float) -> Notice | None:
        """Record a datagram of another gossip version. Returns the version notice to send back, if one is due."""
        notice = datagram.notice
        if notice is not None and notice.release == THIS_RELEASE:  # a datagram was damaged on its way
            self.forget(address)
            return None
        self._sightings = {at: each for at, each in self._sightings.items() if now - each.seen_s < FORGET_S}
        before = self._sightings.get(address)
        if (datagram.version == NOTICE_VERSION and notice is None) or (
            before is None and len(self._sightings) >= MAX_ADDRESSES
        ):
            return None
        known = before.release if before is not None else None
        release = notice.release if notice is not None else known
        wanted = notice.asks if notice is not None else datagram.version > VERSION
        notified_s = before.notified_s if before is not None else now - NOTICE_GAP_S
        due = wanted and now >= notified_s + NOTICE_GAP_S
        self._sightings[address] = _Sighting(datagram.version, release, now, now if due else notified_s)
        if before is None or (known is None and release is not None):
            self._warnings = [*self._warnings[-MAX_ADDRESSES:], self._reason(address)]
        return Notice(notice is None, THIS_RELEASE) if due else None

    def forget(self, address: str) -> None:
        """Stop tracking an address that sent a compatible datagram: its peer has been upgraded."""
        self._sightings.pop(address, None)

    def reasons(self, now: float) -> dict[str, str]:
        """Return address -> a one-line message naming that peer's release and ours."""
        return {at: self._reason(at) for at, each in self._sightings.items() if now - each.seen_s < FORGET_S}

    def news(self) -> list[str]:
        """Return and clear the warnings about version mismatches that are new since the last call."""
        unreported, self._warnings = self._warnings, []
        return unreported

    def _reason(self, address: str) -> str:
        version, release, _, _ = self._sightings[address]
        other = f"the peer at {address}"
        if release is not None:
            return mismatch({other: release, self._site: THIS_RELEASE})
        age, older = ("a later", self._site) if version > VERSION else ("an earlier", other)
        return (
            f"{other} runs {age} release (gossip version {version}) and {self._site} runs {THIS_RELEASE} "
            f"(gossip version {VERSION}): upgrade {older}"
        )
