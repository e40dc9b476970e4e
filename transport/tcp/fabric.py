"""Pipes over TCP: one non-blocking connection each, advanced by whoever calls `progress`.

The connecting end first sends a preface (`transport.tcp.preface`). Then both ends send records: eight bytes, of which
the top one is the kind and the rest the length, then the message.

Closing takes two steps, because a kernel answers data that arrives at a closed socket with a reset, and the reset
destroys what the other end has not read yet. So the closing end says goodbye, stops writing and keeps reading until the
other end hangs up too (at most `linger_s`). An end without a goodbye counts as a break.
"""

from __future__ import annotations

import os
import selectors
import socket
import time
from collections import deque
from contextlib import suppress

from transport.deadlines import LINK_S, STALL_TIMEOUT_S
from transport.errors import AddressError, FrameError
from transport.place import LOOPBACK, BindAddress, as_place, family_of, listening
from transport.tcp.congestion import UNPACED_CONGESTION, choose_congestion, system_default, unpaced
from transport.tcp.handover import BROKERED, BrokeredSocket, open_inbox, receive
from transport.tcp.pipe import TcpPipe
from transport.tcp.preface import (
    COOKIE_BYTES,
    FIRST_SUBFLOW,
    NAME_BYTES,
    PREFACE_BYTES,
    Endpoint,
    Preface,
    endpoint,
    read_preface,
)
from transport.tcp.records import STAGING_BYTES
from transport.waiting import SPIN_S, Gate, wait_any

#: The max connections that have not sent the cookie yet, and how long they may take to send it.
_STRANGERS = 64
_STRANGER_S = 10.0
_LINGER_S = 1.0
#: The kernel ends a connection after this time if the neighbour reads nothing or its kernel is gone (RFC 5482).
#: `transport.deadlines` and `TcpPipe` detect both earlier if the channel is polled.
_USER_TIMEOUT_MS = round(1.25e3 * STALL_TIMEOUT_S)
#: An idle connection is probed after this many seconds, and again at this interval, to tell a dead path from a silent
#: one.
_KEEPALIVE_S = round(LINK_S / 4)


class _Stranger:
    """An accepted TCP connection that has not yet sent the listener's cookie (a shared secret)."""

    def __init__(self, listener: TcpListener, sock: socket.socket) -> None:
        self._listener = listener
        self.sock = sock
        self.seen = bytearray()
        self.deadline = time.monotonic() + _STRANGER_S

    def advance(self) -> bool:
        return self._listener._preface(self)


class TcpListener:
    """A listening TCP socket, with the accepted connections that have not yet sent its cookie (a shared secret)."""

    def __init__(self, fabric: TcpFabric, sock: socket.socket, cookie: bytes, host: str) -> None:
        """`host` is the host to advertise in the listener's address."""
        self._fabric = fabric
        self._sock = sock
        self._cookie = cookie
        self._waiting: deque[TcpPipe] = deque()
        self._strangers: dict[_Stranger, None] = {}
        self.address = Endpoint(host, int(sock.getsockname()[1]), cookie).address
        fabric.listeners[self] = None
        fabric.selector.register(sock, selectors.EVENT_READ, self)
        #: Where the site's daemon delivers connections that came through a NAT or a relay.
        self._inbox = open_inbox(cookie)
        if self._inbox is not None:
            fabric.selector.register(self._inbox, selectors.EVENT_READ, self)

    def accept(self) -> TcpPipe | None:
        """Return the next incoming pipe that has sent the listener's cookie (a shared secret), or None."""
        return self._waiting.popleft() if self._waiting else None

    def close(self) -> None:
        """Stop listening, drop unauthenticated connections, and abort the pipes that were not accepted yet."""
        if self not in self._fabric.listeners:
            return
        del self._fabric.listeners[self]
        for sock in (self._sock, self._inbox):
            if sock is not None:
                self._fabric.selector.unregister(sock)
                sock.close()
        for stranger in tuple(self._strangers):
            self._drop(stranger)
        while self._waiting:
            self._waiting.popleft().abort()

    def advance(self) -> bool:
        moved = False
        while (sock := self._next_connection()) is not None:
            sock.setblocking(False)
            if len(self._strangers) >= _STRANGERS:
                self._drop(next(iter(self._strangers)))
            stranger = _Stranger(self, sock)
            self._strangers[stranger] = None
            self._fabric.selector.register(sock, selectors.EVENT_READ, stranger)
            self._preface(stranger)  # read at once, so that a flood cannot evict a client that has sent the cookie
            moved = True
        return moved

    def _next_connection(self) -> socket.socket | None:
        with suppress(OSError):  # nobody waits, or hung up again, or descriptors ran out: the next call tries again
            return self._sock.accept()[0]
        with suppress(OSError):
            if self._inbox is not None:
                return next(iter(receive(self._inbox)[1]), None)
        return None

    def _preface(self, stranger: _Stranger) -> bool:
        if stranger not in self._strangers:  # dropped after the selector reported it
            return False
        sock, seen = stranger.sock, stranger.seen
        try:
            data = sock.recv(PREFACE_BYTES - len(seen))
        except BlockingIOError:
            return False
        except OSError:
            data = b""
        seen += data
        try:
            preface = read_preface(bytes(seen), self._cookie, ended=not data)
        except FrameError:
            self._drop(stranger)
            return True
        if preface is None:
            return True
        if isinstance(preface, bytes):
            try:
                sock.send(preface)
            except OSError:  # hung up again
                pass
            self._drop(stranger)
            return True
        key, index = preface
        known = self._fabric.names.get(key)
        if (known is None) != (index == 0) or (known is not None and not known.trusted):
            self._drop(stranger)
            return True
        try:
            name = "tcp {}:{}".format(*sock.getpeername()[:2])
            _tune(sock, self._fabric.congestion_of(index))
        except OSError:  # hung up again
            self._drop(stranger)
            return True
        del self._strangers[stranger]
        self._fabric.selector.unregister(sock)
        if known is not None:
            if not known.join(index, sock):
                sock.close()
            return True
        pipe = TcpPipe(self._fabric, sock, name=name, key=key, connecting=False)
        self._fabric.names[key] = pipe
        self._fabric.drive(pipe)
        self._waiting.append(pipe)
        return True

    def _drop(self, stranger: _Stranger) -> None:
        del self._strangers[stranger]
        self._fabric.selector.unregister(stranger.sock)
        stranger.sock.close()

    def expire(self, now: float) -> None:
        for stranger in tuple(self._strangers):
            if now >= stranger.deadline:
                self._drop(stranger)


class TcpFabric:
    """The TCP backend of one thread. linger_s: how long a closed pipe may take to shut down cleanly."""

    name = "tcp"

    def __init__(self, *, spin_s: float = SPIN_S, linger_s: float = _LINGER_S) -> None:
        #: The kernel's congestion control for new connections; empty for its default.
        self.congestion = ""
        self.spin_s = spin_s
        self.linger_s = linger_s
        self._gate = Gate()
        self.pipes: dict[TcpPipe, None] = {}
        self.listeners: dict[TcpListener, None] = {}
        #: Accepted pipes by the name that the connecting end gave them, so that further connections find them.
        self.names: dict[bytes, TcpPipe] = {}
        #: Pipes that have bulk to send, or streams for it.
        self._bulky: dict[TcpPipe, None] = {}
        #: Pipes that have subflows, which only the selector reports.
        self._striped: set[TcpPipe] = set()
        #: After how much silence a neighbour's kernel counts as gone.
        self.link_s = LINK_S
        self.staging = memoryview(bytearray(STAGING_BYTES))
        self._expiry = 0.0
        self._closed = False

    def listen(self, place: BindAddress | str = LOOPBACK) -> TcpListener:
        """Listen at `place`. Raises AddressError if the host is not this machine's, or no port of the range is free."""
        place = as_place(place)
        sock = listening(place)
        sock.setblocking(False)
        unpaced(sock)
        return TcpListener(self, sock, os.urandom(COOKIE_BYTES), place.outside)

    def connect(self, address: bytes) -> TcpPipe:
        """Start connecting to a TCP listener, and return the pipe at once.

        Raises AddressError if the address is not one of `TcpListener.address`.
        """
        target = host, port, cookie = endpoint(address)
        name = f"tcp {host.rpartition('/')[2]}:{port}"
        try:
            sock = _connecting(target, self.congestion_of(0))
        except OSError as error:
            raise AddressError(f"{name}: {error.strerror or error}") from None
        key = os.urandom(NAME_BYTES)
        pipe = TcpPipe(self, sock, name=name, key=key, connecting=True)
        self.drive(pipe)

        def further(index: int) -> bool:
            try:
                sock = _connecting(target, self.congestion_of(index))
                return pipe.join(index, sock, Preface(key, index).encode(cookie))
            except OSError:
                return False

        pipe.connect_further = further
        pipe.queue(memoryview(Preface(key, 0).encode(cookie)), None)
        pipe.advance()  # a local connection is established already
        return pipe

    # -- for pipes and listeners

    @property
    def selector(self) -> selectors.BaseSelector:
        """The selector with which pipes and listeners register their sockets."""
        return self._gate.selector

    def congestion_of(self, index: int) -> str:
        """The congestion control for a pipe's connection with this index."""
        return UNPACED_CONGESTION if index >= FIRST_SUBFLOW else self.congestion or system_default()

    def has_subflows(self, pipe: TcpPipe) -> None:
        """Register a pipe whose subflows `progress` must read from now on."""
        self._striped.add(pipe)

    def drive(self, pipe: TcpPipe) -> None:
        """Include a new pipe in `progress`, until it is released."""
        self.pipes[pipe] = None

    def sends_bulk(self, pipe: TcpPipe) -> None:
        """Register a pipe whose `Bundle.tick` must be called in `progress` from now on."""
        self._bulky[pipe] = None

    def released(self, pipe: TcpPipe) -> None:
        """Forget a pipe that has ended."""
        del self.pipes[pipe]
        self.names.pop(pipe.key, None)
        self._bulky.pop(pipe, None)
        self._striped.discard(pipe)

    # -- for whoever drives the fabric

    def progress(self) -> bool:
        """Read, write and accept once on the fabric's sockets, without blocking. Return True if anything moved."""
        moved = False
        pipes = self.pipes
        if len(pipes) == 1:
            # Polling a lone socket saves a call. Each further one that is empty costs more than the selector does.
            for pipe in tuple(pipes):
                if pipe.advance():
                    moved = True
        if self._bulky:
            now = time.monotonic()
            for pipe in tuple(self._bulky):
                pipe.bundle.tick(now)
        if not moved or self._bulky or self._striped:
            for key, _ in self._gate.selector.select(0):
                if key.data is not None and key.data.advance():
                    moved = True
            now = time.monotonic()
            if now >= self._expiry:
                self._expiry = now + 0.05
                for pipe in tuple(pipes):
                    pipe.expire(now)
                for listener in self.listeners:
                    listener.expire(now)
        return moved

    def wait(self, timeout_s: float) -> None:
        """Busy-poll briefly, then sleep until a socket is ready, `wake` is called, or the timeout expires."""
        wait_any((self,), timeout_s, spin_s=self.spin_s)

    def wake(self) -> None:
        """Make this fabric's `wait` return now. Safe to call from another thread."""
        self._gate.wake()

    def take_wake(self) -> bool:
        """Consume a pending `wake`. Return True if there was one since the last call."""
        return self._gate.take_wake()

    def fileno(self) -> int:
        """A file descriptor that becomes readable when one of the fabric's sockets is ready or `wake` is called."""
        return self._gate.fileno()

    def arm(self) -> bool:
        """Return whether the caller may sleep on `fileno`: False if a socket is ready or a wake-up is pending."""
        return not self._gate.ready()

    def close(self) -> None:
        """Close the fabric: give closing pipes up to `linger_s` to shut down, abort the others, and stop listening."""
        if self._closed:
            return
        self._closed = True
        for pipe in tuple(self.pipes):
            if not pipe.closing:
                pipe.abort()
        for listener in tuple(self.listeners):
            listener.close()
        while self.pipes:
            self.wait(0.05)
            now = time.monotonic()
            for pipe in tuple(self.pipes):
                pipe.expire(now)
        self._gate.close()


def _connecting(target: Endpoint, congestion: str) -> socket.socket:
    """Create a socket and start a non-blocking connect. Raises AddressError if the host is a name, and OSError."""
    host, port, _ = target
    is_brokered = host.startswith(BROKERED)
    sock = BrokeredSocket(host, target.address) if is_brokered else socket.socket(family_of(host), socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        _tune(sock, congestion)
        if not is_brokered:
            sock.connect((host, port))
    except BlockingIOError:
        pass
    except OSError:
        sock.close()
        raise
    return sock


def _tune(sock: socket.socket, congestion: str) -> None:
    choose_congestion(sock, congestion)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _USER_TIMEOUT_MS)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option in ("TCP_KEEPIDLE", "TCP_KEEPALIVE", "TCP_KEEPINTVL"):  # macOS has the second for the first
        if hasattr(socket, option):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), _KEEPALIVE_S)
