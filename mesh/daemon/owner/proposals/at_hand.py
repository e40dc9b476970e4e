"""The candidates that a ring has as soon as its epoch has failed, without a search. Pure.

| outcome | candidates |
|---|---|
| `RingLoss` | the plan with standbys promoted, if they replace all that is lost; the target of a move, if it loads |
| `DeployFailure` | the same plan if only a new path has failed; standbys, if a failover has lost a further site |
| `PlanChange` | the outcome's plan |
| `StaleHoldings` | the same plan, whose workers are now asked what they hold |
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from mesh.daemon.owner.decision.candidates import Candidate, Kind
from mesh.daemon.owner.deployment.deploy import EpochSpec
from mesh.daemon.owner.deployment.holdings import Holdings
from mesh.daemon.owner.deployment.outcomes import DeployFailure, Failure, PlanChange, RingLoss, StaleHoldings
from topology.plan import Plan
from topology.slots import device_of


@dataclass(frozen=True, slots=True)
class EndedEpoch:
    """The facts about a failed epoch beside its outcome."""

    counter: int
    #: How the epoch began, and the plan that it deployed.
    spec: EpochSpec
    plan: Plan
    #: The plan as it was in the end, with the standbys that their sites report.
    final_plan: Plan
    #: The workers' last reports of their cached state, and the computed positions of the requests that decode.
    holdings: Holdings
    computed: Mapping[str, int] = field(default_factory=dict)
    #: Whether it went on with the workers and the standbys of an earlier epoch, after a loss.
    was_failover: bool = False
    #: The sites that plans must not use now, those of this outcome included.
    lost_sites: frozenset[str] = frozenset()
    #: See `LossVerdict.keeps_plan`.
    keeps_plan: bool = False
    #: The plan of a move that was under way, if sites report all of its workers.
    target: Plan | None = None


class AtHand(NamedTuple):
    """Candidates, each with what its epoch would reuse, and the `spec` for any other plan."""

    candidates: Mapping[Candidate, EpochSpec]
    spec: EpochSpec


def given(plan: Plan, kind: Kind = Kind.GIVEN) -> Candidate:
    """A candidate that is taken as it is: its deployment finds out whether it still fits."""
    return Candidate(plan, kind, planned_s=math.inf)


def at_hand(outcome: Failure, epoch: EndedEpoch) -> AtHand:
    """The candidates after an epoch with this outcome."""
    plan: Plan | None
    match outcome:
        case RingLoss():
            return _after_loss(outcome, epoch)
        case PlanChange(plan):
            spec = after_deployment(epoch.spec)
        case StaleHoldings():
            plan, spec = epoch.plan, EpochSpec(reuse_channels=True, refused_counter=epoch.counter)
        case DeployFailure(_, sites) if sites and epoch.was_failover:
            plan, spec = epoch.final_plan.promoted(epoch.lost_sites), EpochSpec()
        case DeployFailure(_, sites):
            is_plan_sound = (epoch.spec.move is not None and not sites) or epoch.keeps_plan
            plan, spec = epoch.plan if is_plan_sound else None, EpochSpec()
    return AtHand({} if plan is None else {given(plan): spec}, EpochSpec())


def after_deployment(spec: EpochSpec) -> EpochSpec:
    """What an epoch reuses of one that began with `spec` and never served."""
    # The channels are half open, unless that was a fast failover, which only takes over open ones.
    return EpochSpec(move=spec.move, reuse_channels=bool(spec.holdings))


def _after_loss(loss: RingLoss, epoch: EndedEpoch) -> AtHand:
    # Where no site and no worker is at fault, a channel may be.
    has_culprit = bool(loss.sites or loss.hung_worker or loss.replaceable_worker)
    spec = EpochSpec(reuse_channels=has_culprit, restart_worker=loss.hung_worker)
    candidates = {}
    lost = epoch.lost_sites if loss.sites else {loss.replaceable_worker} - {""}
    if lost and (promoted := epoch.final_plan.promoted(lost)) is not None:
        holdings = epoch.holdings.known(promoted, epoch.computed)
        candidates[given(promoted, Kind.TAKEOVER)] = replace(spec, holdings=holdings)
    target = epoch.target
    if target is not None and epoch.lost_sites.isdisjoint(target.sites) and _escapes(target, loss):
        candidates[given(target.promoted(epoch.lost_sites) or target)] = EpochSpec(reuse_channels=True)
    return AtHand(candidates, spec)


def _escapes(target: Plan, loss: RingLoss) -> bool:
    """Whether a loss has a known place, and the `target` of a move does without the device of an accused worker."""
    is_left = bool(loss.accused_worker) and device_of(loss.accused_worker) not in target.devices
    return bool(loss.sites) or is_left
