"""A newcomer without PyTorch, whose hub serves only the makers' repositories, does what each error advises."""

import json
import os
import re
import shlex
import subprocess
import sys

import pytest

from simulations.processes import MESH, free_ports
from tests.support.e2e.small import write_gguf, write_model
from tests.support.paths import SMOLLM
from tests.support.weights.mock_hub import MockHub, files_of

pytestmark = pytest.mark.e2e

REAL = SMOLLM
MAKERS = "HuggingFaceTB/SmolLM2-135M-Instruct"
ASK = ("Hi", "--max-tokens", "2", "-c", "context=256")


@pytest.fixture
def run(tmp_path):
    """Runs a command in the newcomer's environment, checks its exit code, and returns all that it printed."""
    (tmp_path / "sitecustomize.py").write_text("import sys\nsys.modules.update(torch=None, transformers=None)\n")
    with MockHub() as hub:
        hub.repositories[MAKERS] = files_of(write_model(tmp_path / "float32", REAL))
        hub.refuse = lambda method, path: None if f"/{MAKERS}/" in path else (403,)
        env = {name: value for name, value in os.environ.items() if not name.startswith("MESH_")}
        env |= hub.environment(tmp_path / "hub") | {
            "PYTHONPATH": str(tmp_path),
            "XDG_DATA_HOME": str(tmp_path),
            "XDG_RUNTIME_DIR": str(tmp_path),
            "MESH_LISTEN": f"127.0.0.1:{free_ports(1)[0]}",
            "MESH_HTTP": "off",
            "MESH_DEVICE": "cpu,threads=1,memory=1GiB,flops=50e9,bandwidth=10e9",
        }

        def run(*words, code=0):
            command = [*MESH, *words[1:]] if words[0] == "mesh" else words
            done = subprocess.run(command, env=env, cwd=tmp_path, capture_output=True, text=True, check=False)
            assert done.returncode == code, done
            return done.stdout + done.stderr

        try:
            yield run
        finally:
            run("mesh", "down", "--all")


@pytest.mark.long
def test_each_remedy_leads_to_an_answer(run, tmp_path):
    program = "import mesh; mesh.submit('llama-3-70b', 'tensor_parallelism', {'min_latency': 'low'})"
    said = run(sys.executable, "-c", program, code=1).splitlines()[-1]
    assert "--peer" not in said
    run(*shlex.split(said.split("`")[1]))

    said = run(sys.executable, "-c", program, code=1).splitlines()[-1]
    assert said.index("does not fit") < said.index("403")
    listed = run(*shlex.split(said.split("`")[1]))
    assert "smollm2:135m" in listed and len(listed.splitlines()) < 12

    meant = re.search(r"did you mean (\S+)", run("mesh", "run", "smolm2", *ASK, code=5))[1]
    said = run("mesh", "run", f"{meant}-q4_K_M", *ASK, code=5)
    assert json.loads(run("mesh", "ps", "--json"))["jobs"] == []
    assert re.search(r"failed with bartowski/\S+ .*403", run("mesh", "logs"))
    assert f"is {MAKERS}" in run("mesh", "run", re.search(r"use (\S+), the makers'", said)[1], *ASK)

    assert "give the path of a .gguf file" in said
    write_gguf(tmp_path / "own.gguf", REAL)
    run("mesh", "run", "./own.gguf", *ASK)
