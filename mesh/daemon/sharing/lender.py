"""Pauses and resumes a site by its terms of lending, and keeps those through restarts."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Final, Protocol

import trio
from msgspec import Struct

from mesh.common.atomic_file import write_atomically
from mesh.common.codec import Malformed, decode_json, encode_json
from mesh.daemon.sharing.power import on_battery
from mesh.daemon.sharing.pressure import MemoryPressure, headroom
from mesh.daemon.sharing.terms import BATTERY, MEMORY, LendingTerms
from mesh.devices.device import LocalDevice
from mesh.devices.free_memory import read_pool
from mesh.errors import ConfigError
from topology.snapshot import Device

TERMS_FILE: Final = "lending.json"
#: How often the terms are checked. With the two seconds that jobs have to move, a device is free within five.
LOOK_S: Final = 1.0


class _StoredTerms(Struct):
    """`LendingTerms` without their defaults, by which a damaged file would lend the devices at all hours."""

    hours: str
    give_way: str


class LentDevices(Protocol):
    """The methods of `mesh.daemon.host.site_load.SiteLoad` that `Lender` needs."""

    @property
    def devices(self) -> list[LocalDevice]: ...
    def devices_in_use(self) -> set[str]: ...
    def free_bytes(self) -> dict[str, int]: ...


@dataclass(frozen=True)
class Sensors:
    """What the terms depend on. `on_battery` and `free_bytes` may block briefly."""

    local_time: Callable[[], datetime] = datetime.now
    on_battery: Callable[[], bool] = on_battery
    free_bytes: Callable[[LocalDevice], int | None] = read_pool


class Lender:
    """Applies the terms in `data_dir`. `give_way(reason)` pauses the site, or with "" ends that. Raises ConfigError."""

    def __init__(
        self, data_dir: Path, host: LentDevices, give_way: Callable[[str], Awaitable[None]], sensors: Sensors
    ) -> None:
        self._path = data_dir / TERMS_FILE
        self._host = host
        self._give_way = give_way
        self._sensors = sensors
        self._pressure = MemoryPressure()
        #: By device, the free memory when it last had given way.
        self._idle_bytes: dict[str, int] = {}
        self._lock = trio.Lock()
        #: Why the terms keep the devices back now; empty if they do not.
        self.reason = ""
        try:
            stored = decode_json(self._path.read_bytes(), _StoredTerms)
            self.terms = LendingTerms(stored.hours, stored.give_way)
        except FileNotFoundError:
            self.terms = LendingTerms()
        except OSError, Malformed, ConfigError:
            raise ConfigError(f"{self._path} cannot be read: delete it, and run `mesh lend` again") from None

    @property
    def gives_way_to_owner(self) -> bool:
        """Whether the owner's programs need the devices' memory now."""
        return bool(self._pressure.short)

    async def change(self, **changes: str) -> None:
        """Change some fields of the terms, save them and apply them. Raises ConfigError."""
        async with self._lock:
            terms = replace(self.terms, **changes)
            if terms != self.terms:
                try:
                    await trio.to_thread.run_sync(write_atomically, self._path, encode_json(terms))
                except OSError as error:
                    raise ConfigError(f"{self._path} cannot be written ({error.strerror})") from None
                self.terms, self._pressure = terms, MemoryPressure()
        await self.apply()

    async def apply(self) -> None:
        """Pause or resume the site if the terms call for it now."""
        async with self._lock:
            if (reason := await self._find_reason()) != self.reason:
                self.reason = reason
                await self._give_way(reason)

    async def run(self) -> None:
        """Keep applying the terms, until cancelled."""
        while True:
            await trio.sleep(LOOK_S)
            await self.apply()

    async def _find_reason(self) -> str:
        if not self.terms.lends_at(self._sensors.local_time()):
            return f"it is outside the hours {self.terms.hours}"
        if BATTERY in self.terms.causes and await trio.to_thread.run_sync(self._sensors.on_battery):
            return "the machine runs on battery"
        if MEMORY in self.terms.causes and (names := self._pressure.short or self._host.devices_in_use()):
            watched = [local for local in self._host.devices if local.device.name in names]
            found = await trio.to_thread.run_sync(self._read, watched, abandon_on_cancel=True)
            headrooms = {device.name: self._headroom(device, free_bytes) for device, free_bytes in found}
            self._pressure.observe(headrooms, self._host.devices_in_use(), trio.current_time())
        short = ", ".join(sorted(self._pressure.short))
        return short and f"other programs need the memory of {short}"

    def _read(self, devices: Sequence[LocalDevice]) -> list[tuple[Device, int]]:
        return [(local.device, free) for local in devices if (free := self._sensors.free_bytes(local)) is not None]

    def _headroom(self, device: Device, free_bytes: int) -> float:
        """A plan that uses the reserve leaves little free by itself, which must not pause the site again and again."""
        if device.name not in self._host.devices_in_use():
            self._idle_bytes[device.name] = free_bytes
            return headroom(free_bytes, device.memory_bytes)
        held_bytes = device.free_bytes - self._host.free_bytes()[device.name]
        return headroom(free_bytes, device.memory_bytes, self._idle_bytes.get(device.name, math.inf) - held_bytes)
