"""What this site's devices hold and compute, for the peer to publish and for background work to give way to."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping

import trio

from mesh.daemon.host.activity import Activity, KeptTimes
from mesh.daemon.host.hosted import HostedJobs
from mesh.daemon.host.site_devices import SiteDevices
from mesh.daemon.host.spare_memory import SpareMemory
from mesh.devices.local import LocalDevice
from mesh.wire.v1 import peer_pb2

#: See `mesh.daemon.host.speed_test.timed_ratio`.
SpeedTest = Callable[[LocalDevice, int], Awaitable[float | None]]
#: How often to look for a device whose test is due.
_LOOK_S = 5.0
#: How often the usual times are saved, if they have changed.
_KEEP_S = 60.0


class SiteLoad:
    """The hosted `jobs`, the memory that they leave on the site's devices, and their workers' `activity`.

    `on_change` is called whenever there is a new load to publish.
    """

    def __init__(self, site: str, devices: Iterable[LocalDevice], on_change: Callable[[], None]) -> None:
        self.site = site
        self.jobs = HostedJobs(site)
        self.capacity = SiteDevices(site, self.jobs)
        self.spare = SpareMemory(site, self.jobs, self.capacity)
        self.activity = Activity(())
        self.use(devices)
        #: How many workers are loading weights.
        self.loading = 0
        #: The entry "load" as this peer has last published it, for its replies.
        self.packed = b""
        self._on_change = on_change
        self._changed = trio.Event()

    @property
    def devices(self) -> list[LocalDevice]:
        """The site's devices. Their free memory accounts for other programs, but not for jobs' reservations."""
        return list(self.capacity)

    def use(self, devices: Iterable[LocalDevice]) -> None:
        """Replace the site's list of devices."""
        self.capacity.use(devices)
        self.activity.use(self.capacity)

    def calibrated(self, devices: Iterable[LocalDevice]) -> None:
        """Update the devices' speeds from a new calibration."""
        self.capacity.calibrated(devices)
        self.activity.calibrated(self.capacity)

    def free_bytes(self) -> dict[str, int]:
        """The free memory of each device, by name."""
        return self.capacity.free_bytes()

    def devices_in_use(self) -> set[str]:
        """The devices on which jobs or tasks hold memory."""
        return self.capacity.in_use() | self.spare.lent_bytes().keys()

    def set_free_bytes(self, free_bytes: Mapping[str, int]) -> None:
        """Update how much memory other programs leave free on each device."""
        self.capacity.set_free_bytes(free_bytes)
        self.notify()

    @property
    def busy(self) -> bool:
        """Whether any local worker is loading weights, or has computed a step in the last few seconds."""
        return self.loading > 0 or self.stepping

    @property
    def stepping(self) -> bool:
        """Whether any local worker has computed a step in the last few seconds."""
        return self.activity.is_stepping(trio.current_time())

    async def idle(self) -> None:
        """Wait until this peer has no workers. The caller sets the timeout."""
        while any(job.reserved_bytes for job in self.jobs):
            await self._changed.wait()

    def update(self, now: float) -> None:
        """Publish the load if the workers' activity or the memory of other users has changed. Call it each second."""
        if self.spare.follow_tasks() | self.activity.update(now):
            self._on_change()

    async def test_slow_devices(self, test: SpeedTest, may_compute: Callable[[], bool]) -> None:
        """Test the slow devices that have no work (`mesh.daemon.host.probation`). Runs until cancelled."""
        while True:
            await trio.sleep(_LOOK_S)
            due = self.activity.to_test(trio.current_time())
            if due and not self.loading and may_compute():
                ratio = await test(self.capacity.of(due[0]), self.free_bytes()[due[0]])
                self.activity.note_test(due[0], ratio, trio.current_time())

    async def keep_usual_times(self, save: Callable[[Mapping[str, KeptTimes]], None]) -> None:
        """Save the devices' usual times now and then, and at the end. Runs until cancelled."""
        saved = self.activity.kept_times()
        while True:
            try:
                await trio.sleep(_KEEP_S)
            finally:
                if (times := self.activity.kept_times()) != saved:
                    with trio.CancelScope(shield=True):
                        await trio.to_thread.run_sync(save, times)
                    saved = times

    def report(self, packed: bytes) -> None:
        """Send the owners that listen a new entry "load", ahead of any event that follows from the change."""
        self.packed = packed
        for listener in (listener for job in self.jobs for listener in job.listeners):
            listener.send_nowait(peer_pb2.WorkerEvent(alive=peer_pb2.AliveEvent(), load=packed))

    def notify(self) -> None:
        """Publish the load, and wake those who wait in `idle`. Call it after changing a reservation."""
        self._changed.set()
        self._changed = trio.Event()
        self._on_change()
