"""Turns an example into the tokens that TRL's SFTTrainer would see, and says which of them count for the loss."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from mesh.errors import RequestError
from mesh.training.learning.examples import Conversation, Example, PromptCompletion

#: The label of a token that does not count, as PyTorch's cross entropy has it.
IGNORED: Final = -100
#: Replaces an answer, to find where a template renders it. These private-use characters occur in no text.
_PLACEHOLDER: Final = "\ue000\ue001"
_REASONING: Final = ("reasoning_content", "reasoning", "thinking")
#: A template with this tag marks the assistant's tokens itself.
_MARKS_ANSWERS: Final = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")


def labelled(example: Example, tokenizer: Any, *, answers_only: bool = True) -> tuple[list[int], list[int]]:
    """The token ids of an example, and a label for each: its id, or `IGNORED`. Raises RequestError."""
    if isinstance(example, Conversation):
        ids, counted = _of_conversation(example, tokenizer, answers_only)
    elif isinstance(example, PromptCompletion):
        ids = _of_text(example.prompt + example.completion, tokenizer)
        given = _shared(_encoded(example.prompt, tokenizer), ids) if answers_only else 0
        counted = [at >= given for at in range(len(ids))]
    else:
        ids = _of_text(example, tokenizer)
        return ids, ids
    return ids, [token if counts else IGNORED for token, counts in zip(ids, counted, strict=True)]


def _encoded(text: str, tokenizer: Any) -> list[int]:
    """Tokenise a text with the special tokens that a served prompt gets, but without a duplicate BOS."""
    ids = list(tokenizer(text)["input_ids"])
    return ids[1:] if ids[:2] == [getattr(tokenizer, "bos_token_id", None)] * 2 else ids


def _of_text(text: str, tokenizer: Any) -> list[int]:
    """Tokenise a text so that it ends with exactly one EOS."""
    end, spelt = tokenizer.eos_token_id, getattr(tokenizer, "eos_token", None)
    ids = _encoded(text, tokenizer)
    if spelt and text.rstrip().endswith(spelt):  # text from a chat template may have a newline after the EOS
        adds_one = tokenizer("a")["input_ids"][-1] == end
        return ids[:-1] if adds_one else ids
    return ids if end is None or ids[-1:] == [end] else [*ids, end]


def _of_conversation(turns: Conversation, tokenizer: Any, answers_only: bool) -> tuple[list[int], list[bool]]:
    if not getattr(tokenizer, "chat_template", None):
        raise RequestError(
            f'{turns.place} is a conversation, and the model has no chat template: take an instruct model, or "text"'
        )
    answers = [at for at, turn in enumerate(turns) if turn["role"] == "assistant"]
    left_out = [at for at in answers if turns[at].get("weight", 1) == 0 or turns[at].get("train") is False]
    try:
        try:
            rendering = _Rendering(turns, tokenizer)
        except TypeError:  # DeepSeek's templates take the arguments of a call as a text
            turns = Conversation(map(_with_arguments_as_text, turns), turns.variables, turns.place)
            rendering = _Rendering(turns, tokenizer)
        rendering.check_whole()
        if not answers or not answers_only:
            return rendering.ids, [True] * len(rendering.ids)
        if _MARKS_ANSWERS.search(tokenizer.get_chat_template(tools=turns.variables.get("tools"))):
            marked = tokenizer.apply_chat_template(
                list(turns), return_dict=True, return_assistant_tokens_mask=True, **turns.variables
            )["assistant_masks"]
            unwanted = rendering.mask(left_out)
            return rendering.ids, [bool(one) and not other for one, other in zip(marked, unwanted, strict=True)]
        return rendering.ids, rendering.mask([at for at in answers if at not in left_out])
    except Exception as error:  # templates raise what they like
        raise RequestError(f"{turns.place} does not suit the model's chat template: {error}") from None


def _with_arguments_as_text(turn: dict[str, Any]) -> dict[str, Any]:
    calls = [
        {**call, "function": {**call["function"], "arguments": json.dumps(call["function"]["arguments"])}}
        for call in turn.get("tool_calls", ())
    ]
    return {**turn, "tool_calls": calls} if calls else turn


class _Rendering:
    """A conversation rendered by the chat template and tokenised, for finding the tokens of each answer."""

    def __init__(self, turns: Conversation, tokenizer: Any) -> None:
        self._turns = turns
        self._tokenizer = tokenizer
        self._text = self._render(turns)
        self._encoding = tokenizer(self._text, add_special_tokens=False, return_offsets_mapping=tokenizer.is_fast)
        self.ids: list[int] = self._encoding["input_ids"]

    def _render(self, turns: Sequence[Any], *, prompt: bool = False) -> str:
        text: str = self._tokenizer.apply_chat_template(
            list(turns), tokenize=False, **{**self._turns.variables, "add_generation_prompt": prompt}
        )
        return text

    def check_whole(self) -> None:
        """Raise ValueError if the template drops a turn, a tool call or the tools, as many do without an error."""
        turns, text = self._turns, self._text
        for at, turn in enumerate(turns):
            # A template may also quote a text, or strip its reasoning. Then another text still makes a difference.
            is_shown = str(turn["content"]).strip() in text
            if (
                not is_shown
                and self._render([*turns[:at], {**turn, "content": _PLACEHOLDER}, *turns[at + 1 :]]) == text
            ):
                raise ValueError(f'it leaves out turn {at + 1}, of the role "{turn["role"]}"')
            if any(str(call["function"].get("name", "")) not in text for call in turn.get("tool_calls", ())):
                raise ValueError(f"it leaves out a tool call of turn {at + 1}")
        for tool in turns.variables.get("tools") or ():
            if isinstance(tool, Mapping) and str(tool.get("function", tool).get("name", "")) not in text:
                raise ValueError("it leaves out the tools")

    def mask(self, answers: Sequence[int]) -> list[bool]:
        """Return a loss mask with one flag per token: True within the chat messages whose indices are in `answers`."""
        mask = [False] * len(self.ids)
        for at in answers:
            start, end = map(self._token_at, self._span(at))
            if start < end < len(mask) and self._is_special(end) and not self._ends_turn(start, end):
                end += 1  # GLM ends an answer with the next turn's header, and a model has to learn where to stop
            mask[start:end] = [True] * (end - start)
        return mask

    def _is_special(self, at: int) -> bool:
        # Not by `added_tokens_decoder`, which is built anew at each use and may have thousands of entries.
        return not self._tokenizer.decode(self.ids[at], skip_special_tokens=True)

    def _ends_turn(self, start: int, end: int) -> bool:
        """Whether the last non-whitespace token in this range is a special token."""
        last = next((at for at in reversed(range(start, end)) if self._tokenizer.decode(self.ids[at]).strip()), start)
        return self._is_special(last)

    def _token_at(self, offset: int) -> int:
        """How many tokens end at or before an offset in the text."""
        if self._tokenizer.is_fast:
            return sum(end <= offset for _, end in self._encoding["offset_mapping"])
        return _shared(self._tokenizer(self._text[:offset], add_special_tokens=False)["input_ids"], self.ids)

    def _span(self, at: int) -> tuple[int, int]:
        """Return the character range of the answer at index `at`, from the end of its header to the end of its turn."""
        turns, text = self._turns, self._text
        through = self._render(turns[: at + 1])
        if at and text.startswith(through):
            return _shared(self._render(turns[:at], prompt=True), through), len(through)
        # The template renders a turn differently once another follows, for example by dropping earlier reasoning. So
        # find the answer by replacing it with a placeholder and comparing the texts.
        stand_in = {"role": "assistant", "content": _PLACEHOLDER}
        try:
            head, found, tail = self._render([*turns[:at], stand_in, *turns[at + 1 :]]).partition(_PLACEHOLDER)
        except Exception:  # the template requires a tool call before its result
            found = ""
        if not found:
            terse = {key: value for key, value in turns[at].items() if key not in _REASONING}
            end = max(_shared(each, text) for each in (through, self._render([*turns[:at], terse])))
            return _shared(self._render(turns[:at], prompt=True), text), end
        start = _shared(head, text)
        end = len(text) - _shared(tail[::-1], text[start:][::-1])
        ending = self._render([*turns[:at], stand_in]).partition(_PLACEHOLDER)[2]
        end += _shared(ending, text[end:])
        if turns[at + 1 : at + 2] and turns[at + 1]["role"] == "tool":  # Gemma 4 has the result within the turn
            result = self._render([*turns[: at + 1], {**turns[at + 1], "content": _PLACEHOLDER}, *turns[at + 2 :]])
            end = min(end, _shared(result, text))
        return start, end


def _shared(one: Sequence[Any], other: Sequence[Any]) -> int:
    """Return the length of the common prefix of two sequences."""
    low, high = 0, min(len(one), len(other))
    while low < high:  # slices are compared in C
        middle = (low + high + 1) // 2
        low, high = (middle, high) if one[low:middle] == other[low:middle] else (low, middle - 1)
    return low
