"""The sample of a stage's work that `mesh verify` has another site recompute. Plain data."""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from mesh.common.codec import Natural, Positive

#: The workload of a `PrepareRequest` that recomputes a sample.
RECOMPUTE: Final = "recompute"
#: Stages record the request whose name has this. Users' request ids have no colon.
SAMPLE_MARK: Final = ".verify:"
#: A sample has at most this many positions, of which the last are decode steps.
SAMPLE_ROWS, DECODED_ROWS = 32, 8
#: The largest packed sample: input and output, 4 bytes an element, for rows of 30,000 elements.
MAX_SAMPLE_BYTES: Final = 15 << 19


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
