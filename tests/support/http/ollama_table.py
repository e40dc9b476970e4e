"""A table of TEMPLATEs, requests and options, whose prompts `scripts/compare_ollama.py` gets from the real ollama.

The templates are made up. Each has the constructs of one kind in ollama's library.
"""

import hashlib
import json
from itertools import product
from pathlib import Path
from typing import NamedTuple

from mesh.errors import RequestError
from mesh.frontend.bodies import read
from mesh.frontend.prompts import prepare
from mesh.protocol.modelfile import Modelfile
from mesh.wire.v1 import mesh_pb2

#: For each template, the `digest` of ollama's prompt in each of its `cases`.
RECORDED = Path(__file__).with_name("ollama_prompts.json")
REFUSED = "-"
CONTEXT = 8192

_EACH = "{{- range $i, $m := .Messages }}{{ $last := eq (len (slice $.Messages $i)) 1 -}}\n"
CALL = '{"name": "{{ .Function.Name }}", "arguments": {{ .Function.Arguments }}}'


def chat_template(tools="", body="{{ .Content }}", opening=""):
    """A TEMPLATE of the usual kind, which leaves a last message of the assistant open."""
    return (
        f"{tools}{_EACH}<{{{{ .Role }}}}>{body}"
        '{{ if not (and $last (eq .Role "assistant")) }}</>\n{{ if $last }}<assistant>'
        f"{opening}{{{{ end }}}}{{{{ end }}}}{{{{ end }}}}"
    )


def calling(calls, tools="{{ if .Tools }}{{ .Tools }}{{ end }}"):
    return chat_template(tools, "{{ .Content }}{{ if .ToolCalls }}" + calls + "{{ end }}")


def reasoning(begin, end, opening=""):
    thought = "{{ if and $.IsThinkSet .Thinking }}" + begin + "{{ .Thinking }}" + end + "{{ end }}"
    return chat_template("{{ if .Think }}Effort: {{ .ThinkLevel }}\n{{ end }}", thought + "{{ .Content }}", opening)


_TAGGED = "{{ range .ToolCalls }}<tool_call>\n" + CALL + "\n</tool_call>{{ end }}"
TEMPLATES = {
    "bare": "{{ .Prompt }}",
    "instruction": "{{ with .System }}{{ . }}\n\n{{ end }}Task:\n{{ .Prompt }}\n\nReply:\n",
    "turns": "{{ if .System }}S: {{ .System }}\r\n{{ end -}}\n U: {{ .Prompt }}\nA: {{ .Response }}<e>\n",
    "turns-with-switch": "{{ .System }}|{{ .Prompt }}{{ if .IsThinkSet }} ({{ .Think }}){{ end }}|{{ $.Response }}.",
    "infill": "{{- if .Suffix }}<pre>{{ .Prompt }}<suf>{{ .Suffix }}<mid>{{ else }}{{ .Prompt }}{{ end }}",
    "infill-or-chat": "{{ if .Suffix }}<suf>{{ .Suffix }}<pre>{{ .Prompt }}{{ else }}" + chat_template() + "{{ end }}",
    "chat": chat_template(),
    "closed-turns": "{{ range .Messages }}[{{ .Role }}]{{ .Content }}[/]{{ end }}[assistant]",
    "both-styles": (
        '{{ .System }}{{ if .Messages }}{{ range .Messages }}{{ if eq .Role "system" }}{{ continue }}{{ end }}'
        '({{ .Content }}){{ end }}{{ else }}{{ .Prompt }}{{ end }}{{ if ne .Response "" }}<e>{{ end }}{{ .Other }}'
    ),
    "guard": (
        "{{ $judged := index .Messages (len (slice .Messages 1)) }}Read this.\n{{ range .Messages }}"
        "{{ .Role }} says {{ .Content }}\n{{ end }}Is the last message of the {{ $judged.Role }} safe?\n"
    ),
    "guard-with-risks": (
        '{{ $asked := "" }}{{ range .Messages }}{{ if eq .Role "user" }}{{ $asked = .Content }}{{ end }}{{ end }}'
        'Is "{{ $asked }}" {{ if eq .System "Be brief." }}long{{ else }}harmful{{ end }}?'
    ),
    "expressions": (
        '{{ define "line" }}{{ printf "%-10s%q %d%%" .Role .Content (len .Content) | println }}{{ end }}'
        '{{ if and (gt (len .Messages) 2) (eq (index .Messages 2).Role "user" "tool") }}third {{ end }}'
        '{{ (index .Messages 0).Role }}{{ $count := 0 }}{{ range .Messages }}{{ template "line" . }}'
        '{{ $count = len (printf "x%*s" $count "") }}{{ slice .Role 0 3 }}{{ else }}none{{ end }}{{/* }} */}}'
        '{{ print $count 2 "\\x41\\u00e9\\t" true `\\n` }}{{ or .System 1.5 | html }}{{ range 2 }}{{ . }}{{ end }}'
        '{{ with $none := "" }}a{{ else with len currentDate }}{{ . }}{{ end }}{{ block "b" \'a\' }}{{ . }}{{ end }}'
    ),
    "tagged-calls": calling(_TAGGED, "{{ range .Tools }}{{ json . }}\n{{ end }}") + " /no_think",
    "listed-calls": chat_template(
        body='{{ if and $.Tools (eq .Role "user") }}[AVAILABLE_TOOLS]{{ $.Tools }}[/AVAILABLE_TOOLS]{{ end }}'
        "{{ if .Content }}{{ .Content }}{{ else if .ToolCalls }}[TOOL_CALLS][{{ range .ToolCalls }}"
        + CALL
        + "{{ end }}]{{ end }}{{ .ToolName }}"
    ),
    "signatures": calling(
        "{{ range .ToolCalls }}{{ .Function.Name }}({{ range $key, $value := .Function.Arguments }}"
        "{{ $key }}={{ $value }},{{ end }}){{ end }}",
        "{{ range .Tools }}{{ .Type }} {{ with .Function }}{{ .Name }} {{ .Description }} {{ .Parameters.Required }}"
        "{{ range $name, $it := .Parameters.Properties }} {{ $name }}: {{ $it.Type }} {{ $it | toTypeScriptType }} "
        "{{ $it.Enum }} {{ $it.Description }};{{ end }}{{ end }}\n{{ end }}",
    ),
    "printed-tools": calling(_TAGGED, "{{ range .Tools }}{{ .Function }}\n{{ end }}"),
    "reasoning": reasoning("<think>", "</think>", "{{ if and $.IsThinkSet (not $.Think) }}<think></think>{{ end }}"),
    "open-reasoning": reasoning("<think>\n", "\n</think>", "<think>\n"),
    "own-reasoning": reasoning("<ponder>", "</ponder>", "{{ if $.Think }}<ponder>{{ end }}"),
}


def said(role, content="", **more):
    return {"role": role, "content": content, **more}


_PROPERTIES = {
    "town": {"type": "string", "description": "Where <exactly> & so on", "minLength": 1},
    "days": {"type": ["integer", "null"], "enum": [1, 2.5]},
    "at": {"type": "object", "properties": {"y": {"type": "number"}, "x": {}}, "required": ["y"]},
    "tags": {"anyOf": [{"type": "array", "items": {"type": "string", "maxLength": 9}}, {"type": "boolean"}]},
}
_RAIN = {"description": "Forecasts.", "parameters": {"type": "object", "properties": _PROPERTIES, "required": ["town"]}}
TOOLS = [{"type": "function", "function": function} for function in ({"name": "rain", **_RAIN}, {"name": "clock"})]
_CALLS = [
    {"function": {"name": "rain", "arguments": {"town": "Oslo <3", "days": 2.0, "at": {"y": 0.5, "x": [True, None]}}}},
    {"function": {"name": "clock", "arguments": {}}},
]
_RESULTS = [said("tool", "wet", tool_name="rain"), said("tool", "noon", tool_name="clock")]
QUESTION = "Will it pour?"
_ASKED, _EARLIER, _SYSTEM = said("user", QUESTION), said("user", "Hello"), said("system", "Be brief.")
_LONG = [said(role, str(place) * 850) for place, role in enumerate(["user", "assistant"] * 2)]
_STEP = [said("assistant", tool_calls=_CALLS[1:]), said("tool", "9" * 850, tool_name="clock")]
_SMALL = {"num_ctx": 2048, "num_predict": 1}

REQUESTS = {
    "question": {"messages": [_ASKED]},
    "system": {"messages": [_SYSTEM, _ASKED]},
    "history": {"messages": [_EARLIER, said("assistant", ' "Hi"\n'), _ASKED]},
    "repeated-roles": {"messages": [_SYSTEM, said("system", "Be kind."), _EARLIER, said("USER", QUESTION)]},
    "late-system": {"messages": [_EARLIER, said("assistant", "Hi"), _SYSTEM, _ASKED]},
    "assistant-first": {"messages": [said("assistant", "Hi"), _ASKED]},
    "assistant-last": {"messages": [_ASKED, said("assistant", "Maybe")]},
    "empty-answer": {"messages": [_EARLIER, said("assistant"), _ASKED]},
    "thoughts": {"messages": [_EARLIER, said("assistant", "Hi", thinking="A greeting."), _ASKED]},
    "thoughts-in-text": {"messages": [_EARLIER, said("assistant", "<think>A greeting.</think> Hi"), _ASKED]},
    "tools": {"messages": [_ASKED], "tools": TOOLS},
    "results": {"messages": [_ASKED, said("assistant", tool_calls=_CALLS), *_RESULTS], "tools": TOOLS},
    "words-and-calls": {"messages": [_ASKED, said("assistant", "Wait.", tool_calls=_CALLS), *_RESULTS]},
    "prompt": {"prompt": QUESTION},
    "prompt-and-system": {"prompt": QUESTION, "system": "Be brief."},
    "raw": {"prompt": QUESTION, "raw": True},
    "suffix": {"prompt": QUESTION, "suffix": "The end."},
    "own-template": {"prompt": QUESTION, "template": "<{{ .Prompt }}>"},
    "long-chat": {"messages": [_SYSTEM, *_LONG, _ASKED], "options": _SMALL},
    "long-answer": {"messages": [*_LONG[:2], _ASKED], "options": {**_SMALL, "num_predict": 600}},
    "long-task": {"messages": [_ASKED, *_STEP * 3], "options": _SMALL},
}
#: A request's `think`, and whether the Modelfile has a SYSTEM and MESSAGEs.
_OPTIONS = [(None, False), (None, True), (False, False), (True, False), ("high", False)]
_INSTRUCTIONS = ("You are Flint.", (("user", "Ahoy?"), ("assistant", "Arr.")))


class Case(NamedTuple):
    template: str
    request: str
    think: bool | str | None
    has_instructions: bool

    @property
    def route(self):
        return "chat" if "messages" in REQUESTS[self.request] else "generate"

    @property
    def body(self):
        return {"options": {"num_ctx": CONTEXT}, "think": self.think, **REQUESTS[self.request]}

    def modelfile(self, templates=TEMPLATES):
        return Modelfile(*_INSTRUCTIONS * self.has_instructions, template=templates[self.template])


def cases(template):
    return [Case(template, request, *options) for request, options in product(REQUESTS, _OPTIONS)]


def our_prompt(text, case, modelfile):
    """The prompt of a job whose context is the request's `num_ctx`. None if the request is refused."""
    parsed = read(f"ollama-{case.route}", json.dumps(case.body).encode(), modelfile=modelfile)
    if "requests" not in parsed:
        return None
    request = mesh_pb2.GenerateRequest.FromString(parsed["requests"][0])
    try:
        return text.decode(prepare(text, request, request.context)["tokens"])
    except RequestError:
        return None


def digest(prompt):
    return REFUSED if prompt is None else hashlib.sha256(prompt.encode()).hexdigest()[:6]


def difference(case, ours, theirs):
    """The row of docs/reference/ollama.md by which our prompt may differ from ollama's digest; empty if none applies.

    A row applies only if our prompt has what the row promises.
    """
    source, request = TEMPLATES[case.template], case.request
    if ours is None:
        return "template and context" if request == "own-template" else ""
    if QUESTION not in ours:
        return ""
    has_system = case.has_instructions or "Be brief." in str(case.body)
    hides_calls = ".ToolCalls" not in source or case.template == "listed-calls"
    rows = {
        "missing abilities": theirs == REFUSED,
        "long chats": request == "long-task" or (request == "long-answer" and "000" not in ours),
        "parts without a place": (
            (case.template in ("bare", "infill") and has_system and ("Be brief." in ours or "Flint" in ours))
            or (request == "words-and-calls" and hides_calls and all(word in ours for word in ("Wait", "Oslo", "wet")))
            or (request == "empty-answer" and ".Messages" not in source and "Hello" in ours)
        ),
        "tools as JSON": case.template == "printed-tools" and '{"name":"rain","description":"Forecasts."' in ours,
        "think: false": case.template == "open-reasoning" and case.think is False and ours.endswith("</think>\n\n"),
        "old reasoning": request == "thoughts-in-text" and ".Thinking" in source and "A greeting" not in ours,
    }
    return next((row for row, applies in rows.items() if applies), "")
