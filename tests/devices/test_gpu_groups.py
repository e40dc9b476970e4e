"""Like GPUs are found as a group, whose sums are timed once. A group that fails leaves its GPUs as they were."""

import itertools
from dataclasses import replace
from types import SimpleNamespace

import pytest

from mesh.devices import __main__ as discovery
from mesh.devices import ggml, ggml_process, local
from mesh.devices.calibration import Speed
from mesh.devices.groups import ASSUMED_ROUND, NCCL
from mesh.devices.matching import merged
from mesh.protocol.grouping import Grouping
from mesh.worker.backends.ggml import group, inventory
from mesh.worker.backends.ggml.context import Context
from mesh.worker.backends.ggml.inventory import GgmlDevice
from mesh.worker.backends.ggml.library import library
from mesh.worker.backends.synthetic import Size
from tests.support import vulkan
from tests.support.devices.fake_hardware import GIB
from tests.support.worker import twin_devices
from topology.snapshot import Decoding

SPEED = Speed({}, 9e11, decoding={"ggml q4_k": Decoding(1e-5, 0.0, 9e11, flops=1e13)})
STAGES = Grouping(takes_stages=True)


def card(index, description="RTX 4090", gib=24, backend="CUDA", grouping=STAGES):
    return GgmlDevice(f"{backend}{index}", backend, description, "gpu", gib * GIB, gib * GIB, f"{index}", grouping)


@pytest.fixture
def site(monkeypatch, tmp_path):
    """Discovers these cards. Each GPU's own speed is known at once."""

    def devices(*cards, specs=None, thorough=False, **options):
        hardware = merged([], cards)
        monkeypatch.setattr(discovery, "survey", lambda *_, **__: hardware)
        specs = specs or [f"{each.kind}:{each.index}" for each in hardware]
        found = discovery.run(tmp_path, specs, 0.2, shared_folder=tmp_path / "shared", thorough=thorough, **options)
        return [each.device for each in found], [notice for each in found for notice in each.notices]

    monkeypatch.setattr(discovery, "estimate", lambda *_: SPEED)
    monkeypatch.setattr(discovery, "_measured", lambda *_: SPEED)
    return devices


def test_only_gpus_of_one_model_size_and_backend_share_a_group(site):
    others = card(2, gib=48), card(3, "RTX 3090"), card(4, backend="Vulkan"), card(5, grouping=None)
    devices, notices = site(card(0), card(1), *others, card(6, "L4"), card(7, "L4"))
    names = {each.name: each.group.name for each in devices if each.group}
    assert list(names) == ["cuda0", "cuda1", "cuda6", "cuda7"] and not notices
    assert names["cuda0"] == names["cuda1"] != names["cuda6"] == names["cuda7"]


def test_two_devices_on_one_gpu_are_no_group(site):
    devices, _ = site(card(0), specs=["cuda:0,name=a", "cuda:0,name=b"])
    assert [each.group for each in devices] == [None, None]


def test_a_group_is_assumed_then_timed_once_and_not_at_all_if_the_site_wants_none(site, monkeypatch):
    def figures(**options):
        devices, _ = site(card(0), card(1), **options)
        return {(each.group and (each.group.sum_s, each.group.bandwidth), each.preliminary) for each in devices}

    timed = []
    monkeypatch.setattr(discovery, "group_sums", lambda gpus: timed.append(gpus) or (2e-5, 9e9))
    assert figures(thorough=True, groups=False) == {(None, False)}
    assert figures() == {(ASSUMED_ROUND, True)} and not timed
    assert figures(thorough=True) == figures() == figures(thorough=True) == {((2e-5, 9e9), False)}
    assert timed == [["CUDA0", "CUDA1"]]
    assert figures(groups=False) == {(None, False)}


def test_each_size_of_group_is_timed_and_priced_by_its_own_sums(site, monkeypatch):
    monkeypatch.setattr(
        discovery, "group_sums", lambda gpus: {2: (2e-5, 9e9), 3: (3e-4, 1e9), 4: (2e-4, 2e9)}[len(gpus)]
    )
    (device, *_), _ = site(*map(card, range(4)), thorough=True)
    assert [device.group.all_reduce_s(gpus, 0) for gpus in (2, 3, 4)] == [2e-5, 3e-4, 2e-4] and not device.preliminary


def test_a_group_that_sums_through_its_host_is_assumed_to_be_slow_until_it_is_timed(site):
    cuda, vulkan = (site(card(0, backend=name), card(1, backend=name))[0][0].group for name in ("CUDA", "Vulkan"))
    assert vulkan.sum_s > 5 * cuda.sum_s


@pytest.mark.parametrize(
    ("script", "timeout_s", "said", "is_remembered"),
    [("import os; os.abort()", 60, "SIGABRT", True), ("import time; time.sleep(60)", 0.1, "took more than", False)],
    ids=["crash", "hang"],
)
def test_a_group_that_fails_its_timing_is_none_and_a_notice_says_why(
    site, monkeypatch, script, timeout_s, said, is_remembered
):
    python = ggml_process.python_module("")[0]
    monkeypatch.setattr(ggml_process, "python_module", lambda *_: [python, "-c", script])
    monkeypatch.setattr(ggml_process, "_TIMEOUT_S", timeout_s)
    devices, [notice] = site(card(0), card(1), thorough=True)
    assert [(each.group, each.preliminary, each.decoding) for each in devices] == [(None, False, SPEED.decoding)] * 2
    assert notice.what == "cuda0 + cuda1" and said in notice.found
    assert site(card(0), card(1))[1] == [notice] * is_remembered


@pytest.mark.parametrize(("gpus", "lacks_nccl", "helps"), [(2, True, False), (3, True, True), (3, False, False)])
def test_a_notice_says_when_nccl_would_help(site, gpus, lacks_nccl, helps):
    _, notices = site(*(card(index, grouping=Grouping(True, lacks_nccl)) for index in range(gpus)))
    assert [each.what for each in notices] == [NCCL] * helps


@pytest.mark.parametrize(
    ("device", "version", "pinned", "expected"),
    [
        (card(0), (0, 26, 0), True, Grouping(True, lacks_nccl=True)),
        (card(0, backend="Vulkan"), (0, 20, 0), False, Grouping(False)),
        (card(0, backend="Vulkan"), (0, 12, 0), False, None),
        (card(0, "llvmpipe", backend="Vulkan"), (0, 12, 0), False, Grouping(True)),
        (replace(card(0, backend="Vulkan"), kind="igpu"), (0, 26, 0), True, None),
        (card(0, "Apple M3", backend="MTL"), (0, 26, 0), True, None),
    ],
)
def test_the_build_decides_which_gpus_join_groups_and_whether_as_stages(monkeypatch, device, version, pinned, expected):
    monkeypatch.setattr(group, "_version", lambda lib: version)
    monkeypatch.setattr(library(), "pinned", pinned)
    monkeypatch.setattr(inventory, "_has_nccl", lambda lib: False)
    assert inventory._with_grouping(library(), replace(device, grouping=None)).grouping == expected


def test_the_figures_of_a_group_are_what_it_adds_to_one_gpus_layers(monkeypatch):
    sum_s, bandwidth, share = 3e-5, 5e9, Size(64, 1, 128)
    readings, spent_s, compute = itertools.count(), [0.0], Context.compute

    def with_sums(self, given, *arguments, **options):
        spent_s[0] += len(self._a.ggml_members) * 2 * self._a.end * (sum_s + 4 * share.hidden * len(given) / bandwidth)
        return compute(self, given, *arguments, **options)

    twin_devices.add_twins(monkeypatch)
    monkeypatch.setattr(Context, "compute", with_sums)
    found = ggml.group_sums(twin_devices.NAMES[:2], lambda: next(readings) + spent_s[0], share)
    assert found == pytest.approx((sum_s, bandwidth))


@vulkan.needed
@pytest.mark.parametrize("gpu_groups", [True, False])
async def test_lavapipe_named_twice_is_a_group_that_takes_stages_and_is_not_timed(monkeypatch, tmp_path, gpu_groups):
    for name, value in vulkan.PAIR_ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    settings = SimpleNamespace(device=vulkan.PAIR_DEVICES, reserve=0.2, gpu_groups=gpu_groups)
    first, second = await local.discover(settings, tmp_path)
    assert (first.ggml_device, second.ggml_device) == (vulkan.DEVICE, *vulkan.GROUP["ggml_members"])
    assert first.device.group == second.device.group and not first.device.preliminary
    assert first.device.group.takes_stages if gpu_groups else first.device.group is None
