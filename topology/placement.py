"""Which sites may hold a job's weights, see its hidden states, and see its text. Pure.

Terms:

- A *stage* runs consecutive layers. *Hidden states* are the tensors that it sends to the next stage.
- *Text* is prompts and answers, also as token ids.
- The *origin* is the site where the job was submitted. The *owner* is the site that manages the job, at first the
  origin. A *successor* takes over if the owner is lost.
- A site is *excluded* if the constraint `sites` or `regions` is set and omits it, if `exclude_sites` or
  `exclude_regions` names it, or if the job has `trusted_only` and the site lacks the cluster's *trust mark*.
- The constraint `trusted_sites` is the job's own list, which has nothing to do with trust marks.

Rules:

1. Weights. Every site that is not excluded may hold the weights. An excluded site gets no stage, replica, standby,
   mirror, spare copy, `mesh verify` or training, even if `trusted_sites` lists it. A drained site gets nothing new. If
   a site becomes excluded, the job leaves it at once, as if it were lost.
2. Weights that their site withholds never travel, so their job runs only where they are.
3. Hidden states. A site that may hold the weights may see hidden states. But these can be turned back into the prompt,
   more easily after fewer layers. So the first `trusted_layers` layers run only at the `trusted_sites` and, with
   `private`, at the origin. If a job has either constraint, and its model passes token ids from stage to stage, all its
   layers run only there.
4. Text. With `private`, only the origin may see text, even beside `trusted_sites`. With `trusted_sites` alone, only
   those sites may. With neither, every site that may hold the weights may. The first stage reads tokens and the last
   one samples them, so both need such a site, and so do their standbys, prefillers and draft models. The same goes for
   successors, the peers that a client fails over to, and a site that trains the whole model. Successors and those peers
   get text only while they compute for the job. The owner and the peer that a user chooses to ask see text in any case,
   but an owner that becomes excluded hands the job to a successor.
5. The prefix cache reveals prompts, so only sites that may see text write it to disk, or are asked for its entries.
6. A draft head sends token ids through every stage. So with `private` or `trusted_sites` it runs only on a ring of one
   or two stages, which see text anyway. A draft model sees text too, so a job with either constraint or with
   `trusted_only` chooses only one that its owner has.
7. A training whose data lies at named sites takes those as its `trusted_sites`, because they have the text already. Its
   own `trusted_sites` take precedence. Its pipeline runs only at those sites and at the ones that `sites` or
   `trusted_sites` name, because hidden states give the texts away. Its successors get neither data nor program.
8. A task runs only at its `sites`. If some of its data must not leave a site, it runs only there.

No rule is ever dropped to keep a job alive.

Example: a mesh has the sites home, lab, cloud and far. You submit a job at home with `private`, `trusted_sites=lab`,
`trusted_layers=8` and `exclude_sites=far`. Far gets nothing (rule 1). The first and the last stage run at home
(rule 4). Lab may run any stage between them, and cloud only one that begins after the first eight layers (rule 3).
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
        return Placement(weights=weights, states=weights, text=weights)
    states = weights & trust.early if states_have_tokens else weights
    return Placement(weights=weights, states=states, text=weights & trust.ends)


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
    """Those of a job's `sites` that are excluded by now, each with a reason such as "no longer trusted".

    `trusts(site)` gives the present marks. A site that the snapshot lacks has no known region, which excludes nothing.
    """
    regions = {site.name: site.region for site in snapshot.sites}
    leaving = {}
    for name in sorted(sites):
        checkable = asked if name in regions else replace(asked, regions=(), exclude_regions=())
        site = Site(name, region=regions.get(name, ""), devices=(), trusted=trusts(name))
        if excluded := exclusion(site, checkable):
            is_mark = excluded.constraint == "trusted_only"
            leaving[name] = "no longer trusted" if is_mark else f"no longer allowed by {excluded.constraint}"
    return leaving


def is_confined(asked: Constraints) -> bool:
    """Whether these constraints can keep anything from any site."""
    places = asked.sites, asked.exclude_sites, asked.regions, asked.exclude_regions
    return asked.pinned or needs_marks(asked) or any(places)


def is_protective(asked: Constraints) -> bool:
    """Whether these constraints keep anything from any site, or from its disk."""
    return is_confined(asked) or not asked.disk_cache


def needs_marks(asked: Constraints) -> bool:
    """Whether the job's owner has to know the cluster's trust marks."""
    return asked.trusted_only


def may_change_owner(asked: Constraints) -> bool:
    """Whether any site but the origin could see the job's text, and so succeed it."""
    return not asked.private


def withheld_sites(snapshot: Snapshot, model: str, known: Iterable[str]) -> frozenset[str]:
    """Where a withheld model can run: at the sites that are `known` to have it, and those that announce its layers."""
    held = ((site.name, layers) for site in snapshot.sites for device in site.devices for layers in device.held)
    return frozenset(known).union(site for site, layers in held if layers.model == model)


def disk_sites(sites: Iterable[str], asked: Constraints, origin: str) -> frozenset[str]:
    """Those `sites` of a ring that may keep its prefix cache on disk."""
    trust = StageTrust.of(asked, origin)
    return frozenset(site for site in sites if asked.disk_cache and trust.may_end([site]))


def may_run_head(stages: int, asked: Constraints) -> bool:
    """Whether a ring of so many stages may run a draft head."""
    return stages <= 2 or not asked.pinned


def may_fetch_draft(holders: Collection[str], asked: Constraints, owner: str) -> bool:
    """Whether the job may choose a draft model that these sites hold (rule 6). Without holders it is at the hub."""
    return owner in holders or not (asked.pinned or asked.trusted_only)


def with_data_at(sites: Iterable[str], asked: Constraints) -> Constraints:
    """The constraints of a training whose data lies at these sites (rule 7). `sites` may be empty."""
    return asked if asked.trusted_sites else replace(asked, trusted_sites=tuple(sorted(sites)))


def pipeline_sites(sites: Iterable[str], asked: Constraints) -> frozenset[str]:
    """The sites that may get a stage of a training whose data lies at `sites`, unless they are excluded (rule 7)."""
    return frozenset(sites).union(asked.sites, asked.trusted_sites)


def may_run_task(site: str, sites: Collection[str], immovable_at: Iterable[str]) -> bool:
    """Whether a site may run a task that allows these `sites` (empty: all), and has data that must stay where it is."""
    return (not sites or site in sites) and all(data_site == site for data_site in immovable_at)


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
        return cls(ends=home if asked.private else trusted, early=trusted, layers=asked.trusted_layers or 0)

    def may_end(self, sites: Iterable[str]) -> bool:
        """Whether devices of these sites may run the first or the last stage."""
        return self.ends is None or self.ends.issuperset(sites)

    def may_hold(self, sites: Iterable[str], start: int, *, end: bool) -> bool:
        """Whether these sites are trusted enough to run a stage that starts at layer `start`.

        `end` is true for the first and the last stage.
        """
        stage_sites = frozenset(sites)
        return (start >= self.layers or stage_sites <= self.early) and (not end or self.may_end(stage_sites))

    def leading(self, stages: Sequence[Iterable[str]]) -> int:
        """How many stages, counted from the first, are entirely at sites that may run the first layers."""
        return next((i for i, sites in enumerate(stages) if not self.early.issuperset(sites)), len(stages))
