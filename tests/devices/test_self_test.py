"""`mesh doctor --self-test`: right numbers pass, wrong ones and crashes are named, and an emulated GPU has no speed."""

import itertools
import math
import sys
from dataclasses import replace

import pytest

from benchmarks.families import tiny_gguf
from mesh.cli.site.self_test import show
from mesh.devices import model_probe, probe
from mesh.devices.device import LocalDevice
from mesh.devices.self_test import ProbeRequest, check_model, model_rates, self_test
from mesh.errors import ModelError, WorkerError
from topology.snapshot import Decoding, Device

IN_GGML = {"ggml q8_0": Decoding(0.0, 0.0, 1e10)}
CPU = LocalDevice(Device("cpu0", "cpu", "amd", 2**32, 2**32, {"float32": 1e11}, 2e10, decoding=IN_GGML), "cpu", 1)
GPU = LocalDevice(replace(CPU.device, name="cuda0", kind="cuda"), "cuda:0", 1, ggml_device="CUDA0")


def printed(results, capsys):
    show({"versions": {}, "devices": [], "notices": [], "results": [each._asdict() for each in results]})
    return capsys.readouterr().out.splitlines()[-len(results) :]


def test_pytorch_and_llama_cpp_agree_on_the_test_model(tmp_path):
    probe.write_model(tmp_path)

    def here(request):
        return {"logits": probe.logits(request._replace(model=str(tmp_path))), "bytes_per_s": None}

    pytorch, ggml = self_test([CPU], here)
    assert (pytorch.failure, ggml.failure) == ("", "")
    assert pytorch.error < 1e-5 < ggml.error


@pytest.mark.parametrize("wrong", [[3.0, -4.0], [math.nan, 4.0]])
def test_wrong_logits_and_a_crash_fail_and_the_other_devices_are_still_tested(capsys, wrong):
    def made_up(request):
        if request.ggml_device:
            return {"error": "its process ended with status -6"}
        return {"logits": wrong if request.torch_device != "cpu" else [3.0, 4.0], "bytes_per_s": 1.5e10}

    lines = printed(list(self_test([GPU, CPU], made_up)), capsys)
    assert "FAILED: its logits differ" in lines[0] and "FAILED: its process ended" in lines[1]
    assert lines[2] == "| cpu0 | PyTorch | float32 | ok | 0.0e+00 | 15.0 GB/s | 75% of 20.0 GB/s |"


def test_an_emulated_gpu_is_not_timed(capsys):
    def made_up(request):
        return {"logits": [1.0], "bytes_per_s": 1e9 if request.free_bytes else None}

    emulated = replace(GPU, device=replace(GPU.device, vendor="software", flops={}))
    (line,) = printed(list(self_test([emulated], made_up)), capsys)
    assert "not timed" in line and "GB/s" not in line


def test_without_pytorch_the_reference_is_llama_cpp_in_float32(monkeypatch):
    def without_pytorch(module, *arguments):
        hide = "import runpy, sys; sys.modules.update(torch=None, transformers=None, jax=None)"
        return [sys.executable, "-c", f"{hide}; runpy.run_module({module!r}, {{}}, '__main__')", *arguments]

    monkeypatch.setattr("mesh.devices.self_test.has_pytorch", lambda: False)
    monkeypatch.setattr("mesh.devices.self_test.python_module", without_pytorch)
    (result,) = self_test([replace(CPU, device=replace(CPU.device, flops={}, free_bytes=1))])
    assert result.failure == "" and result.error > 1e-5


@pytest.mark.parametrize("architecture", ["llama", "qwen35"])
def test_a_model_runs_in_a_ring_and_in_the_bare_library_if_it_fits(tmp_path, architecture):
    tiny_gguf.write(architecture, path := tmp_path / "tiny.gguf", [1], 1)
    check_model(path)
    request = ProbeRequest(str(path), "ggml", "", free_bytes=1 << 30)
    assert model_probe.rates(request, itertools.count(0, 0.5).__next__) == {"tokens_per_s": 2, "bare_tokens_per_s": 2}
    with pytest.raises(WorkerError, match="it needs"):
        model_probe.rates(request._replace(free_bytes=1))


def test_the_table_of_a_model_has_the_share_and_no_folder(tmp_path, capsys):
    def made_up(request):
        rates = {"tokens_per_s": 90.0, "bare_tokens_per_s": 100.0}
        return rates if request.ggml_device else {"error": f"{request.model}: too large"}

    rates = [each._asdict() for each in model_rates([GPU, CPU], tmp_path / "m.gguf", made_up)]
    show({"versions": {}, "devices": [], "notices": [], "results": [], "model": "m.gguf", "rates": rates})
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "| cuda0 | 90.0 | 100.0 | 90% |",
        "| cpu0 | not timed: .../m.gguf: too large | | |",
    ]


@pytest.mark.parametrize("name", ["", "absent.gguf", "text.gguf"])
def test_what_is_no_gguf_file_is_refused(tmp_path, name):
    (tmp_path / "text.gguf").write_text("no model")
    with pytest.raises(ModelError):
        check_model(tmp_path / name)
