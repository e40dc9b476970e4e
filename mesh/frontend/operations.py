"""The operations of a helper process, by name. Each takes and returns plain values that msgpack can encode."""

from __future__ import annotations

import importlib
import json
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any

from mesh.errors import MeshError, ModelError, PlanError, RequestError, one_line
from mesh.frontend import TOPOLOGY
from mesh.frontend.prompts import TokenisedPrompt, prepare, prepare_inputs
from mesh.models.details import read_details
from mesh.models.text.detokenizer import Detokenizer
from mesh.models.text.tokenizer import Text
from mesh.wire.v1 import mesh_pb2

#: The size of the LRU cache of tokenizers, which take 30 to 300 MiB each.
MAX_TOKENIZERS = 4
#: The size of the LRU cache of detokeniser states. An evicted stream is rebuilt from its tokens.
MAX_STREAMS = 1024
#: The error type that reports a library's exception to the user, by operation.
_BLAMED: dict[str, type[MeshError]] = {
    "open": ModelError,
    "prepare": RequestError,
    "prepare_inputs": RequestError,
    "decode": RequestError,
    "tokenize": RequestError,
    "compare": ModelError,
    "details": ModelError,
    "read": RequestError,
    "plan": PlanError,
    "spread": PlanError,
    "mirrors": PlanError,
    "load_planner": PlanError,
    "losses": PlanError,
}
#: Longest message of an error that is sent.
_MESSAGE_CHARACTERS = 2000


class NoPlan(Exception):
    """Stands in for a TopologyError, with its message and `missing_bytes`.

    Importing `topology` takes a second, which a helper that only tokenises should not spend.
    """

    missing_bytes = 0


class HelperOperations:
    """The operations of one helper process, with its caches of tokenizers and of streams being detokenised."""

    def __init__(self) -> None:
        self._texts: OrderedDict[str, Text] = OrderedDict()
        self._streams: OrderedDict[str, tuple[int, Detokenizer]] = OrderedDict()
        self._known: dict[str, Callable[..., Any]] = {
            "open": self.open,
            "prepare": self.prepare,
            "prepare_inputs": self.prepare_inputs,
            "decode": self.decode,
            "tokenize": self.tokenize,
            "compare": self.compare,
            "read": read,
            "details": lambda path: list(read_details(path)),
            "plan": plan,
            "spread": spread,
            "mirrors": mirrors,
            "load_planner": load_planner,
            "losses": losses,
            "each": self.each,
        }

    def answer(self, operation: str, body: dict[str, Any]) -> dict[str, Any]:
        """Run an operation, and return `{"ok": result}` or `{"error": code, "message": text}`.

        Only SystemExit and KeyboardInterrupt propagate.
        """
        try:
            return {"ok": self._known[operation](**body)}
        except (SystemExit, KeyboardInterrupt):
            raise
        except RequestError as error:
            return {**_error(error.code, str(error)), "field": error.field, "reason": error.reason}
        except MeshError as error:
            return _error(error.code, str(error))
        except NoPlan as error:
            return {**_error(TOPOLOGY, str(error)), "missing_bytes": error.missing_bytes}
        except BaseException as error:  # a library in Rust panics with an exception that is no Exception
            return _error(_BLAMED[operation].code, f"{operation} failed with {type(error).__name__}: {error}")

    def each(self, calls: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """Run a batch of calls, and return their answers in order."""
        return [self.answer(call["op"], call["body"]) for call in calls]

    def open(self, folder: str) -> float:
        """Load a tokenizer, and return the CPU seconds that it took. Raises ModelError."""
        began_s = time.process_time()
        self._text(folder)
        return time.process_time() - began_s

    def prepare(self, folder: str, request: bytes, context: int) -> dict[str, Any]:
        """Tokenise a serialised GenerateRequest with the tokenizer in `folder`, and return its `TokenisedPrompt`.

        See `mesh.frontend.prompts.prepare`.
        """
        return dict(prepare(self._text(folder), mesh_pb2.GenerateRequest.FromString(request), context))

    def prepare_inputs(self, folder: str, request: bytes, context: int) -> list[TokenisedPrompt]:
        """Tokenise each input of an embedding or rerank request. See `mesh.frontend.prompts.prepare_inputs`."""
        return prepare_inputs(self._text(folder), mesh_pb2.GenerateRequest.FromString(request), context)

    def tokenize(self, folder: str, request: bytes) -> dict[str, Any]:
        """The fields of `Tokenized`: a prompt's tokens, their text, and what the model can do. Raises RequestError."""
        text = self._text(folder)
        ids = prepare(text, mesh_pb2.GenerateRequest.FromString(request), None)["tokens"]
        abilities = {"can_reason": text.can_reason, "embeds": text.pooling.embeds, "is_encoder": text.pooling.encoder}
        return {"token_ids": ids, "text": text.decode(ids), **abilities}

    def compare(self, folder: str, other: str) -> str:
        """Describe a token id that two tokenizers map differently; empty if they agree."""
        return self._text(folder).differs(self._text(other))

    def decode(
        self,
        *,
        folder: str,
        stream: str,
        at: int,
        tokens: Sequence[int],
        ends: bool,
        raw: Sequence[int] = (),
        begin: dict[str, Any] | None = None,
    ) -> tuple[list[str], str, list[bytes]] | None:
        """Detokenise the next `tokens` of a stream that has `at` tokens so far.

        Returns the text that each token adds, the remaining text if the stream `ends`, and the bytes of each token in
        `raw`. Returns None if the stream is not cached here. The caller then repeats the call with `begin`: the
        "prompt" or its end, the tokens generated "before" these, and optionally the special tokens that are "shown".
        """
        known, detokenizer = self._streams.pop(stream, (-1, None))
        if detokenizer is None or known != at:
            if begin is None:
                return None
            detokenizer = self._text(folder).stream(begin["prompt"], begin.get("shown", ()))
            for token in begin["before"]:
                detokenizer.push(token)
        texts = [detokenizer.push(token) for token in tokens]
        pieces = [self._text(folder).spell(token) for token in raw]
        if ends:
            return texts, detokenizer.finish(), pieces
        self._streams[stream] = (at + len(tokens), detokenizer)
        if len(self._streams) > MAX_STREAMS:
            self._streams.popitem(last=False)
        return texts, "", pieces

    def _text(self, folder: str) -> Text:
        text = self._texts.pop(folder, None) or Text.load(folder)
        self._texts[folder] = text
        if len(self._texts) > MAX_TOKENIZERS:
            self._texts.popitem(last=False)
        return text


def load_planner() -> None:
    """Import the planner ahead of time. That takes a second, for which the first plan would otherwise wait."""
    for module in ("topology.planner", "networkx"):
        importlib.import_module(module)


def plan(
    *,
    snapshot: dict[str, Any],
    model: dict[str, Any],
    constraints: dict[str, Any],
    strategy: str,
    previous: dict[str, Any] | None,
    origin: str,
    running: Sequence[tuple[str, int, dict[str, int]]],
    measured: dict[str, Any] | None = None,
) -> str:
    """Run the planner, `topology.partition`, on serialised arguments, and return the plan as JSON. Raises NoPlan."""
    from topology import Plan, Snapshot, TopologyError, partition
    from topology.explain.eviction import RunningJob
    from topology.model import ModelSpec
    from topology.replan.measured import MeasuredRing, corrected

    try:
        state = Snapshot.from_dict(snapshot)
        found = partition(
            state if measured is None else corrected(state, MeasuredRing.from_dict(measured)),
            ModelSpec.from_dict(model),
            constraints,
            strategy=strategy,
            previous=None if previous is None else Plan.from_dict(previous),
            origin=origin,
            running=[RunningJob(*job) for job in running],
        )
    except TopologyError as error:
        none = NoPlan(str(error))
        none.missing_bytes = error.missing_bytes
        raise none from None
    return json.dumps(found.to_dict())


def spread(
    *,
    snapshot: dict[str, Any],
    previous: dict[str, Any],
    plain: dict[str, Any],
    constraints: dict[str, Any],
    positions: int,
    origin: str,
) -> str:
    """Run `topology.planner.spread_lost_layers` on serialised arguments. Returns the plan as JSON, or nothing."""
    from topology import Constraints, Plan, Snapshot
    from topology.planner import spread_lost_layers

    plans = Plan.from_dict(previous), Plan.from_dict(plain)
    requested = Constraints.parse(constraints)
    found = spread_lost_layers(Snapshot.from_dict(snapshot), *plans, requested, positions=positions, origin=origin)
    return "" if found is None else json.dumps(found.to_dict())


def mirrors(
    *,
    snapshot: dict[str, Any],
    plan: dict[str, Any],
    constraints: dict[str, Any],
    positions: int,
    idle: Sequence[str],
    origin: str,
) -> list[dict[str, Any]]:
    """Run `topology.recovery.idle_mirrors` on serialised arguments, and return its offers as documents."""
    from topology import Constraints, Plan, Snapshot
    from topology.recovery.idle_mirrors import idle_mirrors

    given = Snapshot.from_dict(snapshot), Plan.from_dict(plan), Constraints.parse(constraints)
    return [asdict(offer) for offer in idle_mirrors(*given, positions=positions, idle=idle, origin=origin)]


def losses(snapshot: dict[str, Any], jobs: Sequence[dict[str, Any]], lost: Sequence[str]) -> str:
    """What losing the sites `lost` would do to the jobs; without any, the worst single losses, the worst first.

    Each job has `job`, `plan`, `owner`, `strategy` and `constraints`. Returns documents of `topology.whatif`.
    """
    from topology import Constraints, Plan, Snapshot
    from topology.whatif import PlacedJob, aftermath, worst

    mesh = Snapshot.from_dict(snapshot)
    if unknown := set(lost) - {site.name for site in mesh.sites}:
        raise RequestError(f"{', '.join(sorted(unknown))[:200]} cannot be lost: no site of that name is there")
    placed = [
        PlacedJob(
            each["job"],
            Plan.from_dict(each["plan"]),
            each["owner"],
            each["strategy"],
            Constraints.parse(each["constraints"]),
        )
        for each in jobs
    ]
    found = [aftermath(mesh, placed, lost)] if lost else worst(mesh, placed)
    return json.dumps([each.to_dict() for each in found])


def read(kind: str, body: bytes, response_id: str = "") -> dict[str, Any]:
    """Parse and validate an HTTP request body of the given `kind`. See `mesh.frontend.bodies.read`."""
    from mesh.frontend.bodies import read as read_body

    return dict(read_body(kind, body, response_id))


def _error(code: str, message: str) -> dict[str, Any]:
    return {"error": code, "message": one_line(message)[:_MESSAGE_CHARACTERS]}
