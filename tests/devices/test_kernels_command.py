"""`mesh kernels` installs the build that suits the machine, and only one that computes."""

import shutil
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from mesh.cli import main
from mesh.cli.models.chat import note_unfit_build
from mesh.devices import kernels
from mesh.devices.vendors import VENDORS, cuda, driver_files
from mesh.errors import WorkerError
from mesh.worker.backends.ggml import library

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the builds are those of Linux")


@pytest.fixture(autouse=True)
def home(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.delenv(library.VARIABLE, raising=False)
    monkeypatch.setattr(driver_files, "cards", list)


def unpack_wheel(folder):
    (folder / "xllamacpp").mkdir(parents=True, exist_ok=True)
    if not (link := folder / "xllamacpp" / library._wheel().name).exists():
        link.symlink_to(library._wheel())


def test_a_build_is_used_without_a_setting_on_its_processor_until_it_is_removed(monkeypatch, capsys):
    before = library.identity()
    monkeypatch.setattr(kernels, "_compile", lambda scratch, folder, progress: unpack_wheel(folder))
    monkeypatch.setattr(kernels, "measured", lambda *_: ({}, ""))
    assert main(["kernels"]) == 0
    assert (installed := library.identity()).startswith(str(library.installed_folder()))
    monkeypatch.setattr(kernels, "measured", lambda *_: ({}, "illegal instruction"))
    assert main(["kernels"]) and "illegal instruction" in capsys.readouterr().err
    assert library.identity() == installed and len(list(library.installed_folder().parent.iterdir())) == 1
    with monkeypatch.context() as elsewhere:
        flags = library.processor_flags() | {"avx1024"}
        elsewhere.setattr(library, "processor_flags", lambda: flags)
        assert library.identity() == before
    assert main(["kernels", "--remove"]) == 0 and library.identity() == before


def test_vulkan_is_tried_after_the_makers_wheel_and_neither_stays_without_a_gpu(monkeypatch, capsys):
    asked = []
    monkeypatch.setitem(VENDORS, "cuda", replace(VENDORS["cuda"], runtime_version=lambda: "12"))
    monkeypatch.setattr(driver_files, "cards", lambda: [driver_files.Card(VENDORS["cuda"], "", True)])
    monkeypatch.setattr(kernels, "distributions", lambda name: ())
    monkeypatch.setattr(kernels, "_pip", lambda *words: asked.append(words[-2]) or unpack_wheel(words[2]))
    assert main(["kernels"]) and capsys.readouterr().err.count("finds no GPU") == 2
    assert [Path(each).name for each in asked] == ["cu128", "nvidia-cuda-runtime-cu12~=12.8", "vulkan"]
    assert not library.installed_folder().exists()


@pytest.mark.parametrize(
    ("driver", "cards", "version"),
    [(13_000, "8.9", "13.0"), (13_000, "8.9\n9.0", "12"), (13_020, "9.0", "13.2"), (13_020, "6.1", "12")],
)
def test_cards_whose_kernels_the_driver_would_reject_get_cuda_12(monkeypatch, driver, cards, version):
    loaded = SimpleNamespace(cuDriverGetVersion=lambda found: setattr(found._obj, "value", driver))
    monkeypatch.setattr(cuda.ctypes, "CDLL", lambda name: loaded)
    monkeypatch.setattr(cuda, "distributions", lambda name: ())
    monkeypatch.setattr(cuda, "_query", lambda field: cards)
    assert cuda.runtime_version() == version


@pytest.mark.parametrize(
    ("driver", "cards", "needed"),
    [(12_020, "8.9", "550"), (12_040, "8.9", ""), (12_060, "7.5", "570"), (12_080, "6.1", "")],
)
def test_a_driver_that_is_too_old_is_named_before_anything_is_downloaded(monkeypatch, capsys, driver, cards, needed):
    asked = []
    monkeypatch.setattr(cuda, "_driver", lambda: driver)
    monkeypatch.setattr(cuda, "_query", lambda field: cards)
    monkeypatch.setattr(driver_files, "cards", lambda: [driver_files.Card(VENDORS["cuda"], "", True)])
    monkeypatch.setattr(kernels, "_download", lambda build, folder, progress: asked.append(build) or folder.mkdir())
    monkeypatch.setattr(kernels, "tried", lambda folder, on_gpu: SimpleNamespace(gpus=[], devices=[]))
    assert main(["kernels"]) == 0 and asked == ["vulkan" if needed else "cu128"]
    assert (f"driver {needed} or later" in capsys.readouterr().err) == bool(needed)


def test_a_mac_compiles_a_relocatable_build_that_must_reach_its_gpu(monkeypatch, capsys):
    commands = []

    def run(name, *command):
        commands.append(command)
        if "--build" in command:
            unpack_wheel(command[2] / "bin")

    monkeypatch.setattr("mesh.cli.site.kernels.sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(kernels, "platform", SimpleNamespace(system=lambda: "Darwin", machine=lambda: "arm64"))
    monkeypatch.setattr(shutil, "which", str)
    monkeypatch.setattr(kernels, "download_source", Path)
    monkeypatch.setattr(kernels, "_run", run)
    assert main(["kernels"]) == 0 and "mesh kernels native" in capsys.readouterr().out and not commands
    assert main(["kernels", "native"]) and "finds no GPU" in capsys.readouterr().err
    assert "-DCMAKE_INSTALL_RPATH=@loader_path" in commands[0]


@pytest.mark.parametrize(
    ("words", "said"), [(["cuda"], "one of native, cu128"), (["native", "--remove"], "not both"), ([], "apt install")]
)
def test_what_cannot_be_installed_gets_one_line(monkeypatch, capsys, words, said):
    monkeypatch.setattr(shutil, "which", lambda name: None)
    assert main(["kernels", *words])
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line


def test_a_failed_program_is_quoted_by_its_first_error():
    with pytest.raises(WorkerError, match=r"^cc failed: a\.c: error: no$"):
        kernels._run("cc", "sh", "-c", "printf 'note\na.c: error: no\nstop\n' >&2; exit 2")


def test_loading_a_model_names_a_gpu_that_llama_cpp_does_not_reach(capsys):
    notices = [["llama.cpp", "no backend", "run `mesh kernels`"], ["amd GPU", "PyTorch does not see it", ""]]
    note_unfit_build(SimpleNamespace(status=lambda: {"site": "a", "devices": [{"notices": notices}, {}]}))
    assert capsys.readouterr().err.endswith("llama.cpp at a: no backend; run `mesh kernels`\n")
