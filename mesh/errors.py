"""All errors that a user can meet, each with its own class and exit code.

A message is one line: what is wrong, where, and what to do. Over gRPC an error is sent as its `code`, so a client
raises the same class as the peer.
"""

from __future__ import annotations

import math

from mesh.redaction import redacted

#: The longest message, in characters. It may contain names from files and other sites.
MAX_CHARACTERS = 2000
#: The exit codes that no restart of a peer mends: a wrong configuration, a data directory in use, a missing identity.
FINAL_EXITS = (2, 11, 12)
#: launchd restarts a job after every code but 0. So a peer that has this variable exits with 0 in place of those.
UNDER_LAUNCHD = "ISTHMUS_UNDER_LAUNCHD"


def one_line(text: object) -> str:
    """Return `text` as one line of printable characters, so untrusted names cannot control a terminal or fake a log
    line.
    """
    line = " ".join(str(text).split())
    if line.isprintable():
        return line
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in line)


class MeshError(Exception):
    """The base of everything that `mesh` raises on purpose. Its text is one printable line without secrets."""

    code = "mesh"
    exit_code = 1

    def __str__(self) -> str:
        return redacted(one_line(super().__str__())[: 2 * MAX_CHARACTERS])[:MAX_CHARACTERS]

    def within(self, place: str) -> MeshError:
        """Say where the error has happened.

        Args:
            place: The words to put before the message.

        Returns:
            A copy of the same class, with the same fields.
        """
        return self.reworded(f"{place}: {self}")

    def reworded(self, message: str) -> MeshError:
        """Replace the message.

        Args:
            message: The new message.

        Returns:
            A copy of the same class, with the same fields.
        """
        error = type(self)(message)
        vars(error).update(vars(self))
        return error


class ConfigError(MeshError):
    """An unknown option or configuration key, or an invalid value of one or of a `MESH_*` variable. Names the key."""

    code = "config"
    exit_code = 2


class RequestError(MeshError):
    """A request is malformed: an empty prompt, an unknown option, a prompt longer than the context.

    Args:
        *message: The message, as for any exception.
        field: The name of the invalid field, if that is known.
        reason: A fault that programs can handle: "context_length_exceeded", "no_chat_template", "empty_data", or empty.
    """

    code = "request"
    exit_code = 3

    def __init__(self, *message: object, field: str = "", reason: str = "") -> None:
        super().__init__(*message)
        self.field = field
        self.reason = reason


#: The `reason` of a RequestError whose prompt does not fit the context, in the words of OpenAI's API.
CONTEXT_EXCEEDED = "context_length_exceeded"
#: The `reason` of a RequestError for chat messages to a model that only continues texts.
NO_CHAT_TEMPLATE = "no_chat_template"
#: The `reason` of a RequestError of a site that has nothing to train on. The other sites train without it.
EMPTY_DATA = "empty_data"


def context_exceeded(size: str, context: int, note: str = "") -> RequestError:
    """Build the error for a prompt too long for `context` tokens. `size` is the prompt's length, such as "300
    tokens".
    """
    return RequestError(
        f"the prompt has {size}: the context of this job holds {context}{note}",
        field="prompt",
        reason=CONTEXT_EXCEEDED,
    )


class PeerUnreachable(MeshError):
    """No peer responds at the given address."""

    code = "peer-unreachable"
    exit_code = 4


class ModelError(MeshError):
    """The model does not exist, its files are damaged, or its kind or architecture is not served.

    Args:
        *message: The message, as for any exception.
        reason: "no_source" if no site in reach sends the weights, "replaced" if the job's files have changed, or empty.
    """

    code = "model"
    exit_code = 5

    def __init__(self, *message: object, reason: str = "") -> None:
        super().__init__(*message)
        self.reason = reason


#: The `reason` of a ModelError for weights that no site in reach sends. They may be at a site that is away.
NO_SOURCE = "no_source"
#: The `reason` of a ModelError for a job whose files have changed, and of which no site is known to have a copy.
REPLACED = "replaced"


def is_without_source(error: Exception) -> bool:
    """Whether the error is a ModelError with the reason `NO_SOURCE`."""
    return isinstance(error, ModelError) and error.reason == NO_SOURCE


class PlanError(MeshError):
    """No plan satisfies the constraints. The message lists the shortfall for each constraint."""

    code = "plan"
    exit_code = 6


class JobNotFound(MeshError):
    """The queried peer knows no job of that name."""

    code = "job-not-found"
    exit_code = 7


class JobFailed(MeshError):
    """The job cannot continue: a worker died while loading, or no plan is left after a loss."""

    code = "job-failed"
    exit_code = 8


class JobCancelled(MeshError):
    """The job or the request was cancelled.

    Args:
        *message: The message, as for any exception.
        reason: "unloaded" if no user has stopped the job, but it was idle or evicted. Otherwise empty.
    """

    code = "job-cancelled"
    exit_code = 9

    def __init__(self, *message: object, reason: str = "") -> None:
        super().__init__(*message)
        self.reason = reason


#: The `reason` of a JobCancelled for a model that nobody held, and that was idle or evicted. No user has stopped it.
UNLOADED = "unloaded"


class AddressInUse(MeshError):
    """A port that the peer is configured to listen on is already in use."""

    code = "address-in-use"
    exit_code = 10


class DataDirInUse(MeshError):
    """Another peer runs on the same data directory."""

    code = "data-dir-in-use"
    exit_code = 11


class IdentityRequired(MeshError):
    """The peer would listen beyond loopback without an identity."""

    code = "identity-required"
    exit_code = 12


class DeadlineExceeded(MeshError):
    """An operation timed out."""

    code = "deadline"
    exit_code = 13


class WorkerError(MeshError):
    """A worker process died or rejected a command. The message names the device and the reason.

    Args:
        *message: The message, as for any exception.
        reason: "device_fault" if the device does not compute the model as the CPU does, and "fenced" if the worker
            obeys a later epoch or another owner. Otherwise empty.
    """

    code = "worker"
    exit_code = 14

    def __init__(self, *message: object, reason: str = "") -> None:
        super().__init__(*message)
        self.reason = reason


#: The `reason` of a WorkerError of a device that does not compute a model as the CPU does. Plans leave it out.
DEVICE_FAULT = "device_fault"


def is_device_fault(error: MeshError) -> bool:
    """Whether the error is a WorkerError with the reason `DEVICE_FAULT`."""
    return isinstance(error, WorkerError) and error.reason == DEVICE_FAULT


#: The `reason` of a WorkerError for a call of an outdated epoch or owner. It says nothing about the worker's health.
FENCED = "fenced"


def superseded(old: tuple[int, str], new: tuple[int, str]) -> WorkerError:
    """The error for a command of the epoch `old` to a worker that obeys `new`. Each is a counter and an owner."""
    text = f"epoch {old[0]} of {old[1]} is over: this worker obeys epoch {new[0]} of {new[1]}"
    return WorkerError(text, reason=FENCED)


def is_fenced(error: MeshError) -> bool:
    """Whether the error is a WorkerError with the reason `FENCED`."""
    return isinstance(error, WorkerError) and error.reason == FENCED


class IdentityError(MeshError):
    """A certificate, invitation, token or document is not valid. The subclass says why."""

    code = "identity"
    exit_code = 15


class NotAllowed(MeshError):
    """The caller is authenticated but lacks permission for this operation."""

    code = "not-allowed"
    exit_code = 16


class PeerBusy(MeshError):
    """A healthy peer has no room or no time for a call at present. Retry later.

    Args:
        *message: The message, as for any exception.
        retry_after_s: The seconds after which a retry is worth it, rounded up, or 0 if that is not known.
    """

    code = "busy"
    exit_code = 17

    def __init__(self, *message: object, retry_after_s: float = 0) -> None:
        super().__init__(*message)
        self.retry_after_s = math.ceil(retry_after_s)


class QuotaExceeded(MeshError):
    """The quota in the user's token is used up. The message names the quota, and when to try again.

    Args:
        *message: The message, as for any exception.
        retry_after_s: The seconds until the quota allows the request, or 0 if that is not known.
    """

    code = "quota"
    exit_code = 18

    def __init__(self, *message: object, retry_after_s: int = 0) -> None:
        super().__init__(*message)
        self.retry_after_s = retry_after_s


#: Exit code of a command that Ctrl-C ended: 128 + SIGINT, as shells expect.
EXIT_INTERRUPTED = 130
#: How errors tell a Python program to name a peer. The command line puts its flag in place of these words.
BY_ADDRESS = 'with mesh.connect("HOST:PORT") or in MESH_PEER'


class MachineNotReady(ConfigError):
    """A peer cannot start for a reason that may pass: the network is not up yet, or the disk is full.

    Its exit code is EX_TEMPFAIL, after which a service manager starts the peer again.
    """

    exit_code = 75


class ModelMissing(ModelError):
    """The model, or a slice of it that is needed, is not at this site; other sites may have it.

    This class is internal to a peer: remote callers receive a plain ModelError.
    """


_CLASSES: tuple[type[MeshError], ...] = (MeshError, *MeshError.__subclasses__())
BY_CODE: dict[str, type[MeshError]] = {cls.code: cls for cls in _CLASSES}
