"""gRPC handlers run in trio: results, errors, streams, and what happens when the caller goes away."""

import threading
from contextlib import asynccontextmanager

import grpc
import pytest
import trio
import trio.lowlevel

from mesh.daemon.services.server import AuthInterceptor, GrpcServer
from mesh.daemon.services.slots import Slots
from mesh.errors import AddressInUse, JobNotFound, MeshError
from mesh.rpc.channel import Connection
from mesh.rpc.patience import STEADY
from mesh.rpc.server_bridge import STREAM_BUFFER, Bridge
from mesh.wire.v1 import mesh_pb2, mesh_pb2_grpc
from tests.support.serving import Open


class Servicer(mesh_pb2_grpc.MeshServicer):
    def __init__(self):
        self.work = None
        self.source = None

    async def Status(self, request, context):
        return await self.work()

    async def Watch(self, request, context):
        await self.source(context.send)


Servicer.__abstractmethods__ = frozenset()


@asynccontextmanager
async def serving():
    servicer = Servicer()
    service = (mesh_pb2_grpc.add_MeshServicer_to_server, servicer)
    server = GrpcServer([service], AuthInterceptor(Bridge(), Open(), Slots()), "127.0.0.1:0")
    connection = Connection(f"127.0.0.1:{await server.start()}")
    try:
        with trio.fail_after(10):
            yield servicer, connection
    finally:
        connection.close()
        with trio.CancelScope(shield=True):
            await server.stop()


def status(connection, timeout_s=5.0):
    return connection.call(connection.stub.Status, mesh_pb2.StatusRequest(), "status", timeout_s)


async def test_a_call_runs_in_trio_and_answers():
    async with serving() as (servicer, connection):
        home = threading.get_ident()

        async def work():
            await trio.lowlevel.checkpoint()
            return mesh_pb2.Document(json=str(threading.get_ident() == home))

        servicer.work = work
        assert (await trio.to_thread.run_sync(status, connection)).json == "True"


async def test_an_error_keeps_its_class_and_words():
    async with serving() as (servicer, connection):

        async def work():
            raise JobNotFound("no job 'x'")

        servicer.work = work
        with pytest.raises(JobNotFound, match="no job 'x'"):
            await trio.to_thread.run_sync(status, connection)


async def test_a_defect_in_a_handler_ends_the_call_and_nothing_else():
    async with serving() as (servicer, connection):

        async def broken():
            raise ValueError("a defect")

        async def source(send):
            await send(mesh_pb2.JobStatus(job="one"))
            raise ValueError("a defect")

        servicer.work, servicer.source = broken, source
        with pytest.raises(MeshError):
            await trio.to_thread.run_sync(status, connection)
        with pytest.raises(grpc.RpcError):
            await trio.to_thread.run_sync(lambda: list(connection.stub.Watch(mesh_pb2.JobRef())))

        async def fine():
            return mesh_pb2.Document(json="fine")

        servicer.work = fine
        assert (await trio.to_thread.run_sync(status, connection)).json == "fine"


async def test_a_caller_that_goes_away_ends_the_task():
    async with serving() as (servicer, connection):
        ended = trio.Event()

        async def work():
            try:
                await trio.sleep_forever()
            finally:
                ended.set()

        servicer.work = work
        with pytest.raises(MeshError):
            await trio.to_thread.run_sync(status, connection, 0.2)
        await ended.wait()


async def test_what_fails_in_a_handler_because_its_caller_went_away_ends_nothing_else(caplog):
    async with serving() as (servicer, connection):
        begun, ended = trio.Event(), trio.Event()

        async def fail_on_the_way_out():
            try:
                begun.set()
                await trio.sleep_forever()
            finally:
                ended.set()
                raise ValueError("nothing could be tidied up")

        async def work():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fail_on_the_way_out)
                await trio.sleep_forever()

        servicer.work = work
        call = connection.stub.Status.future(mesh_pb2.StatusRequest())
        await begun.wait()
        call.cancel()
        await ended.wait()
        servicer.work = answer
        assert (await trio.to_thread.run_sync(status, connection)).json == "still there"
    assert "nothing could be tidied up" in caplog.text


async def answer():
    return mesh_pb2.Document(json="still there")


async def test_a_stream_arrives_in_order_and_closing_it_ends_the_source():
    async with serving() as (servicer, connection):
        closed = trio.Event()

        async def source(send):
            try:
                for number in range(10**9):
                    await send(mesh_pb2.JobStatus(epoch=number))
            finally:
                closed.set()

        servicer.source = source

        def read():
            call = connection.stub.Watch(mesh_pb2.JobRef())
            numbers = [next(call).epoch for _ in range(500)]
            call.cancel()
            return numbers

        assert await trio.to_thread.run_sync(read) == list(range(500))
        await closed.wait()


async def test_a_source_that_cannot_begin_is_an_error_of_the_call():
    async with serving() as (servicer, connection):

        async def source(send):
            raise JobNotFound("no such job")

        servicer.source = source

        def read():
            try:
                list(connection.stub.Watch(mesh_pb2.JobRef()))
            except grpc.RpcError as error:
                return connection.error(error, "watch", 1.0)
            return None

        assert isinstance(await trio.to_thread.run_sync(read), JobNotFound)


async def test_a_source_waits_for_a_caller_that_does_not_read():
    async with serving() as (servicer, connection):
        sent, full = 0, trio.Event()
        item = mesh_pb2.JobStatus(error="x" * (1 << 20))

        async def source(send):
            nonlocal sent
            while True:
                with trio.move_on_after(0.5 if sent >= STREAM_BUFFER else 60) as waited:
                    await send(item)
                if waited.cancelled_caught:
                    return full.set()
                sent += 1

        servicer.source = source
        call = connection.threaded_stub_with(STEADY).Watch(mesh_pb2.JobRef())
        await full.wait()
        assert STREAM_BUFFER <= sent < 2 * STREAM_BUFFER
        assert len(await trio.to_thread.run_sync(list, call)) == sent


async def test_stopping_ends_calls_in_progress_and_their_tasks():
    ended = trio.Event()
    async with serving() as (servicer, connection):
        begun = trio.Event()

        async def work():
            begun.set()
            try:
                await trio.sleep_forever()
            finally:
                ended.set()

        servicer.work = work
        call = connection.threaded_stub_with(STEADY).Status.future(mesh_pb2.StatusRequest())
        await begun.wait()
    assert ended.is_set()
    assert await trio.to_thread.run_sync(call.exception, 30) is not None


async def test_stopping_waits_for_a_handler_that_is_slow_to_end_and_prints_no_traceback(capfd, caplog):
    begun, ended = trio.Event(), trio.Event()

    async def source(send):
        begun.set()
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.sleep(1.5)  # as on a busy machine
            ended.set()

    async with serving() as (servicer, connection):
        servicer.source = source
        call = connection.threaded_stub_with(STEADY).Watch(mesh_pb2.JobRef())
        await begun.wait()
    assert ended.is_set()
    assert await trio.to_thread.run_sync(call.exception, 30) is not None
    assert "Traceback" not in capfd.readouterr().err and not caplog.records


async def test_a_start_that_is_cancelled_leaves_nothing_behind():
    server = GrpcServer([], AuthInterceptor(Bridge(), Open(), Slots()), "127.0.0.1:0")
    before = threading.active_count()
    with trio.CancelScope() as scope:
        scope.cancel()
        await server.start()
    assert scope.cancelled_caught and threading.active_count() == before


async def test_a_port_that_is_taken_is_told_and_leaves_nothing_behind():
    async with serving() as (_, connection):
        before = threading.active_count()
        with pytest.raises(AddressInUse, match="the TCP port is taken"):
            await GrpcServer([], AuthInterceptor(Bridge(), Open(), Slots()), connection.address).start()
        while threading.active_count() > before:
            await trio.sleep(0.01)


async def test_an_idle_connection_outlives_pings():
    """gRPC sends some by itself. The frames are those of RFC 9113: length, type, flags, stream."""
    settings, ping = bytes((0, 0, 0, 4, 0, 0, 0, 0, 0)), bytes((0, 0, 8, 6, 0, 0, 0, 0, 0)) + bytes(8)
    async with serving() as (_, connection):
        host, port = connection.address.split(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + 10 * ping)
            data, kinds = b"", []
            while kinds.count(6) < 10:
                data += await stream.receive_some(4096)
                while len(data) >= 9 and len(data) >= 9 + (length := int.from_bytes(data[:3], "big")):
                    kinds.append(data[3])
                    data = data[9 + length :]
                assert 7 not in kinds, "it was told to go away"
