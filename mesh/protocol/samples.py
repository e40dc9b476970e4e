"""The sample of a stage's work that `mesh verify` has another site recompute. Plain data."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from mesh.common.codec import Natural, Positive, decode

#: The workload of a `PrepareRequest` that recomputes a sample.
RECOMPUTE: Final = "recompute"
#: Stages record the request whose name has this. Users' request ids have no colon.
SAMPLE_MARK: Final = ".verify:"
#: A sample has at most this many positions, of which the last are decode steps.
SAMPLE_ROWS, DECODED_ROWS = 32, 8
#: The length of the answer to the trial request of an update.
TRIAL_TOKENS = 4
#: The largest packed sample: input and output, 4 bytes an element, for rows of 30,000 elements.
MAX_SAMPLE_BYTES: Final = 15 << 19


def verdict_as_addresses(verdict: bytes) -> dict[str, bytes]:
    """The reply to a `RECOMPUTE`. It takes the place of a shard's addresses, because only those end the call."""
    return {RECOMPUTE: verdict}


def verdict_in(addresses: Mapping[str, bytes]) -> tuple[float, float]:
    """The distance and the tolerance in such a reply. Raises Malformed."""
    return decode(addresses.get(RECOMPUTE, b""), tuple[float, float])


class StageSample(NamedTuple):
    """What one stage was given and gave for a short text."""

    #: The text: a prompt of `prompt_tokens`, and then the tokens that were decoded.
    tokens: Annotated[list[Natural], Meta(min_length=2, max_length=SAMPLE_ROWS)]
    prompt_tokens: Positive
    #: The rows that the stage before sent; empty for the first stage.
    inputs: bytes
    #: The rows that the stage sent, or some of the last stage's logits or an encoder's results as float32.
    outputs: bytes

    @property
    def is_pooled(self) -> bool:
        """Whether the sample is an encoder's, which decodes nothing."""
        return self.prompt_tokens == len(self.tokens)
