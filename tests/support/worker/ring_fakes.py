"""A backend that computes nothing but notices every mistake of the loop that drives it, and engines in one process."""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace

import msgpack
import numpy as np
import torch

from mesh.daemon.host.worker_messages import from_held, to_resumed
from mesh.daemon.serving.resumption import followed, resume
from mesh.protocol.assignment import Assignment
from mesh.protocol.worker import (
    CommandReply,
    Connect,
    Epoch,
    Event,
    Neighbour,
    Prepare,
    ResumeRequest,
    StartGeneration,
    TokenEvent,
    WorkerRequest,
)
from mesh.sampling import SamplingOptions
from mesh.wire.v1 import peer_pb2
from mesh.worker.backends.contract import BatchOutput
from mesh.worker.backends.pytorch.lockstep import Lockstep
from mesh.worker.inbox import CommandQueue
from mesh.worker.ring.links import RingChannels
from mesh.worker.ring.step_loop import StepLoop
from transport import open_fabric
from transport.place import LOOPBACK

VOCAB = 97
EPOCH: Epoch = (1, "owner")


class FakeBackend:
    """Hidden states are [n, 2] float32: the token id, and a count of the layers passed. What is sampled depends on all
    tokens before.

    Asserts that positions leave no gap, and that shards are given what they need. In a group rank 0's states are
    broadcast and a sum is taken, so that real collectives run.
    """

    can_rewind = True
    prefix_ttl_rows = math.inf
    numeric_class = "fake"
    quantisation_error = (0.0, 0.0)
    weight_bytes, kv_bytes = 1000, 0
    hidden, vocab, layers_computed = 2, VOCAB, 0

    def __init__(self, assignment: Assignment) -> None:
        self.a = assignment
        self.held: dict[int, list[int]] = {}
        #: Rows of every step, and how many sequences shared it.
        self.chunks: list[int] = []
        self.shared: list[int] = []
        self.prompts: list[int] = []
        self.forks: list[tuple[int, int, int, bool]] = []
        self.loads = 1
        self.raises: Exception | None = None
        #: A token whose step raises `raises`, in the middle of the step.
        self.poison = -1
        #: A token whose rows come out as NaN.
        self.nan = -1
        self.left: Lockstep | None = None

    def forward(self, parts, *, tokens=None, states=None, group=None, timeout_s=None, on_device=False):
        rows = sum(part.num_tokens for part in parts)
        assert (tokens is not None) == (self.a.rank0 and self.a.first)
        assert (states is not None) == (self.a.rank0 and not self.a.first)
        self.left = None if group is None else self._lockstep(rows, group, timeout_s)
        if tokens is not None:
            hidden = np.array([[float(token), 0.0] for token in tokens], np.float32)
        elif states is not None:
            hidden = np.frombuffer(states, np.float32).reshape(rows, 2).copy()
        else:
            hidden = np.zeros((rows, 2), np.float32)
        assert hidden.shape == (rows, 2)
        if self.left is not None:
            hidden = self._summed(hidden, group)
        elif self.poison in hidden[:, 0]:
            raise self.raises
        hidden[hidden[:, 0] == self.nan] = np.nan
        return self._held(parts, hidden)

    def _summed(self, hidden, group):
        hidden = self.left.broadcast(torch.from_numpy(hidden))
        part = torch.full(hidden.shape, 1.0 / group.size)
        self.left.all_reduce(part)
        if self.poison in hidden[:, 0]:
            raise self.raises
        part /= group.size
        self.left.all_reduce(part)
        assert torch.isnan(part).all() or torch.allclose(part, torch.ones_like(part))
        return (hidden * part.round()).numpy()

    def _held(self, parts, hidden):
        damaged, logits, first = [], [], 0
        for place, part in enumerate(parts):
            rows = hidden[first : first + part.num_tokens]
            first += part.num_tokens
            if np.isnan(rows).any():
                damaged.append(place)
                logits += [np.full(VOCAB, np.nan)] * part.num_logits
                continue
            held = self.held.setdefault(part.seq_id, [])
            if not held:
                self.prompts.append(part.prompt_len)
            assert part.position <= len(held), f"position {part.position} where {len(held)} are held"
            del held[part.position :]
            held += [int(value) for value in rows[:, 0]]
            assert len(held) <= part.max_len
            if self.a.last and self.a.rank0:
                assert (rows[:, 1] == self.a.start).all(), "a layer was left out"
            for row in range(len(held) - part.num_logits, len(held)):
                logits.append(np.eye(VOCAB, dtype=np.float32)[following(held[: row + 1])])
        self.chunks.append(len(hidden))
        self.shared.append(len(parts))
        if self.a.last and parts[0].pooled:
            ends = np.cumsum([part.num_tokens for part in parts])
            return BatchOutput(non_finite=tuple(damaged), final_states=np.split(hidden, ends[:-1]))
        if self.a.last:
            return BatchOutput(None, np.array(logits, np.float32) if logits else None, tuple(damaged))
        onward = hidden + np.array([0.0, self.a.end - self.a.start], np.float32)
        return BatchOutput(onward.reshape(-1).view(np.uint8).data, None, tuple(damaged))

    def _lockstep(self, rows, group, timeout_s):
        return Lockstep(group, count=rows, hidden=2, wire=torch.float32, sums=2, gathers=False, timeout_s=timeout_s)

    def narrow(self, a):
        assert self.a.start <= a.start < a.end <= self.a.end
        self.a = a
        return self

    def share_weights(self):
        return FakeBackend(self.a)

    def forfeit(self):
        if self.left is not None:
            self.left.forfeit()

    def skip(self, parts, *, group, timeout_s=None):
        self._lockstep(sum(part.num_tokens for part in parts), group, timeout_s).forfeit()

    def fork(self, number, source, position, *, max_len, move):
        self.forks.append((number, source, position, move))
        assert position <= len(self.held[source])
        self.held[number] = self.held[source][:position]
        if move:
            del self.held[source]

    def drop(self, number):
        self.held.pop(number, None)

    def drop_all(self):
        self.held.clear()

    def close(self):
        pass


def following(tokens: list[int]) -> int:
    """What the fake model says after `tokens`."""
    return (sum((place + 1) * token for place, token in enumerate(tokens)) * 31 + 7) % VOCAB


def expected(prompt: list[int], count: int) -> list[int]:
    """The tokens that a run of `count` gives."""
    tokens = list(prompt)
    for _ in range(count):
        tokens.append(following(tokens))
    return tokens[len(prompt) :]


def packed(options) -> dict:
    """`options` of a request, with those of sampling as they travel, valid or not."""
    sampling = {name: value for name, value in options.items() if name in SamplingOptions.__annotations__}
    others = {name: value for name, value in options.items() if name not in sampling}
    return {**others, "sampling": msgpack.packb(sampling)}


def argmax(logits, *params) -> int:
    return int(logits.argmax())


def assignment(stage=0, stages=1, rank=0, size=1, *, epoch=EPOCH, context=4096) -> Assignment:
    return Assignment.of(
        job="job", epoch=epoch, model="fake", dtype="float32", device="cpu", threads=0, memory_bytes=0, context=context,
        stage=stage, stages=stages, start=stage, end=stage + 1, rank=rank, size=size, kv_heads=(0, 1), columns=(0, 1),
        vocabulary=(0, VOCAB if stage == stages - 1 else 0),
    )  # fmt: skip


_READINGS = itertools.count()


def _counted_time() -> float:
    """A clock that advances with each reading. Windows of drafts follow measured times, and must not follow load."""
    return next(_READINGS) / 2**16


class Seat:
    """One loop, its model and what it said."""

    def __init__(self, a: Assignment, backend: str = "memory", sample: Callable[..., int] = argmax) -> None:
        self.a = a
        self.name = f"site{a.stage}/{a.rank}"
        self.backend = backend
        self.sample = sample
        self.events: list[Event] = []
        self.inbox = CommandQueue()
        self.model: FakeBackend | None = None
        #: What was loaded, in order.
        self.loaded: list[Assignment] = []
        links = RingChannels(lambda: self.inbox.interrupted, fabrics=open_fabric, usable=lambda: (backend,))
        clock = _counted_time if backend == "memory" else time.monotonic
        self.loop = StepLoop(self.inbox, self._take, links=links, load=self._load, sample=sample, clock=clock)
        self.ids = 0

    def _take(self, *events):
        self.events += events

    def _load(self, a, former, progress):
        self.loaded.append(a)
        progress(0, 1000)
        progress(1000, 1000)
        loads = former.loads + 1 if former is not None else 1
        self.model = FakeBackend(a)
        self.model.loads = loads
        return self.model

    def tell(self, kind, *args) -> int:
        self.ids += 1
        self.inbox.put(kind(self.ids, *args))
        return self.ids

    def reply(self, id: int) -> CommandReply | None:
        return next((event for event in list(self.events) if isinstance(event, CommandReply) and event.id == id), None)

    def of(self, kind) -> list:
        return [event for event in list(self.events) if isinstance(event, kind)]

    def tokens(self, request="r") -> list[TokenEvent]:
        return [event for event in self.of(TokenEvent) if event.request == request]


class Cast:
    """Seats on one ring. `turn` drives them all in this thread (unless they run in their own)."""

    def __init__(self, sizes: list[int], *, backend="memory", epoch=EPOCH, context=4096, sample=argmax) -> None:
        self.epoch = epoch
        self.seats = [
            Seat(assignment(stage, len(sizes), rank, size, epoch=epoch, context=context), backend, sample)
            for stage, size in enumerate(sizes)
            for rank in range(size)
        ]
        self.threaded = False
        #: By seat, what it held when it was last prepared.
        self.held: dict[str, list[peer_pb2.Held]] = {}
        #: And the channels to other stages that were open then; what `neighbours` takes of them is removed.
        self.channels: dict[str, set[bytes]] = {}
        self.standbys: list[Seat] = []

    @property
    def rank0s(self) -> list[Seat]:
        return [seat for seat in self.seats if seat.a.rank0]

    @property
    def first(self) -> Seat:
        return self.seats[0]

    @property
    def last(self) -> Seat:
        return self.rank0s[-1]

    def until(self, done: Callable[[], object], within_s: float = 60.0) -> None:
        deadline = time.monotonic() + within_s
        while not done():
            assert time.monotonic() < deadline, [seat.events[-3:] for seat in self.seats]
            if self.threaded:
                time.sleep(0.001)
                continue
            for seat in (*self.seats, *self.standbys):
                seat.loop.tick()

    def settle(self) -> None:
        """Turn until nobody has anything to do."""
        idle = 0
        while idle < 3:
            idle = 0 if sum(seat.loop.tick() for seat in (*self.seats, *self.standbys)) else idle + 1

    def told(self, seat: Seat, id: int) -> CommandReply:
        self.until(lambda: seat.reply(id))
        return seat.reply(id)

    def prepare(self, seats=None) -> dict[str, bytes]:
        ids = {}
        for seat in self.seats if seats is None else seats:
            ids[seat.name] = (seat, seat.tell(Prepare, self.epoch, seat.a.to_dict(), (seat.backend,), LOOPBACK))
        bodies = {name: self.told(*pair).check() for name, pair in ids.items()}
        self.held = {name: list(map(from_held, body["held"])) for name, body in bodies.items()}
        self.channels = {name: set(body["channels"]) for name, body in bodies.items()}
        return {name: body["addresses"][ids[name][0].backend] for name, body in bodies.items()}

    def neighbours(self, addresses) -> dict[str, list[Neighbour]]:
        ends: dict[str, list[Neighbour]] = {seat.name: [] for seat in self.seats}
        rank0s = self.rank0s
        wires = []
        if len(rank0s) > 1:
            wires = [(a, b, "next", "previous") for a, b in zip(rank0s, [*rank0s[1:], rank0s[0]], strict=True)]
        for a in self.seats:
            wires += [(a, b, "shard", "shard") for b in self.seats if a.a.stage == b.a.stage and a.a.rank < b.a.rank]
        for number, (a, b, role_a, role_b) in enumerate(wires):
            key, hello = bytes([number + 1] * 32), f"{self.epoch[0]}/{number}".encode()
            still_open = self.channels[a.name] & self.channels[b.name]
            if role_a == "next" and still_open:
                hello = min(still_open)
                for one, other, role in ((a, b, role_a), (b, a, role_b)):
                    self.channels[one.name].remove(hello)
                    ends[one.name].append(Neighbour(role, 0, other.name, one.backend, b"", key, hello, open=True))
                continue
            beside = a.a.all_on_gpus and role_a == "shard"
            ends[a.name].append(
                Neighbour(role_a, b.a.rank, b.name, a.backend, addresses[b.name], key, hello, beside=beside)
            )
            ends[b.name].append(Neighbour(role_b, a.a.rank, a.name, a.backend, b"", key, hello, beside=beside))
        return ends

    def connect(self, texts=None, known=None) -> list[ResumeRequest]:
        """Under the present epoch. `texts` of requests, by name: what is held of them since an earlier one is kept.

        With `known`, by seat, nobody looks at what the workers answer when they are prepared.
        """
        addresses = self.prepare()
        if known is not None:
            self.held = {name: each.held for name, each in known.items()}
            self.channels = {name: set(each.channels) for name, each in known.items()}
        ends = self.neighbours(addresses)
        stages = [
            SimpleNamespace(workers=[SimpleNamespace(key=seat.name) for seat in self.seats if seat.a.stage == stage])
            for stage in range(self.last.a.stages)
        ]
        kept = resume(SimpleNamespace(stages=stages), self.held, texts or {})
        resumed = tuple(map(to_resumed, kept))
        ids = [(seat, seat.tell(Connect, self.epoch, tuple(ends[seat.name]), 5.0, resumed)) for seat in self.seats]
        for seat, id in ids:
            self.told(seat, id).check()
        return resumed

    def lose(self, stage: int, standby: Seat | None = None) -> None:
        """The workers of a stage are gone, and new ones take their place, or its standby."""
        for place, seat in enumerate(self.seats):
            if seat.a.stage == stage:
                seat.loop.links.close()
                self.seats[place] = standby or Seat(seat.a, seat.backend, seat.sample)

    def share_out(self, lost: int, heir: int) -> None:
        """The worker of a stage is gone, and that of the stage `heir` beside it takes over its layers."""
        layers = self.seats[lost].a
        heir_, a = self.seats[heir], self.seats[heir].a
        heir_.a = replace(a, start=min(a.start, layers.start), end=max(a.end, layers.end))
        self.seats.pop(lost).loop.links.close()
        for stage, seat in enumerate(self.seats):
            last = stage == len(self.seats) - 1
            vocabulary = (0, VOCAB if last else 0)
            seat.a = seat.a.changed(stage=stage, stages=len(self.seats), vocabulary=vocabulary)

    def stand_by(self, stage: int, standby: Seat | None = None, resumed=()) -> Seat:
        """A standby that follows a stage: a new one, or one of before the ring `resumed`. It turns with the others."""
        source = self.rank0s[max(0, stage - 1)]
        standby = standby or Seat(replace(self.rank0s[stage].a, epoch=self.epoch), source.backend, source.sample)
        standby.name = f"standby{stage}"
        self.standbys.append(standby)
        address = self.prepare([standby])[standby.name]
        # It also meets those that it will be next to.
        following, before = self.rank0s[(stage + 1) % len(self.rank0s)], self.rank0s[stage - 1]
        met = [(source, "shadow", "previous"), (following, "spare", "spare")]
        met += [(before, "spare", "spare")] if before is not source else []
        ends: dict[str, tuple[Seat, list[Neighbour]]] = {}
        for number, (seat, its, ours) in enumerate(met):
            key, hello = bytes([99] * 32), f"{self.epoch[0]}/{standby.name}/{number}".encode()
            rank = stage if its == "shadow" else 0
            there = Neighbour(its, rank, standby.name, source.backend, address, key, hello)
            here = Neighbour(ours, 0, seat.name, source.backend, b"", key, hello)
            for end, neighbour in ((seat, there), (standby, here)):
                ends.setdefault(end.name, (end, []))[1].append(neighbour)
        sent = [peer_pb2.Resumed(request=each.request, number=each.seq_id, starts=each.starts) for each in resumed]
        kept = tuple(map(to_resumed, followed(self.held[standby.name], sent, self.epoch[0])))
        ids = [(seat, seat.tell(Connect, self.epoch, tuple(told), 5.0, kept)) for seat, told in ends.values()]
        for seat, id in ids:
            self.told(seat, id).check()
        return standby

    def grow(self, lost: int, at: int) -> None:
        """The stages beside `lost` take in its layers, up to layer `at` and from there on. The ring turns on."""
        before, gone, behind = (self.rank0s[stage] for stage in (lost - 1, lost, lost + 1))
        assert gone.a.start < at < gone.a.end
        self.move_boundary(before, behind, at)

    def feed(self, source: Seat, role: str, seat: Seat) -> None:
        """Open the channel over which new layers get their inputs."""
        key, hello = bytes([98] * 32), f"{self.epoch[0]}/{role}".encode()
        address = seat.loop.links.listen((seat.backend,), LOOPBACK)[seat.backend]
        met = [
            (source, Neighbour(role, seat.a.stage, seat.name, source.backend, address, key, hello)),
            (seat, Neighbour("inputs", 0, source.name, source.backend, b"", key, hello)),
        ]
        for end, id in [(end, end.tell(Connect, self.epoch, (neighbour,), 5.0)) for end, neighbour in met]:
            self.told(end, id).check()

    def move_boundary(self, before: Seat, behind: Seat, at: int) -> None:
        """One stage gets ready to end at layer `at`, and another to begin there. The ring turns on."""
        self.feed(before, "growth", behind)
        parts = [(before, replace(before.a, end=at)), (behind, replace(behind.a, start=at))]
        asked = [
            (seat, seat.tell(Prepare, self.epoch, part.to_dict(), (seat.backend,), LOOPBACK, True))
            for seat, part in parts
        ]
        for seat, _ in asked:  # or the ring would be through with its answers before the threads have their turn
            seat.loop.tick()
            if seat.loop._migration is not None:
                seat.loop._migration._thread.join()
        for seat, id in asked:
            self.told(seat, id).check()

    def start(self, prompt, count, *, request="r", done=(), **options) -> CommandReply:
        value = WorkerRequest(request, (*prompt, *done), len(prompt), count, **packed(options))
        return self.told(self.first, self.first.tell(StartGeneration, self.epoch, value))

    def finish(self, request="r") -> list[int]:
        self.until(lambda: self.last.tokens(request) and self.last.tokens(request)[-1].finish_reason)
        return [event.token for event in self.last.tokens(request)]

    def left(self) -> list[set[int]]:
        """By seat, the sequences that are held and are not kept for their beginnings."""
        kept = self.first.loop._ring._scheduler._cache.prefixes
        return [set(seat.model.held) - set(kept) for seat in self.seats]

    def close(self) -> None:
        for seat in self.seats:
            seat.loop.links.close()
