"""Which changes of a stage's layers keep its KV caches. The owner plans by these rules, and the worker follows them."""

from __future__ import annotations

from dataclasses import replace

from mesh.protocol.assignment import Assignment


def extends(before: Assignment, after: Assignment) -> bool:
    """Whether a stage still has its old last layer after the change, so that the remaining layers keep their KV caches.

    The stage has stored the hidden states of earlier positions only for that layer's output.
    """
    return after.start < before.end <= after.end and _may_change(before, after)


def shortens(before: Assignment, after: Assignment) -> bool:
    """Whether a stage gives up its last layers and keeps others.

    The next stage needs the remaining layers' output for earlier positions, so those layers must recompute everything.
    """
    return before.start < after.end < before.end and _may_change(before, after)


def _may_change(before: Assignment, after: Assignment) -> bool:
    """Whether a stage's layer range can change in place: on one device, and if each cut that stays keeps its code."""
    had, then = ({a.start: a.link.code_in, a.end: a.link.code} for a in (before, after))
    if any(had.get(cut, code) != code for cut, code in then.items()):
        return False
    is_alone = after.size == 1 and not after.members
    return is_alone and before.computes_like(after.changed(code=before.link.code, code_in=before.link.code_in))


def lacking(before: Assignment, after: Assignment) -> list[Assignment]:
    """Return assignments for the layers that a worker must load to change from `before` to `after`.

    The new layers in front of its current range, and those behind it, each form a stage of their own. A former cut
    keeps its encoding inside the worker, so the layers behind it get the same numbers as before.
    """
    stages, found = after.stages + 1, []
    after = replace(after, host_experts=0)  # the layers that stay keep as many in host memory as are granted
    if after.start < before.start:
        found.append(after.changed(end=before.start, stages=stages, vocabulary=(0, 0), code=before.link.code_in))
    if before.end < after.end:
        found.append(after.changed(start=before.end, stage=after.stage + 1, stages=stages, code_in=before.link.code))
    return found
