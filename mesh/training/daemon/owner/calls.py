"""The calls from a training's owner to its sites: load the program, connect, and publish."""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from itertools import combinations
from typing import Any, Final, NamedTuple

import trio

from mesh.common import codec
from mesh.daemon.jobs.deadlines import CONNECT_DEADLINE_S
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.rights import User
from mesh.daemon.owner.deployment.deploy import ShardChannel, neighbours_of, on_all
from mesh.daemon.owner.deployment.routes import Pair, Routes
from mesh.daemon.owner.ring_state import wire_epoch
from mesh.daemon.owner.workload_job import WorkloadJob
from mesh.errors import EMPTY_DATA, MeshError, ModelError, PeerUnreachable, RequestError
from mesh.models.adapters import PUBLISHED_SUFFIX
from mesh.protocol.job_states import TRAINING
from mesh.training.daemon.owner.spec import TrainingSpec
from mesh.training.options import PIPELINE
from mesh.training.part import TrainingAssignment
from mesh.training.pipeline.position import StagePosition
from mesh.wire.v1 import peer_pb2

#: How long a site may take to answer whether it is there.
PING_S: Final = 2.0


class TrainingMember(NamedTuple):
    """A site that takes part in a training job, and whose worker is loaded."""

    site: str
    device: str
    addresses: Mapping[str, bytes]

    @property
    def key(self) -> str:
        """The worker's name, `site/device`."""
        return f"{self.site}/{self.device}"


def request_for(
    job: WorkloadJob,
    spec: TrainingSpec,
    site: str,
    device: str,
    stage: StagePosition | None = None,
    *,
    compares_data: bool = False,
    publisher: User | None = None,
) -> peer_pb2.PrepareRequest:
    """Build the Prepare request that loads a training job's worker at one site, or a `stage` of its pipeline.

    Only those stages that read their site's data get the program and the data's name: both may give texts away.
    """
    user, program = publisher or User(job.rights.submitter, spec.trusted), spec.program or job.program
    if spec.options.strategy == PIPELINE and not (stage and stage.first):
        spec = replace(spec, options=replace(spec.options, held_out=0.0))
        if not compares_data:
            spec, program = replace(spec, function="", data=""), ""
    part = TrainingAssignment(
        job="",
        epoch=job.epoch,
        site=site,
        training=job.id,
        name=spec.name,
        function=spec.function,
        data=spec.data_of(site),
        options=replace(spec.options, devices=0).to_dict(),  # that option is the owner's
        memory_bytes=spec.memory_bytes,
        trusted=spec.trusted,
        user=user.name,
        administrator=user.administrator,
        resume=spec.resume,
        is_program_kept=bool(spec.sites),
        compares_data=compares_data,
        stage={} if stage is None else asdict(stage),
    )
    return peer_pb2.PrepareRequest(
        job=job.id,
        epoch=wire_epoch(job),
        device=device,
        assignment=codec.encode(part.to_dict()),
        workload=TRAINING,
        program=program.encode(),
        weights=spec.weights,
    )


def has_no_data(error: MeshError) -> bool:
    """Whether a site refused to load a training because it has nothing to train on."""
    return isinstance(error, RequestError) and error.reason == EMPTY_DATA


async def connect(
    job: WorkloadJob,
    view: ClusterView,
    members: Mapping[str, TrainingMember],
    dials: dict[Pair, str],
    pairs: Container[tuple[int, int]] | None = None,
) -> None:
    """Open a channel between every two of a training's workers, or the `pairs` (i < j). Raises ShardFailed."""
    channels = [
        ShardChannel(one, other, "shard", "shard", connector_rank=j, acceptor_rank=i)
        for (i, one), (j, other) in combinations(enumerate(members.values()), 2)
        if pairs is None or (i, j) in pairs
    ]
    addresses = {key: member.addresses for key, member in members.items()}
    epoch = wire_epoch(job)
    neighbours = await neighbours_of(channels, job.id, job.epoch, addresses, Routes(view, None, dials))
    rtts_s = {f"{link.source} {link.target}": link.rtt_s for link in view.recent().links}

    def far(site: str, other: peer_pb2.Neighbour) -> float:
        return rtts_s.get(f"{site} {other.name.split('/')[0]}", math.inf)

    async def connect_one(key: str) -> None:
        member = members[key]
        # The nearest first: a worker that lacks the model asks them in this order.
        near = sorted(neighbours[key], key=partial(far, member.site))
        request = peer_pb2.ConnectRequest(job=job.id, epoch=epoch, device=member.device, neighbours=near)
        await view.peer(member.site).connect(request)

    await on_all(members, connect_one, CONNECT_DEADLINE_S, "connecting to the other sites")


async def find_silent(view: ClusterView, sites: Iterable[str], on_silent: Callable[[str, str], None]) -> None:
    """Ping the sites at once, and call `on_silent(site, why)` for each that fails to answer."""

    async def ping(site: str) -> None:
        try:
            with trio.fail_after(PING_S):
                await view.peer(site).ping(PING_S)
        except MeshError, trio.TooSlowError:
            on_silent(site, "it does not answer")

    async with trio.open_nursery() as nursery:
        for site in sites:
            nursery.start_soon(ping, site)


async def release(job: WorkloadJob, view: ClusterView, site: str, keep: Iterable[str] = ()) -> None:
    """End a training's workers at a site, except on the devices in `keep`. The caller sets the timeout."""
    with suppress(MeshError):  # a worker also ends when nobody subscribes to it
        await view.peer(site).release(peer_pb2.ReleaseRequest(job=job.id, epoch=wire_epoch(job), keep=keep))


async def publish(job: WorkloadJob, spec: TrainingSpec, view: ClusterView, name: str, user: User) -> dict[str, Any]:
    """Have a current member, or else a former one, turn its checkpoint into a model.

    Returns the model's name, its root hash, the site that holds it, and the checkpoint's round. Raises ModelError if no
    site has a checkpoint, and passes on errors in the program.
    """
    report = job.report
    now = sorted(report.get("sites", ()), key=lambda site: (site != job.owner, site not in spec.sites))
    why = {}
    for site in dict.fromkeys([*now, *report.get("took_part", ()), *sorted(spec.sites)]):
        training = request_for(job, spec, site, "cpu0", publisher=user)
        request = peer_pb2.PublishRequest(training=training, name=name, user=user.name)
        try:
            made = await view.peer(site).publish(request)
        except (ModelError, PeerUnreachable) as error:
            why[site] = str(error)
            continue
        adapter = {"adapter": name + PUBLISHED_SUFFIX, "adapter_root": made.adapter_root.hex()}
        found = {"model": name, "root": made.root.hex(), "site": site, "round": made.round}
        return found | adapter if made.adapter_root else found
    reasons = "; ".join(why.values()) or "none has taken part yet"
    raise ModelError(f"no site can make a model of job {job.id}: {reasons}")
