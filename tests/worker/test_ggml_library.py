"""Finding llama.cpp's library, telling its releases apart, and describing it."""

import ctypes
import ctypes.util
import os
import subprocess
import sys
import tomllib
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from mesh.common.codec import decode_json
from mesh.errors import ModelError, WorkerError
from mesh.worker.backends.ggml import abi, inventory, library, wheels
from mesh.worker.backends.ggml.files import virtual_file
from mesh.worker.backends.ggml.inventory import GgmlDevice, Inventory

ROOT = Path(__file__).resolve().parents[2]
CONTENT = bytes(range(256)) * 1000


@pytest.fixture(autouse=True)
def unloaded(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.delenv(library.VARIABLE, raising=False)
    library.library.cache_clear()
    yield
    library.library.cache_clear()


def compiled(path, source, *options):
    path.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", path, *options], input=source, text=True, check=True)
    return path


@pytest.mark.parametrize(
    ("named", "reason"),
    [
        ("/nowhere/libllama.so", "cannot be loaded"),
        (__file__, "cannot be loaded"),
        (str(Path(__file__).parent), "holds no libllama"),
        (np._core._multiarray_umath.__file__, "has no function llama_.*: it is no llama.cpp of b8606 to b11549"),
    ],
)
def test_a_library_that_does_not_fit_is_refused_in_one_line(monkeypatch, named, reason):
    monkeypatch.setenv(library.VARIABLE, named)
    with pytest.raises(WorkerError, match=reason) as caught:
        library.library()
    assert library.VARIABLE in str(caught.value) and "\n" not in str(caught.value)


def test_a_release_with_an_unknown_structure_is_refused(monkeypatch):
    fields = (*abi.CONTEXT_FIELDS[:3], abi.ParamField("n_new", ctypes.c_uint32), *abi.CONTEXT_FIELDS[3:])
    monkeypatch.setattr(abi, "PARAMETERS", [("llama_context_default_params", "llama_init_from_model", fields)])
    with pytest.raises(WorkerError, match="other settings than b8606 to b11549"):
        library.library()


@pytest.mark.parametrize(("fields", "revisions"), [(abi.MODEL_FIELDS, 3), (abi.CONTEXT_FIELDS, 6)])
def test_no_revision_of_a_structure_is_taken_for_another(fields, revisions):
    class Defaults:
        def __call__(self):
            return self.restype.from_buffer_copy(self.raw.ljust(ctypes.sizeof(self.restype), b"\0"))

    for revision in range(revisions):
        present = [field for field in fields if field.since <= revision < field.until]
        layout = type("Params", (ctypes.Structure,), {"_fields_": [(field.name, field.kind) for field in present]})
        defaults = Defaults()
        defaults.raw = bytes(layout(*(field.default for field in present)))
        assert list(abi.matching_layout(defaults, fields)._fields_[:-1]) == layout._fields_


def test_a_processor_that_the_wheel_was_not_built_for_is_told_before_it_is_loaded(monkeypatch, tmp_path):
    cpuinfo = tmp_path / "cpuinfo"
    cpuinfo.write_text("processor\t: 0\nflags\t\t: fpu sse2 avx f16c\n")
    flags = library.processor_flags(cpuinfo)
    monkeypatch.setattr(library.platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(library, "processor_flags", lambda: flags)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    with pytest.raises(WorkerError, match="no avx2, bmi2, fma"):
        library.library()


def test_without_the_wheel_a_build_in_the_environment_of_python_is_found(monkeypatch, tmp_path):
    monkeypatch.setattr(library, "_wheel", lambda: None)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    with pytest.raises(WorkerError, match="not installed"):
        library.library()
    path = compiled(tmp_path / "lib" / library._FILE_NAME, "int nothing;")
    with pytest.raises(WorkerError, match=f"{path} has no function"):
        library.library()


def test_a_wheel_for_a_gpu_in_the_place_of_the_same_version_is_another_library(monkeypatch, tmp_path):
    wheel = tmp_path / "xllamacpp.abi3.so"
    monkeypatch.setattr(library, "_wheel", lambda: wheel)
    wheel.write_bytes(b"for CPUs")
    before = library.identity()
    wheel.write_bytes(b"for CPUs and GPUs")
    assert library.identity() != before


@pytest.mark.skipif(sys.platform != "linux", reason="wheels bring CUDA on Linux only")
@pytest.mark.parametrize("package", ["made_up_nvidia", "nvidia"])
def test_what_the_system_lacks_comes_from_the_wheels_of_pytorch_or_beside_the_build(monkeypatch, tmp_path, package):
    def shared(path, source, *needed):
        return compiled(path, source, f"-Wl,-soname,{path.name}", "-xnone", *needed)

    folder = tmp_path / package / "cu13" / "lib"
    runtime = shared(folder / f"libmadeuprt{package}.so.13", "int one(void) { return 1; }")
    blas = shared(
        folder / f"libmadeupblas{package}.so.13", "int one(void); int two(void) { return 2 * one(); }", runtime
    )
    build = shared(tmp_path / "libllama.so", "int two(void); int six(void) { return 3 * two(); }", blas)
    with pytest.raises(OSError, match="libmadeupblas"):
        library._load(build)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(library, "_DEPENDENCY_FOLDERS", [("made_up_nvidia", "*/lib")])
    assert library._load(build, tmp_path).six() == 6


def test_the_inventory_needs_neither_torch_nor_numpy_and_travels_as_json():
    script = (
        "import json, sys\n"
        "from mesh.worker.backends.ggml.inventory import inventory\n"
        "from dataclasses import asdict\n"
        "print(json.dumps(asdict(inventory())))\n"
        "assert not {'torch', 'numpy'} & set(sys.modules)\n"
    )
    done = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True, timeout=120)
    found = decode_json(done.stdout, Inventory)
    assert found.build == inventory.inventory().build
    assert (found.build.release, found.build.pinned) == ("b11549", True)
    assert {"AVX2", "NEON"} & set(found.build.cpu_features)
    assert [each.name for each in found.devices if each.kind == "cpu"] == ["CPU"]


@pytest.mark.parametrize(
    ("description", "kind", "shared"),
    [("NVIDIA GeForce RTX 4090", "gpu", False), ("Apple M3 Max", "gpu", True), ("NVIDIA GB10", "igpu", True)],
)
def test_memory_that_a_gpu_shares_with_the_host_is_known(description, kind, shared):
    device = GgmlDevice("name", "backend", description, kind, 1, 1)
    assert (device.shares_memory, device.software) == (shared, False)


def test_a_build_for_plain_arm_lacks_the_dot_products_of_a_graviton(monkeypatch, tmp_path):
    cpuinfo = tmp_path / "cpuinfo"
    cpuinfo.write_text("processor\t: 0\nBogoMIPS\t: 2100.00\nFeatures\t: fp asimd asimdhp asimddp sve i8mm bf16\n")
    monkeypatch.setattr(inventory, "processor_flags", lambda: library.processor_flags(cpuinfo))
    plain = inventory.Build("libllama.so", "b11549", True, ("CPU",), ("NEON", "ARM_FMA"))
    assert inventory.missing_cpu_features(plain) == ("DOTPROD", "MATMUL_INT8")
    assert inventory.missing_cpu_features(replace(plain, cpu_features=("NEON", "DOTPROD", "MATMUL_INT8"))) == ()


@pytest.mark.parametrize(
    ("vendor", "version", "variant"),
    [
        ("nvidia", "13.0", "cu132"),
        ("nvidia", "12", "cu128"),
        ("nvidia", "11.8", "vulkan"),
        ("amd", "7.1.25424-4179531dcd", "rocm-7.2.4"),
        ("amd", "6.4", "rocm-6.4.1"),
        ("amd", "", "vulkan"),
        ("intel", "", "vulkan"),
    ],
)
def test_the_command_for_a_gpu_installs_the_pinned_version_from_an_index_that_the_wheel_names(vendor, version, variant):
    from importlib.metadata import distribution

    requirement, index = wheels.PINNED, wheels.index(wheels.variant(vendor, version))
    assert index.endswith(f"/{variant}") and f"--index-url {index}\n" in distribution("xllamacpp").read_text("METADATA")
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert any(each.startswith(f"{requirement};") for each in dependencies)


@pytest.fixture(params=["this system's", "funopen"])
def libc(request, monkeypatch):
    """libbsd has the funopen of macOS."""
    if request.param == "funopen":
        name = ctypes.util.find_library("bsd") or pytest.skip("libbsd is not installed")
        monkeypatch.setattr(virtual_file, "_libc", lambda: ctypes.CDLL(name))
    found = ctypes.CDLL(None)
    found.fread.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_size_t, ctypes.c_void_p]
    found.fseek.argtypes = [ctypes.c_void_p, ctypes.c_long, ctypes.c_int]
    found.fgetc.argtypes = [ctypes.c_void_p]
    return found


def test_of_a_file_without_a_place_on_disk_only_what_is_asked_for_is_read(libc):
    counts = []

    def read(offset, into):
        counts.append(len(into))
        into[:] = CONTENT[offset % 256 :][: len(into)]

    into = ctypes.create_string_buffer(400)
    with virtual_file.opened(60 << 30, read) as file:
        assert libc.fseek(file, -300, os.SEEK_END) == 0
        assert libc.fread(into, 1, 400, file) == 300
        assert into.raw[:300] == CONTENT[-300:]
        assert libc.fseek(file, (5 << 30) + 7, os.SEEK_SET) == 0
        assert libc.fgetc(file) == 7
    assert sum(counts) < 1 << 20


def test_what_reading_raises_is_raised_behind_c(libc):
    def read(offset, into):
        raise ModelError("damaged")

    with pytest.raises(ModelError, match="damaged"), virtual_file.opened(10, read) as file:
        assert libc.fgetc(file) == -1
