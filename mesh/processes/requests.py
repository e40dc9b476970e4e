"""Declares the requests to a long-lived child process, each with the type of its result. Pure.

    class CountWords(ChildRequest[int]):
        text: str

`mesh.processes.pipe_calls` carries them.
"""

from __future__ import annotations

from types import ModuleType
from typing import Any, Generic, TypeVar, cast, get_args

from msgspec import Struct

from mesh.common.codec import Malformed, convert
from mesh.errors import WorkerError

_R = TypeVar("_R")


class ChildRequest(Struct, Generic[_R]):
    """The arguments of one operation."""

    def message(self) -> dict[str, Any]:
        """The request under the name of its class, for `read_request`."""
        return {"op": type(self).__name__, "body": self}

    def result(self, value: object) -> _R:
        """Build the result from the decoded value in a reply. Raises WorkerError."""
        (kind,) = get_args(cast("Any", self).__orig_bases__[0])
        try:
            return cast("_R", convert(value, kind))
        except Malformed as error:
            raise WorkerError(f"the reply to {type(self).__name__} is malformed: {error}") from None


def read_request(message: dict[str, Any], declared: ModuleType) -> ChildRequest[Any]:
    """Build a request of the module `declared` from its decoded `message`. Raises Malformed."""
    request: ChildRequest[Any] = convert(message["body"], getattr(declared, message["op"]))
    return request
