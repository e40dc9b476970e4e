"""Compares a ring's first stage with and without its prefiller, on the two devices and builds that will work together.

The prefiller computes a few rows. The stage then computes further rows twice: behind the prefiller's KV entries, and
behind its own. Entries in another layout give wrong numbers there, and not errors.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, cast

import numpy as np

from mesh.errors import RequestError
from mesh.worker.backends.contract import Backend, BatchOutput, BatchSlice, Intake, Prefilled, StoringBackend
from mesh.worker.checks.comparison import MAX_TOLERANCE, Comparison, distances
from mesh.worker.ring.cache.rewinding import snapshots_of

#: The positions of the trial's sequence. No request has its id.
POSITIONS: Final = 12
_PREFILLED: Final = BatchSlice(0, 0, 8, max_len=POSITIONS, prompt_len=POSITIONS)
_FOLLOWING: Final = _PREFILLED._replace(position=8, num_tokens=4, num_logits=4)


def exported(backend: Backend, part: BatchSlice, output: BatchOutput) -> Prefilled | None:
    """What a prefiller has just computed for a slice; None if a sliding window has lost a part of it by now."""
    storing, end = cast("StoringBackend", backend), part.position + part.num_tokens
    try:
        records = storing.export_cache(part)
        states = [] if snapshots_of(backend) is None else storing.export_state(part.seq_id, end)
    except RequestError:  # no sequence id is free
        return None
    return Prefilled(bytes(output.states), records, states) if records else None


def trial(backend: Backend) -> Prefilled | None:
    """Compute the prefiller's part of the check."""
    with _sequence(backend):
        return exported(backend, _PREFILLED, _forward(backend, _PREFILLED))


def fault(backend: Backend, intake: Intake, prefilled: Prefilled) -> str:
    """Compute the first stage's part of the check. Returns what is wrong, or an empty string."""
    taken_rows = intake.taken_rows
    intake.offer(_PREFILLED, prefilled)
    found = _following(backend, intake)  # first, because the other run leaves the right values in the freed cells
    if intake.taken_rows == taken_rows:
        return "its KV entries have another form than the ring's"
    # A router's near tie sends single rows to other experts.
    compared = Comparison(float(np.median(distances(found, _following(backend, intake)))), MAX_TOLERANCE)
    return f"the ring computes other numbers behind its KV entries ({compared})" if compared.differs else ""


def _following(backend: Backend, intake: Intake) -> np.ndarray:
    with _sequence(backend):
        _forward(backend, _PREFILLED)
        return intake.values(_forward(backend, _FOLLOWING), _FOLLOWING.num_tokens)


def _forward(backend: Backend, part: BatchSlice) -> BatchOutput:
    tokens = np.random.default_rng(0).integers(min(backend.vocab // 2, 1000), size=POSITIONS)
    return backend.forward([part], tokens=tokens[part.position : part.position + part.num_tokens].tolist())


@contextmanager
def _sequence(backend: Backend) -> Iterator[None]:
    try:
        yield
    finally:
        backend.drop(_PREFILLED.seq_id)
