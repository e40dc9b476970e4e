"""The work that a daemon offloads to helper processes (`mesh.frontend`): tokenising, detokenising and planning.

The call into a helper is injected, so tests compute in their own process.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from mesh.errors import (
    BY_CODE,
    DeadlineExceeded,
    MeshError,
    ModelError,
    PeerBusy,
    PlanError,
    RequestError,
    WorkerError,
    context_exceeded,
)
from mesh.frontend import TOPOLOGY
from mesh.frontend.calls import (
    CompareTokenizers,
    DecodedText,
    DecodeTokens,
    HelperRequest,
    OpenTokenizer,
    ParsedBody,
    PrepareInputs,
    PreparePrompt,
    ReadBody,
    ReadDetails,
    StreamStart,
    TokenisedPrompt,
    TokenizePrompt,
)
from mesh.frontend.planning import (
    FindMirrors,
    FindPrefiller,
    LoadPlanner,
    MakePlan,
    PredictLosses,
    RestoreGoal,
    SpreadLayers,
)
from mesh.models.details import ModelDetails
from mesh.protocol.modelfile import Modelfile
from mesh.wire.v1 import mesh_pb2
from topology import Constraints, Plan, Snapshot, TopologyError, TypicalRequest
from topology.explain.eviction import RunningJob
from topology.model import ModelSpec
from topology.recovery.mirror_offer import MirrorOffer
from topology.recovery.prefiller_offer import PrefillerOffer
from topology.replan.inventory import Inventory
from topology.replan.measured import MeasuredRing

#: How many of a prompt's last tokens are context for detokenising the first new token. This exceeds the longest run of
#: special tokens in any chat template.
_PROMPT_END = 256
#: A call is retried if its helper died, because the call may not be the cause: the machine may have run out of memory.
_TRIES = 2

#: Runs a request in a helper process, and returns the reply, which has "ok" or "error". Raises WorkerError if the
#: helper dies, DeadlineExceeded if it computes for too long, and PeerBusy if the helpers or the machine are busy.
HelperCall = Callable[[HelperRequest[Any]], Awaitable[Mapping[str, Any]]]


class Helpers:
    """Typed wrappers for the helper processes' operations, which turn failures into errors for users."""

    def __init__(self, call: HelperCall) -> None:
        self._call = call

    async def open(self, folder: Path) -> None:
        """Check that a model's tokenizer can be loaded. Raises ModelError."""
        await self._insist(OpenTokenizer(str(folder)), ModelError, f"the tokenizer of {folder.name} cannot be loaded")

    async def details(self, path: str) -> ModelDetails:
        """Read the details of a model's folder or GGUF file. Raises MeshError."""
        return await self._ask(ReadDetails(path))

    async def same_tokens(self, folder: Path, other: Path, models: str) -> None:
        """Check that two tokenizers map each id to the same token. Raises ModelError, which names the `models`."""
        request = CompareTokenizers(str(folder), str(other))
        if differs := await self._insist(request, ModelError, f"the tokenizers of {models} cannot be compared"):
            raise ModelError(f"{models} have different tokenizers ({differs}): name a draft model of the same family")

    async def prepare(self, folder: Path, request: mesh_pb2.GenerateRequest, context: int) -> TokenisedPrompt:
        """Tokenise and validate a request's prompt (`mesh.frontend.prompts.prepare`). Raises RequestError."""
        return await self._prompt(PreparePrompt(str(folder), _serialised(request, context), context))

    async def prepare_inputs(
        self, folder: Path, request: mesh_pb2.GenerateRequest, context: int
    ) -> list[TokenisedPrompt]:
        """Tokenise the inputs of a pooling request (`mesh.frontend.prompts.prepare_inputs`). Raises RequestError."""
        return await self._prompt(PrepareInputs(str(folder), _serialised(request, context), context))

    async def tokenize(self, folder: Path, request: mesh_pb2.GenerateRequest) -> mesh_pb2.Tokenized:
        """Tokenise a request's prompt, and return the tokens and their text. Raises RequestError."""
        found = await self._prompt(TokenizePrompt(str(folder), request.SerializeToString()))
        return mesh_pb2.Tokenized.FromString(found)

    async def _prompt[R](self, request: HelperRequest[R]) -> R:
        return await self._insist(request, RequestError, "this prompt could not be turned into tokens")

    async def read(
        self, kind: str, body: bytes, response_id: str = "", modelfile: Modelfile | None = None
    ) -> ParsedBody:
        """Parse the body of an HTTP request in a helper process (`mesh.frontend.bodies.read`). Raises RequestError."""
        return await self._insist(
            ReadBody(kind, body, response_id, modelfile), RequestError, "this body could not be read"
        )

    async def load_planner(self, *, has_links: bool = True) -> None:
        """Load the planner in a helper process in advance, so that a recovery need not wait. Raises MeshError."""
        await self._ask(LoadPlanner(has_links))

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
        margin: float | None = None,
        streams: int = 0,
        typical: TypicalRequest | None = None,
        idle: bool = False,
        beside: Sequence[Plan] = (),
        rivals: Sequence[RunningJob] = (),
        weights: str = "open",
        explain: bool = True,
        down: bool = False,
        others: Sequence[RunningJob] = (),
        workers: Inventory | None = None,
    ) -> Plan:
        """Run the planner (`topology.partition`) in a helper process. Raises TopologyError.

        `measured` corrects the speeds of the snapshot's devices.
        """
        request = MakePlan(
            snapshot,
            model,
            dict(constraints.to_dict()),
            strategy,
            previous,
            origin,
            list(running),
            measured,
            margin,
            streams,
            typical,
            idle,
            beside,
            rivals,
            weights,
            explain,
            down,
            others,
            workers,
        )
        return await self._insist(request, TopologyError, f"the plan of {model.name} could not be computed")

    async def restore_goal(self, request: RestoreGoal) -> Plan | None:
        """Run `topology.planner.restore_goal` in a helper process. Raises MeshError."""
        return await self._ask(request)

    async def spread(self, request: SpreadLayers) -> Plan | None:
        """Run `topology.planner.spread_lost_layers` in a helper process. Raises MeshError."""
        return await self._ask(request)

    async def mirrors(
        self, snapshot: Snapshot, plan: Plan, constraints: Constraints, *, positions: int, idle: list[str], origin: str
    ) -> list[MirrorOffer]:
        """Run `topology.recovery.idle_mirrors` in a helper process. Raises MeshError."""
        return await self._ask(FindMirrors(snapshot, plan, dict(constraints.to_dict()), positions, idle, origin))

    async def prefiller(self, request: FindPrefiller) -> PrefillerOffer:
        """Run `topology.prefillers.find_prefiller` in a helper process. Raises MeshError."""
        return await self._ask(request)

    async def losses(self, snapshot: Snapshot, jobs: Sequence[Mapping[str, Any]], lost: Sequence[str]) -> str:
        """Predict what losing the sites `lost` would do to `jobs`.

        Raises RequestError, and PlanError on a timeout.
        """
        request = PredictLosses(snapshot, jobs, lost)
        return await self._insist(request, PlanError, "what a loss would do could not be computed")

    def text(self, folder: Path, stream: str, prompt: Sequence[int], shown: Sequence[int] = ()) -> TextStream:
        """Create a detokeniser for the tokens after `prompt`. `shown` are special tokens to print, `stream` a unique
        name.
        """
        failure = f"the text of request {stream} cannot be written"
        return TextStream(lambda request: self._insist(request, RequestError, failure), folder, stream, prompt, shown)

    async def _ask[R](self, request: HelperRequest[R]) -> R:
        return request.result(_checked(await self._call(request)))

    async def _insist[R](self, request: HelperRequest[R], blamed: type[Exception], failure: str) -> R:
        """Ask a helper, and another if that one dies.

        Raises `blamed`, with the text `failure`, if the request is too much for a helper, and PeerBusy.
        """
        for tries_left in reversed(range(_TRIES)):
            try:
                return await self._ask(request)
            except PeerBusy:
                if not (tries_left and isinstance(request, DecodeTokens)):  # no client can repeat the rest of an answer
                    raise
            except (WorkerError, DeadlineExceeded) as error:
                why = str(error)
                # Detokenising a few tokens is instant, so there the time went to something else.
                if isinstance(error, DeadlineExceeded) and not isinstance(request, DecodeTokens):
                    break
        raise blamed(f"{failure}: {why}")


class TextStream:
    """An incremental detokeniser for one generation. A helper keeps the state; a new helper is resent earlier
    tokens.
    """

    def __init__(
        self,
        call: Callable[[DecodeTokens], Awaitable[DecodedText | None]],
        folder: Path,
        stream: str,
        prompt: Sequence[int],
        shown: Sequence[int] = (),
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
        request = DecodeTokens(self._folder, self._stream, len(self._before), tokens, ends, ids)
        given = await self._call(request) if self._before else None
        given = given or await self._call(replace(request, begin=StreamStart(self._prompt, self._before, self._shown)))
        assert given is not None, "a helper rebuilds a stream from `begin`"
        texts, rest, pieces = given
        self._before += tokens
        return texts, rest, dict(zip(ids, pieces, strict=True))


def _serialised(request: mesh_pb2.GenerateRequest, context: int) -> bytes:
    """Serialise a request for a helper. Raises RequestError if its token ids alone fill the context."""
    if (count := len(request.tokens.ids)) >= context:
        raise context_exceeded(f"{count} tokens", context)
    return request.SerializeToString()


def _checked(answer: Mapping[str, Any]) -> Any:
    """Return the result in a helper's reply, or raise its error."""
    if "error" not in answer:
        return answer["ok"]
    if answer["error"] == TOPOLOGY:
        error = TopologyError(answer["message"])
        error.missing_bytes, error.lacks_paths = answer["missing_bytes"], answer["lacks_paths"]
        raise error
    if answer["error"] == RequestError.code:
        raise RequestError(answer["message"], field=answer.get("field", ""), reason=answer.get("reason", ""))
    raise BY_CODE.get(answer["error"], MeshError)(answer["message"])
