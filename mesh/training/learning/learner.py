"""A site's own model as PyTorch has it: takes steps on the site's batches, and gives and takes flat vectors."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray

from mesh.errors import RequestError
from mesh.training.arithmetic.codes import Vector
from mesh.training.checkpoint import Buffers, Optimiser
from mesh.training.learning.private import PrivateSteps

#: Batches in a row without a finite loss and gradient after which a training has diverged. Single ones are left out.
MOST_UNSOUND: Final = 10


class TorchLearner:
    """Implements `mesh.training.replica.Learner`. `name` is the user's file, for errors."""

    def __init__(
        self,
        module: torch.nn.Module,
        batches: Iterable[Any],
        optimiser: torch.optim.Optimizer,
        *,
        device: str,
        clip: float,
        name: str,
        noise: float = 0.0,
    ) -> None:
        """`noise` makes its steps private: see `mesh.training.learning.private`.

        Raises RequestError where these are something else, or nothing is to be trained.
        """
        for value, kind, what in (
            (module, torch.nn.Module, "module"),
            (batches, Iterable, "iterable of batches"),
            (optimiser, torch.optim.Optimizer, "optimiser"),
        ):
            if not isinstance(value, kind):
                raise RequestError(f"{name}: {type(value).__name__} is no {what}: return a module, batches, optimiser")
        self.module = module.to(device).train()
        self._trained = {name: each for name, each in module.named_parameters() if each.requires_grad}
        if not self._trained:
            raise RequestError(f"{name}: no parameter of the module requires a gradient, so nothing can be trained")
        known = {id(each) for group in optimiser.param_groups for each in group["params"]}
        if known.isdisjoint(map(id, self._trained.values())):
            raise RequestError(f"{name}: the optimiser has no parameter of the module: give it module.parameters()")
        self._optimiser = optimiser
        self._given = _settings(optimiser)
        self._private = PrivateSteps(module, batches, optimiser, clip=clip, noise=noise) if noise else None
        self._batches = self._private or batches
        self._iterator: Iterator[Any] = iter(self._batches)
        self._device = device
        self._clip = clip
        self._name = name
        self.position = 0

    @property
    def layout(self) -> Mapping[str, tuple[int, ...]]:
        """See `Learner`."""
        return {name: tuple(each.shape) for name, each in self._trained.items()}

    def learn(self, *, alone: bool) -> tuple[int, float]:
        """Take the gradient of the next batch, and, if `alone`, a step along it. Returns its tokens and mean loss.

        A batch whose loss or gradient is not finite is left out: one step along it, and the optimiser's state would
        spoil all later ones. Raises RequestError after `MOST_UNSOUND` of them.
        """
        for _ in range(MOST_UNSOUND):
            batch = self._on_device(self._next())
            (self._private.begin if self._private else self._optimiser.zero_grad)()
            loss = self._loss(batch)
            loss.backward()  # type: ignore[no-untyped-call]
            if self._private:
                self._private.finish()
            mean_loss, norm = float(loss.detach()), self._norm()
            if math.isfinite(mean_loss) and math.isfinite(norm):
                if alone:
                    self._step(norm)
                return _tokens(batch), mean_loss
        raise RequestError(
            f"{self._name}: {MOST_UNSOUND} batches in a row had no finite loss and gradient: the training has diverged "
            f"(try a lower learning rate), or the data is damaged"
        )

    @property
    def epsilon(self) -> float:
        """How private the site's data still is; 0 if that was not asked for."""
        return self._private.epsilon(self.position) if self._private and self.position else 0.0

    def _norm(self) -> torch.Tensor:
        """The length of the whole gradient."""
        return torch.nn.utils.get_total_norm([each.grad for each in self._trained.values() if each.grad is not None])

    def _step(self, norm: torch.Tensor) -> None:
        if self._clip and not self._private:
            torch.nn.utils.clip_grads_with_norm_(self._trained.values(), self._clip, norm)
        self._optimiser.step()

    def _loss(self, batch: Any) -> torch.Tensor:
        module = self._private.module if self._private else self.module
        if isinstance(batch, Mapping):
            found = module(**batch)
        elif isinstance(batch, tuple | list):
            found = module(*batch)
        else:
            found = module(batch)
        loss = found if isinstance(found, torch.Tensor) else getattr(found, "loss", None)
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            raise RequestError(f"{self._name}: the module has to return the loss of a batch, or something with a .loss")
        return loss

    def _next(self) -> Any:
        self.position += 1
        try:
            return next(self._iterator)
        except StopIteration:
            again = iter(self._batches)
            if again is not self._iterator:
                self._iterator = again
                for batch in again:
                    return batch
        if self.position == 1:
            raise RequestError(f"{self._name}: there is no batch: the site's data is empty, or too short for one")
        raise RequestError(
            f"{self._name}: the batches ended after {self.position - 1}: return what can begin again, as a DataLoader, "
            f"or an endless generator"
        )

    def _on_device(self, batch: Any) -> Any:
        if isinstance(batch, torch.Tensor):
            return batch.to(self._device)
        if isinstance(batch, Mapping):
            return {key: self._on_device(value) for key, value in batch.items()}
        if isinstance(batch, tuple | list):
            make = getattr(batch, "_make", type(batch))  # a named tuple takes its fields one by one
            return make(self._on_device(value) for value in batch)
        return batch

    # -- vectors

    def read(self) -> Vector:
        """See `Learner`."""
        return self._flat(lambda each: each.detach())

    def gradient(self) -> Vector:
        """See `Learner`."""
        return self._flat(lambda each: torch.zeros_like(each) if each.grad is None else each.grad)

    def _flat(self, of: Callable[[torch.nn.Parameter], torch.Tensor]) -> Vector:
        whole = torch.empty(sum(each.numel() for each in self._trained.values()))
        at = 0
        for each in self._trained.values():
            whole[at : at + each.numel()] = of(each).reshape(-1)
            at += each.numel()
        return whole.numpy()

    def write(self, parameters: Vector) -> None:
        """See `Learner`."""
        with torch.no_grad():
            for each, value in self._cut(parameters):
                each.copy_(value)

    def descend(self, gradient: Vector) -> None:
        """See `Learner`."""
        for each, value in self._cut(gradient):
            each.grad = value.to(each.device, each.dtype)
        self._step(self._norm())

    def _cut(self, vector: Vector) -> Iterator[tuple[torch.nn.Parameter, torch.Tensor]]:
        whole, at = torch.from_numpy(np.require(vector, requirements="W")), 0
        for each in self._trained.values():
            yield each, whole[at : at + each.numel()].reshape(each.shape)
            at += each.numel()

    # -- buffers

    def buffers(self) -> Buffers:
        """See `Learner`. In float32, or as whole numbers."""
        return {name: _array(each).copy() for name, each in self._buffers().items()}

    def write_buffers(self, buffers: Buffers) -> None:
        """See `Learner`."""
        with torch.no_grad():
            for name, each in self._buffers().items() if buffers else ():
                if name in buffers and buffers[name].shape == each.shape:
                    each.copy_(torch.tensor(buffers[name]))

    def _buffers(self) -> dict[str, torch.Tensor]:
        """Those that PyTorch saves with a module."""
        saved = self.module.state_dict().keys()
        return {name: each for name, each in self.module.named_buffers() if name in saved and not each.is_complex()}

    # -- the optimiser

    def optimiser(self) -> Optimiser:
        """See `Learner`. Tensors in float32, or as whole numbers."""
        found = self._optimiser.state_dict()
        tensors, plain = {}, {}
        for number, state in found["state"].items():
            for key, value in state.items():
                if isinstance(value, torch.Tensor):
                    tensors[f"{number}.{key}"] = _array(value)
                elif isinstance(value, int | float | str | None):
                    plain[f"{number}.{key}"] = value
        return Optimiser(tensors, {"state": plain, "groups": _settings(self._optimiser), "given": self._given})

    def resume(self, optimiser: Optimiser | None, position: int) -> None:
        """See `Learner`. The state of another kind of optimiser is left out.

        A setting, such as the learning rate, goes on as it was saved, unless the program now gives another than then.
        """
        if optimiser is not None:
            self._restore(optimiser)
        while self.position < position:
            self._next()

    def _restore(self, optimiser: Optimiser) -> None:
        state: dict[int, dict[str, Any]] = {}
        for name, value in (*optimiser.tensors.items(), *optimiser.plain["state"].items()):
            number, _, key = name.partition(".")
            state.setdefault(int(number), {})[key] = (
                torch.from_numpy(np.array(value)) if isinstance(value, np.ndarray) else value
            )
        mine = self._optimiser.state_dict()["param_groups"]
        groups = optimiser.plain["groups"]
        if len(groups) == len(mine) and all(
            each.keys() >= group.keys() for each, group in zip(mine, groups, strict=True)
        ):
            given = optimiser.plain.get("given", groups)
            for each, group, then, now in zip(mine, groups, given, self._given, strict=False):
                each |= {
                    key: value for key, value in group.items() if value is not None and then.get(key) == now.get(key)
                }
            self._optimiser.load_state_dict({"state": state, "param_groups": mine})


def _array(tensor: torch.Tensor) -> NDArray[Any]:
    tensor = tensor.detach().cpu()
    return (tensor.float() if tensor.is_floating_point() else tensor).numpy()


def _settings(optimiser: torch.optim.Optimizer) -> list[dict[str, Any]]:
    """Those of each group of parameters, as a checkpoint gives them back. None stands for what is no plain value."""
    groups = [
        {key: value if _is_plain(value) else None for key, value in group.items() if key != "params"}
        for group in optimiser.param_groups
    ]
    return list(json.loads(json.dumps(groups)))


def _is_plain(value: Any) -> bool:
    if isinstance(value, tuple | list):
        return all(map(_is_plain, value))
    return isinstance(value, int | float | str | None)


def _tokens(batch: Any) -> int:
    """By what a batch counts: the ids in its first tensor, or, where that holds other numbers, its examples."""
    if isinstance(batch, Mapping):
        batch = batch.get("input_ids", next(iter(batch.values()), None))
    while isinstance(batch, tuple | list) and batch:
        batch = batch[0]
    if not isinstance(batch, torch.Tensor) or not batch.ndim:
        return 1
    return max(1, len(batch) if batch.is_floating_point() else batch.numel())
