"""The pinned versions can be installed together on the systems that people have, with the builds of PyTorch from PyPI.

Those for Linux need packages of CUDA. The build for CPUs, with which most tests run, does not.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent


@pytest.mark.long
@pytest.mark.skipif("ISTHMUS_TEST_HUB" not in os.environ, reason="asks PyPI; set ISTHMUS_TEST_HUB=1")
@pytest.mark.parametrize(
    ("python", "platform"),
    [
        ("3.14.0", "x86_64-manylinux_2_36"),  # Debian 12
        ("3.14.0", "aarch64-manylinux_2_39"),  # Ubuntu 24.04, on ARM
        ("3.14.0", "aarch64-apple-darwin"),
    ],
)
def test_the_pinned_versions_fit_each_other(python, platform):
    command = [sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--only-binary", ":all:"]
    command += ["--no-binary", "miniupnpc"]  # it has no wheels since Python 3.14
    command += ["--python-version", python, "--python-platform", platform]
    command += ["--extra", "dev", "--extra", "ucx", "--constraints", "constraints.txt", "pyproject.toml"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("UV_")}
    environment["MACOSX_DEPLOYMENT_TARGET"] = "14.0"  # PyTorch's oldest
    found = subprocess.run(command, cwd=ROOT, check=False, capture_output=True, text=True, timeout=300, env=environment)
    assert found.returncode == 0, found.stderr
    assert "torch==" in found.stdout
