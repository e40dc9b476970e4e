"""Shares a training's state with joining sites, as a file that the site's weight store serves.

After a round all sites hold a bit-identical state. So its blocks have the same hashes everywhere, and a joining site
fetches them from several sites at once (`mesh.training.daemon.joiners`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Final

from mesh.training import checkpoint
from mesh.training.checkpoint import CheckpointState, Layout
from mesh.weights.scan import scan_file

#: Files in the training's folder: the state, and the manifest by whose hash other sites request it.
STATE: Final = "joining.safetensors"
MANIFEST: Final = "joining.manifest"


class SharedState:
    """The writer of a training's state for joining sites. It writes in a background thread while training goes on.

    It implements `mesh.training.rounds.RoundStores`, with the callbacks `fetch` and `fail` as the methods of those
    names. `wake` is called once a state is written.
    """

    def __init__(
        self,
        folder: Path,
        layout: Layout,
        *,
        fetch: Callable[[bytes, Sequence[str]], None],
        fail: Callable[[str], None],
        wake: Callable[[], None],
    ) -> None:
        self.fetch, self.fail = fetch, fail
        self._folder = folder
        self._layout = layout
        self._wake = wake
        self._thread = ThreadPoolExecutor(1, "state")
        self._kept: tuple[str, Future[bytes]] | None = None
        self._read: CheckpointState | None = None

    @property
    def writing(self) -> bool:
        """Whether the training state is still being written to disk. The model must not change meanwhile."""
        return self._read is not None

    def keep(self, state: CheckpointState) -> Future[bytes]:
        """Start writing the training state for joining sites, if not yet done. Returns a future of its root hash."""
        lineage = state.about["lineage"]
        if self._kept is None or self._kept[0] != lineage or _failed(self._kept[1]):
            self._read = state
            self._kept = lineage, self._thread.submit(self._write, state)
            self._kept[1].add_done_callback(lambda _: self._wake())
        return self._kept[1]

    def drop(self) -> None:
        """Delete the shared state's files in the background."""
        if self._kept is not None:
            self._kept = None
            self._thread.submit(self._remove)

    def _write(self, state: CheckpointState) -> bytes:
        try:
            self._remove()
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            checkpoint.write(self._folder / STATE, self._layout, state, shared=True)
        finally:
            if self._read is state:
                self._read = None
            self._wake()
        manifest = scan_file(self._folder / STATE)
        (self._folder / MANIFEST).write_bytes(manifest.encoded)
        return manifest.root

    def _remove(self) -> None:
        for name in (MANIFEST, STATE):
            (self._folder / name).unlink(missing_ok=True)


def _failed(kept: Future[bytes]) -> bool:
    return kept.done() and kept.exception() is not None
