"""Devices and interconnects by name, and how near their plans come to published measurements."""

from __future__ import annotations

from pathlib import Path
from statistics import median

import pytest

from benchmarks.planning.published_speeds import published_rows, summary
from mesh.common import codec
from mesh.daemon.network.device_entries import LISTED_BYTES, device_entries
from mesh.daemon.network.site_entries import read_site
from mesh.names.shapes import catalog_shape
from tests.support.topology.meshes import mesh
from topology import Plan, Site, Snapshot, partition
from topology.errors import TopologyError
from topology.hardware.data_sheets import data_sheet, data_sheets
from topology.hardware.devices import named_device
from topology.hardware.interconnects import default_interconnect, named_interconnect


def plan_on(device: str, count: int, model: str, **constraints: int) -> Plan:
    devices = tuple(named_device(device, f"gpu{index}") for index in range(count))
    return partition(Snapshot((Site("a", "", devices),), ()), catalog_shape(model), constraints)


def test_the_soonest_first_token_is_planned_where_only_all_devices_of_a_site_form_a_quick_group():
    large = Site("a", "", (named_device("RTX PRO 6000", "gpu0"),))
    small = Site("b", "", tuple(named_device("RTX 3090", name) for name in ("gpu0", "gpu1")), local_bandwidth=25e9)
    snapshot = mesh([large, small], {"a-b": 13})
    assert partition(snapshot, catalog_shape("llama-3.1-8b"), {"objective": "first_token"}).sites == ("a",)


@pytest.mark.parametrize(
    ("text", "name", "gb", "gb_s"),
    [
        ("rtx4090", "RTX 4090", 24, 1008),
        ("NVIDIA GeForce RTX 4090", "RTX 4090", 24, 1008),
        ("NVIDIA A100-SXM4-40GB", "A100", 40, 1555),
        ("A100 80GB PCIe", "A100 PCIe", 80, 1935),
        ("NVIDIA H100 80GB HBM3", "H100", 80, 3350),
        ("a10g", "A10G", 24, 600),
        ("Mac Studio M3 Ultra (256 GB)", "M3 Ultra", 256, 819),
        ("MacBook Pro M4 Pro", "M4 Pro", 64, 273),
        ("m4_max_36gb", "M4 Max", 36, 410),
        ("AMD Ryzen AI Max+ 395", "Strix Halo", 128, 256),
        ("7900xtx", "RX 7900 XTX", 24, 960),
        ("tpu-v5e", "TPU v5e", 16, 819),
    ],
)
def test_a_device_is_found_as_people_write_it(text, name, gb, gb_s):
    sheet = data_sheet(text)
    assert (sheet.name, sheet.gb, sheet.gb_s) == (name, (gb,), gb_s)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("RTX 4091", "did you mean 'RTX 4090'"),
        ("M3 Ulta", "did you mean 'M3 Ultra'"),
        ("A100 64GB", "comes with 40 GiB or 80 GiB"),
        ("M4 Vulkan", "does not compute with Vulkan"),
        ("", "named-hardware.md"),
    ],
)
def test_a_wrong_device_gets_the_nearest_right_one(text, says):
    with pytest.raises(TopologyError, match=says):
        named_device(text, "gpu0")


def test_every_device_is_found_and_passes_through_gossip_unchanged():
    for sheet in data_sheets():
        for name in (sheet.name, *sheet.aliases):
            text = f"{name} {sheet.gb[-1]} GB"
            assert (data_sheet(text).name, data_sheet(text).gb_s) == (sheet.name, sheet.gb_s)
        assert default_interconnect([text]).name == sheet.link
        device = named_device(text, "gpu0")
        encoded = codec.encode({"region": "", "devices": device_entries([device])})
        assert 16 * len(encoded) < LISTED_BYTES
        assert read_site("a", codec.decode(encoded), None, None).devices == (device,)


def test_interconnects_have_names_and_nvlink_joins_only_equal_cards():
    assert named_interconnect("pcie 4.0 x16") == named_interconnect("PCIe") == default_interconnect(["A100", "H100"])
    assert named_interconnect("50 Gbit/s Ethernet").bandwidth == 5e9
    assert named_interconnect("thunderbolt 5 rdma").is_rdma
    with pytest.raises(TopologyError, match="did you mean 'NVLink'"):
        named_interconnect("NVLnk")


@pytest.mark.parametrize(
    ("device", "model", "backend"),
    [
        ("A100", "llama-3-70b", ""),
        ("A100", "qwen3-30b", ""),
        ("M3 Ultra", "deepseek-v3:Q4_K_M", "ggml"),
        ("RX 9070 XT Vulkan", "qwen3-32b:Q4_K_M", "ggml"),
        ("Arc B580", "qwen3-8b:Q8_0", "ggml"),
    ],
)
def test_named_devices_hold_shards(device, model, backend):
    assert [shard.backend for shard in plan_on(device, 2, model, shards=2).stages[0].shards] == [backend] * 2


def test_tpus_run_the_llama_family_and_say_why_they_run_no_other():
    for model in ("llama-3-8b", "llama-3-8b:Q4_K_M"):
        assert {shard.backend for shard in plan_on("TPU v6e", 2, model).shards} == {"jax"}
    for model in ("gemma3:4b", "gpt-oss-20b"):
        with pytest.raises(TopologyError, match="a TPU computes with JAX, which runs only dense models"):
            plan_on("TPU v6e", 2, model)


def test_plans_come_as_near_to_published_speeds_as_the_docs_say():
    plans = {row: row.plan() for row in published_rows()}
    held_out = [row.errors(plan) for row, plan in plans.items() if row.is_held_out]
    assert median(abs(errors["decode"]) for errors in held_out) < 0.20
    assert median(abs(errors["prefill"]) for errors in held_out if "prefill" in errors) < 0.35
    assert summary(plans) in (Path(__file__).parents[2] / "docs" / "benchmarks.md").read_text()
