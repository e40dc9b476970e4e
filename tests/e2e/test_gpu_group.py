"""Real peers run a GGUF file on lavapipe named twice, as a GPU group in one worker."""

import os
import signal
from unittest import mock

import pytest

import mesh
from mesh.cli import main
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support import vulkan
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, DRAFT, NO_PROBES, READY_TIMEOUT_S, interrupted
from tests.support.e2e.friends import until

pytestmark = vulkan.needed
PROMPT, TOKENS = list(range(30, 42)), 48
TINY = {"backend": "ggml", "context": 128, "draft": "off"}


class Pair(Fleet):
    """A cluster with identities and separate disks. `box` has the two GPUs, and `home` a CPU and the only file."""

    def __init__(self, models, gpu_memory, cpu_memory):
        gpus = tuple(f"vulkan:{index},memory={gpu_memory},flops=50e9,bandwidth=10e9" for index in range(2))
        cpu = f"cpu,threads=1,memory={cpu_memory},flops=50e9,bandwidth=5e9"
        sites = [
            SiteSpec("home", (cpu,), settings={"models": str(models)}),
            SiteSpec("box", gpus, settings={"llama_library": str(vulkan.PREFIX)}),
        ]
        settings = {"download_drafts": False, **NO_PROBES}
        distance = {frozenset(("home", "box")): 30.0}
        super().__init__(sites, rtts_ms=distance, settings=settings, identities=True, own_disks=True)

    def start(self, site):
        with mock.patch.dict(os.environ, vulkan.PAIR_ENVIRONMENT if site == "box" else {}):
            super().start(site)

    def client(self, site="home"):
        wait_converged(self, site, CONVERGE_TIMEOUT_S)
        return mesh.connect(self.address(site))


def layout(job):
    return [(stage.is_group, [shard.key for shard in stage.shards]) for stage in job.refresh().plan.stages]


GROUP, SHARDS = ((is_group, ["box/vulkan0", "box/vulkan1"]) for is_group in (True, False))


@pytest.fixture(scope="module")
def gguf(tmp_path_factory):
    return vulkan.write_model(tmp_path_factory.mktemp("group") / "tiny.gguf", kv_heads=2)


@pytest.fixture(scope="module")
def on_the_cpu(gguf):
    return vulkan.cpu_tokens(gguf, PROMPT, TOKENS)


@pytest.mark.parametrize("failure", [signal.SIGSEGV, signal.SIGSTOP])
@pytest.mark.long
def test_a_group_comes_back_after_a_kill_and_becomes_shards_after_its_own_failure(gguf, on_the_cpu, failure, capsys):
    def tokens_despite(number):
        (worker,) = fleet.workers("box")
        return interrupted(job, PROMPT, TOKENS, lambda: worker.send_signal(number)).token_ids

    with Pair(gguf.parent, "256MiB", "256MiB") as fleet, fleet.client() as client:
        job = client.submit(gguf.name, "auto", {**TINY, "shards": [2, 1]}).wait(READY_TIMEOUT_S)
        assert layout(job) == [GROUP, (False, ["home/cpu0"])]
        assert tokens_despite(signal.SIGKILL) == on_the_cpu
        assert layout(job)[0] == GROUP and not job.last.fallbacks
        assert tokens_despite(failure) == on_the_cpu
        assert layout(job)[0] == SHARDS and len(fleet.workers("box")) == 2
        assert [each["suspect"] for each in job.last.fallbacks] == ["group"]
        main(["doctor", "--peer", fleet.address("box")])
        assert "failed as a GPU group with tiny.gguf" in " ".join(capsys.readouterr().out.split())


@pytest.mark.long
def test_a_site_s_setting_turns_groups_off_and_a_job_does_not_take_that_for_a_failure(gguf, on_the_cpu):
    with Pair(gguf.parent, "256MiB", "256MiB") as fleet:
        with fleet.client("box") as client:
            job = client.submit(gguf.name, "auto", {**TINY, "shards": 2, "sites": "box"}).wait(READY_TIMEOUT_S)
            assert layout(job) == [GROUP]
        for site in fleet.sites:
            fleet.kill(site)
        fleet.sites["box"].settings["gpu_groups"] = False
        for site in fleet.sites:
            fleet.start(site)
        with fleet.client("box") as client:
            job = client.job(job.id).wait(READY_TIMEOUT_S)
            assert job.generate(PROMPT, max_tokens=TOKENS, ignore_eos=True).token_ids == on_the_cpu
            assert layout(job) == [SHARDS] and not job.last.fallbacks


@pytest.mark.long
def test_a_real_file_runs_on_a_group_and_a_far_stage_and_its_caches_return_from_disk():
    prompt = "Count on: " + ", ".join(map(str, range(1, 90))) + ","

    def answer():
        job = client.submit(DRAFT.name, "tensor_parallelism", {"context": 8192}).wait(4 * READY_TIMEOUT_S)
        assert sorted(layout(job)) == [(False, ["home/cpu0"]), GROUP] and len(fleet.workers("box")) == 1
        generation = job.generate(prompt, max_tokens=12, idle_timeout_s=600)
        assert not job.refresh().fallbacks
        return job, generation

    with Pair(DRAFT.parent, "140MiB", "300MiB") as fleet, fleet.client() as client:
        job, first = answer()
        until(lambda: all(any(fleet.data_dir(site).glob("prefixes/**/*-kv-*")) for site in fleet.sites))
        job.cancel()
        until(lambda: not fleet.workers("box"))
        _, second = answer()
    assert first.text == second.text == " 90, 91, 92," and second.timings["cached"] > 0
