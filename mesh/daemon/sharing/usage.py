"""Keeps a peer's usage ledger: counts its devices' time, exchanges records by gossip, and saves a file for each day."""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any, Final, Protocol

import trio
from msgspec import Struct

from mesh.common.atomic_file import write_atomically
from mesh.common.codec import decode_json, encode_json
from mesh.daemon.sharing.ledger import DEVICES, KEPT_DAYS, MILLION, UsageLedger
from mesh.daemon.trust.guard import Caller
from mesh.devices.local import LocalDevice
from mesh.gossip import Gossip

logger = logging.getLogger(__name__)

#: The key of the gossip entry, and the folder in the data directory.
USAGE: Final = "usage"
#: The seconds between two savings and publications: while there is work, and while models only hold memory. The first
#: is at least the number of sites, so that all sites' entries together cost a peer about one a second.
ACTIVE_S, HOLDING_S = 5, 300


class _DayFile(Struct):
    #: Each site's record. `UsageLedger.merge` checks the rows one by one, so that a bad one costs no others.
    sites: dict[str, Any]


class WorkingDevices(Protocol):
    """The methods of `mesh.daemon.host.site_load.SiteLoad` that `UsageKeeper` needs."""

    @property
    def stepping(self) -> bool: ...
    @property
    def devices(self) -> list[LocalDevice]: ...
    def devices_in_use(self) -> set[str]: ...


class UsageKeeper:
    """The usage of the whole mesh at one peer. Start `run` in a nursery. `wall` returns seconds since 1970.

    `price_per_hour()` is what the site costs now without its devices, whose prices count while work holds them.
    """

    def __init__(
        self,
        site: str,
        data_dir: Path,
        gossip: Gossip,
        host: WorkingDevices,
        wall: Callable[[], float] = time.time,
        *,
        price_per_hour: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._price_per_hour = price_per_hour
        self._ledger = UsageLedger(site)
        self._folder = data_dir / USAGE
        self._gossip = gossip
        self._host = host
        self._wall = wall
        self._is_active = True
        self._cannot_save = False
        for path in self._folder.glob("*.json"):
            try:
                for counted_at, record in decode_json(path.read_bytes(), _DayFile).sites.items():
                    self._ledger.merge(date.fromisoformat(path.stem), counted_at, record)
            except OSError, ValueError:
                logger.warning("%s cannot be read, so `mesh usage` leaves it out", path)
        self._ledger.unsaved.clear()

    def count(self, user: str, prompt_tokens: int, tokens: int) -> None:
        """Count a request that has ended. Without `prompt_tokens` it is the rest of one that began elsewhere."""
        self._ledger.add(self._today(), user, (int(prompt_tokens > 0), prompt_tokens, tokens))
        self._is_active = True

    def report(self, caller: Caller, days: int) -> dict[str, Any]:
        """The report of the last `days`. Only an administrator, as the site's account is, sees other users."""
        return self._ledger.report(self._today(), days, None if caller.role == "administer" else caller.name)

    async def run(self) -> None:
        """Count, exchange and save until cancelled, and save once more then."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._receive)
                await self._count_seconds()
        finally:
            with trio.CancelScope(shield=True):
                await self._save()

    def publish(self) -> None:
        """Publish this site's records, if it has any."""
        if entry := self._ledger.entry():
            with suppress(ValueError):  # the site's other entries leave no room at present
                self._gossip.publish(USAGE, entry, urgent=False)

    async def _count_seconds(self) -> None:
        shared, devices, owed, counted_s = -HOLDING_S, 0, 0.0, trio.current_time()
        for second in itertools.count():
            await trio.sleep(1)
            before, devices = devices, len(held := self._host.devices_in_use())
            prices = (each.device.price_per_hour for each in self._host.devices if each.device.name in held)
            hours, counted_s = (trio.current_time() - counted_s) / 3600, trio.current_time()
            millionths, owed = divmod(owed + sum(prices, self._price_per_hour()) * hours * MILLION, 1)
            if devices or millionths:
                self._ledger.add(self._today(), DEVICES, (devices, devices * self._host.stepping, int(millionths)))
            self._is_active |= self._host.stepping or devices != before
            if second - shared >= (max(ACTIVE_S, len(self._gossip.members())) if self._is_active else HOLDING_S):
                shared, self._is_active = second, False
                self.publish()
                await self._save()

    async def _receive(self) -> None:
        with self._gossip.events(USAGE) as events:
            for member in self._gossip.members():
                self._merge(member.site)
            async for event in events:
                self._merge(event.site)

    def _merge(self, site: str) -> None:
        for text, record in (self._gossip.entry(site, USAGE) or {}).items():
            with suppress(ValueError, TypeError):
                day = date.fromisoformat(text)
                if -1 <= (self._today() - day).days < KEPT_DAYS:
                    self._ledger.merge(day, site, record)

    async def _save(self) -> None:
        ledger = self._ledger
        # By their number, not their age: a clock that is wrong for a moment must not erase the past.
        old = sorted(ledger.days)[:-KEPT_DAYS]
        for day in old:
            del ledger.days[day]
        days, ledger.unsaved = ledger.unsaved.difference(old), set()
        if not days:
            return
        files = {day: encode_json(_DayFile(ledger.days[day])) for day in days}
        try:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(self._write, files, old)
            self._cannot_save = False
        except OSError as error:
            if not self._cannot_save:
                logger.warning("usage is not saved while %s cannot be written: %s", self._folder, error.strerror)
            self._cannot_save = True
            ledger.unsaved |= days

    def _write(self, files: dict[date, bytes], old: list[date]) -> None:
        self._folder.mkdir(mode=0o700, exist_ok=True)
        for day in old:
            (self._folder / f"{day}.json").unlink(missing_ok=True)
        for day, content in files.items():
            write_atomically(self._folder / f"{day}.json", content)

    def _today(self) -> date:
        return datetime.fromtimestamp(self._wall(), UTC).date()
