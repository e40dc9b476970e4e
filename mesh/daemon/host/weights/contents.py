"""Identifies the model files that this site's jobs use, and describes them to the sites that serve those jobs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, NamedTuple

import trio
from msgspec import Meta

from mesh.common.codec import Malformed, decode, encode
from mesh.daemon.host.weights.holdings import MAX_HELD, ROOT_BYTES
from mesh.daemon.host.weights.sharing import KEY_BYTES
from mesh.errors import ModelError, RequestError
from mesh.models.hub import revision_of
from mesh.weights.scan import content_id

#: How many inspected models a site remembers. Running jobs use the latest ones.
MAX_CONTENTS = 1024
#: The timeout for reading file metadata, because a network disk may hang.
DISK_S = 30.0


class ModelContent(NamedTuple):
    """The identity and the location of a job's model."""

    #: `Assignment.content`: the `content_id` of the folder when the job began, or the root.
    id: str
    #: The local folder. Empty if only other sites have the files.
    path: str
    name: str
    #: The root hash. Empty until the files have been hashed.
    root: bytes = b""
    #: For a model that is still at the hub: the folder of its outline.
    outline: str = ""
    #: For a model that is still at the hub: the folder that the inspector built from the outline.
    inspected: str = ""
    #: See `WeightsOffer.origin`.
    origin: bytes = b""


class InspectedModels:
    """A bounded cache of the models inspected at this site, by content id (`ModelContent.id`)."""

    def __init__(self) -> None:
        self._known: dict[str, ModelContent] = {}

    def note(self, content: ModelContent) -> None:
        """Add or update a model, keeping any root hash and origin that are already known."""
        before = self._known.pop(content.id, content)
        self._known[content.id] = content._replace(
            root=content.root or before.root, origin=content.origin or before.origin
        )
        while len(self._known) > MAX_CONTENTS:
            del self._known[next(iter(self._known))]

    def get(self, content: str) -> ModelContent | None:
        """Look up a model by content id. None if it was inspected at another site."""
        return self._known.get(content)


@dataclass(frozen=True, slots=True)
class WeightsOffer:
    """The payload of `PrepareRequest.weights`: identifies a job's model and lists the sites that can send its
    blocks.
    """

    root: Annotated[bytes, Meta(min_length=ROOT_BYTES, max_length=ROOT_BYTES)]
    name: str
    owner: str
    sources: Annotated[tuple[str, ...], Meta(max_length=MAX_HELD)]
    #: The hub commit of the owner's copy, if known.
    revision: str = ""
    #: Whether the owner refuses to send the weights.
    withheld: bool = False
    #: The model's file listing at the hub (`mesh.models.remote.listing.Listing.packed`), if it comes from there.
    origin: bytes = b""
    #: The job that it is for with that job's key, and whether the model is shared: see the module `sharing`.
    job: Annotated[str, Meta(max_length=64)] = ""
    key: Annotated[bytes, Meta(max_length=KEY_BYTES)] = field(default=b"", repr=False)
    is_shared: bool = False

    def packed(self) -> bytes:
        """Serialise the offer to the bytes of `PrepareRequest.weights`."""
        return encode(self)

    @classmethod
    def read(cls, data: bytes) -> WeightsOffer:
        """Parse an offer from the bytes of `PrepareRequest.weights`. Raises RequestError."""
        try:
            offer = decode(data, cls)
        except Malformed as error:
            raise RequestError(f"the offer of weights is invalid: {error}") from None
        return replace(offer, revision=offer.revision[:64])

    def refusal(self, site: str, others: dict[str, bytes], why: str) -> str:
        """Build the error message for a `site` that cannot get the model.

        `others` maps paths to the root hashes of that site's different models of the same name.
        """
        if self.withheld:
            why = f"{self.owner} withholds the weights of {self.name}: {site}, which lacks them, cannot serve it"
        if not others:
            return why
        path, root = next(iter(others.items()))  # the message omits the path, because it goes to another site
        return (
            f"{site} has another {self.name} than {self.owner}, which owns the job: "
            f"{version(root, revision_of(Path(path)))}, not {version(self.root, self.revision)}; "
            f"and it cannot have that one: {why}"
        )


def version(root: bytes, revision: str) -> str:
    """Format a root hash and a revision, to distinguish models of the same name in error messages."""
    return f"root {root.hex()[:12]}" + (f" (revision {revision[:12]})" if revision else "")


async def read_content_id(path: str) -> str:
    """Read a model folder's `content_id` in a thread. Raises ModelError."""
    return await on_disk(path, lambda: content_id(Path(path)))


async def is_replaced(known: ModelContent) -> bool:
    """Whether other files are in place of a model's. Files that are only missing may come back with their disk."""

    def look() -> bool:
        folder = Path(known.path)
        return all(each.exists() for each in folder.iterdir()) and content_id(folder) != known.id

    try:
        return bool(known.path) and await on_disk(known.path, look)
    except ModelError:
        return False


async def on_disk[T](path: str, read: Callable[[], T]) -> T:
    """Run `read`, which accesses `path`, in a thread with a timeout, because a disk may hang. Raises ModelError."""
    try:
        with trio.fail_after(DISK_S):
            return await trio.to_thread.run_sync(read, abandon_on_cancel=True)
    except OSError as error:
        raise ModelError(f"{path} cannot be read: {error.strerror}") from error
    except trio.TooSlowError:
        raise ModelError(f"{path} cannot be read: the disk does not answer within {DISK_S:.0f} s") from None
