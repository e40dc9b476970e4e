"""Which rings, standbys, mirrors and prefillers a job should have now. Pure.

`decide` calls `wanted` with the present facts, starts what is missing, and ends what is no longer wanted. The
planner says where a new ring or mirror goes, and whether it pays (`topology.recovery.idle_mirrors`).

Terms:

- A *ring* is one pipeline that serves the model. `mesh.daemon.owner.decision.ranking` says in which order rings change.
- A *listed* ring comes from the job's first plan, from the constraint `replicas`, or from the job's goal
  (`topology.survival.rules`). A *scaled* ring is added because requests queue. `mesh.daemon.owner.decision.demand` says
  when the load asks for more or for fewer rings.
- A *standby* is a spare worker with a shard's weights. A *mirror* also keeps that shard's KV cache current.
- A device is *idle* if the job may use its site, does not use the device yet, and the device seldom computes. An idle
  device is *vacant* if no other job, task or program has anything on it either.

Rules:

1. A job keeps its listed rings whatever the load. A listed ring that finds no devices waits for them, unless the
   job's goal has found other means. If the constraint `replicas` is lowered, the youngest rings that do not serve end
   first, and then the youngest that do.
2. If a listed ring waits while a scaled ring serves, the scaled ring becomes a listed ring, and the waiting ring ends.
3. While requests queue, a job gains scaled rings on idle devices. It gains the next only once all rings that have
   devices serve, because that may be enough. It stops at `max_replicas` rings, with the listed rings counted. The
   default is 8 for a model that a request has loaded, and 1 for a submitted job.
4. Scaled rings end one at a time, and none starts meanwhile. Of those that qualify, the youngest ends. A ring
   qualifies, even with requests, if its user's memory quota is exceeded, or if it would have to move, as from a drained
   site: a move might take busy devices. If there is no such ring and the load has fallen, those qualify that have no
   requests and fetch no weights. While no listed ring serves, no scaled ring ends.
5. A ring keeps the standbys of its plan. One that has failed starts again after 10 s, so that it cannot fail in a loop.
6. A ring that has decoded long texts for 3 s gets mirrors on vacant devices, because a loss would make it compute those
   texts again. A job gets none if it has `standbys`, has `mirror=false`, or has no memory quota left.
7. Nobody has asked for such a mirror, so it ends as soon as other work needs its device or its quota, or its site is
   drained. Otherwise it stays for ten minutes after the last long text, for the next turn of a chat.
8. A ring that serves gets a prefiller on a vacant device, if the planner finds one (`topology.prefillers`). It ends as
   a mirror does, or when its site may no longer see the job's texts. Otherwise it stays for as long as its ring.

Example: a job with `max_replicas=3` has one ring, and requests queue. It gains the ring r1, and once that
serves, r2. It gains no third (rule 3). Later the load falls while r2 still has a request, so r1 ends first (rule 4).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import Enum, auto
from types import MappingProxyType
from typing import Final, NamedTuple

from mesh.daemon.owner.decision.demand import Demand
from mesh.daemon.owner.timing import AGAIN_S, OUTAGE_S, RETRY_S
from topology import Constraints
from topology.placement import placement
from topology.plan import Redundancy
from topology.recovery.prefiller_offer import wants_prefiller
from topology.snapshot import Device, Snapshot
from topology.survival.rules import rings_wanted

#: The most rings of a model that nobody submitted, unless it has `max_replicas`.
DEFAULT_MAX_REPLICAS: Final = 8
#: How long a long text must decode before the planner is asked for mirrors.
LONG_TEXT_S: Final = 3.0
#: The planner is asked again after `AGAIN_S`, or as soon as the texts have grown by this factor.
GROWN: Final = 1.25
#: A mirror stays this long after the last long text, for the next turn of a chat. A device on which one was given up
#: or has failed is not used for as long.
KEEP_S: Final = OUTAGE_S
#: Other programs take at most this share of a vacant device's time, and slow it by less than this factor.
MAX_LOAD: Final = 0.25
MAX_SLOWDOWN: Final = 1.5


class Kind(Enum):
    """What a job can gain or lose. The last four ask the planner for devices."""

    LISTED = auto()
    PROMOTED = auto()
    SCALED = auto()
    STANDBY = auto()
    MIRROR = auto()
    PREFILLER = auto()
    NEW_LISTED = auto()
    NEW_SCALED = auto()
    NEW_MIRRORS = auto()
    NEW_PREFILLER = auto()


class Part(NamedTuple):
    """A `ring`, or its spare `worker` (`site/device`). A promoted ring `replaces` another."""

    kind: Kind
    ring: str = ""
    worker: str = ""
    replaces: str = ""


class ListedFacts(NamedTuple):
    """A listed ring: whether it serves, and whether it waits for capacity. If neither, it plans or loads."""

    id: str
    is_ready: bool = True
    is_stuck: bool = False


class ScaledFacts(NamedTuple):
    """A scaled ring, with its number of requests."""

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


class PrefillerFacts(NamedTuple):
    """A ring's prefiller, with an empty `worker` if it has none. The planner is asked for one if that `is_due`."""

    worker: str = ""
    is_claimed: bool = False
    may_see_text: bool = True
    is_due: bool = False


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
    prefiller: PrefillerFacts = PrefillerFacts()


class JobFacts(NamedTuple):
    """All that `wanted` depends on."""

    asked: Constraints
    demand: Demand
    #: Whether a keep-alive ends the job, and whether its peer is leaving.
    is_on_demand: bool = False
    is_closing: bool = False
    quota_left_bytes: float = math.inf
    #: Whether each site of the mesh is drained.
    drained: Mapping[str, bool] = MappingProxyType({})
    listed: Sequence[ListedFacts] = ()
    scaled: Sequence[ScaledFacts] = ()
    #: How many requests queue, and what is left of the pause after the last attempt to add a ring.
    queued: int = 0
    scaling_pause_s: float = 0.0
    spares: Sequence[SpareFacts] = ()
    #: The means of its goal.
    redundancy: Redundancy | None = None


class Wanted(NamedTuple):
    """The `parts` that a job should have, and the `dismissed` parts that it should end, each with the reason."""

    parts: list[Part]
    dismissed: dict[Part, str]


def wanted(job: JobFacts) -> Wanted:
    """The rings and spares that a job should have now."""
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
    """The listed rings that are missing, and a scaled ring that takes the place of one (rules 1 and 2)."""
    count = rings_wanted(job.asked, job.redundancy)
    for _ in range(count - len(job.listed)):
        yield Part(Kind.NEW_LISTED), ""
    if isinstance(job.asked.replicas, int) and len(job.listed) > count:
        yield Part(Kind.LISTED, min(reversed(job.listed), key=lambda ring: ring.is_ready).id), "it asks for fewer"
        return
    stuck = [ring.id for ring in job.listed if ring.is_stuck]
    has_other_means = job.redundancy is not None and len(job.listed) > max(count, job.redundancy.rings)
    if stuck and has_other_means and any(ring.is_ready for ring in job.listed):
        yield Part(Kind.LISTED, stuck.pop()), "its goal has other means"
    serving = (ring.id for ring in job.scaled if ring.is_ready)
    for replaced, promoted in zip(stuck, serving, strict=False):
        yield Part(Kind.PROMOTED, promoted, replaces=replaced), ""


def _scaled(job: JobFacts) -> _Verdicts:
    """The verdict on each scaled ring, and a new one if it is due (rules 3 and 4)."""
    placed = [ring for ring in job.listed if not ring.is_stuck]
    serves = any(ring.is_ready for ring in placed) and not job.is_closing
    is_promoting = len(placed) < len(job.listed) and any(ring.is_ready for ring in job.scaled)
    leaving, why = _surplus(job, len(placed) + len(job.scaled)) if serves and not is_promoting else ("", "")
    for ring in job.scaled:
        yield Part(Kind.SCALED, ring.id), why if ring.id == leaving else ""
    all_serve = serves and all(ring.is_ready for ring in placed) and all(ring.is_ready for ring in job.scaled)
    is_steady = all_serve and not leaving and job.scaling_pause_s <= 0
    has_room = len(job.listed) + len(job.scaled) < max_rings(job.asked, is_on_demand=job.is_on_demand)
    if is_steady and has_room and job.demand.wants_more and job.queued:
        yield Part(Kind.NEW_SCALED), ""


def _surplus(job: JobFacts, rings: int) -> tuple[str, str]:
    """The youngest scaled ring that has to go, and why. Only one goes at a time, since that may be enough."""
    for ring in reversed(job.scaled):
        if ring.has_to_move or any(map(job.drained.get, ring.sites)):
            return ring.id, "it would have to move, perhaps to busy devices"
        if job.quota_left_bytes < 0:
            return ring.id, _NO_QUOTA
    unused = [ring.id for ring in job.scaled if not (ring.load or ring.is_fetching)]
    return (unused[-1], "its load has fallen") if unused and job.demand.wants_fewer(rings) else ("", "")


def _spares(job: JobFacts, ring: SpareFacts) -> _Verdicts:
    """The verdicts on one ring's standbys, mirrors and prefiller (rules 5 to 8)."""
    for worker, failed_s in ring.standbys.items():
        if failed_s >= RETRY_S:
            yield Part(Kind.STANDBY, ring.ring, worker), ""
    for mirror in ring.mirrors:
        yield Part(Kind.MIRROR, ring.ring, mirror.worker), _objection(job, mirror)
    is_due = ring.long_s >= LONG_TEXT_S and (ring.asked_s >= AGAIN_S or ring.positions >= GROWN * ring.asked_positions)
    if is_due and ring.bare_stages and allows_mirrors(job.asked) and job.quota_left_bytes > 0:
        yield Part(Kind.NEW_MIRRORS, ring.ring), ""
    if ring.prefiller.worker:
        yield Part(Kind.PREFILLER, ring.ring, ring.prefiller.worker), _objection_to_prefiller(job, ring.prefiller)
    elif ring.prefiller.is_due and wants_prefiller(job.asked) and job.quota_left_bytes > 0:
        yield Part(Kind.NEW_PREFILLER, ring.ring), ""


def _objection(job: JobFacts, mirror: MirrorFacts) -> str:
    """Why a mirror has to end (rule 7); empty if it stays."""
    if why := _other_claim(job, mirror):
        return why
    if not allows_mirrors(job.asked):
        return "a submission that shares the job has mirror=false"
    return "the ring has no long texts" if mirror.unused_s >= KEEP_S else ""


def _objection_to_prefiller(job: JobFacts, prefiller: PrefillerFacts) -> str:
    """Why a prefiller has to end (rule 8); empty if it stays."""
    is_allowed = wants_prefiller(job.asked) and prefiller.may_see_text
    return _other_claim(job, prefiller) or ("" if is_allowed else "the job's constraints no longer allow it")


def _other_claim(job: JobFacts, spare: MirrorFacts | PrefillerFacts) -> str:
    """What else needs the device or the memory of a worker that nobody has asked for; empty if nothing does."""
    if spare.is_claimed:
        return "another job or a task needs the device"
    if job.drained.get(spare.worker.partition("/")[0], True):
        return "its site is drained or gone"
    return _NO_QUOTA if job.quota_left_bytes < 0 else ""
