"""Runs the requests of `mesh.frontend.calls` and `mesh.frontend.planning` inside a helper process."""

from __future__ import annotations

import importlib
import time
from collections import OrderedDict
from typing import Any

from mesh.errors import MeshError, RequestError, one_line
from mesh.frontend import TOPOLOGY, calls
from mesh.frontend.prompt_rules import can_insert, can_reason
from mesh.frontend.prompts import prepare, prepare_inputs
from mesh.models.details import read_details
from mesh.models.text.detokenizer import Detokenizer
from mesh.models.text.tokenizer import Text
from mesh.processes.requests import read_request
from mesh.wire.v1 import mesh_pb2
from topology.errors import TopologyError

#: The size of the LRU cache of tokenizers, which take 30 to 300 MiB each.
MAX_TOKENIZERS = 4
#: The size of the LRU cache of detokeniser states. An evicted stream is rebuilt from its tokens.
MAX_STREAMS = 1024
#: Longest message of an error that is sent.
_MESSAGE_CHARACTERS = 2000


class HelperOperations:
    """The operations of one helper process, with its caches of tokenizers and of streams being detokenised."""

    def __init__(self) -> None:
        self._texts: OrderedDict[str, Text] = OrderedDict()
        self._streams: OrderedDict[str, tuple[int, Detokenizer]] = OrderedDict()

    def answer(self, message: dict[str, Any]) -> dict[str, Any]:
        """Run a request, and return `{"ok": result}` or `{"error": code, "message": text}`.

        Only SystemExit and KeyboardInterrupt propagate.
        """
        operation = message["op"]
        # A helper that only tokenises should not spend the time to import the planner's types.
        declared = calls if hasattr(calls, operation) else importlib.import_module("mesh.frontend.planning")
        try:
            request: Any = read_request(message, declared)
            return {"ok": self._run(request) if declared is calls else request.run()}
        except SystemExit, KeyboardInterrupt:
            raise
        except RequestError as error:
            return {**_error(error.code, str(error)), "field": error.field, "reason": error.reason}
        except MeshError as error:
            return _error(error.code, str(error))
        except BaseException as error:  # a library in Rust panics with an exception that is no Exception
            if isinstance(error, TopologyError) and operation == "MakePlan":  # other callers expect a MeshError
                lacks = {"missing_bytes": error.missing_bytes, "lacks_paths": error.lacks_paths}
                return {**_error(TOPOLOGY, str(error)), **lacks}
            blamed = getattr(declared, operation).blamed
            return _error(blamed.code, f"{operation} failed with {type(error).__name__}: {error}")

    def _run(self, request: object) -> object:
        parse = mesh_pb2.GenerateRequest.FromString
        match request:
            case calls.DecodeTokens():
                return self._decode(request)
            case calls.DecodeBatch():
                return [self.answer(each.message()) for each in request.requests]
            case calls.OpenTokenizer(folder):
                began_s = time.process_time()
                self._text(folder)
                return time.process_time() - began_s
            case calls.CompareTokenizers(folder, other):
                return self._text(folder).differs(self._text(other))
            case calls.PreparePrompt(folder, prompt, context):
                return prepare(self._text(folder), parse(prompt), context)
            case calls.PrepareInputs(folder, prompt, context):
                return prepare_inputs(self._text(folder), parse(prompt), context)
            case calls.TokenizePrompt(folder, prompt):
                return _tokenize(self._text(folder), parse(prompt)).SerializeToString()
            case calls.ReadDetails(path):
                return read_details(path)
            case calls.ReadBody():
                return _read(request)
        raise TypeError("it is no request")

    def _decode(self, request: calls.DecodeTokens) -> calls.DecodedText | None:
        folder, stream, at, tokens, begin = request.folder, request.stream, request.at, request.tokens, request.begin
        known, detokenizer = self._streams.pop(stream, (-1, None))
        if detokenizer is None or known != at:
            if begin is None:
                return None
            detokenizer = self._text(folder).stream(begin.prompt, begin.shown)
            for token in begin.before:
                detokenizer.push(token)
        texts = [detokenizer.push(token) for token in tokens]
        pieces = [self._text(folder).spell(token) for token in request.raw]
        if request.ends:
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


def _tokenize(text: Text, request: mesh_pb2.GenerateRequest) -> mesh_pb2.Tokenized:
    ids = prepare(text, request, None)["tokens"]
    return mesh_pb2.Tokenized(
        token_ids=ids,
        text=text.decode(ids),
        can_reason=can_reason(text, request.text_options.go_template),
        can_insert=can_insert(text, request.text_options.go_template),
        embeds=text.pooling.embeds,
        is_encoder=text.pooling.encoder,
    )


def _read(request: calls.ReadBody) -> object:
    from mesh.frontend.bodies import read

    match found := read(request.kind, request.body, request.response_id, request.modelfile):
        case {"message": str(message), "field": str(field)}:
            raise RequestError(message, field=field)
    return found


def _error(code: str, message: str) -> dict[str, Any]:
    return {"error": code, "message": one_line(message)[:_MESSAGE_CHARACTERS]}
