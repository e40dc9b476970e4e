"""Sets up a site's `SiteWeights` and its store process."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import trio

from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.daemon.jobs.fetch import HubFetch
from mesh.daemon.jobs.model import Inspector
from mesh.models.hub import offline
from mesh.models.remote.outline import prune_outlines
from mesh.processes.interpreter import python_module
from mesh.weights.calls import StoredModel
from mesh.weights.disk import free_bytes
from mesh.weights.eviction import Disk, announced
from mesh.weights.locate import exists
from mesh.weights.same_machine import SameMachine, default_folder
from mesh.weights.texts import prune
from transport.place import BindAddress

#: How often the free disk space is read until the store runs, which then reports it.
DISK_S = 30.0


@asynccontextmanager
async def open_weights(
    site: str,
    folder: Path,
    inspector: Inspector,
    *,
    place: BindAddress,
    limit_bytes: int,
    rate_bytes_per_s: int,
    models: Path | None,
    texts: Path,
    published: Path,
    withhold: Sequence[str],
    delay_s: Callable[[str], float],
    publish: Callable[[dict[str, Any]], None],
    held: Callable[[], Mapping[str, Any]],
    sent: Callable[[str, int, float], None],
    trust_weights: Sequence[str],
    trust_texts: Sequence[str] | None,
    outlines: Path,
    download_drafts: bool = False,
    keeps_spares: bool = True,
) -> AsyncIterator[SiteWeights]:
    """Create and yield the site's `SiteWeights`. The store process starts lazily, unless an earlier run left models.

    The callback `sent(site, bytes, seconds)` reports the throughput of weights sent to a site. `outlines` is the folder
    in which the inspector looks for the outlines of hub models.
    """
    options = {"--place": json.dumps(place), "--limit-bytes": limit_bytes, "--rate": rate_bytes_per_s}
    words = [str(word) for option in options.items() for word in option]
    online = models is None and not offline()
    words += ["--online"] if online else []
    words += [] if keeps_spares else ["--no-spares"]
    command = python_module("mesh.weights.process", str(folder), *words)
    has_folder = exists(str(folder))
    await trio.to_thread.run_sync(prune, texts)
    await trio.to_thread.run_sync(prune_outlines, outlines)
    weights: SiteWeights

    def changed(rows: list[StoredModel], cache: dict[str, int]) -> None:
        weights.local.store_changed(rows, cache)

    async def announce_disk() -> None:
        while not store.runs:
            with suppress(OSError):
                disk = Disk(0, await trio.to_thread.run_sync(free_bytes, folder, abandon_on_cancel=True), limit_bytes)
                weights.local.disk_changed(announced(disk, hub_rate=0 if online else None))
            await trio.sleep(DISK_S)

    store = StoreProcess(command, changed, sent)
    weights = SiteWeights(
        site,
        store,
        inspector,
        models=models,
        texts=texts,
        published=published,
        withhold=withhold,
        delay_s=delay_s,
        publish=publish,
        held=held,
        beside=SameMachine(default_folder()),
        trust_weights=trust_weights,
        trust_texts=trust_texts,
        hub=HubFetch(outlines),
        outlines=outlines,
        sharing=folder / "sharing",
        online=online,
        download_drafts=download_drafts,
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(store.run)
        if has_folder:
            await store.ensure_running()
        nursery.start_soon(announce_disk)
        weights.begin(nursery)
        try:
            yield weights
        finally:
            nursery.cancel_scope.cancel()
