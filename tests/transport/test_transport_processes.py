"""What a channel promises across processes: messages, death noticed at both ends, nothing left."""

from __future__ import annotations

import signal
import weakref

import numpy as np
import pytest

from tests.support.transport.harness import PROCESSES, Neighbour, until
from transport import ChannelBroken, ChannelClosed

KEY = bytes(range(32))


@pytest.fixture(params=PROCESSES)
def process_backend(request):
    return request.param


@pytest.mark.parametrize("key", [None, KEY], ids=["unsealed", "sealed"])
@pytest.mark.in_ci(rows=2)
def test_messages_of_any_size_come_back_from_another_process(process_backend, key):
    with Neighbour(process_backend, "echo", key) as neighbour:
        channel = neighbour.channel
        for size in (0, 1, 2304, 40_000, 1 << 20, 8 << 20):
            data = bytes([size & 255]) * size
            channel.send(b"meta", data, kind=7)
            message = channel.receive(30)
            assert (message.kind, message.meta, bytes(message.payload)) == (7, b"meta", data)
        neighbour.channel.close()
        neighbour.fabric.close()
        assert neighbour.process.wait(10) == 0
        assert neighbour.process.stdout.read().strip() == "ChannelClosed"


def test_a_killed_neighbour_ends_a_wait_for_it(process_backend):
    with Neighbour(process_backend, "idle") as neighbour:
        channel = neighbour.channel
        assert channel.receive(30).meta == b"ready"
        neighbour.process.send_signal(signal.SIGKILL)
        with pytest.raises(ChannelBroken, match="child"):  # and not TransportTimeout
            channel.receive(10)
        with pytest.raises(ChannelBroken, match="child"):
            channel.send(b"late")


def test_a_neighbour_killed_in_the_middle_of_long_messages_is_noticed_and_they_are_freed(process_backend):
    with Neighbour(process_backend, "echo") as neighbour:
        channel = neighbour.channel
        messages = [np.zeros(8 << 20, np.uint8) for _ in range(6)]
        references = list(map(weakref.ref, messages))
        while messages:
            channel.send(b"", messages.pop().data)
        channel.receive(30)
        neighbour.process.send_signal(signal.SIGKILL)
        with pytest.raises(ChannelBroken, match="child"):
            for _ in range(6):
                channel.receive(10)
        until(lambda: all(reference() is None for reference in references), neighbour.fabric)


def test_a_neighbour_that_leaves_in_good_order_is_closed_not_broken(process_backend):
    with Neighbour(process_backend, "leave", KEY) as neighbour:
        assert neighbour.channel.receive(30).meta == b"ready"
        with pytest.raises(ChannelClosed, match="child"):
            neighbour.channel.receive(10)
        assert neighbour.process.wait(10) == 0


def test_an_abort_is_noticed_by_the_neighbour(process_backend):
    with Neighbour(process_backend, "echo") as neighbour:
        neighbour.channel.send(b"x")
        neighbour.channel.receive(30)
        neighbour.channel.abort()
        neighbour.fabric.close()
        assert neighbour.process.wait(10) == 0
        assert neighbour.process.stdout.read().strip() == "ChannelBroken"
