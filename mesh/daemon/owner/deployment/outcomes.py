"""The ways in which an epoch of a ring ends. `mesh.daemon.owner.proposals.at_hand` has the candidates after a failure.

| outcome | when | what happened |
|---|---|---|
| `PlannedEnd` | serving or deploying | `mesh.daemon.owner.decision.decide` has chosen another candidate |
| `PlanChange` | deploying | a shard could not be brought up, but may be with smaller KV caches or without its drafts |
| `RingLoss` | serving | a site, a worker or a channel was lost |
| `DeployFailure` | deploying | a shard could not be brought up |
| `StaleHoldings` | deploying | a fast failover was refused, though every site answers |
"""

from __future__ import annotations

from dataclasses import dataclass

from mesh.errors import MeshError
from topology import Plan


class ShardFailed(MeshError):
    """One shard failed to start: `error` at `site`, in its `worker` (`site/device`). Either is empty if unknown."""

    def __init__(self, site: str, error: MeshError, worker: str = "") -> None:
        super().__init__(str(error))
        self.site = site
        self.error = error
        self.worker = worker


@dataclass(frozen=True, slots=True)
class PlannedEnd:
    """The outcome of an epoch that was ended on purpose."""


@dataclass(frozen=True, slots=True)
class PlanChange:
    """The outcome of a deployment that has failed, and that needs less with this plan."""

    plan: Plan


@dataclass(frozen=True, slots=True)
class RingLoss:
    """The outcome of an epoch whose ring failed while serving, such as by losing a site, a worker or a connection."""

    reason: str
    #: The sites that do not answer. Empty if a worker died, but its site answers.
    sites: frozenset[str] = frozenset()
    #: How long the ring had served.
    served_s: float = 0.0
    #: A worker (`site/device`) that stopped reporting, although its site answers.
    hung_worker: str = ""
    #: A worker that failed, or whose channel did, and the same if a standby is ready for it.
    accused_worker: str = ""
    replaceable_worker: str = ""
    #: Whether the only symptom was that a site's reports did not reach the owner.
    reports_missing: bool = False
    #: Whether no worker failed by itself: see `mesh.daemon.serving.quarantine`. Set only if that decides.
    is_external: bool = False

    @property
    def blameless(self) -> bool:
        """Whether a lost site or connection explains the ring's failure, so that no request is suspected of
        causing it.
        """
        return bool(self.sites) or self.reports_missing


@dataclass(frozen=True, slots=True)
class DeployFailure:
    """The outcome of an epoch whose ring could not be started, because a shard failed to load or connect."""

    shard: ShardFailed
    #: The shard's site if that does not answer, else empty.
    sites: frozenset[str] = frozenset()
    #: Whether a request may be the cause: requests start with Connect, before the last shard has replied.
    suspects_requests: bool = False
    #: See `RingLoss.is_external`.
    is_external: bool = False

    @property
    def reason(self) -> str:
        """The error message of the shard that failed to start."""
        return str(self.shard)


@dataclass(frozen=True, slots=True)
class StaleHoldings:
    """The outcome of a failed fast failover in which the workers may all be healthy.

    The deployment relied on the workers' last reports (`EpochSpec.holdings`), which were out of date.
    """

    shard: ShardFailed


Loss = RingLoss | DeployFailure
Failure = Loss | PlanChange | StaleHoldings
