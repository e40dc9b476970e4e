"""The connecting end of channels."""

from __future__ import annotations

import os
import time

from transport.base import Fabric
from transport.channels.channel import Channel
from transport.channels.sending import Clock
from transport.deadlines import STALL_TIMEOUT_S
from transport.errors import TransportError
from transport.wire.codec import Keys
from transport.wire.handshake import RANDOM_BYTES, Entropy, read_welcome, write_hello


def connect_channel(
    fabric: Fabric,
    address: bytes,
    *,
    name: str,
    key: bytes | None,
    hello: bytes,
    seal: bool = True,
    delay_s: float = 0.0,
    silence_s: float | None = None,
    stall_timeout_s: float = STALL_TIMEOUT_S,
    clock: Clock = time.monotonic_ns,
    entropy: Entropy = os.urandom,
) -> Channel:
    """Open a channel to an `Acceptor`, without blocking.

    Args:
        fabric: This end's fabric.
        address: The `Acceptor.address` of the other end, which is called the neighbour.
        name: The neighbour's name, for error messages.
        key: 32 bytes that both ends know. None turns authentication and encryption off.
        hello: A short name of the channel, which the acceptor expects. It travels in clear text.
        seal: Whether the key also encrypts the traffic. It authenticates both ends in any case.
        delay_s: An emulated one-way delay of incoming messages, in seconds.
        silence_s: The heartbeat timeout, which the neighbour must set too. The channel breaks after a longer silence
            while this end polls. Leave it at None if the neighbour may compute for long.
        stall_timeout_s: How many seconds a transfer in either direction may take, on top of its time on the wire,
            before it counts as stalled.
        clock: A monotonic clock in nanoseconds, which tests replace.
        entropy: A source of random bytes, which tests replace.

    Returns:
        The channel. You may send at once: the messages leave when `Channel.poll` has seen the neighbour's answer.

    Raises:
        AddressError: The address is malformed, or belongs to another backend.

    Example:
        key = os.urandom(32)
        fabric = transport.open_fabric("tcp")
        acceptor = transport.Acceptor(fabric, fabric.listen("127.0.0.1"))
        acceptor.expect(b"greeting", name="client", key=key)
        to_server = transport.connect_channel(fabric, acceptor.address, name="server", key=key, hello=b"greeting")
        while not (accepted := acceptor.poll()):
            fabric.wait(0.1)
        [(hello, to_client)] = accepted
        to_client.send(b"", b"Welcome")
        print(bytes(to_server.receive(timeout_s=10).payload))
        fabric.close()
    """
    random = entropy(RANDOM_BYTES)
    message = write_hello(hello, key, random, seal=seal)
    try:
        pipe = fabric.connect(address)
        pipe.send((message,))
    except TransportError as error:
        raise type(error)(f"{name}: {error}") from None

    def welcomed(data: memoryview) -> Keys:
        keys = read_welcome(data, message, key, random)
        return keys.connector, keys.acceptor

    return Channel(
        fabric,
        pipe,
        welcomed,
        name=name,
        delay_s=delay_s,
        silence_s=silence_s,
        stall_timeout_s=stall_timeout_s,
        sealed=key is not None and seal,
        clock=clock,
    )
