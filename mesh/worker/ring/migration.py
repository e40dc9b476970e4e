"""Live layer migration: a stage acquires its layers for the next epoch while the current ring keeps serving.

A background thread loads the new layers. They then mirror the ring like a hot standby (`mesh.worker.ring.mirror`)
whenever the ring is idle. So the next epoch starts with all layers loaded and their KV caches filled.

New layers after the stage's own take those layers' outputs. New layers before them get their inputs from the future
previous stage, over a channel that the next epoch reuses.

A stage that gives away its last layers has never produced the inputs that the next stage will need. So all its
remaining layers mirror the ring as if they were new, with their own KV caches but sharing the loaded weights.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from mesh.errors import WorkerError
from mesh.protocol.assignment import Assignment
from mesh.protocol.stage_changes import lacking, shortens
from mesh.worker.backends.contract import Backend, Loader, Progress
from mesh.worker.inbox import Interrupted
from mesh.worker.log import tell
from mesh.worker.measures.pace import StepLog
from mesh.worker.ring.cache.caches import SequenceTable
from mesh.worker.ring.cache.outputs import ActivationStore
from mesh.worker.ring.links import RingChannels
from mesh.worker.ring.mirror import NEAR, REST, FrameChannel, HotStandby, Mirror, StageInputs
from transport import Message, TransportError

#: Max rows that the new layers compute at a time. The ring occasionally waits for one such piece at most.
MAX_PIECE_ROWS: Final = 32
#: A ring that is never idle gives the new layers a quarter of its time, and lets them wait no longer than this.
STARVATION_S: Final = 0.1
#: Stop waiting for new layers that got no inputs for this long, unless the last inputs announced more.
IDLE_S: Final = 2.0
#: Also stop waiting if their lag does not shrink by the fraction `GAIN` within `CATCH_UP_S`: the ring may be faster.
CATCH_UP_S, GAIN = 60.0, 0.1


class Joinable(Protocol):
    """The part of `threading.Thread` that a layer migration uses to wait for its loader thread."""

    def is_alive(self) -> bool: ...
    def join(self) -> None: ...


#: Runs a function concurrently with the step loop. The simulator has a version in virtual time.
StartThread = Callable[[Callable[[], None]], Joinable]


def start_loader_thread(load: Callable[[], None]) -> Joinable:
    """Run `load` in a new thread."""
    thread = threading.Thread(target=load, name="migration", daemon=True)
    thread.start()
    return thread


class _LocalChannel:
    """One end of an in-process channel. Implements `mesh.worker.ring.mirror.FrameChannel`."""

    def __init__(self, arriving: deque[Message], leaving: deque[Message]) -> None:
        self._arriving, self._leaving = arriving, leaving

    def send(self, meta: bytes, payload: Any = b"", *, kind: int, bulk: bool = False) -> None:
        """Append a message to the other end's queue."""
        self._leaving.append(Message(kind, meta, memoryview(payload)))

    def poll(self) -> Message | None:
        """The next message, or None."""
        return self._arriving.popleft() if self._arriving else None


class _NewLayers(NamedTuple):
    """A range of layers that a migration has loaded, with its backend and caches."""

    assignment: Assignment
    backend: Backend
    caches: SequenceTable
    #: Whether these are the last layers of the stage.
    last: bool
    #: The layers' inputs, if this worker has them.
    inputs: StageInputs | None


class LayerMigration:
    """Loads and warms up the layers that a stage needs to go from assignment `before` to `after`.

    `model` and `own` are the stage's backend and sequence table, `links` the worker's channels, and `tokens` the
    stage's inputs if it is the first. Loading starts at once. Raises WorkerError if the backend cannot give away its
    last layers.
    """

    def __init__(
        self,
        before: Assignment,
        after: Assignment,
        model: Backend,
        own: SequenceTable,
        links: RingChannels,
        *,
        tokens: StageInputs | None,
        load: Loader,
        progress: Progress,
        clock: Callable[[], float] = time.monotonic,
        start_thread: StartThread = start_loader_thread,
    ) -> None:
        self.after = after
        self._before, self._own, self._links, self._tokens, self._clock = before, own, links, tokens, clock
        self._rebuilds = shortens(before, after)
        shared = model.share_weights() if self._rebuilds else None
        if self._rebuilds and shared is None:
            raise WorkerError(f"{model.numeric_class} cannot migrate the last layers of this model while it serves")
        self._new: list[_NewLayers] = []
        self._taken: list[_NewLayers] = []
        self._missed = False
        self._error: Exception | None = None
        self._stopped = False
        self._ticks: list[Callable[[], bool]] | None = None
        self._standbys: list[HotStandby] = []
        #: When the new layers last did work, and how long it took.
        self._busy, self._took_s = -math.inf, 0.0
        #: The smallest lag of the new layers so far, in rows, and when it was reached.
        self._lacked, self._lacked_at = math.inf, math.inf
        self._thread = start_thread(partial(self._run, shared, load, progress))

    def _run(self, shared: Backend | None, load: Loader, progress: Progress) -> None:
        def report(done: int, total: int) -> None:
            if self._stopped:
                raise Interrupted
            progress(done, total)

        try:
            for part in [self.after] if self._rebuilds else lacking(self._before, self.after):
                last = part.end == self.after.end
                outputs = (
                    ActivationStore() if last else ActivationStore(0)
                )  # outputs of earlier layers are consumed inside this worker
                inputs = self._own.outputs if part.start == self._before.end else self._tokens if part.first else None
                self._new.append(_NewLayers(part, load(part, shared, report), SequenceTable(outputs), last, inputs))
        except Exception as error:
            self._error = error
        self._links.wake()

    def tick(self) -> bool:
        """Let the new layers compute one piece of their backlog. Returns False if idle. Re-raises errors from
        loading.
        """
        if self._thread.is_alive():
            return False
        if self._error is not None:
            raise self._error
        if self._ticks is None:
            self.restart_wait()
            self._ticks = [tick for new in self._new for tick in self._followers(new)]
        busy, began = False, self._clock()
        for tick in tuple(self._ticks):
            try:
                busy = tick() or busy
            except TransportError:  # the other end is not a neighbour in this epoch
                self._ticks.remove(tick)
        if busy:
            self._busy = self._clock()
            self._took_s = self._busy - began
        return busy

    @property
    def is_starved(self) -> bool:
        """Whether the new layers have waited long enough to run although the ring is busy."""
        return self._clock() - self._busy > min(STARVATION_S, REST * self._took_s)

    def restart_wait(self) -> None:
        """Restart the timeouts of `ready`, because the stage that sends the inputs may have started later than this
        one.
        """
        self._lacked, self._busy = math.inf, self._clock()

    def ready(self) -> bool:
        """Whether the next epoch may start: the new layers have caught up, or are not catching up. Call after each
        tick.
        """
        if self._ticks is None:
            return False
        now, seq_ids = self._clock(), [part.seq_id for part, _ in self._own.sequences()]
        lacking = [
            max(0, self._own.num_confirmed(each) - new.caches.filled(each)) for new in self._new for each in seq_ids
        ]
        if max(lacking, default=0) < NEAR:
            return True
        if sum(lacking) < (1 - GAIN) * self._lacked:
            self._lacked, self._lacked_at = sum(lacking), now
        coming = now - self._busy < IDLE_S or any(each.steps and not each.caught_up for each in self._standbys)
        if coming and now - self._lacked_at < CATCH_UP_S:
            return False
        tell(f"the migration proceeds although the new layers lag by {sum(lacking)} positions and do not catch up")
        return True

    def _followers(self, new: _NewLayers) -> list[Callable[[], bool]]:
        """Return the tick functions that make the new layers mirror the ring; none if they have no source of inputs."""
        mirrors: list[Mirror] = []
        source: FrameChannel | None = self._links.inputs
        if new.inputs is not None:
            here, there = deque[Message](), deque[Message]()
            mirrors, source = (
                [Mirror(_LocalChannel(there, here), self._own, new.inputs, MAX_PIECE_ROWS, self._clock)],
                _LocalChannel(here, there),
            )
        if source is None:
            return []
        if new.last and self._links.growth is not None:
            mirrors.append(Mirror(self._links.growth, new.caches, new.caches.outputs, MAX_PIECE_ROWS, self._clock))
        shadow = HotStandby(
            new.assignment,
            new.backend,
            RingChannels(),
            source,
            caches=new.caches,
            step_log=StepLog(),
            clock=self._clock,
        )
        self._standbys.append(shadow)
        return [*(partial(each.tick, 1) for each in mirrors), shadow.tick]

    # -- the next epoch

    def stop(self) -> None:
        """Cancel loading and join the loader thread, which reads at most one more tensor."""
        self._stopped = True
        self._thread.join()

    def loader(self, load: Loader) -> Loader:
        """Wrap `load` so that it returns the layers that this migration has already loaded."""

        def take(a: Assignment, former: Backend | None, progress: Progress) -> Backend:
            for new in self._new:
                if _fits(new, a):
                    self._new.remove(new)
                    self._taken.append(new)
                    return new.backend
            self._missed = True
            return load(a, former, progress)

        return take

    def whole(self, after: Assignment) -> Backend | None:
        """If the migration rebuilt the whole stage `after`, hand over its caches and return its backend; else return
        None.
        """
        if not (self._rebuilds and self._new and _fits(self._new[0], after)):
            return None
        self._taken, self._new = self._new, []
        (new,) = self._taken
        for seq_id in self._own.missing_from(new.caches):
            self._own.drop(seq_id)
        self.hand_over()
        return new.backend

    def hand_over(self) -> None:
        """Merge the new layers' sequence tables into the stage's, and close the layers that were not used."""
        new = [] if self._missed else self._taken
        outputs = next((each.caches.outputs for each in new if each.last), None)
        self._own.extend([each.caches for each in new], outputs)
        for each in self._taken:
            for seq_id in each.caches.missing_from(self._own):
                each.backend.drop(seq_id)
        self.close()

    def close(self) -> None:
        """Close the loaded layers that the next epoch did not take."""
        for new in self._new:
            new.backend.close()
        self._new, self._standbys, self._ticks, self._error = [], [], None, None  # all of these refer to weights


def _fits(new: _NewLayers, a: Assignment) -> bool:
    """Whether `new` holds the shard `a`, ignoring the memory grant, which is larger during a migration."""
    return new.assignment.same_shard(replace(a, memory_bytes=new.assignment.memory_bytes))
