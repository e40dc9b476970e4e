"""Compares the peers' estimated distances with the matrix of the virtual network."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from mesh.gossip.protocol.coordinates import Coordinate
from simulations.latency import Matrix
from simulations.network import VirtualNetwork


def coordinate_error(net: VirtualNetwork, matrix: Matrix) -> dict[str, float | None]:
    """Median and 90th percentile over pairs of |estimate - RTT| / RTT, from the coordinates of the cores themselves.

    RTT is what the virtual network gives the pair: the mean of both cells of the matrix.
    """
    errors = relative_errors([net.nodes[name].core.coordinate() for name in matrix.names], matrix.pair_ms())
    return {name: round(value, 4) for name, value in errors.items()}


def relative_errors(coordinates: Sequence[Coordinate], rtt_ms: npt.NDArray[np.float64]) -> dict[str, float]:
    """Return the "median" and the "p90" of the relative error of these coordinates, one for each row of `rtt_ms`.

    Only pairs with a round trip above 0 count, and without any both figures are 0. An estimate of NaN has the error 1.
    """
    is_measured = np.isfinite(rtt_ms) & (rtt_ms > 0) & ~np.eye(len(rtt_ms), dtype=bool)
    if not is_measured.any():
        return {"median": 0.0, "p90": 0.0}
    places = np.array([coordinate.place for coordinate in coordinates])
    heights_s = np.array([coordinate.height_s for coordinate in coordinates])
    apart = places[:, None] - places[None]
    estimates_s = np.sqrt((apart * apart).sum(-1)) + heights_s[:, None] + heights_s[None]
    rtts_s = rtt_ms[is_measured] / 1000.0
    errors = np.nan_to_num(np.abs(estimates_s[is_measured] - rtts_s) / rtts_s, nan=1.0)
    return {"median": float(np.median(errors)), "p90": float(np.percentile(errors, 90))}
