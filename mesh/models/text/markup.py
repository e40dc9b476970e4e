"""The markup that each model family uses for reasoning and tool calls. Data only.

One table serves both the parser (`mesh.daemon.http.tool_calls`) and the grammars (`mesh.models.text.answer_grammar`).
In its strings, a newline stands for optional white space. transformers' `ResponseParser` cannot replace the table: it
imports torch, which the daemon must not, it ends a call at a closing marker inside an argument, and it has no grammars.
"""

from __future__ import annotations

import json
from dataclasses import astuple, dataclass, replace
from enum import Enum, auto
from typing import NamedTuple


class ReasoningMarks(NamedTuple):
    """The markers that open and close a model's reasoning, such as `<think>` and `</think>`."""

    begin: str
    end: str


THINK = ReasoningMarks("<think>", "</think>")
REASONING_MARKS = (
    THINK,
    ReasoningMarks("[THINK]", "[/THINK]"),  # Mistral
    ReasoningMarks("<|channel>thought\n", "<channel|>"),  # Gemma 4
    ReasoningMarks("<seed:think>", "</seed:think>"),
    ReasoningMarks("<mm:think>", "</mm:think>"),  # MiniMax M3
    ReasoningMarks("<|open|>think<|sep|>", "<|close|>think<|sep|>"),  # Kimi K3
    ReasoningMarks("<think:opensource>", "</think:opensource>"),  # Hy3
    ReasoningMarks("<|START_THINKING|>", "<|END_THINKING|>"),  # Command
    ReasoningMarks("<|inner_prefix|>", "<|inner_suffix|>"),  # Apertus
)


class AnswerFrame(NamedTuple):
    """The markers around the text of an answer, and the one that closes the message after any tool calls."""

    begin: str
    end: str
    closing: str = ""


ANSWER_FRAMES = (
    AnswerFrame("<|open|>response<|sep|>", "<|close|>response<|sep|>", "<|close|>message<|sep|>"),  # Kimi K3
    AnswerFrame("<|START_RESPONSE|>", "<|END_RESPONSE|>"),  # Command R7B, Command A
    AnswerFrame("<|START_TEXT|>", "<|END_TEXT|>"),  # Cohere's mixtures of experts
    AnswerFrame("<|python_start|>", "<|python_end|>", "<|python_end|>"),  # Llama 4: before its calls, or around them
)
FRAME_MARKS = tuple(mark for frame in ANSWER_FRAMES for mark in frame if mark)

#: Harmony, the format of gpt-oss: an answer is several messages, each with a header that names its channel.
START, CHANNEL, CONSTRAIN, MESSAGE, END = "<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>"
#: What precedes a tool's name in Harmony and in Kimi's format.
NAMESPACE = "functions."
#: Gemma 4's quotation mark.
GEMMA_QUOTE = '<|"|>'
#: What precedes each tag of a call in MiniMax M3.
TAG_PREFIX = "]<]minimax[>["
#: The element for each item of an array in `Notation.ELEMENTS`.
ITEM = "item"


class Notation(Enum):
    """The format in which a model writes a tool call's arguments."""

    #: A JSON object.
    JSON = auto()
    #: A JSON object with the tool's name and the arguments.
    OBJECT = auto()
    #: As JSON, with bare keys and `GEMMA_QUOTE`.
    GEMMA = auto()
    #: A Python call with keyword arguments, which includes the name.
    PYTHON = auto()
    #: Nested XML elements that are named after the keys, with `TAG_PREFIX` before each tag.
    ELEMENTS = auto()


@dataclass(frozen=True)
class ArgumentTags:
    """The tags of an XML-like tool-call syntax. Each argument is written as `key` NAME `value` VALUE `end`.

    Strings are not quoted, and other values are JSON.
    """

    key: str
    value: str
    end: str
    #: If there are any, one of them replaces the tag `value` for values other than strings.
    json_values: tuple[str, ...] = ()
    #: Whether a value is on lines of its own.
    padded: bool = False
    #: Whether a string may be wrapped in XML's CDATA.
    cdata: bool = False


@dataclass(frozen=True, kw_only=True)
class CallSyntax:
    """A model family's syntax for tool calls: `begin`, the calls joined by `separator`, then `end`.

    A call is `head`, `namespace`, the tool's name, a match of the regex `counter`, `neck`, the arguments, `tail`. If
    the notation includes the name, only `head` and `tail` surround it.
    """

    #: A model uses this syntax if its chat template contains each of these space-separated strings. " or " separates
    #: alternatives.
    signature: str = ""
    begin: str = ""
    head: str = ""
    namespace: str = ""
    counter: str = ""
    #: If set, `counter` is optional and follows this marker. In `Notation.OBJECT` both follow the arguments.
    counter_mark: str = ""
    neck: str = ""
    arguments: Notation | ArgumentTags = Notation.JSON
    #: The key of the tool's name in `Notation.OBJECT`; empty if the name is the key of the arguments.
    name_key: str = "name"
    tail: str = ""
    separator: str = "\n"
    end: str = ""

    @property
    def opener(self) -> str:
        """The marker that distinguishes a tool call from plain text; empty if there is none."""
        return (self.begin or self.head).partition("\n")[0]

    @property
    def names_outside(self) -> bool:
        """Whether the tool's name stands before the arguments, instead of being part of their notation."""
        return self.arguments not in (Notation.OBJECT, Notation.PYTHON)


class OwnMarks(NamedTuple):
    """The markup that a Modelfile's TEMPLATE teaches its model, which this module's tables may lack."""

    reasoning: ReasoningMarks | None = None
    #: Its notation is `Notation.JSON` or `Notation.OBJECT`.
    calls: CallSyntax | None = None

    @property
    def all_reasoning(self) -> tuple[ReasoningMarks, ...]:
        """The marks of reasoning that a parser looks for."""
        return REASONING_MARKS if self.reasoning is None else (self.reasoning, *REASONING_MARKS)

    def has(self, token: str, *, calls: bool) -> bool:
        """Whether a token is part of the marks for reasoning or, with `calls`, of those for tool calls."""
        of_calls = [getattr(self.calls, part) for part in _OWN_PARTS] if calls and self.calls else []
        return any(token in mark for mark in (*(self.reasoning or ()), *of_calls))

    def written(self) -> str:
        """The marks as JSON, for the peer that parses the answer. Empty if there are none."""
        calls = self.calls and {part: getattr(self.calls, part) for part in _OWN_PARTS}
        return json.dumps({"reasoning": self.reasoning, "calls": calls}) if any(self) else ""

    @classmethod
    def read(cls, text: str) -> OwnMarks:
        """Parse the output of `written`, which comes from another peer. Anything else gives no marks."""
        try:
            given = json.loads(text[:_OWN_CHARACTERS])
            reasoning = ReasoningMarks(*map(str, given["reasoning"] or ("", "")))
            parts = {part: str(given["calls"][part]) for part in _OWN_PARTS if given["calls"]}
        except ValueError, LookupError, TypeError, RecursionError:
            return cls()
        calls = CallSyntax(arguments=Notation.JSON if parts.get("neck") else Notation.OBJECT, **parts)
        return cls(reasoning if all(reasoning) else None, calls if calls.opener.strip() else None)


NO_MARKS = OwnMarks()
_OWN_PARTS = ("begin", "head", "neck", "name_key", "tail", "separator", "end")
#: The longest JSON of `OwnMarks` that is read. A parser's work for each token grows with its marks.
_OWN_CHARACTERS = 1024


def _wide(mark: str) -> str:
    """Convert a marker to DeepSeek's spelling: "|" becomes a full-width bar, and "~" becomes U+2581."""
    return mark.replace("|", "\uff5c").replace("~", "\u2581")


def _dsml(section: str, space: str = "") -> CallSyntax:
    """Build the tool-call syntax (DSML) of DeepSeek V3.2 and later.

    Versions differ in the name of the enclosing tag, `section`, and in a `space` inside the tags.
    """
    tag = _wide("|DSML|") + space
    return CallSyntax(
        signature=f"{_wide('|DSML|')} {section}>",
        begin=f"<{tag}{section}>\n",
        head=f'<{tag}invoke name="',
        neck='">',
        arguments=ArgumentTags(
            f'\n<{tag}parameter name="', '" string="true">', f"</{tag}parameter>", ('" string="false">',)
        ),
        tail=f"\n</{tag}invoke>",
        end=f"\n</{tag}{section}>",
    )


_PARAMETERS = ArgumentTags("\n<parameter=", ">", "</parameter>", padded=True)


def _qwen(tag: str, signature: str) -> CallSyntax:
    return CallSyntax(
        signature=signature,
        head=f"<{tag}>\n<function=",
        neck=">",
        arguments=_PARAMETERS,
        tail=f"\n</function>\n</{tag}>",
    )


def _deepseek(signature: str, kind: str, neck: str, fence: str) -> CallSyntax:
    return CallSyntax(
        signature=_wide(f"<|tool~sep|> {signature}"),
        begin=_wide("<|tool~calls~begin|>"),
        head=_wide(f"<|tool~call~begin|>{kind}"),
        neck=_wide(neck),
        tail=_wide(f"{fence}<|tool~call~end|>"),
        end=_wide("<|tool~calls~end|>"),
    )


def _listed(signature: str, begin: str, end: str = "", name_key: str = "name") -> CallSyntax:
    """Build the syntax of a JSON array of calls between two markers."""
    return CallSyntax(
        signature=signature,
        begin=f"{begin}\n[\n",
        arguments=Notation.OBJECT,
        name_key=name_key,
        separator=",\n",
        end=f"\n]\n{end}".rstrip(),
    )


_ID = "[A-Za-z0-9]{1,32}"
_JSON_TYPES = ("number", "boolean", "null", "object", "array")
HERMES = CallSyntax(signature="<tool_call>", head="<tool_call>\n", arguments=Notation.OBJECT, tail="\n</tool_call>")
#: Llama 3: the answer consists only of calls, which are recognised even without a marker.
BARE = CallSyntax(arguments=Notation.OBJECT, separator=";\n")
PYTHON_TAG = CallSyntax(begin="<|python_tag|>", arguments=Notation.OBJECT, separator=";\n")
KIMI = CallSyntax(
    signature="<|tool_call_argument_begin|>",
    begin="<|tool_calls_section_begin|>",
    head="<|tool_call_begin|>",
    namespace=NAMESPACE,
    counter=":[0-9]{1,6}",
    neck="<|tool_call_argument_begin|>",
    tail="<|tool_call_end|>",
    end="<|tool_calls_section_end|>",
)
#: Qwen3-Coder often leaves out its opening mark.
_UNOPENED = CallSyntax(head="<function=", neck=">", arguments=_PARAMETERS, tail="\n</function>", end="\n</tool_call>")
#: The more specific signature comes first.
CALL_SYNTAXES = (
    _dsml("function_calls"),
    _dsml("tool_calls"),
    _dsml("calls", " "),
    _qwen("seed:tool_call", "<seed:tool_call>"),
    CallSyntax(  # MiniMax M2
        signature="<minimax:tool_call>",
        begin="<minimax:tool_call>\n",
        head='<invoke name="',
        neck='">',
        arguments=ArgumentTags('\n<parameter name="', '">', "</parameter>"),
        tail="\n</invoke>",
        end="\n</minimax:tool_call>",
    ),
    CallSyntax(  # MiniMax M3
        signature=TAG_PREFIX,
        begin=f"{TAG_PREFIX}<tool_call>\n",
        head=f'{TAG_PREFIX}<invoke name="',
        neck='">',
        arguments=Notation.ELEMENTS,
        tail=f"{TAG_PREFIX}</invoke>",
        end=f"\n{TAG_PREFIX}</tool_call>",
    ),
    CallSyntax(  # Kimi K3
        signature="<|open|> <|close|> <|sep|>",
        begin="<|open|>tools<|sep|>",
        head='<|open|>call tool="',
        counter="[0-9]{1,4}",
        counter_mark='" index="',
        neck='"<|sep|>',
        arguments=ArgumentTags(
            '<|open|>argument key="',
            '" type="string"<|sep|>',
            "<|close|>argument<|sep|>",
            tuple(f'" type="{kind}"<|sep|>' for kind in _JSON_TYPES),
        ),
        tail="<|close|>call<|sep|>",
        end="<|close|>tools<|sep|>",
    ),
    CallSyntax(  # Hy3
        signature="<tool_sep:opensource>",
        begin="<tool_calls:opensource>\n",
        head="<tool_call:opensource>",
        neck="<tool_sep:opensource>",
        arguments=ArgumentTags(
            "\n<arg_key:opensource>", "</arg_key:opensource>\n<arg_value:opensource>", "</arg_value:opensource>"
        ),
        tail="\n</tool_call:opensource>",
        end="\n</tool_calls:opensource>",
    ),
    CallSyntax(  # MiniCPM5
        signature="<param <function CDATA",
        head='<function name="',
        neck='">',
        arguments=ArgumentTags('\n<param name="', '">', "</param>", cdata=True),
        tail="\n</function>",
    ),
    _qwen("tool_call", "<parameter="),  # Qwen3-Coder, Qwen3.5 and later, Nemotron 3
    CallSyntax(  # GLM
        signature="<arg_key>",
        head="<tool_call>",
        arguments=ArgumentTags("\n<arg_key>", "</arg_key>\n<arg_value>", "</arg_value>"),
        tail="\n</tool_call>",
    ),
    _deepseek("```json", "function<|tool~sep|>", "\n```json\n", "\n```"),  # V3, R1
    _deepseek("", "", "<|tool~sep|>", ""),  # V3.1
    KIMI,
    CallSyntax(signature="[ARGS]", head="[TOOL_CALLS]", counter=_ID, counter_mark="[CALL_ID]", neck="[ARGS]"),
    replace(_listed("[TOOL_CALLS]", "[TOOL_CALLS]"), counter=f'"{_ID}"', counter_mark=', "id": '),
    _listed("<TOOLCALL>", "<TOOLCALL>", "</TOOLCALL>"),  # Nemotron Nano 2
    _listed("<|tool_call|>", "<|tool_call|>"),  # Granite 3
    _listed("<|START_ACTION|>", "<|START_ACTION|>", "<|END_ACTION|>", "tool_name"),  # Command
    _listed("<|tools_prefix|>", "<|tools_prefix|>", "<|tools_suffix|>", ""),  # Apertus
    CallSyntax(  # MiniMax M1
        signature="<tool_calls>", begin="<tool_calls>\n", arguments=Notation.OBJECT, end="\n</tool_calls>"
    ),
    CallSyntax(signature="<|function_call|>", head="<|function_call|>", arguments=Notation.OBJECT),  # GigaChat 3.1
    CallSyntax(signature="<|tool_call>", head="<|tool_call>call:", arguments=Notation.GEMMA, tail="<tool_call|>"),
    CallSyntax(  # LFM2
        signature="<|tool_call_start|> or <|tool_list_start|> or keep_past_thinking",
        begin="<|tool_call_start|>[",
        arguments=Notation.PYTHON,
        separator=",\n",
        end="]<|tool_call_end|>",
    ),
    CallSyntax(  # OLMo 3
        signature="<function_calls>", begin="<function_calls>", arguments=Notation.PYTHON, end="</function_calls>"
    ),
    HERMES,
    PYTHON_TAG,
    _UNOPENED,
    CallSyntax(head="<function=", neck=">", tail="</function>"),  # Llama 3.1
)

_OF_CALLS = " ".join(str(part) for syntax in CALL_SYNTAXES for part in astuple(syntax)) + f" {GEMMA_QUOTE}"
_OF_REASONING = " ".join(mark for marks in (*REASONING_MARKS, FRAME_MARKS) for mark in marks)


def is_harmony(template: str) -> bool:
    """Whether a chat template uses Harmony, the message format of gpt-oss."""
    return CHANNEL in template and MESSAGE in template


def reasoning_marks(template: str) -> ReasoningMarks | None:
    """The reasoning markers that occur in a chat template, if any."""
    return next((marks for marks in REASONING_MARKS if marks.end in template or marks.begin in template), None)


def answer_frame(template: str) -> AnswerFrame | None:
    """The markers around an answer that occur in a chat template, if any."""
    return next((frame for frame in ANSWER_FRAMES if frame.end in template), None)


def call_syntaxes(template: str) -> tuple[CallSyntax, ...]:
    """Detect a model's tool-call syntax from its chat template. Falls back to the common syntaxes."""
    for syntax in CALL_SYNTAXES:
        alternatives = filter(None, syntax.signature.split(" or "))
        if any(all(word in template for word in words.split()) for words in alternatives):
            return (syntax,)
    return HERMES, BARE, PYTHON_TAG


def habits_beside(syntaxes: tuple[CallSyntax, ...]) -> tuple[CallSyntax, ...]:
    """The syntaxes that models also write, whatever their template's `syntaxes` are. The parser reads them all."""
    unopened = [_UNOPENED] if any(each.arguments is _PARAMETERS for each in syntaxes) else []
    common = (*unopened, HERMES, _listed("", "<tool_call>", "</tool_call>"), BARE)
    return tuple(each for each in common if each not in syntaxes)


def is_mark(token: str, *, harmony: bool, calls: bool) -> bool:
    """Whether a tokenizer's added token is a reasoning marker or, if `calls` is true, a tool-call marker."""
    if harmony:
        return token in (START, CHANNEL, CONSTRAIN, MESSAGE, END)
    return token in _OF_REASONING or (calls and token in _OF_CALLS)


def overlap(text: str, mark: str) -> int:
    """Length of the longest suffix of `text` that is a proper prefix of `mark`."""
    return next((size for size in range(min(len(text), len(mark) - 1), 0, -1) if text.endswith(mark[:size])), 0)
