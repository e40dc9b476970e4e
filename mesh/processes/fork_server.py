"""The fork server, which preloads slow imports and forks children: `python -m mesh.processes.fork_server`.

Importing torch takes 2 s, and transformers' models 5 s more. A fork takes 20 ms and shares their memory. A daemon
starts a fork server when it first needs a child (`mesh.processes.forking`), and requests all children from it.

Its standard input is a socket that carries one msgpack message per packet: a `ForkOrder` from the daemon, or a
`ForkReport` to it.

An import would block the server, so a fork of it does the import. That fork then takes over the daemon's socket and the
requests that waited for the import. The old server answers until then, and stays alive as the parent of its children.

A child's leftover subprocesses are killed when the child exits. All servers exit when the daemon does, and kill all
processes below them.
"""

from __future__ import annotations

import array
import importlib
import os
import runpy
import select
import signal
import socket
import sys
import tempfile
import traceback
from collections.abc import Iterable, Sequence
from contextlib import suppress
from types import ModuleType
from typing import NamedTuple, NoReturn

from msgspec import Struct
from setproctitle import setproctitle

from mesh.common.codec import decode, encode
from mesh.common.temporary import temporary_folder
from mesh.processes import pidfds
from mesh.processes.heap import frozen_imports
from mesh.processes.interpreter import python_module
from mesh.processes.libraries import set_up_libraries
from mesh.processes.orphans import adopt_orphans, end_adopted, signal_when_orphaned

#: The longest message. A path may have 4,096 bytes; a worker's arguments are short.
MESSAGE_BYTES = 1 << 16


class ForkOrder(NamedTuple):
    """Comes with the descriptors that become the child's standard streams. Without them it only asks for `imports`."""

    number: int
    module: str
    arguments: Sequence[str]
    imports: Sequence[str]


class ForkStarted(Struct, array_like=True, tag="started"):
    """Comes with the child's pidfd."""

    number: int
    pid: int


class ForkRefused(Struct, array_like=True, tag="refused"):
    """The system allows no more processes."""

    number: int


class ForkEnded(Struct, array_like=True, tag="ended"):
    """A child has exited. `code` is negative for a signal, as in `subprocess`."""

    pid: int
    code: int


class ForkImporting(Struct, array_like=True, tag="importing"):
    """A fork of the server has begun an import. The daemon tells a slow one from a hung one by its CPU time."""

    pid: int


ForkReport = ForkStarted | ForkRefused | ForkEnded | ForkImporting


def main() -> NoReturn:
    """Run the fork server: fork children on the daemon's requests, which arrive on stdin, until the daemon exits."""
    daemon = socket.socket(fileno=os.dup(0))
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)
    # Ctrl-C in a terminal reaches the whole process group; the daemon decides what it means. So this process starts in
    # a group of its own, and joins the daemon's only now.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    with suppress(OSError):  # the daemon has ended
        os.setpgid(0, os.getpgid(os.getppid()))
    # So that looking for a GPU does not open the driver, which no fork survives.
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    set_up_libraries()
    ForkServerLoop(daemon).serve()


class ForkRequest(NamedTuple):
    """A request packet from the daemon, with the file descriptors that came with it."""

    packet: bytes
    descriptors: list[int]

    def close(self) -> None:
        """Close this process's copies of the descriptors."""
        for descriptor in self.descriptors:
            os.close(descriptor)


class ForkServerLoop:
    """The request loop of one fork server process. `imported` are the modules already imported, or that failed to."""

    def __init__(self, daemon: socket.socket, imported: frozenset[str] = frozenset()) -> None:
        self._daemon = daemon
        self._imported = imported
        #: Whether a new child may exist that is not recorded yet, and would pass for a leftover.
        self._is_forking = False
        self._children: set[int] = set()
        #: The pid of the fork that imports more modules, the socket to it, those modules, and the requests waiting for
        #: them.
        self._successor = 0
        self._way: socket.socket | None = None
        self._importing: frozenset[str] = frozenset()
        self._waiting: list[ForkRequest] = []
        #: Requests that are answered next, after they waited.
        self._next: list[ForkRequest] = []
        # Python runs a handler only between bytecodes, so a signal just before a wait would not end that wait.
        self._woken, self._waker = socket.socketpair()
        self._waker.setblocking(False)
        signal.set_wakeup_fd(self._waker.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: self._reap())
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
        with suppress(OSError):  # an emulator may lack it
            adopt_orphans()

    def serve(self, requests: Iterable[ForkRequest] = ()) -> NoReturn:
        """Handle the pending fork `requests`, then those from the daemon's socket. Exits when the daemon closes it."""
        self._answer_all(requests)
        while True:
            ways = [self._daemon] if self._way is None else [self._way, self._daemon]
            ready = select.select([self._woken, *ways], (), ())[0][0]
            if ready is self._woken:
                self._woken.recv(MESSAGE_BYTES)
                continue
            if ready is self._way:
                self._hand_over(self._way)
                continue
            request = _receive(self._daemon)
            if not request.packet:
                _exit(0)
            self._answer(request)

    def _answer_all(self, requests: Iterable[ForkRequest]) -> None:
        self._next = list(requests)
        while self._next:
            self._answer(self._next.pop(0))

    def _close_inherited(self) -> None:
        """Close this server's descriptors in a fork. The readers of pending requests' pipes would never see EOF."""
        signal.set_wakeup_fd(-1)
        self._woken.close()
        self._waker.close()
        for request in (*self._waiting, *self._next):
            request.close()

    def _answer(self, request: ForkRequest) -> None:
        number, module, arguments, imports = decode(request.packet, ForkOrder)
        self._is_forking = True
        if not self._imported.issuperset(imports):
            self._waiting.append(request)
            if self._way is None:
                self._import(imports)
        elif request.descriptors:
            self._fork(request, number, module, arguments)
        self._is_forking = False
        self._reap()  # only now, so that the daemon also receives "started" before "ended"

    def _fork(self, request: ForkRequest, number: int, module: str, arguments: Sequence[str]) -> None:
        try:
            pid = os.fork()
        except OSError:
            self._refuse(request)
            return
        if pid == 0:
            self._daemon.close()
            if self._way is not None:
                self._way.close()
            self._close_inherited()
            _become(module, arguments, request.descriptors)
        try:
            handle = pidfds.pidfd_open(pid)
        except OSError:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            self._refuse(request)
            return
        self._children.add(pid)
        request.close()
        _send(self._daemon, encode(ForkStarted(number, pid)), handle)
        os.close(handle)

    def _refuse(self, request: ForkRequest) -> None:
        """Refuse a request, so that the daemon starts the process itself. Exiting instead would end all children."""
        request.close()
        _send(self._daemon, encode(ForkRefused(decode(request.packet, ForkOrder).number)))

    def _import(self, imports: Sequence[str]) -> None:
        """Fork a new fork server, which imports the modules `imports` and then replaces this one."""
        self._importing = frozenset(imports)
        self._way, back = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            self._successor = os.fork()
        except OSError:
            self._way.close()
            back.close()
            waiting, self._waiting, self._way = self._waiting, [], None
            for request in waiting:
                self._refuse(request)
            return
        if self._successor:
            back.close()
            _send(self._daemon, encode(ForkImporting(self._successor)))
            return
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal_when_orphaned(signal.SIGKILL)
        self._way.close()
        self._close_inherited()
        _import(imports)
        _send(back, b"ready")
        requests = list(iter(lambda: _receive(back), ForkRequest(b"", [])))
        back.close()
        ForkServerLoop(self._daemon, self._imported | self._importing).serve(requests)

    def _hand_over(self, way: socket.socket) -> None:
        """Pass the waiting requests to the next server. If it crashed while importing, serve them without the
        imports.
        """
        ready = way.recv(MESSAGE_BYTES)
        waiting, self._waiting, self._way = self._waiting, [], None
        if not ready:
            way.close()
            os.waitpid(self._successor, 0)
            self._imported |= self._importing
            self._answer_all(waiting)
            return
        self._children.add(self._successor)
        for request in waiting:
            _send(way, request.packet, *request.descriptors)
            request.close()
        way.close()
        gone = select.poll()
        gone.register(self._daemon, 0)  # with no events requested, only a hang-up is reported
        gone.register(self._woken, select.POLLIN)
        while self._daemon.fileno() not in dict(gone.poll()):
            self._woken.recv(MESSAGE_BYTES)
        _exit(0)

    def _reap(self) -> None:
        """Handle SIGCHLD: reap and report the children that have exited, but not subprocesses started by an import.

        Must be reentrant, because another child may exit meanwhile.
        """
        if self._is_forking:
            return
        for child in tuple(self._children):
            try:
                pid, status = os.waitpid(child, os.WNOHANG)
            except ChildProcessError:
                continue  # a nested call has reported it
            if pid and pid == self._successor:
                _exit(1)  # nobody answers the daemon any more: it starts another server
            if pid:
                self._children.remove(pid)
                end_adopted({*self._children, self._successor})
                _send(self._daemon, encode(ForkEnded(pid, os.waitstatus_to_exitcode(status))))


def _exit(code: int) -> NoReturn:
    """End this server, and all processes below it."""
    signal.signal(signal.SIGCHLD, lambda *_: None)
    end_adopted(())
    os._exit(code)


def _receive(way: socket.socket) -> ForkRequest:
    """Receive the next request. Its packet is empty if the other end is closed."""
    packet, descriptors, _, _ = socket.recv_fds(way, MESSAGE_BYTES, 3)
    return ForkRequest(packet, descriptors)


def _send(way: socket.socket, packet: bytes, *descriptors: int) -> None:
    """Send a packet and file descriptors over a Unix socket. Exits this process if the other end is closed."""
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))] if descriptors else []
    try:
        way.sendmsg([packet], rights)
    except OSError:
        _exit(0)


def _import(modules: Sequence[str]) -> None:
    """Import the modules that are not loaded yet. Errors are ignored here; the child will report them."""
    missing = [name for name in modules if name not in sys.modules]
    if not missing:
        return
    with frozen_imports():
        for name in missing:
            with suppress(Exception):
                importlib.import_module(name)


def _become(module: str, arguments: Sequence[str], descriptors: Sequence[int]) -> NoReturn:
    """Run the module as `python -m` does, in this child. Never returns."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for target, descriptor in enumerate(descriptors):
        os.dup2(descriptor, target)
        os.close(descriptor)
    with suppress(OSError):
        if tempfile.tempdir:  # chosen by an import, perhaps months ago
            temporary_folder()
    code = 1
    try:
        command = python_module(module, *arguments)
        if _spoiled():
            os.execv(command[0], command)
        # The job and the device are for people who look at a list of processes.
        setproctitle(" ".join(command))
        sys.argv = [module, *arguments]
        sys.modules.pop(module, None)
        runpy.run_module(module, run_name="__main__", alter_sys=True)
        code = 0
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:
        traceback.print_exc()
    finally:
        with suppress(Exception):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


def _spoiled() -> bool:
    """Whether an import has opened an accelerator's driver. A fork cannot use it then, so the child must exec."""
    torch = sys.modules.get("torch")
    # torch has a module for each kind of accelerator, and each answers for itself.
    modules = [each for each in vars(torch).values() if isinstance(each, ModuleType)] if torch is not None else []
    return any(vars(each).get("_is_in_bad_fork", bool)() for each in modules)


if __name__ == "__main__":
    main()
