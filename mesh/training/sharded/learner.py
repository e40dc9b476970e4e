"""A site's local model on several devices. To the rounds it is one learner, whose step takes a batch on each device."""

from __future__ import annotations

import json
import math
import threading
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import IntEnum, auto
from functools import partial
from itertools import islice
from typing import Any, Final

import numpy as np
import safetensors.numpy
import torch

from mesh.errors import RequestError
from mesh.training.arithmetic.codes import Vector
from mesh.training.checkpoint import Buffers, Optimiser
from mesh.training.learning.learner import TorchLearner, predicted_in, tokens_in
from mesh.training.learning.program import Setup
from mesh.training.sharded.module import SCALAR_STATES, ShardedModule
from mesh.training.sharded.process_group import SiteProcessGroup
from mesh.training.sharded.ranks import RankLost
from transport import TransportError

#: What the other ranks pass for a vector that only rank 0 has.
_NOTHING: Final[Vector] = np.zeros(0, np.float32)


class _Order(IntEnum):
    """The methods that rank 0 has the other ranks call with it."""

    LEARN = auto()
    EVALUATE = auto()
    READ = auto()
    WRITE = auto()
    GRADIENT = auto()
    DESCEND = auto()
    BUFFERS = auto()
    OPTIMISER = auto()
    RESUME = auto()
    CATCH_UP = auto()
    BEGIN_TRIAL = auto()
    END_TRIAL = auto()


class ShardedLearner(TorchLearner):
    """One rank's learner. Rank 0 is used like a `TorchLearner`, with whole vectors; the others only call `follow`.

    All ranks draw the same batches, and each computes one of every `size` in a row. A checkpoint is the same as that of
    one device.
    """

    def __init__(
        self, setup: Setup, group: SiteProcessGroup, *, device: str, clip: float, name: str, tight: bool, seed: int
    ) -> None:
        """Shard what the program has made. `seed` is the same at all ranks, and orders the batches.

        It needs no other rank. Raises RequestError, or an error of FSDP2, if the program cannot be sharded.
        """
        if setup.own_schedulers:
            raise RequestError(f"{name} steps a scheduler itself: return it behind the optimiser instead")
        self._group, self._ranks, self._tight = group, group.ranks, tight
        #: The exchange thread may ask for the optimiser's state during an evaluation.
        self._lock = threading.Lock()
        self._data_state = torch.Generator().manual_seed(seed).get_state()
        with self._drawing():
            super().__init__(*setup, device=device, clip=clip, name=name)
        names = {id(each): name for name, each in self._sharded.shards.items()}
        #: The whole shapes of the optimiser's parameters, by their index in its state.
        self._state_shapes = [
            self._shapes[names[id(each)]] for settings in self._optimiser.param_groups for each in settings["params"]
        ]

    def _placed(self, optimiser: torch.optim.Optimizer, device: str) -> Mapping[str, torch.nn.Parameter]:
        self._shapes = {name: tuple(each.shape) for name, each in self.module.named_parameters()}
        self._sharded = ShardedModule(self.module, optimiser, self._group, tight=self._tight)
        return self._sharded.shards

    def compare(self) -> None:
        """Check with all ranks that their programs made the same module, and give them the buffers of rank 0."""
        digest = zlib.crc32(repr((self._shapes, self._state_shapes, self.holds_out)).encode())
        if (self._ranks.collect(digest) != digest).any():
            raise RequestError(f"{self._name} makes different modules on different devices")
        self._share_buffers()

    @property
    def layout(self) -> Mapping[str, tuple[int, ...]]:
        """The whole shapes of the trained parameters, in the order of the flat vectors."""
        return {name: self._shapes[name] for name in self._trained}

    @contextmanager
    def _drawing(self) -> Iterator[None]:
        """Run the block with random numbers that are the same at all ranks. Those of dropout differ."""
        own = torch.get_rng_state()
        torch.set_rng_state(self._data_state)
        try:
            yield
        finally:
            self._data_state = torch.get_rng_state()
            torch.set_rng_state(own)

    # -- orders

    @contextmanager
    def _together(self, order: _Order, number: int = 0) -> Iterator[None]:
        """At rank 0, have the other ranks enter the same block. Raises RankLost."""
        with self._lock:
            try:
                if not self._ranks.rank:
                    self._ranks.order(order, number)
                yield
            except TransportError as error:
                raise RankLost(str(error)) from error

    def follow(self) -> None:
        """Wait for the next order of rank 0, and carry it out."""
        code, number = self._ranks.order()
        methods: dict[_Order, Callable[[], object]] = {
            _Order.LEARN: partial(self.learn, alone=bool(number)),
            _Order.EVALUATE: self.evaluate,
            _Order.READ: self.read,
            _Order.WRITE: partial(self.write, _NOTHING),
            _Order.GRADIENT: self.gradient,
            _Order.DESCEND: partial(self.descend, _NOTHING),
            _Order.BUFFERS: partial(self.write_buffers, {}),
            _Order.OPTIMISER: self.optimiser,
            _Order.RESUME: partial(self.resume, None, number),
            _Order.CATCH_UP: partial(self.catch_up, number),
            _Order.BEGIN_TRIAL: self._begin_trial,
            _Order.END_TRIAL: partial(self._end_trial, number),
        }
        methods[_Order(code)]()

    # -- steps

    def learn(self, *, alone: bool) -> tuple[int, float]:
        """Compute the gradient of one batch on each device, as that of one large batch. See `TorchLearner.learn`."""
        with self._together(_Order.LEARN, alone):
            return super().learn(alone=alone)

    def _backward(self) -> tuple[int, float]:
        ranks = self._ranks
        with self._drawing():
            batch = self._on_device([self._next() for _ in range(ranks.size)][ranks.rank])
        tokens, weight = tokens_in(batch), predicted_in(batch)
        self._optimiser.zero_grad()
        loss, total = self._sharded.loss(partial(self._loss, batch), weight)
        share = weight / total if total else 1 / ranks.size
        self._sharded.backward(loss * (share * ranks.size))
        all_tokens, mean_loss = ranks.collect(tokens, share * float(loss.detach())).sum(0).tolist()
        return int(all_tokens), mean_loss

    def _norm(self) -> torch.Tensor:
        return self._ranks.collect(float(super()._norm())).square().sum().sqrt().float()

    def evaluate(self) -> tuple[int, float] | None:
        """Compute the held-out loss, each device on its share of the batches. See `TorchLearner.evaluate`."""
        with self._together(_Order.EVALUATE):
            self._share_buffers()
            return super().evaluate()

    def _held_out_sums(self) -> tuple[int, float]:
        ranks, count, total = self._ranks, 0, 0.0
        with self._drawing():
            batches = filter(predicted_in, self._held_out or ())
            while True:
                drawn = list(islice(batches, ranks.size))
                if not ranks.collect(len(drawn)).all():
                    break
                # FSDP2 needs a forward pass of every rank, so one that has no batch left repeats another's.
                batch = self._on_device(drawn[ranks.rank % len(drawn)])
                weight = predicted_in(batch) if ranks.rank < len(drawn) else 0
                loss, _ = self._sharded.loss(partial(self._loss, batch), weight)
                count, total = count + weight, total + weight * float(loss)
        all_count, all_total = ranks.collect(count, total).sum(0).tolist()
        return int(all_count), all_total

    def catch_up(self, steps: int) -> None:
        """Advance the learning-rate schedule of all ranks to `steps`."""
        with self._together(_Order.CATCH_UP, steps):
            super().catch_up(steps)

    def _begin_trial(self) -> None:
        with self._together(_Order.BEGIN_TRIAL):
            super()._begin_trial()

    def _end_trial(self, position: int) -> None:
        with self._together(_Order.END_TRIAL, position):
            super()._end_trial(position)

    # -- vectors and buffers

    def read(self) -> Vector:
        """Gather the trained parameters into a flat vector."""
        with self._together(_Order.READ):
            return self._ranks.gather(super().read(), list(self.layout.values()))

    def gradient(self) -> Vector:
        """Gather the last step's gradient into a flat vector."""
        with self._together(_Order.GRADIENT):
            return self._ranks.gather(super().gradient(), list(self.layout.values()))

    def write(self, parameters: Vector) -> None:
        """Set the trained parameters of all ranks from a flat vector."""
        with self._together(_Order.WRITE):
            super().write(self._ranks.scatter(parameters, list(self.layout.values())))

    def descend(self, gradient: Vector) -> None:
        """Take an optimiser step on all ranks with this flat gradient."""
        with self._together(_Order.DESCEND):
            super().descend(self._ranks.scatter(gradient, list(self.layout.values())))

    def _unused(self, gradients: Sequence[torch.Tensor]) -> list[bool]:
        return [bool(each) for each in self._ranks.collect(*super()._unused(gradients)).all(0)]

    def write_buffers(self, buffers: Buffers) -> None:
        """Set the module's buffers at all ranks."""
        with self._together(_Order.BUFFERS):
            super().write_buffers(buffers)
            self._share_buffers()

    def _share_buffers(self) -> None:
        own = {} if self._ranks.rank else dict(self.buffers())
        super().write_buffers(safetensors.numpy.load(self._ranks.share(safetensors.numpy.save(own))))

    # -- the optimiser

    def optimiser(self) -> Optimiser:
        """Gather the state of the optimiser, as one device would have it."""
        with self._together(_Order.OPTIMISER):
            own = super().optimiser()
            tensors = dict(own.tensors)
            for name in sorted(tensors):
                if shape := self._sharded_shape(name):
                    whole = self._ranks.gather(tensors[name].reshape(-1), [shape])
                    tensors[name] = whole if self._ranks.rank else whole.reshape(shape)
            return Optimiser(tensors, own.plain)

    def _sharded_shape(self, name: str) -> tuple[int, ...]:
        """Return the whole shape of the optimiser's state `INDEX.KEY`, or () if that state is not sharded."""
        index, _, key = name.partition(".")
        return () if key in SCALAR_STATES or int(index) >= len(self._state_shapes) else self._state_shapes[int(index)]

    def resume(self, optimiser: Optimiser | None, position: int) -> None:
        """Skip ahead to batch `position` and restore the optimiser, at all ranks. See `TorchLearner.resume`."""
        with self._together(_Order.RESUME, position), self._drawing():
            super().resume(self._scattered(optimiser), position)

    def _scattered(self, optimiser: Optimiser | None) -> Optimiser | None:
        """Return this rank's shard of the optimiser state that rank 0 passes."""
        ranks, tensors = self._ranks, optimiser.tensors if optimiser else {}
        cut = [name for name, each in tensors.items() if each.ndim and each.shape == self._sharded_shape(name)]
        plain, cut = json.loads(ranks.share(json.dumps([optimiser and optimiser.plain, cut]).encode()))
        if plain is None:
            return None
        rest = {name: np.array(tensors[name]) for name in tensors.keys() - cut}
        own: dict[str, Any] = safetensors.numpy.load(ranks.share(safetensors.numpy.save(rest)))
        for name in cut:
            shape = self._sharded_shape(name)
            shard = ranks.scatter(tensors.get(name, _NOTHING).reshape(-1), [shape])
            own[name] = shard.reshape(shard.size // max(1, math.prod(shape[1:])), *shape[1:])
        return Optimiser(own, plain)
