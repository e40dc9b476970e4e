"""The result of `topology.recovery.idle_mirrors`, apart from it because a daemon does not import the search."""

from __future__ import annotations

from dataclasses import dataclass, replace

from topology.plan import Plan, Stage, Standby


@dataclass(frozen=True, slots=True)
class MirrorOffer:
    """A mirror on an idle device. It pays from `positions` cached tokens on; `why` is its line of a plan's reasons."""

    standby: Standby
    positions: int
    why: str


@dataclass(frozen=True, slots=True)
class PlacedMirror:
    """An offer that a job has taken, and the stage that it copies."""

    offer: MirrorOffer
    stage: Stage

    def standby_in(self, plan: Plan) -> Standby | None:
        """The mirror as a standby of `plan`; None if that plan lacks its stage, or computes at its site."""
        if self.stage not in plan.stages or self.offer.standby.site in plan.sites:
            return None
        return replace(self.offer.standby, stage=plan.stages.index(self.stage))
