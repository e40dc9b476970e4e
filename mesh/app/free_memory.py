"""Tracks how much memory other programs leave free on this site's idle devices."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final, Protocol

import trio

from mesh.devices.device import LocalDevice
from mesh.devices.free_memory import free_now
from topology.units import format_bytes

logger = logging.getLogger(__name__)

#: The time between two readings. It takes two in a row to lower a figure: a worker that has just ended may still be
#: giving its memory back.
PERIOD_S: Final = 10.0
#: A change below this share of a device's memory, or below this many bytes, is not published: it could move plans.
MIN_SHARE, MIN_BYTES = 0.05, 2**29


class DeviceHost(Protocol):
    """The methods of `mesh.daemon.host.site_load.SiteLoad` that `follow_free_memory` needs."""

    @property
    def devices(self) -> list[LocalDevice]: ...
    def devices_in_use(self) -> set[str]: ...
    def set_free_bytes(self, free_bytes: Mapping[str, int]) -> None: ...


async def _read(devices: Sequence[LocalDevice], busy: Collection[str]) -> dict[str, int]:
    return await trio.to_thread.run_sync(free_now, devices, busy, abandon_on_cancel=True)


async def follow_free_memory(
    host: DeviceHost,
    calibrating: trio.Lock,
    read: Callable[[Sequence[LocalDevice], Collection[str]], Awaitable[dict[str, int]]] = _read,
) -> None:
    """Read the free memory of idle devices periodically and report large changes to `host`, until cancelled.

    Nothing is read while `calibrating` is held, because a calibration takes memory itself.
    """
    before: dict[str, int] = {}
    while True:
        await trio.sleep(PERIOD_S)
        async with calibrating:
            busy = host.devices_in_use()
            now = await read(host.devices, busy)
        if host.devices_in_use() != busy:
            now = {}
        changed = {}
        for device in (local.device for local in host.devices if local.device.name in now):
            free = max(now[device.name], min(before.get(device.name, device.free_bytes), device.free_bytes))
            if abs(free - device.free_bytes) >= max(MIN_SHARE * device.memory_bytes, MIN_BYTES):
                logger.info("other programs leave %s of %s free", format_bytes(free), device.name)
                changed[device.name] = free
        if changed:
            host.set_free_bytes(changed)
        before = now
