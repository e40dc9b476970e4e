"""What a loss does to a job. The planner, a job's status, `mesh whatif` and a drill's advice all ask `predict`. Pure.

A job's rings are equal, and a loss leaves each of them in one of these states:

| the ring | its requests wait for |
|---|---|
| is whole | nothing, or a new connection if its relay is lost |
| has a mirror for each lost stage | one token, and whatever a slower mirror lags behind |
| has a standby for each lost shard | a prefill |
| is planned again | the transfer, the load, and a prefill in the layers that have moved |

The requests of the last two go on at a ring of the first two if there is one, and pay a prefill at that ring's speed.
No ring ends to make room for another. A successor adopts all rings with their caches, so the loss of the owner adds
only the time to take over. Jobs that load at one site after the same loss share its disk (`Fate.beside`).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from types import MappingProxyType
from typing import Any, NamedTuple

from topology.cache_size import smallest
from topology.constraints import Constraints
from topology.cost.computing import PREFILL_TOKENS
from topology.errors import TopologyError
from topology.network.reach import are_connected, used_relays
from topology.placement import may_change_owner, placement, withheld_sites
from topology.plan import Plan, Stage
from topology.snapshot import Snapshot
from topology.survival.losses import Loss, devices_of, hops_of, site_of
from topology.survival.rings import at_rate, joined, rate_of, rings_of, with_loaded
from topology.text_length import speeds_after
from topology.weights.disks import Disks
from topology.weights.estimate import (
    NOTICE_S,
    REPLAN_S,
    SUCCEED_S,
    contention_s,
    predicted_prefill,
    replay_s,
    time_to_serve,
)

#: Returns what replaces a ring, given that ring and the job's other rings. Raises TopologyError if nothing does.
Replan = Callable[[Plan, Sequence[Plan]], Plan]


@dataclass(frozen=True, slots=True)
class PlacedJob:
    """A running job: its plan, and the options that it was submitted with."""

    id: str
    plan: Plan
    #: The site that plans the job.
    owner: str = ""
    strategy: str = "auto"
    constraints: Constraints = field(default_factory=Constraints)
    #: The sites that take over if the owner is lost. None: any site that may run the job.
    successors: tuple[str, ...] | None = None
    #: The tokens/s that the job's users request.
    load: float = 0.0
    #: The tokens of its texts in flight.
    positions: int = PREFILL_TOKENS
    #: Whether its weights never travel: rule 2 of `topology.placement`.
    is_withheld: bool = False

    @property
    def sites(self) -> frozenset[str]:
        """Every site where the job holds memory."""
        return frozenset(map(site_of, self.plan.memory_bytes))


@dataclass(frozen=True, slots=True)
class Fate:
    """The predicted outcome for one job after a loss."""

    job: PlacedJob
    #: The plan after the loss. None if nothing fits; `why` then says what is missing.
    plan: Plan | None
    #: The predicted pause of the job's streams: 0 if no ring is affected, infinite if the job waits for capacity.
    stall_s: float = 0.0
    #: The weights that workers load.
    moved_bytes: int = 0
    why: str = ""
    #: The weights that first have to travel between sites.
    fetched_bytes: int = 0
    #: The part of `stall_s` in which they travel.
    transfer_s: float = 0.0
    #: The rings that answer when the pause ends. The other rings of `plan` follow once they have loaded.
    serving: tuple[Plan, ...] = ()
    #: By site, what the workers that end the pause read from disk.
    read_bytes: Mapping[str, float] = field(default_factory=dict, hash=False)

    def beside(self, loads: Collection[Mapping[str, float]]) -> Fate:
        """This outcome while other jobs read so many bytes at each site."""
        return replace(self, stall_s=self.stall_s + contention_s(self.read_bytes, loads))

    @property
    def rates(self) -> tuple[float, float]:
        """The job's throughput in tokens/s, before and after the loss."""
        return rate_of(self.job.plan), 0.0 if self.plan is None else rate_of(self.plan)

    @property
    def shorter_context(self) -> int:
        """The context that is left, if that is shorter than the constraint `context`; else 0. Longer requests wait."""
        context = max((ring.context for ring in self.serving), default=0)
        return context if context < (self.job.constraints.context or 0) else 0

    @property
    def prefill_ms(self) -> tuple[float, float] | None:
        """The prefill of a typical request before and after the loss, if the job goes on without its prefiller."""
        before, after = self.job.plan, self.plan
        is_lost = before.prefiller is not None and after is not None and after.prefiller is None
        return (before.predicted.prefill_ms, after.predicted.prefill_ms) if after and is_lost else None

    def to_dict(self) -> dict[str, Any]:
        """The outcome as a JSON document. Values that depend on a new plan are None if no plan fits."""
        plan = self.plan
        return {
            "job": self.job.id,
            "stall_s": None if plan is None else round(self.stall_s, 2),
            "moved_bytes": self.moved_bytes,
            "fetched_bytes": self.fetched_bytes,
            "tokens_per_s": [round(rate, 2) for rate in self.rates],
            "ring": list(self.job.plan.ring),
            "ring_after": None if plan is None else list(plan.ring),
            "replicas_after": None if plan is None else [list(each.ring) for each in plan.replicas],
            "stages_after": None if plan is None else [asdict(stage) for stage in plan.stages],
            "why": self.why,
            **({"context_after": self.shorter_context} if self.shorter_context else {}),
            **({"prefill_ms": list(self.prefill_ms)} if self.prefill_ms else {}),
        }


class _Outcome(NamedTuple):
    """One ring after a loss. Its own requests could go on `wait_s` after the loss is noticed."""

    plan: Plan
    wait_s: float = 0.0
    #: Whether it has all its KV caches, and so serves at once.
    is_warm: bool = False
    transfer_s: float = 0.0
    moved_bytes: int = 0
    fetched_bytes: int = 0
    read_bytes: Mapping[str, float] = MappingProxyType({})


def predict(snapshot: Snapshot, job: PlacedJob, loss: Loss, replan: Replan) -> Fate:
    """Predict what a loss does to a job. `snapshot` is the mesh before the loss, with the job's own memory free."""
    if why := obstacle_to_succession(snapshot, job, loss):
        return Fate(job, None, math.inf, why=why)
    before = rings_of(job.plan)
    loss = with_cut_off(snapshot, job, loss)
    snapshot = with_loaded(snapshot, before)
    outcomes = [_kept(snapshot, job, ring, loss) for ring in before]
    is_cold = not all(outcome and outcome.is_warm for outcome in outcomes)
    standing = [outcome for outcome in outcomes if outcome]
    why = ""
    for index in (index for index, outcome in enumerate(outcomes) if outcome is None):
        others = [outcome.plan for outcome in outcomes if outcome]
        try:
            outcomes[index] = _replaced(snapshot, job, before[index], others, loss, replan=replan)
        except TopologyError as error:
            why = why or str(error)
    after = [outcome for outcome in outcomes if outcome]
    if not after:
        return Fate(job, None, math.inf, why=why)
    quickest = min(standing or after, key=lambda outcome: outcome.wait_s)
    wait_s = quickest.wait_s
    if warm := [outcome for outcome in standing if outcome.is_warm]:
        prefill_s = min(replay_s(outcome.plan, job.positions) for outcome in warm) if is_cold else 0.0
        wait_s = max(prefill_s, *(outcome.wait_s for outcome in warm))
    if job.owner in loss.sites:
        stall_s = SUCCEED_S + max(wait_s, quickest.plan.predicted.token_ms / 1e3)
    else:
        stall_s = NOTICE_S + wait_s if wait_s else 0.0
    return Fate(
        job,
        joined(_crowded([outcome.plan for outcome in after], before)),
        stall_s,
        moved_bytes=sum(outcome.moved_bytes for outcome in after),
        fetched_bytes=sum(outcome.fetched_bytes for outcome in after),
        transfer_s=quickest.transfer_s,
        serving=tuple(outcome.plan for outcome in standing or [quickest]),
        read_bytes=dict(quickest.read_bytes),
    )


def stops(snapshot: Snapshot, job: PlacedJob, loss: Loss) -> bool:
    """Whether a loss leaves none of a job's rings standing, so that its users would wait for a new plan."""
    loss = with_cut_off(snapshot, job, loss)
    return all(_promoted(snapshot, ring, loss) is None for ring in rings_of(job.plan))


def room_after(snapshot: Snapshot, job: PlacedJob, loss: Loss) -> Snapshot:
    """The mesh in which a job's rings are planned again after a loss. Raises TopologyError if it has no devices."""
    left = with_cut_off(snapshot, job, loss).applied(snapshot)
    if not job.is_withheld:
        return left
    left = left.computing_at(holders(snapshot, job))
    if not any(site.devices for site in left.sites):
        raise TopologyError("its weights are withheld")
    return left


def by_fallback(fallback: Plan | None, why: str) -> Replan:
    """Replace the first ring of a job that `stops` by a plan that was made beforehand. `why` says why there is none."""

    def replan(ring: Plan, others: Sequence[Plan]) -> Plan:
        if fallback is None or others:
            raise TopologyError(why)
        return fallback

    return replan


def obstacle_to_succession(snapshot: Snapshot, job: PlacedJob, loss: Loss) -> str:
    """Why a job would end with its owner; empty if the loss spares the owner or one of its successors."""
    if job.owner not in loss.sites:
        return ""
    if not may_change_owner(job.constraints):
        return f"it is private to {job.owner}, and ends with it"
    if _successors(snapshot, job) - loss.sites:
        return ""
    if job.is_withheld:
        return f"its weights are withheld, so it ends with {job.owner}"
    return f"no successor of its owner {job.owner} is left, so it ends"


def with_cut_off(snapshot: Snapshot, job: PlacedJob, loss: Loss) -> Loss:
    """The loss with the sites that the job's owner, or all its successors, reach only through a lost relay."""
    if not job.owner or not any(link.via in loss.sites for link in snapshot.links):
        return loss
    left = loss.applied(snapshot)
    owners = _successors(snapshot, job) - loss.sites if job.owner in loss.sites else {job.owner}

    def is_reached(mesh: Snapshot, site: str) -> bool:
        return any(are_connected(mesh, [(owner, site)]) for owner in owners)

    cut_off = (site.name for site in left.sites if is_reached(snapshot, site.name) and not is_reached(left, site.name))
    return replace(loss, sites=loss.sites.union(cut_off))


def holders(snapshot: Snapshot, job: PlacedJob) -> frozenset[str]:
    """The sites that are known to have a withheld model. A successor takes a job's record only if it has the model."""
    return withheld_sites(snapshot, job.plan.model.name, [job.owner, *job.sites, *(job.successors or ())])


def _successors(snapshot: Snapshot, job: PlacedJob) -> frozenset[str]:
    if job.successors is not None:
        return frozenset(job.successors)
    allowed = placement(snapshot, job.constraints).text
    return allowed & holders(snapshot, job) if job.is_withheld else allowed


def _promoted(snapshot: Snapshot, ring: Plan, loss: Loss) -> Plan | None:
    """A ring with its standbys in place of its lost shards; None if some have none, or its sites are cut apart."""
    lost = {standby.key for standby in ring.standbys if loss.takes(standby.key)}
    for shard in ring.shards:
        if loss.takes(shard.key) or (shard.host_bytes and loss.takes(f"{shard.site}/{shard.host}")):
            lost.add(shard.key)
    promoted = ring.promoted(lost) if lost else ring
    if promoted is None:
        return None
    left = loss.applied(snapshot) if loss.hits(used_relays(snapshot, promoted.hops)) else snapshot
    return promoted if are_connected(left, promoted.hops) else None


def _kept(snapshot: Snapshot, job: PlacedJob, ring: Plan, loss: Loss) -> _Outcome | None:
    """The outcome of a ring that needs no new plan; None for any other."""
    if (promoted := _promoted(snapshot, ring, loss)) is None:
        return None
    changed = [index for index, stage in enumerate(ring.stages) if stage != promoted.stages[index]]
    if not changed:
        has_lost_relay = loss.hits(used_relays(snapshot, hops_of(ring, job.owner)))
        return _Outcome(promoted, REPLAN_S if has_lost_relay else 0.0, is_warm=True)
    promoted = _at_own_speed(snapshot, ring, promoted)
    prefill_s = replay_s(promoted, job.positions)
    # The standbys of a job that has asked for none are automatic mirrors.
    are_mirrors = job.constraints.mirror or not job.constraints.standbys
    if are_mirrors and all((mirror := ring.follower(index)) and not loss.takes(mirror.key) for index in changed):
        lag_s = max(0.0, prefill_s - replay_s(ring, job.positions))
        return _Outcome(promoted, promoted.predicted.token_ms / 1e3 + lag_s, is_warm=True)
    return _Outcome(promoted, prefill_s)


def _at_own_speed(snapshot: Snapshot, ring: Plan, promoted: Plan) -> Plan:
    """A `promoted` ring with the predictions of its standbys' devices and links, in place of those of `ring`."""
    with suppress(TopologyError):  # the snapshot lacks one of the devices
        (old,), (new,) = (speeds_after(snapshot, plan, [0]) for plan in (ring, promoted))
        if new.tokens_per_s and new.prefill_tokens_per_s:
            predicted = ring.predicted
            slower = old.tokens_per_s / new.tokens_per_s
            slower_at_prompts = old.prefill_tokens_per_s / new.prefill_tokens_per_s
            predicted = replace(
                predicted,
                token_ms=predicted.token_ms * slower,
                tokens_per_s=predicted.tokens_per_s / slower,
                saturated_tokens_per_s=predicted.saturated_tokens_per_s / slower,
                first_token_ms=predicted.first_token_ms * slower_at_prompts,
            )
            return replace(promoted, predicted=predicted)
    return promoted


def _replaced(
    snapshot: Snapshot, job: PlacedJob, ring: Plan, others: Sequence[Plan], loss: Loss, *, replan: Replan
) -> _Outcome:
    """The outcome of a ring that is planned again beside the job's `others`. Raises TopologyError."""
    plan = replan(smallest(ring), others)
    if job.is_withheld and not holders(snapshot, job).issuperset(plan.sites):
        raise TopologyError("its weights are withheld")
    # Of a stated context, a shorter one serves only the requests that fit.
    positions = min(job.positions, plan.context) if plan.context < (job.constraints.context or 0) else job.positions
    # A lost site's disk tells how large the model's files are, and whether Hugging Face has them.
    estimate = time_to_serve(
        Disks(snapshot, plan.model, ring).without(loss.sites),
        plan.stages,
        loaded=_survivors(ring, loss),
        layer_prefill_s=predicted_prefill(plan, positions),
        fetching=() if job.is_withheld else None,
    )
    transfer = estimate.transfer
    if transfer.unavailable:
        raise TopologyError(
            f"no site that is left has {len(transfer.unavailable)} of its layers, so it waits for {loss.name}"
        )
    return _Outcome(
        plan,
        REPLAN_S + estimate.seconds,
        transfer_s=transfer.seconds,
        moved_bytes=estimate.loaded_bytes,
        fetched_bytes=sum(transfer.lacking_bytes.values()),
        read_bytes=estimate.read_bytes,
    )


def _survivors(ring: Plan, loss: Loss) -> list[Stage]:
    """The stages of a ring that a loss spares, and the `Stage.parts` that it spares of the others."""

    def is_spared(stage: Stage) -> bool:
        return not loss.hits(shard.key for shard in stage.shards)

    return [part for stage in ring.stages for part in ([stage] if is_spared(stage) else filter(is_spared, stage.parts))]


def _crowded(rings: Sequence[Plan], before: Sequence[Plan]) -> list[Plan]:
    """Lower the throughput of rings that share a device with more rings than before the loss."""
    now, then = (Counter(device for ring in each for device in devices_of(ring)) for each in (rings, before))
    crowds = [max(1.0, *(now[device] / (then[device] or 1) for device in devices_of(ring))) for ring in rings]
    return [
        ring if crowd == 1 else at_rate(ring, rate_of(ring) / crowd) for ring, crowd in zip(rings, crowds, strict=True)
    ]
