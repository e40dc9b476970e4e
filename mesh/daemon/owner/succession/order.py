"""Which sites succeed a job's owner, and in which order. Pure."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Any, Final

from topology import Constraints, Plan
from topology.constraints import DEFAULT_CODE, LOSSLESS, PYTORCH
from topology.network.eligible import allowed_sites
from topology.snapshot import Snapshot

#: How many sites keep the record of a job beside its owner: two of three may be lost at once.
SUCCESSORS: Final = 2


def first(job: str, sites: Iterable[str], count: int = SUCCESSORS) -> tuple[str, ...]:
    """The `count` sites of highest random weight for this job (rendezvous hashing, Thaler and Ravishankar, 1998).

    A site that comes or goes changes the answer only where it is one of them.
    """
    return tuple(heapq.nlargest(count, sites, key=lambda site: blake2b(f"{job}/{site}".encode()).digest()))


def needs_protocol_2(submitted: Mapping[str, Any], plan: Plan | None) -> bool:
    """Whether a site that speaks only protocol version 1 would refuse the job's constraints, or drop part of
    its plan.
    """
    if submitted.keys() & {"kv_cache", "host_experts", "images", "auto_mirror"}:
        return True
    if plan is None:
        return False
    model = plan.model
    # Even if this plan uses no such format, that site would choose it for its own workers when it plans again.
    if any(form.new for form in model.formats) and submitted.get("backend") != PYTORCH:
        return True
    shards = [*plan.shards, *(shard for ring in plan.replicas for stage in ring.stages for shard in stage.shards)]
    shards += (each.whole for each in plan.standbys if each.whole)
    # llama.cpp keeps a quantised checkpoint packed in the checkpoint's own format.
    packed = {(form.backend, form.name) for form in model.formats if form.own and model.packing is not None}
    uses = (shard.host_experts or (shard.backend, shard.format) in packed for shard in shards)
    return model.needs_protocol_2 or model.packed or bool(model.kv_cache) or any(uses)


def successors(
    job: str, owner: str, submitted: Mapping[str, Any], snapshot: Snapshot, plan: Plan | None = None
) -> tuple[str, ...]:
    """Choose a job's successors (backup owners), in takeover order.

    Successors see prompts and answers. So a `private` job has none, and with `trusted_sites` they are among those.
    Sites of earlier releases are left out if they could not continue the job.
    """
    constraints = Constraints.parse(submitted)
    if constraints.private:
        return ()
    may = allowed_sites(snapshot, constraints) - {owner}
    if constraints.trusted_sites:
        may &= frozenset(constraints.trusted_sites)
    if needs_protocol_2(submitted, plan):
        may -= {site.name for site in snapshot.sites if site.widens}  # set for the sites of protocol 1
    is_new = "disk_cache" in submitted or {LOSSLESS, DEFAULT_CODE} & set(constraints.codes)
    if is_new or (plan is not None and plan.has_ggml_shards):  # both are unknown to 0.2
        may &= {site.name for site in snapshot.sites if site.ggml_shards}
    return first(job, may)
