"""Finds this machine's libllama, loads it through ctypes, and refuses one that does not fit.

The wheel `xllamacpp` links llama.cpp into one module that exports its C functions, so that module is a whole libllama.
A build that a peer has compiled by itself comes before it, and one that `mesh kernels` has installed before both.
`MESH_LLAMA_LIBRARY` names any other build, or the folder that it was unpacked, built or installed in.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
import os
import platform
import re
import sys
import zlib
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ctypes import c_void_p
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import platformdirs

from mesh.errors import WorkerError
from mesh.processes.interpreter import pip_install
from mesh.worker.backends.ggml import abi, wheels
from mesh.worker.backends.ggml.huge_pages import use_huge_pages

VARIABLE: Final = "MESH_LLAMA_LIBRARY"
#: ggml's own variable for the file of one more backend.
BACKEND_VARIABLE: Final = "GGML_BACKEND_PATH"
#: The releases of llama.cpp whose structures `abi` has.
KNOWN_RELEASES: Final = f"b8606 to {wheels.RELEASE}"
#: The function that loads a stage's part of a LoRA adapter. b9222 lacks it.
ADAPTER_LOADER: Final = "llama_adapter_lora_init_from_file_ptr"
#: What the wheel's build for x86-64 makes use of. A processor without one of them ends the process (SIGILL).
_WHEEL_FLAGS: Final = ("avx2", "bmi2", "f16c", "fma")
_FILE_NAME: Final = "libllama.dylib" if platform.system() == "Darwin" else "libllama.so"
#: Where a release's archive, an installation and a source tree keep that file.
_SUBFOLDERS: Final = ("", "lib", "lib64", "bin", "build/bin")
_WHEEL_FILE: Final = "xllamacpp*.so"
#: The folder of the builds that peers have compiled by themselves, beside those of `mesh kernels`.
_AUTOMATIC: Final = "automatic"
#: How the names of instructions that a compiler may use begin. Other flags come and go with kernels and microcode.
_INSTRUCTIONS: Final = ("sse", "avx", "amx", "fma", "f16c", "bmi", "asimd", "sve", "sme", "i8mm", "bf16")
#: Packages that bring shared libraries which builds of llama.cpp need: OpenMP, CUDA's runtime and cuBLAS, ROCm's.
_DEPENDENCY_FOLDERS: Final = (("torch", "lib"), ("nvidia", "*/lib"))
#: How to get those libraries where PyTorch is not installed, by the beginning of their names.
_REMEDIES: Final = {
    ("libgomp",): "run `apt install libgomp1` or `dnf install libgomp`",
    ("libcudart", "libcublas"): f"install NVIDIA's CUDA toolkit, or run `{pip_install('torch')}`, which brings it",
}
_MISSING_DEPENDENCY: Final = re.compile(r"([\w.+-]+): cannot open shared object file")
_BUFFER_LINE: Final = re.compile(r"(\S+) +(model|KV|RS|compute) buffer size = +([\d.]+) MiB")
_LOG_ERROR: Final = 4
#: The buffer type of weights that take no memory (`mesh.worker.backends.ggml.placeholders`).
PLACEHOLDERS: Final = "placeholders"

#: Sizes in bytes by buffer type ("CUDA0", "CPU") and use ("model", "KV", "RS" for recurrent states, "compute").
Buffers = dict[tuple[str, str], int]


class _LlamaLog:
    """Receives what llama.cpp logs, for as long as the process lives."""

    def __init__(self) -> None:
        self.errors: deque[str] = deque(maxlen=3)
        self.buffers: Buffers | None = None
        self.callback = abi.LOG(self._receive)

    def _receive(self, level: int, raw: bytes, _: object) -> None:
        text = raw.decode("utf-8", "replace")
        if level == _LOG_ERROR:
            self.errors.append(text)
        elif self.buffers is not None and (found := _BUFFER_LINE.search(text)) and found[1] != PLACEHOLDERS:
            name, use, size = found[1], found[2], round(float(found[3]) * 2**20)
            if (name, use) == ("CPU", "KV"):
                use_huge_pages()  # the cache is allocated, and llama.cpp clears it next
            # Scratch memory is reserved anew; a model with sliding windows has two KV caches.
            self.buffers[name, use] = size + (0 if use == "compute" else self.buffers.get((name, use), 0))


_LOG: Final = _LlamaLog()


class Library:
    """A loaded, compatible libllama. `call` has its functions by their C names. `pinned` is whether it is the pinned
    release.
    """

    def __init__(self, path: Path) -> None:
        """Raises WorkerError, in one line, for a file that is no usable libllama."""
        self.path = path
        #: The callback that receives what llama.cpp logs.
        self.log = _LOG.callback
        self._operations: dict[str, int] = {}
        self.pinned = _is_pinned(path)
        #: The `stamps` of the files that were loaded.
        self.stamps = stamps(path)
        # Before it aborts, ggml would attach a debugger, which keeps the ring waiting for a worker that is lost.
        os.environ.setdefault("GGML_NO_BACKTRACE", "1")
        try:
            self.call: Any = _load(path, path.parent.parent)
        except OSError as error:
            remedy = next((how for name, how in _REMEDIES.items() if str(error).startswith(name)), advice())
            raise WorkerError(f"{path} cannot be loaded as llama.cpp's library: {error}; {remedy}") from None
        self._declare()
        self.call.llama_log_set(_LOG.callback, None)
        # A build may keep its backends in files of their own. llama.cpp would look beside the Python interpreter.
        if not self.call.ggml_backend_reg_count():
            self.call.ggml_backend_load_all_from_path(os.fsencode(path.resolve().parent))
        elif (backend := os.environ.get(BACKEND_VARIABLE)) and not self.call.ggml_backend_load(os.fsencode(backend)):
            raise WorkerError(f"{BACKEND_VARIABLE} is {backend}, which llama.cpp cannot load: {self.last_errors()}")
        if not self.call.ggml_backend_reg_count():
            self.call.ggml_backend_load_all()
        if "CPU" not in self.devices():
            raise WorkerError(f"{path} finds no backend for this CPU (libggml-cpu) beside it; {advice()}")
        self.call.llama_backend_init()

    def devices(self) -> dict[str, int]:
        """The handles of ggml's devices by name. No device is opened for this."""
        handles = map(self.call.ggml_backend_dev_get, range(self.call.ggml_backend_dev_count()))
        return {self.call.ggml_backend_dev_name(handle).decode(): handle for handle in handles}

    def backend_of(self, device: int) -> str:
        """The name of a device's backend: "CUDA", "Vulkan"."""
        return str(self.call.ggml_backend_reg_name(self.call.ggml_backend_dev_backend_reg(device)).decode())

    def operation(self, name: str) -> int:
        """The number of one of ggml's operations, such as "VIEW". Releases number them differently."""
        if name not in self._operations:
            found = (number for number in itertools.count() if self.call.ggml_op_name(number).decode() == name)
            self._operations[name] = next(found)
        return self._operations[name]

    def last_errors(self) -> str:
        """The errors that llama.cpp has logged since the last call, in one line."""
        text = " ".join("".join(_LOG.errors).split())
        _LOG.errors.clear()
        return text or "it does not say why"

    @contextmanager
    def allocations(self) -> Iterator[Buffers]:
        """The buffers that llama.cpp allocates within the block, to 0.01 MiB: only its log reports them."""
        buffers: Buffers = {}
        _LOG.buffers = buffers
        try:
            yield buffers
        finally:
            _LOG.buffers = None

    def _declare(self) -> None:
        """Set the ctypes argument and return types of libllama's functions."""
        names = [*(name for each in abi.PARAMETERS for name in each[:2]), *abi.FUNCTIONS]
        missing = next((name for name in names if not hasattr(self.call, name)), None)
        if missing is not None:
            what = f"it is no llama.cpp of {KNOWN_RELEASES}"
            raise WorkerError(f"{self.path} has no function {missing}: {what}; {advice()}")
        for name, (result, arguments) in abi.FUNCTIONS.items():
            function = getattr(self.call, name)
            function.restype, function.argtypes = result, arguments
        for defaults, name, fields in abi.PARAMETERS:
            layout = abi.matching_layout(getattr(self.call, defaults), fields)
            if layout is None or self.call.ggml_tensor_overhead() != abi.TENSOR_OVERHEAD:
                raise WorkerError(f"{self.path} is a llama.cpp with other settings than {KNOWN_RELEASES}; {advice()}")
            function = getattr(self.call, name)
            function.restype, function.argtypes = c_void_p, (c_void_p, layout)


@functools.cache
def library() -> Library:
    """Return this machine's libllama, loaded once. Raises a one-line WorkerError if no compatible one is found."""
    path = _locate()
    try:
        return Library(path)
    except WorkerError:
        # Nobody has asked for this build, so it must stop no peer, as after a move to a system with an older libc.
        if _is_automatic(path) and (wheel := _wheel()):
            return Library(wheel)
        raise


@functools.cache
def image_library() -> Library:
    """Return a libllama with mtmd, its part for images: this machine's, or else the wheel's. Raises WorkerError."""
    if hasattr(library().call, "mtmd_init_from_file"):
        return library()
    if (wheel := _wheel()) is None or _lacking_flags():
        raise WorkerError(f"{library().path} has no mtmd, which reads images; {advice()}")
    return Library(wheel)


def identity() -> str:
    """Return a fingerprint of this machine's libllama without loading it; "none" if none is installed."""
    try:
        path = _locate()
        status = path.stat()
    except WorkerError, OSError:
        return os.environ.get(VARIABLE) or _wheel_version() or "none"
    # The wheels for CPUs and for GPUs have one version and one path.
    return f"{path} {status.st_size} {status.st_mtime_ns} {os.environ.get(BACKEND_VARIABLE, '')}".rstrip()


def stamps(path: Path) -> list[tuple[str, int, int, int]]:
    """The name, inode, size and time of change of each file of the build that has the libllama `path`.

    A copy can keep a file's size and time of modification, but not these.
    """
    folder, found = path.resolve().parent, []
    backend = [Path(named)] if (named := os.environ.get(BACKEND_VARIABLE)) else []
    for file in (path, *sorted(folder.glob("libggml*")), *backend):
        with suppress(OSError):
            status = file.stat()
            found.append((str(file), status.st_ino, status.st_size, status.st_ctime_ns))
    return found


def lacks_adapters() -> bool:
    """Whether this machine's libllama is too old for LoRA adapters.

    The names in its file tell, because a build for other hardware may crash when it is loaded.
    """
    try:
        return not _is_pinned(path := _locate()) and ADAPTER_LOADER.encode() not in path.read_bytes()
    except WorkerError, OSError:
        return False


def advice() -> str:
    """Return advice for a user whose libllama is incompatible."""
    if os.environ.get(VARIABLE):
        return f"name another in {VARIABLE}, or none for the one of xllamacpp"
    if library_in(installed_folder()):
        return "run `mesh kernels` again, or `mesh kernels --remove`"
    if _automatic_library():
        return "run `mesh kernels --remove`, and set `compile_kernels = false`"
    return f"install {wheels.PINNED}, or run `mesh kernels`"


def installed_folder() -> Path:
    """Where `mesh kernels` puts its build. Machines may share a home, so the name depends on the processor."""
    flags = sorted(flag for flag in processor_flags() or () if flag.startswith(_INSTRUCTIONS))
    name = f"{wheels.RELEASE}-{platform.machine()}-{zlib.crc32(' '.join(flags).encode()):08x}"
    return platformdirs.user_data_path("isthmus", appauthor=False) / "llama.cpp" / name


def automatic_folder() -> Path | None:
    """Where a peer puts the build that it compiles by itself; None unless that would take the pinned wheel's place.

    The name has the wheel's size, so a GPU's wheel that pip installs later is not hidden by a build for the CPU.
    """
    installed, wheel = installed_folder(), _wheel()
    if os.environ.get(VARIABLE) or library_in(installed) or wheel is None or not _is_pinned(wheel):
        return None
    return installed.parent / _AUTOMATIC / f"{installed.name}-{wheel.stat().st_size}"


def library_in(folder: Path) -> Path | None:
    """Find libllama, or the wheel's module, in the folder that it was unpacked, built or installed in."""
    if not os.access(folder, os.X_OK):
        return None
    built = (path for each in _SUBFOLDERS if (path := folder / each / _FILE_NAME).is_file())
    return next(itertools.chain(built, folder.glob(f"xllamacpp/{_WHEEL_FILE}")), None)


def processor_flags(cpuinfo: Path = Path("/proc/cpuinfo")) -> frozenset[str] | None:
    """The processor's features by Linux's names; None where the system does not list them."""
    try:
        lines = cpuinfo.read_text("utf-8", "replace").splitlines()
    except OSError:
        return None
    listed = (line.partition(":")[2] for line in lines if line.startswith(("flags", "Features")))
    return next((frozenset(each.split()) for each in listed), None)


def _locate() -> Path:
    """Find libllama: in `MESH_LLAMA_LIBRARY`, else in `installed_folder`, in `automatic_folder`, in the wheel or in
    Python's prefix (conda). Raises WorkerError.
    """
    named = os.environ.get(VARIABLE)
    if named:
        path = Path(named).expanduser()
        found = library_in(path) if path.is_dir() else path
        if found is None:
            raise WorkerError(f"{path} holds no {_FILE_NAME}; {advice()}")
        return found
    if found := library_in(installed_folder()) or _automatic_library():
        return found
    wheel, lacking = _wheel(), _lacking_flags()
    found = wheel if wheel is not None and not lacking else library_in(Path(sys.prefix))
    if found is not None:
        return found
    if wheel is None:
        raise WorkerError(
            f"llama.cpp is not installed: {pip_install('xllamacpp')}, or name a build of it in {VARIABLE}"
        )
    raise WorkerError(
        f"this processor has no {', '.join(lacking)}, which xllamacpp's llama.cpp was built for; "
        f"run `mesh kernels native`, or name a build for it in {VARIABLE}"
    )


def _is_pinned(path: Path) -> bool:
    is_wheel = path == _wheel() and _wheel_version().partition("+")[0] == wheels.VERSION
    return is_wheel or path.is_relative_to(installed_folder()) or _is_automatic(path)


def _automatic_library() -> Path | None:
    return None if (folder := automatic_folder()) is None else library_in(folder)


def _is_automatic(path: Path) -> bool:
    """Whether this is the automatic build in use, and not one that is named for its trial."""
    return path.is_relative_to(installed_folder().parent / _AUTOMATIC) and path == _automatic_library()


def _lacking_flags() -> list[str]:
    flags = processor_flags() if platform.machine() == "x86_64" else None
    return [flag for flag in _WHEEL_FLAGS if flags is not None and flag not in flags]


def _wheel() -> Path | None:
    return next(_package_files("xllamacpp", _WHEEL_FILE), None)


def _wheel_version() -> str:
    try:
        return version("xllamacpp")
    except PackageNotFoundError:
        return ""


def _package_files(package: str, pattern: str) -> Iterator[Path]:
    """List files of an installed Python package without importing it."""
    spec = find_spec(package)
    for folder in (spec.submodule_search_locations if spec is not None else None) or ():
        yield from sorted(Path(folder).glob(pattern))


def _load(path: Path, packages: Path | None = None) -> ctypes.CDLL:
    """Load a shared library. Raises OSError.

    Dependencies that the system lacks come from PyTorch's wheels, or from NVIDIA's in the folder `packages`.
    """
    tried = {path.name}
    while True:
        try:
            return ctypes.CDLL(str(path))
        except OSError as error:
            missing = _MISSING_DEPENDENCY.match(str(error))
            if missing is None or missing[1] in tried:
                raise
            name = missing[1]
            tried.add(name)
            found = [file for package, at in _DEPENDENCY_FOLDERS for file in _package_files(package, f"{at}/{name}*")]
            found += packages.glob(f"nvidia/*/lib/{name}*") if packages else ()
            if not found:
                raise
        _load(found[0], packages)
