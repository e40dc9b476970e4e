"""A simulated process: a trio run of its own, driven by the virtual clock.

Each process has its own clock and its own run loop. So one can be stopped, slowed down or killed while the others go
on, and sees afterwards what a real one would: its clock has jumped, and everything that arrived meanwhile is there.

trio has no public way to drive a run from outside without threads. This module uses the generator behind `trio.run`,
and the seeded order of tasks that trio has for Hypothesis. All private names of trio are in this module.
"""

from __future__ import annotations

import gc
import logging
import math
import random
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import cache
from typing import Any, Final
from unittest.mock import patch

import trio
from trio import sleep as trio_sleep
from trio._core import _run as trio_run
from trio._core._ki import KIManager

from mesh.gossip.alarm import Alarm as RealAlarm
from simulations.clock import VirtualClock
from simulations.peers.virtual.certificates import fixed_sizes
from simulations.peers.virtual.signatures import shared_cryptography

#: A process whose run loop iterates this often at one instant, without waiting, is in an endless loop.
MAX_TURNS: Final = 20_000
#: Added to every alarm, because a sum of floats may be a little too early.
_LATER_S: Final = 1e-9


class Livelock(AssertionError):
    """Raised when a simulated process loops without ever waiting."""


@contextmanager
def deterministic(seed: int) -> Iterator[None]:
    """Make trio's scheduling depend only on `seed` within this block, and run thread calls inline.

    To run many simulations, call `gc.freeze` before the first. Otherwise the collector scans all modules each time.
    """
    before = trio_run._ALLOW_DETERMINISTIC_SCHEDULING, trio_run._r.getstate(), trio.to_thread.run_sync, trio.sleep
    collecting, frozen = gc.isenabled(), _stays_frozen()
    gc.collect()
    gc.freeze()  # existing objects are not scanned again
    trio_run._ALLOW_DETERMINISTIC_SCHEDULING = True  # type: ignore[misc]
    trio_run._r.seed(seed)
    trio.to_thread.run_sync = _run_here  # type: ignore[assignment]
    trio.sleep = _sleep
    gc.disable()  # when it runs depends on what ran before, and finalizers are part of the program
    try:
        # No file outlasts the run, so none is synced.
        with fixed_sizes(), shared_cryptography(), patch("os.fsync", lambda descriptor: None):
            yield
    finally:
        trio_run._ALLOW_DETERMINISTIC_SCHEDULING = before[0]  # type: ignore[misc]
        trio_run._r.setstate(before[1])
        trio.to_thread.run_sync, trio.sleep = before[2:]
        if not frozen:
            gc.unfreeze()
        if collecting:
            gc.enable()


def quiet() -> None:
    """Disable logging, which would cost more than the simulation, and freeze the GC: see `deterministic`."""
    logging.disable(logging.CRITICAL)
    gc.freeze()


@cache
def _stays_frozen() -> bool:
    """Whether `gc.freeze` was called before the first simulation. Counting visits every frozen object."""
    return gc.get_freeze_count() > 0


async def _run_here(work: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Replace `trio.to_thread.run_sync`: call `work` inline, so that it takes no virtual time."""
    await trio.lowlevel.checkpoint()
    return work(*arguments)


async def _sleep(seconds: float) -> None:
    """Sleep like `trio.sleep`, but without its cancel scope and exception, which are three quarters of its cost."""
    if 0 < seconds < math.inf:
        await VirtualAlarm().rings(trio.current_time() + seconds)
    else:
        await trio_sleep(seconds)


class VirtualAlarm(RealAlarm):
    """An alarm that wakes a task without a cancel scope or an exception, by registering among trio's deadlines."""

    def __init__(self) -> None:
        self._registered_deadline = math.inf
        self._runner: trio_run.Runner
        self._task: trio.lowlevel.Task | None = None

    async def rings(self, when_s: float) -> None:
        """Sleep until `when_s` on trio's clock, or until the deadline that a later call of `set` gives."""
        context = trio_run.GLOBAL_RUN_CONTEXT
        self._runner, self._task = context.runner, context.task
        self._register(when_s)
        await trio.lowlevel.wait_task_rescheduled(self._abort)

    def set(self, when_s: float) -> None:
        """Move the sleeping task's deadline to `when_s`. Does nothing if no task sleeps."""
        if self._task is not None:
            self._register(when_s)

    def _register(self, when_s: float) -> None:
        deadlines: Any = self._runner.deadlines
        if self._registered_deadline < math.inf:
            deadlines.remove(self._registered_deadline, self)
        self._registered_deadline = when_s
        if when_s < math.inf:
            deadlines.add(when_s, self)

    def _cancel(self, reason: object) -> None:
        """Wake the task. trio calls this at the deadline, as it does for a cancel scope."""
        task = self._task
        assert task is not None
        self._abort(reason)
        self._runner.reschedule(task)

    def _abort(self, reason: object) -> trio.lowlevel.Abort:
        """Remove the deadline, because the task no longer sleeps."""
        self._register(math.inf)
        self._task = None
        return trio.lowlevel.Abort.SUCCEEDED


class _OwnClock(trio.abc.Clock):
    """The clock of one simulated process. `rate` is its speed relative to the simulation's time."""

    def __init__(self, clock: VirtualClock, start_s: float, rate: float) -> None:
        self._clock = clock
        self._began_s = clock.now_s
        self._start_s = start_s
        self._rate = rate
        #: An offset of this clock alone. It may be negative.
        self.ahead_s = 0.0

    def start_clock(self) -> None:
        """Does nothing: trio's clock interface requires this method, but a simulated clock needs no setup."""

    def current_time(self) -> float:
        """The process's time, in seconds."""
        return self._start_s + (self._clock.now_s - self._began_s) * self._rate + self.ahead_s

    def run_at(self, rate: float) -> None:
        """Change the clock's rate from now on."""
        self._start_s, self._began_s = self.current_time() - self.ahead_s, self._clock.now_s
        self._rate = rate

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """The virtual seconds until `deadline`."""
        return (deadline - self.current_time()) / self._rate


class _Wakeup:
    """A stand-in for the socket pair by which other threads wake trio's event loop."""

    def __init__(self, poke: Callable[[], None]) -> None:
        self._poke = poke
        self._woken = False
        self._waiting: trio.lowlevel.Task | None = None

    def wakeup_thread_and_signal_safe(self) -> None:
        self._woken = True
        if self._waiting is not None:
            waiting, self._waiting = self._waiting, None
            trio.lowlevel.reschedule(waiting)
        self._poke()

    async def wait_woken(self) -> None:
        if not self._woken:
            self._waiting = trio.lowlevel.current_task()

            def abort(_: object) -> trio.lowlevel.Abort:
                self._waiting = None
                return trio.lowlevel.Abort.SUCCEEDED

            await trio.lowlevel.wait_task_rescheduled(abort)
        self._woken = False

    def close(self) -> None:
        """Does nothing: this stand-in has no sockets to close."""


class _Turn:
    """Holds the running process. Not a class attribute: each change would invalidate Python's lookup cache for the
    class.
    """

    def __init__(self) -> None:
        self.process: VirtualProcess | None = None


_TURN: Final = _Turn()


def running() -> VirtualProcess | None:
    """Return the simulated process whose code is executing now."""
    return _TURN.process


class VirtualProcess:
    """One simulated process on the machine of the site `place`. `main` runs until it returns or is killed.

    `rate` is the speed of its clock, 1 without drift. `on_end` is called at its end, with its exception or None.
    """

    def __init__(
        self,
        clock: VirtualClock,
        name: str,
        place: str,
        main: Callable[[], Awaitable[None]],
        *,
        rate: float = 1.0,
        on_end: Callable[[BaseException | None], None] = lambda error: None,
    ) -> None:
        self.name = name
        self.place = place
        self.alive = True
        self.started_s = clock.now_s
        #: The delay of each wake-up, which emulates a busy machine.
        self.lag_s = 0.0
        self._clock = clock
        self._on_end = on_end
        self._time = _OwnClock(clock, 1000.0, rate)
        self._scope = trio.CancelScope()
        self._calls: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._stopped_until_s = -math.inf
        self._alarm_s = math.inf
        self._inside = False
        self._over = False
        self._runner = trio_run.Runner(
            clock=self._time,
            instruments={},  # type: ignore[arg-type]  # trio asks some times a turn what is in it, and that is all
            io_manager=trio_run.TheIOManager(),  # type: ignore[attr-defined]
            system_context=copy_context(),
            ki_manager=KIManager(),
            strict_exception_groups=True,
        )
        self._runner.entry_queue.wakeup.close()
        self._runner.entry_queue.wakeup = _Wakeup(self._wake)  # type: ignore[assignment]
        self._outer_hooks = tuple(sys.get_asyncgen_hooks())
        self._runner.asyncgens.install_hooks(self._runner)
        self._hooks = tuple(sys.get_asyncgen_hooks())
        sys.set_asyncgen_hooks(*self._outer_hooks)
        self._turns = trio_run.unrolled_run(self._runner, self._main, (main,), host_uses_signal_set_wakeup_fd=True)
        self._next: Any = None
        self._wake()

    async def _main(self, main: Callable[[], Awaitable[None]]) -> None:
        with self._scope:
            await main()

    @property
    def time(self) -> Callable[[], float]:
        """The time in seconds on this simulated process's own clock, which may drift from the simulation's."""
        return self._time.current_time

    @property
    def world_s(self) -> float:
        """The simulation's global virtual time, in seconds."""
        return self._clock.now_s

    @property
    def tasks(self) -> int:
        """The number of trio tasks in the process."""
        return len(self._runner.tasks)

    @property
    def stopped(self) -> bool:
        """Whether the process is suspended, as after SIGSTOP."""
        return self._clock.now_s < self._stopped_until_s

    def call(self, function: Callable[..., object], *arguments: Any) -> None:
        """Queue a function from outside, to be called within the process when it next runs."""
        if not self._over:
            self._calls.append((function, arguments))
            self._wake()

    def deliver(self, function: Callable[..., object], *arguments: Any) -> None:
        """Like `call`, but run the process at once if it can run. Use it only as the last action of a clock event."""
        now_s = self._clock.now_s
        if _TURN.process is not None or not self.alive or self.lag_s or now_s < self._stopped_until_s:
            self.call(function, *arguments)
        else:
            self._calls.append((function, arguments))
            self._run()

    def stop(self, seconds: float, *, clock_stops: bool = False) -> None:
        """Suspend the process for a while, as SIGSTOP does. With `clock_stops` its clock pauses too, as in system
        sleep.
        """
        until_s = self._clock.now_s + seconds
        if until_s > self._stopped_until_s:
            if clock_stops:
                self._time.ahead_s -= min(seconds, until_s - self._stopped_until_s)
            self._stopped_until_s = until_s
            self._arm(until_s)

    def drift(self, rate: float) -> None:
        """Change the rate of the process's clock from now on."""
        self._time.run_at(rate)
        self._wake()

    def kill(self) -> None:
        """Kill the process. Nothing that it sends while it unwinds is delivered."""
        if not self.alive:
            return
        self.alive = False
        self._within(self._scope.cancel)
        for _ in range(MAX_TURNS):  # its own clock runs on by itself, while no time passes for others
            timeout_s = self._within(self._step)
            if timeout_s is None:
                return
            self._time.ahead_s += min(timeout_s, 3600.0) + _LATER_S
        raise Livelock(f"{self.name} does not end after it was cancelled")

    def _wake(self) -> None:
        """Schedule the process to run as soon as it can."""
        if self.alive and not self._inside:
            self._arm(self._clock.now_s + self.lag_s)

    def _arm(self, when_s: float) -> None:
        """Schedule a wake-up for `when_s`, unless an earlier one is pending."""
        if when_s < self._alarm_s:
            self._alarm_s = when_s
            self._clock.at(when_s, self._ring, when_s)

    def _ring(self, alarm_s: float) -> None:
        if alarm_s != self._alarm_s or not self.alive:
            return
        self._alarm_s = math.inf
        if self._clock.now_s < self._stopped_until_s:
            self._arm(self._stopped_until_s)
        else:
            self._run()

    def _run(self) -> None:
        """Run the process's trio event loop until all of its tasks are blocked."""
        timeout_s = self._within(self._until_idle)
        if timeout_s is None:
            self.alive = False
        elif (when_s := self._clock.now_s + timeout_s + _LATER_S) < self._alarm_s:
            self._arm(when_s)

    def _until_idle(self) -> float | None:
        runner, calls = self._runner, self._calls
        for _ in range(MAX_TURNS):
            if calls:
                self._take_calls()
            if self._next is not None and not runner.runq:  # often a call needs no task, and trio no turn
                idle_s = self._time.deadline_to_sleep_time(runner.deadlines.next_deadline())
                if idle_s > 0:
                    return idle_s
            timeout_s = self._step()
            if timeout_s is None or (timeout_s > 0 and not calls):
                return timeout_s
        raise Livelock(f"{self.name} never waits")

    def _take_calls(self) -> None:
        while self._calls:
            function, arguments = self._calls.popleft()
            function(*arguments)

    def _step(self) -> float | None:
        """Run one iteration of the run loop. Returns how long the process is idle, or None when it has ended."""
        if self._calls:
            self._take_calls()
        try:
            timeout_s = self._turns.send(self._next)
        except StopIteration:
            outcome = self._runner.main_task_outcome
            self._over = True
            self._on_end(getattr(outcome, "error", None))
            return None
        self._next = ()
        return timeout_s

    def _within[T](self, work: Callable[[], T]) -> T:
        """Call `work` in the context of this process's trio run."""
        context = trio_run.GLOBAL_RUN_CONTEXT
        context.runner = self._runner
        sys.set_asyncgen_hooks(*self._hooks)
        self._inside, _TURN.process = True, self
        try:
            return work()
        finally:
            self._inside, _TURN.process = False, None
            sys.set_asyncgen_hooks(*self._outer_hooks)
            context.__dict__.clear()


def chance_of(seed: int, *names: object) -> random.Random:
    """A random generator for one purpose, given by `names`. Its numbers do not depend on other generators' draws."""
    return random.Random("/".join(map(str, (seed, *names))))
