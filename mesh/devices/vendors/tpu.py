"""Google's TPUs, through JAX: PyTorch does not reach them.

    python -m mesh.devices.vendors.tpu

prints [model, bytes of memory] of each chip as JSON. A process of its own, because only one at a time can open a TPU.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable
from typing import Any, Final

from mesh.devices.vendors.hardware import Hardware, Vendor, usable_bytes
from mesh.errors import WorkerError
from mesh.processes.interpreter import python_module

_TIMEOUT_S: Final = 120.0


#: Each chip's model, and its memory in bytes.
_Chips = list[tuple[str, int]]


def _listed() -> _Chips:
    """List the TPUs in a subprocess; none without libtpu. Raises WorkerError if none opens."""
    if importlib.util.find_spec("libtpu") is None or importlib.util.find_spec("jax") is None:
        return []
    from mesh.processes.replies import NoReply, call  # only here: the configuration imports this module

    try:
        return call(python_module("mesh.devices.vendors.tpu"), _Chips, _TIMEOUT_S)
    except NoReply as error:
        raise WorkerError(f"JAX opens no TPU: its process {error}") from None


def find(torch: Any, listed: Callable[[], _Chips] = _listed) -> list[Hardware]:
    """The TPUs that JAX can use."""
    return [
        Hardware(
            kind="tpu",
            index=index,
            vendor="google",
            model=model,
            torch_device=f"tpu:{index}",
            total_bytes=total,
            usable_bytes=usable_bytes(total),
            free_bytes=total,
            threads=1,
            dtypes=("float32", "bfloat16"),
        )
        for index, (model, total) in enumerate(listed())
    ]


#: Tasks cannot use one: only one process at a time can open it, and that is a job's worker.
VENDOR: Final = Vendor(kind="tpu", maker="google", find=find, driver_files=("accel*", "vfio/[0-9]*"))


def _chips() -> _Chips:
    """Ask JAX for the TPU chips. Early generations show two devices per chip, of which a worker uses one."""
    import jax

    chips = [device for device in jax.local_devices(backend="tpu") if not getattr(device, "core_on_chip", 0)]
    return [(chip.device_kind, int((chip.memory_stats() or {}).get("bytes_limit", 0))) for chip in chips]


if __name__ == "__main__":
    from mesh.processes.replies import answer

    sys.exit(answer(_chips))
