"""The ids of sequences, and comparing their tokens. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

#: The least sequence id of a draft tree's branch. Those of requests are below it.
FIRST_BRANCH_ID: Final = 2**62
#: How the name begins under which an epoch resumes a sequence without a request, as a prefix. A `StopGeneration` with
#: this alone drops all prefixes. The name of a request begins with its job's id.
PREFIX: Final = "prefix:"
#: How many positions a stage may cache beyond the end of a resumed prefix: drafts, or rows that a mirror lacked.
#: Nothing cuts them off until the prefix is used, so the scheduler counts them as occupied.
PREFIX_SLACK: Final = 256


def is_prefix(request: str) -> bool:
    """Whether a sequence is resumed under this name as a prefix, and not for a request."""
    return request.startswith(PREFIX)


def is_branch(seq_id: int) -> bool:
    """Whether a sequence is a branch of a draft tree. It then has no request, and does not outlast its epoch."""
    return seq_id >= FIRST_BRANCH_ID


def common(a: Sequence[int], b: Sequence[int], maximum: int) -> int:
    """The length of the common prefix of `a` and `b`, capped at `maximum`. Uses binary search: slices compare fast."""
    low, high = 0, min(len(a), len(b), maximum)
    if high <= 0 or a[0] != b[0]:
        return 0
    while low < high:
        middle = (low + high + 1) // 2
        if list(a[low:middle]) == list(b[low:middle]):
            low = middle
        else:
            high = middle - 1
    return low
