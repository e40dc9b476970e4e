"""Which sites may hold a job's weights, see its hidden states, and see its text. Pure.

1. Weights. A site may hold them unless `sites`, `regions`, their exclusions or `trusted_only` exclude it. That goes
   for stages, replicas, standbys, mirrors, spare copies, `mesh verify` and trainings. A drained site gets nothing new.
   A job leaves a site that becomes excluded as it leaves a lost site.
2. Withheld weights do not travel, so their job runs where they are.
3. Hidden states. A site that may hold the weights may see them. They can be turned back into the prompt, more easily
   after fewer layers. So the first `trusted_layers` stay at the `trusted_sites` and, with `private`, at the origin: the
   site where the job was submitted. So do all layers of a model whose stages pass token ids on.
4. Text. With `private` only the origin may see it, with `trusted_sites` only those, and otherwise every site that may
   hold the weights. The first and the last stage see it, with their standbys and draft models. So do successors, the
   peers that a client fails over to, and a site that trains the whole model. The owner and the peer that a user
   chooses to ask see it in any case, but an owner that becomes excluded hands the job to a successor.
5. The prefix cache counts as text: only those sites write it to disk, or are asked for entries.
6. A draft head sends token ids around the ring, so it needs a ring without stages that rule 4 may bar. A job that
   trusts only some sites takes a draft model only from its owner.
7. A training with data at named sites trusts those with its text, unless it has `trusted_sites`.
8. A task runs only at its `sites`, and only where its immovable data is.

No rule is dropped to keep a job alive.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from topology.constraints import Constraints
from topology.snapshot import Site, Snapshot


class Placement(NamedTuple):
    """The sites that may get each part of a job. Each set is within the set before it."""

    weights: frozenset[str]
    states: frozenset[str]
    text: frozenset[str]


class Exclusion(NamedTuple):
    """The constraint that keeps a job from a site, and the reason for the user."""

    constraint: str
    why: str


def placement(
    snapshot: Snapshot, asked: Constraints, origin: str | None = None, *, states_have_tokens: bool = False
) -> Placement:
    """Which sites of the snapshot may get what. Without an `origin`, no site may see a `private` job's text."""
    trust = StageTrust.of(asked, origin)
    weights = frozenset(site.name for site in snapshot.sites if not site.drained and not exclusion(site, asked))
    if trust.ends is None:
        return Placement(weights, weights, weights)
    return Placement(weights, weights & trust.early if states_have_tokens else weights, weights & trust.ends)


def exclusion(site: Site, asked: Constraints) -> Exclusion | None:
    """The first constraint that keeps all of a job from the site, if any."""
    if asked.sites and site.name not in asked.sites:
        return Exclusion("sites", "it is not among them")
    if site.name in asked.exclude_sites:
        return Exclusion("exclude_sites", "it is among them")
    if asked.regions and not in_regions(site.region, asked.regions):
        return Exclusion("regions", f"its region is {site.region or 'not known'}")
    if in_regions(site.region, asked.exclude_regions):
        return Exclusion("exclude_regions", f"its region is {site.region}")
    if asked.trusted_only and not site.trusted:
        return Exclusion("trusted_only", "it is not trusted")
    return None


def in_regions(region: str, patterns: Iterable[str]) -> bool:
    """Whether a region matches any of the names or glob patterns, ignoring case."""
    return any(fnmatch.fnmatchcase(region.casefold(), pattern.casefold()) for pattern in patterns)


def to_leave(
    sites: Iterable[str], snapshot: Snapshot, asked: Constraints, trusts: Callable[[str], bool]
) -> dict[str, str]:
    """Those of a job's `sites` that are excluded by now, each with what it is: "no longer trusted".

    `trusts(site)` gives the present marks. A site that the snapshot lacks has no known region, which excludes nothing.
    """
    regions, leaving = {site.name: site.region for site in snapshot.sites}, {}
    for name in sorted(sites):
        known = asked if name in regions else replace(asked, regions=(), exclude_regions=())
        if excluded := exclusion(Site(name, regions.get(name, ""), (), trusted=trusts(name)), known):
            is_mark = excluded.constraint == "trusted_only"
            leaving[name] = "no longer trusted" if is_mark else f"no longer allowed by {excluded.constraint}"
    return leaving


def is_confined(asked: Constraints) -> bool:
    """Whether these constraints can keep anything from any site."""
    places = asked.sites, asked.exclude_sites, asked.regions, asked.exclude_regions
    return asked.pinned or needs_marks(asked) or any(places)


def needs_marks(asked: Constraints) -> bool:
    """Whether the job's owner has to know the cluster's trust marks."""
    return asked.trusted_only


def may_change_owner(asked: Constraints) -> bool:
    """Whether any site but the origin could see the job's text, and so succeed it."""
    return not asked.private


def withheld_sites(snapshot: Snapshot, model: str, known: Iterable[str]) -> frozenset[str]:
    """Where a withheld model can run: at the sites that are `known` to have it, and those that announce its layers."""
    held = ((site.name, each) for site in snapshot.sites for device in site.devices for each in device.held)
    return frozenset(known).union(site for site, each in held if each.model == model)


def disk_sites(sites: Iterable[str], asked: Constraints, origin: str) -> frozenset[str]:
    """Those `sites` of a ring that may keep its prefix cache on disk."""
    trust = StageTrust.of(asked, origin)
    return frozenset(site for site in sites if asked.disk_cache and trust.may_end([site]))


def may_run_head(stages: int, asked: Constraints) -> bool:
    """Whether a ring of so many stages may run a draft head."""
    return stages <= 2 or not asked.pinned


def may_fetch_draft(holders: Collection[str], asked: Constraints, owner: str) -> bool:
    """Whether a draft model that these sites hold, or else the hub, may be chosen for the job."""
    return owner in holders or not (asked.pinned or asked.trusted_only)


def with_data_at(sites: Iterable[str], asked: Constraints) -> Constraints:
    """The constraints of a training whose data names these sites, or none."""
    return asked if asked.trusted_sites else replace(asked, trusted_sites=tuple(sorted(sites)))


def may_run_task(site: str, sites: Collection[str], immovable_at: Iterable[str]) -> bool:
    """Whether a site may run a task that allows these `sites` (empty: all), and has data that must stay where it is."""
    return (not sites or site in sites) and all(each == site for each in immovable_at)


@dataclass(frozen=True, slots=True)
class StageTrust:
    """Rules 3 and 4 for single stages, among sites that may hold the weights."""

    #: The sites that may run the first and the last stage. None: any site.
    ends: frozenset[str] | None = None
    #: The sites that may run a stage containing one of the first `layers` layers.
    early: frozenset[str] = frozenset()
    layers: int = 0

    @classmethod
    def of(cls, asked: Constraints, origin: str | None) -> StageTrust:
        """Read the constraints `private`, `trusted_sites` and `trusted_layers`."""
        if not asked.pinned:
            return cls()
        home = frozenset([origin] if asked.private and origin is not None else [])
        trusted = home | frozenset(asked.trusted_sites)
        return cls(home if asked.private else trusted, trusted, asked.trusted_layers or 0)

    def may_end(self, sites: Iterable[str]) -> bool:
        """Whether devices of these sites may run the first or the last stage."""
        return self.ends is None or self.ends.issuperset(sites)

    def may_hold(self, sites: Iterable[str], start: int, *, end: bool) -> bool:
        """Whether these sites are trusted enough to run a stage that starts at layer `start`.

        `end` is true for the first and the last stage.
        """
        found = frozenset(sites)
        return (start >= self.layers or found <= self.early) and (not end or self.may_end(found))

    def leading(self, stages: Sequence[Iterable[str]]) -> int:
        """How many stages, counted from the first, are entirely at sites that may run the first layers."""
        return next((i for i, sites in enumerate(stages) if not self.early.issuperset(sites)), len(stages))
