"""Subflows over real sockets: agreed on, filled, overtaken by parity, and ended as one pipe."""

from __future__ import annotations

import math
import random
import socket
import sys
import time

import pytest
import trio

from tests.support.transport.harness import until
from transport import Acceptor, ChannelBroken, ChannelClosed, connect_channel, open_fabric
from transport.links.copying import keep_alive
from transport.links.forwarding import LegTuner, dial_unpaced
from transport.tcp.congestion import system_default, unpaced
from transport.tcp.fabric import _tune
from transport.tcp.preface import FIRST_SUBFLOW, Preface
from transport.tcp.records import FIRST_CONNECTION_RECORDS, LOSSES, POSITION
from transport.tcp.stripes import cut
from transport.tcp.subflows import MAX_RETRIES, REFILL_S, SUBFLOWS, Subflow

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="these tests read the congestion control of sockets")
KEY = bytes(range(32))


@pytest.fixture
def pair(monkeypatch):
    """Two channels on what counts as a wide link, the connecting end first."""
    monkeypatch.setattr("transport.tcp.bulk_streams.WIDE_RTT_S", 0.0)
    monkeypatch.setattr("transport.tcp.subflows.RETRY_S", math.inf)  # or a slow test sees a dropped subflow return
    near, far = open_fabric("tcp"), open_fabric("tcp")
    near.linger_s = far.linger_s = 0.2
    acceptor = Acceptor(far, far.listen())
    acceptor.expect(b"hello", name="connector", key=KEY)
    channel = connect_channel(near, acceptor.address, name="acceptor", key=KEY, hello=b"hello")
    ((_, accepted),) = until(acceptor.poll, near, far)
    until(lambda: channel.check() or channel.established, near, far)
    yield channel, accepted
    near.close()
    far.close()


@pytest.fixture(params=["forwards", "backwards"])
def striped(request, pair):
    for end in pair:
        end.stripe()
    until(lambda: all(sum(s.ready for s in subflows(end)) == SUBFLOWS for end in pair), *(end.fabric for end in pair))
    return pair if request.param == "forwards" else pair[::-1]


def subflows(channel):
    return channel._pipe.subflows.members


def receive(channel, other):
    return until(channel.poll, other.fabric)


def congestion(sock):
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0").decode()


@pytest.fixture
def withheld(monkeypatch):
    """The stripes that were not sent, as (subflow, record); the test says by `count` how many of the next ones."""
    send = Subflow.send

    class Withheld(list):
        count = 0

        def release(self):
            for subflow, record in self:
                subflow.ready = True
                send(subflow, record)

    held = Withheld()

    def send_or_withhold(subflow, record):
        if len(held) < held.count:
            held.append((subflow, record))
            subflow.ready = False  # as after a loss, nothing overtakes the stripe on its subflow
        else:
            send(subflow, record)

    monkeypatch.setattr(Subflow, "send", send_or_withhold)
    return held


def test_short_and_long_messages_arrive_whole_and_in_order(striped):
    sender, receiver = striped
    draw = random.Random(0)
    data = [draw.randbytes(draw.choice((0, 64, 8192, 65537, 300_000, 1_500_000))) for _ in range(40)]
    for number, payload in enumerate(data):
        sender.send(b"%d" % number, payload)
    for number, payload in enumerate(data):
        message = receive(receiver, sender)
        assert (message.meta, bytes(message.payload)) == (b"%d" % number, payload)
    assert any(each.has_sent for each in subflows(sender))
    until(lambda: not sender.pending_bytes, sender.fabric, receiver.fabric)


def test_only_subflows_leave_the_systems_congestion_control(striped):
    for end in striped:
        assert {congestion(each.connection.sock) for each in subflows(end)} == {"reno"}
        assert congestion(end._pipe._connection.sock) == system_default()


def test_a_message_does_not_wait_for_a_lost_stripe(striped, withheld):
    sender, receiver = striped
    withheld.count = 1
    sender.send(b"first", bytes(range(256)) * 32)
    assert receive(receiver, sender).payload == bytes(range(256)) * 32
    withheld.release()
    sender.send(b"second")
    assert receive(receiver, sender).meta == b"second"


def test_a_goodbye_waits_for_the_stripes_before_it(striped, withheld):
    sender, receiver = striped
    sender.fabric.linger_s = 10.0
    withheld.count = 2
    sender.send(b"last")
    sender.close()
    until(lambda: receiver.check() or receiver._pipe._receiver.silent, sender.fabric, receiver.fabric)
    withheld.release()
    assert receive(receiver, sender).meta == b"last"
    with pytest.raises(ChannelClosed):
        receive(receiver, sender)


def test_stripes_that_can_no_longer_come_break_the_channel(striped, withheld):
    sender, receiver = striped
    withheld.count = 2
    sender.send(b"lost")
    sender.close()
    with pytest.raises(ChannelBroken):
        receive(receiver, sender)


def test_what_arrived_before_a_break_is_delivered(striped):
    sender, receiver = striped
    sender.send(b"last", bytes(8192))
    sender.abort()
    assert receive(receiver, sender).meta == b"last"
    with pytest.raises(ChannelBroken):
        receive(receiver, sender)


def test_a_reset_subflow_breaks_the_channel_only_if_it_has_carried_stripes(striped):
    sender, receiver = striped
    group = receiver._pipe.subflows
    group.drop(group.members[0], ConnectionResetError())
    until(lambda: len(subflows(sender)) < SUBFLOWS, sender.fabric)
    sender.send(b"goes on")
    assert receive(receiver, sender).meta == b"goes on"
    group.release(reset=True)
    with pytest.raises(ChannelBroken):
        receive(sender, receiver)


def test_messages_behind_a_missing_one_are_held_up_to_a_limit(striped, withheld, monkeypatch):
    monkeypatch.setattr("transport.tcp.stripes._HELD_BYTES", 20_000)
    sender, receiver = striped
    withheld.count = 2
    for number in range(9):
        sender.send(b"%d" % number, bytes(0 if number == 0 else 1_100_000 if number == 5 else 8192))
    until(lambda: receiver._pipe._receiver.holds_back, sender.fabric, receiver.fabric)
    assert receiver.poll() is None
    withheld.release()
    assert [receive(receiver, sender).meta for _ in range(9)] == [b"%d" % number for number in range(9)]


def test_a_stale_stripe_does_not_lift_the_limit_on_held_stripes(striped, monkeypatch):
    monkeypatch.setattr("transport.tcp.stripes._HELD_BYTES", 100)
    sender, receiver = striped
    order = receiver._pipe._receiver.order
    subflows(sender)[0].send(b"".join(next(cut(number, bytes(200), 2, 0)) for number in (99, 0)))
    until(lambda: order.full, receiver.fabric)
    subflows(sender)[0].send(next(cut(100, bytes(200), 2, 0)))
    for _ in range(10):
        receiver.fabric.progress()
    assert set(order._partial) == {99}


@pytest.mark.parametrize("which", ["first", "subflow", "bulk"])
def test_a_silent_connection_breaks_the_channel_only_with_data_in_flight(striped, monkeypatch, which):
    sender, receiver = striped
    pipe = sender._pipe
    pipe.open_streams(1)
    until(lambda: any(each.open for each in pipe.bundle.streams), sender.fabric, receiver.fabric)
    connections = {"first": pipe._connection, "subflow": subflows(sender)[0].connection, "bulk": pipe.bundle.streams[0]}
    silent = connections[which].info()._replace(received_s=30.0, in_flight=False)
    monkeypatch.setattr(connections[which], "info", lambda: silent)
    pipe._listen_for_life()
    sender.check()
    silent = silent._replace(in_flight=True)
    pipe._listen_for_life()
    with pytest.raises(ChannelBroken, match="has not answered for 30 s"):
        receive(sender, receiver)


def test_gaps_that_only_the_receiver_sees_are_reported_to_the_sender(striped, monkeypatch):
    sender, receiver = striped
    reports = []
    monkeypatch.setattr(sender._pipe.subflows.policy, "saw_loss", lambda: reports.append(True))
    monkeypatch.setattr(receiver._pipe.subflows, "saw_gaps", lambda: True)
    receiver._pipe._received_at = 0.0
    until(lambda: reports, sender.fabric, receiver.fabric)


def test_subflows_that_are_refused_leave_the_channel_on_its_first_connection(pair):
    near, far = pair
    for listener in tuple(far.fabric.listeners):
        listener.close()
    for end in pair:
        end.stripe()
    for sender, receiver in (pair[::-1], pair):
        sender.send(b"plain", bytes(8192))
        assert receive(receiver, sender).meta == b"plain"
    until(lambda: not subflows(near), near.fabric)
    near.check()


@pytest.mark.parametrize(("failures", "opened"), [(SUBFLOWS + 5, SUBFLOWS), (1000, 0)])
def test_subflows_that_fail_to_connect_are_tried_again_but_not_for_ever(pair, monkeypatch, failures, opened):
    monkeypatch.setattr("transport.tcp.subflows.RETRY_S", 0.0)
    (near, far), tried = pair, []
    connect = near._pipe.connect_further

    def unreliable(index):
        tried.append(index)
        return len(tried) <= failures or connect(index)

    near._pipe.connect_further = unreliable
    for end in pair:
        end.stripe()
    expected = SUBFLOWS + min(failures, MAX_RETRIES)
    until(lambda: len(tried) >= expected and sum(s.ready for s in subflows(near)) == opened, near.fabric, far.fabric)
    near._pipe.subflows.retry(time.monotonic() + REFILL_S / 2)
    assert len(tried) == expected
    near.send(b"whole", bytes(8192))
    assert receive(far, near).meta == b"whole"


def test_a_pipe_that_has_used_up_its_retries_opens_its_subflows_later(pair, monkeypatch):
    monkeypatch.setattr("transport.tcp.subflows.RETRY_S", 0.0)
    (near, far), tried = pair, []
    connect = near._pipe.connect_further
    near._pipe.connect_further = lambda index: (
        tried.append(index) or len(tried) <= SUBFLOWS + MAX_RETRIES or connect(index)
    )
    for end in pair:
        end.stripe()
    until(lambda: len(tried) == SUBFLOWS + MAX_RETRIES, near.fabric, far.fabric)
    assert not subflows(near)

    def are_all_ready():
        near._pipe.subflows.retry(time.monotonic() + REFILL_S)
        return sum(subflow.ready for subflow in subflows(near)) == SUBFLOWS

    until(are_all_ready, near.fabric, far.fabric)


def test_a_bad_stripe_breaks_the_channel(striped):
    sender, receiver = striped
    subflows(sender)[0].send(b"\xff" * 8)
    with pytest.raises(ChannelBroken, match="broke the protocol"):
        receive(receiver, sender)


@pytest.mark.parametrize("willing", [(), (0,), (1,), "near"])
def test_no_subflows_unless_both_ends_want_them_on_a_wide_link(pair, willing, monkeypatch):
    for only_with_subflows in (POSITION, LOSSES):
        monkeypatch.delitem(FIRST_CONNECTION_RECORDS, only_with_subflows)
    if willing == "near":
        monkeypatch.setattr("transport.tcp.bulk_streams.WIDE_RTT_S", 100.0)
    for index in (0, 1) if willing == "near" else willing:
        pair[index].stripe()
    for sender, receiver in (pair[::-1], pair):
        sender.send(b"plain", bytes(8192))
        assert receive(receiver, sender).meta == b"plain"
    assert not subflows(pair[0])
    pair[0].close()
    with pytest.raises(ChannelClosed):
        receive(pair[1], pair[0])


def test_an_end_that_cannot_read_its_windows_receives_stripes_and_sends_none(striped, monkeypatch):
    sender, blind = striped
    sender.send(b"striped", bytes(8192))
    monkeypatch.setattr("transport.tcp.info._OPTION", None)
    assert receive(blind, sender).meta == b"striped"
    blind.send(b"plain", bytes(8192))
    assert receive(sender, blind).meta == b"plain"
    assert not any(each.has_sent for each in subflows(blind))


@pytest.mark.parametrize(
    ("opening", "stays"),
    [
        (Preface(bytes(16), FIRST_SUBFLOW).encode(bytes(16)), True),
        (Preface(bytes(16), 0).encode(bytes(16)) + b"\xff" * 99, False),
        (b"\x16\x03\x01", False),
    ],
)
def test_a_relay_leaves_only_subflows_unpaced(opening, stays):
    with socket.socket() as leg:
        unpaced(leg)
        tuner = LegTuner(leg)
        assert [tuner.see(data) for data in (b"", opening[:24], opening[24:], b"later")] == [False, False, stays, False]
        assert congestion(leg) == ("reno" if stays else system_default())


@pytest.mark.parametrize(("index", "probes"), [(0, 4), (FIRST_SUBFLOW, 12)])
def test_a_relay_lets_subflows_miss_more_keep_alives(index, probes):
    with socket.socket() as leg:
        keep_alive(leg)
        LegTuner(leg).see(Preface(bytes(16), index).encode(bytes(16)))
        assert leg.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT) == probes


@pytest.mark.parametrize("tune", [keep_alive, lambda sock: _tune(sock, "")])
def test_idle_connections_are_probed_under_the_option_names_of_macos(monkeypatch, tune):
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", socket.TCP_KEEPIDLE, raising=False)
    monkeypatch.delattr(socket, "TCP_KEEPIDLE")
    with socket.socket() as sock:
        tune(sock)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPALIVE) == 5


def test_a_dialled_socket_is_unpaced_and_a_refusal_is_an_os_error():
    async def main():
        with socket.socket() as server:
            server.bind(("127.0.0.1", 0))
            with pytest.raises(ConnectionRefusedError):
                await dial_unpaced(*server.getsockname())
            server.listen()
            async with await dial_unpaced(*server.getsockname()) as stream:
                assert congestion(stream.socket) == "reno"

    trio.run(main)
