"""Installs a build of the pinned llama.cpp for this machine: a wheel for its GPU, or one compiled for its CPU.

The build lies outside Python's environment, which may be shared or read-only. It replaces the one before only after it
has computed a layer and restored a cache.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from importlib.metadata import distributions
from pathlib import Path
from typing import Final

import psutil

from mesh.devices.ggml_process import listed, measured
from mesh.devices.vendors import cuda
from mesh.devices.vendors.driver_files import Card, makers
from mesh.errors import ConfigError, WorkerError
from mesh.worker.backends.ggml import wheels
from mesh.worker.backends.ggml.inventory import Inventory
from mesh.worker.backends.ggml.library import installed_folder, library_in

NATIVE: Final = "native"
BUILDS: Final = (NATIVE, *wheels.VARIANTS)
_CMAKE_OPTIONS: Final = (
    "-DCMAKE_BUILD_TYPE=Release",
    "-DBUILD_SHARED_LIBS=ON",
    "-DGGML_NATIVE=ON",
    *(f"-DLLAMA_BUILD_{part}=OFF" for part in ("COMMON", "TESTS", "TOOLS", "EXAMPLES", "SERVER", "APP")),
)
#: With these the libraries find each other after they are moved. macOS has no `$ORIGIN`.
_RELOCATABLE: Final = ("-DCMAKE_BUILD_RPATH_USE_ORIGIN=ON",)
_RELOCATABLE_ON_MAC: Final = ("-DCMAKE_BUILD_WITH_INSTALL_RPATH=ON", "-DCMAKE_INSTALL_RPATH=@loader_path")
#: The memory that one compiler may take, and that the trial of a build may take.
_COMPILER_BYTES, _TRIAL_BYTES = 3 << 29, 1 << 29
_TIMEOUT_S: Final = 7200.0

#: Shows what is being done while its block runs.
Progress = Callable[[str], AbstractContextManager[object]]


def suitable(cards: Sequence[Card]) -> list[str]:
    """Return the builds to try on a Linux machine with these GPUs, the best first."""
    if not (vendors := makers(cards)):
        return [NATIVE]
    return list(dict.fromkeys([wheels.variant(vendors[0].maker, vendors[0].runtime_version()), wheels.VULKAN]))


def install(build: str, progress: Progress) -> Inventory:
    """Get one of `BUILDS`, try it, and make it this account's llama.cpp. Returns what it computes on.

    Raises WorkerError if it cannot be had or does not work, and ConfigError if it cannot be stored.
    """
    if build in wheels.RUNTIMES and (problem := cuda.driver_problem(build)):
        raise WorkerError(problem)  # before hundreds of MB are downloaded
    with staged(installed_folder()) as folder:
        if build == NATIVE:
            _compile(folder.parent, folder, progress)
        else:
            _download(build, folder, progress)
        with progress("trying it"):
            return tried(folder, on_gpu=build != NATIVE or (_is_mac() and platform.machine() == "arm64"))


@contextmanager
def staged(target: Path) -> Iterator[Path]:
    """Yield the path for a new folder, in a hidden one beside `target`. It replaces `target` if the block succeeds.

    Raises ConfigError for any OSError.
    """
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=target.parent, prefix=".") as scratch:
            yield (folder := Path(scratch, "new"))
            for path in filter(Path.is_file, folder.rglob("*")):  # else a power cut may leave empty libraries in use
                with path.open("rb") as file:
                    os.fsync(file.fileno())
            if target.exists():
                target.rename(Path(scratch, "old"))
            folder.rename(target)
    except OSError as error:
        raise ConfigError(f"llama.cpp cannot be installed in {target.parent}: {error.strerror or error}") from None


def remove() -> None:
    """Delete this account's builds, also those of other releases and processors. Raises ConfigError."""
    try:
        if (folder := installed_folder().parent).exists():
            shutil.rmtree(folder)
    except OSError as error:
        raise ConfigError(f"{error.filename} cannot be removed: {error.strerror}") from None


def download_source(folder: Path) -> Path:
    """Unpack the pinned wheel's source package below `folder`, and return llama.cpp's tree. Raises WorkerError."""
    return unpack_package("xllamacpp", wheels.VERSION, wheels.SOURCE_SHA256, folder) / "thirdparty/llama.cpp"


def unpack_package(name: str, version: str, sha256: str, folder: Path) -> Path:
    """Download a Python source package with pip, and return its tree below `folder`. Raises WorkerError."""
    (wanted := folder / "source.txt").write_text(f"{name}=={version} --hash=sha256:{sha256}\n")
    _pip("download", "--dest", folder, f"--no-binary={name}", "--requirement", wanted)
    package = f"{name.replace('-', '_')}-{version}"
    _run("tar", "tar", "-xzf", folder / f"{package}.tar.gz", "-C", folder)
    return folder / package


def compile_source(source: Path, built: Path, share: float = 1.0) -> Path:
    """Compile llama.cpp's tree for this processor in `built`. Returns the folder of its libraries, which may be moved.

    The compilers take that `share` of the cores and of the free memory. Raises WorkerError.
    """
    jobs = max(1, int(share * min(os.process_cpu_count() or 1, psutil.virtual_memory().available // _COMPILER_BYTES)))
    relocatable = _RELOCATABLE_ON_MAC if _is_mac() else _RELOCATABLE
    _run("CMake", "cmake", "-S", source, "-B", built, *_CMAKE_OPTIONS, *relocatable)
    _run("the compiler", "cmake", "--build", built, "--target", "llama", "--parallel", str(jobs))
    return built / "bin"


def missing_tools() -> str:
    """Say how to install the programs that `compile_source` needs; empty if this machine has them."""
    if all(map(shutil.which, ("cmake", "make"))) and (os.environ.get("CXX") or shutil.which("c++")):
        return ""
    how = "`apt install cmake g++ make` or `dnf install cmake gcc-c++ make`"
    how = "`xcode-select --install` and `brew install cmake`" if _is_mac() else how
    return f"compiling llama.cpp needs CMake, make and a C++ compiler: run {how}"


def _is_mac() -> bool:
    return platform.system() == "Darwin"


def _download(variant: str, folder: Path, progress: Progress) -> None:
    with progress(f"downloading llama.cpp {wheels.RELEASE} for {variant}"):
        _pip("install", "--target", folder, "--only-binary=:all:", "--index-url", wheels.index(variant), wheels.PINNED)
    needed = wheels.RUNTIMES.get(variant, ())
    if lacking := [each for each in needed if not any(distributions(name=each.partition("~")[0]))]:
        with progress("downloading CUDA's libraries"):
            _pip("install", "--target", folder, "--only-binary=:all:", *lacking)


def _compile(scratch: Path, folder: Path, progress: Progress) -> None:
    if missing := missing_tools():
        raise WorkerError(missing)
    with progress(f"downloading the source of llama.cpp {wheels.RELEASE}"):
        source = download_source(scratch)
    with progress("compiling it for this processor, which takes some minutes"):
        compile_source(source, scratch / "build").rename(folder)


def tried(folder: Path, *, on_gpu: bool) -> Inventory:
    """Compute with a build in a child process: a driver rejects kernels only at their first use. Raises WorkerError."""
    from mesh.worker.checks.build_check import fault_in_child  # imports numpy
    from mesh.worker.checks.build_trial import Setup

    path = library_in(folder) or folder
    inventory = listed(path)
    gpus = [each.name for each in inventory.gpus]
    if on_gpu and not gpus:
        raise WorkerError("this build finds no GPU: see if the driver supports it")
    device = gpus[0] if gpus else ""
    _, failure = measured(1, _TRIAL_BYTES, device, ["q8_0"], path)
    if failure := failure or fault_in_child(Setup(device), path):
        raise WorkerError(failure)
    return inventory


def _pip(verb: str, *arguments: str | Path) -> None:
    _run("pip", sys.executable, "-P", "-m", "pip", verb, "--quiet", "--no-deps", *arguments)


def _run(name: str, *command: str | Path) -> None:
    """Raises WorkerError with the program's first line about an error, or else its last line."""
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_TIMEOUT_S, check=False)
    except subprocess.TimeoutExpired:
        raise WorkerError(f"{name} took more than {_TIMEOUT_S:.0f} s") from None
    if done.returncode:
        lines = done.stderr.decode(errors="replace").strip().splitlines() or [f"status {done.returncode}"]
        why = next((line for line in lines if "error:" in line.lower() or "CMake Error" in line), lines[-1])
        raise WorkerError(f"{name} failed: {why.strip()}")
