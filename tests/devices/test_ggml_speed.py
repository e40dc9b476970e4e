"""llama.cpp's part of calibration: figures for each format, or one line on why there are none."""

import itertools
import time
from dataclasses import replace

import pytest

from mesh.devices import ggml, ggml_process, stacks
from mesh.devices.__main__ import run
from mesh.devices.calibration import Speed
from mesh.errors import WorkerError
from mesh.worker.backends.ggml.all_reduce import GraphSums
from mesh.worker.backends.ggml.library import VARIABLE
from topology.model import CALIBRATED
from topology.snapshot import Decoding


@pytest.mark.parametrize("name", CALIBRATED)
@pytest.mark.in_ci(rows=2)
def test_layers_are_measured_in_every_format(monkeypatch, name):
    monkeypatch.setattr(stacks, "CPU_BYTES", 1 << 20)
    found = ggml.figures(name, 1, 1 << 30, time.thread_time)
    assert found.bandwidth > 1e8 and found.flops > 1e8 and 0 <= found.layer_s < 0.1
    assert ggml.figures(name, 1, 1 << 20, time.thread_time) is None


def test_a_library_that_does_not_load_leaves_the_device_without_llama_cpp(monkeypatch):
    monkeypatch.setenv(VARIABLE, "/nowhere/libllama.so")
    found, why = ggml_process.measured(1, 1 << 30)
    assert not found and "/nowhere/libllama.so cannot be loaded" in why


def test_a_measurement_that_times_out_is_not_kept_as_a_lack_of_llama_cpp(monkeypatch, tmp_path):
    monkeypatch.setattr(ggml_process, "_TIMEOUT_S", 0.0)
    whole = Speed({"float32": 1e10}, 1e10)
    speeds = iter([replace(whole, no_ggml=ggml_process.measured(1, 1 << 30)[1]), whole])
    monkeypatch.setattr("mesh.devices.__main__._measured", lambda *_: next(speeds))
    for is_preliminary in (True, False):
        (found,) = run(tmp_path, ["cpu,threads=1"], 0.2, shared_folder=tmp_path / "shared", thorough=True)
        assert (found.device.preliminary, found.no_ggml) == (is_preliminary, "")


def test_a_layer_of_a_shard_is_timed_with_its_two_stops(monkeypatch):
    stops, readings = [], itertools.count()
    monkeypatch.setattr(GraphSums, "_sum", lambda self, node, *_: stops.append(node))
    assert ggml.stops_s("", lambda: next(readings) + len(stops) * 180e-6) == pytest.approx(360e-6)


@pytest.mark.parametrize(("stops_s", "launch_s"), [(0.25, 0.75), (None, 0.0)])
def test_a_gpu_reports_its_stops_and_serves_although_they_cannot_be_timed(monkeypatch, stops_s, launch_s):
    def call(result, doing, *arguments, build):
        if "--stops" not in arguments:
            return {"q8_0": Decoding(0.5, 0.0, 1e9)}
        if stops_s is None:
            raise WorkerError("its process ended")
        return {"seconds": stops_s}

    monkeypatch.setattr(ggml_process, "_call", call)
    assert ggml_process.measured(1, 1 << 30, "MTL0") == ({"ggml q8_0": Decoding(0.5, 0.0, 1e9, launch_s=launch_s)}, "")
