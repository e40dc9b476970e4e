"""What the losses of a job's ring mean for its next epoch: sites to avoid, how long to wait, when to give up. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass

from mesh.common.backoff import MAX_SETBACKS, SOUND_S, Setbacks
from mesh.daemon.owner.decision.suspicions import Charge, Suspicions
from mesh.daemon.owner.deployment.outcomes import (
    DeployFailure,
    Loss,
    RingLoss,
)
from mesh.daemon.owner.deployment.routes import NoWay
from mesh.errors import (
    JobFailed,
    MeshError,
    ModelError,
    PlanError,
    RequestError,
    WorkerError,
    is_fenced,
    is_without_source,
)
from topology.slots import device_of

#: After this many failed deployments in a row a job fails, or pauses if it has served.
MAX_ATTEMPTS = 5
#: After this many workers in a row that fail to start on a device or at a site, a plan without it is tried.
#: A device gets no second try if its worker has just died there.
MAX_REFUSALS = 2


@dataclass(frozen=True, slots=True)
class LossVerdict:
    """What a job does after its ring has failed: retry after a back-off, or end with a fatal error."""

    #: How long to wait before the next epoch.
    pause_s: float = 0.0
    #: The error with which the job gives up, if it does.
    fatal: MeshError | None = None
    #: Whether the same plan gets another try, because a host only obeyed another epoch. A rival's claim may soon fail.
    keeps_plan: bool = False


class RingLosses:
    """Counts one ring's losses and failed deployments, and enters them in its job's `suspicions`.

    `no_way` is set if the last deployment failed because two of its sites cannot reach each other. `absent` are the
    sites that were lost since the last deployment that succeeded, and have not answered since. `departed` are those of
    them that have said goodbye, and so are not merely cut off. `missed` also has the sites that only a former
    owner has lost.
    """

    def __init__(self, ring: str, suspicions: Suspicions) -> None:
        self._ring = ring
        self._suspicions = suspicions
        self.no_way: NoWay | None = None
        self.absent: set[str] = set()
        self.departed: set[str] = set()
        self.missed: set[str] = set()
        #: When the first of the `absent` sites was lost.
        self._absent_since = 0.0
        self._setbacks = Setbacks()
        self._failures = 0
        #: The device whose worker has died since the last deployment that succeeded.
        self.died_on = ""

    def note(self, loss: Loss, now: float, *, excused: bool, persists: bool = False) -> LossVerdict:
        """Count a failure of the ring, and decide whether the job backs off or fails.

        `excused` means that a request caused the failure, and has been ended. A job that `persists` has served its
        model, so a ModelError is the fault of one site's copy.
        """
        lost = self.sites(now)  # a second report of the same loss counts for nothing
        repeats = [site not in lost and self._charge(Charge.LOST, site, now) > 1 for site in sorted(loss.sites)]
        self._absent_since = self._absent_since if self.absent else now
        self.absent |= loss.sites
        self.missed |= loss.sites
        if isinstance(loss, DeployFailure) and not excused:
            error = loss.shard.error
            self._failures += 1
            self.no_way = error if isinstance(error, NoWay) else None
            device, is_broken = device_of(loss.shard.worker), isinstance(error, WorkerError) and not is_fenced(error)
            was_refusing = device in self.refusing_devices
            for _ in range(MAX_REFUSALS if is_broken and device and device == self.died_on else 1):
                if is_broken or isinstance(error, PlanError | ModelError):
                    self._charge(Charge.SITE_REFUSED, loss.shard.site, now)
                if is_broken:
                    self._charge(Charge.DEVICE_REFUSED, device, now)
            if device in self.refusing_devices and not was_refusing:
                self._charge(Charge.BROKEN, device, now)
            needs_absent = is_without_source(error) and bool(self.absent)
            if needs_absent or self._failures >= MAX_ATTEMPTS or not (persists or worth_another_try(error)):
                return LossVerdict(fatal=loss.shard)
        else:
            self._failures = 0
            if isinstance(loss, RingLoss):
                self.died_on = device_of(loss.accused_worker)
            if excused:
                self._setbacks.forget()
        if repeats and not any(repeats):
            return LossVerdict()  # a site's first loss is free: there is only one per site
        pause_s = self._setbacks.note(served_s=loss.served_s if isinstance(loss, RingLoss) else 0.0)
        if self._setbacks.exhausted:
            broke = f"its ring broke {self._setbacks.count} times in a row, each time within {SOUND_S:.0f} s"
            return LossVerdict(fatal=JobFailed(f"{broke}; last: {loss.reason}"))
        was_fenced = isinstance(loss, DeployFailure) and not loss.sites and is_fenced(loss.shard.error)
        return LossVerdict(pause_s, keeps_plan=was_fenced and self._failures <= MAX_REFUSALS)

    def _charge(self, charge: Charge, subject: str, now: float) -> int:
        return self._suspicions.add(self._ring, charge, subject, now).times

    def _refusals(self, charge: Charge) -> dict[str, int]:
        """How often workers have failed to start, by site or by device. No such charge expires."""
        return {subject: row.times for subject, row in self._suspicions.of(self._ring, charge, -math.inf).items()}

    def pause(self, now: float, seconds: float) -> None:
        """Let the ring wait so long before its next attempt."""
        self._suspicions.hold(self._ring, Charge.FAILED_RING, "", now, seconds)

    def note_wait(self) -> None:
        """Reset the failure counts, because the job now waits for memory or for weights."""
        self._failures = 0
        self._setbacks.forget()

    def note_fallback(self) -> None:
        """Reset the failure counts, because the next plan is without their likely cause."""
        self.note_served()
        self._setbacks.forget()

    def note_no_plan(self) -> float:
        """Count a failure to plan, and return the back-off in seconds before the former plan is retried."""
        return self._setbacks.note(served_s=0.0)

    def note_served(self) -> None:
        """Reset the failure counts, because a deployment has succeeded."""
        self._failures = 0
        self._suspicions.pardon(self._ring, Charge.SITE_REFUSED)
        self._suspicions.pardon(self._ring, Charge.DEVICE_REFUSED)
        self.died_on = ""
        self.absent.clear()
        self.departed.clear()
        self.missed.clear()

    def note_planned_end(self, served_s: float) -> None:
        """Record that an epoch ended without a loss, after serving for `served_s` seconds."""
        self._setbacks.note_service(served_s)

    def sites(self, now: float) -> frozenset[str]:
        """The sites that were lost, and that plans must not use now."""
        return frozenset(self._suspicions.of(self._ring, Charge.LOST, now))

    def pardon(self, sites: Collection[str]) -> None:
        """Lift the quarantine of sites that are back, so that plans may use them."""
        self._suspicions.pardon(self._ring, Charge.LOST, sites)
        self.missed.difference_update(sites)
        self.absent.difference_update(sites)

    def silent_s(self, now: float) -> float | None:
        """For how long a site has been absent without having said goodbye; None if none is."""
        return now - self._absent_since if self.absent - self.departed else None

    def lost_s(self, now: float) -> dict[str, float]:
        """The time at which each quarantined site was lost."""
        return {site: row.at_s for site, row in sorted(self._suspicions.of(self._ring, Charge.LOST, now).items())}

    @property
    def refused_s(self) -> float:
        """When a worker last failed to start."""
        rows = self._suspicions.of(self._ring, Charge.SITE_REFUSED, -math.inf).values()
        return max((row.at_s for row in rows), default=-math.inf)

    @property
    def refusing(self) -> frozenset[str]:
        """The sites where workers have failed to start, which the next plan avoids if it can."""
        return frozenset(site for site, times in self._refusals(Charge.SITE_REFUSED).items() if times >= MAX_REFUSALS)

    @property
    def refusing_devices(self) -> frozenset[str]:
        """The devices on which workers have failed to start."""
        return frozenset(key for key, times in self._refusals(Charge.DEVICE_REFUSED).items() if times >= MAX_REFUSALS)

    def doubted_devices(self, now: float) -> frozenset[str]:
        """The devices that were refusing not long ago: rule 10 of `move_rules`."""
        return frozenset(self._suspicions.of(self._ring, Charge.BROKEN, now))

    def exclusions(self) -> list[tuple[frozenset[str], frozenset[str]]]:
        """The sites and the devices to try a plan without, in this order, after workers have failed to start.

        If all failures at a site were on one device, its other devices come first, because its disk has the weights.
        """
        by_site, by_device = self._refusals(Charge.SITE_REFUSED), self._refusals(Charge.DEVICE_REFUSED)
        devices = self.refusing_devices
        explained = {site for key in devices if by_device[key] == by_site.get(site := key.partition("/")[0])}
        choices = [(self.refusing - explained, devices), (frozenset[str](), devices)]
        return [choice for choice in dict.fromkeys(choices) if any(choice)]

    @property
    def is_nearly_exhausted(self) -> bool:
        """Whether the job gives up at the next failure, unless a request explains that."""
        return self.last_attempt or self._setbacks.count >= MAX_SETBACKS - 1

    @property
    def last_attempt(self) -> bool:
        """Whether the job fails if the next deployment does."""
        return self._failures >= MAX_ATTEMPTS - 1


def worth_another_try(error: MeshError) -> bool:
    """Whether the error may be temporary: a dead peer, a lost race for memory, a late answer. A bad model or request is
    not.
    """
    return not isinstance(error, ModelError | RequestError)
