"""A weight matrix in the layout in which its device multiplies fastest. Only one layout is kept.

On CPUs that is oneDNN's blocked one. Measured with the small model's matrices on two cores of an AMD EPYC (AVX-512,
GB/s of weights read for one row, before and after): float32 11 to 15 with one thread and 11.6 to 24 with two (torch's
own product of a matrix and one row does not use the second), bfloat16 8.7 to 15 and 12 to 25. But a call takes 40 us
more than torch's own, which a small matrix does not bring in. With one thread on an EPYC with AVX2 alone, microseconds
for 1 and 8 rows: 324 and 1098 packed, 276 and 856 plain for a matrix of 3.4 MiB; 1058 and 2216, 1126 and 2626 for one
of 6.8 MiB.

A CPU without instructions for 16-bit numbers multiplies them at a fifth of float32's speed as soon as there are several
rows. There a block of the weight that fits a cache is widened to float32 and multiplied at once. The same EPYC, 6.8 MiB
in float32, milliseconds for 1, 2, 4, 8 and 16 rows: 1.4, 2.1, 6.5, 11.6 and 25.5 as it is, 1.4, 2.8, 2.9, 2.7 and 3.1
widened.

MKL takes nearly as long for two to seven rows as for eight, unless the weight is its left factor: then it multiplies
without copying the weight first. With one thread of that EPYC, in microseconds, for 2 and 4 rows: 1243 and 2395 as
`linear`, 1600 and 2336 packed, 882 and 812 with the weight on the left, for 6.8 MiB in float32. Weights that are less
wide than high gain nothing.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import torch
from torch.nn import functional

#: With one thread, matrices of fewer bytes are left as they are.
PACKED_BYTES: Final = 16 << 20
#: For more than one row but fewer than this, the weight is the left operand.
FEW_ROWS: Final = 8
#: From this many rows on, oneDNN multiplies an unpacked float32 weight: a quarter faster than MKL on an AMD EPYC.
MANY_ROWS: Final = 64
#: From this many rows on, 16-bit weights are upcast to float32 if the CPU has no 16-bit multiplication.
WIDENED_ROWS: Final = 3
#: Weights that are widened at a time: half a MiB of float32.
_WIDENED: Final = 2**17


class WeightMatrix:
    """A linear layer: `x @ weight.T + bias` for x [n, columns], weight [rows, columns], bias [rows] or None."""

    __slots__ = ("_weight", "_widens", "bias", "packed", "shape")

    def __init__(self, weight: torch.Tensor, bias: torch.Tensor | None = None) -> None:
        self.bias = bias
        self.shape: tuple[int, int] = (weight.shape[0], weight.shape[1])
        on_cpu = weight.device.type == "cpu" and weight.numel() > 0
        pays = weight.nbytes >= PACKED_BYTES or torch.get_num_threads() > 1 or weight.dtype != torch.float32
        self.packed = on_cpu and pays and packs(weight.dtype)
        self._widens = on_cpu and weight.dtype.itemsize == 2 and not self.packed
        self._weight = _pack(weight) if self.packed else weight

    def __call__(self, x: torch.Tensor) -> torch.Tensor:
        if self.packed:
            product: torch.Tensor = torch.ops.mkldnn._linear_pointwise(x, self._weight, self.bias, "none", [], "")
            return product
        if self._widens and x.shape[0] >= WIDENED_ROWS:
            return self._widened(x)
        return _product(x, self._weight, self.bias)

    def _widened(self, x: torch.Tensor) -> torch.Tensor:
        wide = x.float()
        blocks = self._weight.split(max(_WIDENED // self.shape[1], 32))
        whole = torch.cat([_product(wide, block.float()) for block in blocks], 1)
        return (whole if self.bias is None else whole.add_(self.bias)).to(x.dtype)

    def dense(self) -> torch.Tensor:
        """The weight as a plain tensor [rows, columns]: a copy where it is packed."""
        return self._weight.to_dense() if self.packed else self._weight

    @property
    def nbytes(self) -> int:
        """Bytes of weight and bias."""
        bias = 0 if self.bias is None else self.bias.nbytes
        return self.shape[0] * self.shape[1] * self._weight.element_size() + bias


def _product(x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None) -> torch.Tensor:
    """`x @ weight.T + bias`, whichever way is faster on the weight's device."""
    plain = weight.dtype == torch.float32 and weight.device.type == "cpu"
    if plain and x.shape[0] >= MANY_ROWS and weight.numel() and packs(weight.dtype):
        many: torch.Tensor = torch.ops.mkldnn._linear_pointwise(x, weight, bias, "none", [], "")
        return many
    if not (plain and weight.shape[0] >= weight.shape[1] and 1 < x.shape[0] < FEW_ROWS):
        return functional.linear(x, weight, bias)
    product = torch.mm(weight, x.t()).t().contiguous()
    return product if bias is None else product.add_(bias)


def _pack(weight: torch.Tensor) -> Any:
    return torch.ops.mkldnn._reorder_linear_weight(weight, 1)


@cache
def packs(dtype: torch.dtype) -> bool:
    """Whether PyTorch's oneDNN (mkldnn) product with prepacked weights works correctly on this CPU for `dtype`."""
    available = bool(torch.backends.mkldnn.is_available())  # type: ignore[no-untyped-call]
    if not available or dtype not in (torch.float32, torch.bfloat16):
        return False
    weight = torch.arange(-64, 64, dtype=dtype).reshape(8, 16) / 64
    x = torch.arange(16, dtype=dtype).reshape(1, 16) / 16
    try:
        product = torch.ops.mkldnn._linear_pointwise(x, _pack(weight), None, "none", [], "")
    except RuntimeError, AttributeError:  # no such operator, or the CPU lacks the instructions
        return False
    return torch.allclose(product, functional.linear(x, weight), atol=1e-2)
