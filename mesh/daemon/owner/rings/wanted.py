"""Which rings and spares a job should have now. Pure.

1. A job has its main ring.
2. It has the *listed* replicas of its first plan, and as many as `replicas` asks for. One that has failed, or has
   yielded its devices to the main ring, starts again after a pause, once the main ring serves.
3. While requests queue it gains *scaled* replicas on idle devices, one at a time, up to `max_replicas`. One goes when
   the load has fallen, when its user's quota is needed, or when it would have to move. While the main ring is down,
   none comes or goes.
4. A ring has the standbys of its plan. One that has failed starts again after a pause.
5. In a job without `standbys` and `mirror=false`, each ring that decodes long texts gets mirrors on vacant devices. A
   mirror goes as soon as anything else wants its device or its quota, or `KEEP_S` after the last long text.
6. A device is *idle* if the job may use its site, does not use it yet, and it seldom computes. It is *vacant* if
   besides no job, task or other program has anything on it.

The planner says where a new replica or mirror goes, and whether it pays (`topology.recovery.idle_mirrors`).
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
AGAIN_S, GROWN = 30.0, 1.25
#: A mirror stays this long after the last long text, for the next turn of a chat. A device on which one was given up
#: or has failed is not used for as long.
KEEP_S: Final = 600.0
#: Other programs take at most this share of a vacant device's time, and slow it by less than this factor.
MAX_LOAD, MAX_SLOWDOWN = 0.25, 1.5


class Kind(Enum):
    """What a job can have beside its main ring. The last two have no place yet."""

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
    """The `parts` that a job should have, and why it should not have each other part that it has."""

    parts: list[Part]
    dismissed: dict[Part, str]


def wanted(job: JobFacts) -> Wanted:
    """The replicas and spares that a job should have now."""
    verdicts = [*_listed(job), *_scaled(job), *(each for ring in job.spares for each in _spares(job, ring))]
    return Wanted([part for part, why in verdicts if not why], {part: why for part, why in verdicts if why})


def max_rings(asked: Constraints, *, is_on_demand: bool) -> int:
    """The number of rings up to which a job follows load."""
    return asked.max_replicas or (DEFAULT_MAX_REPLICAS if is_on_demand else 1)


def allows_mirrors(asked: Constraints) -> bool:
    """Whether a job's rings may get automatic mirrors."""
    return asked.auto_mirror and not asked.standbys


def idle_devices(snapshot: Snapshot, asked: Constraints, owner: str, taken: Collection[str]) -> dict[str, Device]:
    """The idle devices by `site/device`. Those in `taken` are busy, the job's own, or compute its model wrongly."""
    allowed = placement(snapshot, asked, owner).weights
    devices = ((site.name, each) for site in snapshot.sites if site.name in allowed for each in site.devices)
    return {key: each for site, each in devices if (key := f"{site}/{each.name}") not in taken}


def is_vacant(idle: Device, *, is_held: bool, lent_bytes: Mapping[str, int] | None) -> bool:
    """Whether an idle device is vacant. `lent_bytes` are those of its site: see `ClusterView.lent_bytes`."""
    can_be_taken_back = lent_bytes is not None and not lent_bytes.get(idle.name) and not idle.exclusive
    return can_be_taken_back and not is_held and idle.load <= MAX_LOAD and idle.slowdown < MAX_SLOWDOWN


#: Parts, each with the reason to end it, which is empty for those that are wanted.
_Verdicts = Iterator[tuple[Part, str]]
_NO_QUOTA: Final = "its user's memory quota is used up"


def _listed(job: JobFacts) -> _Verdicts:
    for slot, pause_s in enumerate(job.listed):
        if pause_s is None or (pause_s <= 0 and job.is_ready):
            yield Part(Kind.LISTED, slot=slot), ""


def _scaled(job: JobFacts) -> _Verdicts:
    rings = 1 + job.listed.count(None) + len(job.scaled)
    leaving, why = _surplus(job, rings) if job.is_ready else ("", "")
    for each in job.scaled:
        yield Part(Kind.SCALED, each.id), why if each.id == leaving else ""
    is_steady = job.is_ready and not leaving and job.scaling_pause_s <= 0 and all(each.is_ready for each in job.scaled)
    has_room = 1 + len(job.listed) + len(job.scaled) < max_rings(job.asked, is_on_demand=job.is_on_demand)
    if is_steady and has_room and job.demand.wants_more and job.queued:
        yield Part(Kind.NEW_REPLICA), ""


def _surplus(job: JobFacts, rings: int) -> tuple[str, str]:
    """The youngest scaled replica that has to go, and why. Only one goes at a time, since that may be enough."""
    for each in reversed(job.scaled):
        if each.has_to_move or any(map(job.drained.get, each.sites)):
            return each.id, "it would have to move, perhaps to busy devices"
        if job.quota_left_bytes < 0:
            return each.id, _NO_QUOTA
    unused = [each.id for each in job.scaled if not (each.load or each.is_fetching)]
    return (unused[-1], "its load has fallen") if unused and job.demand.wants_fewer(rings) else ("", "")


def _spares(job: JobFacts, ring: SpareFacts) -> _Verdicts:
    for worker, failed_s in ring.standbys.items():
        if failed_s >= RETRY_S:
            yield Part(Kind.STANDBY, ring.ring, worker), ""
    for mirror in ring.mirrors:
        yield Part(Kind.MIRROR, ring.ring, mirror.worker), _objection(job, mirror)
    is_due = ring.long_s >= STEADY_S and (ring.asked_s >= AGAIN_S or ring.positions >= GROWN * ring.asked_positions)
    if is_due and ring.bare_stages and allows_mirrors(job.asked) and job.quota_left_bytes > 0:
        yield Part(Kind.NEW_MIRRORS, ring.ring), ""


def _objection(job: JobFacts, mirror: MirrorFacts) -> str:
    if mirror.is_claimed:
        return "another job or a task needs the device"
    if job.drained.get(mirror.worker.partition("/")[0], True):
        return "its site is drained or gone"
    if not allows_mirrors(job.asked):
        return "a submission that shares the job has mirror=false"
    if job.quota_left_bytes < 0:
        return _NO_QUOTA
    return "the ring has no long texts" if mirror.unused_s >= KEEP_S else ""
