"""Has a build of llama.cpp pass `mesh.worker.checks.build_trial` on a device before it serves there, once.

Only a pass is remembered: a failed trial takes about a second, and a crash may have had another cause.
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import Final

from mesh.errors import DEVICE_FAULT, WorkerError
from mesh.processes.interpreter import python_module
from mesh.processes.replies import NoReply, NoReplyInTime, call
from mesh.protocol.assignment import Assignment
from mesh.worker.backends.ggml.library import VARIABLE, Library, advice, library, stamps
from mesh.worker.backends.ggml.weights import check_device, check_names
from mesh.worker.checks import build_trial
from mesh.worker.checks.build_trial import Setup
from mesh.worker.checks.verdicts import Verdict, build_verdict_path, read_verdict, write_verdict
from mesh.worker.log import tell

#: A GPU's driver may compile kernels at their first use.
_TIMEOUT_S: Final = 180.0
_PASSED: Final = Verdict(frozenset({"caches"}))
#: The verdicts that this process has seen pass, in case the disk keeps none.
_passed: Final[set[Path]] = set()


def check_build(a: Assignment) -> None:
    """Raise WorkerError with the reason `DEVICE_FAULT` if llama.cpp fails its trial as the shard `a` would use it."""
    lib = library()
    check_device(a)
    check_names(lib, a)
    if a.ggml_members or a.size > 1:  # their own trial has only one kind of cache
        check_build(a.changed(members=(), ggml_members=(), rank=0, size=1))
    setup = Setup(a.ggml_device, tuple(a.ggml_members), a.cache.cache_format, a.whole_models, a.size > 1)
    path = build_verdict_path(a, setup)
    if path in _passed:
        return
    if read_verdict(path) != _PASSED:
        began = time.monotonic()
        if fault := build_trial.fault(setup) if _tries_here(lib, setup) else fault_in_child(setup):
            raise WorkerError(f"the llama.cpp in {lib.path} is refused: {fault}; {advice()}", reason=DEVICE_FAULT)
        write_verdict(path, _PASSED)
        tell(f"llama.cpp restores caches rightly on {a.ggml_device or 'the CPU'} ({time.monotonic() - began:.1f} s)")
    _passed.add(path)


def fault_in_child(setup: Setup, build: Path | None = None) -> str:
    """As `mesh.worker.checks.build_trial.fault`, in a child process, which may load another `build`."""
    env = None if build is None else {**os.environ, VARIABLE: str(build)}
    command = python_module(build_trial.__name__, json.dumps(setup))
    try:
        return call(command, dict[str, str], _TIMEOUT_S, env)["fault"]
    except NoReplyInTime as error:
        raise WorkerError(f"the check of llama.cpp {error}") from None
    except NoReply as error:
        return f"the process that had it export and restore caches {error}"


def _tries_here(lib: Library, setup: Setup) -> bool:
    """Whether to do without a child process, which is slow to start and turns a crash into a reason.

    The tests run the pinned release on CPUs. And a child would load the files that have replaced this library.
    """
    return (lib.pinned and setup.ggml_device in ("", "CPU")) or lib.stamps != stamps(lib.path)
