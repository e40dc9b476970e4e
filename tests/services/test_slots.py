"""Calls have threads by kind: what users hold open never silences what peers ask, and too much is told."""

import socket
import threading
from contextlib import ExitStack, closing

import grpc
import pytest
import trio

from mesh.daemon.services import server
from mesh.daemon.services.slots import ALL_HELD_BYTES, HELD_BYTES, SIZES, Slots, lane_of
from mesh.errors import DeadlineExceeded, IdentityError, PeerBusy, RequestError
from mesh.identity.users.tokens import Principal
from mesh.rpc.channel import Connection
from mesh.wire.limits import MAX_FIELDS, MAX_REQUEST_BYTES
from mesh.wire.v1 import identity_pb2, mesh_pb2, mesh_pb2_grpc, peer_pb2, peer_pb2_grpc
from tests.support.serving import Open, serving


class Idle(mesh_pb2_grpc.MeshServicer):
    """Watchers are told once and then nothing, until their call ends."""

    async def Status(self, request, context):
        return mesh_pb2.Document(json="{}")

    async def Watch(self, request, context):
        await context.send(mesh_pb2.JobStatus(job=request.job))
        await trio.sleep_forever()


class Answering(peer_pb2_grpc.PeerServicer):
    async def Ping(self, request, context):
        return peer_pb2.Done()


for servicer, missing in (
    (Idle, ("Topology", "Plan", "Submit", "Jobs", "Cancel", "Generate")),
    (
        Answering,
        [method.name for method in peer_pb2.DESCRIPTOR.services_by_name["Peer"].methods if method.name != "Ping"],
    ),
):
    for name in missing:
        setattr(servicer, name, lambda self, request, context: None)
    servicer.__abstractmethods__ = frozenset()


@pytest.fixture(name="slots")
def _slots():
    return Slots({**SIZES, "watchers": 3, "users": 2})


@pytest.fixture(name="address")
def _address(slots):
    services = [
        (mesh_pb2_grpc.add_MeshServicer_to_server, Idle()),
        (peer_pb2_grpc.add_PeerServicer_to_server, Answering()),
    ]
    with serving(*services, slots=slots) as address:
        yield address


@pytest.fixture(name="client")
def _client(address):
    connection = Connection(address)
    yield connection
    connection.close()


def ask(client, method="Status"):
    return client.call(getattr(client.stub, method), mesh_pb2.StatusRequest(), method, 5.0)


def ping(client):
    return client.call(peer_pb2_grpc.PeerStub(client.transport).Ping, peer_pb2.Done(), "ping", 5.0)


def watch(client):
    call = client.begin(client.stub.Watch, mesh_pb2.JobRef(job="j"), timeout=10.0)
    try:
        return call, next(call)
    except grpc.RpcError as error:
        raise client.error(error, "the state of job j", 10.0) from None


def test_a_crowd_of_watchers_is_bounded_and_keeps_nobody_else_waiting(client, slots):
    with ExitStack() as held:
        for _ in range(3):
            held.callback(watch(client)[0].cancel)
        for _ in range(20):
            with pytest.raises(PeerBusy, match="cannot take Watch"):
                watch(client)
        assert ask(client).json == "{}"
        assert ping(client) == peer_pb2.Done()
        assert slots.refused == {"watchers": 20}


def test_a_watcher_that_leaves_makes_room_for_another(client):
    calls = [watch(client)[0] for _ in range(3)]
    calls[0].cancel()
    for _ in range(100):
        try:
            calls.append(watch(client)[0])
            break
        except PeerBusy:
            threading.Event().wait(0.02)
    assert len(calls) == 4
    for call in calls:
        call.cancel()


def test_requests_that_never_arrive_hold_up_nothing_but_their_own_kind(client):
    never = threading.Event()

    def nothing():
        never.wait(10)
        yield from ()

    method = client.transport.threaded().stream_unary("/mesh.wire.v1.Mesh/Status")
    # more than that kind has slots
    begun = [method.future(nothing()) for _ in range(6)]
    assert ping(client) == peer_pb2.Done()
    assert watch(client)[1].job == "j"
    with pytest.raises(PeerBusy):
        for _ in range(100):
            ask(client)
            threading.Event().wait(0.01)
    never.set()
    for call in begun:
        call.cancel()


def test_a_message_beyond_the_limit_is_the_requests_own_fault(client):
    with pytest.raises(grpc.RpcError) as raised:
        client.stub.Status(mesh_pb2.GenerateRequest(text="x" * MAX_REQUEST_BYTES), timeout=10.0)
    error = client.error(raised.value, "status", 10.0)
    assert isinstance(error, RequestError) and "larger than what the peer at" in str(error)


def test_what_peers_ask_shares_no_slots_with_what_users_or_strangers_ask():
    kinds = {}
    for module, service in ((mesh_pb2, "Mesh"), (identity_pb2, "Identity"), (peer_pb2, "Peer")):
        for method in module.DESCRIPTOR.services_by_name[service].methods:
            kinds[f"{service}/{method.name}"] = lane_of(f"/mesh.wire.v1.{service}/{method.name}")
    assert set(kinds.values()) == set(SIZES)
    peers = {kind for method, kind in kinds.items() if method.startswith("Peer/")}
    assert not peers & {kind for method, kind in kinds.items() if method.startswith("Mesh/")}
    assert [method for method, kind in kinds.items() if kind == "strangers"] == ["Identity/Enrol", "Identity/Reissue"]
    assert lane_of("/mesh.wire.v1.Peer/Ping") not in {lane_of("/mesh.wire.v1.Peer/Connect"), "owners"}


WATCH, GENERATE, EVENTS = "/mesh.wire.v1.Mesh/Watch", "/mesh.wire.v1.Mesh/Generate", "/mesh.wire.v1.Peer/Events"


def user(name):
    return Principal("user", name, "submit", b"", 0)


def test_an_owner_loads_and_connects_shards_on_all_devices_of_the_largest_site_at_once():
    slots, owner = Slots(), Principal("peer", "fra", "", b"", 0)
    with ExitStack() as held:
        for method in ("Prepare", "Connect") * 256:
            held.enter_context(slots.take(f"/mesh.wire.v1.Peer/{method}", owner))
    assert not slots.refused


def test_no_caller_takes_the_slots_of_others():
    slots = Slots({**SIZES, "watchers": 8})
    with ExitStack() as held:
        for name in ("ann", "bob", "cid", "dan"):
            for _ in range(2):
                held.enter_context(slots.take(WATCH, user(name)))
            with pytest.raises(PeerBusy):
                held.enter_context(slots.take(WATCH, user(name)))
        with pytest.raises(PeerBusy):
            held.enter_context(slots.take(WATCH, user("eve")))
        held.enter_context(slots.take(GENERATE, user("ann")))
        held.enter_context(slots.take(WATCH, Principal("peer", "fra", "", b"", 0)))
        for _ in range(8):  # whoever uses the machine itself has nobody to share with
            held.enter_context(slots.take(WATCH, Principal("local", "local", "administer", b"", 0)))
    with ExitStack() as held:
        held.enter_context(slots.take(WATCH, user("eve")))


def test_large_requests_are_held_within_a_bound_for_each_caller_and_for_all():
    slots, size = Slots(), 8 << 20
    with ExitStack() as held:

        def hold(name):
            held.enter_context(slots.take(GENERATE, user(name))).hold(size)

        for name in range(ALL_HELD_BYTES // HELD_BYTES):
            for _ in range(HELD_BYTES // size):
                hold(str(name))
            with pytest.raises(PeerBusy, match="all the large requests"):
                hold(str(name))
        with pytest.raises(PeerBusy):
            hold("another")
    with ExitStack() as held:
        hold("another")


class Closed:
    def admit(self, method, metadata):
        raise IdentityError("prove yourself")


def never_sent(client, service="Mesh", method="Status"):
    """A call of which the headers are sent, and not a byte more. Raises what the peer says."""
    over = threading.Event()

    def nothing():
        over.wait(10)
        yield from ()

    try:
        client.transport.threaded().stream_unary(f"/mesh.wire.v1.{service}/{method}")(nothing(), timeout=8)
    except grpc.RpcError as error:
        raise client.error(error, method, 8.0) from None
    finally:
        over.set()


def test_a_call_without_a_proof_is_refused_before_a_byte_of_its_request_is_read():
    with serving((mesh_pb2_grpc.add_MeshServicer_to_server, Idle()), guard=Closed()) as address:
        client = Connection(address)
        with pytest.raises(IdentityError, match="prove yourself"):
            never_sent(client)
        client.close()


@pytest.mark.parametrize("caller", [None, user("bob")])
def test_a_request_that_does_not_arrive_ends_its_call_and_frees_its_slot(monkeypatch, caller):
    monkeypatch.setattr(server, "READ_S", 0.2)
    monkeypatch.setattr(server, "STRANGER_READ_S", 0.2)
    slots = Slots({**SIZES, "users": 1})
    guard = Open()
    guard.caller = caller
    with serving((mesh_pb2_grpc.add_MeshServicer_to_server, Idle()), guard=guard, slots=slots) as address:
        client = Connection(address)
        for _ in range(2):
            with pytest.raises(DeadlineExceeded, match=r"did not arrive within 0\.2 s"):
                never_sent(client)
        monkeypatch.undo()
        assert ask(client).json == "{}"
        client.close()


def test_a_request_of_countless_tiny_parts_is_refused_before_it_is_parsed(client):
    messages = client.transport.unary_unary("/mesh.wire.v1.Mesh/Status")
    with pytest.raises(grpc.RpcError) as raised:
        messages(b"\x1a\x00" * (MAX_FIELDS + 20_000), timeout=10.0)
    assert "fields and elements" in str(client.error(raised.value, "status", 10.0))


def test_connections_are_few_and_those_that_never_greet_end(monkeypatch):
    monkeypatch.setattr(server, "MAX_CONNECTIONS", 3)
    options = {**dict(server._OPTIONS), "grpc.server_handshake_timeout_ms": 500}
    monkeypatch.setattr(server, "_OPTIONS", tuple(options.items()))
    with serving((mesh_pb2_grpc.add_MeshServicer_to_server, Idle())) as address, ExitStack() as crowd:
        host, _, port = address.rpartition(":")
        silent = [crowd.enter_context(socket.create_connection((host, int(port)), 10)) for _ in range(10)]
        for stranger in silent:
            while stranger.recv(1000):
                pass
        client = Connection(address)
        assert ask(client).json == "{}"
        client.close()


def test_a_client_whose_idle_connection_was_ended_connects_again_by_itself(monkeypatch):
    options = {**dict(server._OPTIONS), "grpc.max_connection_idle_ms": 100}
    monkeypatch.setattr(server, "_OPTIONS", tuple(options.items()))
    with serving((mesh_pb2_grpc.add_MeshServicer_to_server, Idle())) as address, closing(Connection(address)) as client:
        idle = threading.Semaphore(0)
        client.transport.threaded().subscribe(lambda state: state is grpc.ChannelConnectivity.IDLE and idle.release())
        assert idle.acquire(timeout=10)  # it has not connected yet
        for _ in range(3):
            assert ask(client).json == "{}"
            assert idle.acquire(timeout=10)
