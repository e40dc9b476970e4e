"""Rejects constraints that do not apply to training, which would otherwise be silently ignored."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import trio

from mesh.daemon.jobs.peers import ClusterView
from mesh.errors import RequestError
from topology import ConstraintError, Constraints
from topology.network.eligible import WARNING, check_names, unmatched, with_members
from topology.placement import to_leave
from topology.snapshot import Snapshot

#: The constraints that apply to a training. All others are about serving.
KEPT: Final = (
    *("sites", "exclude_sites", "regions", "exclude_regions", "max_sites", "vendors", "trusted_only", "needs"),
    *("priority", "recovery_timeout"),
)
#: Those that also apply to a LoRA fine-tuning that may run through a pipeline.
OF_PIPELINE: Final = ("trusted_sites", "stages", "codes")
#: How long an unknown name is waited for: its site may have joined a moment ago.
UNKNOWN_S: Final = 3.0


async def check(constraints: Constraints, view: ClusterView, *, pipeline: bool = False) -> list[str]:
    """Validate a training job's constraints, and return a warning for each one that excludes nothing.

    Raises RequestError for a constraint that applies only to serving, and for a site, region or vendor that the mesh
    does not have. `pipeline` is whether the training may run through one.
    """
    if constraints.private:
        raise RequestError("the constraint private is for serving: a training protects its data with the option noise")
    for name in replace(constraints, auto_mirror=True).to_dict():  # mirror=false is what a training does anyway
        if name in OF_PIPELINE and not pipeline:
            raise RequestError(f"the constraint {name} is for serving, or for a pipeline that trains with lora")
        if name not in (*KEPT, *OF_PIPELINE):
            raise RequestError(f"the constraint {name} is for serving: a training takes {', '.join(KEPT)}")
    if _unknown(constraints, view):
        await trio.sleep(UNKNOWN_S)
        if why := _unknown(constraints, view):
            raise RequestError(why)
    warnings = unmatched(*with_members(_with_sleepers(view), constraints, view.labels()))
    return [line.removeprefix(WARNING) for line in warnings]


def leaving(view: ClusterView, constraints: Constraints) -> dict[str, str]:
    """The sites that a running training may not stay at, each with the reason."""
    snapshot = view.recent()
    drained = {site.name: "drained" for site in snapshot.sites if site.drained}
    excluded = to_leave((site.name for site in snapshot.sites), snapshot, constraints, view.trusts)
    return {site: f"it is {what}" for site, what in (drained | excluded).items()}


def _with_sleepers(view: ClusterView) -> Snapshot:
    return view.sleepers.added(view.snapshot(), [each.name for each in view.sleepers.known()])


def _unknown(constraints: Constraints, view: ClusterView) -> str:
    try:
        check_names(*with_members(_with_sleepers(view), constraints, view.labels()))
    except ConstraintError as error:
        return str(error)
    return ""
