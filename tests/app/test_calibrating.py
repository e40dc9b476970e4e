"""A new peer calibrates its devices while nothing needs them, and gives way to jobs."""

from dataclasses import replace

import trio

from mesh.app.calibration import REST_S, calibrate_when_idle
from mesh.app.idle import LOOK_S
from mesh.devices.local import LocalDevice
from mesh.errors import WorkerError
from topology.snapshot import Device

MEASURED = LocalDevice(Device("cpu0", "cpu", "amd", 1, 1, {"float32": 1e11}), "cpu", 1)
GUESSED = replace(MEASURED, device=replace(MEASURED.device, preliminary=True))
#: A calibration's length.
LONG_S = 20.0


class Site:
    """Each calibration gives the next of `results`; jobs compute at the times `busy`."""

    def __init__(self, *results, busy=()):
        self.results, self.busy = list(results), busy
        self.begun, self.ended, self.found = [], [], []

    async def measure(self):
        self.begun.append(trio.current_time())
        try:
            await trio.sleep(LONG_S)
            result = self.results.pop(0)
            if isinstance(result, Exception):
                raise result
            return result
        finally:
            self.ended.append(trio.current_time())

    def is_busy(self):
        return any(begin <= trio.current_time() < end for begin, end in self.busy)

    async def run(self):
        start = trio.current_time()
        self.busy = [(start + begin, start + end) for begin, end in self.busy]
        await calibrate_when_idle(self.measure, self.is_busy, self.found.append)
        return [round(at - start) for at in self.begun], [round(at - start) for at in self.ended]


async def test_an_idle_peer_calibrates_once_and_says_so(autojump_clock, caplog):
    caplog.set_level("INFO")
    site = Site([MEASURED])
    assert await site.run() == ([REST_S], [REST_S + LONG_S])
    begins, ends = caplog.messages
    assert begins.startswith("calibrating the devices") and ends == "the devices are calibrated"
    assert site.found == [[MEASURED]]


async def test_a_job_ends_a_calibration_at_once_and_another_follows_when_the_job_rests(autojump_clock):
    site = Site([MEASURED], busy=[(0, 5.1), (25, 60.1)])
    begun, ended = await site.run()
    assert begun == [15, 70]
    assert ended[0] <= 25 + LOOK_S
    assert site.found == [[MEASURED]]


async def test_what_others_disturb_or_break_is_tried_again_after_a_longer_rest(autojump_clock, caplog):
    site = Site([GUESSED], WorkerError("no memory"), [MEASURED])
    begun, _ = await site.run()
    assert begun == [10, 50, 110]
    assert site.found == [[GUESSED], [MEASURED]]
    assert "keep their preliminary speeds for now: no memory" in caplog.text


async def test_calibration_gives_up_on_a_busy_machine_even_if_jobs_come_between(autojump_clock, caplog):
    site = Site([GUESSED], WorkerError("too slow"), [GUESSED], [MEASURED], busy=[(55, 60)])
    await site.run()
    assert site.results == [[MEASURED]] and "gives up after 3 tries" in caplog.text
