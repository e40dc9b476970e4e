"""The state that the blocking and the async client share: which peer they call, and which others they know.

The *home* peer is the one that the user named. The *current* peer is the one that calls go to. They are the same until
a failover. A prompt goes only to the home peer, and to the peers that the job's owner names: rule 10 of
`mesh.client.failover`.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from random import Random
from typing import Any, Final

from mesh.client.failover import PeerCandidates, SubmissionCandidates
from mesh.common.address import peer_address
from mesh.rpc.address import resolve
from mesh.rpc.channel import Connection
from mesh.rpc.credentials import for_user
from mesh.wire.v1 import mesh_pb2 as pb

type IdempotentRequest = pb.GenerateRequest | pb.JobRef | pb.JobSpec | pb.TrainSpec

#: For how long calls that have lost the same connection share the next one.
SHARED_DIAL_S: Final = 1.0


class ClientBase:
    """A client's connections, and the peers that it may fail over to. Subclasses make the calls."""

    def __init__(self, address: str | None = None, *, token: str | None = None) -> None:
        self._token = token
        #: They stay open after a failover, because other streams may still use them.
        self._former_connections: set[Connection] = set()
        #: By a lost connection and an address: when that was dialled in its place, and the new connection.
        self._recent_dials: dict[tuple[Connection, str], tuple[float, Connection]] = {}
        #: The jitter of pauses after a refusal. It only has to differ between calls, and simulations repeat it.
        self._chance_of_pauses = Random(0)
        #: The addresses to which a call may fail over.
        self._peers: tuple[str, ...] = ()
        #: Whether any peer has answered, which shows that the address is right.
        self._has_answered = False
        self._connection = self._dial(resolve(address))
        #: The peer that the user named, and so trusts with every prompt.
        self._home = self.address
        #: By job: when its owner last named the other peers that may get its prompts, and their addresses.
        self._prompt_peers: dict[str, tuple[float, tuple[str, ...]]] = {}
        #: For each job that no other site may take over, the address of its owner, if it has one.
        self._sole_owners: dict[str, tuple[str, ...]] = {}

    @property
    def address(self) -> str:
        """The `HOST:PORT` of the peer that the client currently uses."""
        return self._connection.address

    def close(self) -> None:
        """Close the connection. The client's streams end, and its jobs go on in the mesh."""
        for connection in (*self._former_connections, self._connection):
            connection.close()

    def _close_unless_interrupted(self, kind: type[BaseException] | None) -> None:
        """Close the connections after a blocking `with` block that raised `kind`: see `Connection.end`."""
        for connection in (*self._former_connections, self._connection):
            connection.end(kind)

    def __repr__(self) -> str:
        return f"<Mesh at {self.address}>"

    def _identified[R: IdempotentRequest](self, request: R) -> R:
        """Give the request an idempotency key, by which another peer recognises a retry, and return it."""
        request.request = request.request or secrets.token_hex(12)
        return request

    def _only_peers(self, request: object) -> tuple[str, ...]:
        """Return the only peers that are worth a request, or nothing if any may lead to its job."""
        if isinstance(request, pb.GenerateRequest) and request.job in self._sole_owners:
            return (self._home, *self._sole_owners[request.job])
        return ()

    def _connection_for(self, request: object) -> Connection:
        """Return the current connection. If `request` must not go to that peer, first switch to the home peer."""
        if (only := self._only_peers(request)) and self.address not in only:
            self._adopt(self._dial(self._home))
        if isinstance(request, pb.JobSpec):
            request.failed_over = self.address != self._home
        return self._connection

    def _candidates(self, request: object, *, anywhere: bool = True, follows_job: bool = True) -> PeerCandidates:
        """Return the peers that a call with this request may try."""
        address = self._connection_for(request).address
        is_submission = isinstance(request, pb.JobSpec | pb.TrainSpec) and bool(request.request)
        kind = SubmissionCandidates if is_submission else PeerCandidates
        return kind(
            address,
            self._peers,
            follows_job=follows_job,
            only=self._only_peers(request),
            has_answered=self._has_answered,
            repeats=anywhere,
        )

    def _learn(self, reply: Any) -> None:
        """Remember the other peers that a reply lists, as candidates for failover."""
        self._has_answered = True
        for status in reply.jobs if isinstance(reply, pb.JobsReply) else [reply]:
            if isinstance(status, pb.JobStatus) and status.prompt_peers.is_final:
                self._sole_owners[status.job] = tuple(status.prompt_peers.addresses)
            elif isinstance(status, pb.JobStatus) and status.HasField("prompt_peers"):
                self._sole_owners.pop(status.job, None)
        if named := getattr(reply, "peers", ()):
            self._peers = PeerCandidates(self.address, self._peers).learn(self.address, named)

    def _dial(self, address: str) -> Connection:
        return Connection(address, for_user(self._token, address))

    def _dial_owner(self, owner: str, status: Mapping[str, Any]) -> Connection | None:
        """Connect to the site `owner`. Returns None if the peer with this `status` is that site, or does not know it.

        Some calls must go to a job's owner directly. It accepts no grant and no administrator's rights through another
        peer, because that peer could have made them up.
        """
        if owner != status["site"]:
            for member in status["members"]:
                if member["site"] == owner:
                    return self._dial(peer_address(member))
        return None

    def _switch_to(self, address: str) -> None:
        """Switch the client's connection to the peer at `address`, for failover."""
        self._adopt(self._dial_after(self._connection, address))

    def _dial_after(self, lost: Connection, address: str) -> Connection:
        """Connect to the next candidate of a failover, which may be the peer of the `lost` connection again."""
        connection = self._dial(address)
        connection.expect_site_of(lost)
        return connection

    def _dial_together(self, lost: Connection, address: str, now: float) -> Connection:
        """Call `_dial_after` once for all requests that fail over at one time, as hundreds of a batch do.

        Make the connection the current one only after its meeting, because it has no second.
        """
        recent = {key: dial for key, dial in self._recent_dials.copy().items() if 0 <= now - dial[0] < SHARED_DIAL_S}
        if (lost, address) not in recent or recent[lost, address][1].meeting_failure is not None:
            connection = self._dial_after(lost, address)
            connection.meets_once = True
            recent[lost, address] = now, connection
        self._recent_dials = recent
        return recent[lost, address][1]

    def _switch_back(self, first: Connection) -> None:
        """Return to `first` after a failover that found nothing, so that `pause` and `drain` still mean its site."""
        self._adopt(first)

    def _note_event(self, event: pb.GenerateEvent, candidates: PeerCandidates, connection: Connection) -> None:
        """Update the failover state after a token stream received `event` over `connection`.

        `candidates` are the peers that this stream may fail over to.
        """
        if event.peers:
            candidates.learn(connection.address, event.peers)
            self._peers = PeerCandidates(connection.address, self._peers).learn(connection.address, event.peers)
            return
        candidates.end_failover()
        self._adopt(connection)

    def _adopt(self, connection: Connection) -> None:
        """Make the connection to which a call has failed over the current one."""
        if connection is not self._connection:
            self._former_connections.add(self._connection)
            self._connection = connection
