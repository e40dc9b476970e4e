"""A job as its owner describes it in the gossip entry "jobs". Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta, Struct, to_builtins
from msgspec.structs import astuple

from mesh.common.codec import Natural
from mesh.daemon.jobs.revisions import MAX_NAMES, PublishedRevision
from mesh.protocol.observed import Observed
from topology.constraints import PRIORITIES
from topology.plan import FallbackMemory

#: Bytes of memory by `site/device`. A float also takes an integer.
Sizes = Mapping[str, Annotated[float, Meta(ge=0, le=1 << 46)]]


class RingAddress(NamedTuple):
    """Where a ring's requests go."""

    ring: str
    #: The site of its server; empty just after that was lost.
    site: str
    is_ready: bool
    #: Whether its requests keep their KV caches if that site is lost.
    is_mirrored: bool
    #: The site of its former server, if that was lost and so redirects no request.
    lost: str = ""


class PublishedJob(Struct, rename={"granted": "for"}):
    """Read it with `convert_valid`, so that one odd field does not hide a job's owner."""

    model: str = ""
    fingerprint: str = ""
    #: See `OwnedJob.billions`.
    billions: Annotated[float, Meta(ge=0, le=1e6)] = 0.0
    draft: str = ""
    adapters: tuple[str, ...] = ()
    state: str = ""
    epoch: Natural = 0
    #: In place of `epoch`, if the claim is weak: see `claims.claim_of`.
    dormant: Natural | None = None
    #: Whether that weak claim is of an owner that runs the job, and not of a copy that was only read from disk.
    provisional: bool = False
    priority: Annotated[int, Meta(ge=PRIORITIES[0], le=PRIORITIES[1])] = 0
    user: str = ""
    #: The accounts that may use it. Empty if it is only for users with tokens; None if it has no grants.
    granted: list[str] | None = None
    held: Sizes = {}
    #: What each replica that follows load holds, by its id.
    scaled: Mapping[str, Sizes] = {}
    idle: tuple[str, ...] = ()
    #: Only if nobody holds it: see `mesh.daemon.jobs.memory.Claim`.
    used: Annotated[float, Meta(ge=0, le=1 << 40)] | None = None
    pinned: bool = False
    #: In the order in which they take over.
    successors: tuple[str, ...] = ()
    appointments: tuple[bytes, ...] = ()
    names: tuple[str, ...] = ()
    revisions: Annotated[tuple[PublishedRevision, ...], Meta(max_length=MAX_NAMES)] = ()
    #: The marks of its idempotency keys.
    asked: tuple[str, ...] = ()
    workload: str = ""
    listed: str = ""
    waiting: str = ""
    #: In place of `waiting`, while it sleeps or wakes sites. It lacks no capacity then, so its requests are passed on.
    waking: str = ""
    #: See `OwnedJob.wakes`.
    wakes: tuple[str, ...] = ()
    #: Only in the entry "failures".
    error: str = ""
    #: See `topology.placement.is_confined`.
    confined: bool = False
    #: See `OwnedJob.is_protected`.
    protected: bool = False
    #: See `OwnedJob.condition`. Empty if it is the `state`.
    condition: str = ""
    #: See `mesh.protocol.survival.Survival.line`.
    survival: str = ""
    #: See `OwnedJob.hub_files`.
    hub_files: tuple[str, ...] = ()
    #: See `JobLocation.is_outdated`.
    outdated: bool = False
    #: See `OwnedJob.loads_on_request`.
    requested: bool = False
    #: The fields of each of `OwnedJob.fallback_memory`.
    fallbacks: tuple[tuple[tuple[str, ...], Sizes, bool], ...] = ()
    #: See `OwnedJob.observed`. Read it with `seen`.
    observed: Observed = Observed()
    #: See `OwnedJob.addresses`.
    addresses: tuple[RingAddress, ...] = ()
    addresses_version: Natural = 0

    @property
    def fallback_memory(self) -> tuple[FallbackMemory, ...]:
        """The memory that its fallback plans count on."""
        return tuple(
            FallbackMemory(lost, {device: int(size) for device, size in sizes.items()}, is_for_goal)
            for lost, sizes, is_for_goal in self.fallbacks
        )

    def seen(self, owner: str, lost_at: Mapping[str, float]) -> Observed:
        """What another site knows of the job of this `owner`. `lost_at` has when each lost site was lost."""
        return self.observed.without_owner(owner, lost_at[owner]) if owner in lost_at else self.observed

    def to_entry(self, always: tuple[str, ...] = ()) -> dict[str, Any]:
        """The fields that differ from their defaults, and those named in `always`."""
        fields = zip(self.__struct_encode_fields__, astuple(self), _DEFAULTS, strict=True)
        entry = {key: value for key, value, default in fields if value != default or key in always}
        if self.revisions:
            entry["revisions"] = to_builtins(self.revisions)
        return entry | ({"observed": self.observed.to_dict()} if "observed" in entry else {})


_DEFAULTS: Final = astuple(PublishedJob())
#: Returns other peers' jobs by id, each with its owner.
Elsewhere = Callable[[], Mapping[str, tuple[str, PublishedJob]]]
