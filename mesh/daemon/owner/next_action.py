"""What a coordinator does when an epoch has ended. Pure: the epoch's outcome and some facts in, one action out.

| outcome | action | the next plan |
|---|---|---|
| `PlanChange` | `StartEpoch` | the outcome's |
| `PathChange` | `StartEpoch` | the same, with fresh predictions |
| `StaleHoldings` | `StartEpoch` | the same; this time the workers are asked what they hold |
| `RingLoss` | `Recover` | the same with standbys promoted, where they replace all that is lost; else a new one |
| `RingLoss` during a move | `Recover` | without standbys, the plan that is loading already, if it has lost nothing |
| `DeployFailure` | `Recover` | the same if only a new path has failed; else a new one |
| `DeployFailure` of a failover that loses a further site | `Recover` | as after a `RingLoss` |
| either, by a crash | `Restart` | the same, or the fallback that `mesh.daemon.owner.crashes` has chosen |
| one loss too many | `RetryLater` if the job may wait and the cause may pass, else `FailJob` | a new one |
| one lost race for memory too many | `WaitForCapacity` if the job may wait, else `FailJob` | a new one |
| weights that no site in reach has | the same | a new one |

`mesh.daemon.owner.planning.losses` counts the losses, and says which is one too many.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import assert_never

from mesh.daemon.owner.deployment.deploy import EpochSpec
from mesh.daemon.owner.deployment.holdings import Holdings
from mesh.daemon.owner.deployment.outcomes import (
    DeployFailure,
    EpochOutcome,
    PathChange,
    PlanChange,
    RingLoss,
    ShardFailed,
    SiteAsleep,
    StaleHoldings,
)
from mesh.daemon.owner.planning.capacity import turn_s
from mesh.daemon.owner.planning.losses import LossVerdict, worth_another_try
from mesh.daemon.owner.planning.trials import devices_of
from mesh.errors import MeshError, PlanError, is_without_source
from topology import Plan
from topology.plan import device_of


@dataclass(frozen=True, slots=True)
class EndedEpoch:
    """The facts about a finished epoch that `next_action` needs beside its outcome."""

    job: str
    counter: int
    #: How the epoch began, and the plan that it deployed.
    spec: EpochSpec
    plan: Plan
    #: The plan as it was in the end, with the standbys that their sites report.
    final_plan: Plan
    #: The workers' last reports of their cached state, and the computed positions of the requests that decode.
    holdings: Holdings
    computed: Mapping[str, int] = field(default_factory=dict)
    #: Whether the epoch's ring came to serve.
    was_ready: bool = True
    #: Whether it went on with the workers and the standbys of an earlier epoch, after a loss.
    was_failover: bool = False
    #: Whether the job waits for capacity instead of failing: see `RingWaits.may_wait`.
    may_wait: bool = True
    #: See `RingWaits.outlasts_errors`.
    is_desired: bool = False
    #: The sites that plans must not use now, those of this outcome included.
    lost_sites: frozenset[str] = frozenset()
    #: For a loss: whether it is fatal, and how long to back off.
    verdict: LossVerdict = field(default_factory=LossVerdict)
    #: Whether the loss was a crash, and the plan without its suspect if it has repeated.
    crashed: bool = False
    fallback: Plan | None = None
    #: The plan of a move that was under way, if sites report all of its workers.
    target: Plan | None = None


@dataclass(frozen=True, slots=True)
class StartEpoch:
    """The action that starts the job's next epoch at once, without counting a recovery."""

    spec: EpochSpec
    #: Whether the planner first updates the plan's predictions and standbys.
    renew_plan: bool = False


@dataclass(frozen=True, slots=True)
class Recover:
    """The action after a failure: count a recovery, and start the job's next epoch after a pause."""

    spec: EpochSpec
    reason: str
    pause_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Restart:
    """The action after a crash: deploy a plan after a pause, without counting a recovery."""

    plan: Plan
    pause_s: float = 0.0


@dataclass(frozen=True, slots=True)
class WaitForCapacity:
    """The action that releases the job's workers, and plans again when the memory or weights it lacks may be there."""

    error: MeshError


@dataclass(frozen=True, slots=True)
class RetryLater:
    """The action that releases the workers of a job that keeps failing, and plans again after a long pause."""

    error: MeshError


@dataclass(frozen=True, slots=True)
class FailJob:
    """The action that ends the job with an error."""

    error: MeshError


NextAction = StartEpoch | Recover | Restart | WaitForCapacity | RetryLater | FailJob


def next_action(outcome: EpochOutcome, epoch: EndedEpoch) -> NextAction:
    """Decide what a job does after an epoch with this outcome: start the next, recover, wait for memory, or fail."""
    if (fatal := epoch.verdict.fatal) is not None:
        return _after_too_many(fatal, epoch)
    if epoch.crashed:
        return Restart(epoch.fallback or epoch.plan, epoch.verdict.pause_s)
    match outcome:
        case PlanChange(plan) if epoch.was_ready:
            return StartEpoch(EpochSpec(plan, reuse_channels=True))
        case PlanChange(plan):
            # The channels are half open, unless this was a fast failover, which only takes over open ones.
            return StartEpoch(EpochSpec(plan, move=epoch.spec.move, reuse_channels=bool(epoch.spec.holdings)))
        case PathChange(move):
            return StartEpoch(EpochSpec(epoch.plan, move=move, reuse_channels=True), renew_plan=True)
        case SiteAsleep():
            return StartEpoch(EpochSpec())
        case StaleHoldings():
            return StartEpoch(EpochSpec(epoch.plan, reuse_channels=True, refused_counter=epoch.counter))
        case RingLoss():
            return Recover(_failover(outcome, epoch), outcome.reason, epoch.verdict.pause_s)
        case DeployFailure(shard, sites):
            only_the_path = epoch.spec.move is not None and not sites
            # Other jobs have lost the same race for memory, and are not to try again at the same time.
            jitter_s = turn_s(epoch.job, epoch.counter) if isinstance(shard.error, PlanError) else 0.0
            spec = EpochSpec(epoch.plan if only_the_path or epoch.verdict.keeps_plan else None)
            if sites and epoch.was_failover:
                spec = EpochSpec(epoch.final_plan.promoted(epoch.lost_sites))
            return Recover(spec, outcome.reason, epoch.verdict.pause_s + jitter_s)
        case _:
            assert_never(outcome)


def _after_too_many(fatal: MeshError, epoch: EndedEpoch) -> NextAction:
    """The action when quick retries have not helped."""
    if not epoch.may_wait:
        return FailJob(fatal)
    if not isinstance(fatal, ShardFailed):
        # Such a ring comes up between its breaks, so a `recovery_timeout` would never run out.
        return RetryLater(fatal) if epoch.is_desired else FailJob(fatal)
    if isinstance(fatal.error, PlanError) or is_without_source(fatal.error):
        return WaitForCapacity(fatal.error)
    return RetryLater(fatal.error) if epoch.is_desired or worth_another_try(fatal.error) else FailJob(fatal)


def _failover(loss: RingLoss, epoch: EndedEpoch) -> EpochSpec:
    """The spec of the epoch after a loss: promote the existing standbys if they suffice, else plan anew.

    Replacement standbys are planned later.
    """
    plan = None
    if loss.sites:
        plan = epoch.final_plan.promoted(epoch.lost_sites)
    elif loss.replaceable_worker:
        plan = epoch.final_plan.promoted({loss.replaceable_worker})
    target = epoch.target
    if plan is None and target is not None and epoch.lost_sites.isdisjoint(target.sites) and _escapes(target, loss):
        return EpochSpec(target.promoted(epoch.lost_sites), reuse_channels=True)
    return EpochSpec(
        plan,
        holdings=None if plan is None else epoch.holdings.known(plan, epoch.computed),
        # Where no site and no worker is at fault, a channel may be.
        reuse_channels=bool(loss.sites or loss.hung_worker or loss.replaceable_worker),
        restart_worker=loss.hung_worker,
    )


def _escapes(target: Plan, loss: RingLoss) -> bool:
    """Whether a loss has a known place, and the `target` of a move does without the device of an accused worker."""
    is_left = bool(loss.accused_worker) and device_of(loss.accused_worker) not in devices_of(target)
    return bool(loss.sites) or is_left
