"""Renders agents' chats into prompts, adapting the messages to what the model's chat template supports.

The APIs allow more than most templates do: several system messages, tools without a description, parallel calls. A
template's abilities are probed by rendering small test chats. Whatever the template would reject or drop is rewritten,
and the rest is left unchanged.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from mesh.errors import RequestError
from mesh.models.text import markup
from mesh.models.text.chat_template import ChatTemplate

Message = Mapping[str, Any]
Tool = Mapping[str, Any]

#: The values of `reasoning_effort`, in ascending order.
EFFORTS = ("none", "minimal", "low", "medium", "high", "xhigh", "max")
#: The template variables that switch reasoning on or off, and that set its effort.
SWITCHES, _EFFORT_NAMES = ("enable_thinking", "thinking"), ("reasoning_effort", "thinking_effort")
#: A sentinel appended to a continued message, so that whatever the template renders after it can be cut off.
_CUT = "7d1f0c_continue_here"
_FINAL = f"{markup.CHANNEL}final{markup.MESSAGE}"

_USER, _SYSTEM = {"role": "user", "content": "probe_user"}, {"role": "system", "content": "probe_system"}
_ASSISTANT, _SECOND = {"role": "assistant", "content": "probe_answer"}, {"content": "probe_second"}
_PARAMETERS = {"type": "object", "properties": {"key": {"type": "string", "description": "A key."}}, "required": []}
_TOOL = {"type": "function", "function": {"name": "probe_tool", "description": "A tool.", "parameters": _PARAMETERS}}


@dataclass(frozen=True)
class ChatOptions:
    """A request's options for rendering the chat template."""

    #: Extra variables for the template.
    variables: Mapping[str, Any] = field(default_factory=dict)
    #: One of `EFFORTS`, or empty for the template's default.
    reasoning_effort: str = ""
    continue_final_message: bool = False
    add_generation_prompt: bool = True


class ChatPrompt:
    """Renders chats with one template, either with or without tools. Raises RequestError if there is no template."""

    def __init__(self, template: ChatTemplate, *, with_tools: bool) -> None:
        source = template.source(with_tools=with_tools)
        self._template = template
        self._source = source
        self._tools = [_TOOL] if with_tools else []
        # Some templates put their marks together from parts, so that only a rendered chat shows them.
        shown = source + self._probe([_USER, _ASSISTANT, _USER])
        self.harmony = markup.is_harmony(shown)
        self.reasoning = markup.reasoning_marks(shown)
        self.frame = markup.answer_frame(shown)
        self._syntaxes = markup.call_syntaxes(shown)
        self.own_marks = markup.NO_MARKS
        self._efforts: dict[str, str] = {}

    @cached_property
    def syntaxes(self) -> tuple[markup.CallSyntax, ...]:
        """The syntaxes in which the model may write tool calls.

        These are the chat template's own and, if the template ignores tools, the one that this class describes in the
        prompt.
        """
        shown = () if "probe_tool" in self._plain else (self._taught,)
        return tuple(dict.fromkeys((*self._syntaxes, *shown)))

    def render(self, messages: Sequence[Message], tools: Sequence[Tool], options: ChatOptions) -> str:
        """Render a chat into the prompt that the model continues. Raises RequestError."""
        variables = self._variables(options)
        if options.continue_final_message:
            messages = [*messages[:-1], {**messages[-1], "content": (messages[-1]["content"] or "") + _CUT}]
        text = self._rendered(messages, tools, variables)
        if options.continue_final_message:
            text, cut, _ = text.rpartition(_CUT)
            if not cut:
                raise RequestError("continue_final_message: the chat template drops that message", field="prompt")
        elif options.add_generation_prompt and variables.get(SWITCHES[0]) is False:
            # Not every template has a switch.
            if (marks := open_reasoning(text, own=self.own_marks)) is not None:
                text += f"{marks.end}\n\n"
            elif self.harmony and not tools and not text.endswith(_FINAL):
                text += _FINAL
            elif self.reasoning and not self.answers(text) and not self._has_switch:
                text += "".join(self.reasoning)
        return text

    def _rendered(self, messages: Sequence[Message], tools: Sequence[Tool], variables: Mapping[str, Any]) -> str:
        """Render a chat with as few changes as the template allows. Raises the error of the first attempt."""
        if not self._plain:  # the template's error for the original chat is more helpful
            return self._template.render(messages, tools, variables)
        messages = self._with_calls(messages, tools)
        try:
            return self._template.render(self._with_roles(messages), tools, variables)
        except RequestError:
            for each in (messages, _alternating(messages)):
                with suppress(RequestError):
                    return self._template.render(self._with_roles(each), list(map(_described, tools)), variables)
            raise

    def answers(self, prompt: str) -> bool:
        """Whether a rendered prompt ends where the answer begins, past the place for reasoning."""
        marks = (markup.MESSAGE, *(self.reasoning or ())[1:], *(self.frame or ())[:1])
        return prompt.rstrip().endswith(marks)

    @cached_property
    def _has_switch(self) -> bool:
        """Whether the template reads one of the variables that switch reasoning off."""
        return self._probe([_USER], dict.fromkeys(SWITCHES, True)) != self._probe(
            [_USER], dict.fromkeys(SWITCHES, False)
        )

    def _variables(self, options: ChatOptions) -> dict[str, Any]:
        given, effort = options.variables, options.reasoning_effort
        switch = next((given[name] for name in SWITCHES if isinstance(given.get(name), bool)), None)
        if switch is None and effort:
            switch = effort != "none"
        found: dict[str, Any] = {} if switch is None else dict.fromkeys(SWITCHES, switch)
        if switch is not None and "thinking_mode" in self._source and "adaptive" in self._source:  # MiniMax M3
            found["thinking_mode"] = "enabled" if switch else "disabled"
        if level := self._effort("none" if switch is False else effort):
            found |= dict.fromkeys(_EFFORT_NAMES, level)
        ends = options.add_generation_prompt and not options.continue_final_message
        return {**found, **given, "add_generation_prompt": ends}

    def _effort(self, wanted: str) -> str:
        """The reasoning effort closest to `wanted` that the template accepts; empty if there is none."""
        if wanted in EFFORTS and wanted not in self._efforts:
            levels = EFFORTS[2:5] if self.harmony else EFFORTS[:1] if wanted == "none" else EFFORTS[1:]
            nearest = sorted(
                levels, key=lambda each: abs(EFFORTS.index(each) - EFFORTS.index(wanted) - 0.1)
            )  # ties go up
            taken = (each for each in nearest if self._shows("probe_user", [_USER], dict.fromkeys(_EFFORT_NAMES, each)))
            self._efforts[wanted] = next(taken, "")
        return self._efforts.get(wanted, "")

    def _with_calls(self, messages: Sequence[Message], tools: Sequence[Tool]) -> list[Message]:
        """Rewrite a chat's tools, tool calls and results into a form that the template renders."""
        found = identified(_in_order_of_calls(messages), counted=markup.KIMI in self._syntaxes)
        if "reasoning_content" not in self._source and "thinking" in self._source:
            found = list(map(_with_thinking, found))
        if any(message.get("tool_calls") or message["role"] == "tool" for message in found):
            form = self._arguments
            if form is None:
                found = list(map(self._as_text, found))
            else:
                found = self._without_orphans(found)
                found = found if self._shows_words else [part for each in found for part in words_first(each)]
                found = [_with_arguments_as_json(message) if form is str else message for message in found]
                found = found if self._shows("probe_value2", probe_calls(2, form)) else _one_by_one(found)
        return self._with_listing(found, tools) if tools and "probe_tool" not in self._plain else found

    def _with_listing(self, messages: Sequence[Message], tools: Sequence[Tool]) -> list[Message]:
        """Describe the tools in the system message, for a template that ignores them."""
        listing = self._listing(tools)
        if messages[0]["role"] == "system":
            return [{**messages[0], "content": f"{messages[0]['content']}\n\n{listing}"}, *messages[1:]]
        return [{"role": "system", "content": listing}, *messages]

    def _without_orphans(self, messages: Sequence[Message]) -> list[Message]:
        """Turn tool results that follow no call, as after a history was shortened, into words of the user."""
        found: list[Message] = []
        for message in messages:
            follows = found and (found[-1].get("tool_calls") or found[-1]["role"] == "tool")
            found.append(self._as_text(message) if message["role"] == "tool" and not follows else message)
        return found

    @cached_property
    def _shows_words(self) -> bool:
        """Whether the template renders the text of a message that also has tool calls."""
        user, caller, result = probe_calls(1, self._arguments or dict)
        return self._shows("probe_answer", [user, {**caller, **_ASSISTANT}, result])

    def _with_roles(self, messages: Sequence[Message]) -> list[Message]:
        """Rewrite a chat's system messages and repeated roles into a form that the template renders."""
        first, second, later, repeats = self._roles
        first = first and (messages[-1]["role"] == "user" or self._keeps_system)
        found: list[Message] = []
        leading = True
        for given in messages:
            message, before = given, found[-1] if found else {}
            leading = leading and message["role"] == "system"
            if message["role"] == "system" and not (first if leading else later):
                message = {**message, "role": "user"}
            role = message["role"]
            joins = not second if role == "system" else not repeats and role != "tool"
            joins = joins and (not message.get("tool_calls") or self._shows_words)
            if joins and before.get("role") == role and not before.get("tool_calls"):
                texts = [each for each in (before["content"], message["content"]) if each]
                found[-1] = {**before, **message, "content": "\n\n".join(texts)}
            else:
                found.append(message)
        return found

    @cached_property
    def _plain(self) -> str:
        """Render a probe chat of one user message; empty if the chat template rejects even that."""
        return self._probe([_USER])

    @cached_property
    def _roles(self) -> tuple[bool, bool, bool, bool]:
        """Whether the template renders a system message, a second one, a mid-chat one, and two user messages in
        a row.
        """
        other, both = {**_SYSTEM, **_SECOND}, ("probe_system", "probe_second")
        return (
            self._shows("probe_system", [_SYSTEM, _USER]),
            all(self._shows(text, [_SYSTEM, other, _USER]) for text in both),
            all(self._shows(text, [_SYSTEM, _USER, _ASSISTANT, other, _USER]) for text in both),
            self._shows("probe_second", [_USER, {**_USER, **_SECOND}]),
        )

    @cached_property
    def _keeps_system(self) -> bool:
        """Whether the system message is rendered if the chat does not end with the user, as after a tool's result."""
        text = self._probe([_SYSTEM, _USER, _ASSISTANT])
        return not text or "probe_system" in text

    @cached_property
    def _arguments(self) -> type | None:
        """The type in which the template expects tool-call arguments, `dict` or `str`; None if it renders no calls."""
        for form in (dict, str):
            text = self._probe(probe_calls(1, form))
            if "probe_value1" in text and "probe_result1" in text and "{'key'" not in text:
                return form
        return None

    @cached_property
    def _taught(self) -> markup.CallSyntax:
        """The syntax in which this class writes tool calls into the prompt if the template cannot render them."""
        syntax = self._syntaxes[0]
        return syntax if syntax.arguments is markup.Notation.JSON and not syntax.namespace else markup.HERMES

    def _written(self, functions: Sequence[Mapping[str, Any]]) -> str:
        syntax, calls = self._taught, []
        for function in functions:
            name, arguments = function["name"], function.get("arguments", {})
            if syntax.names_outside:
                calls.append(f"{name}{syntax.neck}{json.dumps(arguments, ensure_ascii=False)}")
            else:
                calls.append(json.dumps({"name": name, "arguments": arguments}, ensure_ascii=False))
        return syntax.begin + syntax.separator.join(syntax.head + call + syntax.tail for call in calls) + syntax.end

    def _as_text(self, message: Message) -> Message:
        if message["role"] == "tool":
            return {"role": "user", "content": f"<tool_response>\n{message['content']}\n</tool_response>"}
        if not message.get("tool_calls"):
            return message
        calls = self._written([call["function"] for call in message["tool_calls"]])
        return {"role": message["role"], "content": f"{message['content'] or ''}\n{calls}".lstrip()}

    def _listing(self, tools: Sequence[Tool]) -> str:
        listed = "\n".join(json.dumps(tool["function"], ensure_ascii=False) for tool in tools)
        example = self._written([{"name": "NAME", "arguments": {"KEY": "VALUE"}}])
        return f"You can call these tools:\n{listed}\n\nTo call one, write:\n{example}"

    def _shows(self, text: str, messages: Sequence[Message], variables: Mapping[str, Any] | None = None) -> bool:
        return text in self._probe(messages, variables)

    def _probe(self, messages: Sequence[Message], variables: Mapping[str, Any] | None = None) -> str:
        try:
            return self._template.render(messages, self._tools, variables)
        except RequestError:
            return ""


def open_reasoning(
    prompt: str, continued: str = "", own: markup.OwnMarks = markup.NO_MARKS
) -> markup.ReasoningMarks | None:
    """If a prompt ends inside an unclosed reasoning block, such as `<think>`, return that block's markers; else None.

    `continued` is the prefix of the answer.
    """
    for marks in own.all_reasoning:
        begin = marks.begin.rstrip()
        if prompt.rstrip().endswith(begin) or (continued.lstrip().startswith(begin) and marks.end not in continued):
            return marks
    return None


def probe_calls(count: int, form: type) -> list[Message]:
    """Build a probe chat with `count` parallel tool calls and their results."""
    calls, results = [], []
    for number in range(1, count + 1):
        arguments, call_id = {"key": f"probe_value{number}"}, f"probe000{number}"
        function = {"name": "probe_tool", "arguments": json.dumps(arguments) if form is str else arguments}
        calls.append({"id": call_id, "type": "function", "function": function})
        result = {"name": "probe_tool", "tool_call_id": call_id, "content": f"probe_result{number}"}
        results.append({"role": "tool", **result})
    return [_USER, {"role": "assistant", "content": "", "tool_calls": calls}, *results]


def _in_order_of_calls(messages: Sequence[Message]) -> list[Message]:
    """Sort each run of tool results as their calls are. The APIs pair them by id, and most templates by position."""
    found: list[Message] = []
    for are_results, group in itertools.groupby(messages, lambda message: message["role"] == "tool"):
        run = list(group)
        calls = found[-1].get("tool_calls") or () if are_results and found else ()
        places = {call.get("id"): place for place, call in enumerate(calls)}
        if len(places) == len(calls) and all(each.get("tool_call_id") in places for each in run):
            run.sort(key=lambda each: places[each.get("tool_call_id")])
        found += run
    return found


def identified(messages: Sequence[Message], *, counted: bool) -> list[Message]:
    """Add the tool's name to each tool result. With `counted`, also rewrite call ids to Kimi's `functions.NAME:N`."""
    known: dict[object, Mapping[str, Any]] = {}
    found: list[Message] = []
    count = 0
    for message in messages:
        calls = []
        for call in message.get("tool_calls") or ():
            own = f"{markup.NAMESPACE}{call['function']['name']}:{count}" if counted else call.get("id")
            calls.append({"type": "function", **call, **({"id": own} if own else {})})
            known[call.get("id")] = calls[-1]
            count += 1
        if calls:
            found.append({**message, "tool_calls": calls})
        elif message["role"] == "tool" and (answered := known.get(message.get("tool_call_id"))):
            found.append({"name": answered["function"]["name"], **message, "tool_call_id": answered.get("id")})
        else:
            found.append(message)
    return found


def _with_thinking(message: Message) -> Message:
    """Copy `reasoning_content` to `thinking`, which the gpt-oss template reads.

    Skips a message with both content and tool calls, for which that template rejects reasoning.
    """
    if not message.get("reasoning_content") or (message.get("tool_calls") and message["content"]):
        return message
    return {**message, "thinking": message["reasoning_content"]}


def _with_arguments_as_json(message: Message) -> Message:
    def converted(function: Mapping[str, Any]) -> dict[str, Any]:
        return {**function, "arguments": json.dumps(function.get("arguments", {}), ensure_ascii=False)}

    calls = [{**call, "function": converted(call["function"])} for call in message.get("tool_calls") or ()]
    return {**message, "tool_calls": calls} if calls else message


def words_first(message: Message) -> list[Message]:
    """Split a message that has both text and tool calls in two."""
    if not (message.get("tool_calls") and message["content"]):
        return [message]
    return [{"role": message["role"], "content": message["content"]}, {**message, "content": ""}]


def _alternating(messages: Sequence[Message]) -> list[Message]:
    """Make the user's and the assistant's words alternate, apart from calls and results, as Mistral demands."""
    found: list[Message] = []
    spoke = ""  # who had the last words
    for message in messages:
        role, calls = message["role"], message.get("tool_calls")
        if role == "assistant":
            if not calls and not message["content"]:
                continue
            found += [] if spoke else [{"role": "user", "content": ""}]
            spoke = (spoke or "user") if calls else role
        elif role == "user":
            if spoke == role and (found[-1]["role"] == "tool" or found[-1].get("tool_calls")):
                found.append({"role": "assistant", "content": "OK."})
            spoke = role
        found.append(message)
    return found if spoke else [*found, {"role": "user", "content": ""}]


def _one_by_one(messages: Sequence[Message]) -> list[Message]:
    """Split parallel tool calls into separate assistant turns, each followed by its result."""
    found: list[Message] = []
    waiting: list[Mapping[str, Any]] = []
    caller: Message = {}
    for message in messages:
        if len(message.get("tool_calls") or ()) > 1:
            waiting, caller = list(message["tool_calls"]), message
            continue
        if waiting:
            ids = [call.get("id") for call in waiting]
            call = waiting.pop(ids.index(message.get("tool_call_id")) if message.get("tool_call_id") in ids else 0)
            found.append({**caller, "tool_calls": [call]})
            caller = {"role": "assistant", "content": None}
            if message["role"] != "tool":
                waiting = []
        found.append(message)
    return found + [{**caller, "tool_calls": [call]} for call in waiting]


def _described(tool: Tool) -> Tool:
    """Fill in a tool's `description` and `parameters`, which the APIs make optional but some templates require."""
    function = {key: value for key, value in tool["function"].items() if value is not None}
    parameters = {"type": "object", "properties": {}, **function.get("parameters", {})}
    return {**tool, "function": {"description": "", **function, "parameters": parameters}}
