"""A site's local model in PyTorch: trains on the site's batches, and converts parameters to and from flat vectors."""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager, suppress
from copy import deepcopy
from itertools import islice
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray

from mesh.errors import EMPTY_DATA, RequestError
from mesh.training.arithmetic.codes import Vector
from mesh.training.arithmetic.means import NO_GRADIENT
from mesh.training.checkpoint import Buffers, Optimiser
from mesh.training.learning.labels import IGNORED
from mesh.training.learning.modes import start_training
from mesh.training.learning.private import PrivateSteps
from mesh.training.learning.schedule import Schedule
from mesh.training.part import NO_BATCH

#: A training has diverged after this many consecutive batches with a non-finite loss or gradient. Fewer are skipped.
MOST_UNSOUND: Final = 10
SKIPPED: Final = "batches without a finite loss or gradient were skipped"
#: How many batches are kept from a held-out iterable without a length, which may be endless.
MOST_HELD_OUT: Final = 100


class TorchLearner:
    """Trains a PyTorch module: implements `mesh.training.replica.Learner`. `name` is the user's file, for errors."""

    def __init__(  # noqa: PLR0917 - the fields of `Setup`, in their order
        self,
        module: torch.nn.Module,
        batches: Iterable[Any],
        optimiser: torch.optim.Optimizer,
        held_out: Iterable[Any] | None = None,
        schedulers: Sequence[Any] = (),
        own_schedulers: Sequence[Any] = (),
        *,
        device: str,
        clip: float,
        name: str,
        noise: float = 0.0,
    ) -> None:
        """Move the module to `device` and prepare it for training. `noise` enables DP-SGD: see `PrivateSteps`.

        The positional arguments are the fields of `program.Setup`. Raises RequestError if they have the wrong types, or
        if no parameter is trainable.
        """
        for value, kind, what in (
            (module, torch.nn.Module, "module"),
            (batches, Iterable, "iterable of batches"),
            (optimiser, torch.optim.Optimizer, "optimiser"),
        ):
            if not isinstance(value, kind):
                raise RequestError(f"{name}: {type(value).__name__} is no {what}: return a module, batches, optimiser")
        self.module = module
        start_training(module, private=bool(noise))
        parameters = self._placed(optimiser, device)
        self._trained = {name: each for name, each in parameters.items() if each.requires_grad}
        if not self._trained:
            raise RequestError(f"{name}: no parameter of the module requires a gradient, so nothing can be trained")
        known = {id(each) for group in optimiser.param_groups for each in group["params"]}
        if known.isdisjoint(map(id, self._trained.values())):
            raise RequestError(f"{name}: the optimiser has no parameter of the module: give it module.parameters()")
        self._optimiser = optimiser
        #: A parameter that the optimiser does not have is frozen, whatever its gradient.
        self._optimised = [each for each in self._trained.values() if id(each) in known]
        self._schedule = Schedule(optimiser, schedulers, own_schedulers)
        #: Non-fatal problems to show to the user.
        self.warnings: list[str] = []
        if outside := len(known - set(map(id, parameters.values()))):
            self.warnings.append(
                f"{name}: {outside} of the optimiser's parameters are not the module's: each site learns its own, and "
                f"no checkpoint has them"
            )
        endless = held_out is not None and not isinstance(held_out, Sized)
        self._held_out = list(islice(held_out or (), MOST_HELD_OUT)) if endless else held_out
        if isinstance(self._held_out, Sized) and not len(self._held_out):
            self.warnings.append(f"{name}: no batch is held out, so there is no held-out loss: the data is too short")
        #: Batches from a `trial` that will be replayed, and the batches of the current trial.
        self._unlearnt: deque[Any] = deque()
        self._tried: list[Any] | None = None
        self._given = _settings(optimiser)
        self._private = PrivateSteps(module, batches, optimiser, clip=clip, noise=noise) if noise else None
        self.batches = batches
        self._batches = self._private or batches
        self._iterator: Iterator[Any] = iter(self._batches)
        self._device = device
        self._clip = clip
        self._name = name
        self.position = 0

    def _placed(self, optimiser: torch.optim.Optimizer, device: str) -> Mapping[str, torch.nn.Parameter]:
        """Move the module to the device, and return its parameters as the optimiser has them."""
        return dict(self.module.to(device).named_parameters())

    @property
    def layout(self) -> Mapping[str, tuple[int, ...]]:
        """The shapes of the trained parameters, in the order of the flat vectors."""
        return {name: tuple(_real(each).shape) for name, each in self._trained.items()}

    def learn(self, *, alone: bool) -> tuple[int, float]:
        """Compute the gradient of the next batch, and return the batch's token count and mean loss.

        With `alone`, also take an optimiser step. A batch with a non-finite loss or gradient is skipped, because one
        such step would corrupt the optimiser's state. Raises RequestError after `MOST_UNSOUND` of them in a row.
        """
        for _ in range(MOST_UNSOUND):
            (tokens, mean_loss), norm = self._backward(), self._norm()
            if math.isfinite(mean_loss) and math.isfinite(norm):
                if alone:
                    self._step(norm)
                return tokens, mean_loss
            if (skipped := f"{self._name}: {SKIPPED}") not in self.warnings:
                self.warnings.append(skipped)
        raise RequestError(
            f"{self._name}: {MOST_UNSOUND} batches in a row had no finite loss and gradient: the training has diverged "
            f"(try a lower learning rate), or the data is damaged"
        )

    def _backward(self) -> tuple[int, float]:
        """Compute the gradient of the next batch, and return the batch's token count and mean loss."""
        batch = self._on_device(self._next())
        self.module.zero_grad()
        (self._private.begin if self._private else self._optimiser.zero_grad)()
        loss = self._loss(batch)
        loss.backward()  # type: ignore[no-untyped-call]
        if self._private:
            self._private.finish()
        return tokens_in(batch), float(loss.detach())

    @contextmanager
    def trial(self) -> Iterator[None]:
        """Undo the block's training steps afterwards: restore model, optimiser and schedulers, and replay the
        batches.
        """
        parameters, buffers, position = self.read(), self.buffers(), self.position
        optimiser = deepcopy(self.optimiser())  # on a CPU its arrays are views of the state that the steps change
        self._begin_trial()
        yield
        self._end_trial(position)
        if not position:
            self.warnings += [
                f"{self._name}: the first steps did not step {kind}: return it behind the optimiser to have it stepped"
                for kind in self._schedule.idle
            ]
        self.write(parameters)
        self.write_buffers(buffers)
        self.resume(optimiser, position)

    def _begin_trial(self) -> None:
        self._tried = []

    def _end_trial(self, position: int) -> None:
        """Go back to batch `position`, where the trial began."""
        self._unlearnt.extendleft(reversed(self._tried or ()))
        self._tried, self.position = None, position

    @property
    def holds_out(self) -> bool:
        """Whether there is held-out data for computing a validation loss."""
        return self._held_out is not None

    def evaluate(self) -> tuple[int, float] | None:
        """Return the number of held-out tokens or examples and their mean loss, or None if there are none."""
        if self._held_out is None:
            return None
        modes = {each: each.training for each in self.module.modules()}
        try:
            self.module.eval()
            with torch.no_grad():
                count, total = self._held_out_sums()
        finally:
            for each, mode in modes.items():
                each.training = mode
        return (count, total / count) if count else None

    def _held_out_sums(self) -> tuple[int, float]:
        """Return the number of held-out tokens or examples, and the sum of their losses."""
        count, total = 0, 0.0
        for batch in map(self._on_device, self._held_out or ()):
            if weight := predicted_in(batch):
                count, total = count + weight, total + weight * float(self._loss(batch))
        return count, total

    def catch_up(self, steps: int) -> None:
        """Advance the learning-rate schedule to `steps`, for a site that joins a running training."""
        self._schedule.catch_up(steps)

    @property
    def epsilon(self) -> float:
        """The differential privacy budget spent so far. 0 without DP-SGD."""
        return self._private.epsilon(self.position) if self._private and self.position else 0.0

    def _norm(self) -> torch.Tensor:
        """Return the 2-norm of the whole gradient."""
        gradients = [each.grad for each in self._optimised if each.grad is not None]
        return torch.nn.utils.get_total_norm(
            [each.coalesce().values() if each.is_sparse else each for each in gradients]
        )

    def _step(self, norm: torch.Tensor) -> None:
        if self._clip and not self._private:
            dense = []
            for each in self._optimised:
                if each.grad is not None and each.grad.is_sparse:
                    each.grad.mul_(min(1.0, self._clip / (float(norm) + 1e-6)))
                else:
                    dense.append(each)
            torch.nn.utils.clip_grads_with_norm_(dense, self._clip, norm)
        self._schedule.step()

    def _loss(self, batch: Any) -> torch.Tensor:
        module = self._private.module if self._private else self.module
        if isinstance(batch, Mapping):
            found = module(**batch)
        elif isinstance(batch, tuple | list):
            found = module(*batch)
        else:
            found = module(batch)
        loss = found.get("loss") if isinstance(found, Mapping) else getattr(found, "loss", found)
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            raise RequestError(f"{self._name}: the module has to return the loss of a batch, or something with a .loss")
        return loss

    def _next(self) -> Any:
        self.position += 1
        batch = self._unlearnt.popleft() if self._unlearnt else self._drawn()
        if self._tried is not None:  # a copy: the module or the loader may write to its tensors
            self._tried.append(_mapped(batch, torch.clone))
        return batch

    def _drawn(self) -> Any:
        with suppress(StopIteration):
            return next(self._iterator)
        self._iterator = iter(self._batches)  # with persistent workers this is the same iterator, begun again
        with suppress(StopIteration):
            return next(self._iterator)
        if self.position == 1:
            raise RequestError(f"{self._name}: {NO_BATCH}", reason=EMPTY_DATA)
        raise RequestError(
            f"{self._name}: the batches ended after {self.position - 1}: return what can begin again, as a DataLoader, "
            f"or an endless generator"
        )

    def _on_device(self, batch: Any) -> Any:
        return _mapped(batch, lambda tensor: tensor.to(self._device))

    # -- vectors

    def read(self) -> Vector:
        """Return a copy of the trained parameters as a flat vector."""
        return self._flat(lambda each: each.detach())

    def gradient(self) -> Vector:
        """Return the last batch's gradient as a flat vector, with `NO_GRADIENT` for the parameters that have none."""
        return self._flat(  # adding 0 turns a computed -0 into 0
            lambda each: torch.full_like(each, NO_GRADIENT) if each.grad is None else each.grad.to_dense() + 0.0
        )

    def _flat(self, of: Callable[[torch.nn.Parameter], torch.Tensor]) -> Vector:
        whole = torch.empty(sum(_real(each).numel() for each in self._trained.values()))
        at = 0
        for each in self._trained.values():
            numbers = _real(of(each)).reshape(-1)
            whole[at : at + len(numbers)] = numbers
            at += len(numbers)
        return whole.numpy()

    def write(self, parameters: Vector) -> None:
        """Set the trained parameters from a flat vector."""
        with torch.no_grad():
            for each, value in self._cut(parameters):
                each.copy_(value)

    def descend(self, gradient: Vector) -> None:
        """Take an optimiser step with this flat gradient."""
        parts = list(self._cut(gradient))
        for (each, value), is_unused in zip(parts, self._unused([value for _, value in parts]), strict=True):
            if is_unused:  # an optimiser leaves it alone then, without decay or momentum
                each.grad = None
                continue
            sparse = each.grad is not None and each.grad.is_sparse  # SparseAdam takes no other
            dense = value.to(each.device, each.dtype)
            each.grad = dense.to_sparse(1) if sparse else dense
        self._step(self._norm())

    def _unused(self, gradients: Sequence[torch.Tensor]) -> list[bool]:
        """Say of each parameter's gradient whether it is all `NO_GRADIENT`."""
        return [not each.any() and bool(each.signbit().all()) for each in map(_real, gradients)]

    def _cut(self, vector: Vector) -> Iterator[tuple[torch.nn.Parameter, torch.Tensor]]:
        whole, at = torch.from_numpy(np.require(vector, requirements="W")), 0
        for each in self._trained.values():
            real = _real(each)
            yield each, _like(each, whole[at : at + real.numel()].reshape(real.shape))
            at += real.numel()

    # -- buffers

    def buffers(self) -> Buffers:
        """Return a copy of the module's buffers, as float32 or integers."""
        return {name: _array(each).copy() for name, each in self._buffers().items()}

    def write_buffers(self, buffers: Buffers) -> None:
        """Set the module's buffers, skipping those whose name or shape does not match."""
        with torch.no_grad():
            for name, each in self._buffers().items() if buffers else ():
                if name in buffers and buffers[name].shape == each.shape:
                    each.copy_(torch.tensor(buffers[name]))

    def _buffers(self) -> dict[str, torch.Tensor]:
        """Return the buffers that are in the module's `state_dict`, except complex ones."""
        saved = self.module.state_dict().keys()
        return {name: each for name, each in self.module.named_buffers() if name in saved and not each.is_complex()}

    # -- the optimiser

    def optimiser(self) -> Optimiser:
        """Export the state of the optimiser and its schedulers, with tensors as float32 or integers."""
        found = self._optimiser.state_dict()
        tensors, plain = {}, {}
        for number, state in found["state"].items():
            for key, value in state.items():
                if isinstance(value, torch.Tensor):
                    tensors[f"{number}.{key}"] = _array(value)
                elif isinstance(value, int | float | str | None):
                    plain[f"{number}.{key}"] = value
        about = {"state": plain, "groups": _settings(self._optimiser), "given": self._given}
        return Optimiser(
            tensors, about | ({"schedulers": positions} if (positions := self._schedule.positions) else {})
        )

    def resume(self, optimiser: Optimiser | None, position: int) -> None:
        """Skip ahead to batch `position` and restore the optimiser. State from another kind of optimiser is ignored.

        A setting such as the learning rate keeps its saved value, unless the program now specifies a different one.
        """
        while self.position < position:  # first, because the program may step a scheduler between batches
            self._next()
        if optimiser is None:
            return
        self._restore(optimiser)
        saved = optimiser.plain.get("schedulers", ())
        if len(saved) == len(self._schedule.positions):
            self._schedule.move_to(saved)
        else:  # the checkpoint is of release 0.1, or of a program with other schedulers
            self._schedule.catch_up(position)

    def _restore(self, optimiser: Optimiser) -> None:
        state: dict[int, dict[str, Any]] = {}
        for name, value in (*optimiser.tensors.items(), *optimiser.plain["state"].items()):
            number, _, key = name.partition(".")
            state.setdefault(int(number), {})[key] = (
                torch.from_numpy(np.array(value)) if isinstance(value, np.ndarray) else value
            )
        parameters = [each for group in self._optimiser.param_groups for each in group["params"]]
        for index, values in state.items():
            for key, value in values.items():
                if index < len(parameters) and isinstance(value, torch.Tensor):
                    values[key] = _like(parameters[index], value)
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


def _real(tensor: torch.Tensor) -> torch.Tensor:
    """View a complex tensor as a real one with a last dimension of 2. Other tensors are returned unchanged."""
    return torch.view_as_real(tensor.detach().resolve_conj()) if tensor.is_complex() else tensor


def _like(parameter: torch.Tensor, numbers: torch.Tensor) -> torch.Tensor:
    """Convert a tensor of (real, imaginary) pairs back to complex if `parameter` is complex. The inverse of `_real`."""
    if parameter.is_complex() and numbers.shape == (*parameter.shape, 2):
        return torch.complex(numbers[..., 0], numbers[..., 1]).to(parameter.dtype)
    return numbers


def _mapped(batch: Any, change: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """Apply `change` to every tensor in a nested batch."""
    if isinstance(batch, torch.Tensor):
        return change(batch)
    if isinstance(batch, Mapping):
        return {key: _mapped(value, change) for key, value in batch.items()}
    if isinstance(batch, tuple | list):
        make = getattr(batch, "_make", type(batch))  # a named tuple takes its fields one by one
        return make(_mapped(value, change) for value in batch)
    return batch


def _array(tensor: torch.Tensor) -> NDArray[Any]:
    tensor = _real(tensor.detach().to_dense().cpu())
    return (tensor.float() if tensor.is_floating_point() else tensor).numpy()


def _settings(optimiser: torch.optim.Optimizer) -> list[dict[str, Any]]:
    """Return the hyperparameters of each of an optimiser's parameter groups, normalised by a JSON round trip.

    Values that JSON cannot represent become None.
    """
    groups = [
        {key: value if _is_plain(value) else None for key, value in group.items() if key != "params"}
        for group in optimiser.param_groups
    ]
    return list(json.loads(json.dumps(groups)))


def _is_plain(value: Any) -> bool:
    if isinstance(value, tuple | list):
        return all(map(_is_plain, value))
    return isinstance(value, int | float | str | None)


def predicted_in(batch: Any) -> int:
    """Return the number of tokens or examples that a batch's loss is averaged over."""
    labels = batch.get("labels") if isinstance(batch, Mapping) and "input_ids" in batch else None
    if isinstance(labels, torch.Tensor) and labels.ndim == 2:
        return int((labels[:, 1:] != IGNORED).sum())
    return tokens_in(batch)


def tokens_in(batch: Any) -> int:
    """Count a batch's tokens: the elements of its first tensor, or its examples if that tensor holds floats."""
    if isinstance(batch, Mapping):
        batch = batch.get("input_ids", next(iter(batch.values()), None))
    while isinstance(batch, tuple | list) and batch:
        batch = batch[0]
    if not isinstance(batch, torch.Tensor) or not batch.ndim:
        return 1
    return max(1, len(batch) if batch.is_floating_point() else batch.numel())
