"""Which replicas, standbys and mirrors a job should have now. Pure.

The job's owner calls `wanted` with the present facts, starts what is missing, and ends what is no longer wanted. The
planner says where a new replica or mirror goes, and whether it pays (`topology.recovery.idle_mirrors`).

Terms:

- A *ring* is one pipeline that serves the model. A *replica* is a ring beside the job's *main ring*.
- A *listed* replica comes from the job's first plan, or from the constraint `replicas`. A *scaled* replica is added
  because requests queue. `mesh.daemon.owner.planning.demand` says when the load asks for more or for fewer rings.
- A *standby* is a spare worker with a shard's weights. A *mirror* also keeps that shard's KV cache current.
- A device is *idle* if the job may use its site, does not use the device yet, and the device seldom computes. An idle
  device is *vacant* if no other job, task or program has anything on it either.

Rules:

1. A job always has its main ring.
2. A job keeps its listed replicas whatever the load. One that has failed, or has given its devices to the main ring,
   starts again after a pause. It also waits until the main ring serves, so that the two do not compete for memory.
3. While requests queue, a job gains scaled replicas on idle devices. It gains the next only once the last one serves,
   because that may be enough. It stops at `max_replicas` rings, with the main ring and the listed replicas counted. The
   default is 8 for a model that a request has loaded, and 1 for a submitted job.
4. Scaled replicas end one at a time, and none starts meanwhile. Of those that qualify, the youngest ends. A replica
   qualifies, even with requests, if its user's memory quota is exceeded, or if it would have to move, as from a drained
   site: a move might take busy devices. If there is no such replica and the load has fallen, those qualify that have
   no requests and fetch no weights. While the main ring is down, no scaled replica starts or ends.
5. A ring keeps the standbys of its plan. One that has failed starts again after 10 s, so that it cannot fail in a loop.
6. A ring that has decoded long texts for 3 s gets mirrors on vacant devices, because a loss would make it compute those
   texts again. A job gets none if it has `standbys`, has `mirror=false`, or has no memory quota left.
7. Nobody has asked for such a mirror, so it ends as soon as other work needs its device or its quota, or its site is
   drained. Otherwise it stays for ten minutes after the last long text, for the next turn of a chat.

Example: a job with `max_replicas=3` has only its main ring, and requests queue. It gains the replica r1, and once that
serves, r2. It gains no third (rule 3). Later the load falls while r2 still has a request, so r1 ends first (rule 4).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import Enum, auto
from types import MappingProxyType
from typing import Final, NamedTuple

from mesh.daemon.owner.planning.demand import Demand
from topology import Constraints
from topology.placement import placement
from topology.snapshot import Device, Snapshot

#: The most rings of a model that nobody submitted, unless it has `max_replicas`.
DEFAULT_MAX_REPLICAS: Final = 8
#: The pause before a failed standby starts again.
RETRY_S: Final = 10.0
#: How long a long text must decode before the planner is asked for mirrors.
STEADY_S: Final = 3.0
#: The planner is asked again after this time, or as soon as the texts have grown by this factor.
AGAIN_S: Final = 30.0
GROWN: Final = 1.25
#: A mirror stays this long after the last long text, for the next turn of a chat. A device on which one was given up
#: or has failed is not used for as long.
KEEP_S: Final = 600.0
#: Other programs take at most this share of a vacant device's time, and slow it by less than this factor.
MAX_LOAD: Final = 0.25
MAX_SLOWDOWN: Final = 1.5


class Kind(Enum):
    """What a job can have beside its main ring. The last two ask the planner for devices."""

    LISTED = auto()
    SCALED = auto()
    STANDBY = auto()
    MIRROR = auto()
    NEW_REPLICA = auto()
    NEW_MIRRORS = auto()


class Part(NamedTuple):
    """A replica, or a spare `worker` (`site/device`) of a `ring`. A listed replica is known by its `slot`."""

    kind: Kind
    ring: str = ""
    worker: str = ""
    slot: int = 0


class ScaledFacts(NamedTuple):
    """A scaled replica, with its number of requests."""

    id: str
    sites: frozenset[str]
    is_ready: bool = True
    has_to_move: bool = False
    load: int = 0
    #: Whether weights arrive for it: see rule 4 of `topology.weights.rules`.
    is_fetching: bool = False


class MirrorFacts(NamedTuple):
    """An automatic mirror: the time since its ring had a long text, and whether other work wants its device."""

    worker: str
    unused_s: float = 0.0
    is_claimed: bool = False


class SpareFacts(NamedTuple):
    """The spares of a ring that serves."""

    ring: str
    #: For each standby of its plan: the time since it failed, which is infinite if it has not.
    standbys: Mapping[str, float] = MappingProxyType({})
    mirrors: Sequence[MirrorFacts] = ()
    #: How many stages could get a mirror now.
    bare_stages: int = 0
    #: The tokens of its requests, and for how long those have been many.
    positions: int = 0
    long_s: float = 0.0
    #: The time since the planner was asked for mirrors, and the `positions` then.
    asked_s: float = math.inf
    asked_positions: int = 0


class JobFacts(NamedTuple):
    """All that `wanted` depends on."""

    asked: Constraints
    demand: Demand
    #: Whether the main ring serves, and whether a keep-alive ends the job.
    is_ready: bool = True
    is_on_demand: bool = False
    quota_left_bytes: float = math.inf
    #: Whether each site of the mesh is drained.
    drained: Mapping[str, bool] = MappingProxyType({})
    #: For each listed replica: what is left of its pause, or None unless it has ended.
    listed: Sequence[float | None] = ()
    scaled: Sequence[ScaledFacts] = ()
    #: How many requests queue, and what is left of the pause after the last attempt to add a replica.
    queued: int = 0
    scaling_pause_s: float = 0.0
    spares: Sequence[SpareFacts] = ()


class Wanted(NamedTuple):
    """The `parts` that a job should have, and the `dismissed` parts that it should end, each with the reason."""

    parts: list[Part]
    dismissed: dict[Part, str]


def wanted(job: JobFacts) -> Wanted:
    """The replicas and spares that a job should have now."""
    verdicts = [*_listed(job), *_scaled(job)]
    for ring in job.spares:
        verdicts.extend(_spares(job, ring))
    return Wanted(
        parts=[part for part, objection in verdicts if not objection],
        dismissed={part: objection for part, objection in verdicts if objection},
    )


def max_rings(asked: Constraints, *, is_on_demand: bool) -> int:
    """The number of rings up to which a job follows load."""
    return asked.max_replicas or (DEFAULT_MAX_REPLICAS if is_on_demand else 1)


def allows_mirrors(asked: Constraints) -> bool:
    """Whether a job's rings may get automatic mirrors."""
    return asked.auto_mirror and not asked.standbys


def idle_devices(snapshot: Snapshot, asked: Constraints, owner: str, taken: Collection[str]) -> dict[str, Device]:
    """The idle devices by `site/device`. Those in `taken` are busy, the job's own, or compute its model wrongly."""
    allowed = placement(snapshot, asked, owner).weights
    sites = (site for site in snapshot.sites if site.name in allowed)
    devices = {f"{site.name}/{device.name}": device for site in sites for device in site.devices}
    return {key: device for key, device in devices.items() if key not in taken}


def is_vacant(idle: Device, *, is_held: bool, lent_bytes: Mapping[str, int] | None) -> bool:
    """Whether an idle device is vacant. `lent_bytes` are those of its site: see `ClusterView.lent_bytes`."""
    can_be_taken_back = lent_bytes is not None and not lent_bytes.get(idle.name) and not idle.exclusive
    return can_be_taken_back and not is_held and idle.load <= MAX_LOAD and idle.slowdown < MAX_SLOWDOWN


#: Parts, each with the reason to end it, which is empty for those that are wanted.
_Verdicts = Iterator[tuple[Part, str]]
_NO_QUOTA: Final = "its user's memory quota is used up"


def _listed(job: JobFacts) -> _Verdicts:
    """The listed replicas that run, or that may start again (rule 2)."""
    for slot, pause_s in enumerate(job.listed):
        if pause_s is None or (pause_s <= 0 and job.is_ready):
            yield Part(Kind.LISTED, slot=slot), ""


def _scaled(job: JobFacts) -> _Verdicts:
    """The verdict on each scaled replica, and a new one if it is due (rules 3 and 4)."""
    rings = 1 + job.listed.count(None) + len(job.scaled)
    leaving, why = _surplus(job, rings) if job.is_ready else ("", "")
    for replica in job.scaled:
        yield Part(Kind.SCALED, replica.id), why if replica.id == leaving else ""
    all_serve = job.is_ready and all(replica.is_ready for replica in job.scaled)
    is_steady = all_serve and not leaving and job.scaling_pause_s <= 0
    has_room = 1 + len(job.listed) + len(job.scaled) < max_rings(job.asked, is_on_demand=job.is_on_demand)
    if is_steady and has_room and job.demand.wants_more and job.queued:
        yield Part(Kind.NEW_REPLICA), ""


def _surplus(job: JobFacts, rings: int) -> tuple[str, str]:
    """The youngest scaled replica that has to go, and why. Only one goes at a time, since that may be enough."""
    for replica in reversed(job.scaled):
        if replica.has_to_move or any(map(job.drained.get, replica.sites)):
            return replica.id, "it would have to move, perhaps to busy devices"
        if job.quota_left_bytes < 0:
            return replica.id, _NO_QUOTA
    unused = [replica.id for replica in job.scaled if not (replica.load or replica.is_fetching)]
    return (unused[-1], "its load has fallen") if unused and job.demand.wants_fewer(rings) else ("", "")


def _spares(job: JobFacts, ring: SpareFacts) -> _Verdicts:
    """The verdicts on one ring's standbys and mirrors (rules 5 to 7)."""
    for worker, failed_s in ring.standbys.items():
        if failed_s >= RETRY_S:
            yield Part(Kind.STANDBY, ring.ring, worker), ""
    for mirror in ring.mirrors:
        yield Part(Kind.MIRROR, ring.ring, mirror.worker), _objection(job, mirror)
    is_due = ring.long_s >= STEADY_S and (ring.asked_s >= AGAIN_S or ring.positions >= GROWN * ring.asked_positions)
    if is_due and ring.bare_stages and allows_mirrors(job.asked) and job.quota_left_bytes > 0:
        yield Part(Kind.NEW_MIRRORS, ring.ring), ""


def _objection(job: JobFacts, mirror: MirrorFacts) -> str:
    """Why a mirror has to end (rule 7); empty if it stays."""
    if mirror.is_claimed:
        return "another job or a task needs the device"
    if job.drained.get(mirror.worker.partition("/")[0], True):
        return "its site is drained or gone"
    if not allows_mirrors(job.asked):
        return "a submission that shares the job has mirror=false"
    if job.quota_left_bytes < 0:
        return _NO_QUOTA
    return "the ring has no long texts" if mirror.unused_s >= KEEP_S else ""
