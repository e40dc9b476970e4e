"""Has llama.cpp compiled in the background if the installed wheel is slow on this CPU, and says how that stands.

`mesh.devices.automatic_build` does the work. Each worker loads llama.cpp for itself, and the fork server never does, so
new workers get the new build while running ones keep theirs. Until then the CPU has a notice, which `mesh run` shows.
"""

from __future__ import annotations

import logging
import os
import shutil
import subprocess
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import trio

from mesh.app.idle import unless_busy
from mesh.config import PeerConfig
from mesh.daemon.host.site_load import SiteLoad
from mesh.devices.device import SlowBuild
from mesh.devices.vendors.hardware import DeviceNotice
from mesh.errors import MeshError, WorkerError
from mesh.models.hub import offline
from mesh.processes.interpreter import python_module
from mesh.processes.orphans import end_session
from mesh.processes.replies import reply_of

logger = logging.getLogger(__name__)

#: The wait before compiling: calibration and the probes of links go first, and a charger may be pulled again.
START_S: Final = 60.0
#: How often a peer that cannot compile looks again. A compiler may have been installed, or another peer's build.
AGAIN_S: Final = 3600.0
_TIMEOUT_S: Final = 4 * 3600.0
_COMPILES: Final = "the peer compiles a faster one in the background, for the models that load after that"

#: Compiles in a scratch folder, or with None only looks. Returns what is still slow. Raises MeshError.
Build = Callable[[Path | None], Awaitable[Sequence[SlowBuild]]]


def forbidden(config: PeerConfig) -> str:
    """What keeps this peer from ever compiling, such as "offline"; empty if nothing does."""
    if not config.compile_kernels:
        return "with `compile_kernels = false`"
    if not config.probes:
        return "with `probes = false`"
    has_no_index = os.environ.get("PIP_NO_INDEX", "").lower() in ("1", "on", "t", "true", "y", "yes")
    return "offline" if offline() or has_no_index else ""


class Compiler:
    """Compiles for the CPUs of `load` in the folder `scratch`, which is this peer's alone.

    It never begins while `calibrating` is held. `held_back()` returns what stops it for now, such as "on battery".
    """

    def __init__(
        self, load: SiteLoad, scratch: Path, calibrating: trio.Lock, held_back: Callable[[], str], build: Build
    ) -> None:
        self._load = load
        self._scratch = scratch.absolute()  # the compilers run in other folders
        self._calibrating = calibrating
        self._held_back = held_back
        self._build = build
        self._shown: DeviceNotice | None = None
        #: Whether compilers run, which would disturb a calibration.
        self.is_running = False

    async def run(self, forbidden: str) -> bool:
        """Return True when the site has got a faster build, or False at once if it needs none.

        If compiling is `forbidden`, this only looks for one.
        """
        await self._tidy()  # after a peer that was killed
        cpu = next((local for local in self._load.devices if local.slow_build), None)
        if cpu is None:
            return False
        slow = cpu.slow_build
        while slow is not None:
            why_not = forbidden or self._held_back()
            advice = f"{slow.notice.advice}, because the peer compiles nothing {why_not}" if why_not else _COMPILES
            self._show(cpu.device.name, slow.notice._replace(advice=slow.obstacle or advice))
            only_looks = bool(forbidden or slow.obstacle)
            await trio.sleep(AGAIN_S if only_looks else START_S)
            if only_looks or not (why_not or self._held_back()):
                slow = await self._attempt(slow, only_looks=only_looks)
        self._show(cpu.device.name, None)
        self._load.activity.note_new_kernels(shard for job in self._load.jobs for shard in job.shards.values())
        logger.info("llama.cpp has a checked build for this processor: models that load from now on use it")
        return True

    async def _attempt(self, slow: SlowBuild, *, only_looks: bool) -> SlowBuild | None:
        """Compile, or look how things stand now. Returns what is slow afterwards."""
        try:
            found = await (self._build(None) if only_looks else self._compile())
        except MeshError as error:
            return replace(slow, obstacle=f"{slow.notice.advice}, because the peer's own try {error}")
        return slow if found is None else next(iter(found), None)

    async def _compile(self) -> Sequence[SlowBuild] | None:
        async with self._calibrating:
            self.is_running = True
        logger.info("compiling llama.cpp for this processor at idle priority; `compile_kernels = false` turns that off")
        try:
            return await unless_busy(lambda: bool(self._held_back()), partial(self._build, self._scratch))
        except* MeshError as errors:  # a nursery has wrapped it
            raise errors.exceptions[0] from None
        finally:
            self.is_running = False
            await self._tidy()

    async def _tidy(self) -> None:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(partial(shutil.rmtree, self._scratch, ignore_errors=True))

    def _show(self, device: str, notice: DeviceNotice | None) -> None:
        if notice is not None and notice != self._shown:
            logger.info("%s", notice)
        self._load.capacity.replace_notice(device, self._shown, notice)
        self._shown = notice


async def build_in_child(
    scratch: Path | None, command: Sequence[str] = python_module("mesh.devices.automatic_build")
) -> list[SlowBuild]:
    """The `Build` of a real peer. Cancellation kills the compilers too. Tests replace `command`."""

    async def kill(process: trio.Process) -> None:
        end_session(process.pid)

    env = dict(os.environ)
    if scratch is not None:
        command, env["TMPDIR"] = [*command, str(scratch)], str(scratch)  # a killed pip or compiler leaves its files
    try:
        with trio.fail_after(_TIMEOUT_S):
            done = await trio.run_process(
                command,
                stdin=subprocess.DEVNULL,
                capture_stdout=True,
                capture_stderr=True,
                check=False,
                env=env,
                process_group=0,
                deliver_cancel=kill,
            )
    except trio.TooSlowError:
        raise WorkerError(f"took more than {_TIMEOUT_S / 3600:g} hours") from None
    except OSError as error:
        raise WorkerError(f"could not be started: {error.strerror or error}") from None
    return reply_of(done, list[SlowBuild])
