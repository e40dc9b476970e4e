"""Reads fine-tuning examples in the common formats of TRL, OpenAI, ShareGPT and Alpaca."""

from __future__ import annotations

import csv
import io
import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import product
from pathlib import Path
from typing import Any, Final, NamedTuple

from mesh.common.user_text import EncodingError, decode, decompressed, extension
from mesh.errors import RequestError

_JSON: Final = (".json", ".jsonl", ".ndjson", ".jsonlines")
_TABLES: Final = (".csv", ".tsv")
#: The magic bytes of Parquet, Arrow, zip (including Office), zstd, xz and PDF files.
_BINARY: Final = (b"PAR1", b"ARROW1", b"\xff\xff\xff\xff", b"PK\x03\x04", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"%PDF-")
_TURNS: Final = ("messages", "conversations", "conversation")
_QUESTIONS: Final = ("instruction", "question", "prompt", "input")
_ANSWERS: Final = ("output", "response", "answer", "completion")
#: The fields of a question and its answer, other than TRL's "prompt" and "completion". The usual pairs come first.
_PAIRS: Final = (
    *(("instruction", "output"), ("instruction", "response"), ("question", "answer")),
    *(("prompt", "response"), ("input", "output")),
    *product(_QUESTIONS, _ANSWERS),
)
_COLUMN: Final = re.compile(
    r'(^|[,;\t]) *"?(text|messages|conversations?|prompt|instruction|question|input)"? *($|[,;\t])', re.IGNORECASE
)
_MOST_TITLE_LINES: Final = 10
_ROLES: Final = {
    **{role: role for role in ("system", "developer", "user", "assistant", "tool")},
    **{"human": "user", "gpt": "assistant", "model": "assistant", "bot": "assistant", "observation": "tool"},
}


class Conversation(list[dict[str, Any]]):
    """A list of chat messages, in the form that chat templates take. Those with "weight" 0 do not count for the
    loss.
    """

    def __init__(self, messages: Iterable[dict[str, Any]], variables: Mapping[str, Any], place: str) -> None:
        super().__init__(messages)
        #: Variables for the chat template, such as `tools`.
        self.variables = variables
        #: The source file and line, for errors.
        self.place = place


class PromptCompletion(NamedTuple):
    """An example of a prompt and its completion. Only the completion counts for the loss."""

    prompt: str
    completion: str


Example = str | Conversation | PromptCompletion


def read(data: str) -> list[Example]:
    """Read the examples in a file: its JSON or CSV rows, or else its whole text as one. Raises RequestError."""
    try:
        content = decompressed(Path(data).expanduser().read_bytes())
        if content.startswith(_BINARY):
            raise RequestError(f"{data} is no text, JSON or CSV: export it as .jsonl, or name a program that reads it")
        text = decode(content).replace("\r\n", "\n").replace("\r", "\n")
    except EncodingError as error:
        raise RequestError(f"{data} {error}") from None
    except (OSError, ValueError, RuntimeError) as error:
        raise RequestError(f"no text at {data}: {getattr(error, 'strerror', None) or error}") from None
    if extension(data) in _TABLES:
        return _examples(_table_rows(text, data))
    if extension(data) in _JSON:
        return _examples(_json_rows(text, data))
    if text.lstrip().startswith(("{", "[")):
        try:
            rows = list(_json_rows(text, data))
            are_rows = any(_example(row, place) for place, row in rows[:1] if isinstance(row, Mapping))
        except RequestError:  # a text that only begins like JSON
            are_rows = False
        if are_rows:
            return _examples(rows)
    return _examples([(data, text)])


def _examples(rows: Iterable[tuple[str, Any]]) -> list[Example]:
    return [found for place, row in rows if (found := example(row, place))]


def _unused(row: Any, found: Example) -> set[str]:
    """The fields of a row that look like training data, and whose text is not in its example."""
    if not isinstance(row, Mapping):
        return set()
    if isinstance(found, Conversation):
        texts = [str(message["content"]) for message in found]
    else:
        texts = [found] if isinstance(found, str) else list(found)
    # A question without an answer has nothing to learn.
    fields = (*_QUESTIONS, *_ANSWERS, "system", "context") if found else _ANSWERS
    row = {str(key).lower(): value for key, value in row.items()}
    given = {key: row[key] for key in fields if _is_scalar(row.get(key))}
    lists = ("choices", "options", "history", *_TURNS) if found else ()
    given |= {key: last for key in lists if _is_list(row.get(key)) and (last := _last_text(row[key]))}
    return {key for key, value in given.items() if not any(str(value).strip() in text for text in texts)}


def _last_text(value: Any) -> str:
    """The last text in a list of choices, pairs or messages; empty if it has none."""
    while _is_list(value) and value:
        value = value[-1]
    if isinstance(value, Mapping):
        value = value.get("content", value.get("value", value.get("text")))
    return str(value) if _is_scalar(value) else ""


def _json_rows(text: str, name: str) -> Iterator[tuple[str, Any]]:
    """Yield (location, row) from JSON Lines, concatenated JSON values, or a JSON array."""
    decoder, at, line = json.JSONDecoder(), 0, 1
    values = []
    while True:
        start = at
        while at < len(text) and text[at] in " \t\n\ufeff":  # concatenated files each have a BOM
            at += 1
        if at == len(text):
            break
        line += text.count("\n", start, at)
        try:
            value, end = decoder.raw_decode(text, at)
        except (ValueError, RecursionError) as error:
            raise RequestError(f"{name}:{line} is no JSON: {error}") from None
        values.append((f"{name}:{line}", value))
        line, at = line + text.count("\n", at, end), end
    whole = values[0][1] if len(values) == 1 else None
    if isinstance(whole, Mapping) and not {"text", *_TURNS} & whole.keys():
        keys = [key for key in ("data", "train", "rows") if _is_list(whole.get(key))]
        if len(keys) > 1:
            raise RequestError(f'{name} has rows under "{keys[0]}" and under "{keys[1]}": join them')
        whole = whole[keys[0]] if keys else None
    if isinstance(whole, list) and not (whole and _is_message(whole[0])):
        values = [(f"{name}, row {number}", row) for number, row in enumerate(whole, 1)]
    yield from values


def _table_rows(text: str, name: str) -> Iterator[tuple[str, Any]]:
    # A title, or Excel's "sep=;", may stand above the header.
    lines = text.split("\n", _MOST_TITLE_LINES)[:_MOST_TITLE_LINES]
    above = next((at for at, line in enumerate(lines) if _COLUMN.search(line)), 0)
    header, usual = lines[above], "\t" if extension(name) == ".tsv" else ","
    separator = max((usual, "\t", ";", ","), key=header.count)
    titles = [line.split(separator) for line in lines[:above]]
    if any(all(map(str.strip, cells)) and len(cells) > header.count(separator) > 0 for cells in titles):
        raise RequestError(f"{name}:{above + 1} looks like the header, and there are rows above it: move it to the top")
    csv.field_size_limit(max(csv.field_size_limit(), len(text)))
    file = io.StringIO("\n" * above + text.split("\n", above)[-1])
    # Most programs write tabs between cells and quote nothing, so a cell may begin with a quotation.
    is_bare = separator == "\t" and not _is_quoted(file.getvalue())
    reader = csv.reader(
        file,
        delimiter=separator,
        quoting=csv.QUOTE_NONE if is_bare else csv.QUOTE_MINIMAL,
        skipinitialspace=f"{separator} " in header,
        strict=True,
    )
    try:
        columns = [column.strip().lower() for column in next(filter(None, reader), ())]
        for column in ("text", *_TURNS, *_QUESTIONS, *_ANSWERS):
            if columns.count(column) > 1:
                raise RequestError(f'{name} has two columns "{column}": join them')
        for cells in reader:
            place = f"{name}:{reader.line_num}"
            if any(cell.strip() for cell in cells[len(columns) :]):
                raise RequestError(f"{place} has more cells than the header: quote a text with {separator!r} in it")
            if any(map(str.strip, cells)):
                yield place, dict(zip(columns, cells, strict=False))
    except csv.Error as error:
        raise RequestError(f"{name}:{reader.line_num} is no CSV: {error}") from None


def _is_quoted(table: str) -> bool:
    """Whether the quotes in a table with tabs follow the rules of CSV."""
    try:
        list(csv.reader(io.StringIO(table), delimiter="\t", strict=True))
    except csv.Error:
        return False
    return True


def example(row: Any, place: str) -> Example:
    """Convert a file's row, or an item from the user's program, to an example. Raises RequestError.

    Returns an empty one if the row has no text.
    """
    if isinstance(row, Conversation | PromptCompletion):
        return row
    found = _example({"text": row} if isinstance(row, str) else {"messages": row} if _is_list(row) else row, place)
    try:
        json.dumps(found, ensure_ascii=False, default=str).encode()
    except UnicodeEncodeError as error:
        half = error.object[error.start]
        raise RequestError(f"{place} has half a character, the surrogate {half!a}: mend or remove it") from None
    if unused := _unused(row, found):
        fields = ", ".join(f'"{key}"' for key in sorted(unused))
        raise RequestError(f'{place} would be learnt without {fields}: remove that, or write the row as "messages"')
    return found


def _example(row: Any, place: str) -> Example:
    if not isinstance(row, Mapping):
        raise RequestError(f"{place}: {type(row).__name__} is neither a text nor a conversation")
    row = {str(key).lower(): value for key, value in row.items()}
    # pandas writes NaN for an empty cell.
    row |= {key: None for key, value in row.items() if isinstance(value, float) and math.isnan(value)}
    row |= {key: json.dumps(row[key]) for key in (*_QUESTIONS, *_ANSWERS) if isinstance(row.get(key), int | float)}
    if isinstance(text := row.get("text"), str) and text.strip():
        return text
    if turns := text if _is_list(text) else next((row[key] for key in _TURNS if row.get(key)), None):
        return _conversation(_parsed(turns, place), row, place)
    prompt, completion = row.get("prompt"), row.get("completion")
    if isinstance(prompt, str) and isinstance(completion, str):
        return PromptCompletion(prompt, completion) if completion else ""
    if _is_list(prompt) and (_is_list(completion) or isinstance(completion, str)):
        answers = [{"role": "assistant", "content": completion}] if isinstance(completion, str) else completion
        given = [{**_message(turn, place), "weight": 0} for turn in prompt]
        return _conversation([*given, *answers], row, place) if completion else ""
    for question, answer in _PAIRS:
        if isinstance(row.get(question), str) and isinstance(row.get(answer), str):
            parts = [row[key] for key in dict.fromkeys((question, "input", "context")) if row.get(key)]
            earlier = [text for pair in row.get("history") or () for text in pair]
            texts = [*earlier, "\n\n".join(map(str, parts)), row[answer]]
            turns = [{"role": ("user", "assistant")[at % 2], "content": text} for at, text in enumerate(texts)]
            return _conversation(turns, row, place) if row[answer] else ""
    if any(key in row and not str(row[key] or "").strip() for key in ("text", *_TURNS)):
        return ""
    for pair in _PAIRS:
        if row.keys() >= set(pair):
            if row[pair[1]] is None:
                return ""
            key = next(key for key in pair if not isinstance(row[key], str))
            raise RequestError(f'{place}: "{key}" has to be a text, unlike {row[key]!r:.80}')
    raise RequestError(
        f'{place} has neither "text" nor "messages", "conversations", "prompt" and "completion", or "instruction" and '
        f'"output" (it has {", ".join(row)!s:.100}): rename a field, or name a program that reads the file'
    )


def _conversation(turns: Any, row: Mapping[str, Any], place: str) -> Conversation:
    if not _is_list(turns):
        raise RequestError(f"{place}: the messages are {type(turns).__name__}, not a list")
    messages = [_message(turn, place) for turn in turns]
    if row.get("system") and messages and messages[0]["role"] != "system":
        messages.insert(0, {"role": "system", "content": str(row["system"])})
    variables = _parsed(row.get("chat_template_kwargs"), place) or {}
    if not isinstance(variables, Mapping):
        raise RequestError(f"{place}: chat_template_kwargs is no object")
    tools = _parsed(row.get("tools"), place)  # some templates mention tools even for an empty list
    return Conversation(messages, {**({"tools": tools} if tools else {}), **variables}, place)


def _message(turn: Any, place: str) -> dict[str, Any]:
    if not _is_message(turn):
        raise RequestError(f'{place}: a message has "role" and "content", or "from" and "value", unlike {turn!r:.80}')
    # Tables such as Arrow's give each message all the fields that any has, and templates ask whether one is there.
    message = {key: value for key, value in turn.items() if value is not None and key not in ("from", "value")}
    role, content = str(turn.get("role") or turn.get("from")), turn.get("content", turn.get("value"))
    if role == "function_call":  # LLaMA-Factory's
        calls = _parsed(content, place)
        role, content, message["tool_calls"] = "assistant", "", calls if _is_list(calls) else [calls]
    if _is_list(content):
        content = "\n".join(_text_of(part, place) for part in content)
    message |= {"role": _ROLES.get(role.lower(), role), "content": "" if content is None else content}
    if calls := _parsed(message.pop("tool_calls", None), place):
        message["tool_calls"] = [_call(call, place) for call in calls]
    return message


def _text_of(part: Any, place: str) -> str:
    text = part.get("text") if isinstance(part, Mapping) else part
    if not isinstance(text, str):
        raise RequestError(f"{place}: only text is learnt from, not {part!r:.80}")
    return text


def _call(call: Any, place: str) -> dict[str, Any]:
    """Normalise a tool call, parsing OpenAI's JSON string of arguments, which a template would quote again."""
    function = call.get("function", call) if isinstance(call, Mapping) else None
    if not isinstance(function, Mapping):
        raise RequestError(f"{place}: a tool call is an object, unlike {call!r:.80}")
    function = {**function, "arguments": _parsed(function.get("arguments"), place) or {}}
    return {"type": "function", **(call if "function" in call else {}), "function": function}


def _parsed(value: Any, place: str) -> Any:
    """Parse a value as JSON if it is a string, otherwise return it unchanged. Raises RequestError."""
    try:
        return json.loads(value.strip() or "null") if isinstance(value, str) else value
    except ValueError:
        raise RequestError(f"{place}: {value!r:.80} is no JSON") from None


def _is_scalar(value: Any) -> bool:
    return type(value) in (str, int) or (type(value) is float and not math.isnan(value))


def _is_list(value: Any) -> bool:
    return isinstance(value, list | tuple)


def _is_message(value: Any) -> bool:
    return isinstance(value, Mapping) and bool(value.get("role") or value.get("from"))
