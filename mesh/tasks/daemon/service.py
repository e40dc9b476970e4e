"""The gRPC service `Tasks`: functions that users run at this site.

A site accepts a function only from its user directly: no peer can forward one. Only data is fetched from other sites,
with the user's credential.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import trio

from mesh.daemon.host.weights.weights import SiteWeights
from mesh.daemon.jobs.rights import User
from mesh.daemon.jobs.sleepers import Sleeper, passed_over, refusal
from mesh.daemon.network.site_entries import as_mapping
from mesh.daemon.network.view import MeshView
from mesh.daemon.services.server import CallContext
from mesh.daemon.trust.guard import Caller, user_of
from mesh.errors import MeshError, NotAllowed, PeerUnreachable, RequestError
from mesh.rpc.channel import ASK_S, Connection
from mesh.rpc.client_bridge import unary
from mesh.rpc.credentials import AUTHORIZATION, Credentials
from mesh.tasks.daemon.host import TRUSTED_ONLY, TaskHost
from mesh.tasks.daemon.offers import offers
from mesh.tasks.daemon.sessions import Connect
from mesh.tasks.messages import DIGEST_BYTES, PIECE_BYTES, read_batch
from mesh.wire.v1 import mesh_pb2, tasks_pb2, tasks_pb2_grpc

logger = logging.getLogger(__name__)


class TaskServicer:
    """Implements the gRPC service `Tasks` for users who run functions at this site."""

    def __init__(
        self,
        view: MeshView,
        published: Callable[[], dict[str, dict[str, Any]]],
        caller: Callable[[Any], Caller],
        forwarding_credentials: Callable[[str, Caller, str], Credentials],
        connect: Connect,
        *,
        host: TaskHost | None,
        weights: SiteWeights,
        everybody: bool,
        asleep: Callable[[], dict[str, Any]],
        spawn: Callable[..., None],
    ) -> None:
        """`published()` returns the sites' offers for tasks, from gossip. `host` is None if this site runs no tasks.

        Large objects travel between sites through `weights`. With `everybody`, users who are not administrators may run
        tasks too. For `forwarding_credentials` see `AnyJob`. `connect` opens the connection for a task's own calls to
        this peer. `asleep()` returns the last offers of the sites that sleep, and `spawn` starts a task.
        """
        self._asleep, self._spawn = asleep, spawn
        self._waking: set[str] = set()
        self._view = view
        self._published = published
        self._caller = caller
        self._forwarding_credentials = forwarding_credentials
        self._connect = connect
        self._host = host
        self._weights = weights
        self._everybody = everybody

    async def Sites(self, request: tasks_pb2.TaskSitesRequest, context: CallContext) -> mesh_pb2.Document:
        """List the sites where tasks may run, and the network paths between them. See `mesh.tasks.daemon.offers`."""
        view, published, snapshot = self._view, self._published(), self._view.recent()
        addresses = {}
        for site in filter(view.alive, published):
            with suppress(PeerUnreachable):
                addresses[site] = view.client_address(site)
        if addresses.keys() - {site.name for site in snapshot.sites}:  # it has just come, and would seem to be free
            snapshot = view.snapshot()
        caller = self._caller(context.invocation_metadata())
        user = user_of(caller, view.site)
        asleep = self._asleep()
        sleepers = [
            (sleeper, self._why_not_woken(sleeper, asleep[sleeper.name], caller))
            for sleeper in view.sleepers.known()
            if sleeper.name in asleep
        ]
        for each, why in sleepers:
            if each.name in request.wake and not why and each.name not in self._waking:
                self._waking.add(each.name)
                self._spawn(self._wake, each, user)
        snapshot = view.sleepers.added(snapshot, asleep) if asleep else snapshot
        document = await trio.to_thread.run_sync(offers, view.site, published | asleep, addresses, snapshot, sleepers)
        return mesh_pb2.Document(json=json.dumps(document))

    def _why_not_woken(self, sleeper: Sleeper, offer: Any, caller: Caller) -> str:
        """Why the caller's tasks cannot wake a site whose last `offer` was this; else empty."""
        if as_mapping(offer).get(TRUSTED_ONLY) and not _is_trusted(caller):
            return _trusted_only(sleeper.name)
        refused = refusal([sleeper], [user_of(caller, self._view.site)])
        return next(iter(passed_over([sleeper])), "") or str(refused or "")

    async def _wake(self, sleeper: Sleeper, user: User) -> None:
        try:
            await self._view.sleepers.wake([sleeper], [user])
        except MeshError as error:
            logger.warning("the tasks of %s wait in vain: %s", user.name, error)
        finally:
            self._waking.discard(sleeper.name)

    async def Attend(self, request: tasks_pb2.AttendRequest, context: CallContext) -> None:
        """Open a session, and stream the outcomes of its tasks. The tasks end when this call ends."""
        host, user = self._admitted(context)

        async def send(outcomes: bytes) -> None:
            await context.send(tasks_pb2.TaskNews(outcomes=outcomes))

        await host.attend(request.session, user.name, send, self._connect)

    async def Run(self, request: tasks_pb2.TaskBatch, context: CallContext) -> tasks_pb2.TasksTaken:
        """Accept a batch of tasks."""
        host, user = self._admitted(context)
        metadata = context.invocation_metadata()
        caller = self._caller(metadata)
        credential = next((value for key, value in metadata or () if key == AUTHORIZATION), "")

        async def fetch(digest: bytes, site: str) -> None:
            await self._fetch(host, user.name, digest, site, self._forwarding_credentials(site, caller, credential))

        host.run(request.session, user, read_batch(request.batch), fetch, credential)
        return tasks_pb2.TasksTaken()

    async def Write(self, request: tasks_pb2.ObjectPiece, context: CallContext) -> tasks_pb2.TasksTaken:
        """Store a piece of an uploaded object."""
        host, user = self._admitted(context)
        _write(host, user.name, request)
        return tasks_pb2.TasksTaken()

    async def Find(self, request: tasks_pb2.ObjectRef, context: CallContext) -> mesh_pb2.Document:
        """The full path and the size of an entry in the site's data folder."""
        host, _ = self._admitted(context)
        path, size = host.find(request.path)
        return mesh_pb2.Document(json=json.dumps({"path": str(path), "bytes": size}))

    async def Read(self, request: tasks_pb2.ObjectRef, context: CallContext) -> None:
        """Stream a stored task object in pieces to its user, or to another site that acts for the user."""
        host, user = self._admitted(context)
        size = host.objects.find(user.name, request.digest).size
        for offset, data in host.objects.pieces(user.name, request.digest):
            await context.send(tasks_pb2.ObjectPiece(digest=request.digest, size=size, offset=offset, data=data))

    async def Give(self, request: tasks_pb2.GiveRequest, context: CallContext) -> tasks_pb2.ObjectGiven:
        """Hand a stored object to another site that runs a task of the object's user.

        The reply has the data of a small object, or a ticket for fetching a large one.
        """
        host, user = self._admitted(context)
        if not user.may_order_transfers:
            raise NotAllowed("only a site that runs a task of yours fetches objects like this: call Read")
        path, size = host.objects.may_leave(user.name, request.digest)
        if size <= PIECE_BYTES:
            return tasks_pb2.ObjectGiven(size=size, data=path.read_bytes())
        ticket = await self._weights.files.give(path, user.through or request.site, request.address)
        return tasks_pb2.ObjectGiven(size=size, address=ticket.address, key=ticket.key, hello=ticket.hello)

    async def List(self, request: tasks_pb2.TaskListRequest, context: CallContext) -> mesh_pb2.Document:
        """List the calling user's tasks at this site, or all users' tasks for an administrator."""
        host, user = self._admitted(context)
        return mesh_pb2.Document(json=json.dumps({"tasks": host.tasks(user.scope)}))

    async def Output(self, request: tasks_pb2.TaskRef, context: CallContext) -> mesh_pb2.Document:
        """Return the output that a task has printed."""
        host, user = self._admitted(context)
        return mesh_pb2.Document(json=json.dumps({"output": host.output(*_named(request.task), user.scope)}))

    async def Stop(self, request: tasks_pb2.TaskRef, context: CallContext) -> mesh_pb2.Document:
        """End a task."""
        host, user = self._admitted(context)
        return mesh_pb2.Document(json=json.dumps({"stopped": host.stop(*_named(request.task), user.scope)}))

    def _admitted(self, context: CallContext) -> tuple[TaskHost, User]:
        """The task host and the calling user. Raises NotAllowed if this site runs no tasks, or none for this user."""
        caller, site = self._caller(context.invocation_metadata()), self._view.site
        if self._host is None:
            raise NotAllowed(f"{site} runs no tasks: its operator can allow them (`tasks` in its configuration)")
        if not self._everybody and not _is_trusted(caller):
            raise NotAllowed(_trusted_only(site))
        return self._host, user_of(caller, site)

    async def _fetch(self, host: TaskHost, user: str, digest: bytes, site: str, credentials: Credentials) -> None:
        """Download a user's task object from another site. Raises MeshError."""
        await self._view.remote(site).check_place()
        connection = Connection(self._view.address(site), credentials, rtt_s=self._view.round_trip_s(site))
        stub = tasks_pb2_grpc.TasksStub(connection.transport)

        async def give(address: bytes) -> tasks_pb2.ObjectGiven:
            request = tasks_pb2.GiveRequest(digest=digest, site=self._view.site, address=address)
            given: tasks_pb2.ObjectGiven = await unary(connection, stub.Give, request, "an object", ASK_S)
            return given

        try:
            first = await give(b"")
            if first.size == len(first.data):
                host.objects.write(user, digest, first.size, 0, first.data, stays=False)
                return

            async def ask(address: bytes) -> tasks_pb2.ObjectGiven:
                return await give(address) if address else first

            with host.objects.arriving(user, digest, first.size) as path:
                if await self._weights.files.fetch(path, first.size, site, ask) != digest:
                    raise RequestError(f"an object arrived damaged from {site}")
        finally:
            connection.close()


def _is_trusted(caller: Caller) -> bool:
    return caller.kind == "local" or caller.role == "administer"


def _trusted_only(site: str) -> str:
    return f"{site} runs tasks of administrators only (`tasks` in its configuration)"


def _write(host: TaskHost, user: str, piece: tasks_pb2.ObjectPiece) -> None:
    if len(piece.digest) != DIGEST_BYTES:
        raise RequestError("an object is named by the SHA-256 of its bytes")
    host.objects.write(user, piece.digest, piece.size, piece.offset, piece.data, stays=piece.stays)


def _named(task: str) -> tuple[str, int]:
    """Split a task's name into its session and its number. Raises RequestError."""
    session, _, number = task.partition("-")
    if not (session.isalnum() and number.isascii() and number.isdigit() and len(number) < 16):
        raise RequestError(f"{task!r:.60} is no task: `mesh task list` has their names")
    return session, int(number)
