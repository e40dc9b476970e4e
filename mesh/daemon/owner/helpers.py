"""The work that a job's owner offloads to helper processes (`mesh.frontend`): tokenising, detokenising and planning.

The call into a helper is injected, so tests compute in their own process.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from mesh.errors import (
    BY_CODE,
    DeadlineExceeded,
    MeshError,
    ModelError,
    PlanError,
    RequestError,
    WorkerError,
    context_exceeded,
)
from mesh.frontend import TOPOLOGY
from mesh.models.details import ModelDetails
from mesh.wire.v1 import mesh_pb2
from topology import Constraints, Plan, Snapshot, TopologyError
from topology.explain.eviction import RunningJob
from topology.model import ModelSpec
from topology.recovery.mirror_offer import MirrorOffer
from topology.replan.measured import MeasuredRing

if TYPE_CHECKING:
    from mesh.frontend.bodies import ParsedBody
    from mesh.frontend.prompts import TokenisedPrompt

#: How many of a prompt's last tokens are context for detokenising the first new token. This exceeds the longest run of
#: special tokens in any chat template.
_PROMPT_END = 256
#: A call is retried if its helper died, because the call may not be the cause: the machine may have run out of memory.
_TRIES = 2


#: Creates the arguments of an operation. Called in a thread, because large ones take long.
Body = Callable[[], Mapping[str, Any]]


class HelperCall(Protocol):
    """A callable that runs an operation of `mesh.frontend.operations` in a helper process.

    Returns the helper's reply, which has the key "ok" or "error".
    """

    async def __call__(self, operation: str, body: Body, *, near: str = "") -> Mapping[str, Any]:
        """Run `operation` in a helper process. `near` is the folder of the tokenizer that the operation needs.

        Raises WorkerError if the helper dies, DeadlineExceeded on a timeout, and PeerBusy if all helpers are busy.
        """
        ...


class Helpers:
    """Typed wrappers for the helper processes' operations, which turn failures into errors for users."""

    def __init__(self, call: HelperCall) -> None:
        self._call = call

    async def open(self, folder: Path) -> None:
        """Check that a model's tokenizer can be loaded. Raises ModelError."""
        try:
            _checked(await self._call_with_retry("open", lambda: {"folder": str(folder)}, near=str(folder)))
        except (WorkerError, DeadlineExceeded) as error:
            raise ModelError(f"the tokenizer of {folder.name} cannot be loaded: {error}") from None

    async def details(self, path: str) -> ModelDetails:
        """Read the details of a model's folder or GGUF file. Raises MeshError."""
        return ModelDetails(*_checked(await self._call("details", lambda: {"path": path})))

    async def same_tokens(self, folder: Path, other: Path, models: str) -> None:
        """Check that two tokenizers map each id to the same token. Raises ModelError, which names the `models`."""
        try:
            body = {"folder": str(folder), "other": str(other)}
            differs = _checked(await self._call_with_retry("compare", lambda: body, near=str(folder)))
        except (WorkerError, DeadlineExceeded) as error:
            raise ModelError(f"the tokenizers of {models} cannot be compared: {error}") from None
        if differs:
            raise ModelError(f"{models} have different tokenizers ({differs}): name a draft model of the same family")

    async def prepare(self, folder: Path, request: mesh_pb2.GenerateRequest, context: int) -> TokenisedPrompt:
        """Tokenise and validate a request's prompt (`mesh.frontend.prompts.prepare`). Raises RequestError."""
        prepared: TokenisedPrompt = await self._prompt("prepare", folder, request, context=context)
        return prepared

    async def prepare_inputs(
        self, folder: Path, request: mesh_pb2.GenerateRequest, context: int
    ) -> list[TokenisedPrompt]:
        """Tokenise the inputs of a pooling request (`mesh.frontend.prompts.prepare_inputs`). Raises RequestError."""
        prepared: list[TokenisedPrompt] = await self._prompt("prepare_inputs", folder, request, context=context)
        return prepared

    async def tokenize(self, folder: Path, request: mesh_pb2.GenerateRequest) -> mesh_pb2.Tokenized:
        """Tokenise a request's prompt, and return the tokens and their text. Raises RequestError."""
        return mesh_pb2.Tokenized(**await self._prompt("tokenize", folder, request), knows_text_options=True)

    async def _prompt(self, operation: str, folder: Path, request: mesh_pb2.GenerateRequest, **more: int) -> Any:
        """Run a tokenising `operation` on a request's prompt in a helper process, and return its result."""
        if "context" in more and (count := len(request.tokens.ids)) >= more["context"]:
            raise context_exceeded(f"{count} tokens", more["context"])

        def body() -> Mapping[str, Any]:
            return {"folder": str(folder), "request": request.SerializeToString(), **more}

        try:
            return _checked(await self._call_with_retry(operation, body, near=str(folder)))
        except (WorkerError, DeadlineExceeded) as error:
            raise RequestError(f"this prompt could not be turned into tokens: {error}") from None

    async def read(self, kind: str, body: bytes, response_id: str = "") -> ParsedBody:
        """Parse the body of an HTTP request in a helper process (`mesh.frontend.bodies.read`). Raises RequestError."""
        try:
            found = _checked(
                await self._call_with_retry("read", lambda: {"kind": kind, "body": body, "response_id": response_id})
            )
        except (WorkerError, DeadlineExceeded) as error:
            raise RequestError(f"this body could not be read: {error}") from None
        if "message" in found:
            raise RequestError(found["message"], field=found["field"])
        parsed: ParsedBody = found
        return parsed

    async def load_planner(self) -> None:
        """Load the planner in a helper process in advance, so that a recovery need not wait. Raises MeshError."""
        _checked(await self._call("load_planner", dict))

    async def plan(
        self,
        snapshot: Snapshot,
        model: ModelSpec,
        constraints: Constraints,
        *,
        strategy: str,
        previous: Plan | None,
        origin: str,
        running: Iterable[RunningJob],
        measured: MeasuredRing | None = None,
    ) -> Plan:
        """Run the planner (`topology.partition`) in a helper process. Raises TopologyError.

        `measured` corrects the speeds of the snapshot's devices.
        """

        def body() -> Mapping[str, Any]:
            return {
                "snapshot": snapshot.to_dict(),
                "model": model.to_dict(),
                "constraints": constraints.to_dict(),
                "strategy": strategy,
                "previous": None if previous is None else previous.to_dict(),
                "origin": origin,
                "running": [(job.id, job.priority, dict(job.held_bytes)) for job in running],
                "measured": None if measured is None else measured.to_dict(),
            }

        try:
            return Plan.from_dict(json.loads(_checked(await self._call_with_retry("plan", body))))
        except (WorkerError, DeadlineExceeded) as error:
            raise TopologyError(f"the plan of {model.name} could not be computed: {error}") from None

    async def spread(
        self, snapshot: Snapshot, previous: Plan, plain: Plan, constraints: Constraints, *, positions: int, origin: str
    ) -> Plan | None:
        """Run `topology.planner.spread_lost_layers` in a helper process. Raises MeshError."""

        def body() -> Mapping[str, Any]:
            plans = {"previous": previous.to_dict(), "plain": plain.to_dict(), "constraints": constraints.to_dict()}
            return {"snapshot": snapshot.to_dict(), **plans, "positions": positions, "origin": origin}

        found = _checked(await self._call("spread", body))
        return Plan.from_dict(json.loads(found)) if found else None

    async def mirrors(
        self, snapshot: Snapshot, plan: Plan, constraints: Constraints, *, positions: int, idle: list[str], origin: str
    ) -> list[MirrorOffer]:
        """Run `topology.recovery.idle_mirrors` in a helper process. Raises MeshError."""

        def body() -> Mapping[str, Any]:
            given = {"snapshot": snapshot.to_dict(), "plan": plan.to_dict(), "constraints": constraints.to_dict()}
            return {**given, "positions": positions, "idle": idle, "origin": origin}

        return [MirrorOffer.from_dict(each) for each in _checked(await self._call("mirrors", body))]

    async def losses(self, snapshot: Snapshot, jobs: Sequence[Mapping[str, Any]], lost: Sequence[str]) -> str:
        """Predict what losing the sites `lost` would do to `jobs` (`mesh.frontend.operations.losses`).

        Raises RequestError, and PlanError on a timeout.
        """

        def body() -> Mapping[str, Any]:
            return {"snapshot": snapshot.to_dict(), "jobs": jobs, "lost": lost}

        try:
            return str(_checked(await self._call_with_retry("losses", body)))
        except (WorkerError, DeadlineExceeded) as error:
            raise PlanError(f"what a loss would do could not be computed: {error}") from None

    def text(self, folder: Path, stream: str, prompt: Sequence[int], shown: Sequence[int] = ()) -> TextStream:
        """Create a detokeniser for the tokens after `prompt`. `shown` are special tokens to print, `stream` a unique
        name.
        """
        return TextStream(self._call_with_retry, folder, stream, prompt, shown)

    async def _call_with_retry(self, operation: str, body: Body, *, near: str = "") -> Mapping[str, Any]:
        """Call a helper, and retry once if the helper died or if detokenising timed out."""
        for _ in range(_TRIES - 1):
            try:
                return await self._call(operation, body, near=near)
            except WorkerError:
                continue
            except DeadlineExceeded:
                if operation != "decode":
                    raise
                # Detokenising a few tokens is instant, so the helper process must have been stopped.
        return await self._call(operation, body, near=near)


class TextStream:
    """An incremental detokeniser for one generation. A helper keeps the state; a new helper is resent earlier
    tokens.
    """

    def __init__(
        self, call: HelperCall, folder: Path, stream: str, prompt: Sequence[int], shown: Sequence[int] = ()
    ) -> None:
        self._call = call
        self._shown = list(shown)
        self._folder = str(folder)
        self._stream = stream
        self._prompt = list(prompt[-_PROMPT_END:])
        self._before: list[int] = []

    async def push(
        self, tokens: Sequence[int], *, ends: bool, raw: Collection[int] = ()
    ) -> tuple[list[str], str, dict[int, bytes]]:
        """Detokenise the next `tokens`. Raises RequestError.

        Returns the text that each token adds, the remaining text if the stream `ends`, and the bytes of each id in
        `raw`.
        """
        ids = sorted(raw)
        body: dict[str, Any] = {
            "folder": self._folder,
            "stream": self._stream,
            "at": len(self._before),
            "tokens": tokens,
            "ends": ends,
            "raw": ids,
        }
        begin = {"prompt": self._prompt, "before": self._before, "shown": self._shown}
        try:
            given = _checked(await self._decode(body if self._before else {**body, "begin": begin}))
            if given is None:
                given = _checked(await self._decode({**body, "begin": begin}))
        except (WorkerError, DeadlineExceeded) as error:
            raise RequestError(f"the text of request {self._stream} cannot be written: {error}") from None
        texts, rest, pieces = given
        self._before += tokens
        return list(texts), str(rest), dict(zip(ids, pieces, strict=True))

    async def _decode(self, body: Mapping[str, Any]) -> Mapping[str, Any]:
        return await self._call("decode", lambda: body, near=self._folder)


def _checked(answer: Mapping[str, Any]) -> Any:
    """Return the result in a helper's reply, or raise its error."""
    if "error" not in answer:
        return answer["ok"]
    if answer["error"] == TOPOLOGY:
        error = TopologyError(answer["message"])
        error.missing_bytes = answer["missing_bytes"]
        raise error
    if answer["error"] == RequestError.code:
        raise RequestError(answer["message"], field=answer.get("field", ""), reason=answer.get("reason", ""))
    raise BY_CODE.get(answer["error"], MeshError)(answer["message"])
