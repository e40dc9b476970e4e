"""Compiles llama.cpp for this processor where the installed wheel is slow on it. `mesh.app.compiling` says when.

    python -m mesh.devices.automatic_build [SCRATCH]

prints `slow_build` as a list of at most one. With the folder SCRATCH it first compiles there, at idle priority.

Only the pinned wheel for CPUs is ever replaced, by a build in `automatic_folder`. That must pass the trial of
`mesh kernels`, use more of the processor, and give the wheel's numbers. The peers of an account compile one at a time,
so the later ones find the first one's result. A failure is stored beside the build, and outlasts a restart.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

import psutil
from msgspec import Meta, Struct

from mesh.common.atomic_file import write_atomically
from mesh.common.codec import Malformed, decode_json, encode_json
from mesh.devices import kernels
from mesh.devices.cache import undisturbed
from mesh.devices.device import SlowBuild
from mesh.devices.ggml_process import listed, sampled
from mesh.devices.notices import slow_on_cpu
from mesh.errors import MeshError, WorkerError
from mesh.processes.orphans import end_with_parent
from mesh.processes.replies import answer
from mesh.worker.backends.ggml.inventory import Build, Inventory, loaded_build, missing_cpu_features
from mesh.worker.backends.ggml.library import BACKEND_VARIABLE, automatic_folder, processor_flags
from topology.units import format_bytes

#: The pause after each failure in a row. A network or a disk may be mended soon, and a compiler hardly.
RETRY_S: Final = (3600.0, 6 * 3600.0, 86400.0, 7 * 86400.0)
#: The source and the compilers' output take under a third of this.
_SCRATCH_BYTES: Final = 1 << 30
#: The compilers' share of the cores and of the free memory. Priorities divide neither memory nor a core's two threads.
_SHARE: Final = 0.5
_WAIT_FOR_OTHERS_S: Final = 1800.0
_MAX_REASON: Final = 200


class _Failure(Struct):
    why: str
    #: The Unix time of the last of so many failures.
    at: float
    count: Annotated[int, Meta(ge=1)]

    def holds(self, now: float) -> bool:
        """Whether it is too early for another try. A time in the future is that of a wrong clock."""
        return 0 <= now - self.at < RETRY_S[min(self.count, len(RETRY_S)) - 1]

    @property
    def advice(self) -> str:
        return f"run `mesh kernels native`, because the peer could not compile a faster one: {self.why}"


def slow_build() -> SlowBuild | None:
    """Describe this machine's llama.cpp if a peer may compile a faster one. Loads no build that a user has chosen."""
    if not processor_flags() or os.environ.get(BACKEND_VARIABLE) or (target := automatic_folder()) is None:
        return None
    try:
        return _judged(loaded_build(), target)
    except WorkerError:  # calibration reports why
        return None


def compile_build(scratch: Path) -> SlowBuild | None:
    """Compile in `scratch`, unless that is needless or has an obstacle. Returns what is slow afterwards."""
    if (slow := slow_build()) is None or slow.obstacle or (target := automatic_folder()) is None:
        return slow
    with undisturbed(target.with_name("lock"), _WAIT_FOR_OTHERS_S, sleep=lambda _: time.sleep(1)) as is_alone:
        try:
            wheel = listed().build  # in a new process, which finds what another peer has installed meanwhile
            if (now := _judged(wheel, target)) is None or now.obstacle:
                return now
            if not is_alone:
                return replace(slow, obstacle=f"run `mesh kernels native`, because {target.parent} cannot be locked")
            _install(wheel, target, scratch)
        except MeshError as error:
            shutil.rmtree(scratch, ignore_errors=True)  # first, because the disk may be full
            return replace(slow, obstacle=_note_failure(target, str(error)).advice)
    _failure_file(target).unlink(missing_ok=True)
    return None


def _judged(build: Build, target: Path) -> SlowBuild | None:
    is_wheel = not Path(build.path).is_relative_to(target.parent.parent)
    notice = next(slow_on_cpu(Inventory(build, ())), None)
    if notice is None or not is_wheel or build.backends != ("CPU",):
        return None
    if missing := kernels.missing_tools():
        return SlowBuild(notice, f"{missing}, and then `mesh kernels native`")
    failure = _last_failure(target)
    return SlowBuild(notice, failure.advice if failure and failure.holds(time.time()) else "")


def _install(wheel: Build, target: Path, scratch: Path) -> None:
    """Compile, check and install the build. The caller holds the lock. Raises WorkerError and ConfigError."""
    for left in target.parent.glob(".*"):  # by a process that was killed
        shutil.rmtree(left, ignore_errors=True)
    with kernels.staged(target) as folder:
        scratch.mkdir(exist_ok=True)
        if shutil.disk_usage(scratch).free < _SCRATCH_BYTES:
            raise WorkerError(f"{scratch.parent} has less than {format_bytes(_SCRATCH_BYTES)} free")
        shutil.move(kernels.compile_source(kernels.download_source(scratch), scratch / "build", _SHARE), folder)
        missing = missing_cpu_features(kernels.tried(folder, on_gpu=False).build)
        if not set(missing) < set(missing_cpu_features(wheel)):
            raise WorkerError(f"the compiler does not use {', '.join(missing)} either")
        _compare_with_wheel(folder)


def _compare_with_wheel(folder: Path) -> None:
    """Raise WorkerError if a build's numbers are not the wheel's. Its trial compares it only with itself."""
    import numpy as np  # slow, and discovery imports this module

    from mesh.worker.checks.comparison import TOLERANCE, Comparison, distances

    found = sampled(folder)
    for format, expected in sampled().items():
        comparison = Comparison(float(distances(np.array(found[format]), np.array(expected)).max()), TOLERANCE)
        if comparison.differs:
            raise WorkerError(f"a tiny model in {format} gives other numbers than with the wheel ({comparison})")


def _failure_file(target: Path) -> Path:
    return target.with_name(f"{target.name}.failed")


def _last_failure(target: Path) -> _Failure | None:
    try:
        return decode_json(_failure_file(target).read_bytes(), _Failure)
    except OSError, Malformed:  # at worst the peer tries too soon, once
        return None


def _note_failure(target: Path, why: str) -> _Failure:
    last = _last_failure(target)
    failure = _Failure(why[:_MAX_REASON], time.time(), last.count + 1 if last else 1)
    with suppress(OSError):  # then the next try fails as early, before any download
        write_atomically(_failure_file(target), encode_json(failure))
    return failure


def _give_way() -> None:
    """Take only the processor and disk time that nobody wants, and be the first to die for memory. Children inherit."""
    os.nice(19)
    if sys.platform == "linux":
        with suppress(OSError):  # a sandbox may forbid each of these
            os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        with suppress(OSError, psutil.Error):
            psutil.Process().ionice(psutil.IOPRIO_CLASS_IDLE)
        with suppress(OSError):
            Path("/proc/self/oom_score_adj").write_text("1000")


def _work(arguments: list[str]) -> list[SlowBuild]:
    slow = compile_build(Path(arguments[0])) if arguments else slow_build()
    return [slow] if slow else []


if __name__ == "__main__":
    end_with_parent(group=True)
    _give_way()
    sys.exit(answer(lambda: _work(sys.argv[1:])))
