"""The states of a job, and the one table of the transitions between them.

A job that serves a model usually goes this way:

    planning ──> loading ──> ready <──> recovering
       ^ │        ^  │                      ^
       │ v        │  └──────────────────────┘
     fetching ────┘

- `planning`: the owner inspects the model and looks for a plan. A submitted job starts here.
- `fetching`: files come from the hub. That happens up to twice: the model's configuration and headers before the
  plan, then the weights, each at the sites that the plan has chosen.
- `loading`: the workers of the first epoch load their weights and connect.
- `ready`: a ring serves requests. No other state does.
- `recovering`: an epoch has ended, by a loss or as planned, and no ring is up yet. The job stays here through
  any number of failed deployments, and while it waits for capacity. Requests wait, and resume with their tokens.

A job that a successor takes over starts in `recovering`, and so does one that a restarted peer reads from its disk. The
latter has no workers left, so it goes on like a new job, to `fetching` or `planning`. A training has no plan, but uses
the same states.

A job can end in any state:

- `failed`: by an error, or because a job of higher priority has evicted it.
- `cancelled`: by a user, by its keep-alive, or because another site owns it now.
- `finished`: it has done its work, which only a training does. That is also true of a training that failed or was
  cancelled on one side of a partition and finished on the other, so `finished` may follow the other two.

Nothing else follows an end. Only the job's owner changes its state, in `Lifecycle.transition`, which checks the table.
The values are what the wire, gossip and the public API carry, as plain strings.
"""

from __future__ import annotations

from collections.abc import Mapping, Sized
from enum import StrEnum
from typing import Final


class JobState(StrEnum):
    """The lifecycle state of a job, such as loading or ready. Each member compares equal to its string value."""

    PLANNING = "planning"
    FETCHING = "fetching"
    LOADING = "loading"
    READY = "ready"
    RECOVERING = "recovering"
    FINISHED = "finished"
    FAILED = "failed"
    CANCELLED = "cancelled"


ENDED: Final = frozenset({JobState.FINISHED, JobState.FAILED, JobState.CANCELLED})

#: The states that may follow each state. Staying in a state is no transition.
TRANSITIONS: Final[Mapping[JobState, frozenset[JobState]]] = {
    JobState.PLANNING: ENDED | {JobState.FETCHING, JobState.LOADING},
    JobState.FETCHING: ENDED | {JobState.PLANNING, JobState.LOADING},
    JobState.LOADING: ENDED | {JobState.READY, JobState.RECOVERING},
    JobState.READY: ENDED | {JobState.RECOVERING},
    JobState.RECOVERING: ENDED | {JobState.READY, JobState.PLANNING, JobState.FETCHING},
    JobState.FAILED: frozenset({JobState.FINISHED}),
    JobState.CANCELLED: frozenset({JobState.FINISHED}),
    JobState.FINISHED: frozenset(),
}

#: A job's condition is its state as people are told it. That of a job in `recovering` may be one of these, or
#: `loading` if nothing was lost. A job is waiting while it lacks memory or sites, and moving to a better plan.
WAITING: Final = "waiting"
MOVING: Final = "moving"
#: A job is asleep while its sites are, or it is unloaded, and nobody asks it. Clients are told the state `ready`.
ASLEEP: Final = "asleep"
#: A job is degraded while it is ready, and lacks a ring, a standby or its goal.
DEGRADED: Final = "degraded"
#: What a job can lack, as the causes of problems.
JOB_CAUSES: Final = ("ring", "standby", "goal", "owner")
#: What a protected job waits for while it is unloaded.
RELOAD: Final = "a request, which loads it again"

#: The `workload` of a job that trains.
TRAINING: Final = "training"


def shown_condition(doing: str, shortfalls: Sized) -> str:
    """The condition of a job that is `doing` this, which is its state or a word for it, and has these `shortfalls`."""
    return DEGRADED if doing == JobState.READY and len(shortfalls) else doing


class TransitionError(RuntimeError):
    """A state change that `TRANSITIONS` forbids. This is a bug, and fails the job with an internal error."""


def next_state(current: JobState, wanted: JobState) -> JobState:
    """Return the state that a job enters when asked to go from `current` to `wanted`.

    Raises TransitionError for a forbidden change. A job that has ended keeps its state without an error: another task
    ends it, and its coordinator may run on until its next trio checkpoint.
    """
    if wanted == current or wanted in TRANSITIONS[current]:
        return wanted
    if current in ENDED:
        return current
    raise TransitionError(f"a job cannot go from {current} to {wanted}")
