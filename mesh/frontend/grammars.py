"""What a body of OpenAI's API allows its answer to be, as options of `mesh.sampling`.

| field | of | the answer |
|---|---|---|
| `response_format` | OpenAI | JSON, or JSON of a schema |
| `structured_outputs` | vLLM | the same, a regular expression, a grammar, or one of several texts |
| `tool_choice` | OpenAI | the call of a tool, with arguments of its schema |
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from mesh.errors import RequestError
from mesh.models.text.markup import BARE
from mesh.models.text.schemas import enforceable
from mesh.sampling import GRAMMARS, SamplingParams

_OPTIONS = {"json": "json_schema", "regex": "regex", "grammar": "grammar"}


def constraint(extra: dict[str, Any]) -> dict[str, Any]:
    """Pop `response_format` and `structured_outputs` from a body, and return the equivalent sampling options.

    Raises RequestError with the field.
    """
    found = {name: extra[name] for name in GRAMMARS if extra.get(name)}
    _check(found)
    for field, read in (("response_format", _of_format), ("structured_outputs", _of_outputs)):
        given = extra.pop(field, None)
        if given is None:
            continue
        if not isinstance(given, Mapping):
            raise RequestError(f"{field} must be an object", field=field)
        try:
            options = read(given)
            _check(options)
        except RequestError as error:
            raise RequestError(f"{field}: {error}", field=field) from None
        found |= options
    return found


def calls(functions: Sequence[Mapping[str, Any]], schema: str, *, parallel: bool) -> dict[str, Any]:
    """Build the grammar option that allows calls of the functions, or else JSON that matches `schema` if that is given.

    The call syntax needs no special tokens. Raises RequestError for a strict function whose parameters cannot be
    enforced.
    """
    from mesh.models.text.answer_grammar import AnswerGrammar

    grammar = AnswerGrammar({})
    start = grammar.calls([BARE], functions, parallel=parallel)
    options = {"grammar": grammar.source(f"{grammar.json(json.loads(schema))} | {start}" if schema else start)}
    try:
        _check(options)
    except RequestError as error:
        raise RequestError(f"tools: {error}", field="tools") from None
    return options


def _of_format(given: Mapping[str, Any]) -> dict[str, Any]:
    match given.get("type"):
        case "text":
            return {}
        case "json_object":  # llama-server takes a schema here
            schema = given.get("schema")
            return {
                "json_schema": enforceable(schema) if schema and isinstance(schema, Mapping) else {"type": "object"}
            }
        case "json_schema":
            # `/v1/responses` has the schema beside the type, chats one level below.
            described = given.get("json_schema", given)
            schema = described.get("schema") if isinstance(described, Mapping) else None
            if not isinstance(schema, Mapping):
                raise RequestError("json_schema needs a schema, which is an object")
            return {"json_schema": schema if described.get("strict") else enforceable(schema)}
    raise RequestError('type must be "text", "json_object" or "json_schema"')


def _of_outputs(given: Mapping[str, Any]) -> dict[str, Any]:
    said = {name: value for name, value in given.items() if value is not None}
    choice = said.pop("choice", None)
    if isinstance(choice, list) and choice and all(isinstance(each, str) for each in choice):
        said["grammar"] = "start: " + " | ".join(map(json.dumps, choice))
    if len(said) != 1 or not said.keys() <= _OPTIONS.keys():
        raise RequestError(f"give one of {', '.join(_OPTIONS)}, choice")
    return {_OPTIONS[name]: value for name, value in said.items()}


def _check(options: Mapping[str, Any]) -> None:
    """Raise RequestError for a grammar that llguidance refuses. llguidance is imported only if there are options to
    check.
    """
    if params := SamplingParams.parse(options) if options else None:
        from mesh.models.text.grammar import check

        check(params)
