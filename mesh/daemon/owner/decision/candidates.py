"""A candidate: a plan that a ring could take next, and what `decide` has to know about it."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from enum import IntEnum, auto
from typing import NamedTuple

from mesh.daemon.owner.decision.ranking import Change
from mesh.daemon.serving.pace import Pace
from topology.plan import Plan


class Kind(IntEnum):
    """Why a candidate was proposed. The lowest value goes first."""

    #: Standbys or mirrors replace what is lost, or what is leaving.
    TAKEOVER = auto()
    #: A plan that needs no search: that of a failed attempt, of a former owner, or of the job's first plan.
    GIVEN = auto()
    #: A former plan whose sites are back.
    RETURN = auto()
    #: The planner's plan for a ring that does not serve, and one with less context for while that lacks its weights.
    REPLACEMENT = auto()
    STOPGAP = auto()
    #: Other KV caches or a longer context, on weights that are in place.
    RESIZE = auto()
    #: The same workers, with other standbys or over other paths.
    RENEWAL = auto()
    #: The three moves: off a drained site, to what the specification asks for, and to be faster or cheaper.
    DRAIN = auto()
    SPECIFIED = auto()
    SPEED = auto()

    @property
    def is_remedy(self) -> bool:
        """Whether it is only for a ring that does not serve."""
        return Kind.GIVEN <= self <= Kind.STOPGAP

    @property
    def is_move(self) -> bool:
        """Whether weights travel and new workers load while the ring serves."""
        return self >= Kind.DRAIN

    @property
    def change(self) -> Change:
        """Its rank among the changes of the job's serving rings."""
        return Change.SPEED if self is Kind.SPEED else Change.FORCED_MOVE


class Gain(NamedTuple):
    """What a move for speed is worth: the arguments of `move_rules.pays`."""

    share: float
    pace: Pace | None
    pause_s: float
    stayed_s: float


@dataclass(frozen=True, eq=False)
class Candidate:
    """A plan for one ring. `planned_s` is the time at which the plan was last known to fit the mesh."""

    plan: Plan
    kind: Kind
    planned_s: float
    _: KW_ONLY
    #: For the recovery log: what has happened, and how it was noticed. Empty for a change that users do not see.
    why: str = ""
    how: str = ""
    #: For a ring that does not serve: how long the plan needs until it answers, and whether weights have to travel.
    wait_s: float = 0.0
    lacks_weights: bool = False
    #: Whether it has less context than running requests need, because no more fits.
    is_shortened: bool = False
    #: Whether it meets fewer of the job's constraints than the ring's plan does.
    gives_up: bool = False
    #: None if it needs no gain: it restores a constraint, or the planner has margins of its own for it.
    gain: Gain | None = None
    #: Whether its workers load only while the ring has no request.
    awaits_idle: bool = False
