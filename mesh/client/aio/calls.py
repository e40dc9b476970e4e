"""Makes a client's calls, and repeats them at other peers if its own is lost. `mesh.client.failover` has the rules."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing, closing, suppress
from typing import TYPE_CHECKING, Any, Final

import grpc

from mesh.client.aio import runtime
from mesh.client.backoff import Backoff
from mesh.client.base import ClientBase
from mesh.client.failover import PeerCandidates
from mesh.client.handle import status_of, watch_ended
from mesh.errors import IdentityError, JobNotFound, MeshError, NotAllowed, PeerBusy, PeerUnreachable
from mesh.protocol.values import JobStatus, document_from
from mesh.rpc.channel import ASK_S, JOB_S
from mesh.rpc.credentials import has_token
from mesh.rpc.errors import silent
from mesh.wire.v1 import mesh_pb2 as pb

if TYPE_CHECKING:
    from mesh.rpc.channel import Connection
    from mesh.rpc.patience import Pings

#: How often a client asks for a job's status if the peer has no slot for another watcher.
POLL_S: Final = 1.0
#: For how long a client goes by an owner's list of the peers that may get prompts. The job may move.
PROMPT_PEERS_S: Final = 1.0


class FailoverClient(ClientBase):
    """The calls on which the public methods of `Mesh` and `Job` are built."""

    async def _ask(
        self, method: str, request: Any, what: str, deadline_s: float = ASK_S, *, anywhere: bool = True
    ) -> Any:
        """Make a unary call, and return its reply.

        Args:
            method: The name of the gRPC method.
            request: Its protobuf message.
            what: The name of the call in error messages.
            deadline_s: How long each peer may take, and how long the call waits for room at a busy one.
            anywhere: Whether the call may fail over. Pass False if it must not run twice, or concerns this one peer.
        """
        if isinstance(request, pb.JobSpec | pb.TrainSpec) and self.address != self._home:
            await self._return_home()
        first_connection = self._connection_for(request)
        candidates = self._candidates(request, anywhere=anywhere, follows_job=False)
        backoff = Backoff(deadline_s, self._chance_of_pauses)
        while True:
            try:
                connection = self._connection_for(request)
                if isinstance(request, pb.GenerateRequest):
                    connection = await for_prompt(self, request.job, connection, candidates)
                    await runtime.meet(connection)
                    self._adopt(connection)
                reply = await runtime.unary(connection, method, request, what, deadline_s, pings=candidates.pings)
            except MeshError as error:
                if candidates.waits_after(error) and (pause_s := backoff.pause_s(error, runtime.now())) is not None:
                    await runtime.sleep(pause_s)
                else:
                    await self._fail_over(candidates, error, first_connection)
            else:
                self._learn(reply)
                return reply

    async def _return_home(self) -> None:
        """Switch to the home peer if it answers again: rule 12 of `mesh.client.failover`."""
        home = self._dial(self._home)
        try:
            await runtime.unary(home, "Status", pb.StatusRequest(), "status", ASK_S)
        except MeshError:
            home.close()
        else:
            self._adopt(home)

    async def _ask_document(
        self, method: str, request: Any, what: str, deadline_s: float = ASK_S, *, anywhere: bool = True
    ) -> dict[str, Any]:
        """Call `_ask`, and return the JSON object in its reply."""
        reply = await self._ask(method, request, what, deadline_s, anywhere=anywhere)
        return document_from(reply.json)

    async def _ask_owner(
        self, method: str, request: Any, what: str, deadline_s: float = JOB_S, *, anywhere: bool = True
    ) -> Any:
        """Call `_ask` about a job. If this peer refuses to forward the call, repeat it at the job's owner."""
        try:
            return await self._ask(method, request, what, deadline_s, anywhere=anywhere)
        except NotAllowed:
            if not has_token(self._token):
                raise
            job_status = await self._fetch_status(pb.JobRef(job=request.job))
            mesh_status = await self._ask_document("Status", pb.StatusRequest(), "status")
            owner = self._dial_owner(job_status.owner, mesh_status)
            if owner is not None:
                # If the owner is out of reach, the first refusal tells the user more.
                with closing(owner), suppress(IdentityError, PeerUnreachable):
                    return await runtime.unary(owner, method, request, what, deadline_s)
            raise

    async def _fail_over(self, candidates: PeerCandidates, error: MeshError, first_connection: Connection) -> None:
        """Switch to the next peer after `error`, or raise if none is left. The call began on `first_connection`."""
        if first_connection.is_identified:
            candidates.note_contact()
        if not candidates.should_retry(error, runtime.now()):
            final_error = candidates.final_error(error)
            if isinstance(final_error, JobNotFound):
                self._switch_back(first_connection)
            raise await runtime.explained(first_connection, final_error) from None
        address, pause_s = candidates.next_peer()
        await runtime.sleep(pause_s)
        self._switch_to(address)

    async def _fetch_jobs(self) -> list[JobStatus]:
        reply = await self._ask("Jobs", pb.JobsRequest(), "jobs")
        return [JobStatus.from_wire(job) for job in reply.jobs]

    async def _fetch_status(self, request: pb.JobRef) -> JobStatus:
        """Return a job's current status, which is the first message of a watch."""
        async with aclosing(self._watch(request, JOB_S, per_attempt=True)) as statuses:
            async for status in statuses:
                return status
        raise watch_ended(request.job, self.address)

    async def _watch(
        self, request: pb.JobRef, deadline_s: float, *, per_attempt: bool = False
    ) -> AsyncGenerator[JobStatus]:
        """Yield a job's current status and then every change, from whichever peer answers.

        `deadline_s` is for the whole watch, or with `per_attempt` the time that each peer has, as for `_ask`.
        """
        first_connection, job = self._connection, request.job
        candidates = self._candidates(request)
        until = runtime.now() + deadline_s
        while True:
            left_s = None if per_attempt else until - runtime.now()
            if left_s is not None and left_s <= 0 < deadline_s:
                raise silent(self.address, f"the state of job {job}", deadline_s)
            try:
                async with aclosing(self._watch_at_peer(request, left_s, deadline_s, candidates.pings)) as statuses:
                    async for status in statuses:
                        candidates.end_failover()
                        yield status
                return
            except PeerBusy:
                break
            except MeshError as error:
                await self._fail_over(candidates, error, first_connection)
        async with aclosing(self._poll(job, deadline_s)) as statuses:
            async for status in statuses:
                yield status

    async def _watch_at_peer(
        self, request: pb.JobRef, left_s: float | None, deadline_s: float, pings: Pings
    ) -> AsyncGenerator[JobStatus]:
        """Yield a job's statuses from the current peer for `left_s`, or if that is None for as long as a call may take.

        An error names the caller's `deadline_s`.
        """
        connection, job = self._connection, request.job
        has_begun = False
        await runtime.meet(connection)
        timeout_s = connection.timeout_s(request, deadline_s) if left_s is None else left_s
        try:
            with closing(await runtime.open_stream(connection, "Watch", request, timeout_s, pings=pings)) as replies:
                while (message := await replies.receive()) is not None:
                    has_begun = True
                    self._learn(message)
                    yield JobStatus.from_wire(message)
        except grpc.RpcError as error:
            raise connection.error(error, f"the state of job {job}", deadline_s, begun=has_begun) from None

    async def _poll(self, job: str, deadline_s: float) -> AsyncGenerator[JobStatus]:
        """Yield a job's statuses by asking again and again, for a peer that has no slot for another watcher."""
        until = runtime.now() + deadline_s
        previous = None
        while previous is None or previous.failure is None:
            status = status_of(job, await self._fetch_jobs())
            if status != previous:
                yield status
            previous = status
            if runtime.now() > until:
                raise silent(self.address, f"the state of job {job}", deadline_s)
            await runtime.sleep(POLL_S)


async def for_prompt(client: ClientBase, job: str, connection: Connection, candidates: PeerCandidates) -> Connection:
    """Return `connection` if its peer may get a job's prompts, or else a new one to a peer that may."""
    if connection.address in (client._home, *client._sole_owners.get(job, ())):
        return connection
    until = runtime.now() + JOB_S
    while (known := client._prompt_peers.get(job)) is None or runtime.now() > known[0] + PROMPT_PEERS_S:
        try:
            addresses = await _prompt_peers_by(connection, job, candidates.pings)
            client._prompt_peers[job] = runtime.now(), addresses
        except PeerBusy:  # many streams ask at once, and the first answer does for all
            if runtime.now() > until:
                raise
            await runtime.sleep(PROMPT_PEERS_S / 4)
    address = candidates.for_prompt(connection.address, known[1])
    return connection if address == connection.address else client._dial_together(connection, address, runtime.now())


async def read_messages(connection: Connection, method: str, request: pb.LogsRequest) -> AsyncGenerator[Any]:
    """Yield a peer's log messages or events. Each peer has its own, so this call does not fail over."""
    try:
        with closing(await runtime.open_stream(connection, method, request)) as replies:
            while (message := await replies.receive()) is not None:
                yield document_from(message.json)
    except grpc.RpcError as error:
        raise await runtime.explained(connection, connection.error(error, "its messages", ASK_S)) from None


async def _prompt_peers_by(connection: Connection, job: str, pings: Pings) -> tuple[str, ...]:
    """Ask a peer which peers may get a job's prompts. If the job's owner is lost, it waits for the successor."""
    request = pb.JobRef(job=job)
    await runtime.meet(connection)
    timeout_s = connection.timeout_s(request, JOB_S)
    try:
        with closing(await runtime.open_stream(connection, "Watch", request, timeout_s, pings=pings)) as replies:
            status = await replies.receive()
    except grpc.RpcError as error:
        raise connection.error(error, f"the state of job {job}", JOB_S) from None
    if status is None:
        raise watch_ended(job, connection.address)
    return tuple(status.prompt_peers.addresses)
