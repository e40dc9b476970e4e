"""Reads a model's blocks from the hub, for this site or as a relay for sites that cannot reach the hub."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from mesh.errors import ModelError
from mesh.models.blocks.manifest import BLOCK_BYTES, Manifest
from mesh.models.remote.client import HubClient, RangeReader
from mesh.models.remote.listing import Listing
from mesh.weights.cache import CachedModel

logger = logging.getLogger("mesh.weights")

#: The most blocks that a relay requests beyond the one that is wanted.
MAX_READ_AHEAD = 32


def describes(listing: Listing, manifest: Manifest) -> bool:
    """Whether a hub file listing fits a manifest: its weight files have the same sizes as the manifest's first
    files.
    """
    return [file.size for file in listing.weights] == [file.size for file in manifest.files[: len(listing.weights)]]


class HubBlocks:
    """Reads weight blocks from the hub, without verifying them. Implements `mesh.weights.transfer.fetching.Origin`.

    For `on_wait` and `with_token`, see `HubClient`. The former is called from other threads.
    """

    def __init__(
        self,
        listing: Listing,
        manifest: Manifest,
        on_wait: Callable[[str], None] = lambda what: None,
        *,
        with_token: bool = False,
    ) -> None:
        self._with_token = with_token
        self._listing = listing
        self._manifest = manifest
        self._on_wait = on_wait
        self._client: HubClient | None = None
        #: The index of the open file and its reader, for each lane (parallel request).
        self._readers: dict[int, tuple[int, RangeReader]] = {}
        self._opening = threading.Lock()
        self._closed = False

    @property
    def has_ranges(self) -> bool:
        """Whether the server honours HTTP range requests. True until it is seen not to."""
        return self._client is None or self._client.has_ranges

    @property
    def received_bytes(self) -> int:
        """A running total of the bytes that have arrived, also of incomplete blocks."""
        return 0 if self._client is None else self._client.received_bytes

    def has(self, block: int) -> bool:
        """Whether a block belongs to a weight file. Configuration and tokenizer files come from peers instead."""
        return block < self._manifest.firsts[len(self._listing.weights)]

    def read(self, lane: int, block: int, last: int) -> bytes:
        """Read a block from the hub, with a range request that extends to block `last`. Raises ModelError.

        Each `lane` is one of several parallel downloads, and only one thread may use it at a time.
        """
        number, offset, length = self._manifest.place(block)
        client = self._client or HubClient(self._listing.repository, self._on_wait, with_token=self._with_token)
        with self._opening:
            if self._closed:
                raise ModelError("the download was cancelled")
            self._client = client = self._client or client
            if lane not in self._readers or self._readers[lane][0] != number:
                if lane in self._readers:
                    self._readers[lane][1].close()
                self._readers[lane] = number, self._listing.reader(client, self._listing.weights[number])
            reader = self._readers[lane][1]
        return reader.read(offset, length, offset + (last + 1 - block) * BLOCK_BYTES)

    def close(self) -> None:
        """Close all open HTTP requests to the hub."""
        with self._opening:
            self._closed = True
            if self._client is not None:
                self._client.stop()
            for _, reader in self._readers.values():
                reader.close()


class RelayedModel:
    """A view of a cached model that serves every block, reading missing ones from the hub.

    Those blocks are verified but not stored. Implements `mesh.weights.transfer.serving.BlockHolder`, for one channel.
    """

    have = None

    def __init__(self, model: CachedModel, listing: Listing, *, with_token: bool = False) -> None:
        self.manifest = model.manifest
        self._model = model
        self.hub = HubBlocks(listing, model.manifest, with_token=with_token)
        self._expected = self._streak = 0
        self._failed = False

    def read(self, block: int) -> bytes | None:
        """Read a block from the cache, or else from the hub. None if the hub does not deliver it."""
        data = self._model.read(block)
        if data is not None or self._failed or not self.hub.has(block):
            return data
        # The other site may fetch the next blocks elsewhere, so read ahead only while its requests are sequential.
        self._streak, self._expected = self._streak + 1 if block == self._expected else 0, block + 1
        try:
            for last in (block + min(self._streak // 2, MAX_READ_AHEAD), block):
                if self.manifest.fits(block, data := self.hub.read(0, block, last)):
                    return data
            raise ModelError(f"the hub sent a block {block} that is not of the model")
        except ModelError as error:
            logger.warning("%s is not relayed from the hub: %s", self.manifest.name, error)
            self._failed = True
            return None

    def close(self) -> None:
        """Close the HTTP request with which missing blocks are read from the hub."""
        self.hub.close()
