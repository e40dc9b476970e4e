"""A program's connection to one site that runs its tasks."""

from __future__ import annotations

import hashlib
import secrets
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import grpc
import trio

from mesh.common.codec import decode
from mesh.errors import MeshError, PeerBusy, PeerUnreachable
from mesh.rpc.channel import ASK_S, Connection
from mesh.rpc.client_bridge import ReplyStream, meet, unary
from mesh.rpc.credentials import for_user
from mesh.tasks.client.work import Work, input_of
from mesh.tasks.messages import (
    ARGUMENT_BYTES,
    MAX_TASKS,
    MOST_BATCH_BYTES,
    PIECE_BYTES,
    RESENT_BYTES,
    Input,
    Task,
    TaskBatch,
    TaskOutcome,
    pack,
    read_outcomes,
)
from mesh.wire.v1 import tasks_pb2 as pb
from mesh.wire.v1 import tasks_pb2_grpc

#: The timeout for a batch of tasks, or for one chunk of an object.
SEND_S: Final = 60.0
#: A batch, even an empty one, is sent at least this often. The tasks' own RPCs use the credential that came with the
#: latest batch, which is valid for five minutes.
PROVEN_S: Final = 120.0
#: The pause before retrying a call that a busy site has refused.
BUSY_S: Final = 0.1


class Session:
    """A connection to one site, for sending tasks and transferring objects. Create it inside trio.

    `on_outcomes` is called with the outcomes that the site reports.
    """

    def __init__(self, address: str, token: str | None, on_outcomes: Callable[[list[TaskOutcome]], None]) -> None:
        self.connection = Connection(address, for_user(token, address))
        #: Cancel it to end the session.
        self.scope = trio.CancelScope()
        self._on_outcomes = on_outcomes
        self._name = secrets.token_hex(8)
        #: The tasks to send, with their inputs resolved in advance: an input that is lost before the task is sent has
        #: no location while it is recomputed.
        self._works: OrderedDict[Work, list[Input]] = OrderedDict()
        self._free: list[bytes] = []
        self._stop: list[int] = []
        self._known: set[bytes] = set()
        self._known_bytes = 0
        self._sent_ahead: dict[int, bytes] = {}
        self._wake = trio.Event()
        self._begun = trio.Event()
        self._failure: MeshError | None = None

    def send(self, works: Iterable[Work]) -> None:
        """Queue tasks for sending to the site. Their inputs must be available."""
        self._works.update((work, [input_of(each) for each in work.inputs]) for work in works)
        self._wake.set()

    def stop(self, work: Work) -> None:
        """Cancel a task: drop it if it is still unsent, otherwise ask the site to stop it."""
        if work in self._works:
            del self._works[work]
            return
        self._stop.append(work.number)
        self._wake.set()

    def free(self, digest: bytes) -> None:
        """Release a result that the site stores. The request goes out with the next batch."""
        self._free.append(digest)

    async def run(self) -> None:
        """Send tasks and receive outcomes until the connection breaks or this is cancelled. Raises MeshError."""
        try:
            await self._run()
        except MeshError as error:
            self._failure = error
            raise
        finally:
            gone = PeerUnreachable(f"the peer at {self.connection.address} takes no tasks any more")
            self._failure = self._failure or gone
            self._begun.set()
            self.connection.close()

    async def ready(self) -> None:
        """Wait until the session is open. Raises MeshError if it has failed."""
        await self._begun.wait()
        if self._failure is not None:
            raise self._failure

    async def _run(self) -> None:
        await meet(self.connection)
        call = self.connection.begin(self.stub.Attend, pb.AttendRequest(session=self._name))
        updates: ReplyStream[pb.TaskNews] = ReplyStream(call)
        failure: MeshError = PeerUnreachable(f"the peer at {self.connection.address} ended the connection")
        try:
            await self._receive(updates, ASK_S)
            self._begun.set()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_all)
                while (update := await self._receive(updates)) is not None:
                    self._on_update(update)
                nursery.cancel_scope.cancel()
        except* MeshError as errors:
            failure = _first(errors)
        finally:
            updates.close()
        raise failure

    async def write(self, digest: bytes, data: bytes, *, stays: bool = False) -> None:
        """Upload data to the site's object store, for tasks to read. Raises MeshError."""
        await self.ready()
        with self._unless_over():
            for offset in range(0, len(data), PIECE_BYTES):
                piece = data[offset : offset + PIECE_BYTES]
                request = pb.ObjectPiece(digest=digest, size=len(data), offset=offset, data=piece, stays=stays)
                await self._ask(self.stub.Write, request, "an object")

    async def read(self, digest: bytes) -> bytes:
        """Download a task's result or other data from the site's object store. Raises MeshError."""
        await self.ready()
        found = bytearray()
        with self._unless_over():
            call = self.connection.begin(self.stub.Read, pb.ObjectRef(digest=digest))
            pieces: ReplyStream[pb.ObjectPiece] = ReplyStream(call)
            try:
                while (piece := await self._receive(pieces, SEND_S)) is not None:
                    found += piece.data
            finally:
                pieces.close()
        return bytes(found)

    @contextmanager
    def _unless_over(self) -> Iterator[None]:
        """Replace a MeshError raised in the block by the session's own failure, if the session has ended."""
        try:
            yield
        except MeshError as error:
            raise self._failure or error from None

    @property
    def stub(self) -> tasks_pb2_grpc.TasksStub:
        """The gRPC stub of the site's task service."""
        return tasks_pb2_grpc.TasksStub(self.connection.transport)

    async def _ask(self, method: Any, request: Any, what: str) -> None:
        """Make a unary gRPC call to the site, retrying for up to `SEND_S` while the site is busy. Raises MeshError."""
        until_s = trio.current_time() + SEND_S
        while True:
            try:
                await unary(self.connection, method, request, what, SEND_S)
                return
            except PeerBusy:
                if trio.current_time() > until_s:
                    raise
                await trio.sleep(BUSY_S)

    async def _receive(self, messages: ReplyStream[Any], idle_s: float = float("inf")) -> Any:
        try:
            return await messages.receive(idle_s)
        except TimeoutError:
            raise PeerUnreachable(f"the peer at {self.connection.address} is silent") from None
        except grpc.RpcError as error:
            raise self.connection.error(error, "tasks", ASK_S, begun=True) from None

    def _on_update(self, update: pb.TaskNews) -> None:
        try:
            outcomes = read_outcomes(decode(update.outcomes))
        except ValueError:
            raise PeerUnreachable(f"the peer at {self.connection.address} sent what is no news of tasks") from None
        for outcome in outcomes if self._sent_ahead else ():
            if (digest := self._sent_ahead.pop(outcome.number, None)) is not None:
                self._free.append(digest)
        self._on_outcomes(outcomes)

    async def _send_all(self) -> None:
        """Send queued tasks in as few batches as possible, until cancelled. Tasks queued during a send join the
        next.
        """
        while True:
            with trio.move_on_after(PROVEN_S):
                await self._wake.wait()
            self._wake = trio.Event()
            more = True
            while more:
                batch = await self._batch()
                request = pb.TaskBatch(session=self._name, batch=pack(batch))
                await self._ask(self.stub.Run, request, "tasks")
                more = bool(self._works or self._stop)

    async def _batch(self) -> TaskBatch:
        functions: dict[bytes, bytes] = {}
        tasks: list[Task] = []
        size = 0
        while self._works and len(tasks) < MAX_TASKS and size < MOST_BATCH_BYTES:
            work, inputs = self._works.popitem(last=False)
            if work.function not in self._known:
                if self._known_bytes > RESENT_BYTES:
                    self._known, self._known_bytes = set(), 0
                self._known.add(work.function)
                self._known_bytes += len(work.pickled)
                functions[work.function] = work.pickled
                size += len(work.pickled)
            payload = work.payload
            more = len(payload) + sum(len(each) for each in inputs if isinstance(each, bytes))
            if more > ARGUMENT_BYTES:
                payload, inputs = b"", await self._ahead(work, payload, inputs)
                more = 0
            size += more + 64 * (1 + len(inputs))
            options = work.needs, work.priority, work.timeout_s, work.stays
            tasks.append(Task(work.number, work.name, work.function, payload, inputs, *options))
        free, self._free = self._free, []
        stop, self._stop = self._stop, []
        return TaskBatch(tasks, functions, free, stop)

    async def _ahead(self, work: Work, payload: bytes, inputs: Sequence[Input]) -> list[Input]:
        """Upload a task's large arguments as an object, which is freed when the task ends. Returns the new inputs.

        An extra dummy input makes the object unique to this task. A shared object that the site evicts and receives
        again would be freed too often.
        """
        packed = pack([payload, [*inputs, f"{self._name}-{work.number}"]])
        digest = hashlib.sha256(packed).digest()
        await self.write(digest, packed)
        self._sent_ahead[work.number] = digest
        return [*(each for each in inputs if not isinstance(each, bytes | str)), [digest, ""]]


def _first(errors: BaseExceptionGroup[MeshError]) -> MeshError:
    found: BaseException = errors
    while isinstance(found, BaseExceptionGroup):
        found = found.exceptions[0]
    assert isinstance(found, MeshError)
    return found
