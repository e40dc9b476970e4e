"""How much context the running requests need from a ring whose KV caches may shrink or grow. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from mesh.daemon.owner.requests.request import Request
from mesh.protocol.limits import HEADROOM
from mesh.wire.v1 import mesh_pb2

#: A context grows for an answer of this many tokens. Agents give a `max_tokens` that they hardly ever use up.
ANSWER_TOKENS: Final = 512


class ContextNeed(NamedTuple):
    """The context length in tokens that a ring's longest request needs. All 0 without requests.

    `present` covers the tokens so far, `firm` also each `max_tokens`, and `whole` also answers without such a limit.
    """

    #: Enough to continue from the tokens generated so far.
    present: int = 0
    #: Also enough to reach every `max_tokens` that fits the context.
    firm: int = 0
    #: Also enough for the answers that only the context limits.
    whole: int = 0

    @classmethod
    def of(cls, requests: Iterable[Request]) -> ContextNeed:
        """The context lengths that suffice for all of these requests: the maximum of each field."""
        needs = [_need(each) for each in requests if each.context and not each.finished]
        return cls(*map(max, zip(*needs, strict=True)))


def wanted_contexts(message: mesh_pb2.GenerateRequest, prompt_tokens: int, longest: int) -> list[int]:
    """The contexts with which a generation is content, from the best down to the least, and at most `longest`."""
    least = prompt_tokens + len(message.received) + 1
    usual = max(least, prompt_tokens + min(message.max_tokens, ANSWER_TOKENS))
    return sorted({min(each, longest) for each in (max(usual, message.context), usual, least)}, reverse=True)


def _need(request: Request) -> ContextNeed:
    whole = min(len(request.prompt) + request.max_tokens, request.context)  # an input to embed may fill it
    present = min(whole, len(request.prompt) + len(request.tokens) + HEADROOM)
    return ContextNeed(present, whole if request.max_tokens == request.message.max_tokens else present, whole)
