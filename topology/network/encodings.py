"""Chooses the encoding in which hidden states cross a link.

By default, quantised weights get `DEFAULT_CODE` on slow links. An encoding may add a tenth of the KL divergence that Q4
weights cause. This one adds about what computing the same text in other batches does, as every recovery has to
(`benchmarks.compute.encodings`). Stages in float32 have no such noise and recover exactly, so they stay lossless.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Set
from typing import Final

from topology.constraints import CODES, DEFAULT_CODE, LOSSLESS, Constraints
from topology.model import PREFILL_CHUNK, ModelSpec
from topology.network.network_model import NetworkModel

#: A link is slow if the lossless rows of `PREFILL_CHUNK` tokens take this long.
SLOW_S: Final = 0.25
#: A shorter round trip is within a machine or a wired network, where a low measured rate means a busy processor.
LINE_RTT_S: Final = 2e-3
_QUANTISED: Final = re.compile(r"ggml ([it]?q\d|\w+fp4)")


def coded_bytes(model: ModelSpec, code: str) -> float:
    """Bytes of one token's hidden state in the lossy encoding `code`; uncompressed if `code` is empty."""
    exact_bytes = model.boundary_exact_bytes + model.tap_bytes
    return model.boundary_width * CODES[code] + exact_bytes if code else float(model.activation_bytes)


def is_slow(model: ModelSpec, bytes_per_s: float, rtt_s: float) -> bool:
    """Whether a link is a line on which the model's lossless rows hold a prompt up."""
    return rtt_s >= LINE_RTT_S and PREFILL_CHUNK * model.activation_bytes >= SLOW_S * bytes_per_s > 0


def bears_encoding(model: ModelSpec, held: str) -> bool:
    """Whether a stage whose weights are `held` in this format or dtype may send in `DEFAULT_CODE` unasked."""
    if (held or model.dtype).endswith("float32"):
        return False
    formats = (held, *(form.held for form in model.formats if form.own))
    return model.packing is not None or model.weight_bytes < 2 or any(map(_QUANTISED.match, formats))


def _may_encode(model: ModelSpec, code: str, hop: tuple[str, str], lossless_sites: Set[str]) -> bool:
    """Whether a `hop` leads to another site, both ends know the encoding `code`, and that saves bytes."""
    is_known = code != DEFAULT_CODE or lossless_sites.isdisjoint(hop)
    return hop[0] != hop[1] and is_known and coded_bytes(model, code) < model.activation_bytes


def encodes_if_slow(model: ModelSpec, hop: tuple[str, str], lossless_sites: Set[str], held: Iterable[str]) -> bool:
    """Whether a slow `hop` gets `DEFAULT_CODE` unasked. `held` are the formats of the weights that may send on it."""
    return _may_encode(model, DEFAULT_CODE, hop, lossless_sites) and all(bears_encoding(model, each) for each in held)


def link_code(
    network: NetworkModel, model: ModelSpec, requested: Constraints, hop: tuple[str, str], tokens: int
) -> str:
    """The encoding for the `hop` from one site to another; empty for none.

    Codes that the user allows apply wherever sending a prompt of `tokens` takes longer than the link's latency.
    """
    if LOSSLESS in requested.codes:
        return ""
    path, unable = network.path(*hop), network.lossless_sites
    if not requested.codes:
        held = (node.format.held if node.format else node.dtype for node in network.nodes[hop[0]])
        pays = path.measured and is_slow(model, path.bandwidth, path.rtt_s)
        return DEFAULT_CODE if pays and encodes_if_slow(model, hop, unable, held) else ""
    if tokens * model.activation_bytes / path.bandwidth <= path.one_way_s:
        return ""
    usable = (code for code in CODES if code in requested.codes and _may_encode(model, code, hop, unable))
    return min(usable, key=CODES.__getitem__, default="")
