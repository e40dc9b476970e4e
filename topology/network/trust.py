"""Which sites may run which stage, if a user restricts prompts to some of them.

The first stage sees token ids, and the last one samples them. What the stages between see can be turned back into the
prompt, more easily after fewer layers. So the first layers can be restricted to trusted sites too.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from topology.constraints import Constraints
from topology.network.eligible import allowed_sites
from topology.snapshot import Snapshot


def prompt_sites(snapshot: Snapshot, asked: Constraints) -> frozenset[str]:
    """The sites that may see a job's prompts and answers, beside the one where it was submitted."""
    if asked.private:
        return frozenset()
    allowed = allowed_sites(snapshot, asked)
    return allowed.intersection(asked.trusted_sites or allowed)


@dataclass(frozen=True, slots=True)
class Trust:
    """The sites that may run the stages that can see or reconstruct prompts."""

    #: The sites that may run the first and the last stage. None: any site.
    ends: frozenset[str] | None = None
    #: The sites that may run a stage containing one of the first `layers` layers.
    early: frozenset[str] = frozenset()
    layers: int = 0

    @classmethod
    def of(cls, asked: Constraints, origin: str | None) -> Trust:
        """Derive which sites may see prompts from the constraints `private`, `trusted_sites` and `trusted_layers`.

        `origin` is the site where the job was submitted.
        """
        home = frozenset([origin] if asked.private and origin is not None else [])
        if not asked.pinned:
            return cls()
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
