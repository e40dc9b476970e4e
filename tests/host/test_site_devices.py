"""What a site's devices have left: experts in host memory, chips that take one worker, other programs' memory."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from mesh.app.free_memory import PERIOD_S, follow_free_memory
from mesh.daemon.host.hosted import HostedJob, HostedJobs
from mesh.daemon.host.site_devices import SiteDevices, placed
from mesh.devices.device import LocalDevice
from mesh.errors import PlanError, RequestError
from mesh.models.gguf_parts import parts
from mesh.protocol.assignment import assignments
from mesh.worker.backends.ggml.model_spec import spec_of
from mesh.worker.backends.synthetic import middle_stage
from tests.support import vulkan
from topology import Site, Snapshot, partition
from topology.snapshot import Decoding, Device, GpuGroup

GIB = 2**30
STAGE = replace(middle_stage(4, "", 0), backend="ggml")


def local(name, gib, **other):
    device = Device(name, name[:-1], "any", gib * GIB, gib * GIB, {"float32": 1e12}, 1e11, **other)
    return LocalDevice(device, f"{name[:-1]}:0", 1)


def site(*devices):
    jobs = HostedJobs("a")
    jobs.by_name = {name: HostedJob(name) for name in "xy"}
    found = SiteDevices("a", jobs)
    found.use(devices)
    return found, *jobs


def test_experts_take_the_memory_of_their_gpu_s_host():
    devices, first, second = site(local("cuda0", 24, host="cpu0"), local("cpu0", 60))
    for job in (first, second):
        job.shards["cuda0"] = replace(STAGE, host_experts=3, host_bytes=40 * GIB)
    devices.check_capacity(first, "cuda0", 10 * GIB)
    first.reserved_bytes["cuda0"] = 10 * GIB
    assert devices.free_bytes() == {"cuda0": 14 * GIB, "cpu0": 20 * GIB} and devices.in_use() == {"cuda0", "cpu0"}
    devices.check_capacity(first, "cuda0", 10 * GIB)  # its next epoch
    with pytest.raises(PlanError, match="a/cpu0 lacks 20 GiB for the experts"):
        devices.check_capacity(second, "cuda0", 10 * GIB)
    with pytest.raises(PlanError, match="a/cpu0 has 20 GiB left"):
        devices.check_capacity(second, "cpu0", 21 * GIB)


def pair(**group):
    gpus = (local(name, 24, group=GpuGroup("rtx", 3e-5, 1e10, **group)) for name in ("cuda0", "cuda1"))
    return site(*(replace(each, ggml_device=each.device.name.upper()) for each in gpus), local("cuda2", 24))


def test_a_group_s_worker_takes_and_frees_memory_on_each_of_its_gpus():
    devices, first, second = pair()
    first.shards["cuda0"] = replace(STAGE, members=("cuda1",), member_bytes=15 * GIB, member_spare_bytes=GIB)
    second.reserved_bytes["cuda1"] = 10 * GIB
    with pytest.raises(PlanError, match="a/cuda1 lacks 1 GiB for the GPU group of cuda0"):
        devices.check_capacity(first, "cuda0", 16 * GIB)
    second.forget_worker("cuda1")
    for _ in ("first epoch", "next epoch"):
        devices.check_capacity(first, "cuda0", 16 * GIB)
        first.reserved_bytes["cuda0"] = 16 * GIB
    assert devices.free_bytes() == {"cuda0": 8 * GIB, "cuda1": 9 * GIB, "cuda2": 24 * GIB}
    assert (first.spare_on("cuda1"), devices.idle_bytes(first, "cuda1")) == (GIB, 0)
    first.is_idle = True
    assert (first.spare_on("cuda1"), devices.idle_bytes(first, "cuda1")) == (0, 15 * GIB)
    first.forget_worker("cuda0")
    assert not devices.in_use()


@pytest.mark.parametrize(("member", "takes_stages"), [("cuda2", True), ("cuda0", True), ("cuda1", False)])
def test_a_site_runs_only_the_groups_that_it_has_offered(member, takes_stages):
    assert pair(takes_stages=True)[0].members("cuda0#1", replace(STAGE, members=("cuda1",))) == ("CUDA1",)
    with pytest.raises(PlanError, match="form no GPU group"):
        pair(takes_stages=takes_stages)[0].members("cuda0", replace(STAGE, members=(member,)))


def test_a_file_s_experts_and_the_cache_s_format_reach_the_worker_through_the_plan(tmp_path):
    path = vulkan.write_model(tmp_path / "experts.gguf", experts=64)
    experts = 64 * 3 * vulkan.HIDDEN * vulkan.COLUMNS * 4  # of a layer

    def device(name, size, bandwidth, **other):
        decoding = {"ggml float32": Decoding(1e6 / bandwidth, 0.0, bandwidth, flops=1e12)}
        return Device(
            name, name[:-1], "any", size, size, {}, bandwidth, decoding=decoding, quantised_cache=True, **other
        )

    devices = device("vulkan0", 3 * experts, 1e12, host="cpu0"), device("cpu0", GIB, 1e9)
    plan = partition(Snapshot((Site("a", "", devices),), ()), spec_of(parts(path), path), {"kv_cache": "q8_0"})
    own = assignments(plan, job="x", epoch=(0, "a"), model=str(path))["a/vulkan0"]
    assert (own.end - own.start, own.cache.cache_format, own.host_bytes) == (
        vulkan.LAYERS,
        "q8_0",
        own.host_experts * experts,
    )
    assert own.host_experts >= 2 and own.memory_bytes + own.host_bytes > path.stat().st_size


def test_a_tpu_chip_takes_one_worker():
    devices, first, second = site(local("tpu0", 16))
    first.reserved_bytes["tpu0"] = GIB
    assert devices.free_bytes() == {"tpu0": 0}
    devices.check_capacity(first, "tpu0", 8 * GIB)
    for job, slot in ((second, "tpu0"), (first, "tpu0#1")):
        with pytest.raises(PlanError, match="only one process can open it"):
            devices.check_capacity(job, slot, GIB)


def test_the_host_names_the_device_for_the_backend_of_the_stage_and_of_its_draft_model():
    card = replace(local("cuda0", 24), ggml_device="CUDA1")
    own = placed(replace(STAGE, backend="", draft=STAGE), card)
    assert (own.device, own.ggml_device, own.draft.ggml_device) == ("cuda:0", "", "CUDA1")
    assert placed(replace(STAGE, backend="", draft=STAGE), local("cuda0", 24)).draft.device == "cpu"
    with pytest.raises(RequestError, match=r"only llama\.cpp computes on cuda0"):
        placed(replace(STAGE, backend=""), replace(card, device=replace(card.device, flops={})))


def test_experts_in_host_memory_are_computed_by_all_threads_of_the_host():
    card, host = replace(local("cuda0", 24), threads=1), replace(local("cpu0", 64), threads=16)
    stages = (replace(STAGE, host_experts=layers) for layers in (0, 1))
    assert [placed(each, card, host=host).threads for each in stages] == [1, 16]


async def test_memory_that_other_programs_take_for_long_or_give_back_is_published(autojump_clock):
    devices, *_ = site(local("cuda0", 24))
    readings, seen = iter([24, 4, 24, 4, 4, 4.1, 24]), []

    class Host(SimpleNamespace):
        @property
        def devices(self):
            return list(devices)

    async def read(found, busy):
        return {"cuda0": int(next(readings) * GIB)}

    host = Host(devices_in_use=devices.in_use, set_free_bytes=devices.set_free_bytes)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(follow_free_memory, host, trio.Lock(), read)
        await trio.sleep(PERIOD_S / 2)
        for _ in range(7):
            await trio.sleep(PERIOD_S)
            seen.append(devices.free_bytes()["cuda0"] / GIB)
        nursery.cancel_scope.cancel()
    assert seen == [24, 24, 24, 24, 4, 4, 24]
