"""Lossy encodings of the hidden states between stages, for slow links (`topology.network.encodings`).

Each position is a row of the same size that decodes on its own, so a batch can be split in transit. A row's first byte
names its format ("code"). Real models have a few channels far larger than the rest, which would use up all 256 steps of
a block. `int8-outliers` sends a row's largest elements apart, as LLM.int8() computes them apart (arXiv:2208.07339).
`int8` sends such a row as fp8, whose steps are relative. Relative errors on Gaussian activations: 0.65 % in integers,
2.6 % in fp8 (e4m3).
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np

from mesh.protocol.worker import ProtocolError
from topology.constraints import DEFAULT_CODE

#: Elements that share one scale.
BLOCK: Final = 128
#: A block has an outlier if its largest magnitude is this many times the mean magnitude. Among 128 Gaussian elements
#: the ratio is at most 5.6 in practice.
OUTLIER: Final = 8.0
#: `int8-outliers` sends one of so many elements apart, and at least so many of a row.
_APART, _MIN_APART = 256, 8
#: The largest finite number of float8 e4m3 (OCP 8-bit floating point specification, 2023).
FP8_MAX: Final = 448.0
#: Its numbers without a sign, in the order of their bits.
_FP8_VALUES: Final = np.array(
    [(n % 8 + 8 * (n > 7)) * 2.0 ** (max(n // 8, 1) - 10) for n in range(127)] + [np.nan], "f4"
)

#: The sender decodes one in this many messages, starting with the first, to measure the error. That adds little to the
#: cost of encoding.
SAMPLED: Final = 32
#: The error that is reported for states that were not finite.
_MOST_ERROR: Final = 1e9

_FP8: Final = 3
NAMES: Final = {"bfloat16": 1, "int8": 2, "fp8": _FP8, DEFAULT_CODE: 4}


class QuantisationError(NamedTuple):
    """The RMS and the max error of quantised hidden states, both relative to the states' RMS. Not an exception."""

    rms: float = 0.0
    worst: float = 0.0


class ActivationQuantiser:
    """Quantises the hidden states that a stage sends. `error` is the last measured quantisation error."""

    def __init__(self, code: str) -> None:
        self.error = QuantisationError()
        self._code = code
        self._messages = 0

    def pack(self, states: np.ndarray) -> memoryview:
        """Quantise float32 `states` [n, hidden] to bytes, with the same size for each row."""
        coded = encode(states, self._code)
        if self._messages % SAMPLED == 0:
            self.error = measure(states, coded)
        self._messages += 1
        return coded.data


def row_bytes(code: str, hidden: int) -> int:
    """Return the bytes of one quantised position."""
    return _layout(code, hidden).itemsize


def _layout(code: str, hidden: int) -> np.dtype[np.void]:
    """The fields of a row. Values and scales of two bytes are bfloat16."""
    blocks, apart = -(-hidden // BLOCK), min(hidden, max(_MIN_APART, hidden // _APART))
    if code == "bfloat16":
        fields = [("values", "<u2", hidden)]
    elif code == DEFAULT_CODE:
        fields = [("places", "<u2" if hidden <= 1 << 16 else "<u4", apart), ("values", "<u2", apart)]
        fields += [("scales", "<u2", blocks), ("steps", "i1", hidden)]
    else:
        fields = [("scales", "<f4", blocks), ("steps", "i1", hidden)]
    return np.dtype([("kind", "u1", ()), *((name, kind, (count,)) for name, kind, count in fields)])


@np.errstate(all="ignore")
def measure(states: np.ndarray, coded: np.ndarray) -> QuantisationError:
    """Return the quantisation error of `coded`, the result of `encode` for `states` [n, hidden]."""
    size = math.sqrt(np.square(states).mean())
    if size == 0:
        return QuantisationError()
    error = decode(coded, *states.shape) - states
    found = math.sqrt(np.square(error).mean()) / size, float(np.abs(error).max()) / size
    return QuantisationError(*(min(each, _MOST_ERROR) if math.isfinite(each) else _MOST_ERROR for each in found))


@np.errstate(all="ignore")
def encode(states: np.ndarray, code: str) -> np.ndarray:
    """Quantise float32 `states` [n, hidden] to uint8 [n * row_bytes]. A row with non-finite values keeps some."""
    rows, hidden = states.shape
    table = np.empty(rows, _layout(code, hidden))
    table["kind"] = NAMES[code]
    if code == "bfloat16":
        table["values"] = to_bfloat16(states)
        return table.view(np.uint8)
    blocks = _blocks(states)
    flat = blocks.reshape(rows, -1)[:, :hidden]
    if code == DEFAULT_CODE:
        apart = table["places"].shape[1]
        table["places"] = places = np.argpartition(np.abs(states), -apart)[:, -apart:]
        table["values"] = to_bfloat16(np.take_along_axis(states, places, 1))
        np.put_along_axis(flat, places, 0, 1)
    largest = np.abs(blocks).max(2)
    if code == "int8":
        sizes = np.minimum(hidden - BLOCK * np.arange(blocks.shape[1]), BLOCK)
        table["kind"][(largest > OUTLIER * np.abs(blocks).sum(2) / sizes).any(1)] = _FP8
    relative = table["kind"] == _FP8
    scales = np.where(largest == 0, 1, largest / np.where(relative, FP8_MAX, 127)[:, None]).astype(np.float32)
    table["scales"] = to_bfloat16(scales) if code == DEFAULT_CODE else scales
    blocks /= _scales(table)
    table["steps"] = np.rint(flat).clip(-127, 127)
    if relative.any():
        table["steps"][relative] = _to_fp8(flat[relative])
    return table.view(np.uint8)


@np.errstate(all="ignore")
def decode(data: np.ndarray, rows: int, hidden: int) -> np.ndarray:
    """Dequantise the bytes of `encode` to float32 [rows, hidden]. Raises ProtocolError for any other bytes."""
    wrong = ProtocolError(f"{data.size} bytes of coded activations arrived for {rows} positions of {hidden}")
    if not rows or not data.size or data.size % rows:
        raise wrong
    kinds = set(data[:: data.size // rows].tolist())
    codes = [name for name, kind in NAMES.items() if kind in kinds]
    layouts = {_layout(code, hidden) for code in codes}
    if len(codes) != len(kinds) or [rows * each.itemsize for each in layouts] != [data.size]:
        raise wrong
    table = data.view(layouts.pop())
    if codes == ["bfloat16"]:
        return from_bfloat16(table["values"])
    blocks = _blocks(table["steps"])
    states = blocks.reshape(rows, -1)[:, :hidden]
    if _FP8 in kinds:
        bits = table["steps"][relative := table["kind"] == _FP8]
        states[relative] = np.copysign(_FP8_VALUES[bits & 0x7F], bits)
    blocks *= _scales(table)
    if codes == [DEFAULT_CODE]:
        if table["places"].max() >= hidden:
            raise wrong
        np.put_along_axis(states, table["places"], from_bfloat16(table["values"]), 1)
    return np.ascontiguousarray(states)


def to_bfloat16(values: np.ndarray) -> np.ndarray:
    """Convert float32 to bfloat16 bits in uint16, rounding to nearest even."""
    bits = np.ascontiguousarray(values, dtype=np.float32).view(np.uint32)
    rounded = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16
    kept: np.ndarray = np.where(np.isnan(values), 0x7FC0, rounded)
    return kept.astype(np.uint16)


def from_bfloat16(bits: np.ndarray) -> np.ndarray:
    """Convert bfloat16 bits in uint16 to float32."""
    return (bits.astype(np.uint32) << 16).view(np.float32)


def _to_fp8(values: np.ndarray) -> np.ndarray:
    """Convert float32 of at most `FP8_MAX` to e4m3 bits in int8, rounding to nearest even."""
    sizes = np.abs(values)
    bits = sizes.view(np.int32)
    normal = ((bits + 0x7FFFF + ((bits >> 20) & 1)) >> 20) - (120 << 3)  # the exponents' biases differ by 120
    unsigned = np.where(sizes < 2.0**-6, np.rint(sizes * 512).astype(np.int32), normal).clip(0, 127)
    return np.asarray(np.where(np.signbit(values), unsigned - 128, unsigned), np.int8)


def _scales(table: np.ndarray) -> np.ndarray:
    """The scales of encoded rows, as float32 [n, blocks, 1]."""
    scales: np.ndarray = table["scales"][:, :, None]
    return from_bfloat16(scales) if scales.itemsize == 2 else scales


def _blocks(rows: np.ndarray) -> np.ndarray:
    """Copy [n, hidden] to float32 [n, blocks, BLOCK], zero-padding each row's last block."""
    count, hidden = rows.shape
    padded = np.zeros((count, hidden + -hidden % BLOCK), np.float32)
    padded[:, :hidden] = rows
    return padded.reshape(count, -1, BLOCK)
