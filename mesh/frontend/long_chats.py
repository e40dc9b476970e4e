"""Decides what a chat on ollama's routes loses if the context cannot hold it. Pure.

The *question* is the user's last message. A *step* is one message, together with the tool results that follow it.

1. A chat fits if it leaves its answer the room of `mesh.protocol.options.answer_room`.
2. The oldest steps go first, as few as possible. A step goes whole, because templates refuse a result without its call.
3. System messages, the question and the last step stay: without them the model does not know what to do.
4. If these alone overflow the context, the last step's texts lose their middle, and at worst the question does too. An
   agent cannot take back a long result. But a user can shorten a question, so one that ends the chat is refused.

For example, a question is followed by six calls whose results have 900 tokens each. A context of 4,096 leaves 512 for
the answer, so the prompt has the question and the last three calls.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final

from mesh.errors import CONTEXT_EXCEEDED, RequestError
from mesh.frontend.calls import TokenisedPrompt
from mesh.protocol.options import answer_room
from mesh.wire.v1.mesh_pb2 import GenerateRequest

#: Stands for the middle of a text.
_GAP: Final = "\n[...]\n"
#: A text is cut to fewer characters than this only if nothing else helps.
_LEAST_CHARACTERS: Final = 64

#: Tokenises a request to fewer than so many tokens. Raises RequestError.
Tokenise = Callable[[GenerateRequest, int], TokenisedPrompt]


def fitted(request: GenerateRequest, context: int, tokenise: Tokenise) -> TokenisedPrompt:
    """Tokenise as much of a chat as fits in `context` tokens. Raises RequestError."""
    limit = context + 1 - answer_room(request.max_tokens, context)
    try:
        return tokenise(request, limit)
    except RequestError as error:
        if error.reason != CONTEXT_EXCEEDED:
            raise
    chat = _LongChat(request, tokenise)
    prompt = chat.newest_steps(limit) or chat.fewest_steps(context) or chat.cut(limit) or chat.cut(context)
    return prompt or tokenise(chat.since(chat.steps[-1]), context)


class _LongChat:
    """The shorter forms of one chat. A method that tokenises returns None unless it gets under `limit` tokens."""

    def __init__(self, request: GenerateRequest, tokenise: Tokenise) -> None:
        self._request = request
        self._tokenise = tokenise
        self._messages = request.chat.messages
        #: The index of each step's first message.
        self.steps = [0]
        self._question = -1
        for index, message in enumerate(self._messages):
            # Some clients send results as the user, in the tags of Hermes' format.
            if message.role != "tool" and not message.content.startswith("<tool_response>"):
                self.steps += [index] if index else []
                self._question = index if message.role == "user" else self._question

    def newest_steps(self, limit: int) -> TokenisedPrompt | None:
        """Tokenise as many of the last steps as fit."""

        def attempt(place: int) -> TokenisedPrompt | None:
            return self._first_accepted(map(self.since, self.steps[place:]), limit)

        return _first_fitting(range(len(self.steps)), attempt)

    def fewest_steps(self, limit: int) -> TokenisedPrompt | None:
        """Tokenise as few of the last steps as the template accepts."""
        return self._first_accepted(map(self.since, reversed(self.steps)), limit)

    def cut(self, limit: int) -> TokenisedPrompt | None:
        """Tokenise the question and the last step, with as much of their texts as fits."""
        last = len(self._messages) - 1
        if self._question == last:
            return None

        def attempt(first: int, cut: Collection[int], characters: int) -> TokenisedPrompt | None:
            return self._first_accepted([self.since(first, cut, characters)], limit)

        for first, cut, least in (
            (self.steps[-1], set(range(self.steps[-1], last + 1)) - {self._question}, _LEAST_CHARACTERS),
            (last, {last}, _LEAST_CHARACTERS),  # the arguments of the calls are too long
            (last, {last, self._question}, 1),
        ):
            longest = max(least, *(len(self._messages[index].content) for index in cut))
            if prompt := _first_fitting(range(longest, least - 1, -1), partial(attempt, first, cut)):
                return prompt
        return None

    def since(self, first: int, cut: Collection[int] = (), characters: int = 0) -> GenerateRequest:
        """A copy of the request with the system messages, the question, and the messages from index `first` on.

        The messages whose indices are in `cut` lose their images, and keep at most so many `characters`.
        """
        shorter = GenerateRequest()
        shorter.CopyFrom(self._request)
        kept = shorter.chat.messages
        del kept[:]
        for index, message in enumerate(self._messages):
            if index in cut:
                kept.add(role=message.role, content=_ends_of(message.content, characters), more_json=message.more_json)
            elif index >= first or index == self._question:
                kept.append(message)
            elif message.role == "system":
                kept.add(role=message.role, content=message.content)
        return shorter

    def _first_accepted(self, requests: Iterable[GenerateRequest], limit: int) -> TokenisedPrompt | None:
        """Tokenise the first request that the template accepts. The client is not to blame for one that it refuses."""
        for request in requests:
            try:
                return self._tokenise(request, limit)
            except RequestError as error:
                if error.reason == CONTEXT_EXCEEDED:
                    break
        return None


def _first_fitting(values: range, attempt: Callable[[int], TokenisedPrompt | None]) -> TokenisedPrompt | None:
    """Find the first value that gives a prompt, by bisection. Later values must give shorter prompts."""
    place = bisect_left(values, True, key=lambda value: attempt(value) is not None)
    return attempt(values[place]) if place < len(values) else None


def _ends_of(text: str, characters: int) -> str:
    if len(text) <= characters + len(_GAP):
        return text
    return text[: characters - characters // 2] + _GAP + text[len(text) - characters // 2 :]
