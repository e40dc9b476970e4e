"""The request servers of all jobs at this site, and who may configure them."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing
from dataclasses import replace

import trio

from mesh.common.codec import Malformed, decode, encode
from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.jobs.rights import LOCAL, User
from mesh.daemon.jobs.terms import term_of
from mesh.daemon.serving.manager import Host
from mesh.daemon.serving.messages import Configure
from mesh.daemon.serving.server import FindModel, JobServer
from mesh.daemon.serving.state import ServedJob
from mesh.daemon.serving.streams import Redirected, RequestStreams
from mesh.errors import FENCED, RequestError, WorkerError
from mesh.wire.v1 import mesh_pb2, peer_pb2


class JobServers:
    """The servers of `site`, which run in the nursery of `spawn`.

    `claim(request)` raises MeshError unless the caller may act as the job's owner at this site. `is_open()` is the
    cluster's policy. Without identities (`has_identity`), one account runs all sites.
    """

    def __init__(
        self,
        site: str,
        view: ClusterView,
        host: Host,
        helpers: Helpers,
        spawn: Callable[..., None],
        *,
        find_model: FindModel,
        claim: Callable[[peer_pb2.ConfigureRequest], Awaitable[None]],
        is_open: Callable[[], bool] = lambda: False,
        has_identity: bool = False,
    ) -> None:
        self._site = site
        self._view = view
        self._host = host
        self._helpers = helpers
        self.spawn = spawn
        self._find_model = find_model
        self._claim = claim
        self._is_open = is_open
        self._has_identity = has_identity
        self._servers: dict[str, JobServer] = {}
        self.streams = RequestStreams(spawn)

    def get(self, job: str) -> JobServer | None:
        """The server of a job, if this site has one."""
        server = self._servers.get(job)
        return None if server is None or server.job.is_left else server

    # ---------------------------------------------------------------- for owners

    async def configure(self, request: peer_pb2.ConfigureRequest) -> bytes:
        """Take a `Configure` message, and return the packed `Reply`. Raises MeshError."""
        try:
            call = decode(request.config, Configure)
        except Malformed as error:
            raise RequestError(f"the configuration of job {request.job} is invalid: {error}") from None
        term = term_of(request.title)
        if (server := self.get(request.job)) is None or server.caller.owner != term.holder:
            await self._claim(request)
        server = self.get(request.job)
        if server is not None and server.job.owner != term.holder:
            if term < term_of(server.caller) and not (server.job.is_ownerless or server.job.config.ended):
                raise WorkerError(f"job {request.job} of {term.holder} is {server.job.owner}'s now", reason=FENCED)
        elif server is None:
            job = ServedJob(request.job, self._site, term.holder, call.config)
            server = JobServer(
                job, self._view, self._host, self._helpers, spawn=self.spawn, find_model=self._find_model
            )
        try:
            if self._servers.get(request.job) is not server:
                self._servers[request.job] = server
                self.spawn(self._run, server)
            return encode(await server.configure(request.title, call))
        finally:
            if not server.job.rings:  # its first configuration was refused
                server.leave()

    async def _run(self, server: JobServer) -> None:
        await server.run()
        if self._servers.get(server.job.id) is server:
            del self._servers[server.job.id]

    def reports(self, request: peer_pb2.ReportsRequest) -> AbstractAsyncContextManager[AsyncIterator[bytes]]:
        """Stream each packed `Report` to a job's owner, until its session ends. Raises WorkerError."""
        if (server := self.get(request.job)) is None or server.job.owner != request.owner:
            raise WorkerError(f"{self._site} serves no requests of job {request.job} for {request.owner}")
        return aclosing(server.reports(request.session))

    def connected(self, request: peer_pb2.ConnectRequest) -> None:
        """Note that a worker at this site has opened its channels."""
        server = self.get(job_of_ring(request.job))
        if server is not None and (manager := server.managers.get(request.job)) is not None:
            manager.connected(request)

    def disown(self, job: str) -> None:
        """See `JobServer.disown`."""
        if (server := self.get(job)) is not None:
            server.disown()

    def drop_revoked(self, site: str) -> None:
        """End the servers of a revoked site's jobs."""
        for server in self._servers.values():
            if server.job.owner == site:
                server.leave()

    # ---------------------------------------------------------------- for entry peers

    async def _usable(self, user: User, message: mesh_pb2.GenerateRequest) -> tuple[JobServer, User]:
        """Return a job's server and the user as it counts there. Raises Redirected without one, and NotAllowed."""
        if (server := self.get(message.job)) is None:
            raise Redirected("", "")
        user = self._as_at_owner(user, server, by_administrator=message.attempt.by_administrator)
        await server.check_use(user, message, is_open=self._is_open())
        return server, user

    def _as_at_owner(self, user: User, server: JobServer, *, by_administrator: bool) -> User:
        """A user with the rights that it has at the job's owner, since a server only acts for that."""
        owner = server.job.owner
        if not self._has_identity:
            return replace(user, name=LOCAL + owner) if user.name.startswith(LOCAL) else user
        if (user.through or self._site) == owner:
            return replace(user, administrator=user.administrator or by_administrator, through="")
        return replace(user, administrator=False, through=user.through or self._site)

    async def generate(self, user: User, message: mesh_pb2.GenerateRequest) -> AsyncGenerator[mesh_pb2.GenerateEvent]:
        """Yield a request's events: see `RequestStreams.generate`. The last one may be a redirect."""
        try:
            server, user = await self._usable(user, message)
            is_remote = message.attempt.entry not in ("", self._site)
            async with aclosing(self.streams.generate(server, user, message, batches=is_remote)) as events:
                async for event in events:
                    yield event
        except Redirected as redirected:
            yield redirected.event()

    async def tokenize(self, user: User, message: mesh_pb2.GenerateRequest) -> mesh_pb2.Tokenized:
        """Tokenise a prompt. Raises Redirected if this site has no server for the job, and MeshError."""
        server, user = await self._usable(user, message)
        return await server.router.tokenize(message, user)

    async def abandon(self, user: User, request: mesh_pb2.RequestRef) -> None:
        """End a request whose client has gone for good. Raises NotAllowed if the request is another user's."""
        if (server := self.get(request.job)) is not None:
            user = self._as_at_owner(user, server, by_administrator=False)
            self.streams.abandon(user, request.request, at_once=request.at_once)
        await trio.lowlevel.checkpoint()
