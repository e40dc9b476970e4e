"""Measures what a hop of a ring costs beyond its latency and its bytes, over emulated packet links.

    python -m benchmarks.transport.hops [--kb 8,64] [--rtt-ms 80] [--mbits 20] [--loss 0.01] [--plain]

Three processes form a ring of encrypted channels, and sleep where stages would compute. Two hops carry hidden states,
and the third a token. Each size gets new connections, so its first turn meets TCP's initial window. The floor of a hop
is half a round trip plus its packets at the link's rate. It needs what `simulations.wide_area` needs.
"""

from __future__ import annotations

import argparse
import json
import math
import multiprocessing
import os
import socket
import statistics
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import permutations
from multiprocessing.connection import Connection
from pathlib import Path
from subprocess import PIPE

from benchmarks.command import command
from mesh.cli.tables import table
from mesh.common.codec import decode, encode
from simulations.wide_area import Line, Sites, WideAreaUnavailable, enter, host
from transport import Acceptor, Channel, TransportError, connect_channel
from transport.links.relay import ForwardName, OpenForward
from transport.place import BindAddress
from transport.tcp.congestion import choose_congestion
from transport.tcp.fabric import TcpFabric
from transport.tcp.preface import endpoint, readdressed

_STAGES = 3
_KEY = bytes(range(32))
_STAMP = struct.Struct("<d")
_TOKEN_BYTES = 64
_PACKET_BYTES, _SEGMENT_BYTES = 1500, 1448
_WAIT_S = 30.0
_NOBODY = 65534
#: The round trips between a ring's opening and its first request: the owner hears of it, and sends the request.
_START_TRIPS = 4


@dataclass(frozen=True)
class RingCase:
    """One run of the ring."""

    line: Line
    state_bytes: int
    turns: int
    compute_s: float
    #: After `turns`, so many more turns each follow a pause of `pause_s`.
    pauses: int
    pause_s: float
    #: The system's congestion control; empty for this machine's.
    congestion: str
    #: Whether each hop has one connection only.
    plain: bool
    #: Whether each hop passes a relay, half-way.
    relayed: bool
    #: Messages that go round at the same time, as of several streams or windows of drafts.
    streams: int = 1
    #: Whether a plain TCP upload shares the first hop's link.
    beside: bool = False

    def floor_s(self, size_bytes: int) -> float:
        """The least time in which the link carries a message."""
        wire_bytes = size_bytes + math.ceil(size_bytes / _SEGMENT_BYTES) * (_PACKET_BYTES - _SEGMENT_BYTES)
        return self.line.rtt_s / 2 + wire_bytes * 8 / self.line.rate


def measure(sites: Sites, case: RingCase) -> dict[str, float]:
    """Run the ring once, and return its figures. Times are milliseconds above a hop's floor."""
    context = multiprocessing.get_context("fork")
    with ExitStack() as stack:
        pipes = []
        for stage in range(_STAGES):
            ours, theirs = context.Pipe()
            process = context.Process(target=_stage, args=(stage, sites.spaces[stage], case, theirs), daemon=True)
            process.start()
            theirs.close()
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes.append(ours)
        addresses = [pipe.recv() for pipe in pipes]
        if case.relayed:
            addresses = stack.enter_context(_through_relay(sites, _STAGES, addresses))
        for stage, pipe in enumerate(pipes):
            pipe.send(addresses[(stage + 1) % _STAGES])
        upload = stack.enter_context(_upload(sites)) if case.beside else lambda: math.nan
        tokens, *states = [pipe.recv() for pipe in pipes]
        upload_mbits = upload()
    late = [[(delay_s - case.floor_s(case.state_bytes)) * 1e3 for delay_s in hop] for hop in states]
    steady = sorted(each for hop in late for each in hop[: case.turns])
    turn_s = sum(statistics.fmean(hop[: case.turns]) + case.compute_s for hop in (tokens, *states))
    floor_s = 2 * case.floor_s(case.state_bytes) + case.floor_s(_TOKEN_BYTES) + _STAGES * case.compute_s
    return {
        "kB": case.state_bytes / 1024,
        "first": statistics.fmean(hop[0] for hop in late),
        "median": statistics.median(steady),
        "95th": steady[int(0.95 * len(steady))],
        "after a pause": statistics.median([each for hop in late for each in hop[case.turns :]] or [math.nan]),
        "token": (statistics.median(tokens) - case.floor_s(_TOKEN_BYTES)) * 1e3,
        "% late": 100 * statistics.fmean(each > case.line.rtt_s / 2 * 1e3 for each in steady),
        "% of rate": 100 * floor_s / turn_s,
        **({"upload Mbit/s": upload_mbits} if case.beside else {}),
    }


@contextmanager
def _upload(sites: Sites) -> Iterator[Callable[[], float]]:
    """Run one TCP stream from the first site to the second, and yield a function for its mean rate in Mbit/s."""

    def pour() -> None:
        with suppress(OSError):
            while True:
                sender.sendall(bytes(1 << 16))

    def drain() -> None:
        with suppress(OSError):
            while data := receiver.recv(1 << 16):
                arrived.append(len(data))

    arrived: list[int] = []
    with ExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor(2))
        server = stack.enter_context(_inside(sites.spaces[1], lambda: socket.create_server((host(1), 0))))
        sender = stack.enter_context(_inside(sites.spaces[0], socket.socket))
        choose_congestion(sender, "cubic")
        sender.connect(server.getsockname())
        receiver = stack.enter_context(server.accept()[0])
        for sock, work in ((sender, pour), (receiver, drain)):
            threads.submit(work)
            stack.callback(_shut, sock)
        began = time.monotonic()
        yield lambda: sum(arrived) * 8e-6 / (time.monotonic() - began)


def _shut(sock: socket.socket) -> None:
    with suppress(OSError):  # the other end has reset it
        sock.shutdown(socket.SHUT_RDWR)


def _inside[T](space: str, function: Callable[[], T]) -> T:
    """Call `function` in a network namespace."""
    with ThreadPoolExecutor(1, initializer=enter, initargs=(space,)) as inside:
        return inside.submit(function).result()


@contextmanager
def _through_relay(sites: Sites, site: int, addresses: list[bytes]) -> Iterator[list[bytes]]:
    """Run a relay at a site, and yield the addresses through it."""
    arguments = [sys.executable, "-m", "transport.links.relay", json.dumps([host(site)]), "1e9"]
    with _inside(sites.spaces[site], lambda: subprocess.Popen(arguments, stdin=PIPE, stdout=PIPE, bufsize=0)) as relay:
        assert relay.stdin is not None and relay.stdout is not None
        try:
            through = []
            for number, address in enumerate(addresses):
                order = OpenForward(ForwardName(str(number)), *endpoint(address))
                relay.stdin.write(encode({"id": number, **order.message()}))
                through.append(readdressed(address, host(site), decode(relay.stdout.read(4096))["ok"]))
            yield through
        finally:
            relay.kill()


def _stage(stage: int, space: str, case: RingCase, parent: Connection) -> None:
    """Run one stage, and send the parent the one-way delays of what it received, in seconds."""
    enter(space)
    fabric = TcpFabric()
    try:
        if case.congestion:
            Path("/proc/sys/net/ipv4/tcp_congestion_control").write_text(case.congestion)  # of this namespace only
    except PermissionError:
        fabric.congestion = case.congestion  # a namespace's default must be one that the host allows to all users
    else:
        with suppress(OSError):
            os.setuid(_NOBODY)  # a worker has no privileges
    previous, following = _open(stage, fabric, case, parent)
    payload = os.urandom(_TOKEN_BYTES if stage == _STAGES - 1 else case.state_bytes)
    delays: list[float] = []

    def receive() -> None:
        (sent_at,) = _STAMP.unpack(previous.receive(_WAIT_S).meta)
        delays.append(time.monotonic() - sent_at)

    for turn in range(case.turns + case.pauses):
        if stage:
            receive()
        elif turn == 0 or turn >= case.turns:
            while len(delays) < turn:
                receive()
            _idle(fabric, case.pause_s if turn else _START_TRIPS * case.line.rtt_s * (1 + case.relayed))
        time.sleep(case.compute_s)
        following.send(_STAMP.pack(time.monotonic()), payload)
        if not stage and turn + 1 - len(delays) >= case.streams:
            receive()
    while len(delays) < case.turns + case.pauses:
        receive()
    parent.send(delays)
    _idle(fabric, _WAIT_S)


def _open(stage: int, fabric: TcpFabric, case: RingCase, parent: Connection) -> tuple[Channel, Channel]:
    acceptor = Acceptor(fabric, fabric.listen(BindAddress(host(stage))))
    acceptor.expect(b"ring", name="previous", key=_KEY)
    parent.send(acceptor.address)
    following = connect_channel(fabric, parent.recv(), name="next", key=_KEY, hello=b"ring")
    if not case.plain:
        following.stripe()
    previous = None
    deadline = time.monotonic() + _WAIT_S
    while previous is None or not following.established:
        if time.monotonic() > deadline:
            raise TransportError("the ring did not open")
        fabric.wait(0.01)
        following.check()
        for _, previous in acceptor.poll():
            if not case.plain:
                previous.stripe()
    return previous, following


def _idle(fabric: TcpFabric, seconds: float) -> None:
    end = time.monotonic() + seconds
    while (left_s := end - time.monotonic()) > 0:
        fabric.wait(left_s)


def _connect_sites(sites: Sites, line: Line, *, relayed: bool) -> None:
    leg = Line(line.rate, line.rtt_s / 2, line.loss / 2, max(64 << 10, line.product_bytes))
    for one, other in permutations(range(_STAGES + 1), 2):
        if relayed == (_STAGES in (one, other)):
            sites.set(one, other, leg if relayed else line)


def _sizes(text: str) -> list[int]:
    sizes = [round(float(each) * 1024) for each in text.split(",")]
    if not all(0 < size <= 64 << 20 for size in sizes):
        raise ValueError(text)
    return sizes


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark and print a row for each size. Exit code 1 and one line where links cannot be emulated."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.transport.hops",
        description=__doc__,
        epilog="columns: ms above the floor of the states' hops (in the first turn, median, 95th percentile, median "
        "after pauses) and of the token's (median); the share of states later than by half a round trip; the ring's "
        "rate as a share of that at the floor",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--kb", type=_sizes, default="8,16,64,128", help="sizes of the states (8,16,64,128)")
    parser.add_argument("--rtt-ms", type=float, default=80.0, help="round trip of each link (80)")
    parser.add_argument("--mbits", type=float, default=20.0, help="rate of each link (20, a home's uplink)")
    parser.add_argument("--loss", type=float, default=0.0, help="share of lost packets, in each direction (0)")
    parser.add_argument("--compute-ms", type=float, default=35.0, help="time of each stage (35)")
    parser.add_argument("--turns", type=int, default=40, help="turns without a pause (40)")
    parser.add_argument("--pauses", type=int, default=2, help="further turns, each after a pause (2)")
    parser.add_argument("--pause-s", type=float, default=2.0, help="length of a pause (2)")
    parser.add_argument("--congestion", choices=("bbr", "cubic", "reno"), default="", help="the system's default")
    parser.add_argument("--plain", action="store_true", help="one connection for each hop, without stripes")
    parser.add_argument("--relayed", action="store_true", help="a relay in the middle of each hop")
    parser.add_argument("--streams", type=int, default=1, help="messages that go round at the same time (1)")
    parser.add_argument("--beside", action="store_true", help="an upload under cubic shares the first hop's link")
    parser.add_argument("--json", action="store_true", help="print one JSON list of rows")
    given = parser.parse_args(arguments)
    try:
        line = Line(given.mbits * 1e6, given.rtt_ms / 1e3, given.loss)
    except ValueError as error:
        parser.error(str(error))
    if min(given.turns, given.streams) < 1 or min(given.pauses, given.pause_s, given.compute_ms) < 0:
        parser.error("give at least one turn and one stream, and no negative time or count")
    timing = (given.turns, given.compute_ms / 1e3, given.pauses, given.pause_s)
    setting = (given.congestion, given.plain, given.relayed, given.streams, given.beside)
    cases = [RingCase(line, size, *timing, *setting) for size in given.kb]
    try:
        with Sites(_STAGES + 1) as sites:
            _connect_sites(sites, line, relayed=given.relayed)
            rows = [measure(sites, case) for case in cases]
    except (WideAreaUnavailable, EOFError) as error:
        print(f"error: {str(error) or 'a stage has ended'}", file=sys.stderr)
        return 1
    if given.json:
        print(json.dumps([{key: None if math.isnan(value) else value for key, value in row.items()} for row in rows]))
    else:
        table(list(rows[0]), [[f"{value:.1f}" for value in row.values()] for row in rows])
    return 0


if __name__ == "__main__":
    command(main)
