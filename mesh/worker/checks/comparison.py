"""Decides whether two computations of the same rows differ by more than rounding. Pure."""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from mesh.worker.checks.windows import Window

#: The largest distance that rounding explains. llama.cpp's CPU kernels round activations to 8 bits, and GPUs to 16.
TOLERANCE: Final = 0.1
#: Many layers may be this many times further apart.
_MAX_GROWTH: Final = 3.0
MAX_TOLERANCE: Final = TOLERANCE * _MAX_GROWTH
#: Rows from wholly different experts are about 1.4 apart.
_OTHER_EXPERTS: Final = 2.0
#: Half of so few rows may have a near tie by chance.
_FEW_ROWS: Final = 8


class Comparison(NamedTuple):
    """How far some rows are from the expected ones, as a share of their length, and how far they may be."""

    distance: float
    tolerance: float

    @property
    def differs(self) -> bool:
        """Whether the rows are further apart than the tolerance."""
        return self.distance > self.tolerance

    def __str__(self) -> str:
        if self.distance == np.inf:
            return "its numbers are not finite"
        return f"off by {self.distance:.0%}, where rounding explains {self.tolerance:.0%}"


def distances(found: np.ndarray, expected: np.ndarray) -> np.ndarray:
    """Each row's distance from the expected row, over that one's length; infinite for a row that is not finite."""
    found, expected = found.astype(np.float64), expected.astype(np.float64)
    least = 1.0 if expected.shape[1] == 1 else 1e-30  # a reranker's score may be near 0
    with np.errstate(invalid="ignore"):
        apart = np.linalg.norm(found - expected, axis=1) / np.maximum(np.linalg.norm(expected, axis=1), least)
    distances: np.ndarray = np.where(np.isfinite(apart), apart, np.inf)
    return distances


def compare(found: np.ndarray, expected: np.ndarray, window: Window, slack: float = 0.0) -> Comparison:
    """Compare the outputs of a window's layers, both [rows, width]. `slack` is added to the tolerance.

    After one dense layer every row must agree. Further layers amplify the rounding of single rows, and a router's near
    tie sends a row to other experts. Then half of the rows must agree, or a quarter of a few. The tolerance grows with
    the root of the depth, as independent errors do.
    """
    apart = distances(found, expected)
    share = 1.0 if window.depth <= 1 and not window.is_routed else 0.5 if len(apart) > _FEW_ROWS else 0.25
    distance = apart.max() if apart.max() > _OTHER_EXPERTS else np.quantile(apart, share, method="lower")
    return Comparison(float(distance), TOLERANCE * min(max(window.depth, 1) ** 0.5, _MAX_GROWTH) + slack)
