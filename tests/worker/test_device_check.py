"""An accelerator is compared with the CPU when it first loads a model: rounding passes, a driver's faults do not."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from gguf import GGMLQuantizationType

from mesh.devices.probe import write_model
from mesh.errors import WorkerError, is_device_fault
from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.checks import device_check, verdicts
from mesh.worker.checks.comparison import TOLERANCE, compare, distances
from mesh.worker.checks.device_check import check_device, samples
from mesh.worker.checks.windows import Window, windows_of
from mesh.worker.loading import load_stage, load_unchecked
from tests.support import device_faults, vulkan
from tests.support.device_faults import bad_upload, idle_kernel


@pytest.fixture(scope="module")
def gguf(tmp_path_factory):
    return vulkan.write_model(tmp_path_factory.mktemp("check") / "tiny.gguf")


@pytest.fixture(autouse=True)
def verdicts_of_its_own(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


@vulkan.needed
def test_a_sound_gpu_passes_once_for_each_model_and_kind_of_layer(gguf, tmp_path):
    middle, whole = vulkan.assignment(gguf, 1, 3), vulkan.assignment(gguf)
    loads = [vulkan.run(device_faults.load, a, tmp_path) for a in (middle, middle, whole, whole)]
    assert loads == [(None, 2), (None, 0), (None, 4), (None, 0)]  # a window loads on the CPU and on the GPU
    assert vulkan.run(device_faults.load, replace(middle, content="another"), tmp_path) == (None, 2)


@vulkan.needed
@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ((bad_upload, 0, "ffn_down"), "off by"),
        ((bad_upload, 255, "attn_v"), "not finite"),
        ((idle_kernel, "ROPE"), "off by"),
        ((idle_kernel, "ADD", [1]), "^decoding through layer 1"),
        ((idle_kernel, "ADD", [2]), "^batched decoding through layer 1"),
        ((idle_kernel, "ADD", range(9, 100)), "^prefill through layer 1"),
    ],
)
def test_a_planted_fault_is_found_and_remembered(gguf, tmp_path, fault, said):
    error, _ = vulkan.run(device_faults.load, vulkan.assignment(gguf, 1, 3), tmp_path, *fault)
    assert is_device_fault(error)
    with pytest.raises(WorkerError, match=said):
        raise error
    again, loads = vulkan.run(device_faults.load, vulkan.assignment(gguf), tmp_path)
    assert (str(again), loads) == (str(error), 0)


@vulkan.needed
def test_one_of_two_shards_is_checked_on_its_own_slices(tmp_path):
    path = vulkan.write_model(tmp_path / "tiny.gguf", kv_heads=2)
    cuts = {"kv_heads": (1, 2), "columns": (32, 96), "vocabulary": (64, 128), "totals": (2, vulkan.COLUMNS)}
    shard = vulkan.assignment(path, rank=1, size=2, **cuts)
    assert vulkan.run(device_faults.load, shard, tmp_path / "sound") == (None, 2)
    assert is_device_fault(vulkan.run(device_faults.load, shard, tmp_path / "faulty", bad_upload)[0])


def test_another_driver_or_setting_gets_another_verdict(gguf, monkeypatch):
    def path():
        verdicts._device.cache_clear()
        return verdicts.verdict_path(vulkan.assignment(gguf, ggml_device="CPU"))

    path()
    paths = [path(), path()]
    monkeypatch.setattr(verdicts, "_system_libraries", lambda: [("usr/lib/libcuda.so.590", 1, 2)])
    paths.append(path())
    monkeypatch.setenv("GGML_VK_DISABLE_COOPMAT", "1")
    assert paths[0] == paths[1] and len({*paths, path()}) == 3
    verdicts._device.cache_clear()


def test_the_host_holds_one_window_at_a_time_and_a_larger_one_is_no_fault(gguf, monkeypatch, capfd):
    def load(window):
        loaded.append((window.ggml_device, window.start, window.end))
        return load_unchecked(window)

    def check(available_bytes):
        monkeypatch.setattr(device_check.psutil, "virtual_memory", lambda: SimpleNamespace(available=available_bytes))
        check_device(a, load)

    a, loaded = vulkan.assignment(gguf, ggml_device="CPU", whole_models=True), []
    largest = max(each.weight_bytes for each in windows_of(a))
    check(largest)
    assert not loaded and "the host is short of memory" in capfd.readouterr().err
    check(2 * largest)
    assert loaded == [("", 0, 1), ("", 1, 2), ("", 2, 3), ("", 3, 4), ("CPU", 0, 4)]
    assert [each[0].start for each in samples(replace(a, whole_models=False))] == [0, 1, 3]


@pytest.mark.parametrize(("spoilt", "dense", "routed"), [(0, False, False), (5, True, False), (7, True, True)])
def test_rows_that_went_to_other_experts_are_no_fault(spoilt, dense, routed):
    expected = np.random.default_rng(0).standard_normal((8, 64))
    found = 1.01 * expected
    found[:spoilt] = np.roll(found[:spoilt], 1, axis=1)
    layers = (Window(0, 1, 1, 0, frozenset([name])) for name in ("ffn_up Q4_K", "ffn_up_exps Q4_K"))
    assert [compare(found, expected, each).differs for each in layers] == [dense, routed]


def test_a_kernel_that_spoils_all_rows_after_the_eighth_is_a_fault_also_among_experts():
    expected = np.random.default_rng(0).standard_normal((24, 64))
    found = np.vstack([expected[:8], np.roll(expected[8:], 1, axis=1)])
    assert compare(found, expected, Window(0, 1, 1, 0, frozenset(["ffn_up_exps Q4_K"]))).differs


def test_rounding_that_flips_a_real_router_is_no_fault(tmp_path, monkeypatch):
    """The stand-in for a GPU multiplies in float32, where the CPU rounds activations to 8 bits."""

    def load(window):
        return load_unchecked(replace(window, format="float32") if window.ggml_device else window)

    def spied(found, expected, window):
        flipped.append(distances(found, expected).max() > TOLERANCE)
        return compare(found, expected, window)

    flipped = []
    monkeypatch.setattr(device_check, "compare", spied)
    path = vulkan.write_model(tmp_path / "experts.gguf", kind=GGMLQuantizationType.Q8_0, experts=128)
    check_device(vulkan.assignment(path, ggml_device="CPU"), load)
    assert any(flipped)


@pytest.mark.parametrize("garbage", [np.nan, 1e6])
def test_one_row_of_garbage_is_a_fault_also_among_experts(garbage):
    expected = np.ones((8, 4))
    found = np.vstack([expected[1:], np.full(4, garbage)])
    assert compare(found, expected, Window(0, 9, 9, 0, frozenset(["ffn_up_exps Q4_K"]))).differs


@pytest.mark.parametrize("shards", [1, 2])
def test_a_device_of_pytorch_is_checked_alike(tmp_path, capfd, shards):
    """The CPU stands in for the accelerator, as "cpu:0"."""
    import torch

    def faulty(window):
        stage = load_unchecked(window)
        forward = stage.forward

        def with_bad_kernel(*arguments, **options):
            with pytest.MonkeyPatch.context() as patched:
                patched.setattr(torch.nn.functional, "silu", lambda x, inplace=False: x)
                return forward(*arguments, **options)

        stage.forward = forward if window.device == "cpu" else with_bad_kernel
        return stage

    write_model(tmp_path)
    cuts = {"kv_heads": (0, 2 // shards), "columns": (0, 512 // shards), "vocabulary": (0, 256 // shards)}
    a = layers_of(str(tmp_path), 0, 2, stage=0, stages=1).changed(device="cpu:0", dtype="bfloat16", size=shards, **cuts)
    check_device(a, load_unchecked)
    assert "cpu:0 agrees with the CPU within 0." in capfd.readouterr().err
    with pytest.raises(WorkerError, match="through layer 0 differs from the CPU's"):
        check_device(replace(a, content="another"), faulty)


def test_an_encoder_is_checked_whole(tmp_path, capfd):
    from transformers import BertConfig, BertModel

    sizes = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 64}
    BertModel(BertConfig(vocab_size=100, **sizes)).save_pretrained(tmp_path)
    load_stage(replace(layers_of(str(tmp_path), 0, 1, stage=0, stages=1), device="cpu:0"), None, lambda *_: None)
    assert "cpu:0 agrees with the CPU" in capfd.readouterr().err
