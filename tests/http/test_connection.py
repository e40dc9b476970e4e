"""What a connection is sent leaves in as few pieces as can be, in order, and ends with its client."""

from contextlib import asynccontextmanager

import trio
import trio.testing

from mesh.daemon.http.connection import HttpConnection, WriteBatcher


@asynccontextmanager
async def connected():
    """A connection, and its client's end."""
    here, there = trio.socket.socketpair()
    async with WriteBatcher.open() as outbox, trio.SocketStream(there) as client:
        connection = HttpConnection(trio.SocketStream(here), outbox)
        with trio.fail_after(10):
            yield connection, client
        await trio.aclose_forcefully(connection)


async def test_what_is_sent_in_one_turn_of_the_loop_arrives_together():
    async with connected() as (connection, client):
        await connection.send_all(b"one ")
        connection.send(b"two ")
        connection.send(b"three")
        assert await client.receive_some() == b"one two three"


async def test_a_slow_client_gets_everything_in_order_and_holds_up_whoever_sends():
    pieces = [bytes([number]) * (1 << 20) for number in range(8)]
    async with connected() as (connection, client), trio.open_nursery() as nursery:

        async def send():
            for piece in pieces:
                await connection.send_all(piece)
            await connection.aclose()

        nursery.start_soon(send)
        await trio.testing.wait_all_tasks_blocked()
        assert connection.behind
        assert b"".join([data async for data in client]) == b"".join(pieces)


async def test_a_connection_ends_with_its_client_but_not_before_its_requests():
    async with connected() as (connection, client):
        await client.aclose()
        with connection.life:
            with connection.request():
                assert await connection.receive_some() == b""
                await trio.lowlevel.checkpoint()
            await trio.sleep_forever()


async def test_a_connection_ends_when_its_client_takes_nothing_more():
    async with connected() as (connection, client):
        await client.aclose()
        with connection.life:
            connection.send(b"lost")
            await trio.sleep_forever()


async def test_a_write_after_closing_ends_that_connection_alone():
    async with connected() as (connection, _):
        await connection.aclose()
        with connection.life:
            connection.send(b"late")
            await trio.sleep_forever()
