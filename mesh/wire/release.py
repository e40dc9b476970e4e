"""How the two ends of a gRPC call tell each other their releases: the caller with each call, the peer with an error."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from mesh.errors import RequestError
from mesh.version import PROTOCOL, THIS_RELEASE, Release, mismatch

#: The metadata: version, oldest protocol, newest protocol, and whatever later releases append, between spaces.
RELEASE_HEADER: Final = ("mesh-release", " ".join(map(str, THIS_RELEASE)))


def release_in(metadata: Iterable[Any] | None) -> Release | None:
    """The release that the other end names in its metadata; None if it names none."""
    text = next((value for key, value in metadata or () if key == RELEASE_HEADER[0]), "")
    if text == RELEASE_HEADER[1]:
        return THIS_RELEASE
    try:
        version, oldest, newest, *_ = text[:200].split(" ")
        return Release.read({"version": version, "protocols": [int(oldest), int(newest)]})
    except ValueError, TypeError:
        return None


def admit(metadata: Iterable[Any] | None) -> None:
    """Raise RequestError if a caller shares no protocol with this peer.

    A caller that names no release passes: it may be anybody's gRPC client.
    """
    if (release := release_in(metadata)) is not None and not release.speaks(PROTOCOL):
        raise RequestError(mismatch({"the caller": release, "the peer": THIS_RELEASE}))


def with_release(refusal: str, metadata: Iterable[Any] | None) -> str:
    """A peer's refusal, with both releases if they differ. If they share no protocol, it only says what to do."""
    release = release_in(metadata)
    if release is None or release == THIS_RELEASE:
        return refusal
    if not release.speaks(PROTOCOL):
        return mismatch({"the peer": release, "the caller": THIS_RELEASE})
    return f"{refusal} (the peer runs Isthmus {release.version}, the caller {THIS_RELEASE.version})"
