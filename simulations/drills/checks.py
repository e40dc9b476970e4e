"""What the file of a named drill may expect of its job, by the names in its `checks`. No I/O.

Each check takes the job's status before and after the drill, and the harmed sites. It returns what is wrong, or "".
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import Final

from mesh.protocol.values import JobStatus


def _left(first: JobStatus, last: JobStatus, harmed: AbstractSet[str]) -> str:
    still = harmed & set(last.plan.sites if last.plan else ())
    return f"it still uses {', '.join(sorted(still))}" if still else ""


def _stayed(first: JobStatus, last: JobStatus, harmed: AbstractSet[str]) -> str:
    times = last.epoch - first.epoch
    return f"it was deployed {times} times more, though nothing was lost" if times else ""


def _mirrored(first: JobStatus, last: JobStatus, harmed: AbstractSet[str]) -> str:
    """With a mirror, fewer positions are computed again than one stage's share."""
    if not last.recoveries or first.plan is None:
        return "the job tells of no recovery"
    replayed, cached = last.recoveries[0]["replayed"], last.recoveries[0]["cached"]
    followed = replayed < (replayed + cached) / len(first.plan.stages)
    return "" if followed else f"{replayed} positions were computed again, as if no standby had followed"


#: Each check with its words in a report.
CHECKS: Final = {
    "left": ("the job has left the harmed sites", _left),
    "stayed": ("the job has stayed as it was", _stayed),
    "mirrored": ("a mirror has taken over", _mirrored),
}
