"""Builds llguidance Lark grammars for a whole chat answer: reasoning, then structured output or tool calls.

A marker that is a single token is written as its token id, because llguidance does not match text against such tokens.
The result is an ordinary `grammar` option.

llguidance's `%json` takes an object's keys only in the schema's order, so a model that has written a later key could
not give an earlier one any more. The objects in a tool's arguments are therefore spelt out as parametric rules.

If a request has dozens of tools, only the template's format of calls is allowed, and calls of the later tools must give
their JSON keys in the schema's order.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from llguidance.gbnf_to_lark import any_to_lark

from mesh.models.text.grammar import SPACING
from mesh.models.text.markup import (
    CHANNEL,
    CONSTRAIN,
    END,
    GEMMA_QUOTE,
    ITEM,
    MESSAGE,
    NAMESPACE,
    START,
    TAG_PREFIX,
    AnswerFrame,
    ArgumentTags,
    CallSyntax,
    Notation,
    ReasoningMarks,
)
from mesh.models.text.schemas import Schema, accepted, choices_of, enforceable, properties_of, referred, variants
from mesh.sampling import MAX_GRAMMAR_BYTES, SamplingParams

#: The `function` of a tool, as in OpenAI's API.
Function = Mapping[str, Any]
#: Keys of a schema by which other schemas add properties.
_COMBINING = ("allOf", "anyOf", "oneOf", "if", "$ref")
#: The keys that a subschema inherits from its root.
_SHARED = ("$defs", "definitions", "x-guidance")
#: Keys of a schema that constrain nothing, and are most of its size.
_NOTES = ("description", "title", "$schema")
#: Families differ in whether they put spaces into the JSON of a call.
_CALL_SPACING = {**SPACING, "item_separator": ", ?", "key_separator": ": ?"}
#: White space is bounded, because a small model may write nothing else.
_BLANK, _GAP = r"/[ \n]{1,6}/?", r"/\n{1,4}/?"
ANY_TEXT = "/(?s:.+)/?"
_ARGUMENTS = r'("\"arguments\"" | "\"parameters\"")'
#: What precedes the tool's name in Cohere's calls.
_CALL_ID = r'("\"tool_call_id\"" /: ?"[0-9]{1,4}", ?/)?'
_KEY = "/[A-Za-z_][A-Za-z0-9_-]{0,63}/"
_JSON_KEY = r'/"([^"\\\x00-\x1f]|\\["\\bfnrt]|\\u[0-9a-fA-F]{4})*"/'
_COMMA, _COLON = "/, ?/", "/: ?/"
#: Keys of a schema that say nothing about its own value.
_INERT = frozenset((*_NOTES, *_SHARED, "default", "examples", "deprecated", "$comment"))
#: A reference that a part of a schema cannot take along.
_ROOT_REFERENCE = re.compile(r'"\$ref": "(?!#/(\$defs|definitions)/)')
#: The bits of a rule's parameter. Further keys of an object are optional, and may repeat.
_BITS = 64
_PARAMETRIC = "::_"
#: How many objects, arrays, unions and references deep the keys of JSON may come in any order.
_JSON_DEPTH = 12
#: Below this depth the values of Gemma and MiniMax M3 may be anything: schemas may refer to themselves.
_DEPTH = 4


def _bare(text: str) -> str:
    """A Lark literal for `text`."""
    return json.dumps(text, ensure_ascii=False)


def _quoted(text: str) -> str:
    """A Lark literal for `text` as a string of JSON."""
    return _bare(_bare(text))


class AnswerGrammar:
    """A builder for one Lark grammar. Methods register rules and return Lark expressions.

    `tokens` holds the ids of the markers that are single tokens.
    """

    def __init__(self, tokens: Mapping[str, int]) -> None:
        self._tokens = tokens
        marks = "".join(f"{re.escape(mark)}|" for mark in sorted(tokens, key=len, reverse=True))
        self._cut = re.compile(f"({marks}\n)")
        self._rules: dict[tuple[str, str], str] = {}
        self._size = 0
        self._values: dict[tuple[str, str, int], str] = {}

    @property
    def has_room(self) -> bool:
        """Whether the grammar is still small enough for rules that it can do without: many tools must fit too."""
        return self._size < MAX_GRAMMAR_BYTES // 4

    def source(self, start: str) -> str:
        """The complete grammar text, with the expression `start` as its start rule."""
        rules = [
            f"{name}{options}: {body.format(name) if options == _PARAMETRIC else body}"
            for (body, options), name in self._rules.items()
        ]
        return "\n".join([f"start: {start}", *rules])

    def constraint(self, params: SamplingParams) -> str:
        """A Lark expression for a request's JSON schema, regex or grammar, which `grammar.check` must have accepted."""
        if params.json_schema:
            return self.json(json.loads(params.json_schema))
        if params.regex:
            escaped = re.sub(
                r"\\.|[/\n]", lambda found: {"/": r"\/", "\n": r"\n"}.get(found[0], found[0]), params.regex
            )
            return self._rule(f"/{escaped}/")
        return self._rule(f"%lark {{\n{any_to_lark(params.grammar)}\n}}")

    def json(self, schema: Schema | bool, spacing: Mapping[str, Any] = SPACING) -> str:
        """An expression that matches JSON conforming to `schema`."""
        bare = _without_notes(schema) if isinstance(schema, Mapping) else {}
        return self._rule(f"%json {json.dumps({**bare, 'x-guidance': {**bare.get('x-guidance', {}), **spacing}})}")

    def after_reasoning(self, answer: str, marks: ReasoningMarks, *, begun: bool) -> str:
        """A Lark expression for the model's reasoning followed by `answer`.

        Reasoning is optional unless the prompt has already opened it (`begun`).
        """
        rest = f"{self._until(marks.end)} {_GAP}"
        return f"{rest} ({answer})" if begun else f"({_GAP} {self._literal(marks.begin)} {rest})? ({answer})"

    def framed(self, answer: str, calls: str, frame: AnswerFrame, *, free: bool) -> str:
        """An expression for `answer` or `calls`, either of which may be empty, in the markers around a model's answer.

        With `free`, any text may precede the calls.
        """
        begin, end, closing = (f"({self._literal(mark)})?" if mark else "" for mark in frame)
        options = [f"({answer}) {end}"] if answer else []
        options += [f"{ANY_TEXT if free else ''} {end} ({calls})"] if calls else []
        return f"{begin} ({' | '.join(options)}) {closing}"

    def harmony(self, answer: str, functions: Sequence[Function]) -> str:
        """An expression for a gpt-oss reply: optional analysis, then the final `answer` or a call of one of
        `functions`.
        """
        text = self._literal
        kind = self._rule(f'(" "? {text(CONSTRAIN)}? "json")? {text(MESSAGE)}')
        channel = self._rule(f'{text(CHANNEL)} ("commentary" | "analysis")')
        last = [f'{text(CHANNEL)} "final" {kind} ({answer})'] if answer else []
        for function in functions:
            to = f'" " {json.dumps("to=" + NAMESPACE)} {json.dumps(function["name"])}'
            last.append(f"({channel} {to} | {to} {channel}) {kind} {self._arguments(_parameters(function))}")
        analysis = f"{text(f'{CHANNEL}analysis{MESSAGE}')} {self._until(END)} {text(f'{START}assistant')}"
        return f"({analysis})? ({' | '.join(last)})"

    def calls(
        self,
        syntaxes: Sequence[CallSyntax],
        functions: Sequence[Function],
        *,
        parallel: bool,
        after_text: bool = False,
        habits: Sequence[CallSyntax] = (),
    ) -> str:
        """A Lark expression for a tool call of one of `functions`, written in one of `syntaxes`.

        `parallel` allows several calls, and `after_text` allows free text before the first. `habits` are further
        syntaxes, as far as the grammar `has_room`.
        """
        schemas = {function["name"]: _parameters(function) for function in functions}
        found = []
        for syntax in (*syntaxes, *habits):
            if syntax in habits and not self.has_room:
                break
            head, tail, separator = map(self._literal, (syntax.head, syntax.tail, syntax.separator))
            if not syntax.opener:
                separator = f"({separator})?"  # Llama 4 writes none
            opening = syntax.begin + syntax.head
            if after_text and syntax.opener:
                first = f"{self._until(syntax.opener)} {self._literal(opening.removeprefix(syntax.opener))}"
            else:
                first = f"{_BLANK} {self._literal(opening)}"
            call = self._rule(" | ".join(self._call(syntax, *each) for each in schemas.items()))
            more = f"({tail} {separator} {head} {call})*" if parallel else ""
            # The closing marks are optional, because they may be among the request's stop tokens.
            end, _, last = syntax.end.rpartition("\n")
            if end.strip():
                end = f"{self._literal(end)} {_BLANK} ({self._literal(last)})?"
            else:
                end = self._literal(syntax.end)
            found.append(self._rule(f"{first} {call} {more} ({tail} {end} {_BLANK})?"))
        return " | ".join(found)

    def _call(self, syntax: CallSyntax, name: str, schema: Schema) -> str:
        """A Lark expression for one tool call, without the markers that open and close it (the syntax's `head` and
        `tail`).
        """
        counter = f"/{syntax.counter}/" if syntax.counter else ""
        if syntax.counter_mark:
            counter = f"({self._literal(syntax.counter_mark)} {counter})?"
        if syntax.arguments is Notation.OBJECT:
            # llguidance's lexer takes the longest matching literal. So split a call at JSON token boundaries, or a
            # plain JSON answer could not be an alternative to it.
            members = f"{_quoted(name)} {_COLON} {self._arguments(schema)}"
            if syntax.name_key:
                named = f"{_quoted(syntax.name_key)} {_COLON} {_quoted(name)}"
                given = f"{self._rule(f'{_ARGUMENTS} {_COLON}')} {self._arguments(schema)}"
                members = f"({named} {_COMMA} {given} | {given} {_COMMA} {named})"
            return f'"{{" {_CALL_ID if syntax.name_key == "tool_name" else ""} {members} {counter} "}}"'
        if syntax.arguments is Notation.PYTHON:
            members = self._members(schema, lambda key, each: f'{key} "=" {self._python(each, schema)}', _COMMA)
            return f'{json.dumps(name)} "(" {members} ")"'
        if isinstance(syntax.arguments, ArgumentTags):
            arguments = self._tagged(syntax.arguments, schema)
        elif syntax.arguments is Notation.GEMMA:
            arguments = self._gemma({**schema, "type": "object"}, schema, _DEPTH)
        elif syntax.arguments is Notation.ELEMENTS:
            arguments = self._children(schema, schema, _DEPTH)
        else:
            arguments = self._arguments(schema)
        return f"{json.dumps(syntax.namespace + name)} {counter} {self._literal(syntax.neck)} {arguments}"

    def _arguments(self, schema: Schema) -> str:
        """An expression for a tool's arguments, or one of them, as JSON with the keys of its objects in any order."""
        if (known := (text := json.dumps(schema), "", -1)) not in self._values:
            is_whole = _ROOT_REFERENCE.search(text) or not accepted(schema)
            found = self.json(schema, _CALL_SPACING) if is_whole else self._value(schema, schema, _JSON_DEPTH)
            self._values[known] = found
        return self._values[known]

    def _value(self, schema: Schema, root: Schema, depth: int) -> str:
        """An expression for JSON of a subschema of `root`. What has no objects to spell out is left to llguidance."""
        text = json.dumps(schema)
        needed = _SHARED if '"$ref"' in text else _SHARED[-1:]
        shared = {key: root[key] for key in needed if key in root}
        if (known := (text, json.dumps(shared), depth)) not in self._values:
            may_spell = depth and self.has_room and ('"properties"' in text or '"$ref"' in text)
            body = self._spelt_out(schema, root, depth - 1) if may_spell else ""
            self._values[known] = self._rule(body) if body else self.json({**shared, **schema}, _CALL_SPACING)
        return self._values[known]

    def _spelt_out(self, schema: Schema, root: Schema, depth: int) -> str:
        """The body of a rule for `_value`; empty if the schema has rules that only llguidance enforces."""
        keys, kind = schema.keys() - _INERT, schema.get("type")
        if keys == {"$ref"} and (target := referred(schema["$ref"], root)) is not None:
            return self._value(target, root, depth)
        if keys == {"anyOf"} and all(isinstance(each, Mapping) for each in schema["anyOf"]):
            return " | ".join(self._value(each, root, depth) for each in schema["anyOf"])
        if isinstance(kind, list) and keys.isdisjoint(("enum", "const")):
            return " | ".join(self._value({**schema, "type": each}, root, depth) for each in kind)
        if kind == "array" and keys <= {"type", "items", "minItems", "maxItems"} and schema.get("maxItems") != 0:
            if isinstance(schema.get("items"), Mapping):
                item, least = self._value(schema["items"], root, depth), int(schema.get("minItems", 0))
                most = int(schema["maxItems"]) - 1 if "maxItems" in schema else ""
                more = "" if most == 0 else f"({_COMMA} {item}){{{max(least - 1, 0)},{most}}}"
                return f'"[" ({item} {more}){"" if least else "?"} "]"'
        elif kind == "object" and keys <= {"type", "properties", "required", "additionalProperties"}:
            given, required = schema.get("properties", {}), set(schema.get("required", ()))
            if False not in given.values() and required <= given.keys() and len(required) <= _BITS:

                def pair(key: str, each: Schema) -> str:
                    return f"{key} {_COLON} {self._value(each, root, depth)}"

                return f'"{{" {self._members(schema, pair, _COMMA, _quoted, _JSON_KEY)} "}}"'
        return ""

    def _tagged(self, tags: ArgumentTags, schema: Schema) -> str:
        key, value, end = map(self._literal, (tags.key, tags.value, tags.end))
        pad = '"\\n"?' if tags.padded else ""  # any more would be a part of the value

        def values(variant: Schema) -> str:
            choices = choices_of(variant)
            if choices and all(isinstance(each, str) and each for each in choices):
                return f"{value} {pad} ({' | '.join(map(json.dumps, choices))}) {pad} {end}"
            if variant.get("type", "string") == "string" and not choices:
                return f"{value} {self._until(tags.end)}"
            # Some templates render earlier calls with Python's True, False and None.
            python = {"boolean": ' | "True" | "False"', "null": ' | "None"'}.get(str(variant.get("type")), "")
            opening = " | ".join(map(self._literal, tags.json_values)) or value
            return f"({opening}) {pad} ({self._part(variant, schema)}{python}) {pad} {end}"

        def pair(name: str, each: Schema) -> str:
            found = list(variants(each, schema))
            if tags.json_values and any(not variant.keys() - _INERT for variant in found):  # any value, and no string
                found.append({"type": ["number", "boolean", "null", "array", "object"]})
            return f"{self._rule(key)} {name} {self._rule(' | '.join(map(values, found)))}"

        return self._members(schema, pair, "")

    def _children(self, schema: Schema, root: Schema, depth: int) -> str:
        """An expression for the members of an object in `Notation.ELEMENTS`."""
        if depth and "properties" in schema:
            declared = {**schema, "additionalProperties": False}  # a closing tag has to repeat its key
            return self._members(declared, lambda key, each: self._element(key, each, root, depth), "", str)
        prefix = self._literal(TAG_PREFIX)
        begin, end = f'{prefix} "<" {_KEY} ">"', f'{prefix} "</" {_KEY} ">"'
        self._rules[f'{begin} (element+ {end} | {self._until(TAG_PREFIX)} "</" {_KEY} ">")', ""] = "element"
        return "element*"

    def _element(self, key: str, schema: Schema, root: Schema, depth: int) -> str:
        """An expression for the element `key`, with a value of `schema`."""
        closing, found = f"{TAG_PREFIX}</{key}>", []
        end = self._literal(closing)
        for variant in variants(schema, root):
            kind = variant.get("type")
            if choices := choices_of(variant):
                texts = [each if isinstance(each, str) else json.dumps(each) for each in choices]
                found += [f"{json.dumps(text)} {end}" if text else end for text in texts]
            elif kind in ("integer", "number", "boolean", "null"):
                found.append(f"{self._part(variant, root)} {end}")
            elif kind == "array" and depth > 1:
                found.append(f"{self._element(ITEM, variant.get('items', {}), root, depth - 1)}* {end}")
            else:
                if kind != "string":
                    found.append(f"{self._children(variant, root, depth - 1)} {end}")
                if kind in ("string", None):
                    found.append(self._until(closing))
        return self._rule(f"{self._literal(f'{TAG_PREFIX}<{key}>')} ({' | '.join(found)})")

    def _python(self, schema: Schema, root: Schema) -> str:
        found = [self._part(schema, root)]
        for variant in variants(schema, root):
            if choices := choices_of(variant):
                found += [json.dumps(repr(each)) for each in choices]
            elif variant.get("type") == "string":
                found.append(r"/'([^'\\\n]|\\[\\'nt])*'/")
            elif variant.get("type") == "boolean":
                found += ['"True"', '"False"']
        return f"({' | '.join(found)})"

    def _gemma(self, schema: Schema, root: Schema, depth: int) -> str:
        """An expression for a value of `schema` in Gemma's tool-call notation."""
        quote, found = self._literal(GEMMA_QUOTE), []
        for variant in variants(schema, root):
            kind, choices = variant.get("type"), choices_of(variant)
            if choices:
                for each in choices:
                    text = isinstance(each, str)
                    found.append(f"{quote} {json.dumps(each)} {quote}" if text else json.dumps(json.dumps(each)))
            elif kind in ("integer", "number", "boolean", "null"):
                found.append(self._part(variant, root))
            elif kind == "string":
                found.append(f"{quote} {self._until(GEMMA_QUOTE)}")
            elif kind == "array" and depth:
                item = self._gemma(variant.get("items", {}), root, depth - 1)
                found.append(f'"[" ({item} ("," {item})*)? "]"')
            elif kind == "object" and depth and "properties" in variant:
                pairs = self._members(variant, lambda key, it: f'{key} ":" {self._gemma(it, root, depth - 1)}', '","')
                found.append(f'"{{" {pairs} "}}"')
            else:
                found.append(self._any_gemma(kind))
        return self._rule(" | ".join(found))

    def _any_gemma(self, kind: object) -> str:
        string = f"{self._literal(GEMMA_QUOTE)} {self._until(GEMMA_QUOTE)}"
        scalar = self.json({"type": ["number", "boolean", "null"]})
        self._rules[f"{string} | {scalar} | any_array | any_object", ""] = "any"
        self._rules['"[" (any ("," any)*)? "]"', ""] = "any_array"
        self._rules[f'"{{" ({_KEY} ":" any ("," {_KEY} ":" any)*)? "}}"', ""] = "any_object"
        return f"any_{kind}" if kind in ("array", "object") else "any"

    def _members(
        self,
        schema: Schema,
        pair: Callable[[str, Schema], str],
        separator: str,
        written: Callable[[str], str] = _bare,
        any_key: str = _KEY,
    ) -> str:
        """A Lark expression for the members of an object, in any order and each at most once.

        `pair(key, schema)` is the expression for one of them. Its `key` is `written(name)`, or for the keys that the
        schema does not name a part of the regular expression `any_key`.
        """
        properties, required = properties_of(schema), schema.get("required")
        needed = [name for name in properties if isinstance(required, list) and name in required][:_BITS]
        names = [*needed, *(name for name in properties if name not in needed)]
        members = [self._rule(pair(written(name), properties[name])) for name in names]
        if (others := schema.get("additionalProperties", True)) is not False:
            key = self._rule(f"{any_key} & ~({' | '.join(map(written, names))})", name="KEY") if names else any_key
            members.append(self._rule(pair(key, others if isinstance(others, Mapping) else {})))
        if not members:
            return ""
        # The parameter has a bit for each member that was written. `{0}` is the rule, and `{0}_on` what follows one.
        counted = min(len(names), _BITS)
        options = [
            f"{each} {{0}}_on::set_bit({bit}) %if bit_clear({bit})" if bit < counted else f"{each} {{0}}_on::_"
            for bit, each in enumerate(members)
        ]
        may_end = f" %if is_ones([0:{len(needed)}])" if needed else ""
        may_go_on = f" %if not(is_ones([0:{counted}]))" if counted == len(members) else ""
        body = f'{" | ".join(options)}\n{{0}}_on::_: ""{may_end} | {separator} {{0}}::_{may_go_on}'
        rule = self._rule(body, _PARAMETRIC)
        return f"{rule}::0x0" if needed else f"({rule}::0x0)?"

    def _part(self, schema: Schema, root: Schema) -> str:
        """An expression for JSON conforming to a subschema of `root`, with the keys of its objects in any order."""
        part = {**{key: root[key] for key in _SHARED if key in root}, **schema}
        return self._arguments(part if accepted(part) else {})

    def _until(self, mark: str) -> str:
        """An expression for any text up to and including `mark`."""
        parts = self._cut.split(mark)
        for place, part in enumerate(parts):
            if part in self._tokens:
                return f"{ANY_TEXT} {self._literal(''.join(parts[place:]))}"
        return self._rule("/(?s:.*)/", f"[suffix={json.dumps(mark)}]")

    def _literal(self, text: str) -> str:
        """A Lark expression that matches a fixed markup string.

        Markers that are single tokens are matched by token id, and newlines match optional white space.
        """
        return " ".join(
            _BLANK if part == "\n" else f"<[{self._tokens[part]}]>" if part in self._tokens else json.dumps(part)
            for part in self._cut.split(text)
            if part
        )

    def _rule(self, body: str, options: str = "", *, name: str = "rule") -> str:
        """Register a rule with this body, or reuse an identical one, and return its name. That of a terminal is in
        capitals.
        """
        self._size += 0 if (body, options) in self._rules else len(body)
        return self._rules.setdefault((body, options), f"{name}{len(self._rules)}")


def _parameters(function: Function) -> Schema:
    """The JSON schema of a tool's arguments. Unless the tool is `strict`, unenforceable constraints are dropped."""
    schema: Schema = function.get("parameters") or {"type": "object"}
    if "properties" in schema and schema.keys().isdisjoint(_COMBINING):
        # Most tools do not forbid extra arguments, and a small model would invent some.
        schema = {"type": "object", "additionalProperties": False, **schema}
    if function.get("strict"):
        return schema
    schema = enforceable(schema)
    return schema if accepted(schema) else {"type": "object"}


def _without_notes(schema: Schema) -> dict[str, Any]:
    kept = {key: value for key, value in schema.items() if key not in _NOTES}
    if isinstance(given := schema.get("properties"), Mapping):
        kept["properties"] = {
            name: _without_notes(each) if isinstance(each, Mapping) else each for name, each in given.items()
        }
    return kept
