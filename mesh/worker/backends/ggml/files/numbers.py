"""The tensors of a folder of safetensors as float32, some rows at a time, without torch."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np

from mesh.errors import ModelError
from mesh.models.blocks.presence import Presence
from mesh.models.files import weight_files
from mesh.models.quantised.formats import contents
from mesh.models.quantised.matrix import Factors, QuantisedMatrix, Shape
from mesh.models.safetensors_header import TensorEntry, read_header
from mesh.models.steady_files import SteadyFiles

_DTYPES: Final = {
    "F32": "<f4", "F16": "<f2", "BF16": "<u2", "F8_E4M3": "u1",
    "I64": "<i8", "I32": "<i4", "I8": "i1", "U8": "u1",
}  # fmt: skip


def _eight_bits() -> np.ndarray:
    """Return the value of each F8_E4M3 bit pattern: a sign, four exponent bits, three mantissa bits (OCP 8-bit
    floats).
    """
    bits = np.arange(256)
    exponent, mantissa = bits >> 3 & 15, bits & 7
    whole = np.where(exponent, 8 + mantissa, mantissa).astype(np.float32)
    found: np.ndarray = np.ldexp(whole, np.maximum(exponent, 1) - 10)
    found[[127, 255]] = np.nan
    found[128:] *= -1
    return found


_F8: Final = _eight_bits()


class Numbers:
    """A numpy reader of a safetensors checkpoint. `shapes` lists every tensor, quantised ones as if dequantised."""

    def __init__(self, folder: Path, config: Mapping[str, Any]) -> None:
        self._stored: dict[str, tuple[Path, TensorEntry]] = {
            name: (path, entry) for path in weight_files(folder) for name, entry in read_header(path).items()
        }
        known = contents({name: entry.shape for name, (_, entry) in self._stored.items()}, config, folder)
        self.shapes, self.packed = known.shapes, known.packed
        self._folder = folder
        self._presence = Presence.of(folder)
        self._files = SteadyFiles(growing=self._presence is not None)

    def rows(self, name: str, first: int, count: int) -> np.ndarray:
        """Read rows of a matrix, or elements of a vector, as float32. Raises ModelError."""
        rest = self.shapes[name][1:]
        start, shape = (first, *(0 for _ in rest)), (count, *rest)
        packed = self.packed.get(name)
        found = self._block(name, start, shape) if packed is None else packed.read(self._block, start, shape)
        if not math.isfinite(found.sum(dtype=np.float64)):
            raise ModelError(f"{self._folder}: tensor {name} holds numbers that are not finite; fetch the model again")
        return found

    def factors(self, name: str, first: int, count: int) -> Factors:
        """Read rows of a quantised matrix as codes and scales, without dequantising. Raises ModelError."""
        packed = self.packed[name]
        assert isinstance(packed, QuantisedMatrix)
        return packed.factors(self._block, (first, 0), (count, packed.shape[1]))

    def kind(self, name: str) -> str:
        """Return the ggml type for an unquantised tensor: "F16" or "BF16" if it is stored so, otherwise "F32"."""
        dtype = self._stored[name][1].dtype
        return dtype if dtype in ("F16", "BF16") else "F32"

    def check(self, name: str) -> None:
        """Raise ModelError if an unquantised tensor is stored in an integer or unsupported dtype."""
        entry = self._stored[name][1] if name not in self.packed else None
        if entry is not None and (entry.dtype not in _DTYPES or entry.dtype[0] in "IU"):
            what = f"tensor {name} is stored as {entry.dtype}, which is not converted: plan with pytorch"
            raise ModelError(f"{self._folder}: {what}")

    def close(self) -> None:
        """Close the files."""
        self._files.close()
        if self._presence is not None:
            self._presence.close()

    def _block(self, name: str, start: Shape, shape: Shape) -> np.ndarray:
        """Read a slice of a stored tensor: integers as they are, floats as float32."""
        path, entry = self._stored[name]
        raw = np.empty(shape, _DTYPES[entry.dtype])
        self._fill(raw, path, entry.offset, entry.shape, start)
        if entry.dtype == "BF16":
            return (raw.astype(np.uint32) << 16).view(np.float32)
        if entry.dtype == "F8_E4M3":
            values: np.ndarray = _F8.take(raw)
            return values
        return raw.astype(np.float32, copy=False) if entry.dtype[0] == "F" else raw

    def _fill(self, out: np.ndarray, path: Path, offset: int, whole: Shape, start: Shape) -> None:
        """Read into `out` the slice at `start` of a tensor of shape `whole`, stored at byte `offset` of the file.

        A slice of whole rows takes a single read.
        """
        each = math.prod(whole[1:]) * out.itemsize
        if out.shape[1:] != whole[1:]:
            for row in range(len(out)):
                self._fill(out[row], path, offset + (start[0] + row) * each, whole[1:], start[1:])
            return
        into, offset = out.reshape(-1).data.cast("B"), offset + (start[0] * each if start else 0)
        if self._presence is not None:
            self._presence.check(path, offset, len(into))
        self._files.read_into(path, into, offset)
