"""A peer has llama.cpp compiled in the background when it may, says how that stands, and leaves nothing behind."""

import os
import signal
import subprocess
import sys
from dataclasses import replace

import psutil
import pytest
import trio

from mesh.app.compiling import AGAIN_S, START_S, Compiler, build_in_child, forbidden
from mesh.config import load
from mesh.daemon.host.site_load import SiteLoad
from mesh.devices.device import LocalDevice, SlowBuild
from mesh.devices.vendors.hardware import DeviceNotice
from mesh.errors import WorkerError
from simulations.processes import Fleet
from topology.snapshot import Device

SLOW = SlowBuild(DeviceNotice("llama.cpp", "slow", "run `mesh kernels native`"))
NO_TOOLS = replace(SLOW, obstacle="install a compiler")
OTHER = DeviceNotice("cuda:0", "left out")
#: A build's length.
LONG_S = 300.0


@pytest.fixture
def inline(monkeypatch):
    """No threads, during which the virtual clock would jump by chance."""

    async def run_sync(work):
        return work()

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


class Site:
    """Each build or look gives the next of `results`. The machine is on its battery during `battery`."""

    def __init__(self, folder, slow, *results, battery=(0, 0)):
        cpu = LocalDevice(Device("cpu0", "cpu", "amd", 1, 1, {}), "cpu", 1, notices=(OTHER,), slow_build=slow)
        self.load, self.results, self.battery = SiteLoad("a", [cpu], lambda: None), list(results), battery
        self.scratch, self.calibrating, self.start_s = folder / "compiling", trio.Lock(), trio.current_time()
        self.compiler = Compiler(self.load, self.scratch, self.calibrating, self.held_back, self.build)
        #: The time of each build or look, which of them it was, and the notice's advice then.
        self.calls = []

    def now_s(self):
        return round(trio.current_time() - self.start_s)

    def held_back(self):
        return "on battery" if self.battery[0] <= self.now_s() < self.battery[1] else ""

    def advice(self):
        other, *own = self.load.devices[0].notices
        assert other == OTHER
        return " ".join(notice.advice for notice in own)

    async def build(self, scratch):
        self.calls.append((self.now_s(), "build" if scratch else "look", self.advice()))
        assert self.compiler.is_running == bool(scratch)
        if scratch:
            scratch.mkdir()
            await trio.sleep(LONG_S)
        if isinstance(result := self.results.pop(0), Exception):
            raise result
        return [result] if result else []


async def test_a_slow_build_is_replaced_after_a_minute_and_its_notice_goes(tmp_path, autojump_clock, inline, caplog):
    caplog.set_level("INFO")
    site = Site(tmp_path, SLOW, None)
    assert await site.compiler.run("")
    [(at_s, what, advice)] = site.calls
    assert (at_s, what) == (START_S, "build") and "in the background" in advice
    assert "`compile_kernels = false` turns that off" in caplog.text and "from now on" in caplog.text
    assert not (site.advice() or site.scratch.exists() or site.compiler.is_running)


async def test_a_peer_that_needs_no_build_only_removes_what_a_killed_one_has_left(tmp_path, autojump_clock, inline):
    site = Site(tmp_path, None)
    (site.scratch / "build").mkdir(parents=True)
    assert not await site.compiler.run("")
    assert not (site.calls or site.advice() or site.scratch.exists())


async def test_a_calibration_ends_before_the_compilers_begin(tmp_path, autojump_clock, inline):
    site = Site(tmp_path, SLOW, None)
    async with trio.open_nursery() as nursery, site.calibrating:
        nursery.start_soon(site.compiler.run, "")
        await trio.sleep(START_S + 20)
    assert site.calls[0][0] == START_S + 20


async def test_a_peer_that_may_not_compile_names_the_cure_and_finds_a_build_from_elsewhere(
    tmp_path, autojump_clock, inline
):
    site = Site(tmp_path, SLOW, SLOW, None)
    assert await site.compiler.run("offline")
    advice = "run `mesh kernels native`, because the peer compiles nothing offline"
    assert site.calls == [(AGAIN_S, "look", advice), (2 * AGAIN_S, "look", advice)]


async def test_a_compiler_that_is_installed_later_is_used(tmp_path, autojump_clock, inline):
    site = Site(tmp_path, NO_TOOLS, SLOW, None)
    assert await site.compiler.run("")
    assert site.calls[0] == (AGAIN_S, "look", NO_TOOLS.obstacle) and site.calls[1][:2] == (AGAIN_S + START_S, "build")


@pytest.mark.parametrize(("failure", "said"), [(NO_TOOLS, "a compiler"), (WorkerError("was killed"), "try was killed")])
async def test_a_failure_is_named_and_stops_no_peer(tmp_path, autojump_clock, inline, failure, said):
    site = Site(tmp_path, SLOW, failure, None)
    assert await site.compiler.run("")
    at_s, what, advice = site.calls[1]
    assert (at_s, what) == (START_S + LONG_S + AGAIN_S, "look") and advice.endswith(said)


@pytest.mark.parametrize(("unplugged_s", "builds"), [(0, 1), (START_S + 10, 2)])
async def test_nothing_compiles_on_battery(tmp_path, autojump_clock, inline, unplugged_s, builds):
    site = Site(tmp_path, SLOW, None, battery=(unplugged_s, 1000))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(site.compiler.run, "")
        await trio.sleep(unplugged_s + 5)
        assert "on battery" in site.advice() and not (site.compiler.is_running or site.scratch.exists())
    assert len(site.calls) == builds and 1000 <= site.calls[-1][0] <= 1000 + 2 * START_S


@pytest.mark.parametrize(
    ("settings", "variables", "why"),
    [
        ({}, {"PIP_NO_INDEX": "0"}, ""),
        ({"compile_kernels": False}, {}, "with `compile_kernels = false`"),
        ({"probes": False}, {}, "with `probes = false`"),
        ({}, {"HF_HUB_OFFLINE": "1"}, "offline"),
        ({}, {"PIP_NO_INDEX": "True"}, "offline"),
    ],
)
def test_settings_and_being_offline_forbid_it(monkeypatch, settings, variables, why):
    monkeypatch.setattr(os, "environ", variables)
    assert forbidden(load(settings, env={})) == why


def test_no_peer_of_a_test_or_a_drill_compiles():
    assert forbidden(load(env={})) == "offline"
    assert not load(env=Fleet._environment()).compile_kernels


#: Stands for a build: starts a compiler, and writes that one's process id where temporary files go.
_BUILD = """
import os, subprocess
from mesh.processes.orphans import end_with_parent
end_with_parent(0.01, group=True)
compiler = subprocess.Popen(["sleep", "600"])
os.symlink(str(compiler.pid), os.environ["TMPDIR"] + "/pid")
compiler.wait()
"""


async def compiler_in(folder):
    with trio.fail_after(60):
        while not (folder / "pid").is_symlink():
            await trio.sleep(0.01)
    return psutil.Process(int(str((folder / "pid").readlink())))


async def until_gone(process):
    with trio.fail_after(60):
        try:
            while process.status() != psutil.STATUS_ZOMBIE:
                await trio.sleep(0.01)
        except psutil.NoSuchProcess:
            return


async def test_the_compilers_end_when_the_peer_stops(tmp_path):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(build_in_child, tmp_path, [sys.executable, "-c", _BUILD])
        compiler = await compiler_in(tmp_path)
        nursery.cancel_scope.cancel()
    await until_gone(compiler)


async def test_the_compilers_end_when_the_peer_is_killed(tmp_path):
    peer = "import subprocess, sys; subprocess.run([sys.executable, '-c', sys.argv[1]], process_group=0)"
    process = await trio.lowlevel.open_process(
        [sys.executable, "-c", peer, _BUILD], stdin=subprocess.DEVNULL, env={**os.environ, "TMPDIR": str(tmp_path)}
    )
    try:
        compiler = await compiler_in(tmp_path)
    finally:
        process.send_signal(signal.SIGKILL)
        await process.wait()
    await until_gone(compiler)
