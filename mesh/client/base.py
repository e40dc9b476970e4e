"""The base of the blocking and the async client: tracks the current peer, which changes on failover."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from mesh.client.failover import PeerCandidates, SubmissionCandidates
from mesh.client.spec import confines_prompts
from mesh.common.address import peer_address
from mesh.protocol.values import Collected, Generation
from mesh.rpc.address import resolve
from mesh.rpc.channel import Connection
from mesh.rpc.credentials import for_user
from mesh.sampling import SamplingParams
from mesh.wire.v1 import mesh_pb2 as pb

R = TypeVar("R", pb.GenerateRequest, pb.JobRef, pb.JobSpec, pb.TrainSpec)


class ClientBase:
    """The base of the blocking and async clients: holds the connection and the list of peers for failover.

    Subclasses make the gRPC calls. Connections to former peers stay open, because other streams may still use them.
    """

    def __init__(self, address: str | None = None, *, token: str | None = None) -> None:
        """Set up a client of the peer at `address`, with the access token `token`. Defaults: see `connect`."""
        self._token = token
        self._former: list[Connection] = []
        self._peers: tuple[str, ...] = ()
        self._connection = self._dial(resolve(address))
        #: The peer that the user named, and so trusts with every prompt.
        self._home = self.address
        #: By job that keeps its prompts from some sites: the other peers that may see them.
        self._prompt_peers: dict[str, tuple[str, ...]] = {}

    @property
    def address(self) -> str:
        """The `HOST:PORT` of the peer that the client currently uses."""
        return self._connection.address

    def close(self) -> None:
        """Close the connection. Jobs continue in the mesh; streams of this client end."""
        for connection in (*self._former, self._connection):
            connection.close()

    def __repr__(self) -> str:
        return f"<Mesh at {self.address}>"

    def _identified(self, request: R) -> R:
        """Give the request an idempotency key, by which another peer recognises a retry, and return it."""
        request.request = request.request or secrets.token_hex(12)
        return request

    def _allowed(self, request: object) -> tuple[str, ...]:
        """The only peers that a request may go to; empty if it may go to any."""
        if isinstance(request, pb.GenerateRequest) and request.job in self._prompt_peers:
            return (self._home, *self._prompt_peers[request.job])
        return ()

    def _connection_for(self, request: object) -> Connection:
        """The current connection, or one to the user's own peer if a failover has led where `request` must not go."""
        connection, allowed = self._connection, self._allowed(request)
        if allowed and connection.address not in allowed:
            self._former.append(connection)
            connection = self._connection = self._dial(self._home)
        if isinstance(request, pb.JobSpec):
            request.failed_over = connection.address != self._home
        return connection

    def _candidates(self, request: object, *, anywhere: bool = True, follows: bool = True) -> PeerCandidates:
        """The peers that a call with this request may try."""
        address = self._connection_for(request).address
        is_submission = isinstance(request, pb.JobSpec | pb.TrainSpec) and bool(request.request)
        kind = SubmissionCandidates if is_submission else PeerCandidates
        return kind(address, self._peers if anywhere else (), follows=follows, only=self._allowed(request))

    def _learn(self, reply: Any, request: object = None) -> None:
        """Remember the other peers that a reply lists, as candidates for failover, and which may see prompts."""
        for status in reply.jobs if isinstance(reply, pb.JobsReply) else [reply]:
            if isinstance(status, pb.JobStatus) and status.HasField("prompt_peers"):
                self._prompt_peers[status.job] = tuple(status.prompt_peers.addresses)
            elif isinstance(status, pb.JobStatus) and isinstance(request, pb.JobSpec) and confines_prompts(request):
                self._prompt_peers[status.job] = ()  # an owner before 0.4.0 names none
        if named := getattr(reply, "peers", ()):
            self._peers = PeerCandidates(self.address, self._peers).learn(self.address, named)

    def _dial(self, address: str) -> Connection:
        return Connection(address, for_user(self._token, address))

    def _dial_owner(self, owner: str, status: Mapping[str, Any]) -> Connection | None:
        """A connection to the site `owner` of a peer's `status`, if that is another site.

        No peer can forward a token holder's grant, or an administrator's rights: it could make them up.
        """
        found = [each for each in status["members"] if each["site"] == owner != status["site"]]
        return self._dial(peer_address(found[0])) if found else None

    def _turn_to(self, address: str) -> None:
        """Switch the client's connection to the peer at `address`, for failover."""
        self._former.append(self._connection)
        self._connection = self._dial(address)

    def _turn_back(self, first: Connection) -> None:
        """Return to `first` after a failover that found nothing, so that `pause` and `drain` still mean its site."""
        if first is not self._connection:
            self._former = [each for each in (*self._former, self._connection) if each is not first]
            self._connection = first

    def _arrived(self, event: pb.GenerateEvent, places: PeerCandidates, connection: Connection) -> None:
        """Update the failover state after a token stream received `event` over `connection`.

        `places` are the peers that this stream may fail over to.
        """
        if event.peers:
            places.learn(connection.address, event.peers)
            self._peers = PeerCandidates(connection.address, self._peers).learn(connection.address, event.peers)
            return
        places.arrived()
        if connection is not self._connection:  # the stream has failed over: adopt its connection
            self._former.append(self._connection)
            self._connection = connection


class StreamBase:
    """The state of a blocking or an async token stream: its request, its peers, and what it has received."""

    def __init__(self, mesh: ClientBase, request: pb.GenerateRequest, idle_timeout_s: float) -> None:
        self._mesh = mesh
        self._connection = mesh._connection_for(request)
        self._request = mesh._identified(request)
        self._places = mesh._candidates(request)
        self._idle_s = idle_timeout_s
        self._collected = Collected(SamplingParams.unpack(request.sampling).seed)
        self._open = True
        #: Called with what the job waits for, if no plan is left after a loss.
        self.on_waiting: Callable[[str], object] = lambda what: None

    @property
    def reasoning_end(self) -> str:
        """If the prompt has opened the model's reasoning, the mark that ends it. Known from the first chunk on."""
        return self._collected.reasoning_end

    @property
    def generation(self) -> Generation:
        """The generation assembled from the chunks read so far; complete once the stream is exhausted."""
        return self._collected.generation()
