"""Which devices take part in a training."""

from dataclasses import replace

from tests.support.topology.meshes import cpu, gpu, site
from topology.constraints import Constraints
from topology.learners import device_groups, why_not
from topology.snapshot import Snapshot


def test_a_device_with_impossible_figures_does_not_keep_others_from_learning():
    snapshot = Snapshot((site("ams", cpu()), site("fra", cpu(flops={})), site("lon", cpu(speed=-1.0))), ())
    assert device_groups(snapshot, Constraints(needs=frozenset({"matmul-throughput"})), 1000, (), lambda _: 1) == {
        "ams": {"cpu": 1000}
    }


def test_a_tpu_is_passed_over_because_pytorch_does_not_reach_it():
    snapshot = Snapshot((site("ams", cpu(), replace(gpu("tpu0"), kind="tpu")),), ())
    assert device_groups(snapshot, Constraints(), 1000, (), lambda _: 1) == {"ams": {"cpu": 1000}}
    assert why_not(snapshot, Constraints(), 1 << 40, "ams") == "none of its devices has 1 TiB free"


def groups(*devices, memory, most=0):
    return device_groups(Snapshot((site("ams", *devices),), ()), Constraints(), memory, (), lambda _: most).get("ams")


def card(name, free, speed=1.0):
    return replace(gpu(name), free_bytes=free, flops={"float32": speed * 1e13})


def test_all_devices_of_the_fastest_kind_train_together_but_none_that_slows_them():
    cards = card("gpu0", 100), card("gpu1", 100, 0.9), card("gpu2", 100, 0.3)
    assert groups(cpu(), *cards, memory=80) == {"gpu0": 80, "gpu1": 80}
    assert groups(*cards, memory=80, most=1) == {"gpu0": 80}


def test_devices_share_what_none_of_them_holds():
    cards = card("gpu0", 50), card("gpu1", 50), card("gpu2", 10)
    assert groups(*cards, memory=99) == {"gpu0": 50, "gpu1": 50}
    assert groups(*cards, memory=101) is None


def test_a_device_that_holds_all_is_first_so_that_the_site_can_fall_back_to_it():
    assert list(groups(card("gpu0", 50), card("gpu1", 100), memory=80).items()) == [("gpu1", 80), ("gpu0", 40)]
