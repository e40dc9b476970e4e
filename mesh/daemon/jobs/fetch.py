"""Fetches a job's model from the Hugging Face hub: its outline (all but weights) before planning, then weights."""

from __future__ import annotations

import math
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Protocol
from weakref import WeakValueDictionary

import trio

from mesh.common.codec import convert
from mesh.errors import DeadlineExceeded, MeshError, ModelError, WorkerError
from mesh.models.remote.client import MAX_RATE_WAIT_S, HubUnavailable
from mesh.processes.interpreter import python_module
from mesh.processes.pipe_calls import Message, PipeCalls
from mesh.protocol.assignment import Assignment

#: The fetch process times out by itself when no data arrives. If it reports nothing for this long, it is stuck.
SILENT_S = 2 * MAX_RATE_WAIT_S
#: An outline takes a moment. The job is shown as fetching only if it takes longer than this.
QUIET_S = 15.0


class FetchListener(Protocol):
    """A progress callback: bytes done, total bytes (0 if unknown), and what the download waits for, if anything."""

    def __call__(self, done: int, total: int, waiting: str = "", /) -> None: ...


def ignore_progress(done: int, total: int, waiting: str = "") -> None:
    """A download progress callback that does nothing."""


#: Returns once a model of the hub can be inspected here. Raises ModelError and DeadlineExceeded.
Fetch = Callable[[str, FetchListener], Awaitable[None]]


class HubDownloads(Protocol):
    """The two steps in which a job gets its model from the hub. `SiteWeights` implements it."""

    async def fetch(self, model: str, listener: FetchListener) -> None:
        """Get as much of a model as planning needs. Raises ModelError and DeadlineExceeded."""

    async def download(
        self, content: str, shards: Mapping[str, Sequence[Assignment]], listener_of: Callable[[str], FetchListener]
    ) -> None:
        """Have the sites of a plan download and verify the weights. Raises ModelError.

        `content` is `ModelInfo.content`. `shards` and `listener_of` give each site's assignments and its listener.
        """


async def nothing_to_fetch(model: str, listener: FetchListener) -> None:
    """A model downloader (`Fetch`) that does nothing, for a peer whose models are all local."""


class HubFetch:
    """Downloads a model's outline (all but its weights) from the Hugging Face hub, with `python -m mesh.models.fetch`.

    Two jobs of the same model wait for one download.
    """

    def __init__(self, outlines: Path | None) -> None:
        """`outlines` is the folder for the outlines. With None, whole models go into the hub's cache instead."""
        self._outlines = outlines
        self._fetching: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()

    async def __call__(self, model: str, listener: FetchListener) -> None:
        """Download the model, and report progress to the callback `listener`.

        Raises ModelError and DeadlineExceeded.
        """
        is_shown = False

        def show(done: int, total: int, waiting: str = "") -> None:
            nonlocal is_shown
            is_shown = True
            listener(done, total, waiting)

        async def show_when_slow() -> None:
            await trio.sleep(QUIET_S)
            if not is_shown:
                listener(0, 0)

        failure = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(show_when_slow)
            try:
                async with self._fetching.setdefault(model, trio.Lock()):
                    await self._run(model, show)
            except MeshError as error:
                failure = error  # an error that crossed the nursery would come out in a group
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _run(self, model: str, listener: FetchListener) -> None:
        from mesh.models.fetch import FetchOutline, FetchProgress  # only here: most starts fetch nothing

        def on_event(message: Message) -> None:
            scope.deadline = trio.current_time() + SILENT_S
            done, total, waiting = convert(message["event"], FetchProgress)
            if waiting is not None or total:
                listener(done, total, waiting or "")

        request = FetchOutline(model, None if self._outlines is None else os.fsencode(self._outlines))
        child = PipeCalls(python_module("mesh.models.fetch"), f"the process to fetch {model}", on_line=lambda _: None)
        try:
            with trio.move_on_after(SILENT_S) as scope:
                async with child.running():
                    reply = await child.ask(request.message(), math.inf, on_event)
        except WorkerError as error:
            raise ModelError(f"{error}: submit it again") from None
        if scope.cancelled_caught:
            raise DeadlineExceeded(f"nothing more of {model} came from the hub for {SILENT_S:.0f} s: submit it again")
        if "error" in reply:
            raise (HubUnavailable if reply.get("unavailable") else ModelError)(reply["error"])
