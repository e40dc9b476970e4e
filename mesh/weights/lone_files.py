"""Transfers single files that bypass the weight cache: task data, task results and training states."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Protocol

import trio

from mesh.errors import ModelError, ModelMissing
from mesh.models.blocks.manifest import Manifest
from mesh.weights.calls import Admission, BlockSource, Emit, FetchReady
from mesh.weights.transfer.fetching import Fetch
from mesh.weights.transfer.files import FetchedFile, FileLayout, SentFile


class RunFetch(Protocol):
    """A callback that runs a block download and returns the bytes received by site:
    `mesh.weights.store.Store.run_fetch`.
    """

    async def __call__(
        self, number: int, body: Callable[[Fetch], Awaitable[None]], lost: Callable[[str, str], None] | None = None
    ) -> dict[str, int]: ...


class LoneFiles:
    """The weight store's operations for sending and fetching single files, as opposed to models.

    The callback `admit` registers a site's ticket: see `Channels.admit`.
    """

    def __init__(
        self, admit: Callable[[Callable[[], SentFile], Admission], bytes], run_fetch: RunFetch, emit: Emit
    ) -> None:
        self._admit = admit
        self._run_fetch = run_fetch
        self._emit = emit
        self._locks: dict[str, trio.Lock] = {}

    def admit(self, ticket: Admission, path: str, manifest: str = "", root: bytes = b"") -> bytes:
        """Register a ticket for a local file. See `AdmitToFile`. Raises ModelMissing."""
        try:
            known = Manifest.decode(Path(manifest).read_bytes(), root, "file") if manifest else None
            held = SentFile(Path(path), known)
        except OSError, ModelError:
            raise ModelMissing("the file is not here, or not any more") from None
        return self._admit(lambda: held, ticket)

    async def fetch(self, number: int, path: str, size: int, source: BlockSource) -> bytes:
        """Fetch a file from the site that issued the ticket `source`. Returns the data's SHA-256. Raises ModelError."""
        why = ""

        def lost(site: str, reason: str) -> None:
            nonlocal why
            why = reason
            scope.cancel()

        try:
            with FetchedFile(Path(path), FileLayout(size)) as file:

                async def body(fetch: Fetch) -> None:
                    fetch.add(source)
                    await fetch.blocks(file, list(range(file.manifest.blocks)))

                with trio.CancelScope() as scope:
                    await self._run_fetch(number, body, lost)
                if scope.cancelled_caught:
                    raise ModelError(f"{source.site} stopped sending: {why}")
                return await trio.to_thread.run_sync(file.digest)
        except OSError as error:
            raise ModelError(f"{path} cannot be written: {error.strerror}") from None

    async def fetch_hashed(self, number: int, path: str, root: bytes, most_bytes: int) -> dict[str, int]:
        """Fetch the file with this root hash from several sites at once, resuming from any valid blocks at `path`.

        Raises ModelError, also if the file exceeds `most_bytes`.
        """

        async def body(fetch: Fetch) -> None:
            self._emit(FetchReady(number))
            manifest = await fetch.manifest(root, "file")
            if manifest.total_bytes > most_bytes:
                raise ModelError(f"the file has {manifest.total_bytes} bytes, and {most_bytes} at most were expected")
            with FetchedFile(Path(path), manifest) as file:
                await trio.to_thread.run_sync(file.look)
                await fetch.blocks(file, list(range(manifest.blocks)))

        async with self._locks.setdefault(path, trio.Lock()):  # a cancelled fetch may still be writing
            return await self._run_fetch(number, body)
