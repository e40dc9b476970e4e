"""What only TCP can suffer: strangers."""

from __future__ import annotations

import random
import select
import socket
import struct
import time
from contextlib import ExitStack

import pytest

from tests.support.transport.harness import until
from transport import AddressError, ChannelBroken, ChannelClosed, open_fabric
from transport.place import BindAddress
from transport.tcp.preface import MAGIC, Endpoint, endpoint


@pytest.fixture
def fabric():
    fabric = open_fabric("tcp")
    yield fabric
    fabric.close()


def test_random_bytes_at_the_listener_change_nothing(fabric):
    listener = fabric.listen()
    host, port, cookie = endpoint(listener.address)
    rng = random.Random(1)
    hostile = [rng.randbytes(rng.randrange(1, 400)) for _ in range(60)]
    hostile += [
        MAGIC,
        MAGIC + bytes(33),
        MAGIC + cookie[:-1] + bytes([cookie[-1] ^ 1]) + bytes(17),
        MAGIC + cookie + bytes(16) + b"\1",
        b"GET / HTTP/1.1\r\n\r\n",
    ]
    sockets = []
    for data in hostile:
        sock = socket.create_connection((host, port))
        sock.sendall(data)
        sockets.append(sock)
        fabric.progress()
    for _ in range(50):
        fabric.progress()
    assert listener.accept() is None
    pipe = fabric.connect(listener.address)
    pipe.send((b"honest",))
    accepted = until(listener.accept, fabric)
    assert bytes(until(accepted.take, fabric)) == b"honest"
    for sock in sockets:
        sock.close()


@pytest.mark.parametrize(
    "record", [struct.pack("<Q", 1 << 56 | 1 << 40), struct.pack("<Q", 77 << 56 | 5), b"\xff" * 64]
)
def test_a_record_no_honest_end_sends_breaks_only_its_pipe(fabric, record):
    listener = fabric.listen()
    host, port, cookie = endpoint(listener.address)
    with socket.create_connection((host, port)) as sock:
        sock.sendall(MAGIC + cookie + bytes(17))
        accepted = until(listener.accept, fabric)
        accepted.trust()
        sock.sendall(record)
        with pytest.raises(ChannelBroken, match="protocol"):
            until(accepted.take, fabric)


def test_a_silent_stranger_is_dropped_after_a_while(fabric, monkeypatch):
    monkeypatch.setattr("transport.tcp.fabric._STRANGER_S", 0.05)
    listener = fabric.listen()
    host, port, _ = endpoint(listener.address)
    with socket.create_connection((host, port)) as sock:
        until(lambda: listener._strangers, fabric)
        until(lambda: not listener._strangers, fabric)
        sock.settimeout(1)
        assert sock.recv(1) == b""


def test_of_a_hundred_strangers_only_the_latest_64_are_kept(fabric):
    listener = fabric.listen()
    host, port, _ = endpoint(listener.address)
    sockets = [socket.create_connection((host, port)) for _ in range(100)]
    until(lambda: len(select.select(sockets, [], [], 0)[0]) == 36, fabric)  # a closed socket is readable
    assert select.select(sockets, [], [], 0)[0] == sockets[:36]
    for sock in sockets:
        sock.close()


def test_who_has_the_cookie_is_not_dropped_for_a_crowd(fabric):
    listener = fabric.listen()
    host, port, _ = endpoint(listener.address)
    before = [socket.create_connection((host, port)) for _ in range(3)]
    pipe = fabric.connect(listener.address)
    after = [socket.create_connection((host, port)) for _ in range(100)]
    pipe.send((b"honest",))
    accepted = until(listener.accept, fabric)
    assert bytes(until(accepted.take, fabric)) == b"honest"
    for sock in (*before, *after):
        sock.close()


def test_nobody_listening_is_an_address_error_on_use(fabric):
    listener = fabric.listen()
    address = listener.address
    listener.close()
    try:
        pipe = fabric.connect(address)
        with pytest.raises(AddressError, match="nobody listens"):
            until(pipe.take, fabric)
    except AddressError as error:
        assert "refused" in str(error)


def test_a_host_name_is_refused_because_looking_it_up_would_block(fabric):
    with pytest.raises(AddressError, match="numeric"):
        fabric.listen(BindAddress("localhost"))


@pytest.fixture
def unanswered():
    """Host and port where the kernel leaves connections unanswered, because the backlog is full."""
    with ExitStack() as stack:
        blocked = stack.enter_context(socket.socket())
        blocked.bind(("127.0.0.1", 0))
        blocked.listen(0)
        for _ in range(3):
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(blocked.getsockname())
        time.sleep(0.05)
        yield blocked.getsockname()


def test_a_neighbour_that_never_completes_the_connection_is_given_up(fabric, unanswered, monkeypatch):
    monkeypatch.setattr("transport.tcp.connection.CONNECT_S", 0.05)
    pipe = fabric.connect(Endpoint(*unanswered, bytes(16)).address)
    with pytest.raises(ChannelBroken, match="no connection within"):
        until(pipe.take, fabric)


def test_a_stream_that_never_connects_does_not_keep_a_pipe_from_saying_goodbye(fabric, unanswered):
    listener = fabric.listen()
    pipe = fabric.connect(listener.address)
    pipe.send((b"honest",))
    accepted = until(listener.accept, fabric)
    assert bytes(until(accepted.take, fabric)) == b"honest"
    accepted.trust()
    further = socket.socket()
    further.setblocking(False)
    further.connect_ex(unanswered)
    assert pipe.bundle.join(further, b"a preface")
    pipe.close()
    with pytest.raises(ChannelClosed):
        until(accepted.take, fabric)
