"""Listening within a range of ports, and saying so where that cannot be."""

import socket

import pytest

from tests.support.transport.harness import connect_pair
from transport import AddressError, open_fabric
from transport.place import BindAddress, listening
from transport.tcp.preface import endpoint, readdressed


@pytest.fixture
def free():
    """Two ports in a row that nobody has."""
    for first in range(23000, 60000, 7):
        with socket.socket() as one, socket.socket() as two:
            try:
                one.bind(("127.0.0.1", first))
                two.bind(("127.0.0.1", first + 1))
            except OSError:
                continue
            return first
    raise AssertionError("no two ports in a row are free")


def test_listeners_take_the_ports_of_the_range_and_then_say_that_none_is_left(free):
    place = BindAddress("127.0.0.1", "", free, free + 1)
    with listening(place) as one, listening(place) as two:
        assert [sock.getsockname()[1] for sock in (one, two)] == [free, free + 1]
        with pytest.raises(
            AddressError, match=rf"none of the ports {free}-{free + 1} is free on 127.0.0.1 .*worker_ports"
        ):
            listening(place)


def test_a_port_is_free_again_at_once_though_its_last_connection_lingers(free):
    place = BindAddress("127.0.0.1", "", free, free)
    with listening(place) as listener, socket.create_connection(("127.0.0.1", free)):
        accepted, _ = listener.accept()
        accepted.close()  # the end that closes first keeps the connection in TIME_WAIT
    listening(place).close()


def test_a_host_that_is_not_of_this_machine_is_no_matter_of_ports(free):
    with pytest.raises(AddressError, match=r"cannot listen on 203\.0\.113\.9"):
        listening(BindAddress("203.0.113.9", "", free, free + 1))


def test_a_listener_tells_the_host_that_others_are_to_use(free):
    fabric = open_fabric("tcp")
    listener = fabric.listen(BindAddress("127.0.0.1", "gate.example", free, free + 1))
    assert endpoint(listener.address)[:2] == ("gate.example", free)
    with pytest.raises(AddressError, match="not a numeric"):
        fabric.connect(listener.address)
    fabric.connect(readdressed(listener.address, "127.0.0.1", free)).close()
    fabric.close()


def test_channels_of_every_kind_keep_to_the_range(backend, fabrics, free):
    near, far = fabrics
    pair = connect_pair(near, far, key=bytes(32), place=BindAddress("127.0.0.1", "", free, free + 1))
    pair[0].send(b"", b"hello")
    assert bytes(pair[1].receive(5).payload) == b"hello"
