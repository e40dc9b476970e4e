"""A peer's own llama.cpp replaces only the slow wheel, only if it is right, and is not tried at every start."""

import errno
import shutil
import sys
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from mesh.devices import automatic_build, kernels
from mesh.devices.__main__ import run
from mesh.devices.automatic_build import RETRY_S, compile_build, slow_build
from mesh.devices.cache import undisturbed
from mesh.devices.ggml_trial import sample_logits
from mesh.errors import WorkerError
from mesh.worker.backends.ggml import inventory, library, wheels
from mesh.worker.backends.ggml.inventory import Build, Inventory

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists a processor's instructions")
FAST = ("AVX2", "AVX512_VNNI")


class Machine:
    """A processor with AVX-512, whose compiler makes an empty library at once."""

    def __init__(self, scratch):
        self.scratch, self.now_s, self.builds = scratch, 1e9, 0
        self.backends, self.features, self.logit, self.error = ("CPU",), FAST, 1.0, None

    def build(self):
        path = library._locate()
        return Build(str(path), "", True, self.backends, FAST[:1] if path == library._wheel() else self.features)

    def compile_source(self, source, built, share):
        self.builds += 1
        built.mkdir()
        (built / "libllama.so").touch()
        if self.error:
            raise self.error
        return built

    def compile(self):
        try:
            return compile_build(self.scratch)
        finally:
            shutil.rmtree(self.scratch, ignore_errors=True)


@pytest.fixture
def machine(monkeypatch, tmp_path):
    made = Machine(tmp_path / "compiling")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.delenv(library.VARIABLE, raising=False)
    monkeypatch.setattr(inventory, "processor_flags", lambda: frozenset({"avx2", "avx512_vnni"}))
    monkeypatch.setattr(shutil, "which", str)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1 << 40))
    monkeypatch.setattr(automatic_build, "time", SimpleNamespace(time=lambda: made.now_s))
    monkeypatch.setattr(automatic_build, "loaded_build", made.build)
    monkeypatch.setattr(automatic_build, "listed", lambda: Inventory(made.build(), ()))
    monkeypatch.setattr(automatic_build, "sampled", lambda build=None: {"q4_0": [[made.logit if build else 1.0, 2.0]]})
    monkeypatch.setattr(kernels, "download_source", lambda folder: folder)
    monkeypatch.setattr(kernels, "compile_source", made.compile_source)
    monkeypatch.setattr(
        kernels, "tried", lambda *_, **__: Inventory(replace(made.build(), cpu_features=made.features), ())
    )
    return made


def test_a_build_is_compiled_once_and_changes_the_key_of_calibration(machine):
    before = library.identity()
    assert "AVX512_VNNI" in slow_build().notice.found and not slow_build().obstacle
    assert machine.compile() is None and machine.compile() is None and slow_build() is None
    assert machine.builds == 1 and library.identity() != before and library._is_pinned(library._locate())
    assert library._locate().parent == library.automatic_folder()


@pytest.mark.parametrize(
    "chosen", ["llama_library", "backend", "mesh kernels", "gpu wheel", "other wheel", "fast wheel"]
)
def test_no_other_build_than_the_slow_wheel_is_replaced(machine, monkeypatch, chosen):
    match chosen:
        case "llama_library":
            monkeypatch.setenv(library.VARIABLE, str(library._wheel()))
        case "backend":
            monkeypatch.setenv(library.BACKEND_VARIABLE, "libggml-npu.so")
        case "mesh kernels":
            library.installed_folder().mkdir(parents=True)
            (library.installed_folder() / "libllama.so").touch()
        case "gpu wheel":
            machine.backends = ("CUDA", "CPU")
        case "other wheel":
            monkeypatch.setattr(library, "_wheel_version", lambda: "2027.1.1")
        case "fast wheel":
            monkeypatch.setattr(inventory, "processor_flags", lambda: frozenset({"avx2"}))
    assert slow_build() is None and machine.compile() is None and not machine.builds


@pytest.mark.parametrize("change", ["processor", "release", "gpu wheel", "mesh kernels", "remove"])
def test_the_build_gives_way_when_the_machine_changes(machine, monkeypatch, tmp_path, change):
    machine.compile()
    built, flags = library._locate(), library.processor_flags()
    match change:
        case "processor":
            monkeypatch.setattr(library, "processor_flags", lambda: flags | {"avx1024"})
        case "release":
            monkeypatch.setattr(wheels, "RELEASE", "b99999")
        case "gpu wheel":
            (tmp_path / "xllamacpp.so").write_text("CUDA")
            monkeypatch.setattr(library, "_wheel", lambda: tmp_path / "xllamacpp.so")
        case "mesh kernels":
            shutil.copytree(built.parent, library.installed_folder())
        case "remove":
            kernels.remove()
    assert library._locate() != built


def test_discovery_tells_the_peer_of_a_slow_wheel(machine, tmp_path):
    (cpu,) = run(tmp_path, ["cpu,flops=1e11,bandwidth=2e10"], 0.2, shared_folder=tmp_path, thorough=False)
    assert cpu.slow_build == slow_build() is not None


def test_a_build_that_no_longer_loads_leaves_the_wheel_in_use(machine):
    machine.compile()
    assert library.library.__wrapped__().path == library._wheel()


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ({"error": WorkerError("the compiler failed: no")}, "the compiler failed: no"),
        ({"error": OSError(errno.ENOSPC, "No space left on device")}, "No space left"),
        ({"features": FAST[:1]}, "does not use AVX512_VNNI either"),
        ({"logit": 2.0}, "q4_0 gives other numbers than with the wheel"),
        ({"logit": float("nan")}, "not finite"),
    ],
)
def test_a_bad_build_changes_nothing_and_is_named_at_the_next_start(machine, fault, said):
    vars(machine).update(fault)
    slow = machine.compile()
    assert said in slow.obstacle and "`mesh kernels native`" in slow.obstacle
    assert slow_build() == machine.compile() == slow and machine.builds == 1
    assert library._locate() == library._wheel()
    assert not any(path.is_dir() for path in library.automatic_folder().parent.iterdir())


def test_tries_after_failures_become_rarer(machine):
    machine.error = WorkerError("no")
    for builds, pause_s in enumerate((*RETRY_S, RETRY_S[-1]), 1):
        machine.compile()
        machine.now_s += pause_s - 1
        assert machine.compile().obstacle and machine.builds == builds
        machine.now_s += 1
    machine.error = None
    assert machine.compile() is None and not list(library.automatic_folder().parent.glob("*.failed"))


@pytest.mark.parametrize("text", ["{", '{"why": "", "at": 2e9, "count": 1}', '{"why": "", "at": 1e9, "count": 0}'])
def test_a_damaged_failure_or_one_from_the_future_holds_nothing_up(machine, text):
    machine.error = WorkerError("no")
    machine.compile()
    next(library.automatic_folder().parent.glob("*.failed")).write_text(text)
    assert not slow_build().obstacle


def test_without_a_compiler_or_room_nothing_is_downloaded(machine, monkeypatch):
    monkeypatch.delattr(kernels, "download_source")
    with monkeypatch.context() as bare:
        bare.setattr(shutil, "which", lambda name: None)
        assert "`apt install cmake g++ make`" in machine.compile().obstacle
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1 << 29))
    assert "has less than 1" in machine.compile().obstacle


def test_a_peer_waits_for_another_that_compiles_and_takes_its_build(machine, monkeypatch):
    target = library.automatic_folder()
    other = undisturbed(target.with_name("lock"), 0)
    assert other.__enter__()

    def finish(_):
        target.mkdir()
        (target / "libllama.so").touch()
        other.__exit__(None, None, None)

    monkeypatch.setattr(automatic_build.time, "sleep", finish, raising=False)
    assert machine.compile() is None and not machine.builds


def test_what_a_killed_build_has_left_is_removed(machine):
    (left := library.automatic_folder().with_name(".killed") / "new").mkdir(parents=True)
    assert machine.compile() is None and not left.parent.exists()


def test_the_samples_compute_the_same_model_in_each_format():
    found = {format: np.array(rows) for format, rows in sample_logits().items()}
    exact = found.pop("float32")
    assert len(exact) == 2
    assert all(0 < np.linalg.norm(rows - exact) < 0.5 * np.linalg.norm(exact) for rows in found.values())
