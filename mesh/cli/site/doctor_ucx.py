"""What `mesh doctor` says about UCX and RDMA."""

from __future__ import annotations

import os
import resource
from collections.abc import Mapping, Sequence
from typing import Any, Final

from mesh.cli.site.findings import FAULT, NOTICE, OK, RUN, Finding
from mesh.errors import MeshError
from mesh.processes.interpreter import pip_install, python_module
from mesh.processes.replies import call
from transport import available
from transport.ucx import rdma

#: RDMA pins its buffers. This is an estimate of what a few channels need, not a measurement.
MIN_LOCKED_BYTES: Final = 256 << 20
_TIMEOUT_S: Final = 60.0
#: What the extra `ucx` holds.
UCXX: Final = "ucxx-cu13>=0.50"
_EXTRA: Final = f"{pip_install(UCXX)}, or ucxx-cu12 for CUDA 12"


def ucx(*, nvidia: bool) -> Finding:
    """Check this machine's UCX and RDMA set-up. `nvidia`: whether the site has a GPU whose memory UCX could send."""
    limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    unlimited = limit == resource.RLIM_INFINITY or os.geteuid() == 0
    report = _report() if "ucx" in available() else None
    return judge(report, rdma.devices(), nvidia=nvidia, locked_bytes=None if unlimited else limit)


def judge(
    report: Mapping[str, Any] | None, devices: Sequence[str], *, nvidia: bool, locked_bytes: int | None
) -> Finding:
    """Assess this machine's UCX and RDMA set-up, and return the result for `mesh doctor`.

    `report` is the output of `transport.ucx.report`, or None if UCXX is not installed. `devices` are the RDMA devices.
    `locked_bytes` is the limit of locked memory, or None if unlimited.
    """
    if report is None:
        if devices:
            advice = _installation(binding=True, verbs=rdma.library() is None)
            return Finding("UCX", FAULT, f"not installed, so RDMA over {', '.join(devices)} is not used", advice)
        if nvidia:
            return Finding("UCX", NOTICE, "not installed: hidden states pass through the host's memory", _EXTRA)
        return Finding("UCX", OK, "not installed, and this machine has no RDMA device")
    if "error" in report:
        return Finding("UCX", FAULT if devices else NOTICE, report["error"], "tensors go over TCP until it works")
    transports: list[str] = report["transports"]
    found = f"{report['version']} from {report['library'] or 'the wheel'}: {', '.join(transports)}"
    unused = [device for device in devices if not any(f"/{device}:" in each for each in transports)]
    if unused and not report["library"]:
        advice = _installation(binding=False, verbs=True)
        return Finding("UCX", FAULT, f"{found}; it has no verbs, so it cannot use {', '.join(unused)}", advice)
    if unused:
        remedy = "see that `rdma link` shows the port as ACTIVE, and that this account may open /dev/infiniband"
        state = FAULT if len(unused) == len(devices) else NOTICE
        return Finding("UCX", state, f"{found}; it cannot use {', '.join(unused)}", remedy)
    if devices and locked_bytes is not None and locked_bytes < MIN_LOCKED_BYTES:
        remedy = "ulimit -l unlimited, or LimitMEMLOCK=infinity in the unit"
        return Finding("UCX", FAULT, f"{found}; the limit of locked memory is too low for RDMA", remedy)
    if os.environ.get(rdma.VARIABLE) and not report["library"]:
        advice = _installation(binding=False, verbs=True)
        return Finding("UCX", NOTICE, f"{found}; {rdma.VARIABLE} names no usable UCX with verbs", advice)
    return Finding("UCX", OK, found if devices else f"{found}; no RDMA device, so other machines are reached by TCP")


def _installation(*, binding: bool, verbs: bool) -> str:
    """Advice that ends with one command line for all that is missing: UCX's Python binding, a UCX with verbs."""
    commands, steps = [pip_install(UCXX)] if binding else [], []
    if verbs:
        commands.append(rdma.install_command())
        steps += [f"unset {rdma.VARIABLE}"] if os.environ.get(rdma.VARIABLE) else []
        steps += [] if rdma.installer() else ["install micromamba"]
    return f"before you restart the peer, {' and '.join([*steps, RUN])}{' && '.join(commands)}"


def _report() -> Mapping[str, Any]:
    command = python_module("transport.ucx.report")
    try:
        return call(command, dict[str, Any], _TIMEOUT_S)
    except MeshError:
        return {"error": "UCX crashes or hangs when it starts: `python -m transport.ucx.report` shows how"}
