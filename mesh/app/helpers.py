"""Runs the helper processes of a daemon (`mesh.frontend`): few, long-lived, started on demand.

There is one pool for each kind of work, so that quick work does not wait for slow work: prompts, detokenising streams
("texts"), and plans. One user never occupies all processes of a pool. If a process dies or times out, only that call
fails, and the next call starts a new process.

A call's limit is one of processor time, which depends on the call alone. A call that is merely late meets a busy
machine, and is worth repeating.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import trio

from mesh.common.fair_limiter import FairLimiter
from mesh.errors import DeadlineExceeded, MeshError, PeerBusy, WorkerError
from mesh.frontend.calls import DecodeBatch, DecodeTokens, HelperRequest, OpenTokenizer
from mesh.processes.forking import OpenProcess
from mesh.processes.interpreter import python_module
from mesh.processes.pipe_calls import CpuExceeded, NotStarted, PipeCalls

logger = logging.getLogger(__name__)

COMMAND = python_module("mesh.frontend")
#: Additional time for a helper that has to start and load a tokenizer: 2 s on a quiet machine.
LOAD_S = 60.0
#: If a tokenizer takes longer than this to load (8 s for 30 MiB, 0.5 s for 128,000 words), a separate helper
#: detokenises its streams. Otherwise all other streams would wait for the load.
SLOW_S = 1.0
#: How many such tokenizers are remembered.
MAX_SLOW = 256
#: The kinds of helpers, and how many of each there are. A process starts when all running ones are busy, so the last
#: one starts only for a second user. The streams share one: each of their calls takes 0.1 ms.
SIZES: Mapping[str, int] = {"prompts": 3, "texts": 1, "slow texts": 1, "plans": 3}
#: How long a call may wait for a free helper.
QUEUE_S = 60.0
#: How much longer than its processor time a call may take on a busy machine, and when to repeat a later one.
BUSY_S, RETRY_S = 60.0, 5
#: An abandoned call may continue for this long, because that costs less than a new process.
LEFT_S = 1.0


class _Work:
    """One pending call to a helper subprocess, with its answer or error."""

    def __init__(self, request: Any, limit_s: float) -> None:
        self.request = request
        self.limit_s = limit_s
        self.near: str = request.near
        self.answer: Mapping[str, Any] = {}
        self.error: MeshError | None = None
        self.done = trio.Event()


class HelperPool:
    """A pool of up to `size` helper processes of one kind. Start `run` in a nursery."""

    def __init__(self, kind: str, size: int, open_process: OpenProcess = trio.lowlevel.open_process) -> None:
        self._what = f"the helper for {kind}"
        self._helpers = [
            PipeCalls(COMMAND, self._what, on_line=self._log, open_process=open_process) for _ in range(size)
        ]
        self._near: dict[PipeCalls, set[str]] = {helper: set() for helper in self._helpers}
        self._idle = list(self._helpers)
        self._capacity = FairLimiter(size)
        self._nursery: trio.Nursery | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Manage the helper processes until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for helper in self._helpers:
                await nursery.start(helper.run)
            task_status.started()
            await trio.sleep_forever()

    async def call(self, request: HelperRequest[Any], limit_s: float, *, inline: bool = False) -> Mapping[str, Any]:
        """Run a request in a helper, preferably one that has loaded its tokenizer.

        `limit_s` is its processor time, without loading that tokenizer. Raises WorkerError if the helper dies,
        DeadlineExceeded beyond that limit, and PeerBusy if no helper becomes free, starts or gets the time to answer.
        An `inline` call is cheaper, but cancelling it kills the helper.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if (caller := self._capacity.try_acquire()) is None:
            with trio.move_on_after(QUEUE_S):
                caller = await self._capacity.acquire()
        if caller is None:
            raise PeerBusy(f"{self._what} was busy for {QUEUE_S:.0f} s: try again later", retry_after_s=RETRY_S)
        helper = self._choose(near := request.near)
        if near and near not in self._near[helper]:
            limit_s += LOAD_S
        work = _Work(request, limit_s)
        await (self._do if inline else self._do_in_task)(helper, work, caller)
        if work.error is not None:
            raise work.error
        return work.answer

    def release(self) -> None:
        """End the helper processes that are idle."""
        for helper in self._idle:
            helper.release()
            self._near[helper].clear()

    async def _do_in_task(self, helper: PipeCalls, work: _Work, caller: str) -> None:
        """A caller that disconnects must not end a helper that others use."""
        assert self._nursery is not None, "calls are made while `run` runs"
        scope = trio.CancelScope()

        async def do() -> None:
            with scope:
                await self._do(helper, work, caller)

        self._nursery.start_soon(do)
        try:
            await work.done.wait()
        except trio.Cancelled:
            scope.deadline = trio.current_time() + LEFT_S
            raise

    async def _do(self, helper: PipeCalls, work: _Work, caller: str) -> None:
        deadline_s = work.limit_s + BUSY_S
        try:
            message = {**work.request.message(), "limit_s": deadline_s + LEFT_S}
            work.answer = await helper.ask(message, deadline_s, cpu_s=work.limit_s)
            self._near[helper].add(work.near)
        except CpuExceeded as error:
            work.error = error
        except (DeadlineExceeded, NotStarted) as error:
            work.error = PeerBusy(f"this peer's machine is busy ({error}): try again later", retry_after_s=RETRY_S)
        except WorkerError as error:
            work.error = error
        finally:
            work.done.set()
            if not work.answer:
                self._near[helper].clear()
                with trio.CancelScope(shield=True):
                    await helper.kill().wait()
            self._idle.append(helper)
            self._capacity.release(caller)

    def _choose(self, near: str) -> PipeCalls:
        """Take an idle helper. Prefers one that has loaded `near`, then a running one, then the most recently used."""
        best = max(range(len(self._idle)), key=lambda at: (near in self._near[self._idle[at]], self._idle[at].runs, at))
        return self._idle.pop(best)

    def _log(self, line: str) -> None:
        logger.debug("%s: %s", self._what, line)


class _Joined:
    """Batches the calls to a pool with one helper.

    Waiting calls are sent in one message, because one step of a ring gives many streams a token at once.
    """

    def __init__(self, pool: HelperPool, nursery: trio.Nursery) -> None:
        self._pool = pool
        self._nursery = nursery
        self._waiting: list[_Work] = []
        self._runs = False

    async def call(self, request: DecodeTokens, limit_s: float) -> Mapping[str, Any]:
        """Queue a call for the next batch and return its answer. Arguments and errors are as in `HelperPool.call`."""
        work = _Work(request, limit_s)
        self._waiting.append(work)
        if not self._runs:
            self._runs = True
            self._nursery.start_soon(self._run)
        await work.done.wait()
        if work.error is not None:
            raise work.error
        return work.answer

    async def _run(self) -> None:
        while self._waiting:
            near = self._waiting[0].near
            works = [work for work in self._waiting if work.near == near]
            self._waiting = [work for work in self._waiting if work.near != near]
            await self._do(works)
        self._runs = False

    async def _do(self, works: Sequence[_Work]) -> None:
        batch = DecodeBatch(works[0].near, [work.request for work in works])
        try:
            found = await self._pool.call(batch, max(work.limit_s for work in works), inline=True)
        except MeshError as error:
            if len(works) > 1 and not isinstance(error, PeerBusy):
                for work in works:  # retry one by one, so that only the faulty call fails
                    await self._do([work])
                return
            for work in works:
                work.error = error
        else:
            for work, answer in zip(works, found["ok"], strict=True):
                work.answer = answer
        for work in works:
            work.done.set()


@asynccontextmanager
async def open_helpers(open_process: OpenProcess) -> AsyncIterator[HelperCalls]:
    """Open a daemon's helper pools, and yield the callable that sends operations to them."""
    pools = {kind: HelperPool(kind, size, open_process) for kind, size in SIZES.items()}
    async with trio.open_nursery() as nursery:
        for pool in pools.values():
            await nursery.start(pool.run)
        yield HelperCalls(pools, nursery)
        nursery.cancel_scope.cancel()


class HelperCalls:
    """The callable that runs operations such as tokenising and planning in the pools of helper subprocesses.

    Implements `mesh.daemon.jobs.helpers.HelperCall`.
    """

    def __init__(self, pools: Mapping[str, HelperPool], nursery: trio.Nursery) -> None:
        self._pools = pools
        self._texts = {kind: _Joined(pool, nursery) for kind, pool in pools.items()}
        self._nursery = nursery
        self._slow: dict[str, None] = {}

    async def __call__(self, request: HelperRequest[Any]) -> Mapping[str, Any]:
        """Run a request in the pool for its kind, and return the reply."""
        near = request.near
        if isinstance(request, DecodeTokens):
            return await self._texts[self._decoding_pool(near)].call(request, request.limit_s)
        answer = await self._pools[request.pool].call(request, request.limit_s)
        if isinstance(request, OpenTokenizer) and "ok" in answer:
            if answer["ok"] > SLOW_S:
                self._slow[near] = None
                if len(self._slow) > MAX_SLOW:
                    del self._slow[next(iter(self._slow))]
            # Preload the tokenizer in the detokenising helper while the weights load, so that the first token does not
            # wait for it. One that failed to load is not tried there, or all streams would wait.
            self._nursery.start_soon(self._warm, request)
        return answer

    def release(self) -> None:
        """End the idle helper processes of all pools."""
        for pool in self._pools.values():
            pool.release()

    async def _warm(self, request: OpenTokenizer) -> None:
        with suppress(MeshError):  # a call that needs the tokenizer gets the error then
            await self._pools[self._decoding_pool(request.near)].call(request, request.limit_s)

    def _decoding_pool(self, near: str) -> str:
        return "slow texts" if near in self._slow else DecodeTokens.pool
