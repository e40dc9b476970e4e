"""Averages the members' model updates in one round: a reduce-scatter followed by an all-gather. No I/O.

Each member averages one slice of the model and broadcasts the result: see `mesh.training.rounds`. Sparse updates are
sent whole to all members instead, because their mean is not sparse.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, NamedTuple, Protocol

import numpy as np

from mesh.training.arithmetic import means
from mesh.training.arithmetic.codes import QuantisedVector, Vector, decode
from mesh.training.arithmetic.spans import cut, within
from mesh.training.messages import RoundMessageKind, nonsense
from mesh.training.replica import ModelCopy


class Broadcast(Protocol):
    """A callback that broadcasts a message to every site of a training, this one included."""

    def __call__(self, kind: RoundMessageKind, head: Sequence[Any], payload: bytes = b"") -> None: ...


class SendTo(Protocol):
    """A callback that sends a message to one site of a training, which may be this one."""

    def __call__(self, to: str, kind: RoundMessageKind, head: Sequence[Any], payload: bytes = b"") -> None: ...


class Mean(NamedTuple):
    """The average of the sites' model updates in a round, with the statistics that identify faulty sites."""

    values: Vector
    #: The 2-norm of each member's update.
    lengths: list[float]
    verdict: means.AggregationWeights
    #: For each member, the number of coordinates in which it was trimmed.
    outside: list[int]


@dataclass
class RoundSum:
    """The state of one training round's all-reduce of model updates: the messages received, and the phases done."""

    #: Each participant's tokens in this round; `positions` has its batch count. Empty until the leader's SUM arrives.
    tokens: dict[str, int] = field(default_factory=dict)
    positions: dict[str, int] = field(default_factory=dict)
    #: The bytes that the participants have sent since their previous round.
    sent_bytes: int = 0
    parts: dict[str, bytes] = field(default_factory=dict)
    lengths: dict[str, list[float]] = field(default_factory=dict)
    means: dict[str, tuple[list[int], bytes]] = field(default_factory=dict)
    updates: dict[str, bytes] = field(default_factory=dict)
    _changes: list[Vector] = field(default_factory=list)
    _sent: bool = False
    _summed: bool = False
    _mean: Mean | None = None

    def awaited(self, *, sparse: bool) -> str:
        """Return the name of a member whose message is still missing, or ""."""
        steps = (self.updates,) if sparse else (self.parts, self.lengths, self.means)
        return next((name for step in steps for name in self.tokens if name not in step), "")

    def add_up(self, replica: ModelCopy, leader: str, send: SendTo, broadcast: Broadcast) -> bool:
        """Advance the all-reduce of the sites' model updates as far as possible. Returns True once it is complete.

        It does not touch the local model, so training can continue meanwhile. Raises Broken.
        """
        if self._mean is not None:
            return True
        if replica.sparse:
            return self._add_sparse(replica, leader, broadcast)
        me, number, names = replica.site, replica.round, list(self.tokens)
        slices = cut(replica.span.stop - replica.span.start, len(names))
        own = slices[names.index(me)] if me in names else slice(0, 0)
        if me in names and not self._sent:
            if not isinstance(replica.contribution, QuantisedVector):
                raise nonsense(leader, f"{me} has not contributed to round {number}")
            self._sent = True
            for name, at in zip(names, slices, strict=True):
                send(name, RoundMessageKind.PART, [number], replica.contribution.part(at))
        if me in names and not self._changes and self.parts.keys() >= set(names):
            self._changes = [_decoded(replica, name, self.parts[name], own) for name in names]
            broadcast(RoundMessageKind.LENGTHS, [number, [means.length(change) for change in self._changes]])
        if not self.lengths.keys() >= set(names):
            return False
        lengths = [_length(names, self.lengths, place) for place in range(len(names))]
        tokens = list(self.tokens.values())
        verdict = means.judge(tokens, lengths, replica.usual, clips=bool(replica.options.clip))
        if self._changes and not self._summed:
            self._summed = True
            mean, outside = means.trimmed_mean(self._changes, tokens, verdict.weights, replica.options.trim)
            coded = replica.summed.encode(mean, within(replica.span, own))
            broadcast(RoundMessageKind.MEAN, [number, outside], coded.part(slice(0, mean.size)))
        if not self.means.keys() >= set(names):
            return False
        pairs = zip(names, slices, strict=True)
        whole = np.concatenate([_decoded(replica, name, self.means[name][1], at) for name, at in pairs])
        outside = [sum(each) for each in zip(*(self.means[name][0] for name in names), strict=True)]
        self._mean = Mean(whole, lengths, verdict, outside)
        return True

    def _add_sparse(self, replica: ModelCopy, leader: str, broadcast: Broadcast) -> bool:
        """Send this site's sparse update to all, and average the updates once all are here. See `add_up`."""
        assert replica.sparse is not None
        if replica.site in self.tokens and not self._sent:
            if not isinstance(replica.contribution, bytes):
                raise nonsense(leader, f"{replica.site} has not contributed to round {replica.round}")
            self._sent = True
            broadcast(RoundMessageKind.UPDATE, [replica.round], replica.contribution)
        if not self.updates.keys() >= self.tokens.keys():
            return False
        updates = []
        for name in self.tokens:
            try:
                updates.append(replica.sparse.decode(self.updates[name]))
            except ValueError as error:
                raise nonsense(name, error) from None
        lengths = [update.length for update in updates]
        verdict = means.judge(list(self.tokens.values()), lengths, replica.usual, clips=bool(replica.options.clip))
        whole = np.zeros(replica.size, np.float32)
        for update, weight in zip(updates, verdict.weights, strict=True):
            if weight:  # skip dropped sites, since 0 * NaN is NaN
                whole[update.positions] += update.values * np.float32(weight)
        self._mean = Mean(whole, lengths, verdict, [0] * len(updates))
        return True

    def end(self, replica: ModelCopy) -> dict[str, str]:
        """Apply the averaged update to the model. Returns the sites whose updates were outliers, each with a reason."""
        assert self._mean is not None, "see `add_up`"
        names, (whole, lengths, verdict, outside) = list(self.tokens), self._mean
        tokens = list(self.tokens.values())
        replica.step(
            whole,
            counted=replica.site in names,
            positions=self.positions,
            tokens=sum(tokens),
            sent_bytes=self.sent_bytes,
            usual=verdict.usual,
            witness=[names, tokens, lengths, blake2b(whole.tobytes(), digest_size=16).digest()],
        )
        blamed = {**means.outsiders(outside, whole.size), **verdict.blamed}
        return {names[place]: why for place, why in blamed.items()}


def _decoded(replica: ModelCopy, sender: str, payload: bytes, at: slice) -> Vector:
    try:
        return decode(payload, replica.options.bits, at.stop - at.start)
    except ValueError as error:
        raise nonsense(sender, error) from None


def _length(names: list[str], squares: Mapping[str, list[float]], place: int) -> float:
    """Compute the 2-norm of one member's whole update from the squared norms of its slices."""
    total = 0.0
    for name in names:
        if len(squares[name]) != len(names):
            raise nonsense(name, "lengths of other members than take part")
        total += squares[name][place]
    return math.sqrt(total) if total >= 0 else math.nan
