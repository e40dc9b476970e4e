# Generated from mesh/client/aio/stream.py by scripts/generate_blocking.py. Change that module, not this one.
"""The token stream of one generation, which resumes at another peer if its own is lost."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Self

import grpc

from mesh.client.backoff import Backoff
from mesh.client.blocking import runtime
from mesh.client.blocking.calls import for_prompt
from mesh.errors import JobFailed, MeshError, RequestError
from mesh.protocol.values import Chunk, Collected, Generation
from mesh.rpc.errors import Silence, silent
from mesh.sampling import SamplingParams
from mesh.wire.v1 import mesh_pb2 as pb

if TYPE_CHECKING:
    from mesh.client.base import ClientBase
    from mesh.rpc.channel import Connection


class Stream(Iterator[Chunk]):
    """An iterator over the chunks of one generation, as `Job.stream` returns it.

    If its peer is lost, the stream resumes at another peer, and no token is lost or repeated. Leaving its
    `with` block cancels the request. Iterating raises the errors of `result`.

    Args:
        mesh: The client that sends the request.
        request: The request's protobuf message.
        idle_timeout_s: The longest wait for a token, in seconds.
    """

    def __init__(self, mesh: ClientBase, request: pb.GenerateRequest, idle_timeout_s: float) -> None:
        self._mesh = mesh
        self._connection = mesh._connection_for(request)
        self._request = mesh._identified(request)
        self._candidates = mesh._candidates(request)
        self._idle_timeout_s = idle_timeout_s
        #: The deadline of the chunk that the reader waits for.
        self._until = runtime.now() + idle_timeout_s
        self._backoff = Backoff(idle_timeout_s, mesh._chance_of_pauses)
        self._collected = Collected(SamplingParams.unpack(request.sampling).seed)
        self._replies: runtime.ReplyStream | None = None
        self._is_open = True
        #: A function that you may set. It is called with what the job waits for, if no plan is left after a loss.
        self.on_waiting: Callable[[str], object] = lambda what: None
        self._send(self._connection)

    @property
    def generation(self) -> Generation:
        """The generation so far, made of the chunks that you have read. It is complete once the stream has ended."""
        return self._collected.generation()

    @property
    def reasoning_end(self) -> str:
        """The mark that ends the model's reasoning, if the prompt has opened one. It is known after the first chunk."""
        return self._collected.reasoning_end

    def result(self) -> Generation:
        """Read the stream to its end.

        Returns:
            The whole generation, including the chunks that you have already read.

        Raises:
            DeadlineExceeded: No token came for `idle_timeout_s`.
            MeshError: The request was refused or the job has ended, as for `Job.generate`.
        """
        for _ in self:
            pass
        return self.generation

    def close(self) -> None:
        """Cancel the request if it still runs. You may call this twice.

        Another task, or with the blocking client another thread, may call it to end a wait for a chunk.
        """
        self._is_open = False
        if (replies := self._replies) is not None:
            replies.close()

    def __next__(self) -> Chunk:
        # Each chunk has one deadline. An empty event only shows that the peer is alive, and does not move it. An event
        # with a vector, with the workers' progress, or with what the job waits for, does.
        self._until = runtime.now() + self._idle_timeout_s
        while (event := self._next_event()) is not None:
            chunk = self._collected.add(event)
            if event.waiting_for:
                self.on_waiting(event.waiting_for)
            if chunk is not None or event.working or event.waiting_for or event.HasField("output"):
                self._note_progress()
            if chunk is not None:
                return chunk
        was_cut_short = self._is_open and not self._collected.finish_reason
        was_cancelled = was_cut_short and self._replies is not None and self._replies.is_closed
        self.close()
        if was_cancelled:
            raise RequestError("the request has ended because an earlier read of its stream was cancelled")
        if was_cut_short:
            tokens = len(self._collected.token_ids)
            raise JobFailed(f"the stream of job {self._request.job} ended after {tokens} tokens without a reason")
        raise StopIteration

    def _note_progress(self) -> None:
        self._until = runtime.now() + self._idle_timeout_s
        self._backoff.reset()

    def _deadline(self) -> float:
        """Return when the wait for a chunk ends."""
        return self._until

    def _pause_if_busy_s(self, error: MeshError) -> float | None:
        """Return the seconds after which to ask a busy peer again, or None if `error` is not to be waited out."""
        pause_s = self._backoff.pause_s(error, runtime.now()) if self._candidates.waits_after(error) else None
        # The last attempt needs time for its answer: PeerBusy tells the caller more than a timeout.
        return pause_s if pause_s is not None and runtime.now() + 2 * pause_s < self._until else None

    def _next_event(self) -> pb.GenerateEvent | None:
        """Wait for the next event, from whichever peer answers. Returns None if the stream has ended or is closed."""
        while self._is_open:
            if self._replies is None:
                self._send(self._connection)
                continue
            until = self._deadline()
            try:
                event: pb.GenerateEvent | None = self._replies.receive(max(until - runtime.now(), 0.0))
            except TimeoutError:
                if self._deadline() > until:
                    continue
                self.close()
                raise silent(self._connection.address, "the next token", self._idle_timeout_s) from None
            except grpc.RpcError as rpc_error:
                has_begun = bool(self._collected.token_ids)
                error = self._connection.error(rpc_error, "the generation", self._idle_timeout_s, begun=has_begun)
                self._send(self._next_connection(error))
            else:
                if event is not None:
                    self._request.job = event.job or self._request.job  # a service's, at which the answer resumes
                    self._mesh._note_event(event, self._candidates, self._connection)
                return event
        return None

    def _send(self, connection: Connection) -> None:
        """Send the request over `connection`, or else to the next peer that can be called. Raises if none is left."""
        if self._replies is not None:
            self._replies.close()
            self._replies = None
            self._request.received[:] = self._collected.token_ids  # the next peer resumes after these
        while self._is_open:
            try:
                connection = for_prompt(self._mesh, self._request.job, connection, self._candidates)
                self._replies = runtime.open_stream(connection, "Generate", self._request, pings=self._candidates.pings)
            except MeshError as error:
                connection = self._next_connection(error)
            else:
                self._connection = connection
                if not self._is_open:  # `close` was called meanwhile, and could not cancel this call yet
                    self.close()
                return

    def _next_connection(self, error: MeshError) -> Connection:
        """Return a connection to the next peer after `error`. If none is left, close the stream and raise."""
        if (pause_s := self._pause_if_busy_s(error)) is not None:
            if not self._collected.token_ids:  # a peer may keep the refusal under the request's id
                self._request.ClearField("request")
                self._mesh._identified(self._request)
            runtime.sleep(pause_s)
            return self._connection
        if not self._candidates.should_retry(error, runtime.now()):
            self.close()
            raise runtime.explained(self._connection, self._candidates.final_error(error)) from None
        if isinstance(error, Silence) and runtime.now() > self._deadline():
            self.close()
            raise silent(self._connection.address, "the next token", self._idle_timeout_s) from None
        address, pause_s = self._candidates.next_peer()
        runtime.sleep(pause_s)
        return self._mesh._dial_together(self._connection, address, runtime.now())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
