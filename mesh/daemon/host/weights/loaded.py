"""Tells the store which cached layers workers have loaded. Workers close the files, so the store cannot see that."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path

from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.daemon.host.weights.tickets import STORE_S
from mesh.protocol.assignment import Assignment
from mesh.weights.calls import NoteLoaded
from mesh.weights.locate import root_of


class LoadedLayers:
    """Keeps the store's list of loaded shards current."""

    def __init__(self, store: StoreProcess) -> None:
        #: Returns the shards that the workers at this site have loaded.
        self.shards: Callable[[], Iterable[Assignment | None]] = tuple
        self._store = store
        self._told: tuple[object, list[tuple[bytes, Assignment]]] = (None, [])

    async def tell(self) -> None:
        """Send the list if it has changed, or the store has restarted. Raises the store's error."""
        shards = filter(None, self.shards())
        parts = [part for a in shards for part in (a, a.draft, a.head_file, *a.adapter_files) if part is not None]
        loaded = [(root, part) for part in parts if (root := root_of(f"root:{Path(part.model).parent.name}"))]
        if (loaded or self._told[1]) and (news := (await self._store.ensure_running(), loaded)) != self._told:
            await self._store.call(NoteLoaded([(root, part.to_dict()) for root, part in loaded]), STORE_S)
            self._told = news
