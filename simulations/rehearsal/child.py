"""Runs a function in a process of its own, which may enter a network namespace and change its environment.

`multiprocessing.Process` would import the caller's main module again, and would outlive a caller that is killed. This
child unwinds its `with` blocks as soon as its standard input closes, however its parent has ended.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any

from mesh.errors import MeshError
from simulations.processes import REMOVE_TIMEOUT_S, DrillError, ending_on_signals


class Channel:
    """One end of the pipe between a parent and its child, which carries whatever can be pickled."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def fileno(self) -> int:
        """The descriptor that is readable once a message has come."""
        return self._connection.fileno()

    def send(self, message: object) -> None:
        """Send a message, unless the other process has ended."""
        with contextlib.suppress(ConnectionError):
            self._connection.send(message)

    def receive(self) -> Any:
        """Wait for the next message. Raises the child's MeshError, or DrillError if the other process has ended."""
        try:
            message = self._connection.recv()
        except EOFError, ConnectionError:
            raise DrillError("a process of the drill has ended unexpectedly") from None
        if isinstance(message, MeshError):
            raise message
        return message


@contextlib.contextmanager
def child_process(
    function: Callable[..., object], *arguments: object, environment: Mapping[str, str] | None = None
) -> Iterator[Channel]:
    """Call `function(channel, *arguments)` in a new process, whose last message is the result. The block ends it."""
    ours, theirs = Pipe()
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-P", "-c", f"from {__name__} import serve; serve({theirs.fileno()})"],
            stdin=subprocess.PIPE,
            env=environment,
            pass_fds=[theirs.fileno()],
            start_new_session=True,  # a second Ctrl-C must not interrupt its cleaning up
        )
    try:
        with ours:
            channel = Channel(ours)
            channel.send((function, arguments))
            yield channel
    finally:
        try:
            process.communicate(timeout=REMOVE_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def serve(descriptor: int) -> None:
    """The child's main function. `descriptor` is its end of the pipe."""
    channel = Channel(Connection(descriptor))
    main_thread = threading.get_ident()
    is_done = threading.Event()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job inherits that it is ignored

    def end_with_input() -> None:
        os.read(sys.stdin.fileno(), 1)
        if not is_done.is_set():
            signal.pthread_kill(main_thread, signal.SIGINT)  # the only signal that trio defers to a safe point

    try:
        threading.Thread(target=end_with_input, daemon=True).start()
        try:
            with ending_on_signals():
                function, arguments = channel.receive()
                result = function(channel, *arguments)
        except MeshError as error:
            result = error
        is_done.set()
        channel.send(result)
    except* KeyboardInterrupt:
        pass
