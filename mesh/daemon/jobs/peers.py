"""The interface through which a job's owner calls the peers that host its workers, including itself."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import NamedTuple, Protocol

import trio

from mesh.daemon.jobs.deadlines import PREPARE_DEADLINE_S
from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.jobs.memory import Claim
from mesh.daemon.jobs.progress import LoadStep
from mesh.daemon.jobs.sleepers import SleepingSites
from mesh.daemon.jobs.terms import Term
from mesh.errors import DeadlineExceeded, ModelMissing
from mesh.protocol.assignment import Assignment
from mesh.wire.v1 import peer_pb2
from topology.explain.eviction import RunningJob
from topology.network.eligible import SiteLabels
from topology.snapshot import Snapshot
from topology.workers import Worker, WorkerState


class ProgressListener(Protocol):
    """A progress callback for loading one shard: the done and total bytes of a step."""

    def __call__(self, done: int, total: int, step: LoadStep = LoadStep.LOADING, /) -> None: ...


def unheard(done: int, total: int, step: LoadStep = LoadStep.LOADING) -> None:
    """A callback for a shard's loading progress that does nothing."""


class LoadedShard(NamedTuple):
    """A loaded shard: its worker's addresses by transport backend, and the requests cached from earlier epochs.

    `channels` names the worker's channels to other stages that are still open.
    """

    addresses: Mapping[str, bytes]
    held: Sequence[peer_pb2.Held] = ()
    channels: Sequence[bytes] = ()


class PeerCalls(Protocol):
    """The RPCs that a job's owner or server makes to one peer.

    Each raises PeerUnreachable if the peer does not answer, and otherwise any error that the peer returns.
    """

    async def prepare(self, request: peer_pb2.PrepareRequest, progress: ProgressListener) -> LoadedShard:
        """Have the peer load one shard into a worker, and return the worker's addresses and cached requests.

        Raises ModelMissing if the request offers no weights and the site does not see the owner's own files.
        """
        ...

    async def publish(self, request: peer_pb2.PublishRequest) -> peer_pb2.Published:
        """Turn the training checkpoint at that peer into a model. Raises ModelError if there is none."""
        ...

    async def connect(self, request: peer_pb2.ConnectRequest) -> None:
        """Have a worker of the peer open its channels to the neighbouring workers. Returns when all are open."""
        ...

    async def configure(self, request: peer_pb2.ConfigureRequest, timeout_s: float) -> bytes:
        """Configure the peer's server of a job's requests, and return its reply: see `mesh.daemon.serving`."""
        ...

    def reports(self, request: peer_pb2.ReportsRequest) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Stream the reports of that server."""
        ...

    async def reroute(self, request: peer_pb2.RerouteRequest) -> None:
        """Tell an entry peer which sites serve a job's requests now."""
        ...

    def results(
        self, request: peer_pb2.ResultsRequest
    ) -> AbstractAsyncContextManager[AsyncIterator[peer_pb2.WorkerEvent]]:
        """For a ring's server: stream the tokens and the failures of the ring's workers at this peer in one epoch."""
        ...

    async def stop_request(self, request: peer_pb2.StopRequest) -> None:
        """Stop an inference request at the peer's worker before it has finished."""
        ...

    async def sample(self, request: peer_pb2.SampleRequest) -> bytes:
        """Collect the rows that the peer's worker has computed for the request of `mesh verify`."""
        ...

    async def list_prefixes(self, request: peer_pb2.PrefixFolders) -> Mapping[str, int]:
        """The size in bytes of each entry in some folders of the site's disk tier, by its path."""
        ...

    async def copy_prefixes(self, request: peer_pb2.PrefixCopy) -> None:
        """Copy entries from another site's disk tier to that of this peer's site."""
        ...

    async def release(self, request: peer_pb2.ReleaseRequest) -> None:
        """Let a ring's workers at this peer go: see `mesh.daemon.host.worker_cache`."""
        ...

    async def pre_vote(self, request: peer_pb2.PreVoteRequest) -> None:
        """Return if the peer would obey the caller as the successor of a job's lost owner. It changes nothing.

        Raises RequestError if the owner is not lost, and JobNotFound if the peer has no worker of the job.
        """
        ...

    async def displace(self, request: peer_pb2.DisplaceRequest) -> None:
        """Evict a job that the peer owns, in favour of one with higher priority. Returns when its workers are gone."""
        ...

    async def ping(self, timeout_s: float, *, late: bool = False) -> None:
        """Raise PeerUnreachable or DeadlineExceeded unless the peer answers in time.

        `late` says that a token is overdue from a ring with workers at the peer, which then ends stopped workers.
        """
        ...

    async def measure(self, site: str, backends: Sequence[str]) -> str:
        """Return the transport backend, out of `backends`, that is fastest from the peer to `site`.

        The peer measures that now, or uses a recent measurement.
        """
        ...

    async def reach(self, site: str, address: bytes) -> str:
        """Test a TCP connection from the peer to a worker of `site`. Returns the reason of a failure, else empty.

        With an empty address the peer routes these connections through its NAT switch from now on.
        """
        ...

    async def relay(self, request: peer_pb2.RelayRequest) -> peer_pb2.RelayReply:
        """Ask the peer to relay traffic to `request.site`. Returns the relay's address to connect to."""
        ...

    def events(
        self, request: peer_pb2.EventsRequest
    ) -> AbstractAsyncContextManager[AsyncIterator[peer_pb2.WorkerEvent]]:
        """Stream the events of the job's workers at this peer. Raises PeerUnreachable when the peer is gone."""
        ...


class ClusterView(Protocol):
    """A coordinator's view of the mesh: gossiped state, and access to peers."""

    sleepers: SleepingSites

    def snapshot(self) -> Snapshot:
        """A snapshot of all live sites and their links, from the current gossip state."""
        ...

    def recent(self) -> Snapshot:
        """A cached snapshot of all live sites, up to some seconds old, for callers that need one often."""
        ...

    def running(self) -> Mapping[str, tuple[str, RunningJob]]:
        """Map the id of each job that peers publish in gossip to its owner and the owner's description of the job.

        A replica that follows load counts as a job of the lowest priority.
        """
        ...

    def fallbacks(self) -> list[RunningJob]:
        """The jobs whose fallback plans count on free memory, also those whose successor is about to take over."""
        ...

    def busy_devices(self) -> frozenset[str]:
        """The devices (`site/device`) that compute most of the time, and those of sites that do not publish that."""
        ...

    def claims(self) -> list[Claim]:
        """The claim of each job and replica in `running`."""
        ...

    def round_trip_s(self, site: str) -> float:
        """The usual round trip to a site's peer in seconds, with the time in queues; 0 if it is not measured."""
        ...

    def look_for(self, site: str) -> None:
        """Have gossip ping a site that it considers dead, without waiting for its back-off."""
        ...

    def members(self) -> list[str]:
        """The names of all sites, also of those that are lost or asleep."""
        ...

    def labels(self) -> Mapping[str, SiteLabels]:
        """The labels of every site that this peer has met and not forgotten, however long it has been down."""
        ...

    def alive(self, site: str) -> bool:
        """Whether gossip considers the site alive (suspects included)."""
        ...

    def trusts(self, site: str) -> bool:
        """Whether jobs with `trusted_only` may use the site: see `mesh.identity.marks`."""
        ...

    def has_marks(self) -> bool:
        """Whether any known site, present or not, is marked as trusted."""
        ...

    def incompatible(self) -> Mapping[str, str]:
        """The live sites that snapshots omit for an incompatible release, each with a line that names both versions."""
        ...

    def lent_bytes(self, site: str) -> Mapping[str, int] | None:
        """By device, the memory that counts as free but is lent to tasks and to jobs' default caches until needed.

        None for a site that has not published it.
        """
        ...

    def is_drained(self, site: str) -> bool:
        """Whether a site has last said that it takes no work. The `recent` snapshot may not show that yet."""
        ...

    def is_leaving(self, site: str) -> bool:
        """Whether a drained site will soon end its workers: it is paused, preempted or stopping."""
        ...

    def workers(self, site: str) -> Sequence[Worker]:
        """A site's inventory, as it has last reported it in gossip or in a reply. Empty if the site is not alive."""
        ...

    def terms(self, site: str) -> Mapping[str, Term]:
        """The term that a site obeys for each job with workers there, by the job's id."""
        ...

    async def offer(self, model: str, content: str, progress: ProgressListener, job: str = "") -> bytes:
        """Build the weights offer (`PrepareRequest.weights`) that lets a site verify or fetch this model `content`.

        Raises ModelError.
        """
        ...

    def via(self, one: str, other: str) -> str:
        """The site that relays traffic between two sites; empty if there is none."""
        ...

    def switched(self, one: str, other: str) -> bool:
        """Whether workers of two sites connect through their peers' NAT switches, as one site accepts no
        connections.
        """
        ...

    def interfaces(self, one: str, other: str) -> frozenset[str]:
        """The `site/interface` of each end that has chosen another link between two sites than their usual path."""
        ...

    def apart(self, one: str, other: str) -> None:
        """Record that workers of two sites cannot connect, so that their direct link is ignored for a while."""
        ...

    def reaches(self, one: str, other: str) -> bool:
        """Whether two sites can exchange traffic directly, as far as is known."""
        ...

    def peer(self, site: str) -> PeerCalls:
        """Return the RPC client for a site's peer. Raises PeerUnreachable if its address is unknown."""
        ...


def has_workers(view: ClusterView, site: str, ring: str) -> bool:
    """Whether a site reports a worker of a ring that is not ending."""
    return any(worker.ring == ring and worker.state is not WorkerState.ENDING for worker in view.workers(site))


def hosts_of(view: ClusterView, job: str) -> set[str]:
    """The live sites that report a worker of any ring of a job."""
    return {site for site in view.members() if any(job_of_ring(each.ring) == job for each in view.workers(site))}


def left_out(view: ClusterView) -> list[str]:
    """Return a line for a plan's explanation about each site that is excluded for running an incompatible release."""
    return [f"{site} is left out: {why}" for site, why in sorted(view.incompatible().items())]


async def load_shard(
    view: ClusterView,
    site: str,
    request: peer_pb2.PrepareRequest,
    part: Assignment,
    progress: ProgressListener,
    *,
    job: str = "",
) -> LoadedShard:
    """Have a site load one shard, from its own files if their content matches, or else from sites that have it.

    `job` is the job whose files it gets, if the request has an id of its own. Raises the site's error, ModelError if no
    site has the model, and DeadlineExceeded.
    """
    job = job or request.job
    with renewed_deadline(f"{site}/{request.device}", progress) as report:

        def hashing(done: int, total: int, step: LoadStep = LoadStep.VERIFYING) -> None:
            report(done, total, LoadStep.HASHING)

        peer = view.peer(site)
        try:
            return await peer.prepare(request, report)
        except ModelMissing:
            request.weights = await view.offer(part.model, part.content, hashing, job)
            if (draft := part.draft or part.head_file) is not None:
                request.draft_weights = await view.offer(draft.model, draft.content, hashing, job)
            request.adapter_weights[:] = [
                await view.offer(name, content, hashing, job) for name, content in part.adapters
            ]
        return await peer.prepare(request, report)


@contextmanager
def renewed_deadline(worker: str, progress: ProgressListener) -> Iterator[ProgressListener]:
    """Yield a listener for a worker's load. Raises DeadlineExceeded after `PREPARE_DEADLINE_S` without progress."""
    last = None

    def report(done: int, total: int, step: LoadStep = LoadStep.LOADING) -> None:
        nonlocal last
        if last != (last := (done, step)):
            scope.relative_deadline = PREPARE_DEADLINE_S
        progress(done, total, step)

    with trio.move_on_after(PREPARE_DEADLINE_S) as scope:
        yield report
    if scope.cancelled_caught:
        raise DeadlineExceeded(f"{worker} made no progress for {PREPARE_DEADLINE_S:.0f} s loading its weights")
