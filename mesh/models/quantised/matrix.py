"""Dequantises low-bit checkpoint weights to float32. Any sub-block can be read without reading the rest."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

import numpy as np

from mesh.errors import ModelError

Shape = tuple[int, ...]
Span = tuple[int, int]

#: Reads a sub-block of a stored tensor, given the tensor's name and the block's start and shape. Integers are returned
#: as stored, floats as float32.
ReadStored = Callable[[str, Shape, Shape], np.ndarray]

#: The 16 values of FP4: one sign bit, two exponent bits, one mantissa bit (OCP Microscaling, E2M1).
FP4: Final = np.array([0, 0.5, 1, 1.5, 2, 3, 4, 6, -0.0, -0.5, -1, -1.5, -2, -3, -4, -6], np.float32)
#: The two FP4 values of each byte, low nibble first.
_PAIRS: Final = np.stack((np.tile(FP4, 16), np.repeat(FP4, 16)), -1)
#: How many MXFP4 values share a scale, and the bias of the scale's exponent.
_GROUP: Final = 32
_BIAS: Final = 127


class Factors(NamedTuple):
    """A matrix block in quantised form. Its values are (codes - zeros) * scales / divisor, with one column per
    input.
    """

    #: [rows, columns]: whole numbers, the indices of `FP4`, or what `ReadStored` gives for floats.
    codes: np.ndarray
    #: float32 [rows, groups]. The zeros are likewise, or one number.
    scales: np.ndarray
    zeros: np.ndarray | int
    #: [columns]: the group of each.
    groups: np.ndarray
    divisor: float | None = None


class PackedTensor(Protocol):
    """A tensor that is dequantised when it is read."""

    @property
    def shape(self) -> Shape: ...
    @property
    def turned(self) -> bool:
        """Whether the tensor is stored transposed."""
        ...

    @property
    def parts(self) -> frozenset[str]:
        """The names of the stored tensors that make up this tensor."""
        ...

    def read(self, stored: ReadStored, start: Shape, shape: Shape) -> np.ndarray:
        """Dequantise the block of `shape` at `start` to float32. Raises ModelError if the files are damaged."""
        ...


@dataclass(frozen=True, slots=True)
class StoredMatrix:
    """One stored tensor of a quantised matrix (codes, scales or zero points), and how its values are packed."""

    name: str
    bits: int = 0
    axis: int = 0
    #: The bit offsets of the `bits`-wide values in each element, which are consecutive along `axis`. Empty if unpacked.
    shifts: tuple[int, ...] = ()
    #: Added to each stored element before it is unpacked.
    less: int = 0
    #: Whether elements that are stored as bytes are biased exponents of two (E8M0).
    exponents: bool = False

    def read(self, stored: ReadStored, spans: tuple[Span, Span]) -> np.ndarray:
        """Read and unpack the given ranges of rows and columns, in the stored orientation."""
        each, (first, last) = len(self.shifts) or 1, spans[self.axis]
        elements = [*spans]
        elements[self.axis] = (first // each, -(-last // each))
        found = stored(self.name, tuple(a for a, _ in elements), tuple(b - a for a, b in elements))
        if self.exponents and found.dtype == np.uint8:
            powers: np.ndarray = np.where(found == 0xFF, np.nan, np.exp2(found - float(_BIAS)))
            return powers.astype(np.float32)
        if not self.shifts:
            return found
        shifts = np.array(self.shifts, found.dtype)
        codes = np.expand_dims(found + self.less, self.axis + 1) >> (shifts if self.axis else shifts[:, None])
        codes &= 2**self.bits - 1
        within = slice(first % each, first % each + last - first)
        flat: np.ndarray = codes.reshape((len(found), -1) if self.axis else (-1, found.shape[1]))
        return flat[:, within] if self.axis else flat[within]


@dataclass(frozen=True, slots=True)
class Single:
    """A scalar that applies to a whole matrix, such as a per-tensor scale. `shape` is its stored shape."""

    name: str
    shape: Shape

    def read(self, stored: ReadStored, spans: tuple[Span, Span] | None = None) -> np.ndarray:
        """Read the scalar as an array of shape [1, 1]."""
        return stored(self.name, (0,) * len(self.shape), self.shape).reshape(1, 1)


@dataclass(frozen=True, slots=True)
class QuantisedMatrix:
    """A quantised matrix, whose elements are (code - zero) * scale."""

    shape: Shape
    codes: StoredMatrix
    scales: StoredMatrix | Single
    #: How many stored rows and columns share a scale and a zero point.
    block: tuple[int, int]
    #: Whether the matrix is stored transposed.
    turned: bool = False
    #: The zero points, or one number if it is the same for all elements.
    zeros: StoredMatrix | int = 0
    #: The name of the tensor that holds each input's group index ("act-order"), if any.
    groups: str = ""
    #: Whether the codes are indices into `FP4`.
    fp4: bool = False
    #: A global scale by which the stored scales are divided.
    divisor: Single | None = None

    @property
    def parts(self) -> frozenset[str]:
        """The names of the stored tensors that make up this matrix."""
        stored = (self.codes, self.scales, self.zeros, self.divisor)
        return frozenset(
            {each.name for each in stored if isinstance(each, StoredMatrix | Single)} | {self.groups} - {""}
        )

    def read(self, stored: ReadStored, start: Shape, shape: Shape) -> np.ndarray:
        """Dequantise the block of `shape` at `start` to float32. Raises ModelError if the files are damaged."""
        (rows, columns), blocks, near = self._located(stored, start, shape)
        scales = self.scales.read(stored, near)
        if self.divisor is not None:
            scales = scales / self.divisor.read(stored)
        codes = self.codes.read(stored, (rows, columns))
        values: np.ndarray = FP4.take(codes) if self.fp4 else codes.astype(np.float32)
        if isinstance(self.zeros, StoredMatrix):
            values -= self._spread(self.zeros.read(stored, near).astype(np.float32), blocks, near)
        elif self.zeros:
            values -= self.zeros
        values *= self._spread(scales, blocks, near)
        return values.T if self.turned else values

    def factors(self, stored: ReadStored, start: Shape, shape: Shape) -> Factors:
        """Read the block of `shape` at `start` without dequantising it. Raises ModelError if the files are damaged."""
        spans, blocks, near = self._located(stored, start, shape)
        inputs, outputs = self._inputs, 1 - self._inputs

        def by_row(values: np.ndarray) -> np.ndarray:
            rows: np.ndarray = (values.T if self.turned else values).take(blocks[outputs] - near[outputs][0], 0)
            return rows

        codes = self.codes.read(stored, spans)
        return Factors(
            codes=codes.T if self.turned else codes,
            scales=by_row(self.scales.read(stored, near)),
            zeros=by_row(self.zeros.read(stored, near)) if isinstance(self.zeros, StoredMatrix) else self.zeros,
            groups=blocks[inputs] - near[inputs][0],
            divisor=None if self.divisor is None else float(self.divisor.read(stored).item()),
        )

    @property
    def group_size(self) -> int:
        """The quantisation group size: the number of input features that share one scale."""
        return self.block[self._inputs]

    def _located(
        self, stored: ReadStored, start: Shape, shape: Shape
    ) -> tuple[tuple[Span, Span], list[np.ndarray], tuple[Span, Span]]:
        """Map a submatrix to its position in the stored tensors, which may be transposed.

        Returns its row and column ranges, the scale index of each row and column, and the ranges of those indices.
        """
        spans = [(first, first + count) for first, count in zip(start, shape, strict=True)]
        rows, columns = reversed(spans) if self.turned else spans
        blocks = [np.arange(*span) // each for span, each in zip((rows, columns), self.block, strict=True)]
        if self.groups:
            blocks[self._inputs] = self._groups(stored, (rows, columns)[self._inputs])
        return (rows, columns), blocks, (_around(blocks[0]), _around(blocks[1]))

    @property
    def _inputs(self) -> int:
        """The stored axis that corresponds to the layer's input features."""
        return 0 if self.turned else 1

    def _groups(self, stored: ReadStored, span: Span) -> np.ndarray:
        found = stored(self.groups, span[:1], (span[1] - span[0],))
        if found.size and not 0 <= found.min() <= found.max() <= (self.shape[1] - 1) // self.block[self._inputs]:
            raise ModelError(f"tensor {self.groups} names groups that there are not: fetch the model again")
        return found

    def _spread(self, values: np.ndarray, blocks: list[np.ndarray], near: tuple[Span, Span]) -> np.ndarray:
        """Expand per-block scales or zero points to one value per row and column."""
        for axis in (0, 1):
            if values.shape[axis] > 1 and (self.block[axis] > 1 or (self.groups and axis == self._inputs)):
                values = values.take(blocks[axis] - near[axis][0], axis)
        return values


def _around(blocks: np.ndarray) -> Span:
    return (int(blocks.min()), int(blocks.max()) + 1) if blocks.size else (0, 0)


@dataclass(frozen=True, slots=True)
class Experts:
    """Stacked MoE expert weights of shape [experts, columns, rows], stored in MXFP4.

    The files hold the byte tensors `blocks` [experts, rows, groups, 16] and `scales` [experts, rows, groups].
    """

    shape: Shape
    blocks: str
    scales: str
    turned: bool = False

    @property
    def parts(self) -> frozenset[str]:
        """The names of the stored tensors that make up the experts."""
        return frozenset({self.blocks, self.scales})

    @property
    def group_size(self) -> int:
        """The quantisation group size: the number of input features that share one scale."""
        return _GROUP

    def factors(self, stored: ReadStored, expert: int) -> Factors:
        """Read one expert's matrix [rows, columns] without dequantising it."""
        _, columns, rows = self.shape
        blocks = stored(self.blocks, (expert, 0, 0, 0), (1, rows, columns // _GROUP, _GROUP // 2))
        exponents = stored(self.scales, (expert, 0, 0), (1, rows, columns // _GROUP))[0].astype(np.int32)
        codes = np.stack((blocks & 15, blocks >> 4), -1).reshape(rows, columns)
        with np.errstate(over="ignore"):  # the highest exponent means NaN, which the caller rejects
            return Factors(codes, np.ldexp(np.float32(1), exponents - _BIAS), 0, np.arange(columns) // _GROUP)

    def read(self, stored: ReadStored, start: Shape, shape: Shape) -> np.ndarray:
        """Dequantise the block of `shape` at `start` to float32."""
        (expert, column, row), (experts, columns, rows) = start, shape
        first, last = column // _GROUP, -(-(column + columns) // _GROUP)
        blocks = stored(self.blocks, (expert, row, first, 0), (experts, rows, last - first, _GROUP // 2))
        scales = stored(self.scales, (expert, row, first), (experts, rows, last - first))
        values = _PAIRS.take(blocks, 0).reshape(experts, rows, last - first, _GROUP)
        values *= np.ldexp(np.float32(1), scales.astype(np.int32) - _BIAS)[..., None]
        offset = column - first * _GROUP
        return values.reshape(experts, rows, -1)[..., offset : offset + columns].swapaxes(1, 2)
