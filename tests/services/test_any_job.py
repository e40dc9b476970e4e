"""A stream about another peer's job goes on where the job does, and ends everywhere when its client goes."""

import math
import threading
from contextlib import aclosing, asynccontextmanager, nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from mesh.common.codec import convert, convert_valid
from mesh.daemon.jobs.ids import mark
from mesh.daemon.jobs.published import PublishedJob
from mesh.daemon.owner.registry import Registry
from mesh.daemon.services.any_job import RETURN_S, AnyJob, status_from_gossip
from mesh.daemon.services.mesh_service import MeshServicer
from mesh.daemon.services.search import RESTARTED_S, SUCCESSION_S, SUSPECTED_S, KnownOwner, OwnerSearch
from mesh.daemon.services.server import AuthInterceptor, GrpcServer
from mesh.daemon.services.slots import Slots
from mesh.daemon.serving.servers import JobServers
from mesh.daemon.serving.state import ServedJob
from mesh.errors import JobNotFound, NotAllowed
from mesh.gossip.core import Event
from mesh.identity.users.tokens import LOCAL
from mesh.rpc.channel import Connection
from mesh.rpc.credentials import Credentials
from mesh.rpc.errors import ConnectionLost
from mesh.rpc.server_bridge import Bridge
from mesh.wire.v1 import mesh_pb2, mesh_pb2_grpc
from tests.support.serving import Open

ID = "a-request"


def searching(successors, *, is_there=False, news=None):
    news = trio.Event() if news is None else news
    owners = SimpleNamespace(
        known_owner=lambda job: KnownOwner("a", successors), is_alive=lambda site: is_there, next_change=lambda: news
    )
    return OwnerSearch("j", owners)


async def test_a_stream_waits_for_the_successor_of_an_owner_that_has_restarted(autojump_clock):
    search = searching(successors=True)
    await search.wait_to_retry(JobNotFound("no job 'j'"))
    await trio.sleep(RESTARTED_S)
    with pytest.raises(JobNotFound, match="'j'"):
        await search.wait_to_retry(JobNotFound("still none"))


async def test_a_job_without_successors_is_not_waited_for(autojump_clock):
    with pytest.raises(JobNotFound):
        await searching(successors=False).wait_to_retry(JobNotFound("no job 'j'"))


@pytest.mark.parametrize("later", [KnownOwner("a", has_successors=True), KnownOwner("b", has_successors=False)])
async def test_a_stream_that_began_before_its_job_had_successors_waits_for_them(later, autojump_clock):
    known = {"j": KnownOwner("a", has_successors=False)}
    owners = SimpleNamespace(known_owner=known.get, is_alive=lambda site: False, next_change=trio.Event)
    search = OwnerSearch("j", owners)
    known["j"] = later
    with pytest.raises(ConnectionLost):
        while True:
            await search.wait_to_retry(ConnectionLost("the owner is gone"))
            known["j"] = KnownOwner("", has_successors=False)  # gossip has dropped the lost owner's entry
    assert trio.current_time() >= SUCCESSION_S


async def test_an_owner_without_successors_that_was_only_slow_is_asked_again(autojump_clock):
    await searching(successors=False, is_there=True).wait_to_retry(ConnectionLost("no answer to a ping"))
    with pytest.raises(ConnectionLost):
        await searching(successors=False).wait_to_retry(ConnectionLost("no answer to a ping"))


async def test_a_stream_waits_for_a_successor_while_gossip_has_not_given_the_owner_up(autojump_clock):
    search, began_s = searching(successors=True, is_there=True), trio.current_time()
    with pytest.raises(ConnectionLost):
        while True:
            await search.wait_to_retry(ConnectionLost("no answer to a ping"))
    assert trio.current_time() - began_s == pytest.approx(SUSPECTED_S + SUCCESSION_S, abs=1.5)


async def test_a_stream_goes_on_as_soon_as_its_job_has_another_owner(autojump_clock):
    news, began_s = trio.Event(), trio.current_time()
    search = searching(successors=True, news=news)
    news.set()  # while the last owner was asked
    await search.wait_to_retry(ConnectionLost("the owner is gone"))
    assert trio.current_time() == began_s


class Peer(Registry):
    """One peer's jobs and its calls. Its requests get a token and then wait for ever; `ended` are those that did."""

    def __init__(self, site, nursery, elsewhere=(), *, has_identity=True):
        self._site, self._coordinators, self._closing = site, {}, False
        self.ended = trio.Event()
        self.addresses = {}
        view = SimpleNamespace(
            site=site,
            others=list,
            round_trip_s=lambda site: 0.0,
            alive=lambda site: True,
            address=self.addresses.get,
            remote=lambda site: SimpleNamespace(check_place=trio.lowlevel.checkpoint),
        )
        servers = JobServers(site, view, None, None, nursery.start_soon, find_model=None, claim=None)
        if site == "a":
            job = ServedJob("j", site, site, None)
            servers._servers["j"] = SimpleNamespace(job=job, is_ready=True, check_use=AsyncMock(), serve=self._serve)
        self.requests = servers.streams
        self.any_job = AnyJob(
            self,
            view,
            lambda: dict(elsewhere),
            lambda site, caller, proof: Credentials(None, str),
            servers=servers,
            has_identity=has_identity,
        )
        nothing = {"logs": None, "events": None}
        self.servicer = MeshServicer(self, view, None, self.any_job, caller=lambda metadata: LOCAL, **nothing)

    async def _serve(self, message, emit, user):
        try:
            emit(mesh_pb2.GenerateEvent(token_ids=[7]))
            await trio.sleep_forever()
        finally:
            self.ended.set()


@asynccontextmanager
async def two_peers(monkeypatch):
    """The first owns the job, and clients talk to the second. A request whose client may come back waits for ever."""
    monkeypatch.setattr("mesh.daemon.serving.streams.RETURN_S", math.inf)
    async with trio.open_nursery() as nursery:
        owner, entry = (Peer(site, nursery, {"j": ("a", PublishedJob())}, has_identity=False) for site in "ab")
        servers = []
        for peer in (owner, entry):
            service = (mesh_pb2_grpc.add_MeshServicer_to_server, peer.servicer)
            servers.append(GrpcServer([service], AuthInterceptor(Bridge(), Open(), Slots()), "127.0.0.1:0"))
            owner.addresses[peer._site] = entry.addresses[peer._site] = f"127.0.0.1:{await servers[-1].start()}"
        try:
            with trio.fail_after(10):
                yield owner, entry
        finally:
            with trio.CancelScope(shield=True):
                for server in servers:
                    await server.stop()
            nursery.cancel_scope.cancel()


def ask(**more):
    return mesh_pb2.GenerateRequest(job="j", request=ID, **more)


async def token(events):
    async for event in events:
        if event.token_ids:
            return


def read_one_and_close(address, request):
    """As a client whose process ends."""
    connection = Connection(address)
    call = connection.stub.Generate(request)
    while not next(call).token_ids:
        pass
    connection.close()


async def test_a_client_that_closes_its_connection_ends_its_request_at_the_owner(monkeypatch):
    async with two_peers(monkeypatch) as (owner, entry):
        await trio.to_thread.run_sync(read_one_and_close, entry.addresses["b"], ask())
        await owner.ended.wait()


async def test_a_client_of_the_http_port_that_goes_ends_its_request_at_the_owner_at_once(monkeypatch):
    monkeypatch.setattr("mesh.daemon.serving.streams.CHANGE_S", math.inf)
    async with two_peers(monkeypatch) as (owner, entry):
        async with aclosing(entry.any_job.generate(ask(), LOCAL, "")) as events:
            await token(events)
        await owner.ended.wait()


async def test_a_client_over_grpc_gets_time_to_switch_peers(monkeypatch):
    told, heard = trio.open_memory_channel(1)
    async with two_peers(monkeypatch) as (owner, entry):
        owner.requests.abandon = lambda user, request, at_once: told.send_nowait(at_once)
        await trio.to_thread.run_sync(read_one_and_close, entry.addresses["b"], ask())
        assert await heard.receive() is False


async def test_a_request_outlives_the_peer_that_forwards_it(monkeypatch):
    async with two_peers(monkeypatch) as (owner, entry):
        # A peer that dies says nothing more. One that leaves does not say that the client has gone.
        await trio.to_thread.run_sync(read_one_and_close, owner.addresses["a"], ask(forwarded=True))
        entry._closing = True
        async with aclosing(entry.any_job.generate(ask(), LOCAL, "")) as events:
            await token(events)
        stream = owner.requests.get(ID)
        while not stream.abandoned:
            await trio.sleep(0.01)
        assert not owner.ended.is_set()
        async with aclosing(owner.any_job.generate(ask(), LOCAL, "")) as events:
            await token(events)
        await owner.ended.wait()


async def test_the_disk_on_which_a_model_is_looked_for_holds_up_nobody_else(nursery):
    threads = []

    def refuse(model, administrator, fetches):
        threads.append(threading.current_thread())
        raise NotAllowed("there is no such model")

    unused = dict.fromkeys(("logs", "events"))
    view, jobs = SimpleNamespace(site="a"), Peer("a", nursery).any_job
    servicer = MeshServicer(None, view, None, jobs, caller=lambda metadata: LOCAL, check_name=refuse, **unused)
    context = SimpleNamespace(invocation_metadata=lambda: None)
    for call in (servicer.Plan, servicer.Submit):
        with pytest.raises(NotAllowed):
            await call(mesh_pb2.JobSpec(model="m"), context)
    assert len(threads) == 2 and threading.current_thread() not in threads


async def test_who_submits_again_at_another_peer_gets_the_same_job():
    async with trio.open_nursery() as nursery:
        told = PublishedJob(state="loading", asked=(mark("a", ID),))
        # A site that has read the mark of another one cannot have the job's prompts sent to itself.
        peer = Peer("b", nursery, {"copied": ("evil", told), "j": ("a", told)}.items())
        found = await peer.any_job.submitted(ID)
        assert (found.job, found.owner, found.state) == ("j", "a", "loading")
        assert await peer.any_job.submitted("another-request") is None


@pytest.mark.parametrize("is_open", [False, True])
async def test_an_account_knows_which_jobs_of_other_peers_it_may_use(nursery, is_open):
    grants = [{}, {"for": []}, {"for": ["local@c"]}, {"for": ["local@a"]}, {"for": ["@members"], "user": "bob"}]
    peer = Peer(
        "a",
        nursery,
        {str(job): ("b", convert({"user": "local@b", **each}, PublishedJob)) for job, each in enumerate(grants)},
    )
    peer.is_open = lambda: is_open
    assert [job.usable for job in peer.any_job.known(LOCAL)] == [is_open, False, False, True, True]


@pytest.mark.parametrize(
    ("entry", "sites"),
    [({"held": {"b/cpu0": 1, "a/gpu0": 1}, "scaled": {"j-r1": {"c/cpu0": 1}}}, ["a", "b", "c"]), ({"held": 3}, [])],
)
def test_another_sites_job_is_listed_with_its_sites(entry, sites):
    assert status_from_gossip("j", "a", convert_valid(entry, PublishedJob), {}).sites == sites


@pytest.mark.parametrize(("kind", "arrived_at"), [("joined", 500), ("restarted", 500), ("dead", 0)])
async def test_a_job_is_expected_back_for_a_while_after_a_site_starts(nursery, autojump_clock, kind, arrived_at):
    entries = {"short": ("a", PublishedJob()), "stored": ("a", PublishedJob(dormant=1))}
    jobs = AnyJob(
        [], SimpleNamespace(site="b"), lambda: entries, None, servers=None, has_identity=False, restart_wait_s=120
    )
    send, events = trio.open_memory_channel(1)
    nursery.start_soon(jobs.run, lambda: nullcontext(events))
    await trio.sleep(500)
    send.send_nowait(Event(kind, "c"))
    await trio.sleep(1)
    assert [job.expected_by - arrived_at for job in jobs.known(LOCAL)] == [RETURN_S, RETURN_S + 120]
