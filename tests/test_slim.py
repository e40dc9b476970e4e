"""The slim distribution is the full one without PyTorch, and a site works without it."""

import json
import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path
from unittest.mock import Mock

import pytest

from mesh.cli import main
from mesh.cli.site import doctor, doctor_ucx
from mesh.common.codec import convert
from mesh.config import PeerConfig
from mesh.devices.device import LocalDevice
from mesh.errors import ModelError
from mesh.names.catalog import catalog
from mesh.names.listing import listing
from mesh.names.quantised import with_site
from mesh.names.rules import ModelIndex
from mesh.processes.libraries import EXIT_NEEDS_PYTORCH, NO_PYTORCH, install_pytorch, needs_pytorch
from simulations.rig import ground
from topology import Device, Site, Snapshot

ROOT = Path(__file__).resolve().parent.parent
MODEL = ROOT / ".models" / "SmolLM2-135M-Instruct"


def run(module, *arguments, hidden=("torch", "transformers")):
    """Run a module as if the `hidden` packages were not installed."""
    code = f"import runpy, sys; sys.modules.update(dict.fromkeys({hidden})); "
    code += f"runpy.run_module({module!r}, {{}}, '__main__')"
    return subprocess.run([sys.executable, "-c", code, *arguments], capture_output=True, timeout=120, check=False)


def test_the_slim_distribution_differs_only_by_pytorch():
    full, slim = (tomllib.loads((folder / "pyproject.toml").read_text()) for folder in (ROOT, ROOT / "slim"))
    project = {key: value for key, value in full["project"].items() if key not in ("readme", "optional-dependencies")}
    needed = [each for each in project["dependencies"] if not each.startswith(("torch>", "transformers>"))]
    extras = {"ucx": full["project"]["optional-dependencies"]["ucx"]}
    assert slim["project"] == {
        **project,
        "name": "isthmus-slim",
        "dependencies": needed,
        "optional-dependencies": extras,
    }
    assert [each.partition(";")[0] for each in extras["ucx"]] == [doctor_ucx.UCXX]
    assert (slim["build-system"], slim["tool"]["setuptools"]) == (full["build-system"], full["tool"]["setuptools"])


def test_a_processor_without_pytorch_offers_llama_cpp_alone(tmp_path):
    (found,) = json.loads(run("mesh.devices", "--cache", tmp_path, "--device", "cpu,threads=1").stdout)
    device = convert(found, LocalDevice).device
    assert not device.flops and device.decoding
    assert all(name.startswith("ggml ") and each.flops for name, each in device.decoding.items())


def test_calibration_imports_no_pytorch_where_only_llama_cpp_computes():
    code = """
import dataclasses, sys, mesh.devices.ggml, mesh.devices.__main__ as devices
devices.only_in_ggml = lambda found, threads: devices.Speed({}, 1e9)
devices._measured(None, dataclasses.replace(devices.cpu.find(), dtypes=()), 1)
assert "torch" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code], timeout=120, check=True)


def test_a_gguf_model_is_inspected_without_pytorch(tmp_path):
    answer = json.loads(run("mesh.worker.inspect", "--cache", tmp_path, f"{MODEL}.Q4_1.gguf").stdout)
    assert (answer["spec"]["layers"], answer["spec"]["heads"]) == (30, 9)


def test_safetensors_that_llama_cpp_converts_are_inspected_without_pytorch_and_anew_with_it(tmp_path):
    spec = json.loads(run("mesh.worker.inspect", "--cache", tmp_path, MODEL).stdout)["spec"]
    assert (spec["layers"], spec["heads"], spec["dtype"]) == (30, 9, "bfloat16")
    done = run("mesh.worker.inspect", NO_PYTORCH, "--cache", tmp_path, MODEL, hidden=())
    assert done.returncode == EXIT_NEEDS_PYTORCH


@pytest.mark.parametrize(
    ("change", "why"),
    [({"model_type": "gpt2", "architectures": ["GPT2LMHeadModel"]}, "model_type gpt2"), ({}, "no tokenizer.json")],
)
def test_other_safetensors_are_refused_with_the_command_that_installs_pytorch(tmp_path, change, why):
    (tmp_path / "config.json").write_text(json.dumps(json.loads((MODEL / "config.json").read_text()) | change))
    (tmp_path / "model.safetensors").symlink_to(MODEL / "model.safetensors")
    (tmp_path / "vocab.json").write_text("{}")
    message = json.loads(run("mesh.worker.inspect", "--cache", tmp_path / "cache", tmp_path).stdout)["message"]
    assert why in message
    assert shlex.split(message.split("`")[1]) == [
        sys.executable,
        "-P",
        "-m",
        "pip",
        "install",
        "torch",
        "transformers<6",
    ]


def test_the_help_and_the_list_suggest_only_what_runs_without_pytorch():
    sources = "".join(path.read_text() for path in (ROOT / "mesh" / "cli").rglob("*.py"))
    examples = re.findall(r"(?:Try|Example): mesh \w+ (smol[\w:.-]+)", sources, re.IGNORECASE)
    offered = [each["fits_as"] for each in listing((), {"pytorch": False}, 1 << 50)["catalog"] if each["fits_as"]]
    assert examples and {"smollm2:135m", "smollm3:3b-q4_k_m"} <= set(offered)
    needing = {entry.model for entry in catalog() if entry.pytorch}
    assert "openai-community/gpt2" in needing
    assert [name for name in examples + offered if ModelIndex().resolve(name) in needing] == []


def test_the_doctor_says_how_to_add_pytorch(tmp_path, monkeypatch):
    monkeypatch.setattr(doctor, "has_pytorch", lambda: False)
    monkeypatch.setattr(doctor, "ports", lambda *_: ())
    found = next(each for each in doctor.examine(PeerConfig(data_dir=tmp_path)) if each.what == "PyTorch")
    assert (found.state, found.advice) == ("notice", install_pytorch())


def test_a_refusal_names_the_sites_that_have_pytorch():
    full, slim = (
        Site(name, "", (Device("cpu0", "cpu", "", 1, 1, flops, 1e9),))
        for name, flops in (("hub", {"float32": 1e9}), ("kim", {}))
    )
    error, other = ModelError(needs_pytorch("it")), ModelError("it is damaged")
    assert "`mesh submit` it at hub, and" in str(with_site(error, Snapshot((full, slim), ())))
    assert with_site(error, Snapshot((slim,), ())) is error
    assert with_site(other, Snapshot((full, slim), ())) is other


def test_drills_default_to_a_gguf_file_that_stays_quantised(monkeypatch):
    monkeypatch.setattr(ground, "has_pytorch", lambda: False)
    monkeypatch.setattr(ground, "inspected", Mock())
    model = ground.model_folder(None)
    assert (model.suffix, ground.default_dtype()) == (".gguf", None)


@pytest.mark.parametrize("command", ["demo", "drill run kill-stage"])
def test_drills_refuse_safetensors_before_a_download(command, monkeypatch, capsys):
    monkeypatch.setattr(ground, "has_pytorch", lambda: False)
    monkeypatch.setattr(ground, "inspected", Mock(side_effect=ModelError(needs_pytorch("it"))))
    monkeypatch.delattr(ground, "resolve")
    assert main([*command.split(), "--model", "gpt2"])
    assert capsys.readouterr() == ("", f"error: {needs_pytorch('it')}\n")
