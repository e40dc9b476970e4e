from __future__ import annotations

from typing import Any

import pytest

from mesh.app.members import capabilities
from mesh.common.codec import decode_json, encode_json
from mesh.config import PeerConfig
from mesh.daemon.network.site_entries import read_site
from mesh.devices.calibration import Speed
from mesh.devices.device import LocalDevice
from mesh.devices.discovery import discover
from mesh.devices.spec import parse_specs
from mesh.devices.survey import accelerators
from mesh.devices.vendors.hardware import Hardware
from mesh.errors import ConfigError
from tests.support.devices.fake_hardware import GIB, cpu_found, fake_torch

MEASURED = Speed({"float32": 1e11, "bfloat16": 2e11}, 2e10)


def _measure(found: Hardware, threads: int) -> Speed:
    return MEASURED


def _never(notices: Any) -> Any:
    raise AssertionError("not needed here")


def _discover(*texts: str, torch: Any = None, cpu: Hardware | None = None) -> list[LocalDevice]:
    return discover(
        parse_specs(texts),
        cpu=cpu or cpu_found(),
        accelerators=_never if torch is None else lambda notices: accelerators(torch),
        measure=_measure,
        reserve=0.1,
    )


def test_without_specs_everything_found_is_offered() -> None:
    devices = _discover(torch=fake_torch(cuda=2, xpu=1, mps=True))
    assert [(d.device.name, d.torch_device, d.device.vendor) for d in devices] == [
        ("cuda0", "cuda:0", "nvidia"),
        ("cuda1", "cuda:1", "nvidia"),
        ("mps0", "mps", "apple"),
        ("xpu0", "xpu:0", "intel"),
        ("cpu0", "cpu", "amd"),
    ]
    assert all(d.device.flops == MEASURED.flops and d.device.reserve == 0.1 for d in devices)


def test_a_rocm_gpu_is_amd_and_torch_calls_it_cuda() -> None:
    (found,) = accelerators(fake_torch(cuda=1, hip="6.4"))
    assert (found.kind, found.vendor, found.torch_device) == ("rocm", "amd", "cuda:0")


def test_a_gpu_that_another_process_holds_alone_is_left_out() -> None:
    assert [found.torch_device for found in accelerators(fake_torch(cuda=2, busy=0))] == ["cuda:1"]


def test_specs_replace_discovery_and_cpus_need_no_torch() -> None:
    first, second = _discover("cpu,threads=1,memory=200MiB", "cpu")
    assert (first.device.memory_bytes, first.device.free_bytes, first.threads) == (200 * 2**20, 200 * 2**20, 1)
    assert (second.device.name, second.device.memory_bytes, second.threads) == ("cpu1", 12 * GIB - 200 * 2**20, 2)


def test_a_stated_speed_is_not_measured() -> None:
    def refuse(found: Hardware, threads: int) -> Speed:
        raise AssertionError("measured")

    specs = parse_specs(["cpu,flops=1e9,bandwidth=1GB"])
    (local,) = discover(specs, cpu=cpu_found(), accelerators=_never, measure=refuse, reserve=0.2)
    assert set(local.device.flops.values()) == {1e9}
    assert local.device.memory_bandwidth == 1e9


def test_a_calibration_replaces_the_speeds_of_an_estimate_and_not_the_memory() -> None:
    def guess(found: Hardware, threads: int) -> Speed:
        return Speed({"float32": 1e9}, 1e9, steady=False)

    options = {"accelerators": _never, "reserve": 0.2}
    (first,) = discover(parse_specs(["cpu"]), cpu=cpu_found(), measure=guess, **options)
    (later,) = discover(parse_specs(["cpu"]), cpu=cpu_found(free_bytes=GIB), measure=_measure, **options)
    assert first.device.preliminary and not later.device.preliminary
    now = first.calibrated(later).device
    assert (now.flops, now.memory_bandwidth, now.preliminary) == (MEASURED.flops, MEASURED.memory_bandwidth, False)
    assert now.free_bytes == first.device.free_bytes


def test_half_a_stated_speed_leaves_the_other_half_measured() -> None:
    (local,) = _discover("cpu,bandwidth=1GB")
    assert local.device.flops == MEASURED.flops
    assert local.device.memory_bandwidth == 1e9


def test_free_memory_is_never_more_than_there_is() -> None:
    devices = _discover("cpu,memory=8GiB", "cpu,memory=8GiB", cpu=cpu_found(free_bytes=4 * GIB))
    assert sum(d.device.free_bytes for d in devices) == 4 * GIB
    assert sum(d.device.memory_bytes for d in devices) == 16 * GIB


@pytest.mark.parametrize(
    ("texts", "said"),
    [
        (["cuda:7"], "not on this machine; there are: cuda:0, cpu"),
        (["cpu,memory=17GiB"], "17 GiB in all is more than the 16 GiB"),
        (["cpu,memory=9GiB", "cpu,memory=8GiB"], "17 GiB in all"),
        (["cpu,memory=13GiB", "cpu"], "other devices take all its memory"),
    ],
)
def test_what_is_not_there_is_refused(texts: list[str], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        _discover(*texts, torch=fake_torch(cuda=1))


def test_a_device_survives_json() -> None:
    (local,) = _discover("cpu")
    assert decode_json(encode_json(local), LocalDevice) == local


def test_two_peers_say_that_they_run_on_the_same_hardware_only_if_they_would_take_turns(monkeypatch) -> None:
    def hardware(*texts: str) -> str:
        entry = capabilities(PeerConfig(site="a"), _discover(*texts, torch=fake_torch(cuda=2)))
        return read_site("a", entry, {}, None).hardware

    monkeypatch.setattr("mesh.devices.discovery.usable_threads", lambda cgroup: 4)
    all_cores, first, second = hardware("cpu,threads=4"), hardware("cuda:0"), hardware("cuda:1")
    assert all_cores == hardware("cpu,threads=3") and len({"", all_cores, first, second}) == 4
    assert hardware("cpu,threads=2") == hardware("cpu,threads=4,flops=1e11,bandwidth=1e10") == ""
    monkeypatch.setattr("mesh.devices.discovery.boot_id", lambda: b"another machine")
    assert hardware("cuda:0") != first
