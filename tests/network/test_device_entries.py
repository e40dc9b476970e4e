"""Up to 256 devices of a site fit into gossip."""

import random
from dataclasses import replace

import pytest

from mesh.daemon.network.device_entries import GROUPED_BYTES, cpu_makes, device_entries, each_device
from mesh.devices.spec import parse_specs
from mesh.errors import ConfigError
from mesh.gossip.state.values import pack_value, unpack_value
from topology.replan.alike import borrow_calibrations
from topology.snapshot import Decoding, Device, Site, device_from

DTYPES = ("float32", "bfloat16", "float16")


def calibrated(count, spread):
    """GPUs of eight to a node, whose figures differ by up to the factor `spread`."""
    chance = random.Random(count)

    def about(value):
        return value * chance.uniform(1, spread)

    def gpu(name):
        decoding = {each: Decoding(about(1e-4), about(1e-9), about(2e12), flops=about(3e14)) for each in DTYPES}
        size, flops = int(about(80e9)), {each: about(3e14) for each in DTYPES}
        return Device(name, "cuda", "nvidia", size, size, flops, about(2e12), decoding=decoding)

    return [gpu(f"n{number // 8}-cuda{number % 8}") for number in range(count)]


def test_an_ordinary_site_lists_each_device_by_itself():
    devices = calibrated(32, 1.03)
    assert [device_from(each) for each in device_entries(devices)] == devices


@pytest.mark.parametrize(("count", "spread"), [(49, 1.03), (256, 1.03), (256, 10)])
def test_many_devices_arrive_by_name_and_with_no_more_memory_than_they_have(count, spread):
    devices = calibrated(count, spread)
    packed = pack_value({"devices": [{**each, "held": []} for each in device_entries(devices)]})
    assert len(packed) <= GROUPED_BYTES + 16
    read = {each["name"]: each for each in each_device(unpack_value(packed)["devices"])}
    assert len(read) == count
    for device in devices:
        assert device.memory_bytes / spread <= read[device.name]["memory_bytes"] <= device.memory_bytes


def test_slow_devices_are_not_taken_for_fast_ones():
    devices = calibrated(256, 1.03)
    devices[100] = replace(devices[100], memory_bandwidth=1e12)
    read = each_device(device_entries(devices))
    assert [each["name"] for each in read if each["memory_bandwidth"] < 2e12] == [devices[100].name]


def test_more_devices_are_refused_with_the_limit():
    with pytest.raises(ConfigError, match="257 devices: a site has at most 256"):
        parse_specs(["cpu"] * 257)
    with pytest.raises(ValueError, match="0 to 256 devices"):
        each_device([{"name": "a", "alike": ["b"] * 256}])


def test_an_uncalibrated_cpu_is_planned_like_a_calibrated_one_of_its_make():
    cpus = [("Xeon", 4, 4e9), ("Xeon", 4, 12e9), ("Xeon", 8, 20e9), ("EPYC", 4, 15e9)]
    sites = []
    makes = {}
    for name, (processor, threads, bandwidth) in zip("abcd", cpus, strict=True):
        decoding = {"ggml q4_k": Decoding(0.0, 0.0, bandwidth)}
        device = Device("cpu0", "cpu", "intel", 1, 1, {}, decoding=decoding, preliminary=name != "a")
        sites.append(Site(name, "", (device,)))
        makes[name] = cpu_makes(device_entries([device], [processor], [threads]))
    planned = [site.devices[0].decoding["ggml q4_k"].bandwidth for site in borrow_calibrations(sites, makes)]
    assert planned == [4e9, 4e9, 20e9, 15e9]
