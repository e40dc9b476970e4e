"""A stage's place in a training pipeline, as the job's owner assigns it. Plain data that is safe to send."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from mesh.common.codec import convert
from mesh.protocol.assignment import Assignment
from topology.constraints import CODES
from topology.model import DTYPE_BYTES

_MOST_STAGES, _MOST_LAYERS = 4096, 1 << 20
#: A range that covers all heads, columns or rows of any model.
_ALL: Final = (0, 1 << 40)


@dataclass(frozen=True, slots=True)
class StagePosition:
    """Stage `index` of `count`, which holds the layers `[start, end)` in `dtype`."""

    index: int
    count: int
    start: int
    end: int
    dtype: str
    #: The lossy code of the hidden states and gradients that the stage sends to other sites; empty for none.
    code: str = ""

    @property
    def first(self) -> bool:
        """Whether the stage reads the texts and embeds them."""
        return self.index == 0

    @property
    def last(self) -> bool:
        """Whether the stage computes the loss."""
        return self.index == self.count - 1

    @property
    def next(self) -> int:
        """The next stage in the ring. The first follows the last."""
        return (self.index + 1) % self.count

    @property
    def previous(self) -> int:
        """The previous stage in the ring."""
        return (self.index - 1) % self.count

    def as_shard(self) -> Assignment:
        """Describe the stage as a shard with whole layers, by which the weight store knows which blocks it needs."""
        return Assignment.of(
            job="",
            epoch=(0, ""),
            model="",
            dtype=self.dtype,
            device="",
            threads=0,
            memory_bytes=0,
            context=1,
            stage=self.index,
            stages=self.count,
            start=self.start,
            end=self.end,
            rank=0,
            size=1,
            kv_heads=_ALL,
            columns=_ALL,
            vocabulary=_ALL,
        )

    @classmethod
    def read(cls, document: Mapping[str, Any]) -> StagePosition:
        """Parse and validate a position, ignoring unknown fields. Raises ValueError."""
        found = convert(document, cls)
        if not (
            0 <= found.index < found.count <= _MOST_STAGES
            and 0 <= found.start < found.end <= _MOST_LAYERS
            and found.dtype in DTYPE_BYTES
            and found.code in ("", *CODES)
        ):
            raise ValueError(f"the stage is {found!r:.200}")
        return found
