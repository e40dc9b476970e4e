"""A device of any backend that llama.cpp lists is found and planned for, whole if it cannot compute a cut graph."""

from dataclasses import replace

import pytest

from mesh.daemon.host.site_devices import placed
from mesh.devices import ggml, ggml_process, ggml_trial
from mesh.devices.device import LocalDevice
from mesh.devices.matching import merged
from mesh.devices.spec import parse_spec
from mesh.errors import WorkerError, is_device_fault
from mesh.worker.backends.ggml import library
from mesh.worker.backends.ggml.inventory import GgmlDevice
from mesh.worker.backends.ggml.sizes import layers_of
from tests.support import vulkan
from topology import ModelSpec, Snapshot, partition
from topology.errors import NoFeasiblePlan
from topology.model import Format
from topology.snapshot import Decoding, Device, Site

MIB = 1 << 20
MODEL = ModelSpec(
    name="m",
    layers=16,
    hidden=1024,
    heads=16,
    kv_heads=4,
    head_dim=64,
    intermediate=4096,
    vocab=1000,
    dtype="float32",
    tied_embeddings=False,
    context=2048,
)
MODEL = replace(MODEL, formats=(Format("q8_0", True, 16 * MIB, MIB, MIB, 4096),))


def device(name, mebibytes, bandwidth, **more):
    decoding = {"ggml q8_0": Decoding(1e-5, 0.0, bandwidth, flops=1e12)}
    return Device(name, "ggml", name, mebibytes * MIB, mebibytes * MIB, {}, bandwidth, 0.0, decoding=decoding, **more)


def planned(*devices, **constraints):
    snapshot = Snapshot.from_dict(Snapshot((Site("a", "", devices),), ()).to_dict())
    return sorted(shard.device for shard in partition(snapshot, MODEL, {"context": 128, **constraints}).shards)


def test_devices_of_unnamed_backends_are_found_and_a_card_counts_once():
    listed = [
        GgmlDevice("OPENVINO0", "OPENVINO", "AI Boost", "igpu", 8 << 30, 8 << 30),
        GgmlDevice("CANN0", "CANN", "Ascend910B", "gpu", 64 << 30, 64 << 30),
        GgmlDevice("GPUOpenCL", "OpenCL", "Arc", "gpu", 8 << 30, 8 << 30, "0000:03:00.0"),
        GgmlDevice("Vulkan0", "Vulkan", "Arc", "gpu", 8 << 30, 8 << 30, "0000:03:00.0"),
    ]
    found = [(each.kind, each.index, each.vendor, each.ggml_device) for each in merged([], listed)]
    assert found[1:] == [("ggml", 0, "openvino", "OPENVINO0"), ("ggml", 1, "cann", "CANN0")]
    assert parse_spec("ggml:1").index == 1


@pytest.mark.parametrize(("failing", "whole"), [((), False), (("--try",), True), (("--try", "--whole"), None)])
def test_trying_tells_whether_a_backend_computes_parts_of_models(monkeypatch, failing, whole):
    def call(result, doing, *arguments, build):
        if arguments[0] in failing:
            raise WorkerError("llama.cpp ended its process")

    monkeypatch.setattr(ggml_process, "_call", call)
    if whole is None:
        with pytest.raises(WorkerError, match="ended its process"):
            ggml_process.needs_whole_models("NPU0")
    else:
        assert ggml_process.needs_whole_models("NPU0") is whole


@pytest.mark.parametrize("whole", [False, True])
def test_the_trial_passes_a_sound_device_and_not_one_with_wrong_weights(whole):
    from tests.support.device_faults import bad_upload

    ggml_trial.try_device("CPU", whole=whole)
    with bad_upload(), pytest.raises(WorkerError, match="of a tiny model differs from the CPU's"):
        ggml_trial.try_device("CPU", whole=whole)


def test_whole_models_are_measured():
    ticks = iter(range(10**9))
    assert ggml.figures("q8_0", 1, 1 << 30, lambda: next(ticks) / 100, "CPU", whole=True).bandwidth > 0


def test_a_device_for_whole_models_gets_all_layers_or_none():
    slow = device("one", 230, 1e10), device("two", 230, 1e10)
    assert planned(device("npu", 2000, 1e11, whole_models=True), *slow) == ["npu"]
    assert planned(device("npu", 2000, 1e11, whole_models=True), *slow, stages=2) == ["one", "two"]
    assert "npu" in planned(device("npu", 230, 1e11), *slow)
    assert planned(device("npu", 230, 1e11, whole_models=True), *slow) == ["one", "two"]
    with pytest.raises(NoFeasiblePlan, match="a/npu computes whole models only"):
        planned(device("npu", 230, 1e11, whole_models=True), slow[0])


@vulkan.needed
def test_a_build_that_loads_no_adapters_is_known_without_loading_it(monkeypatch):
    assert not library.lacks_adapters()
    monkeypatch.setattr(library, "_is_pinned", lambda path: False)
    assert not library.lacks_adapters()
    monkeypatch.setenv(library.VARIABLE, str(vulkan.PREFIX))
    assert library.lacks_adapters()


def test_its_site_refuses_a_part_of_a_model_as_a_fault_of_the_device():
    local = LocalDevice(device("npu", 200, 1e11, whole_models=True), "cpu", 1, ggml_device="NPU0")
    part = replace(layers_of("m", 0, 8, stage=0, stages=2), backend="ggml")
    assert placed(replace(part, stages=1), local).whole_models
    with pytest.raises(WorkerError, match="whole models only") as refusal:
        placed(part, local)
    assert is_device_fault(refusal.value)
