"""How the two ends of a gRPC call tell each other their releases: the caller with each call, the peer with an error."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from mesh.errors import IdentityError, RequestError
from mesh.version import THIS_RELEASE, UNVERSIONED, Release, mismatch

#: The metadata: version, oldest protocol, newest protocol, and whatever later releases append, between spaces.
RELEASE_HEADER: Final = ("mesh-release", " ".join(map(str, THIS_RELEASE)))


def release_in(metadata: Iterable[Any] | None) -> Release:
    """The release that the other end names in its metadata; `UNVERSIONED` if it names none."""
    text = next((value for key, value in metadata or () if key == RELEASE_HEADER[0]), "")
    if text == RELEASE_HEADER[1]:
        return THIS_RELEASE
    try:
        version, oldest, newest, *_ = text[:200].split(" ")
        return Release.read({"version": version, "protocols": [int(oldest), int(newest)]})
    except ValueError, TypeError:
        return UNVERSIONED


@contextmanager
def admitting(metadata: Iterable[Any] | None) -> Iterator[None]:
    """The block in which a peer authenticates a caller. Raises RequestError if the peer is too old for the caller.

    Clients of every earlier release pass, and so does a caller that names none: it may be anybody's gRPC client. If the
    latter's proof is refused, the error names the peer's release, because the first clients prove themselves otherwise.
    """
    release = release_in(metadata)
    if release.oldest > THIS_RELEASE.newest:
        raise RequestError(mismatch({"the caller": release, "the peer": THIS_RELEASE}))
    try:
        yield
    except IdentityError as error:
        if release is UNVERSIONED:
            caller = f"the caller {release.version} or earlier, or another program"
            error.args = (f"{error} (the peer runs Isthmus {THIS_RELEASE.version}, {caller})",)
        raise


def other_release(metadata: Iterable[Any] | None) -> str:
    """What to append to a peer's refusal if that peer is of another release; else empty."""
    release = release_in(metadata)
    if release == THIS_RELEASE:
        return ""
    version = f"{release.version} or earlier" if release is UNVERSIONED else release.version
    return f" (the peer runs Isthmus {version}, the caller {THIS_RELEASE.version})"
