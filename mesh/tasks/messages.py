"""The msgpack messages about tasks between clients, sites and task processes.

A function and its arguments are pickled by cloudpickle. A reference to data inside an argument is pickled as an index
into the task's `inputs`. An input is one of:

    bytes               the pickled value itself
    [digest, site]      an object, and the site that has it
    path                a path below the folder for data of the site that runs the task
"""

from __future__ import annotations

import platform
from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta

from mesh.common.codec import convert, decode, encode
from mesh.common.resources import Resources, read_resources
from mesh.errors import RequestError
from topology.units import format_bytes

DIGEST_BYTES: Final = 32
#: Larger results stay at their site until they are requested.
INLINE_BYTES: Final = 16 << 10
#: Arguments that are larger in total are uploaded as an object before their task is sent.
ARGUMENT_BYTES: Final = 64 << 10
#: The max number of tasks in one batch, and the size at which a batch is closed. Even with the largest function a batch
#: stays below the 8 MiB that a peer accepts.
MAX_TASKS, MOST_BATCH_BYTES = 4096, 3 << 20
MAX_FUNCTION_BYTES: Final = 4 << 20
#: The chunk size for transferring objects. The daemon copies each chunk, which takes 0.1 ms.
PIECE_BYTES: Final = 1 << 20
#: A client assumes that a site still has a function until it has sent this many bytes of other functions.
RESENT_BYTES: Final = 32 << 20
#: The max number of pickled functions that a process caches. A full cache is cleared entirely.
MAX_FUNCTIONS: Final = 1000
#: How much of the end of a task's stdout and stderr is kept.
OUTPUT_BYTES: Final = 16 << 10
#: The file for that output, in the process's folder. It is hidden because tasks may write their own `output` there.
OUTPUT_FILE: Final = ".output"
MAX_INPUTS: Final = 10_000
#: The reason given with `GONE` when the task's own site has evicted an input, which may have been only a copy.
DROPPED: Final = "its site has dropped it"
MAX_NAME: Final = 120
MAX_PRIORITY: Final = 1000
MAX_TIMEOUT_S: Final = 30 * 86400.0

MAX_CORES: Final = 4096
MAX_MEMORY_BYTES: Final = 1 << 46
MAX_FLOPS: Final = 1e18
#: The min for an interpreter with a library or two.
MIN_MEMORY_BYTES: Final = 64 << 20

#: bytes, a str or a list: msgspec takes no union of the first two, so `_is_input` checks it.
Input = Any
Digest = Annotated[bytes, Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
#: A task process sends this before the outcome of a task that has left subprocesses, and runs no further task.
SPENT: Final = True


class Needs(NamedTuple):
    """The resources that one task requests."""

    #: The number of cores.
    cpu: int = 1
    memory_bytes: int = 512 << 20
    #: If False, the task's process cannot open sockets.
    network: bool = False
    #: Accelerator memory. 0 means that the task gets no accelerator.
    device_bytes: int = 0
    #: The accelerator's min speed, in FLOP/s.
    flops: float = 0.0
    #: What it holds of the resources that its site declares.
    resources: Resources = ()

    def __str__(self) -> str:
        parts = ["a core" if self.cpu == 1 else f"{self.cpu} cores", format_bytes(self.memory_bytes)]
        if self.device_bytes:
            speed = f" of {self.flops:.3g} FLOP/s" if self.flops else ""
            parts.append(f"an accelerator{speed} with {format_bytes(self.device_bytes)}")
        parts += (f"{name}={amount:g}" for name, amount in self.resources)
        if self.network:
            parts.append("the network")
        return f"{', '.join(parts[:-1])} and {parts[-1]}"

    @property
    def plausible(self) -> bool:
        """Whether every requested resource amount is within its allowed range."""
        return (
            1 <= self.cpu <= MAX_CORES
            and MIN_MEMORY_BYTES <= self.memory_bytes <= MAX_MEMORY_BYTES
            and 0 <= self.device_bytes <= MAX_MEMORY_BYTES
            and 0 <= self.flops <= MAX_FLOPS
        )


class Accelerator(NamedTuple):
    """An accelerator that a site offers to tasks."""

    name: str
    #: The memory that tasks may use when no job runs on the device.
    memory_bytes: Annotated[int, Meta(ge=0, lt=10**18)]
    #: The memory that jobs currently leave to tasks.
    free_bytes: Annotated[int, Meta(ge=0, lt=10**18)]
    #: FLOP/s in matrix products.
    flops: Annotated[float, Meta(ge=0, lt=MAX_FLOPS)]

    def suits(self, needs: Needs) -> bool:
        """Whether the accelerator has the memory and speed that a task needs, ignoring the jobs that use it now."""
        return needs.device_bytes <= self.memory_bytes and needs.flops <= self.flops


class TaskEnd(StrEnum):
    """How a task ended."""

    VALUE = "value"  # `data` is the pickled result
    KEPT = "kept"  # `data` is the digest of the result, which stays at the site
    ERROR = "error"  # `data` is a packed `TaskFailure`
    LATE = "late"  # it ran longer than its `timeout_s`
    DIED = "died"  # `data` says how its process ended
    GONE = "gone"  # an input was unavailable; `data` is its digest and the reason, packed
    PREEMPTED = "preempted"  # by a task of higher priority or by a job; it has to run again
    STOPPED = "stopped"  # it was cancelled
    REFUSED = "refused"  # `data` says what its user may not do
    NOWHERE = "nowhere"  # `data` says why no site can run it; set by the client, never by a site


class Task(NamedTuple):
    """A task as a client sends it to a site."""

    #: The task's id, chosen by the client.
    number: int
    name: Annotated[str, Meta(max_length=MAX_NAME)]
    #: The digest of the pickled function.
    function: Digest
    #: The pickled arguments. Empty if they are too large for a message: the last input is then an object that holds the
    #: payload and the inputs.
    payload: bytes
    inputs: Sequence[Input]
    needs: Needs
    priority: Annotated[int, Meta(ge=-MAX_PRIORITY, le=MAX_PRIORITY)] = 0
    timeout_s: Annotated[float, Meta(gt=0, le=MAX_TIMEOUT_S)] = 3600.0
    #: Whether the result must not leave the site.
    stays: bool = False


class TaskOutcome(NamedTuple):
    """The result or failure of the task with this `number`."""

    number: int
    end: TaskEnd
    data: Annotated[bytes, Meta(max_length=16 * INLINE_BYTES)] = b""
    #: The size of the result, in bytes.
    size: Annotated[int, Meta(ge=0, le=MAX_MEMORY_BYTES)] = 0
    #: The function's run time.
    seconds: Annotated[float, Meta(ge=0, le=2 * MAX_TIMEOUT_S)] = 0.0
    #: The end of what the task printed. The site keeps it and does not forward it to the client.
    output: Annotated[bytes, Meta(max_length=OUTPUT_BYTES)] = b""


class TaskFailure(NamedTuple):
    """An exception that a task raised: its pickle (empty if it is unpicklable), a one-line summary and the
    traceback.
    """

    pickled: bytes
    line: str
    traceback: str


class TaskBatch(NamedTuple):
    """One message from a client to a site: new tasks, with the pickled functions that the site does not have yet."""

    tasks: Sequence[Task]
    functions: Mapping[Digest, bytes]
    #: The digests of objects that are no longer needed.
    free: Sequence[Digest] = ()
    #: The numbers of tasks to cancel.
    stop: Sequence[int] = ()


class Settings(NamedTuple):
    """The configuration of a task process, which is the first message that it receives."""

    #: The process's working directory.
    folder: str
    #: The folder with its user's objects.
    objects: str
    #: The site's data folder, or empty.
    data: str
    #: The process's cores, as indices into the offered ones.
    cores: Sequence[int]
    #: How many cores the machine offers to tasks.
    offered: int
    memory_bytes: int
    #: The max size of a file that it writes.
    file_bytes: int
    network: bool
    #: Whether to sandbox the process. Otherwise it has all rights of its OS account.
    confined: bool
    #: A `mesh.tasks.accelerators.AcceleratorShare`, or empty.
    accelerator: Sequence[Any]
    #: Patterns of the files that belong to the resources that it holds.
    resource_files: Sequence[str] = ()


class TaskOrder(NamedTuple):
    """A task as the daemon sends it to a task process."""

    number: int
    function: bytes
    #: The pickled function, or None if the process has it already.
    pickled: bytes | None
    payload: bytes
    inputs: Sequence[Input]
    stays: bool


def python_version() -> str:
    """Return Python's "major.minor" version. A pickled function runs only on the version that pickled it."""
    return ".".join(platform.python_version_tuple()[:2])


def pack(message: object) -> bytes:
    """Serialise a message between client, daemon and task process with msgpack."""
    return encode(message)


def read_batch(data: bytes) -> TaskBatch:
    """Parse a batch of tasks from a client. Raises RequestError if any part is malformed or out of bounds."""
    try:
        batch = decode(data, TaskBatch, max_items=MAX_INPUTS)
        return batch._replace(tasks=list(map(_checked, batch.tasks)))
    except ValueError as error:
        raise RequestError(f"the tasks cannot be read: {error}") from None


def read_outcomes(message: Any) -> list[TaskOutcome]:
    """Validate and return the outcomes in an unpacked message from a site or a task process. Raises ValueError."""
    try:
        found = convert(message, list[TaskOutcome])
        if any(each.end == TaskEnd.KEPT and len(each.data) != DIGEST_BYTES for each in found):
            raise ValueError("a result is kept without a digest")
    except ValueError as error:
        raise ValueError(f"outcomes of tasks that are none: {error}") from None
    return found


def read_failure(data: bytes) -> TaskFailure:
    """Parse a packed `TaskFailure`. Raises ValueError."""
    return decode(data, TaskFailure)


def _checked(task: Task) -> Task:
    inline_bytes = len(task.payload) + sum(len(each) for each in task.inputs if type(each) is bytes)
    if not (all(map(_is_input, task.inputs)) and inline_bytes <= ARGUMENT_BYTES and task.needs.plausible):
        raise ValueError(f"task {task.number} is malformed or out of bounds")
    if not task.needs.resources:
        return task
    return task._replace(needs=task.needs._replace(resources=read_resources(dict(task.needs.resources))))


def _is_input(value: Any) -> bool:
    match value:
        case [bytes(digest), str(), *_]:
            return len(digest) == DIGEST_BYTES
    return type(value) in (bytes, str)
