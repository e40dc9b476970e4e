"""Two stages far apart in virtual time: the real scheduler, the real sampler, and a draft model that errs as told."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence

import msgpack
import numpy as np

from mesh.protocol.worker import WorkerRequest
from mesh.worker.backends.contract import BatchOutput
from mesh.worker.ring.cache.caches import SequenceTable
from mesh.worker.ring.frames import ResultFrame, StepFrame
from mesh.worker.ring.sampler import SampledToken, Sampler
from mesh.worker.ring.sampling import sample
from mesh.worker.ring.scheduling.scheduler import Scheduler
from mesh.worker.speculative.model import DraftModel

CONTEXT, VOCAB = 600, 97


def novel(tokens: Sequence[int]) -> int:
    """A text that repeats nothing."""
    return random.Random(str(tokens)).randrange(VOCAB)


class Clock:
    """Virtual seconds."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


class Guesser:
    """A backend whose tokens are the right ones with a chance of `right`, which depends on the text alone.

    It is given the end of a long text, and `before` tells what was before that.
    """

    vocab = VOCAB

    def __init__(self, clock: Clock, right: float, step_s: float, says: Callable[[Sequence[int]], int]) -> None:
        self.held: dict[int, list[int]] = {}
        self.before: Callable[[int], list[int]] = lambda number: []
        self._clock, self._right, self._step_s, self._says = clock, right, step_s, says

    def forward(self, parts, *, tokens):
        assert max(tokens) < self.vocab
        self._clock.now += self._step_s * (1 + (len(tokens) - len(parts)) * 0.7)  # as a processor does it
        logits, row = [], 0
        for part in parts:
            held = self.held.setdefault(part.seq_id, [])
            assert part.position <= len(held)
            held[part.position :] = tokens[row : row + part.num_tokens]
            row += part.num_tokens
            ends = range(len(held) - part.num_logits + 1, len(held) + 1)
            logits += [
                np.eye(VOCAB, dtype=np.float32)[self._guess(self.before(part.seq_id) + held[:end])] for end in ends
            ]
        return BatchOutput(logits=np.array(logits) if logits else None)

    def _guess(self, text):
        errs = random.Random(str(text[::-1])).random() >= self._right
        return (self._says(text) + errs) % VOCAB

    def drop(self, number):
        del self.held[number]

    def drop_all(self):
        self.held.clear()


class FarRing:
    """`one_way_s` between the stages; a step takes each `step_s`, and `row_s` more for every row after the first.

    `shared`: both stages have one processor together, and take twice as long while both compute.
    """

    def __init__(
        self,
        *,
        right: float | None = 0.9,
        one_way_s=0.04,
        step_s=0.028,
        row_s=0.003,
        draft_s=0.008,
        says=novel,
        context=CONTEXT,
        requests=8,
        shared=False,
    ) -> None:
        self.clock = Clock()
        self.backend = None if right is None else Guesser(self.clock, right, draft_s, says)
        drafts = None if self.backend is None else DraftModel(self.backend, sample, vocabulary=VOCAB, clock=self.clock)
        self.scheduler = Scheduler(context=context, stages=2, requests=requests, drafts=drafts, clock=self.clock)
        if drafts is not None:
            running, began = self.scheduler._running, drafts._began
            self.backend.before = lambda number: running[number].tokens[: began[number]] if number in running else []
        self.sampler = Sampler(sample, context, self.clock)
        self.tokens: dict[str, list[SampledToken]] = {}
        #: When each of them was sampled.
        self.times: dict[str, list[float]] = {}
        #: What happens later, and when, in order.
        self.later: deque[tuple[float, Callable[[], None]]] = deque()
        #: Rows that the last stage computed, and that came too late for it to be of use.
        self.rows = self.spared = 0
        self.windows: list[int] = []
        #: The most positions of a sequence that the first stage held and was not certain of.
        self.uncertain = 0
        self._caches, self._cached = SequenceTable(), dict[int, list[int]]()
        self._held: dict[int, list[int]] = {}
        self._results: deque[tuple[float, ResultFrame]] = deque()
        #: When the last stage began its last step, and when it ends.
        self._begun_s = self._free_s = 0.0
        self._shared = shared
        self._one_way_s, self._step_s, self._row_s = one_way_s, step_s, row_s
        self._says: Callable[[Sequence[int]], int] = says

    def start(
        self, name: str, prompt: Sequence[int], count: int, *, done: Sequence[int] = (), stop=(), **sampling
    ) -> None:
        self.tokens[name], self.times[name] = [], []
        packed = msgpack.packb(sampling)
        self.scheduler.enqueue(WorkerRequest(name, (*prompt, *done), len(prompt), count, packed, tuple(stop)))

    def stop(self, name: str) -> None:
        number = self.scheduler.stop(name)
        if number is not None:
            self._drop(number)

    @property
    def held(self) -> int:
        """Positions of KV cache in the last stage, with sequences kept for their beginnings."""
        return sum(map(len, self._held.values()))

    def _drop(self, number: int) -> None:
        self._held.pop(number, None)
        self.sampler.drop(number)

    def run(self) -> float:
        """Until nothing is left to do; seconds that it took."""
        began = self.clock.now
        while True:
            while self.later and self.later[0][0] <= self.clock.now:
                self.later.popleft()[1]()
            while self._results and self._results[0][0] <= self.clock.now:
                self.scheduler.take(self._results.popleft()[1])
            work = self.scheduler.next()
            for number in self.scheduler.ended:
                self._drop(number)
            self.scheduler.ended = []
            if work is not None:
                self.clock.now += self._took_s(work.step) + self._lost_s(self._took_s(work.step))
                self._cache(work.step, work.tokens)
                self._arrive(work.step, work.tokens)
            elif not self.scheduler.draft():
                due = [each[0][0] for each in (self._results, self.later) if each]
                if not due:
                    return self.clock.now - began
                self.clock.now = max(self.clock.now, min(due))

    def said(self, name: str) -> list[int]:
        tokens = self.tokens[name]
        assert [token.ordinal for token in tokens] == list(range(tokens[0].ordinal, tokens[0].ordinal + len(tokens)))
        return [token.token for token in tokens]

    def _took_s(self, step: StepFrame) -> float:
        return self._step_s + (step.rows - 1) * self._row_s

    def _lost_s(self, took_s: float) -> float:
        """By how much a step of the first stage, and what the last one does meanwhile, take longer together."""
        now = self.clock.now
        lost_s = min(took_s, max(0.0, self._free_s - max(now, self._begun_s))) if self._shared else 0.0
        if lost_s:
            self._free_s += lost_s
            self._results = deque(
                (at + lost_s, result._replace(slowest_s=result.slowest_s + lost_s)) for at, result in self._results
            )
            for times in self.times.values():
                times[:] = [at + lost_s * (at > now) for at in times]
        return lost_s

    def _cache(self, step: StepFrame, tokens: Sequence[int]) -> None:
        """What the first stage is certain of must be the text: standbys and later epochs go on from it."""
        self._caches.enter(step)
        self._caches.computed(step)
        for part in step.parts:
            text = list(self.scheduler.text(part.seq_id))
            cached = self._cached.setdefault(part.seq_id, text[: part.position])
            cached[part.position :], tokens = tokens[: part.num_tokens], tokens[part.num_tokens :]
            num_confirmed = self._caches.num_confirmed(part.seq_id)
            assert cached[:num_confirmed] == text[:num_confirmed]
            self.uncertain = max(self.uncertain, len(cached) - num_confirmed)

    def _arrive(self, step: StepFrame, tokens: Sequence[int]) -> None:
        """The last stage's part, which depends on nothing that the first does later."""
        first = self.clock.now
        self.sampler.begin(step)
        rows, useful = {}, []
        for place, part in enumerate(step.parts):
            rows[place], tokens = tokens[: part.num_tokens], tokens[part.num_tokens :]
            if self.sampler.follows(step, place):
                useful.append(place)
            else:
                self.spared += part.num_tokens
        if not useful:
            return
        step = step.only(useful)
        logits = []
        for place, part in zip(useful, step.parts, strict=True):
            fork = next((each for each in step.forks if each.seq_id == part.seq_id), None)
            if fork is not None:
                self._held[part.seq_id] = self._held[fork.source][: fork.position]
            held = self._held.setdefault(part.seq_id, [])
            assert part.position <= len(held), "a gap in the KV cache"
            held[part.position :] = rows[place]
            assert len(held) <= part.max_len
            ends = range(len(held) - part.num_logits, len(held))
            logits += [np.eye(VOCAB, dtype=np.float32)[self._says(held[: end + 1])] for end in ends]
        self.rows += step.rows
        self.windows.append(step.rows)
        queued_s = max(0.0, self._free_s - first - self._one_way_s)
        self._begun_s = first + self._one_way_s + queued_s
        self._free_s = self._begun_s + self._took_s(step)
        sampled, found, failed = self.sampler.take(step, np.array(logits) if logits else None)
        assert not failed
        for token in found:
            self.tokens[token.request].append(token)
            self.times[token.request].append(self._free_s)
        self._results.append((self._free_s + self._one_way_s, ResultFrame(sampled, self._took_s(step), queued_s)))
