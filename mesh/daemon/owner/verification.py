"""`mesh verify`: has other sites recompute a sample of each stage of a running job.

    a short request of its own -> each stage's rows -> another site computes the stage from the same input -> compare

The request goes through the ring like any other. The other site loads a few layers at a time into memory that no job
holds, so the job goes on undisturbed. No user's text is involved.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterator
from typing import Any, Final

from mesh.common.codec import Malformed, encode
from mesh.daemon.jobs.peers import ClusterView, load_shard, unheard
from mesh.daemon.owner.deployment.deploy import pack
from mesh.daemon.owner.requests.ring_traffic import RingTraffic
from mesh.daemon.owner.ring_state import RingState, wire_epoch
from mesh.errors import MeshError, PeerBusy, RequestError, WorkerError
from mesh.protocol.assignment import Assignment, assignments
from mesh.protocol.samples import DECODED_ROWS, RECOMPUTE, SAMPLE_ROWS, StageSample, verdict_in
from mesh.weights.locate import shown
from mesh.wire.v1 import peer_pb2
from topology import Constraints, Plan
from topology.model import GGML
from topology.placement import StageTrust, placement

logger = logging.getLogger(__name__)

#: The memory that the other site gives to the layers, unless one layer needs more.
_MEMORY_BYTES: Final = 1 << 30
#: How many sites are asked about one stage at most.
_MAX_VERIFIERS: Final = 3


async def verify(
    ring: RingState, serving: RingTraffic, view: ClusterView, user: str, constraints: Constraints
) -> list[dict[str, Any]]:
    """Verify each stage of one ring, and return a document for each: see `mesh.client.blocking.Job.verify`.

    `constraints` are the whole job's: those of a replica may pin it to its own site.

    Raises RequestError unless the ring is ready, and PeerBusy if it changes meanwhile.
    """
    if ring.is_asleep:
        raise RequestError(f"job {ring.id} is asleep: wake it with `mesh run {ring.id}`, and then verify it")
    if (plan := ring.plan) is None or not ring.is_ready:
        raise RequestError(f"job {ring.id} is {ring.state}: verify it when it is ready")
    samples = await _samples(ring, plan, serving, view, user)
    return [
        await _report(ring, plan, index, sample, view, constraints=constraints) for index, sample in enumerate(samples)
    ]


async def _samples(
    ring: RingState, plan: Plan, serving: RingTraffic, view: ClusterView, user: str
) -> list[StageSample]:
    """Run a request through the ring, and collect each stage's rows."""
    epoch, wired = ring.epoch, wire_epoch(ring)
    request = await serving.sample(user)
    decoded = DECODED_ROWS if request.is_generation else 0
    tokens, rows = [*request.prompt, *request.tokens[:decoded]], [b""]
    if ring.epoch != epoch:
        raise PeerBusy(f"job {ring.id} has changed its ring meanwhile: try again")
    if decoded and len(request.tokens) <= decoded:
        raise RequestError(f"job {ring.id} has too short a context for a sample of {SAMPLE_ROWS + 1} tokens")
    for stage in plan.stages:
        asked = peer_pb2.SampleRequest(
            job=ring.id, epoch=wired, device=stage.rank0.device, request=request.name, end=len(tokens)
        )
        rows.append(await view.peer(stage.rank0.site).sample(asked))
    return [StageSample(tokens, len(request.prompt), *rows[index : index + 2]) for index in range(len(plan.stages))]


async def _report(
    ring: RingState, plan: Plan, index: int, sample: StageSample, view: ClusterView, *, constraints: Constraints
) -> dict[str, Any]:
    """Have one stage recomputed. A difference gets a second opinion, because the other site may be the faulty one."""
    stage, part = plan.stages[index], _unsharded(ring, plan, index)
    opinions: list[dict[str, Any]] = []
    failures: list[str] = []
    for site, device in list(_verifiers(ring, plan, index, part, view, constraints=constraints))[:_MAX_VERIFIERS]:
        try:
            opinion = await _recomputed(view, site, device, part, sample, job=ring.id)
            opinions.append({"by": f"{site}/{device}", **opinion})
        except MeshError as error:
            failures.append(f"{site}: {error}")
        if len(opinions) == 2 or (opinions and not opinions[-1]["differs"]):
            break
    workers = [shard.key for shard in stage.shards]
    report = {"ring": ring.id, "stage": index, "layers": [part.start, part.end], "workers": workers}
    if not opinions:
        why = "; ".join(failures) or "no other site that the job may use has its backend and the free memory"
        return {**report, "verdict": "unverified", "why": why, "opinions": []}
    differs = opinions[-1]["differs"]
    if differs:
        logger.warning("job %s: stage %d on %s differs from %s", ring.id, index, ", ".join(workers), opinions[-1]["by"])
    return {**report, "verdict": "differs" if differs else "agrees", "why": "", "opinions": opinions}


def _unsharded(ring: RingState, plan: Plan, index: int) -> Assignment:
    """The assignment of a whole stage for one device, under a job id of its own, with the memory for a few layers."""
    stage, name = plan.stages[index], f"verify-{secrets.token_hex(6)}"
    parts = assignments(plan, job=name, epoch=ring.epoch, model=shown(ring.model), content=ring.content)
    shards = [parts[shard.key] for shard in stage.workers]
    total_bytes = sum(each.memory_bytes - each.spare_bytes + each.host_bytes for each in stage.shards)
    if index == 0 and stage.rank0.kind != "cpu" and (form := plan.model.format(stage.rank0.held)) is not None:
        total_bytes += form.host_table_bytes  # a CPU may recompute the stage
    spans: dict[str, Any] = {
        span: (0, max(getattr(each.shard, span)[1] for each in shards))
        for span in ("kv_heads", "columns", "vocabulary")
    }
    return shards[0].changed(
        **spans,
        size=1,
        heads=None,
        totals=(),
        memory_bytes=min(total_bytes, max(_MEMORY_BYTES, 2 * total_bytes // (stage.end - stage.start))),
        spare_bytes=0,
        members=(),
        member_bytes=0,
        member_spare_bytes=0,
        host_experts=0,
        host_bytes=0,
        images=shards[0].images and shards[0].backend != GGML,  # only PyTorch's rows are wider with them
        head=False,
        head_model="",
        head_content="",
        adapters=(),
    )


def _verifiers(
    ring: RingState, plan: Plan, index: int, part: Assignment, view: ClusterView, *, constraints: Constraints
) -> Iterator[tuple[str, str]]:
    """Yield a device of each site that may recompute a stage, the owner and trusted sites first, and CPUs first.

    The weights go only to sites that the job's constraints allow.
    """
    snapshot = view.snapshot()
    allowed = placement(snapshot, constraints, ring.owner)
    others = allowed.weights - {shard.site for shard in plan.stages[index].shards}
    trusted = StageTrust.of(constraints, ring.owner).early
    sites = [site for site in snapshot.sites if site.name in others]
    for site in sorted(sites, key=lambda each: (each.name != ring.owner, each.name not in trusted)):
        able = [
            device
            for device in site.devices
            if device.free_bytes >= part.memory_bytes and not (device.exclusive or device.whole_models)
            if (any(held.startswith(GGML) for held in device.decoding) if part.backend == GGML else device.flops)
        ]
        if able:
            yield site.name, min(able, key=lambda each: (each.kind != "cpu", -each.free_bytes)).name


async def _recomputed(
    view: ClusterView, site: str, device: str, part: Assignment, sample: StageSample, *, job: str
) -> dict[str, Any]:
    """Have a site recompute a sample: `{"differs", "distance", "tolerance"}`. Raises MeshError."""
    epoch = peer_pb2.Epoch(counter=part.epoch[0], owner=part.epoch[1])  # its id is this site's own
    request = peer_pb2.PrepareRequest(
        job=part.job,
        epoch=epoch,
        device=device,
        assignment=pack(part),
        workload=RECOMPUTE,
        sample=encode(sample),
    )
    async with view.peer(site).events(peer_pb2.EventsRequest(job=part.job, epoch=epoch)):  # the worker's lease
        reply = await load_shard(view, site, request, part, unheard, job=job)
    try:
        distance, tolerance = verdict_in(reply.addresses)
    except Malformed:
        raise WorkerError("its answer is malformed") from None
    # JSON has no infinity.
    return {"differs": not distance <= tolerance, "distance": min(1e9, distance), "tolerance": min(1e9, tolerance)}
