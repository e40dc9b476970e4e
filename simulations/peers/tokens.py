"""The toy model that simulated workers compute.

A token depends on the model and on every token before it. So a request that is resumed with a wrong, missing or
duplicate token continues differently, which the checks detect. Most tokens repeat an earlier one, so that draft tokens
are often accepted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

VOCABULARY: Final = 1000
#: Token ids that no model samples. A prompt with one of the first three is poisoned: its third token breaks the ring,
#: ends a worker, or fails the request alone.
BREAKS, CRASHES, FAILS, FIRST_TOKEN = 1, 2, 3, 10
POISONED_AT: Final = 2
#: Seven of eight tokens repeat the token this many positions earlier.
PERIOD: Final = 5
#: Each byte of its hidden states, keys and values counts as this many: they are that much shorter than a real model's.
BYTE_WEIGHT: Final = 16


def state_after(model: str, tokens: Sequence[int]) -> int:
    """The model's state after `tokens`: a 64-bit hash that depends on each token and its position."""
    state = sum(model.encode())
    for token in tokens:
        state = advance(state, token)
    return state


def advance(state: int, token: int) -> int:
    """Return the toy model's state (a hash of the sequence) after one more token."""
    return ((state ^ token) * 6364136223846793005 + 1442695040888963407) % 2**64


def next_token(text: Sequence[int], state: int, length: int, *, repeats: bool = True) -> int:
    """The token that follows `text[:length]`. `state` is the model's state after those tokens.

    Unless the model `repeats` itself, draft tokens are hardly ever accepted.
    """
    if repeats and length >= PERIOD and state >> 61 and text[length - PERIOD] >= FIRST_TOKEN:
        return text[length - PERIOD]
    return FIRST_TOKEN + (state >> 29) % (VOCABULARY - FIRST_TOKEN)


def tokens_of(model: str, prompt: Sequence[int], count: int, *, repeats: bool = True) -> list[int]:
    """The `count` tokens that the toy model generates for a prompt: the expected answer, whatever the faults."""
    state, text = state_after(model, prompt), list(prompt)
    for _ in range(count):
        text.append(next_token(text, state, len(text), repeats=repeats))
        state = advance(state, text[-1])
    return text[len(prompt) :]
