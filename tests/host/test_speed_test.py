"""A real worker times a device, and ends."""

import pytest

from mesh.daemon.host.speed_test import timed_ratio
from mesh.daemon.host.workers import WorkerPool
from mesh.devices.device import LocalDevice
from mesh.protocol.worker import TimeDevice
from topology.snapshot import Decoding, Device
from transport.place import LOOPBACK

#: No memory is this fast.
BANDWIDTH = 1e15


@pytest.mark.parametrize("held", ["ggml q4_k", pytest.param("float32", marks=pytest.mark.long)])
async def test_a_device_is_compared_with_its_figures_if_memory_allows(held):
    device = Device("cpu0", "cpu", "intel", 2**30, 2**30, {}, BANDWIDTH, decoding={held: Decoding(0, 0, BANDWIDTH)})
    local = LocalDevice(device, "cpu", threads=1)
    async with WorkerPool.open(place=LOOPBACK, backends=["tcp"]) as pool:
        assert await timed_ratio(pool, local, free_bytes=2**25, seconds=0.05) > 100
        assert await timed_ratio(pool, local, free_bytes=2**20) is None
        assert pool.pid(TimeDevice.name, "cpu0") is None
