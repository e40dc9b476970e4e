"""Machines with GPUs, as made-up libraries and a made-up /sys describe them."""

from __future__ import annotations

import platform
import sys
import warnings
from dataclasses import replace
from types import SimpleNamespace

import pytest

from mesh.cli import main
from mesh.common.codec import decode_json, encode_json
from mesh.devices import ggml_process, local
from mesh.devices.calibration import Speed
from mesh.devices.device import LocalDevice
from mesh.devices.discovery import discover
from mesh.devices.free_memory import free_now
from mesh.devices.kernels import suitable
from mesh.devices.matching import merged
from mesh.devices.notices import hidden_from_ggml, hidden_from_torch, slow_on_cpu
from mesh.devices.spec import parse_specs
from mesh.devices.survey import accelerators, suits_a_driver
from mesh.devices.vendors import VENDORS, cpu, rocm
from mesh.devices.vendors.driver_files import Card, cards, with_driver
from mesh.devices.vendors.hardware import Hardware
from mesh.errors import ConfigError, WorkerError
from mesh.processes.cgroup import Cgroup
from mesh.worker.backends.ggml import inventory
from mesh.worker.backends.ggml.inventory import Build, GgmlDevice, Inventory
from tests.support.devices.fake_hardware import GIB, cpu_found, fake_torch
from topology.snapshot import Decoding

A, B = "0000:01:00.0", "0000:02:00.0"
RTX, RADEON = "NVIDIA GeForce RTX 4090", "AMD Radeon Graphics (RADV PHOENIX)"
HOST = cpu_found(total_bytes=24 * GIB, usable_bytes=22 * GIB, free_bytes=20 * GIB)


def in_torch(index=0, pci_id=A, **other):
    card = Hardware("cuda", index, "nvidia", f"{RTX} (8.9)", f"cuda:{index}", 24 * GIB, 23 * GIB, 23 * GIB, 1)
    return replace(card, pci_id=pci_id, **other)


def in_ggml(name, description=RTX, pci_id=A, kind="gpu", gib=24):
    return GgmlDevice(name, name.rstrip("0123456789"), description, kind, gib * GIB, gib * GIB, pci_id)


def measure(found, threads):
    decoding = {"ggml q4_k": Decoding(1e-5, 0.0, 9e11)} if found.ggml_device else {}
    return Speed(dict.fromkeys(found.dtypes, 1e13), 9e11, decoding=decoding)


def site_of(hardware, *specs, host=HOST, measure=measure):
    found = discover(parse_specs(specs), cpu=host, accelerators=lambda notices: hardware, measure=measure, reserve=0.2)
    return {each.device.name: each for each in found}


def names(hardware):
    return [(f"{each.kind}{each.index}", each.ggml_device) for each in hardware]


def test_a_card_that_several_libraries_see_is_one_device():
    torch = [in_torch(0, A), in_torch(1, B)]
    ggml = [
        in_ggml("Vulkan0", pci_id=A),
        in_ggml("CUDA0", pci_id=B),
        in_ggml("CUDA1", pci_id=A),
        in_ggml("CPU", "", "", "cpu"),
    ]
    assert names(merged(torch, ggml)) == [("cuda0", "CUDA1"), ("cuda1", "CUDA0")]
    assert names(merged([], ggml)) == [("cuda0", "CUDA0"), ("cuda1", "CUDA1")]


def test_cards_without_addresses_are_matched_by_name_and_order():
    integrated = in_ggml("Vulkan0", "NVIDIA Tegra", "", "igpu")
    ggml = [integrated, in_ggml("Vulkan1", pci_id=""), in_ggml("Vulkan2", pci_id="")]
    found = merged([in_torch(0, ""), in_torch(1, "")], ggml)
    assert names(found) == [("cuda0", "Vulkan1"), ("cuda1", "Vulkan2"), ("vulkan0", "Vulkan0")]


def test_a_card_that_only_llama_cpp_sees_is_a_device_without_pytorch():
    found = site_of(merged([], [in_ggml("Vulkan0", "AMD Radeon RX 7900 XTX (RADV NAVI31)")]))["vulkan0"]
    assert (found.device.vendor, found.device.flops, found.device.host) == ("amd", {}, "cpu0")
    assert (found.torch_device, found.ggml_device, found.device.memory_bytes) == ("cpu", "Vulkan0", 23 * GIB)
    assert decode_json(encode_json(found), LocalDevice) == found


def mac(monkeypatch):
    monkeypatch.setattr(platform, "machine", lambda: "arm64")
    return merged(accelerators(fake_torch(mps=True)), [in_ggml("MTL0", "Apple M4", "", gib=20)])


@pytest.mark.parametrize(
    "specs", [(), ("mps", "cpu"), ("mps,memory=6GiB", "cpu"), ("mps", "cpu,memory=9GiB"), ("mps",)]
)
@pytest.mark.parametrize("free_gib", [20, 5])
def test_a_mac_s_memory_is_counted_once(monkeypatch, specs, free_gib):
    found = site_of(mac(monkeypatch), *specs, host=replace(HOST, free_bytes=free_gib * GIB))
    assert found["mps0"].ggml_device == "MTL0" and found["mps0"].device.shared_memory and not found["mps0"].device.host
    assert sum(each.device.memory_bytes for each in found.values()) <= HOST.usable_bytes
    assert sum(each.device.free_bytes for each in found.values()) <= free_gib * GIB
    assert found["mps0"].device.free_bytes == min(found["mps0"].device.memory_bytes, free_gib * GIB)


def test_more_than_the_shared_memory_is_refused(monkeypatch):
    with pytest.raises(ConfigError, match="device cpu: memory of 16 GiB in all is more than the 8 GiB"):
        site_of(mac(monkeypatch), "mps,memory=16GiB", "cpu,memory=16GiB")


def test_an_integrated_gpu_keeps_what_the_firmware_set_aside_for_it():
    (found,) = merged([], [in_ggml("Vulkan0", RADEON, A, "igpu", gib=108)])
    devices = site_of([replace(found, dedicated_bytes=96 * GIB)])
    assert (devices["vulkan0"].device.memory_bytes, devices["cpu0"].device.memory_bytes) == (107 * GIB, 11 * GIB)


def test_a_mac_computes_on_its_performance_cores(monkeypatch):
    monkeypatch.setattr(cpu, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(cpu.psutil, "cpu_count", lambda logical: 10)
    monkeypatch.setattr(cpu, "sysctl", {"hw.perflevel0.physicalcpu": "4"}.get)
    assert cpu.usable_threads(Cgroup()) == 4


@pytest.mark.parametrize(("system", "free_gib"), [("darwin", 11), ("linux", 5)])
def test_a_mac_s_active_pages_count_as_free(monkeypatch, tmp_path, system, free_gib):
    monkeypatch.setattr(cpu, "sys", SimpleNamespace(platform=system))
    monkeypatch.setattr(cpu.psutil, "virtual_memory", lambda: SimpleNamespace(available=5 * GIB, active=6 * GIB))
    assert cpu.free_bytes(tmp_path) == free_gib * GIB


def test_integrated_graphics_beside_a_working_card_are_used_only_if_named():
    both = [*merged([], [in_ggml("Vulkan0", RADEON, A, "igpu")]), in_torch(1, B)]
    found = site_of(both)
    assert list(found) == ["cuda1", "cpu0"] and found["cpu0"].device.memory_bytes == HOST.usable_bytes
    assert "vulkan:0: left out" in str(found["cuda1"].notices[0])
    assert list(site_of(both, "vulkan:0", "cuda:1")) == ["vulkan0", "cuda1"]
    assert list(site_of(both, measure=without_kernels)) == ["vulkan0", "cpu0"]


@pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's files")
@pytest.mark.parametrize(("gib", "beside", "listed"), [(2, "0x10de", [A]), (16, "0x10de", [A, B]), (2, "0x1a03", [B])])
def test_a_ryzen_s_graphics_beside_a_card_need_no_library(tmp_path, gib, beside, listed):
    root = machine(tmp_path, (A, beside, "0x030000"), (B, "0x1002", "0x030000"))
    (root / "sys/bus/pci/devices" / B / "mem_info_vram_total").write_text(f"{gib * GIB}\n")
    assert [card.pci_id for card in cards(root)] == listed


def test_a_library_that_aborts_at_exit_does_not_cost_the_result(monkeypatch):
    script = "import atexit, os, runpy; atexit.register(os._exit, 134); runpy.run_module({!r}, run_name='__main__')"
    monkeypatch.setattr(
        ggml_process, "python_module", lambda name, *rest: [sys.executable, "-c", script.format(name), *rest]
    )
    assert "CPU" in ggml_process.listed().build.backends


def without_kernels(found, threads):
    if found.index == 1 and found.dtypes:
        raise WorkerError("no kernel image is available")
    return measure(found, threads)


def test_an_unusable_gpu_is_left_out_with_its_reason_and_the_others_serve():
    found = site_of([in_torch(0, A), in_torch(1, B)], measure=without_kernels)
    assert list(found) == ["cuda0", "cpu0"]
    assert [each[:2] for each in found["cuda0"].notices] == [("cuda:1", "left out: no kernel image is available")]
    with pytest.raises(WorkerError, match=r"no kernel image.*--device"):
        site_of([in_torch(0, A), in_torch(1, B)], "cuda:1", measure=without_kernels)


def test_a_gpu_without_pytorch_s_kernels_computes_with_llama_cpp():
    found = site_of([in_torch(1, B, ggml_device="CUDA1")], measure=without_kernels)["cuda1"]
    assert (found.device.flops, found.ggml_device, found.torch_device) == ({}, "CUDA1", "cpu")
    assert "PyTorch does not compute there" in str(found.notices[0])


async def test_discovery_is_repeated_without_a_gpu_whose_library_ends_the_process(tmp_path):
    script = f"""
import os, sys
from mesh.devices import __main__ as command
from mesh.devices.vendors.hardware import Hardware
command.may_have_accelerator = lambda: True
command.survey = lambda *_, **__: [{in_torch()!r}]
estimate = command.estimate
command.estimate = lambda load, found, threads: estimate(load, found, threads) if found.kind == "cpu" else os._exit(6)
sys.exit(command.main())
"""
    settings = SimpleNamespace(device=("cuda:0", "cpu,flops=1e9,bandwidth=1e9"), reserve=0.2, gpu_groups=True)
    (found,) = await local.discover(settings, tmp_path, command=[sys.executable, "-c", script])
    assert found.device.name == "cpu0" and "cuda:0: left out: PyTorch ended the process" in str(found.notices[0])


def machine(root, *devices):
    for address, vendor, kind in devices:
        folder = root / "sys/bus/pci/devices" / address
        folder.mkdir(parents=True)
        (folder / "vendor").write_text(f"{vendor}\n")
        (folder / "class").write_text(f"{kind}\n")
    (root / "dev").mkdir()
    return root


@pytest.mark.skipif(sys.platform != "linux", reason="reads Linux's files")
def test_a_gpu_that_the_driver_or_the_build_of_torch_hides_is_named(tmp_path):
    sound, graphics = ("0000:01:00.1", "0x10de", "0x040300"), ("0000:00:02.0", "0x8086", "0x030000")
    root = machine(tmp_path, (A, "0x10de", "0x030000"), sound, graphics)

    def notices(torch, **environment):
        reasons = {}
        suits_a_driver(vars(torch.version), reasons)
        return [
            str(each) for each in hidden_from_torch(cards(root), accelerators(torch, reasons), reasons, environment)
        ]

    (said,) = notices(fake_torch())
    assert said.startswith(f"nvidia GPU at {A}: its driver is not loaded")
    (root / "dev/nvidiactl").touch()
    assert "this build of torch is not for cuda" in notices(fake_torch())[0]
    old = fake_torch()
    old.version.cuda = "13.0"
    old.cuda.is_available = lambda: warnings.warn("The NVIDIA driver is too old. Please update", stacklevel=1)
    assert "PyTorch does not see it: The NVIDIA driver is too old.;" in notices(old)[0]
    assert "CUDA_VISIBLE_DEVICES= hides it" in notices(old, CUDA_VISIBLE_DEVICES="")[0]
    assert notices(fake_torch(cuda=1)) == []


@pytest.mark.parametrize(
    ("build", "drivers", "is_asked"),
    [
        ({"cuda": "13.0"}, ("rocm", "xpu", "vulkan"), False),
        ({"cuda": None}, ("cuda",), False),
        ({"cuda": "13.0"}, ("cuda",), True),
        ({"hip": "7.2"}, ("rocm", "vulkan"), True),
        ({}, ("mps",), True),
        ({}, ("tpu",), True),
        (None, ("vulkan",), True),
    ],
)
def test_pytorch_is_imported_only_for_a_driver_that_its_build_suits(monkeypatch, build, drivers, is_asked):
    monkeypatch.setattr("mesh.devices.survey.with_driver", lambda: [VENDORS[kind] for kind in drivers])
    assert suits_a_driver(build, {}) is is_asked


@pytest.mark.parametrize("build", ["cuda", "hip", "xpu"])
def test_under_wsl_pytorch_is_asked_for_any_makers_gpu(monkeypatch, tmp_path, build):
    (machine(tmp_path) / "dev/dxg").touch()
    monkeypatch.setattr("mesh.devices.survey.with_driver", lambda: with_driver(tmp_path))
    assert suits_a_driver({build: "1.0"}, {})


def library(*backends, devices=(), features=()):
    return Inventory(Build("", "b1", True, (*backends, "CPU"), features), devices)


@pytest.mark.parametrize(
    ("kind", "version", "wheel"),
    [
        ("cuda", "13.0", "cu132"),
        ("cuda", "12.4", "cu128"),
        ("rocm", "7.2", "rocm-7.2.4"),
        ("rocm", "", "vulkan"),
        ("xpu", "", "vulkan"),
    ],
)
def test_the_command_that_installs_llama_cpp_suits_the_card(monkeypatch, kind, version, wheel):
    monkeypatch.setitem(VENDORS, kind, replace(VENDORS[kind], runtime_version=lambda: version))
    built_in = [Card(VENDORS[kind], A, True)]
    (notice,) = hidden_from_ggml(built_in, library())
    assert notice.advice == "run `mesh kernels`" and suitable(built_in)[0] == wheel
    assert not list(hidden_from_ggml(built_in, library("Vulkan", devices=(in_ggml("Vulkan0"),))))
    assert "finds no GPU" in next(hidden_from_ggml(built_in, library("Vulkan"))).found


def test_a_mac_and_a_machine_without_gpus_need_no_other_llama_cpp():
    assert not list(hidden_from_ggml([Card(VENDORS["mps"], "", True)], library("MTL", devices=(in_ggml("MTL0"),))))
    assert not list(hidden_from_ggml([], library()))


def test_an_arm_build_without_dot_products_is_named(monkeypatch):
    monkeypatch.setattr(inventory, "processor_flags", lambda: frozenset({"asimd", "asimddp"}))
    assert "DOTPROD" in next(slow_on_cpu(library(features=("NEON",)))).found
    assert not list(slow_on_cpu(library(features=("NEON", "DOTPROD"))))


def test_a_build_that_leaves_out_the_processors_avx512_is_named(monkeypatch):
    monkeypatch.setattr(inventory, "processor_flags", lambda: frozenset({"avx2", "avx512f", "avx512_vnni"}))
    assert "AVX512_VNNI" in next(slow_on_cpu(library(features=("AVX2",)))).found
    assert not list(slow_on_cpu(library(features=("AVX2", "AVX512", "AVX512_VNNI"))))


@pytest.mark.parametrize(
    ("flags", "used", "missing"),
    [
        ({"avx_vnni"}, (), ("AVX_VNNI",)),
        ({"avx512bw"}, (), ("AVX512",)),
        ({"avx_vnni", "avx512bw", "avx512_vnni"}, ("AVX512", "AVX512_VNNI"), ()),
    ],
)
def test_either_of_vnni_and_avx512_is_missed_unless_the_build_has_a_better_one(monkeypatch, flags, used, missing):
    monkeypatch.setattr(inventory, "processor_flags", lambda: frozenset({"avx2", *flags}))
    assert inventory.missing_cpu_features(library(features=("AVX2", *used)).build) == missing


def test_free_memory_is_read_once_for_each_pool_that_no_worker_uses(monkeypatch, tmp_path):
    devices = list(site_of([in_torch(), *mac(monkeypatch)], "cuda:0", "mps", "cpu").values())

    def read(each):
        return 3 * GIB if each.pci_id else 19 * GIB

    assert free_now(devices, (), read) == {"cuda0": 3 * GIB, "mps0": 18 * GIB, "cpu0": GIB}
    assert free_now(devices, {"cpu0"}, read) == {"cuda0": 3 * GIB}
    folder = machine(tmp_path, (A, "0x1002", "0x030000")) / "sys/bus/pci/devices" / A
    (folder / "mem_info_vram_total").write_text("1000\n")
    (folder / "mem_info_vram_used").write_text("300\n")
    assert (rocm.free_bytes(A, tmp_path), rocm.free_bytes(B, tmp_path)) == (700, None)


def test_windows_gets_one_line_that_names_wsl2(monkeypatch, capsys):
    monkeypatch.setattr("mesh.cli.sys", SimpleNamespace(platform="win32", stderr=sys.stderr))
    assert main(["up"]) == ConfigError.exit_code
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("error: ") and "WSL2" in line
