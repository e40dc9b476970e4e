"""Pipes over UCX: RDMA, GPU paths or shared memory, whichever UCX finds best between two processes.

Endpoints have error handling on, or a dead neighbour would look alive. Shared memory supports that only with a setting
(`binding.CONFIG`), and even then does not report a neighbour's death: `life` does.

Contexts, workers and endpoints are UCXX's (`ucxx._lib.libucxx`, UCXX 0.52, UCX 1.21), driven by polling, without its
asyncio layer and without a progress thread (deadlocks: ucxx#123, #687). Messages bypass it (`direct`).

**Set-up.** A listener's address is the UCX worker's address and a random tag. A connector makes an endpoint from it,
chooses two random tags for the pipe, one a direction, and sends them with its own worker address as a hello to the
listener's tag. The listener makes its endpoint from that. The connector need not wait: what it sends to the new tag
before the listener knows of it waits in UCX. Worker addresses are parsed by UCX without much care, so both carry a
checksum; the listener's travels over the authenticated control plane anyway.

**Messages.** Each direction has several tags. The first carries control messages of at most `SLOT_BYTES`: a whole small
message, or the layout of a long one. The long parts follow on another tag, without a copy, into receives of the right
size. UCX matches messages of one tag in order. To another machine long messages alternate between several endpoints,
each with its own tag: see `send`.

**Back-pressure.** UCX buffers what nobody receives, without a limit. So the pipe has a window: the receiver reports
what was taken, and the sender holds back what exceeds the window.

**The end.** Closing an endpoint is abrupt, and during a long send the other end gets no notice at all. So a pipe ends
with FIN and its answer, or with RST. UCX notices a killed process (measured: 1 to 7 ms) and reports it by the
endpoint's close callback.

Two properties of UCX shape `UcxPipe._release`: `UCXEndpoint.close()` on an endpoint that failed crashes the process (so
only `close_blocking()`, 60 us); and a receive belongs to the worker, not to the endpoint, so it stays posted until it
is cancelled, and one that has begun to arrive goes on. Every request is kept with its buffer until it has completed.
Long sends through shared memory to a process that was killed may never complete. `transport.ucx.stranded` frees their
buffers. When the fabric is closed, UCX still warns that the requests were "not returned to mpool".
"""

from __future__ import annotations

import hashlib
import os
import selectors
import struct
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from transport.buffers import ReceiveBuffers
from transport.errors import AddressError, TransportError
from transport.place import LOOPBACK, BindAddress, as_place
from transport.ucx.binding import network_settings, new_context, ucx
from transport.ucx.direct import CUDA, Transfer, UcxFailure, drain
from transport.ucx.life import WORD_BYTES, word
from transport.ucx.pipe import UcxPipe
from transport.ucx.receive import ReceiveSlot
from transport.ucx.stranded import StrandedTransfers
from transport.waiting import SPIN_S, Gate, wait_any

_PREFIX = b"ucx4"
_VERSION = struct.Struct("<3B")
_TAG = struct.Struct("<Q")
_CHECK_BYTES = 8
_HELLO = struct.Struct(f"<8sQQQ{WORD_BYTES}s")
_HELLO_MAGIC = b"ISTHUCX4"
_HELLO_LIMIT = 4096

_UNACCEPTED = 64
_LINGER_S = 1.0
#: Calls of UCX's progress between two checks for completed requests.
_STEPS = (1, 2, 4, 8)
#: How long `close` waits for unexpected messages that have begun to arrive.
_DRAIN_S = 0.1
#: After this many failed attempts to arm UCX without progress (50 us each), sleep for `_REST_S`. Waiting for a busy or
#: stopped neighbour must not cost a core: it takes 85 % of one without the sleep, and 11 % with it.
_VAIN_ARMS, _REST_S = 20, 0.5e-3
#: Over TCP an endpoint is one connection (ucx#4221), and one connection cannot fill a wide-area link.
_STREAMS = 4


class UcxListener:
    """A listener of the UCX backend: a random UCX tag on which connection requests (hellos) are received."""

    def __init__(self, fabric: UcxFabric) -> None:
        self._fabric = fabric
        tag = _random_tag()
        self._waiting: deque[UcxPipe] = deque()
        self._slot = ReceiveSlot(fabric.worker.handle, tag, _HELLO_LIMIT)
        body = _PREFIX + _VERSION.pack(*ucx.get_ucx_version()) + _TAG.pack(tag) + word() + fabric.address
        self.address = body + _checksum(body)
        fabric.listeners[self] = None
        fabric.dirty = True

    def accept(self) -> UcxPipe | None:
        """Return the next incoming pipe, or None if none is waiting."""
        return self._waiting.popleft() if self._waiting else None

    def close(self) -> None:
        """Stop listening, and abort the pipes that were not accepted yet."""
        if self._fabric.listeners.pop(self, self) is None:
            self._fabric.unfinished.extend(self._slot.release())
        while self._waiting:
            self._waiting.popleft().abort()

    def advance(self) -> bool:
        moved = False
        while True:
            try:
                if not self._slot.arrived():
                    return moved
                moved = True
                self._welcome(self._slot.view)
            except UcxFailure, ucx.UCXError, ValueError, struct.error:
                pass  # not a hello, or from somebody who cannot be reached: nothing to answer

    def _welcome(self, view: memoryview) -> None:
        magic, length, here, there, life = _HELLO.unpack_from(view)
        if magic != _HELLO_MAGIC or not _HELLO.size + _CHECK_BYTES < length <= view.nbytes:
            return
        hello = bytes(view[:length])
        if not _intact(hello) or (here | there) & 0xFF or here in self._fabric.tags:
            return
        if len(self._waiting) >= _UNACCEPTED:
            self._waiting.popleft().abort()
        address = hello[_HELLO.size : -_CHECK_BYTES]
        pipe = UcxPipe(self._fabric, address, life, send_tag=there, receive_tag=here, connecting=False)
        pipe.answer()
        self._waiting.append(pipe)


class UcxFabric:
    """The UCX backend of one thread: one context and one worker, created at the first `listen` or `connect`.

    config: UCX settings in addition to `binding.CONFIG`, without the UCX_ prefix. linger_s: how long a clean shutdown
    may take. streams: the number of endpoints, at most `LANES`, used round-robin for long messages to another machine.
    """

    name = "ucx"

    def __init__(
        self,
        *,
        spin_s: float = SPIN_S,
        linger_s: float = _LINGER_S,
        streams: int = _STREAMS,
        config: Mapping[str, str] | None = None,
    ) -> None:
        self.spin_s = spin_s
        self.linger_s = linger_s
        self.streams = streams
        self._config = dict(config or {})
        self._gate = Gate()
        self._context: Any = None
        self.worker: Any = None
        self._once: Callable[[], bool] | None = None
        #: UCX's request parameters for device memory; None if this UCX has no CUDA.
        self.device_memory: int | None = None
        self.address = b""
        self.pipes: dict[UcxPipe, None] = {}
        self.bulky: dict[UcxPipe, None] = {}
        self.listeners: dict[UcxListener, None] = {}
        self.tags: set[int] = set()
        self.look_again: dict[UcxPipe, None] = {}
        self.receive_buffers = ReceiveBuffers()
        self.unfinished: list[Transfer] = []
        self.stranded: list[StrandedTransfers] = []
        self.dirty = False
        self._vain = 0
        self._expiry = 0.0

    def listen(self, place: BindAddress | str = LOOPBACK) -> UcxListener:
        """Listen for pipes. The first call fixes the network device (the one with the host's address) and the ports.

        Raises TransportError if UCX finds no usable transport.
        """
        self._start(as_place(place))
        return UcxListener(self)

    def connect(self, address: bytes) -> UcxPipe:
        """Start connecting to a UCX listener, and return the pipe at once.

        Raises AddressError if the address is not a listener's, or belongs to an incompatible UCX.
        """
        body = address[:-_CHECK_BYTES]
        life = len(_PREFIX) + _VERSION.size + _TAG.size
        start = life + WORD_BYTES
        if not address.startswith(_PREFIX) or len(body) <= start or not _intact(address):
            raise AddressError(f"not a ucx address: {address[:16]!r}; give one from UcxFabric.listen")
        theirs, ours = _VERSION.unpack_from(address, len(_PREFIX)), ucx.get_ucx_version()
        if theirs[:2] != ours[:2]:
            raise AddressError(
                f"the neighbour runs UCX {'.'.join(map(str, theirs))}, this end {'.'.join(map(str, ours))}; "
                "worker addresses differ between releases (ucx#10376): install the same, or use tcp"
            )
        self._start(None)
        (listener,) = _TAG.unpack_from(address, len(_PREFIX) + _VERSION.size)
        there, here = _random_tag(), _random_tag()
        try:
            pipe = UcxPipe(self, body[start:], body[life:start], send_tag=there, receive_tag=here, connecting=True)
        except ucx.UCXError as error:
            raise AddressError(f"ucx cannot reach that address: {error}; use tcp") from None
        length = _HELLO.size + len(self.address) + _CHECK_BYTES
        hello = _HELLO.pack(_HELLO_MAGIC, length, there, here, word()) + self.address
        pipe.introduce(hello + _checksum(hello), listener)
        self.dirty = True
        return pipe

    @property
    def selector(self) -> selectors.BaseSelector:
        """The selector that watches the descriptors (pidfds) that signal the exit of neighbours' processes."""
        return self._gate.selector

    def progress(self) -> bool:
        """Progress the UCX worker, and handle completed sends and receives. Return True if anything moved."""
        once = self._once
        if once is None:
            return False
        if self.bulky:
            for pipe in tuple(self.bulky):
                pipe.pump()
        moved = False
        if self.dirty:
            self.dirty = False
            moved = once()
            return self._look() or moved
        # Check the pipes right after the first event. If that was a fragment of a long message, most later events are
        # too, and a check costs more than a fragment. So check less often from then on.
        for steps in _STEPS:
            left = steps
            while left and once():
                left -= 1
            if left == steps:
                break
            moved = True
            self._vain = 0
            if self._look():
                return True
            if left:
                break
        if moved:
            return True  # part of a message: poll again before sleeping
        if self.look_again:
            return self._look()
        now = time.monotonic()
        if now >= self._expiry:
            self._expiry = now + 0.02
            self._expire(now)
        return False

    def _look(self) -> bool:
        moved = False
        self.look_again.clear()
        for pipe in tuple(self.pipes):
            if pipe.advance():
                moved = True
        if not moved and self.listeners:
            for listener in tuple(self.listeners):
                if listener.advance():
                    moved = True
        if self.unfinished:
            self.unfinished = [transfer for transfer in self.unfinished if not transfer.completed]
        return moved

    def _expire(self, now: float) -> None:
        self.stranded = [transfers for transfers in self.stranded if not transfers.expire(now)]
        for pipe in tuple(self.pipes):
            pipe.expire(now)
        for key, _ in self._gate.selector.select(0):
            if isinstance(key.data, UcxPipe):  # its process has ended: nothing more arrives than what is here
                key.data.lost()

    def wait(self, timeout_s: float) -> None:
        """Busy-poll briefly, then sleep until UCX has an event, `wake` is called, or the timeout expires."""
        wait_any((self,), timeout_s, spin_s=self.spin_s)

    def wake(self) -> None:
        """Make this fabric's `wait` return now. Safe to call from another thread."""
        self._gate.wake()

    def take_wake(self) -> bool:
        """Consume a pending `wake`. Return True if there was one since the last call."""
        return self._gate.take_wake()

    def fileno(self) -> int:
        """A file descriptor that becomes readable on a UCX event or a `wake`. Call `arm` before every wait on it."""
        return self._gate.fileno()

    def arm(self) -> bool:
        """Prepare to sleep on `fileno`. Return False if UCX has work already: call `progress` instead of sleeping."""
        if self.worker is None:
            return not self._gate.ready()
        if self.dirty or self.look_again:
            return False
        if not self.worker.arm():
            # UCX reports sends that wait for space in a neighbour's shared queue as pending work, so arming fails and
            # this end cannot block on the descriptor.
            self._vain += 1
            if self._vain > _VAIN_ARMS:
                time.sleep(_REST_S)
            return False
        self._vain = 0
        # Verbs promise an event only for completions after the arming. One that came just before it would wake nobody.
        self.dirty = self.worker.progress_once()
        return not (self.dirty or self._gate.ready())

    def close(self) -> None:
        """Give closing pipes up to `linger_s` to shut down, abort the others, then destroy the UCX worker and
        context.
        """
        if self.worker is not None:
            for listener in tuple(self.listeners):
                listener.close()
            for pipe in tuple(self.pipes):
                if not pipe.closing:
                    pipe.abort()
            deadline = time.monotonic() + self.linger_s
            while self.pipes and time.monotonic() < deadline:
                self.wait(0.01)
                now = time.monotonic()
                for pipe in tuple(self.pipes):
                    pipe.expire(now)
            for pipe in tuple(self.pipes):
                pipe.release()
            self.unfinished += drain(self.worker.handle, self.worker.progress_once, _DRAIN_S)
            self._gate.selector.unregister(self.worker.epoll_file_descriptor)
            buffers = [transfer.kept for transfer in self.unfinished]
            for transfer in self.unfinished:
                transfer.abandon()
            self.unfinished.clear()
            while self.stranded:
                self.stranded.pop().close()
            self.worker = self._context = self._once = None
            del buffers  # UCX could write into these buffers until now
        self._gate.close()

    def _start(self, place: BindAddress | None) -> None:
        if self.worker is not None:
            return
        network = {} if place is None else network_settings(place)
        self._context = new_context({**network, **self._config})
        try:
            self.worker = ucx.UCXWorker(self._context)
        except ucx.UCXError as error:
            raise TransportError(f"UCX does not work here ({error}): see its UCX_* variables, or use tcp") from None
        self.worker.init_blocking_progress_mode()
        self._once = self.worker.progress_once
        if self._context.cuda_support:
            self.device_memory = CUDA
        self.address = self.worker.address.tobytes()
        self._gate.selector.register(self.worker.epoll_file_descriptor, selectors.EVENT_READ, self)


def _random_tag() -> int:
    """A random 64-bit UCX tag whose low byte is zero, so that a lane's number can be added."""
    return int.from_bytes(os.urandom(7), "little") << 8


def _checksum(body: bytes) -> bytes:
    return hashlib.blake2s(body, digest_size=_CHECK_BYTES).digest()


def _intact(message: bytes) -> bool:
    return _checksum(message[:-_CHECK_BYTES]) == message[-_CHECK_BYTES:]
