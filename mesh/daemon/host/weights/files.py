"""Transfers files other than models between sites, using the same tickets and bulk channels as weights."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

from mesh.daemon.host.weights.fetches import SCAN_S
from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.daemon.host.weights.tickets import TicketFields, Tickets
from mesh.weights.calls import AdmitToFile, FetchFile
from mesh.wire.v1 import peer_pb2


class FileExchange:
    """Sends single files to other sites, and fetches files from them."""

    def __init__(self, store: StoreProcess, tickets: Tickets) -> None:
        self._store = store
        self._tickets = tickets

    async def give(self, path: Path, site: str, address: bytes) -> peer_pb2.WeightsTicket:
        """Issue a ticket that lets a site read a local file. If `address` is given, the local store connects to the
        site there.
        """
        return await self._tickets.give(site, address, lambda ticket: AdmitToFile(ticket, str(path)))

    async def fetch(self, path: Path, size: int, site: str, ask: Callable[[bytes], Awaitable[TicketFields]]) -> bytes:
        """Fetch a file of `size` bytes from a site into `path`. Returns the SHA-256 of the received data.

        The callback `ask(address)` requests the access ticket from that site. Raises MeshError.
        """
        source = await self._tickets.get(site, ask)
        return await self._store.call(FetchFile(str(path), size, source), SCAN_S)
