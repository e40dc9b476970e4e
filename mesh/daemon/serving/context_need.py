"""How much context the running requests need from a ring whose KV caches may shrink or grow. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

from msgspec import Meta

from mesh.protocol.limits import HEADROOM, MAX_TOKENS
from mesh.protocol.options import answer_room
from mesh.wire.v1 import mesh_pb2

if TYPE_CHECKING:
    from mesh.daemon.serving.request import Request

_Tokens = Annotated[int, Meta(ge=0, le=MAX_TOKENS)]
#: A context grows for this many more tokens of an answer at a time. Agents hardly ever use up their `max_tokens`.
ANSWER_TOKENS: Final = 512


class ContextNeed(NamedTuple):
    """The context length in tokens that a ring's longest request needs. All 0 without requests.

    `present` covers the tokens so far, `firm` also each `max_tokens`, and `whole` also answers without such a limit.
    """

    #: Enough to continue from the tokens generated so far.
    present: _Tokens = 0
    #: Also enough to reach every `max_tokens` that fits the context.
    firm: _Tokens = 0
    #: Also enough for the answers that only the context limits.
    whole: _Tokens = 0

    @classmethod
    def of(cls, requests: Iterable[Request]) -> ContextNeed:
        """The context lengths that suffice for all of these requests: the maximum of each field."""
        return cls.covering(_need(each) for each in requests if each.context and not each.finished)

    @classmethod
    def covering(cls, needs: Iterable[ContextNeed]) -> ContextNeed:
        """The maximum of each field."""
        return cls(*map(max, zip(*needs, strict=True)))


def lacks_answer_room(message: mesh_pb2.GenerateRequest, prompt_tokens: int, context: int) -> bool:
    """Whether a chat would lose turns in this context: see `mesh.frontend.long_chats`."""
    return message.chat.drops_turns and prompt_tokens + answer_room(message.max_tokens, context) > context


def wanted_contexts(
    message: mesh_pb2.GenerateRequest, prompt_tokens: int, generated: int, *, present: int, longest: int
) -> list[int]:
    """The contexts with which a request is content, from the best down to the least, and at most `longest`.

    Its answer has `generated` tokens so far, and the job has a context of `present` tokens.
    """
    if message.HasField("inputs"):
        least = usual = prompt_tokens
    else:
        least = prompt_tokens + max(generated, len(message.received)) + 1
        usual = max(least, prompt_tokens + min(message.max_tokens, generated + ANSWER_TOKENS))
    whole_chat = usual
    if not generated and lacks_answer_room(message, prompt_tokens, max(present, usual)):
        # The room grows with the context: a half of it equals the prompt, and an eighth a seventh of the prompt.
        room = min(message.max_tokens, prompt_tokens) if message.max_tokens < longest else prompt_tokens // 7 + 1
        whole_chat = prompt_tokens + room
    contexts = (max(usual, message.context), whole_chat, usual, least)
    return sorted({min(context, longest) for context in contexts}, reverse=True)


def _need(request: Request) -> ContextNeed:
    whole = min(len(request.prompt) + request.max_tokens, request.context)  # an input to embed may fill it
    present = min(whole, len(request.prompt) + len(request.tokens) + HEADROOM)
    return ContextNeed(present, whole if request.max_tokens == request.message.max_tokens else present, whole)
