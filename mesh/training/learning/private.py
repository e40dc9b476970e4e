"""DP-SGD with opacus: each example's gradient is clipped to a max norm, and noise is added to their sum.

So a model update does not reveal whether an example was in the data (Abadi et al., 2016, arXiv:1607.00133).
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sized
from typing import Any

import torch
from torch.utils.data import DataLoader

from mesh.errors import RequestError
from mesh.processes.interpreter import pip_install


class PrivateSteps:
    """Wraps a module, its batches and its optimiser for DP-SGD. Compute losses with `module`; iterate for batches."""

    def __init__(
        self, module: torch.nn.Module, batches: Any, optimiser: torch.optim.Optimizer, *, clip: float, noise: float
    ) -> None:
        """Set up DP-SGD with opacus. Raises RequestError if opacus cannot be used.

        `clip` is the max norm of an example's gradient, and `noise` the noise's standard deviation as a multiple of it.
        """
        try:
            from opacus import PrivacyEngine
        except ImportError:
            raise RequestError(f"noise: opacus is missing at this site: {pip_install('opacus')}") from None
        if not isinstance(batches, DataLoader) or not hasattr(batches.dataset, "__len__") or not clip:
            raise RequestError("noise needs examples in a DataLoader with a length, and a clip above 0")
        # The first layer's input is data, which needs no gradient.
        warnings.filterwarnings("ignore", "Full backward hook is firing")
        self._noise = noise
        self._examples = len(batches.dataset)
        self._rate = 1 / len(batches)
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # opacus warns of a non-cryptographic random generator
                self.module, self._optimiser, self._sampled = PrivacyEngine().make_private(
                    module=module, optimizer=optimiser, data_loader=batches, noise_multiplier=noise, max_grad_norm=clip
                )
        except Exception as error:  # such as for a layer that opacus does not support
            raise RequestError(f"noise: opacus cannot train this module: {error}") from None

    def __iter__(self) -> Iterator[Any]:
        """Iterate once over the data in randomly sampled batches, skipping empty ones."""
        return (batch for batch in self._sampled if _size(batch))

    def begin(self) -> None:
        """Clear the gradients of the last batch."""
        self._optimiser.zero_grad(set_to_none=True)

    def finish(self) -> None:
        """Replace the gradients of the last backward pass with clipped and noised ones."""
        self._optimiser.pre_step()

    def epsilon(self, steps: int) -> float:
        """Return the privacy budget spent after `steps` steps, for delta = 1 / the number of examples."""
        from opacus.accountants import RDPAccountant

        accountant = RDPAccountant()
        accountant.history = [(self._noise, self._rate, steps)]
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the bound may be loose after few steps
            return float(accountant.get_epsilon(1 / self._examples))


def _size(batch: Any) -> int:
    """Return the number of examples in a collated batch: the length of its first tensor, array or list of texts."""
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    if isinstance(batch, tuple | list) and batch and not isinstance(batch[0], str | bytes | int | float | None):
        return _size(batch[0])
    if isinstance(batch, torch.Tensor) and not batch.ndim:
        return 1
    return len(batch) if isinstance(batch, Sized) else 1
