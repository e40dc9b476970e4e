"""Opens a device with JAX, which is an extra and is imported here alone: its settings have to be there before."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Final

from mesh.errors import WorkerError
from mesh.processes.interpreter import pip_install

if TYPE_CHECKING:
    import jax

INSTALL: Final = f"{pip_install('jax')}, or 'jax[tpu]' for a TPU, and for a GPU what JAX's own page says"
#: Environment variables that JAX reads on import. A user's own values take precedence.
_SETTINGS: Final = {
    # A worker takes what its plan granted, and other workers may share the device.
    "XLA_PYTHON_CLIENT_PREALLOCATE": "false",
    # Float32 is float32: accelerators would multiply it with the precision of bfloat16 or TF32.
    "JAX_DEFAULT_MATMUL_PRECISION": "highest",
    # The programs are small and many: keep them, where the daemon has named a folder (JAX_COMPILATION_CACHE_DIR).
    "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
    "JAX_COMPILATION_CACHE_MAX_SIZE": str(1 << 30),
    # A stage waits for each step anyway, and another thread would only take its core.
    "JAX_CPU_ENABLE_ASYNC_DISPATCH": "false",
}
#: Only one process can open a chip of a TPU, so each worker sees its own alone. Without the last setting libtpu locks
#: the whole host for the first process.
_ONE_CHIP: Final = {
    "TPU_CHIPS_PER_PROCESS_BOUNDS": "1,1,1",
    "TPU_PROCESS_BOUNDS": "1,1,1",
    "ALLOW_MULTIPLE_LIBTPU_LOAD": "1",
}
#: JAX's own launcher names the chip by the first; older releases of libtpu read the second.
_VISIBLE: Final = ("TPU_VISIBLE_CHIPS", "TPU_VISIBLE_DEVICES")


def open_device(name: str, threads: int = 0) -> jax.Device:
    """Return the JAX device with a name such as "cpu", "cuda:1" or "tpu:0". Raises WorkerError if there is none.

    `threads` limits the CPU's threads; 0 means no limit. The first call sets that limit for the whole process.
    """
    kind, _, index = name.partition(":")
    if "jax" not in sys.modules:
        _set_up(kind, index or "0", threads)
    try:
        import jax
    except ImportError as error:
        raise WorkerError(f"JAX cannot be imported ({error}): {INSTALL}") from None
    try:
        found = jax.local_devices(backend="gpu" if kind == "cuda" else kind)
        return found[0 if kind == "tpu" else int(index or 0)]
    except (RuntimeError, IndexError) as error:
        reason = str(error).partition("\n")[0]
        raise WorkerError(f"JAX finds no {name} here ({reason}): {INSTALL}") from None


def _set_up(kind: str, index: str, threads: int) -> None:
    settings = dict(_SETTINGS)
    if kind == "cpu":
        settings["JAX_PLATFORMS"] = "cpu"
    if kind == "tpu":
        # Where the daemon itself was given some chips, as by Ray or Kubernetes, `index` counts among those.
        given = next((os.environ[name].split(",") for name in _VISIBLE if os.environ.get(name)), [])
        chip = given[int(index)].strip() if int(index) < len(given) else index
        os.environ.update(_ONE_CHIP | dict.fromkeys(_VISIBLE, chip))
    for key, value in settings.items():
        os.environ.setdefault(key, value)
    if threads:
        os.environ["NPROC"] = str(threads)  # XLA's pools of threads have so many
