"""The loop that joins pairs of sockets, here in the test's own process."""

import socket
from contextlib import ExitStack

import pytest
import trio

from transport.links import splice
from transport.tcp.handover import rights


@pytest.fixture(name="join")
async def _join(nursery):
    """`join(**order)` gives the outer ends of two connections whose inner ends were sent with the order."""
    with ExitStack() as stack:
        ours, theirs = map(stack.enter_context, socket.socketpair())
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        nursery.start_soon(splice.SpliceLoop(1e9).run, theirs)

        def join(**order):
            outer = [socket.create_connection(listener.getsockname()) for _ in range(2)]
            with listener.accept()[0] as one, listener.accept()[0] as other:
                ours.sendmsg([splice.SpliceOrder(**order).encode()], rights(one.fileno(), other.fileno()))
            return [stack.enter_context(trio.socket.from_stdlib_socket(sock)) for sock in outer]

        join.order = lambda **order: ours.send(splice.SpliceOrder(**order).encode())
        join.acknowledgements = lambda: ours.recv(64, socket.MSG_DONTWAIT)
        yield join
        nursery.cancel_scope.cancel()


async def carries(one, other):
    try:
        await one.send(b"x")
        return await other.recv(1) == b"x"
    except ConnectionError:
        return False


async def test_a_half_closed_connection_carries_the_answer_and_does_not_stay_for_ever(join, monkeypatch):
    one, other = join(tags=["a"])
    one.shutdown(socket.SHUT_WR)
    assert await other.recv(1) == b""
    assert await carries(other, one)
    monkeypatch.setattr(splice, "HALF_CLOSED_S", 0.0)
    one, other = join(tags=["a"])
    one.shutdown(socket.SHUT_WR)
    with pytest.raises(ConnectionResetError):
        await one.recv(1)


async def test_a_tag_resets_its_pairs_and_no_others(join):
    first, second = join(tags=["a", "#1"]), join(tags=["a", "#2"])
    assert await carries(*first)
    join.order(close="#1")
    with pytest.raises(ConnectionResetError):
        await first[0].recv(1)
    assert await carries(*second) and join.acknowledgements() == b"+++"


async def test_neither_strangers_nor_one_member_take_the_room_of_others(join, monkeypatch):
    monkeypatch.setattr(splice, "MAX_UNTAGGED", 1)
    monkeypatch.setattr(splice, "MAX_PAIRS_OF_PAYER", 1)
    orders = [{"tags": []}] * 2 + [{"tags": ["a"], "payer": "a"}] * 2 + [{"tags": ["b"], "payer": "b"}]
    assert [await carries(*join(**order)) for order in orders] == [True, False, True, False, True]
