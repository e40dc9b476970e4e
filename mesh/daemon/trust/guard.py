"""Access control: every call is authenticated by its metadata and authorised before its request is read.

A peer authenticates with an assertion that it signed for this one server, a user with a token that has a role. Both are
sent inside TLS, which authenticates the server (`mesh.rpc.credentials`). `SERVES` lists the kinds of callers allowed
for each method. A member is not an administrator: a stolen site key allows peer-to-peer calls, and what that site's
account may do with jobs.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Protocol

from mesh.daemon.jobs.rights import LOCAL, User
from mesh.errors import MeshError, NotAllowed
from mesh.identity.users.quota import Quota
from mesh.rpc.credentials import AUTHORIZATION


class CallerKind(StrEnum):
    """The permission class of an RPC caller: unauthenticated, a user's role, the local OS account, or another site."""

    STRANGER = "stranger"  # not authenticated
    OBSERVER = "observer"  # a user, by the role of the token
    SUBMITTER = "submitter"
    EXECUTOR = "executor"  # a submitter whose functions sites may run
    ADMINISTRATOR = "administrator"
    LOCAL = "local user"  # the peer's own OS account; an administrator at this peer only
    MEMBER = "member"  # another site


_ADMINISTRATORS = frozenset({CallerKind.ADMINISTRATOR, CallerKind.LOCAL})
_EXECUTORS = _ADMINISTRATORS | {CallerKind.EXECUTOR}
_SUBMITTERS = _EXECUTORS | {CallerKind.SUBMITTER}
_USERS = _SUBMITTERS | {CallerKind.OBSERVER}
_MEMBERS = frozenset({CallerKind.MEMBER})

#: Method -> the kinds of callers that it serves. A method that is not here serves nobody.
SERVES: Mapping[str, frozenset[CallerKind]] = MappingProxyType(
    {
        f"/mesh.wire.v1.{method}": kinds
        for method, kinds in {
            "Mesh/Status": _USERS,
            "Mesh/Topology": _USERS,
            "Mesh/Plan": _USERS,
            "Mesh/Jobs": _USERS,
            "Mesh/Models": _USERS,
            "Mesh/Modelfile": _SUBMITTERS,
            "Mesh/Remove": _ADMINISTRATORS,
            **{f"Mesh/{method}": _SUBMITTERS for method in ("Submit", "Preview", "Revision", "Revise")},
            "Mesh/Train": _EXECUTORS,
            "Mesh/Publish": _EXECUTORS,
            "Mesh/Watch": _USERS,
            "Mesh/Describe": _USERS,
            "Mesh/Verify": _SUBMITTERS,
            "Mesh/Cancel": _SUBMITTERS,
            "Mesh/Grant": _SUBMITTERS,
            "Mesh/Generate": _SUBMITTERS,
            "Mesh/Abandon": _SUBMITTERS,
            "Mesh/Tokenize": _SUBMITTERS,
            "Mesh/Forget": _ADMINISTRATORS,
            "Mesh/Drain": _ADMINISTRATORS,
            "Mesh/Logs": _ADMINISTRATORS,
            "Mesh/Events": _USERS,
            "Peer/Prepare": _MEMBERS,
            "Peer/Publish": _MEMBERS,
            "Peer/Connect": _MEMBERS,
            "Peer/Stop": _MEMBERS,
            "Peer/Sample": _MEMBERS,
            "Peer/Ping": _MEMBERS,
            "Peer/Release": _MEMBERS,
            "Peer/Displace": _MEMBERS,
            "Peer/Configure": _MEMBERS,
            "Peer/Reports": _MEMBERS,
            "Peer/Results": _MEMBERS,
            "Peer/Reroute": _MEMBERS,
            "Peer/ListPrefixes": _MEMBERS,
            "Peer/CopyPrefixes": _MEMBERS,
            "Peer/ReadPrefix": _MEMBERS,
            "Peer/Events": _MEMBERS,
            "Peer/Gossip": _MEMBERS,
            "Peer/Weights": _MEMBERS,
            "Peer/CheckFiles": _MEMBERS,
            "Peer/Modelfile": _MEMBERS,
            "Peer/HubFiles": _MEMBERS,
            "Peer/Keys": _MEMBERS,
            "Peer/Answer": _MEMBERS,
            "Peer/Measure": _MEMBERS,
            "Peer/Reach": _MEMBERS,
            "Peer/Relay": _MEMBERS,
            "Peer/DialBack": _MEMBERS,
            "Peer/Wake": _MEMBERS,
            "Peer/SiteRecord": _MEMBERS,
            "Sharing/Usage": _USERS,
            **{f"Sharing/{method}": _ADMINISTRATORS for method in ("Lend", "OpenGuestPort", "CloseGuestPort")},
            "Drill/Kill": _ADMINISTRATORS,
            **{f"Tasks/{method}": _EXECUTORS for method in ("Attend", "Run", "Write", "Find", "Read", "Give")},
            **{f"Tasks/{method}": _EXECUTORS for method in ("Sites", "List", "Output", "Stop")},
            "Peer/Follow": _MEMBERS,
            "Peer/PreVote": _MEMBERS,
            "Peer/Owns": _MEMBERS,
            "Identity/Enrol": frozenset(CallerKind),  # a new site has nothing but its invitation
            "Identity/Reissue": frozenset(CallerKind),  # a site whose certificate has expired has only its key
            "Identity/Renew": _MEMBERS,
            "Identity/Invite": _ADMINISTRATORS,
            "Identity/CreateToken": _ADMINISTRATORS,
            "Identity/Revoke": _ADMINISTRATORS,
            "Identity/Rotate": _ADMINISTRATORS,
            "Identity/SetPolicy": _ADMINISTRATORS,
            "Identity/SetTrust": _ADMINISTRATORS,
            "Identity/Tokens": _ADMINISTRATORS | _MEMBERS,  # a peer asks the authority's peer for one of its users
        }.items()
    }
)
#: The methods that a peer forwards for a user to the peer that owns the job, or has the data for a task. The caller is
#: then the user, with the user's role. Tasks are not forwarded: a site takes code from users themselves.
PASSED_ON = frozenset(
    f"/mesh.wire.v1.{method}"
    for method in (
        "Mesh/Publish",
        "Mesh/Watch",
        "Mesh/Describe",
        "Mesh/Verify",
        "Mesh/Cancel",
        "Mesh/Revision",
        "Mesh/Revise",
        "Mesh/Generate",
        "Mesh/Abandon",
        "Mesh/Tokenize",
        "Tasks/Give",
    )
)
#: A site's account may also grant through its peer. A token's holder may not: the grant would outlive the credential
#: that the forwarding site was shown.
_PASSED_ON_FOR_ACCOUNTS = PASSED_ON | {"/mesh.wire.v1.Mesh/Grant"}
#: The prefix of the `authorization` of a task's calls. A task gets at most the role `submit`, whatever its user has,
#: because the data that a function reads may subvert it.
OF_TASK = "Task "
_OF_ROLE = {
    "observe": CallerKind.OBSERVER,
    "submit": CallerKind.SUBMITTER,
    "execute": CallerKind.EXECUTOR,
    "administer": CallerKind.ADMINISTRATOR,
}


class Caller(Protocol):
    """An authenticated caller: the interface of `mesh.identity.users.tokens.Principal`."""

    @property
    def kind(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def role(self) -> str: ...
    @property
    def id(self) -> bytes: ...
    @property
    def quota(self) -> Quota: ...
    @property
    def through(self) -> str: ...
    @property
    def lineage(self) -> tuple[bytes, ...]: ...
    @property
    def makes(self) -> tuple[bytes, ...]: ...


class Guard:
    """Authenticates and authorises each call. `refused` counts rejected calls by error code."""

    def __init__(
        self,
        authenticate: Callable[[str], Caller],
        on_refusal: Callable[[str, Caller | None, MeshError], None] = lambda method, caller, error: None,
    ) -> None:
        """`authenticate(header)` verifies an `authorization` header ("" if there is none) or raises MeshError.

        It is called from any thread, one call at a time. `on_refusal` gets the method of a rejected call, the caller if
        authenticated, and the error.
        """
        self.refused: Counter[str] = Counter()
        self._authenticate = authenticate
        self._on_refusal = on_refusal
        self._lock = threading.Lock()

    def admit(self, method: str, metadata: Any) -> Caller | None:
        """Authenticate and authorise a call. Returns the caller, or None if `method` is open to all. Raises
        MeshError.
        """
        return None if CallerKind.STRANGER in SERVES.get(method, ()) else self.admitted(method, metadata)

    def admitted(self, method: str, metadata: Any) -> Caller:
        """Authenticate a call, check that the caller may use `method`, and return the caller. Raises MeshError."""
        caller = None
        try:
            caller = self.caller(metadata)
            check(method, caller)
        except MeshError as error:
            self.refused[error.code] += 1
            self._on_refusal(method, caller, error)
            raise
        return caller

    def caller(self, metadata: Any) -> Caller:
        """Authenticate a call by its metadata, without checking permissions. Raises MeshError."""
        found = next((value for key, value in metadata or () if key == AUTHORIZATION), None)
        proof = found if isinstance(found, str) else ""
        with self._lock:
            caller = self._authenticate(proof.removeprefix(OF_TASK))
        if proof.startswith(OF_TASK) and kind_of(caller) in _EXECUTORS:
            return replace(caller, role="submit")  # type: ignore[type-var]
        return caller


def kind_of(caller: Caller) -> CallerKind:
    """Return an authenticated caller's permission class: another site, the local OS account, or the user's role."""
    match caller.kind:
        case "peer":
            return CallerKind.MEMBER
        case "local" if caller.role == "administer":
            return CallerKind.LOCAL
        case _:
            return _OF_ROLE[caller.role]


def may_call(caller: Caller, method: str) -> bool:
    """Whether the caller's role allows a `method`, such as "Mesh/Submit"."""
    return kind_of(caller) in SERVES[f"/mesh.wire.v1.{method}"]


def check(method: str, caller: Caller) -> None:
    """Raise NotAllowed if `caller` may not call `method`, given by its full gRPC name."""
    kind, served, what = kind_of(caller), SERVES.get(method, frozenset()), method.rpartition("/")[2]
    if caller.through and method not in (_PASSED_ON_FOR_ACCOUNTS if caller.kind == "account" else PASSED_ON):
        raise NotAllowed(
            f"{what} cannot be forwarded: {caller.name} has to call this peer directly, not {caller.through}"
        )
    if kind in served:
        return
    if not served & _USERS:
        raise NotAllowed(f"{what} is only for peers")
    minimum = next(role for role, kind in _OF_ROLE.items() if kind in served)
    if kind is CallerKind.MEMBER:
        raise NotAllowed(f"{what} needs the token of a user who may {minimum}: {caller.name} is a site")
    raise NotAllowed(f"{caller.name} has the role {caller.role!r}; {what} needs {minimum!r}")


def user_of(caller: Caller, site: str) -> User:
    """Convert a caller at the peer of `site` to the `User` that owns jobs and has a quota."""
    if caller.kind == "local":
        return User(LOCAL + site, administrator=caller.role == "administer")
    administrator = caller.role == "administer" and not caller.through
    return User(caller.name, administrator, caller.quota, caller.through)
