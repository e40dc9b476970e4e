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
from mesh.sampling import GRAMMARS, SamplingParams

_OPTIONS = {"json": "json_schema", "regex": "regex", "grammar": "grammar"}
#: Keys of a schema by which other schemas add properties.
_COMBINING = ("allOf", "anyOf", "oneOf", "if", "$ref")
#: How the call of a tool ends in the formats of `mesh.api.text.tool_calls`.
_END = '("\\n</tool_call>" | "]")'


def constraint(extra: dict[str, Any]) -> dict[str, Any]:
    """Take `response_format` and `structured_outputs` out of a body. Raises RequestError with the field."""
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


def call(tools: Sequence[Mapping[str, Any]], name: str) -> dict[str, Any]:
    """An answer that `mesh.api.text.tool_calls.opening` begins: a call of `name`, or of any tool if that is empty."""
    functions = [tool["function"] for tool in tools]
    if name:
        arguments = next(_arguments(function) for function in functions if function["name"] == name)
        return _of_tools(f'start: {arguments} "}}" {_END}?')
    return _of_tools(f"start: call {_END}?\n{_calls(functions, begun=True)}")


def answer_or_call(tools: Sequence[Mapping[str, Any]], schema: Mapping[str, Any]) -> dict[str, Any]:
    """An answer of the schema, or a call of one of the tools, in whichever format the model knows."""
    # llguidance takes the longest literal that fits. So a call is cut where JSON is cut, or no answer could begin.
    begin = '"{" "\\"name\\"" ": "'
    start = f'start: {_json(schema)} | {begin} call | "<tool_call>\\n" {begin} call {_END}'
    return _of_tools(f"{start}\n{_calls([tool['function'] for tool in tools])}")


def _calls(functions: Sequence[Mapping[str, Any]], *, begun: bool = False) -> str:
    """The rules for a call from its tool's name on, of which the first quote may be there already."""
    names = [json.dumps(f'"{each["name"]}"'[begun:]) for each in functions]
    calls = [f'{name} key {_arguments(each)} "}}"' for name, each in zip(names, functions, strict=True)]
    return "call: " + "\n  | ".join(calls) + '\nkey: ", " ("\\"arguments\\"" | "\\"parameters\\"") ": "'


def _of_tools(grammar: str) -> dict[str, Any]:
    options = {"grammar": grammar}
    try:
        _check(options)
    except RequestError as error:
        raise RequestError(f"tools: {error}", field="tools") from None
    return options


def _of_format(given: Mapping[str, Any]) -> dict[str, Any]:
    match given.get("type"):
        case "text":
            return {}
        case "json_object":
            return {"json_schema": {"type": "object"}}
        case "json_schema":
            # `/v1/responses` has the schema beside the type, chats one level below.
            schema = given.get("json_schema", given)
            schema = schema.get("schema") if isinstance(schema, Mapping) else None
            if not isinstance(schema, Mapping):
                raise RequestError("json_schema needs a schema, which is an object")
            return {"json_schema": schema}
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
    """Raise RequestError for a grammar that llguidance refuses. It is loaded where there is one."""
    if params := SamplingParams.parse(options) if options else None:
        from mesh.models.text.grammar import check

        check(params)


def _arguments(function: Mapping[str, Any]) -> str:
    schema = function.get("parameters") or {"type": "object"}
    if not isinstance(schema, Mapping):
        raise RequestError(f"tools: the parameters of {function['name']} are not a JSON schema", field="tools")
    if "properties" in schema and schema.keys().isdisjoint(_COMBINING):
        # Most tools do not say that they take no others, and a small model goes on to invent some.
        schema = {"additionalProperties": False, **schema}
    return _json(schema)


def _json(schema: Mapping[str, Any]) -> str:
    """JSON of the schema, as a part of a grammar."""
    from mesh.models.text.grammar import SPACING

    return f"%json {json.dumps({**schema, 'x-guidance': SPACING})}"
