"""Places one ring of a job apart from its others: rules 8 to 10 of `topology.survival.rules`. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from itertools import product
from typing import Final, Protocol

from topology.constraints import REGION, SITE, Constraints
from topology.errors import NoFeasiblePlan, TopologyError
from topology.network.reach import are_connected
from topology.plan import Plan
from topology.snapshot import Snapshot
from topology.survival import rules
from topology.survival.fallbacks import before_loss
from topology.survival.losses import (
    Loss,
    devices_of,
    devices_outside,
    losses_of,
    shared_domains,
    together,
    vital_places,
    without_devices,
)
from topology.survival.rings import with_price
from topology.weights.disks import Disks
from topology.weights.rules import fetches_first, is_clearly_sooner

#: How often a rented ring is planned again at a lower price.
_BARGAINS: Final = 4
#: The shares of its price that are then tried as the limit.
_DISCOUNTS: Final = (0.5, 0.999)
#: The most domains that a ring tries to avoid one at a time.
_SINGLE_DOMAINS: Final = 4


class Effort(Enum):
    """How much a search does."""

    #: It may evict other jobs, and explains a refusal.
    WHOLE = auto()
    #: It does neither.
    TRIAL = auto()
    #: A trial for a ring that protects others, so that nobody waits for its weights.
    SPARE = auto()
    #: The same, for just the variant of the model that `previous` has. All rings of a new plan share that.
    LIKE = auto()
    #: A trial in which the ring of `previous` stays where it is.
    IN_PLACE = auto()


class Search(Protocol):
    """Steps 1 to 5 of `topology.partition`, which know nothing of losses. Raises NoFeasiblePlan."""

    def __call__(self, snapshot: Snapshot, asked: Constraints, previous: Plan | None, effort: Effort) -> Plan: ...


@dataclass(frozen=True)
class RingPlacer:
    """Places single rings of a job with the constraints `asked`. `owner` is empty if it is unknown."""

    search: Search
    asked: Constraints
    owner: str
    effort: Effort = Effort.LIKE

    def one_ring(self, ring: Plan) -> Constraints:
        """The constraints of a ring like this one, without those that concern all rings together."""
        concurrency = self.asked.concurrency
        if concurrency is not None:
            concurrency = (
                ring.concurrency if self.asked.replicas == "auto" else -(-concurrency // rules.rings_asked(self.asked))
            )
        return replace(self.asked, replicas=1, standbys=0, mirror=False, min_tokens_per_s=None, concurrency=concurrency)

    def domains(self, snapshot: Snapshot, level: str, ring: Plan) -> list[Loss]:
        """The domains whose loss would stop a ring."""
        return losses_of(snapshot, level, vital_places(snapshot, ring, self.owner))

    def soonest(self, snapshot: Snapshot, asked: Constraints, ring: Plan, effort: Effort) -> Plan:
        """What replaces a job's last ring, on the sites that have its weights if it can (rule 9)."""
        plan = self.search(snapshot, asked, ring, effort)
        disks = Disks(snapshot, plan.model, ring)
        unstocked = devices_outside(snapshot, disks.layers)
        if unstocked and fetches_first(transfer_s := disks.transfer(plan.stages).seconds):
            holders = without_devices(snapshot, unstocked)
            with suppress(NoFeasiblePlan):
                stocked = self.search(holders, asked, ring, Effort.TRIAL)
                if is_clearly_sooner(disks.transfer(stocked.stages).seconds, transfer_s):
                    return stocked
        return plan

    def spread(self, snapshot: Snapshot, near: Plan, others: Sequence[Plan], previous: Plan | None = None) -> Plan:
        """A ring outside the domains of the `others`, if that is worth it (rule 10); else the ring `near`.

        A `previous` ring that can stay is not moved just to spread it.
        """
        for level in (REGION, SITE):
            used = together([domain for other in others for domain in self.domains(snapshot, level, other)])
            if not used.hits(vital_places(snapshot, near, self.owner)):
                break
            if previous is not None and can_stay(snapshot, previous) and used.hits(devices_of(previous)):
                continue
            mesh = self._outside(snapshot, used, others)
            if (ring := self._like(mesh, self.one_ring(near), previous or near)) is None:
                continue
            is_allowed = ring.model == near.model and self._has_few_sites([*others, ring])
            if is_allowed and rules.is_worth_spreading(ring, with_price(snapshot, near)):
                return ring
        return near

    def apart(self, snapshot: Snapshot, ring: Plan, others: Sequence[Plan], *, is_further: bool) -> Plan | None:
        """A ring like `ring` that protects the `others`: the cheapest if it `is_further`, and else the best.

        It avoids all their domains if it can, and else those that they share. None if nothing fits.
        """
        assert self.asked.survive, "only a goal keeps rings apart"
        # It should keep the job's rate alone. Otherwise yet more rings may help.
        asked = self.beside(ring, others)
        choices = dict.fromkeys([replace(asked, min_tokens_per_s=self.asked.min_tokens_per_s), asked])
        for avoided, choice in product(self._avoidable(snapshot, self.asked.survive, others), choices):
            mesh = self._outside(snapshot, avoided, others)
            plan_on = partial(self._in_time, like=ring, loses_owner=self.owner in avoided.sites)
            found = _cheapest(plan_on, mesh, choice) if is_further else plan_on(mesh, choice)
            if found is not None and self._has_few_sites([*others, found]):
                return found
        return None

    def quickest(self, snapshot: Snapshot, others: Sequence[Plan], loss: Loss) -> Plan:
        """The ring outside a loss with the shortest prefill, whatever the job's limits. Raises NoFeasiblePlan."""
        asked = replace(self.one_ring(others[0]), objective="first_token", min_latency="medium", max_sites=None)
        asked = replace(asked, max_token_latency_ms=None, max_first_token_ms=None, max_price_per_hour=None)
        return self.search(self._outside(snapshot, loss, others), asked, _bare(others[0]), Effort.LIKE)

    def _has_few_sites(self, rings: Sequence[Plan]) -> bool:
        return self.asked.max_sites is None or len(_sites(rings)) <= self.asked.max_sites

    def _avoidable(self, snapshot: Snapshot, level: str, others: Sequence[Plan]) -> list[Loss]:
        """What a ring beside the `others` should do without, the most useful first."""
        used = [domain for other in others for domain in self.domains(snapshot, level, other)]
        shared = shared_domains(snapshot, level, others, self.owner)
        choices = [used, shared, *([domain] for domain in (shared or used)[:_SINGLE_DOMAINS])]
        return list(dict.fromkeys(together(domains) for domains in choices if domains))

    def _outside(self, snapshot: Snapshot, loss: Loss, others: Sequence[Plan]) -> Snapshot:
        return without_devices(before_loss(snapshot, loss), {key for other in others for key in other.memory_bytes})

    def beside(self, ring: Plan, others: Sequence[Plan]) -> Constraints:
        """The constraints of a ring like this one, with the sites and the price that the `others` leave to it."""
        job, asked = self.asked, self.one_ring(ring)
        if job.max_sites is not None:
            asked = replace(asked, max_sites=max(1, job.max_sites - len(_sites(others))))
        if job.max_price_per_hour is not None:
            left = job.max_price_per_hour - math.fsum(other.predicted.price_per_hour for other in others)
            asked = replace(asked, max_price_per_hour=max(left, job.max_price_per_hour * 1e-12))
        return asked

    def _in_time(self, mesh: Snapshot, asked: Constraints, *, like: Plan, loses_owner: bool) -> Plan | None:
        """A ring that prefills quickly enough to take over another's requests within the pause; None if none does."""
        for _ in range(2):
            if (ring := self._like(mesh, asked, like)) is None:
                return None
            limit_ms = rules.first_token_limit_ms(self.asked, ring, loses_owner=loses_owner)
            if ring.predicted.first_token_ms <= limit_ms:
                return ring
            if limit_ms <= 0:
                return None
            asked = replace(asked, max_first_token_ms=limit_ms)
        return None

    def _like(self, mesh: Snapshot, asked: Constraints, like: Plan) -> Plan | None:
        """A ring in place of `like` that keeps all constraints, a forced shape too; None if none fits."""
        if not any(site.devices and not site.drained for site in mesh.sites):
            return None
        try:
            ring = self.search(mesh, asked, _bare(like), self.effort)
        except TopologyError:
            return None
        if asked.stages not in (None, len(ring.stages)):
            return None
        has_widths = all(asked.width(index) in (None, len(stage.shards)) for index, stage in enumerate(ring.stages))
        return ring if has_widths else None


def can_stay(snapshot: Snapshot, ring: Plan) -> bool:
    """Whether all devices of a ring are there, take work, and reach each other."""
    usable = {f"{site.name}/{device.name}" for site in snapshot.sites if not site.drained for device in site.devices}
    return usable >= devices_of(ring) and are_connected(snapshot, ring.hops)


def _cheapest(
    plan_on: Callable[[Snapshot, Constraints], Plan | None], mesh: Snapshot, asked: Constraints
) -> Plan | None:
    """The best free ring, or else a rented one for which no lower limit of its price leaves a plan."""
    rented = {
        f"{site.name}/{device.name}"
        for site in mesh.sites
        for device in site.devices
        if site.price_per_hour or device.price_per_hour
    }
    if (best := plan_on(without_devices(mesh, rented), asked)) or not rented:
        return best
    if (best := plan_on(mesh, asked)) is None:
        return None
    for _ in range(_BARGAINS):
        price = best.predicted.price_per_hour
        limits = (replace(asked, max_price_per_hour=price * share) for share in _DISCOUNTS if price)
        if (cheaper := next(filter(None, (plan_on(mesh, limited) for limited in limits)), None)) is None:
            break
        best = cheaper
    return best


def _sites(rings: Sequence[Plan]) -> set[str]:
    return {site for ring in rings for site in ring.sites}


def _bare(ring: Plan) -> Plan:
    return replace(ring, standbys=(), replicas=(), displaces=())
