"""Changes of a scenario's jobs, with what the planner and `topology.whatif` predict them to give and to cost. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from simulations.rehearsal import figures
from simulations.rehearsal.words import counted, listed, written
from topology.constraints import DEVICE, REGION, SITE, Constraints
from topology.errors import TopologyError
from topology.plan import Plan
from topology.planner import partition
from topology.scenario import MeshScenario, ScenarioJob
from topology.snapshot import Snapshot
from topology.survival.losses import Loss, losses_of
from topology.units import format_bytes, format_duration
from topology.weights.disks import with_layers
from topology.weights.rules import is_clearly_sooner
from topology.whatif import Aftermath, Fate, PlacedJob, aftermath, beside
from topology.whatif_spares import spare_outlook

#: A ring is slower if its rate is below this share of the present one.
_SLOWER: Final = 0.95
#: The most sites of a plan whose losses are tried, because each takes a search of the planner.
_TRIED_LOSSES: Final = 8


@dataclass(frozen=True)
class JobChange:
    """What a user would change in a file for the job named `job`."""

    job: str
    constraints: Mapping[str, Any] = field(default_factory=dict)
    #: Other keys of the job: `owner`, `strategy` or `weights_at`.
    keys: Mapping[str, Any] = field(default_factory=dict)
    #: The sites that set `spare_weights = true`, and those that get a larger disk.
    sharing: Collection[str] = ()
    enlarged: Collection[str] = ()

    def __str__(self) -> str:
        parts = [f"{written(self.keys)} for {self.job}"] if self.keys else []
        if self.constraints:
            whose = "its constraints" if self.keys else f"the constraints of {self.job}"
            parts.append(f"{written(self.constraints)} in {whose}")
        if self.sharing:
            parts.append(f"spare_weights = true at {', '.join(self.sharing)}")
        if self.enlarged:
            parts.append(f"a larger disk at {', '.join(self.enlarged)}")
        copy = "copy the model's files beforehand, and " if "weights_at" in self.keys else ""
        return f"{copy}set {', and '.join(parts)}"

    def constrained(self, **constraints: Any) -> JobChange:
        """The change with further constraints."""
        return replace(self, constraints={**self.constraints, **constraints})


class Remedy(NamedTuple):
    """A change with its predicted `effect` and its `drawbacks`. `label` says how far it is expected to help."""

    label: str
    change: JobChange
    effect: str
    drawbacks: tuple[str, ...]

    def __str__(self) -> str:
        drawbacks = f"In return {'; '.join(self.drawbacks)}" if self.drawbacks else "No drawback is predicted"
        return f"{self.label}: {self.change}. {self.effect} {drawbacks}."


class Outlook(NamedTuple):
    """A change, the job's first `plan` after it, and the pause that a loss is then predicted to cause."""

    change: JobChange
    plan: Plan
    pause_s: float
    #: What it costs beyond that which its plan shows.
    drawbacks: tuple[str, ...] = ()


class JobPredictor:
    """Predicts the effect of changes of one `job`. `plans` has each job's first plan in a run, by its name."""

    def __init__(self, scenario: MeshScenario, job: ScenarioJob, plans: Mapping[str, Plan]) -> None:
        self.job = job
        self.plan = plans[job.name]
        self.unchanged = JobChange(job.name)
        self._scenario = scenario
        self._loads = [load for load in scenario.loads if load.job == job.name]
        #: The mesh with the memory that the other jobs leave.
        self._room = beside(scenario.snapshot, [plan for name, plan in plans.items() if name != job.name])
        #: The plan after each change that was tried. A refusal can take seconds.
        self._tried: dict[str, Plan | None] = {}

    def plan_after(self, change: JobChange) -> Plan | None:
        """The job's first plan after a change; None if there is none."""
        if (key := str(change)) not in self._tried:
            self._tried[key] = None
            job = self._changed(change)
            with suppress(TopologyError):
                self._tried[key] = partition(
                    self._room, job.model, job.constraints, strategy=job.strategy, origin=job.owner, typical=job.typical
                )
        return self._tried[key]

    def fate(self, plan: Plan, lost: Collection[str], change: JobChange | None = None) -> Fate:
        """What the loss of sites or devices would do to a plan if every site had the weights."""
        everywhere = {site.name: range(plan.model.layers) for site in self._room.sites}
        snapshot = with_layers(beside(self._room, [plan]), plan.model, everywhere)
        return self._aftermath(snapshot, change or self.unchanged, plan, lost).fates[0]

    def owned_outside(self, sites: Collection[str]) -> JobChange | None:
        """The change of the owner to another site, preferably one with clients; None if there is no other."""
        clients = {load.site for load in self._loads}
        others = [site.name for site in self._room.sites if site.name not in sites]
        return (
            JobChange(self.job.name, keys={"owner": min(others, key=lambda name: name not in clients)})
            if others
            else None
        )

    def avoiding(self, sites: Collection[str], start: JobChange) -> JobChange | None:
        """`start` with these sites excluded, and with a single ring if need be; None if no plan is left."""
        excluded = sorted({*sites, *Constraints.parse(self.job.constraints).exclude_sites})
        changes = [start.constrained(exclude_sites=excluded)]
        if self.plan.replicas:
            changes.append(changes[0].constrained(replicas=1))
        return next((change for change in changes if self.plan_after(change)), None)

    def placements(self, loss: Loss, start: JobChange, limit_s: float) -> Iterator[Outlook]:
        """Yield changes, on top of `start`, that hold the weights elsewhere: a goal, and then means by hand."""
        yield from self._with_goal(loss, start, limit_s)
        rings = 1 + len(self.plan.replicas)
        changes: list[JobChange | None] = [start] if start != self.unchanged else []
        changes.append(start.constrained(standbys=len(self.plan.shards), mirror=True))
        changes += (start.constrained(replicas=rings + more) for more in (1, 2))
        changes.append(self.avoiding(loss.hit_sites, start))
        best_s = math.inf
        for change in filter(None, changes):
            count = change.constraints.get("replicas", 1)
            is_needless = best_s <= limit_s and (count > 1 or start != self.unchanged)
            if is_needless or (count > rings + 1 and not self.plan_after(start.constrained(replicas=count - 1))):
                continue
            if (plan := self.plan_after(change)) is None:
                continue
            if is_clearly_sooner(pause_s := self._pause_s(change, plan, loss), best_s):
                best_s = pause_s
                yield Outlook(change, plan, pause_s)

    def _with_goal(self, loss: Loss, start: JobChange, limit_s: float) -> Iterator[Outlook]:
        """Yield the goal that covers a loss, if the job has none and the planner can meet it."""
        if self.job.constraints.get("survive") or limit_s <= 0:
            return
        regions = losses_of(self._room, REGION, loss.sites)
        levels = [REGION] * ([region.sites for region in regions] == [loss.sites])
        levels += [SITE] * (len(loss.sites) == 1) + [DEVICE] * bool(loss.devices)
        pause = round(limit_s) if limit_s == round(limit_s) else limit_s  # as a user would write it
        for change in (start.constrained(survive=level, max_pause_s=pause) for level in levels):
            if (plan := self.plan_after(change)) is not None and plan.redundancy is not None:
                if not plan.redundancy.spare_bytes:
                    yield Outlook(change, plan, self._pause_s(change, plan, loss))
                else:
                    copies = f"{format_bytes(plan.redundancy.spare_bytes)} of spare copies have to arrive first"
                    yield Outlook(change, plan, self.fate(plan, loss.sites | loss.devices, change).stall_s, (copies,))
                return

    def weights_in_place(self, plan: Plan, loss: Loss, fetchers: Collection[str], at_s: float) -> Iterator[Outlook]:
        """Yield the changes that put weights where `plan` needs them after a loss at the time `at_s`."""
        snapshot, lost = beside(self._room, [plan]), loss.sites | loss.devices
        predicted = self._aftermath(snapshot, self.unchanged, plan, lost)
        (fate,) = predicted.fates
        if (spare := spare_outlook(snapshot, predicted, fate)) is not None and spare.needs:
            change = JobChange(self.job.name, {"spare_weights": True}, sharing=spare.unwilling, enlarged=spare.cramped)
            copying_s = fate.stall_s - spare.stall_s
            copies = (
                f"{format_bytes(fate.fetched_bytes)} travel after the start, in {format_duration(copying_s)} or more"
            )
            yield Outlook(change, self.plan, spare.stall_s + max(0.0, copying_s - at_s), (copies,))
        if (stocked := self.fate(plan, lost)).plan is not None:
            # Without the files at its present sites, the job would begin elsewhere.
            holders = sorted({*fetchers, *(self.job.weights_at or self.plan.sites), *stocked.plan.sites})
            disks = f"the files take disk space at {listed(set(holders) - set(self.job.weights_at))}"
            if holders != sorted(self.job.weights_at):
                change = JobChange(self.job.name, keys={"weights_at": holders})
                yield Outlook(
                    change, self.plan, stocked.stall_s, (disks, "the job may begin at another of these sites")
                )

    def drawbacks(self, change: JobChange, plan: Plan) -> tuple[str, ...]:
        """What the job gives up if a change gives it this plan."""
        found = []
        price, former = (figures.price_per_hour(self._scenario.snapshot, [each]) for each in (plan, self.plan))
        if price > former:
            found.append(f"it costs {price:.2f} an hour instead of {former:.2f}")
        if (more := len(plan.memory_bytes) - len(self.plan.memory_bytes)) > 0:
            found.append(f"it takes {counted(more, 'more device')}")
        if plan.predicted.tokens_per_s < _SLOWER * (rate := self.plan.predicted.tokens_per_s):
            found.append(f"answers run at {plan.predicted.tokens_per_s:.1f} tokens/s instead of {rate:.1f}")
        elif _slowest_rate(plan) < _SLOWER * _slowest_rate(self.plan):
            found.append(f"a replica answers at only {_slowest_rate(plan):.1f} tokens/s")
        if len(plan.replicas) < len(self.plan.replicas):
            found.append(f"it has {counted(1 + len(plan.replicas), 'ring')} instead of {1 + len(self.plan.replicas)}")
        if stranding := self._stranding(change, plan):
            found.append(f"it can no longer fail over if it loses {' or '.join(stranding)}")
        elif excluded := change.constraints.get("exclude_sites") or self._too_dear(change):
            found.append(f"it cannot fall back on {listed(excluded)}")
        if "owner" in change.keys:
            found.append(f"the loss of {change.keys['owner']} becomes the loss of its owner")
        return tuple(found)

    def _too_dear(self, change: JobChange) -> list[str]:
        """The sites of which even the cheapest device exceeds a change's price cap."""
        cap = change.constraints.get("max_price_per_hour", math.inf)
        sites = (site for site in self._room.sites if site.devices)
        return [s.name for s in sites if s.price_per_hour + min(each.price_per_hour for each in s.devices) > cap]

    def _stranding(self, change: JobChange, plan: Plan) -> list[str]:
        """The sites of `plan` whose loss the job survives without the change, but not with it."""
        if not change.constraints.keys() & {"exclude_sites", "max_price_per_hour"}:
            return []
        stranding = (site for site in plan.sites[:_TRIED_LOSSES] if self.fate(plan, [site], change).plan is None)
        return [site for site in stranding if self.fate(self.plan, [site]).plan is not None]

    def _pause_s(self, change: JobChange, plan: Plan, loss: Loss) -> float:
        return self._aftermath(beside(self._room, [plan]), change, plan, loss.sites | loss.devices).fates[0].stall_s

    def _aftermath(self, snapshot: Snapshot, change: JobChange, plan: Plan, lost: Collection[str]) -> Aftermath:
        job = self._changed(change)
        constraints = Constraints.parse(job.constraints)
        placed = PlacedJob(job.name, plan, job.owner, job.strategy, constraints, positions=self._positions)
        return aftermath(snapshot, [placed], lost)

    @property
    def _positions(self) -> int:
        """The tokens in flight at the worst moment."""
        return sum(load.longest_text * max(1, load.streams) for load in self._loads)

    def _changed(self, change: JobChange) -> ScenarioJob:
        return replace(self.job, constraints={**self.job.constraints, **change.constraints}, **change.keys)


def _slowest_rate(plan: Plan) -> float:
    return min([plan.predicted.tokens_per_s, *(1e3 / replica.token_ms for replica in plan.replicas)])
