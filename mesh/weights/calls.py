"""The messages between a daemon and its store process. `mesh.weights.requests` names the method behind each request."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, NotRequired, TypedDict

from msgspec import Struct

from mesh.models.remote.listing import Listing
from mesh.processes.requests import ChildRequest

#: The root hash of each cached model, with the runs of its layers that other sites hold.
Elsewhere = Sequence[tuple[bytes, Sequence[tuple[int, int]]]]


class ScannedFolder(NamedTuple):
    """A model's root hash, and the `content_id` of its folder; that is empty in the cache."""

    root: bytes
    content: str


class FetchedModel(NamedTuple):
    """The model folder that the store found locally or filled from other sites."""

    #: The id of the request, for `ReleaseFetch`.
    fetch: int
    path: str
    #: See `ModelLocation.content`. Empty for a model in the cache.
    content: str
    #: The bytes received, by site.
    fetched: dict[str, int]


class HubSurvey(NamedTuple):
    """What a site has of the hub's files, by their numbers: block hashes, and copies in the Hugging Face cache."""

    hashes: list[tuple[int, bytes]]
    cached: list[int]
    #: Why the blocks to keep do not fit into the weight cache; empty if they do.
    no_room: str


@dataclass(frozen=True, slots=True)
class BlockSource:
    """The ticket for fetching blocks from one site. If `address` is empty, that site connects to this one."""

    site: str
    address: bytes
    key: bytes
    hello: bytes
    delay_s: float = 0.0
    #: Whether the site sends only the blocks that it holds, and relays none from the hub.
    held_only: bool = False
    #: Whether to move the transfer to UCX if the site offers that.
    ucx: bool = False


class Admission(NamedTuple):
    """The holder's side of a ticket for `site`. With `address` the holder connects there."""

    site: str
    key: bytes
    hello: bytes
    address: bytes = b""
    delay_s: float = 0.0
    #: The measured rate to the site, or 0.
    bytes_per_s: float = 0.0
    #: Whether the blocks are for a spare copy, and whether to offer UCX.
    spare: bool = False
    ucx: bool = False


class ScanFolder(ChildRequest[ScannedFolder]):
    """Hash the model in a folder."""

    path: str
    name: str


class GetAddress(ChildRequest[bytes]):
    """Return the address at which other sites' stores connect."""


class AdmitToModel(ChildRequest[bytes]):
    """Let a site read a model, and return the address to connect to. With `relay`, the hub supplies missing blocks."""

    ticket: Admission
    root: bytes
    relay: bool = False
    #: Whether the hub may see this site's token.
    with_token: bool = False


class AdmitToFile(ChildRequest[bytes]):
    """Let a site read a file, and return the address to connect to. The file at `manifest` must hash to `root`."""

    ticket: Admission
    path: str
    manifest: str = ""
    root: bytes = b""


class FetchModel(ChildRequest[FetchedModel]):
    """Provide the model folder for `assignment`: a local folder whose content matches `root`, or else the cache's.

    The blocks that the assignment needs, or those of the `whole` model, are fetched into the cache, and stay pinned
    until `ReleaseFetch`. `own` lists local folders that may hold the model. `alone` means that no other site offers it.
    `origin` is its packed `Listing` at the hub, if the job's owner knows one. A `spare` copy pins nothing, and yields
    to other traffic.
    """

    root: bytes
    name: str
    assignment: dict[str, Any] | None
    cut: bool
    whole: bool = False
    own: Sequence[str] = ()
    alone: bool = False
    origin: bytes = b""
    spare: bool = False
    elsewhere: Elsewhere = ()
    #: Whether the hub may see this site's token.
    with_token: bool = False


class FetchFile(ChildRequest[bytes]):
    """Fetch a file from one site, and return its SHA-256."""

    path: str
    size: int
    source: BlockSource


class FetchHashedFile(ChildRequest[dict[str, int]]):
    """Fetch the file with this root hash from several sites, and return the bytes received from each."""

    path: str
    root: bytes
    most_bytes: int


class AddSource(ChildRequest[None]):
    """Give a running fetch another site to read from."""

    fetch: int
    source: BlockSource


class ReleaseFetch(ChildRequest[None]):
    """Cancel the request with this id if it still runs, and unpin the model that it has fetched."""

    fetch: int


class NoteTokens(ChildRequest[None]):
    """Say whether this site is running inference."""

    travel: bool


class NoteLoaded(ChildRequest[None]):
    """List all shards that workers have loaded from the cache: each model's root hash, and the assignment."""

    shards: Sequence[tuple[bytes, dict[str, Any]]]


class EndSpares(ChildRequest[None]):
    """End the transfers of spare copies to and from a site."""

    site: str


class RemoveModels(ChildRequest[int]):
    """Evict models, and return the bytes freed."""

    roots: Sequence[bytes]


class DropRevoked(ChildRequest[None]):
    """End all transfers to and from a site."""

    site: str


class FindNeededBlocks(ChildRequest[tuple[bytes, list[int]]]):
    """Return the blocks of a hub model that the assignments `parts` need: a bitmap, and a count for each file."""

    outline: str
    folder: str
    parts: list[dict[str, Any]] | None


class BuildManifest(ChildRequest[bytes]):
    """Cache a hub model's manifest and small files, and return its root hash."""

    outline: str
    folder: str


class CompareHeaders(ChildRequest[bool]):
    """Return whether the tensor headers of an outline are those of the cached model."""

    outline: str
    root: bytes


class ReadHubFiles(ChildRequest[HubSurvey]):
    """Report what is here of the hub's `files`, or `download` and hash them. `keep` is a bitmap of blocks to cache."""

    name: str
    listing: Listing
    keep: bytes
    files: Sequence[int]
    download: bool
    elsewhere: Elsewhere = ()
    #: Whether the hub may see this site's token, and whether files in the Hugging Face cache may be read.
    with_token: bool = False
    reads_cache: bool = True


class _Event(Struct, tag=True):
    #: The request whose reply it precedes.
    id: int


class BytesDone(_Event):
    """The progress of a download or, with `verifying`, of hashing."""

    done: int
    total: int
    verifying: bool = False


class FetchReady(_Event):
    """A fetch takes sources now, and has none, also after an interruption. `hub`: it can read from the hub too."""

    hub: bool = False


class SourceLost(_Event):
    """A fetch has dropped a source. `lied`: that sent blocks with wrong hashes."""

    site: str
    why: str
    lied: bool


class HubWait(_Event):
    """A request waits for the hub's rate limit. `what` is empty when that is over."""

    what: str


class StoredModel(TypedDict):
    """A model of which the store has blocks."""

    root: bytes
    name: str
    path: str
    cached: bool
    bytes: int
    total_bytes: int
    layers: list[list[int]]
    in_use: bool
    former_root: NotRequired[str]
    staged: NotRequired[bool]
    hub: NotRequired[bool]
    #: Whether some of its blocks are spare copies.
    spare: NotRequired[bool]


class StoreContents(Struct, tag=True):
    """What is here, after every change. For `cache` see `mesh.daemon.host.weights.holdings`."""

    models: list[StoredModel]
    cache: dict[str, int]


class BytesSent(Struct, tag=True):
    """How much a site got in the last `seconds`; without these, in all until it disconnected."""

    site: str
    count: int
    seconds: float | None = None


class StillSending(Struct, tag=True):
    """A long upload that a ring needs goes on."""


StoreEvent = BytesDone | FetchReady | SourceLost | HubWait
StoreNews = StoreContents | BytesSent | StillSending
#: Sends a message to the daemon.
Emit = Callable[[StoreEvent | StoreNews], None]
