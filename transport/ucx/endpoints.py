"""The UCX endpoints to the process at the other end of a pipe, and detection of that process's exit."""

from __future__ import annotations

import selectors
from collections.abc import Callable
from typing import Any

from transport.ucx.binding import ucx
from transport.ucx.life import is_near, watch
from transport.ucx.send import UcxLane
from transport.ucx.wire import LANES


class UcxEndpoints:
    """The UCX endpoints of one pipe to its neighbour.

    address: the neighbour's UCX worker address. life: its process identifier from `transport.ucx.life.word`. lost:
    called when the neighbour has exited or is unreachable, possibly from within UCX's progress.
    """

    def __init__(self, worker: Any, address: bytes, life: bytes, *, streams: int, lost: Callable[[], None]) -> None:
        self._worker = worker
        self._address = address
        self._word = life
        self._lost = lost
        #: Whether the neighbour runs on this machine.
        self.near = is_near(life)
        self._streams = min(1 if self.near else streams, LANES)
        self._all: list[Any] = []
        self._life: int | None = None
        #: The handle of the endpoint for all but long messages.
        self.first = self._open()

    def _open(self) -> int:
        """Open another endpoint to the neighbour and return its handle."""
        address = ucx.UCXAddress.create_from_buffer(self._address)
        endpoint = ucx.UCXEndpoint.create_from_worker_address(self._worker, address, True)
        endpoint.set_close_callback(lambda *_: self._lost())
        self._all.append(endpoint)
        handle: int = endpoint.handle
        return handle

    def lanes(self) -> list[UcxLane]:
        """The endpoints for long messages: the first one, or several if the neighbour is on another machine."""
        if self._streams == 1:
            return [UcxLane(self.first, 1)]
        try:
            return [UcxLane(self._open(), number) for number in range(1, self._streams + 1)]
        except ucx.UCXError:
            self._lost()  # the next progress reports the failure
            return [UcxLane(self.first, 1)]

    def watch(self, selector: selectors.BaseSelector, pipe: object) -> None:
        """Make the selector report `pipe` when the neighbour's process exits, where the kernel supports that."""
        try:
            self._life = watch(self._word)
        except ProcessLookupError:
            self._lost()
        if self._life is not None:
            selector.register(self._life, selectors.EVENT_READ, pipe)

    def reason(self) -> str:
        """Describe why the neighbour is no longer reachable."""
        try:
            for endpoint in self._all:
                endpoint.raise_on_error()
        except ucx.UCXError as error:
            return str(error).rsplit("error: ", 1)[-1]
        return "connection lost"

    def release(self, selector: selectors.BaseSelector) -> int | None:
        """Close the endpoints. Return the pidfd of the neighbour's process, if any, which the caller must close."""
        pidfd = self._life
        if pidfd is not None:
            selector.unregister(pidfd)
            self._life = None
        for endpoint in self._all:
            endpoint.remove_close_callback()
            endpoint.close_blocking()
        self._all.clear()
        self._worker = None  # or UCX would keep its buffers after the fabric has closed, until the pipe is collected
        return pidfd
