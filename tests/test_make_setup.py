"""`make setup` chooses a Python that works, and installs the PyTorch that it is asked for."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


def program(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.mark.parametrize(
    ("minor", "ensurepip", "said"),
    [(14, "sys", ""), (15, "sys", "no Python 3.14"), (13, "sys", "no Python 3.14"), (14, None, "python3-venv")],
)
def test_a_python_that_cannot_install_the_pinned_libraries_is_passed_over(tmp_path, minor, ensurepip, said):
    posing = f"import sys; sys.version_info = (3, {minor}, 1); sys.modules.update(venv=sys, ensurepip={ensurepip})"
    program(tmp_path / "python3", f'exec "{sys.executable}" -S -c "{posing}; $2"')
    done = subprocess.run(
        [ROOT / "scripts/find_python"], env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False
    )
    assert done.stdout == ("" if said else f"{tmp_path}/python3\n") and said in done.stderr


def test_a_named_pytorch_replaces_the_installed_one_once_and_stays(tmp_path):
    shutil.copy(ROOT / "Makefile", tmp_path)
    program(tmp_path / ".venv/bin/python", 'echo "$@"')
    for name in ("pyproject.toml", "constraints.txt", ".venv/.created"):
        (tmp_path / name).touch()

    def calls(*settings):
        command = ["make", "--silent", ".venv/.installed", *settings]
        return subprocess.check_output(command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, text=True).splitlines()

    rocm = "torch --index-url https://example.invalid/rocm"
    assert [each.split()[-1] for each in calls()] == ["uv", "torch==2.16.0", ".[dev,ucx]"]
    removed, _, installed, _ = calls(f"TORCH={rocm}")
    assert "uninstall" in removed and installed.endswith(rocm)
    assert calls(f"TORCH={rocm}") == calls() == []
