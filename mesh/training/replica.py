"""One site's copy of a training: the common model, the local progress since, and how the two are merged. No I/O.

The common state (parameters, momentum, round) is bit-identical at all sites. `lineage` is a hash of its history: two
copies with the same round and lineage are identical.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from hashlib import blake2b
from typing import Final, NamedTuple, Protocol

import numpy as np

from mesh.common import codec
from mesh.training import checkpoint
from mesh.training.arithmetic.codes import Feedback, QuantisedVector, Vector
from mesh.training.arithmetic.outer import Outer
from mesh.training.arithmetic.spans import fragment
from mesh.training.arithmetic.sparse import SparseCode
from mesh.training.checkpoint import CheckpointState
from mesh.training.options import TrainingOptions

#: A straggler's progress is kept for at most this many missed rounds in a row.
MOST_LATE: Final = 2


class Learner(Protocol):
    """The interface to a site's local model and data. Each vector holds all trained parameters, flattened."""

    @property
    def layout(self) -> Mapping[str, tuple[int, ...]]:
        """The shapes of the trained parameters, in the order of the vectors."""
        ...

    @property
    def position(self) -> int:
        """The number of batches consumed so far."""
        ...

    def read(self) -> Vector:
        """Return a copy of the local model's trained parameters as a flat vector."""
        ...

    def write(self, parameters: Vector) -> None:
        """Set the local model's trained parameters from a flat vector."""
        ...

    def buffers(self) -> checkpoint.Buffers:
        """Return a copy of the model's buffers, which sites do not synchronise."""
        ...

    def write_buffers(self, buffers: checkpoint.Buffers) -> None:
        """Set the model's buffers, ignoring names that it does not have."""
        ...

    def gradient(self) -> Vector:
        """Return the gradient of the last batch, which has not been applied."""
        ...

    def descend(self, gradient: Vector) -> None:
        """Take a step of the optimiser along this gradient."""
        ...

    def optimiser(self) -> checkpoint.Optimiser:
        """Export the local optimiser's state, for a checkpoint."""
        ...

    def resume(self, optimiser: checkpoint.Optimiser | None, position: int) -> None:
        """Skip ahead to batch `position`, and restore the optimiser's state if one is given."""
        ...


class RoundWork(NamedTuple):
    """The steps, tokens, loss and time that a site has accumulated since its update was last averaged into the model.

    `loss` is summed over the tokens.
    """

    steps: int = 0
    tokens: int = 0
    loss: float = 0.0
    seconds: float = 0.0

    def after(self, tokens: int, loss: float, seconds: float) -> RoundWork:
        """Return the totals with one more step added, whose mean loss is `loss`."""
        return RoundWork(self.steps + 1, self.tokens + tokens, self.loss + loss * tokens, self.seconds + seconds)

    def joined(self, other: RoundWork) -> RoundWork:
        """Return the field-wise sum of two records of steps, tokens, loss and time."""
        steps, tokens = self.steps + other.steps, self.tokens + other.tokens
        return RoundWork(steps, tokens, self.loss + other.loss, self.seconds + other.seconds)


class ModelCopy:
    """One site's training state: the model that all sites share, its locally trained copy, and the pending update."""

    def __init__(self, site: str, learner: Learner, options: TrainingOptions) -> None:
        self.site = site
        self.options = options
        #: Both count exchanges: see `TrainingOptions.exchanges`.
        self.round, self.rounds = 0, options.rounds * options.exchanges
        #: `offered` is the work contained in `contribution`, and `work` is what was done since.
        self.work = self.offered = RoundWork()
        #: The site's update for the current round, or None until it contributes. A sparse one is bytes.
        self.contribution: QuantisedVector | bytes | None = None
        #: The median norm per token of the sites' updates: see `means.judge`.
        self.usual = 0.0
        #: Totals over all sites: tokens trained on, and bytes sent.
        self.tokens = self.sent_bytes = 0
        #: How many batches each site has taken.
        self.positions: dict[str, int] = {}
        self._learner = learner
        self._outer = Outer(learner.read(), rate=options.rate, momentum=options.momentum)
        self.lineage = blake2b(self._outer.parameters.tobytes(), digest_size=16).digest()
        #: With the strategy `sparse`, the format of the sites' updates.
        self.sparse = SparseCode(self.size, options.density) if options.strategy == "sparse" else None
        self._reset_feedback()
        self._late = 0
        #: With `streaming`: the local parameters at the time of the last contribution.
        self._seen: Vector = self._outer.parameters[:0]

    def _reset_feedback(self) -> None:
        dense_size = 0 if self.sparse else self.size
        self._lost, self.summed = Feedback(dense_size, self.options.bits), Feedback(dense_size, self.options.bits)

    @property
    def size(self) -> int:
        """How many parameters are trained."""
        return self._outer.parameters.size

    @property
    def position(self) -> int:
        """The number of batches that this site has consumed."""
        return self._learner.position

    @property
    def span(self) -> slice:
        """The slice of the parameters that the current round synchronises.

        That is one fragment, except in the last round, which covers all so that no fragment's progress is lost.
        """
        if self._ends:
            return slice(0, self.size)
        return fragment(self.size, self.options.fragments, self.round)

    @property
    def _ends(self) -> bool:
        """Whether the present round is the last one."""
        return self.round == self.rounds - 1

    @property
    def finished(self) -> bool:
        """Whether all rounds are over."""
        return self.round >= self.rounds

    @property
    def is_parallel(self) -> bool:
        """Whether the strategy is `data_parallel`, which averages the gradients of every step."""
        return self.options.strategy == "data_parallel"

    @property
    def streams(self) -> bool:
        """Whether the strategy is `streaming`, which keeps training while the sites synchronise."""
        return self.options.strategy == "streaming"

    def contribute(self) -> None:
        """Compute and quantise this site's model update for the round, and store it in `contribution`.

        Except with the `streaming` strategy, training then pauses until `step` applies the sites' mean.
        """
        at = self.span
        if self.is_parallel:
            change = self._learner.gradient()[at]
        else:
            local = self._learner.read()[at]
            change = self._outer.parameters[at] - local
            if self.streams:
                self._seen = local.copy()
        self.contribution = self.sparse.encode(change) if self.sparse else self._lost.encode(change, at)
        self.offered, self.work = self.work, RoundWork()

    def step(
        self,
        mean: Vector,
        *,
        counted: bool,
        positions: Mapping[str, int],
        tokens: int,
        sent_bytes: int,
        usual: float,
        witness: object,
    ) -> None:
        """Finish the round: apply the sites' `mean` update to the common model and merge that into the local model.

        `counted` says whether this site's update is part of the mean. If not, it carries over to the next round, up to
        `MOST_LATE` times in a row. `witness` holds plain values that identify this mean, which are hashed into the
        lineage.
        """
        at = self.span
        if self.is_parallel:
            self._learner.descend(mean)
            self._outer.parameters = self._learner.read()
        else:
            local = self._learner.read()
            residual = self._residual(local)
            change = (self._outer.settle if self._ends else self._outer.step)(mean, at)
            self._late = 0 if counted else self._late + 1
            if self._ends:  # no later round could include the remaining local progress
                local = self._outer.parameters
            elif counted and self.streams:
                local[at] += self._outer.parameters[at] - self._seen
            elif counted:
                local[at] = self._outer.parameters[at] - residual
            elif self._late <= MOST_LATE:
                local[at] += change
            else:
                local = self._outer.parameters
            self._learner.write(local)
            if self._late > MOST_LATE:
                self.work = RoundWork()
            elif not counted:
                self.work = self.work.joined(self.offered)
        if counted:
            self._lost.sent()
            self.summed.sent()
        self.contribution, self.offered = None, RoundWork()
        self.round += 1
        self.usual = usual
        self.positions.update(positions)
        self.tokens += tokens
        self.sent_bytes += sent_bytes
        said = codec.encode([self.lineage, witness])
        self.lineage = blake2b(said, digest_size=16).digest()

    def _residual(self, local: Vector) -> Vector | np.float32:
        """Return the part of this site's change that a sparse update has left out, and that stays in the local model.

        That is the error feedback. SparseLoCo keeps it in a buffer instead and resets the local model, which then
        learns the same change again in each round until it is sent, and overshoots.
        """
        if self.sparse is None or not isinstance(self.contribution, bytes):
            return np.float32(0)
        return self.sparse.unsent(self._outer.parameters - local, self.contribution) * np.float32(self.options.decay)

    def state(self) -> CheckpointState:
        """Return the training state for this site's checkpoint, including its local optimiser and buffers.

        The parameters and momentum are references, not copies.
        """
        state = self._state({**self.positions, self.site: self._learner.position}, self._learner.optimiser())
        residual = self._outer.parameters - self._learner.read() if self.sparse else None
        return replace(state, buffers=self._learner.buffers(), residual=residual)

    def common(self) -> CheckpointState:
        """Return the part of the training state that is bit-identical at all sites.

        It is not a copy, and is valid until the next round ends. It includes the inner optimiser only with
        `data_parallel`.
        """
        return self._state(dict(self.positions), self._learner.optimiser() if self.is_parallel else None)

    def _state(self, positions: Mapping[str, int], optimiser: checkpoint.Optimiser | None) -> CheckpointState:
        about: checkpoint.CheckpointProgress = {
            "round": self.round,
            "exchanges": self.options.exchanges,
            "lineage": self.lineage.hex(),
            "usual": self.usual,
            "positions": positions,
            "tokens": self.tokens,
            "sent_bytes": self.sent_bytes,
        }
        return CheckpointState(self._outer.parameters, self._outer.momentum, about, optimiser)

    def adopt(self, state: CheckpointState) -> None:
        """Replace the model by a checkpoint's state, discarding local progress. Raises ValueError for damaged
        values.
        """
        about = state.about
        lineage, positions = bytes.fromhex(about["lineage"]), dict(about["positions"])
        # The checkpoint may be from another strategy. A partly finished round then counts as finished.
        number = -(-about["round"] * self.options.exchanges // about.get("exchanges", 1))
        self._outer.parameters, self._outer.momentum = state.parameters, state.momentum
        residual = state.residual if self.sparse else None
        self._learner.write(state.parameters if residual is None else state.parameters - residual)
        self._learner.write_buffers(state.buffers)
        self._learner.resume(state.optimiser, max(self._learner.position, positions.get(self.site, 0)))
        self.round, self.lineage, self.usual, self.positions = number, lineage, about["usual"], positions
        self.tokens, self.sent_bytes = about["tokens"], about["sent_bytes"]
        self.contribution, self._late = None, 0
        self.work = self.offered = RoundWork()
        self._reset_feedback()


def same(one: Vector, other: Vector) -> bool:
    """Whether two vectors have the same bits."""
    return one.size == other.size and bool(np.array_equal(one.view(np.uint32), other.view(np.uint32)))
