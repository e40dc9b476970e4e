"""A mesh of fake peers in virtual time: they load, connect and "generate" as workers would, and can be lost."""

from __future__ import annotations

import math
import struct
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path

import msgpack
import trio
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from tokenizers.pre_tokenizers import WhitespaceSplit

from mesh.common.codec import decode, encode
from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.memory import Claim
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.peers import LoadedShard
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.jobs.rights import User
from mesh.daemon.jobs.sleepers import NoSleepers
from mesh.daemon.owner.coordinator import Coordinator
from mesh.daemon.serving.server import REPORT_S
from mesh.daemon.serving.servers import JobServers
from mesh.errors import DeadlineExceeded, JobNotFound, PeerUnreachable, RequestError
from mesh.frontend.operations import HelperOperations
from mesh.frontend.planning import LoadPlanner, MakePlan
from mesh.protocol.assignment import Assignment
from mesh.wire.v1 import peer_pb2
from tests.support.owner.entries import FakeAnyJob, OneJob, Side, caller_of
from topology.model import ModelSpec
from topology.network.eligible import SiteLabels
from topology.slots import device_of
from topology.snapshot import Device, Link, Site, Snapshot
from topology.workers import Worker, WorkerState

VOCABULARY = 128
STEP_S = 0.05
ADMINISTRATOR = User("local@a", administrator=True)
SPEC = ModelSpec("toy", 6, 64, 4, 2, 16, 128, VOCABULARY, False, "float32", 256)


def write_tokenizer(folder: Path) -> Path:
    """A tokenizer whose words are w0 .. w127, id by id."""
    tokenizer = Tokenizer(WordLevel({f"w{i}": i for i in range(VOCABULARY)}, unk_token="w0"))
    tokenizer.pre_tokenizer = WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer.json"))
    return folder


def token_at(position: int) -> int:
    """What the fake model says at a position: a function of the position alone, so a resumed run says the same."""
    return (position * 37 + 11) % (VOCABULARY - 8) + 8


def ready_worker(request: peer_pb2.PrepareRequest, own: Assignment) -> Worker:
    """What a host reports once it has prepared a shard."""
    sizes = ({device_of(request.device): size} for size in (own.memory_bytes, own.spare_bytes))
    weights = own.start, own.end, own.held, own.shard.kv_heads, own.shard.columns, own.shard.heads
    return Worker(request.job, request.device, WorkerState.READY, *sizes, *weights)


class FakePeer:
    """The calls of one site's peer. Its request servers and its entry for clients are the real ones."""

    def __init__(self, site: str, world: World) -> None:
        self.site = site
        self.world = world
        self.dead = False
        self.silent = False
        self.prepare_error = None
        #: Its inventory, by ring and device.
        self.workers: dict[tuple[str, str], Worker] = {}
        self.listeners: list[trio.MemorySendChannel] = []
        self.epochs: dict[trio.MemorySendChannel, peer_pb2.Epoch] = {}
        self.released: list[tuple[int, tuple[str, ...]]] = []
        self.prepared: list[int] = []
        self.started: list[peer_pb2.StartRequest] = []
        self.stopped: list[str] = []
        self.displaced: list[tuple[str, str, int]] = []
        self.votes: list[tuple[str, str]] = []
        #: It still hears the owner whose place another site wants to take.
        self.loyal = False
        #: It has released what it ran of the job.
        self.vacant = False
        self.assigned: list[tuple[str, int, int]] = []
        self.neighbours: list[tuple[int, str, str]] = []
        self.relayed: list[tuple[str, str]] = []
        self.relay_error = None
        self.tried: list[str] = []
        self.dialled: list[str] = []
        #: Raised by the next starts and pings, one each; a `None` lets one through.
        self.start_errors: list[Exception | None] = []
        self.ping_errors: list[Exception | None] = []
        #: Its worker says nothing, although the peer does.
        self.worker_silent = False
        #: What came with a shard to prepare, and the error for such a call; the roles of neighbours in each epoch.
        self.at_once: list[peer_pb2.ConnectRequest] = []
        self.at_once_error = None
        self.roles: list[tuple[int, str, str]] = []
        #: The packed configurations that it has got, and the replies and reports that it has sent.
        self.exchanged: list[bytes] = []
        #: The channel of the results of each ring, counter and owner, and the scopes of its tasks.
        self._results = {}
        self._scopes: set[trio.CancelScope] = set()

    @cached_property
    def servers(self):
        world = self.world

        async def find_model(job, model, info, offer):
            return replace(info, tokenizer=world.tokenizer)

        return JobServers(
            self.site, Side(world, self.site), self, helpers_here(), self.spawn, find_model=find_model,
            claim=world.claim, is_open=lambda: world.is_open, has_identity=world.has_identity,
        )  # fmt: skip

    @cached_property
    def any_job(self):
        return FakeAnyJob(self, self.world.registries.get(self.site, OneJob(self.world, self.site)))

    def spawn(self, function, *args):
        """Start a task that ends when the peer is killed."""
        self._scopes.add(scope := trio.CancelScope())

        async def run():
            with scope:
                await function(*args)
            self._scopes.discard(scope)

        self.world.nursery.start_soon(run)

    async def wait_heard(self):
        while self.silent:
            await trio.sleep(1)

    async def _answer(self, delay_s=0.001):
        await trio.sleep(delay_s)
        await self.wait_heard()
        if self.dead:
            raise PeerUnreachable(f"nobody answers at {self.site}")

    async def configure(self, request, timeout_s):
        with trio.move_on_after(timeout_s):
            await self._answer()
            await self.world.hear(request.title.owner)
            reply = await self.servers.configure(request)
            self.exchanged += request.config, reply
            await self._answer(0)
            return reply
        raise DeadlineExceeded(f"{self.site} is silent")

    @asynccontextmanager
    async def reports(self, request):
        async def iterate(reports):
            async for report in reports:
                self.exchanged.append(report)
                await self._answer(0)
                await self.world.hear(request.owner)
                yield report

        await self._answer()
        async with self.servers.reports(request) as reports, aclosing(iterate(reports)) as heard:
            yield heard

    async def reroute(self, request):
        await self._answer()
        self.any_job.reroute(request)

    def _results_of(self, ring, counter, owner):
        return self._results.setdefault((ring, counter, owner), trio.open_memory_channel(math.inf))

    @asynccontextmanager
    async def results(self, request):
        await self._answer()
        yield self._results_of(request.job, request.counter, request.holder)[1]

    async def prepare(self, request, progress):
        await self._answer()
        progress(1, 2)
        await trio.sleep(0.1 if not self.prepared else 0.0)
        await self._answer()
        if self.prepare_error:
            raise self.prepare_error
        progress(2, 2)
        self.prepared.append(request.epoch.counter)
        part = msgpack.unpackb(request.assignment)
        self.assigned.append((request.device, part["start"], part["end"]))
        if not request.workload:
            self.workers[request.job, request.device] = ready_worker(request, Assignment.from_dict(part))
        return LoadedShard({"tcp": b"address"})

    async def connect(self, request):
        await self._answer()
        if request.shard:
            self.at_once.append(request)
            if self.at_once_error:
                raise self.at_once_error
        for neighbour in request.neighbours:
            self.roles.append((request.epoch.counter, neighbour.name, neighbour.role))
            self.neighbours.append((request.epoch.counter, neighbour.name.split("/")[0], neighbour.via))
            if neighbour.address:
                self.dialled.append(neighbour.name.split("/")[0])
            if not neighbour.via and frozenset((self.site, neighbour.name.split("/")[0])) in self.world.walls:
                await trio.sleep(20)
                raise DeadlineExceeded(f"no answer from {neighbour.name}")
        self.servers.connected(request)

    async def reach(self, site, address):
        await self._answer()
        if not address and frozenset((self.site, site)) in self.world.bridgeable:
            self.world.switched_pairs.add(frozenset((self.site, site)))
            return ""
        self.tried.append(site)
        return f"{site} is closed to {self.site}" if (self.site, site) in self.world.closed else ""

    async def relay(self, request):
        await self._answer()
        if self.relay_error:
            raise self.relay_error
        self.relayed.append((request.other, request.site))
        return peer_pb2.RelayReply(address=b"through " + self.site.encode())

    async def start_request(self, request):
        await self._answer()
        if self.start_errors and (error := self.start_errors.pop(0)):
            raise error
        self.started.append(request)
        self.world.nursery.start_soon(self.world.ring, request)

    async def stop_request(self, request):
        await self._answer()
        self.stopped.append(request.request)

    async def release(self, request):
        await self._answer()
        self.released.append((request.epoch.counter, tuple(request.keep)))
        for ring, device in list(self.workers):
            if ring == request.job and device not in request.keep:
                del self.workers[ring, device]

    async def pre_vote(self, request):
        await self._answer()
        if self.loyal:
            raise RequestError("the owner is not lost")
        if self.vacant:
            raise JobNotFound("no worker")
        self.votes.append((request.job, request.epoch.owner))

    async def displace(self, request):
        await self._answer()
        self.displaced.append((request.job, request.by, request.priority))
        self.world.held.pop(request.job, None)

    async def ping(self, timeout_s, *, late=False):
        if self.ping_errors and (error := self.ping_errors.pop(0)):
            raise error
        with trio.move_on_after(timeout_s):
            await self._answer()
            return
        raise PeerUnreachable(f"{self.site} is silent")

    @asynccontextmanager
    async def events(self, request):
        await self._answer()
        send, receive = trio.open_memory_channel(math.inf)
        self.listeners.append(send)
        self.epochs[send] = request.epoch
        if request.server:
            self._results_of(request.job, request.epoch.counter, request.epoch.owner)

        async def iterate():
            async for event in receive:
                yield event
            raise PeerUnreachable(f"the connection to {self.site} broke")

        try:
            async with aclosing(iterate()) as events:
                yield events
        finally:
            if send in self.listeners:
                self.listeners.remove(send)

    def report(self, event):
        """Pass a worker's event on, as `HostedJob.emit` does."""
        is_result = event.HasField("token") or bool(event.failure.request)
        for (_, *epoch), (send, _) in self._results.items() if is_result or event.HasField("failure") else ():
            if epoch == [event.epoch.counter, event.epoch.owner]:
                send.send_nowait(event)
        for listener in () if is_result else self.listeners:
            listener.send_nowait(event)

    def beat(self, steps):
        """What its workers say once a second, or it in their place."""
        for listener in self.listeners:
            alive = peer_pb2.WorkerEvent(alive=peer_pb2.AliveEvent(steps=steps))
            if not self.worker_silent:
                alive.device = "cpu0"
                alive.epoch.CopyFrom(self.epochs[listener])
            listener.send_nowait(alive)

    def kill(self):
        self.dead = True
        self.workers.clear()
        for listener in self.listeners:
            listener.close()
        self.listeners.clear()
        while self._results:
            self._results.popitem()[1][0].close()
        for scope in self._scopes:
            scope.cancel()
        for server in self.servers._servers.values():
            server.leave()


class NoOtherJobs:
    """The `OtherJobs` of an owner with one job. `quota` returns the bytes that its user may still take."""

    def __init__(self, quota=None):
        self._quota = quota

    def quota_left(self, job):
        return math.inf if self._quota is None else self._quota()

    def will_free_memory(self):
        return False

    def cached_plan(self, job, info):
        return None


def coordinator(job, world, quota=None) -> Coordinator:
    """The coordinator of a job in that world, with helpers that compute in this process."""
    return Coordinator(
        job,
        world,
        world.inspector,
        world.told,
        spawn=world.nursery.start_soon,
        helpers=helpers_here(),
        other_jobs=NoOtherJobs(quota),
    )


def helpers_here(planner_s: float = 0.0) -> Helpers:
    """Helpers that compute in this very process, and at once: but it takes `planner_s` to start the one that plans."""
    operations, starting_s = HelperOperations(), [planner_s]

    async def call(request):
        await trio.sleep(starting_s.pop() if isinstance(request, MakePlan | LoadPlanner) and starting_s else 0.0)
        return decode(encode(operations.answer(decode(encode(request.message())))))

    return Helpers(call)


class World:
    """Sites with `memory_bytes` each, their peers, and a ring that generates while its sites live."""

    def __init__(self, names, nursery, tokenizer: Path, memory_bytes: int) -> None:
        self.nursery = nursery
        self.tokenizer = tokenizer
        self.memory_bytes = memory_bytes
        self.peers = {name: FakePeer(name, self) for name in names}
        self.coordinator = None
        #: The registry of each site that has one. Other sites own at most the job of the `coordinator`.
        self.registries = {}
        self.has_identity, self.is_open = True, False
        #: The pairs of sites that take each other for lost, and who has a connection to whom.
        self.cut: set[frozenset] = set()
        self.called: set[tuple[str, str]] = set()
        #: While it is set, no server hears its owner or is heard.
        self.is_owner_frozen = False
        self.inspector_error = None
        self.stalled = False
        self.stepping = False
        self.first_token_s = 0.0
        self.context = 1 << 30
        self.step_s = STEP_S
        #: The relays of pairs, their round trips beyond 10 ms, and the pairs that do not reach each other directly,
        #: although gossip may say so.
        self.relays: dict[frozenset, str] = {}
        self.rtts_s: dict[frozenset, float] = {}
        self.walls: set[frozenset] = set()
        self.drained: set[str] = set()
        #: Sites whose speed is an estimate, and bytes/s where they differ from the others'.
        self.preliminary: set[str] = set()
        self.bandwidths: dict[str, float] = {}
        self.slowdowns: dict[str, float] = {}
        #: Which site cannot connect to the workers of which, and the pairs that were found apart by that.
        self.closed: set[tuple[str, str]] = set()
        self.bridgeable: set[frozenset] = set()
        self.cables = {}
        self.switched_pairs: set[frozenset] = set()
        self.split: set[frozenset] = set()
        #: The ring breaks when a request with one of these prompts is about to get the token of that index.
        self.poison: dict[tuple[int, ...], int] = {}
        #: Other jobs: id -> (owner, running job).
        self.held = {}
        #: What sites lend, by device. Jobs take nothing by default at the others.
        self.lent = {}
        self.left_out = {}
        nursery.start_soon(self._heartbeats)

    def told(self):
        """Gossip has news of jobs."""
        for peer in self.peers.values():
            if "any_job" in vars(peer):
                peer.any_job.refresh_owners()

    def jobs(self, side):
        """The owner and the gossip entry of each job that a site sees at other sites."""
        found = {}
        for site in self.peers:
            for job in (each.job for each in self.registries.get(site, OneJob(self, site)) if not each.job.ended):
                entry = PublishedJob(
                    epoch=job.counter, state=job.state, successors=job.successors.sites, addresses=job.addresses,
                    addresses_version=job.addresses_version,
                )  # fmt: skip
                if site != side.site and side.alive(site) and job.epoch >= found.get(job.id, (0, (0, "")))[1]:
                    found[job.id] = ((site, entry), job.epoch)
        return {job: told for job, (told, _) in found.items()}

    async def claim(self, request):
        """Every site may act as a job's owner."""

    async def hear(self, owner):
        """Return once a server and its owner hear each other."""
        while self.is_owner_frozen:
            await trio.sleep(0.1)

    def manager(self, ring=None):
        """The requests of a ring, by default the job's lead, at its server."""
        ring = ring or self.coordinator.job.lead
        return self.peers[ring.plan.stages[0].rank0.site].servers.get(ring.job.id).managers[ring.id]

    def snapshot(self):
        names = [peer.site for peer in self.peers.values() if not peer.dead]
        sites = tuple(
            Site(name, "here", (self._device(name),), drained=name in self.drained, workers=self.workers(name))
            for name in names
        )
        return Snapshot(sites, tuple(self._link(a, b) for a in names for b in names if a != b))

    def recent(self):
        return self.snapshot()

    def _link(self, one, other):
        pair = frozenset((one, other))
        via = self.via(one, other)
        return Link(one, other, self.rtts_s.get(pair, 0.01), via=via, reachable=pair not in self.split)

    def _device(self, site):
        held = sum(job.held_bytes.get(f"{site}/cpu0", 0) for _, job in self.held.values())
        speeds = {"float32": 1e12}, self.bandwidths.get(site, 1e9)
        free_bytes = self.memory_bytes - held - sum(each.taken_bytes["cpu0"] for each in self.workers(site))
        return Device(
            "cpu0",
            "cpu",
            "test",
            self.memory_bytes,
            free_bytes,
            *speeds,
            preliminary=site in self.preliminary,
            slowdown=self.slowdowns.get(site, 1.0),
        )

    def members(self):
        return list(self.peers)

    def labels(self):
        return dict.fromkeys(self.peers, SiteLabels())

    def claims(self):
        return [Claim(name, owner, job.priority) for name, (owner, job) in self.held.items()]

    def fallbacks(self):
        return []

    def running(self):
        return self.held

    def incompatible(self):
        return self.left_out

    def busy_devices(self):
        return frozenset()

    def is_drained(self, site):
        return site in self.drained

    def is_leaving(self, site):
        return False

    def terms(self, site):
        return {}

    def workers(self, site):
        return tuple(self.peers[site].workers.values()) if self.alive(site) else ()

    def lent_bytes(self, site):
        return self.lent.get(site)

    def via(self, one, other):
        return self.relays.get(frozenset((one, other)), "")

    def switched(self, one, other):
        return frozenset((one, other)) in self.switched_pairs

    def interfaces(self, one, other):
        return self.cables.get(frozenset((one, other)), frozenset())

    def apart(self, one, other):
        self.split.add(frozenset((one, other)))

    def reaches(self, one, other):
        return True

    sleepers = NoSleepers()

    def round_trip_s(self, site):
        return 0.0

    def look_for(self, site):
        pass

    def trusts(self, site):
        return True

    def has_marks(self):
        return True

    def alive(self, site):
        return not self.peers[site].dead

    def peer(self, site):
        return self.peers[site]

    async def inspector(self, model):
        await trio.sleep(0.01)
        if self.inspector_error:
            raise self.inspector_error
        return ModelInfo(SPEC, self.tokenizer, frozenset({7}))

    async def _heartbeats(self):
        while True:
            await trio.sleep(1)
            self.told()
            for peer in self.peers.values():
                if not peer.silent:
                    peer.beat(int(trio.current_time()) if self.stepping else 0)

    def epoch(self, job):
        """The present epoch of a job, as it travels."""
        return peer_pb2.Epoch(counter=job.counter, owner="a")

    def job(self, name):
        """The ring of that name."""
        job = self.coordinator.job
        return next((ring for ring in job.rings if ring.id == name), job.lead)

    async def ring(self, request: peer_pb2.StartRequest):
        job = self.job(request.job)
        plan = job.plan
        last = self.peers[plan.stages[-1].rank0.site]
        position = len(request.tokens)
        await trio.sleep(self.first_token_s)
        while position - request.prompt_tokens < request.max_tokens:
            await trio.sleep(self.step_s)
            while self.stalled:
                await trio.sleep(1)
            if any(self.peers[site].dead or self.peers[site].silent for site in plan.sites):
                return
            if request.epoch.counter != job.counter or job.ended:
                return  # superseded
            index = position - request.prompt_tokens
            if self.poison.get(tuple(request.tokens[: request.prompt_tokens])) == index:
                self.fail(last.site, "a step failed", request.epoch)
                return
            finish = "length" if index + 1 == request.max_tokens or position + 1 == self.context else ""
            token = peer_pb2.TokenEvent(
                request=request.request,
                index=index,
                token=token_at(position),
                finish_reason=finish,
                output=struct.pack("<f", position) if b"pooling" in request.sampling else b"",
                timings=msgpack.packb(
                    {"stages": [[0.0, 0.01, 0.02]] * len(plan.stages), "links": [0.02] * len(plan.stages)}
                ),
            )
            last.report(peer_pb2.WorkerEvent(device="cpu0", epoch=request.epoch, token=token))
            position += 1

    def fail(self, site, reason, epoch=None, neighbour="", *, fatal=False):
        """The worker of a site reports that the ring is broken."""
        epoch = epoch or self.epoch(self.coordinator.job.lead)
        failure = peer_pb2.FailureEvent(reason=reason, neighbour=neighbour, fatal=fatal)
        self.peers[site].report(peer_pb2.WorkerEvent(device="cpu0", epoch=epoch, failure=failure))


def generate(world, message, *, user=ADMINISTRATOR, at="a"):
    """The events of a request that enters at the site `at`. Closing the iterator ends the request."""
    return world.peers[at].any_job.generate(message, caller_of(user), "")


async def serve(world, message, emit, **how):
    """Give `emit` each event of a request."""
    async with aclosing(generate(world, message, **how)) as events:
        async for event in events:
            emit(event)


async def reported():
    """Wait until the servers and their owner know each other's news."""
    await trio.sleep(2 * REPORT_S)
