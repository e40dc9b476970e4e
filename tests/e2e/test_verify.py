"""Real peers with identities find a GPU with a bad driver, and a stage that computes wrong numbers."""

import json
import subprocess
import sys

import pytest

import mesh
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support import vulkan
from tests.support.device_faults import plant_in_peers
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, READY_TIMEOUT_S, SPEED, converged, site

PROMPT, TOKENS = list(range(29, 41)), 16
GGML = {"backend": "ggml", "context": 128}


@pytest.fixture(scope="module")
def gguf(tmp_path_factory):
    return vulkan.write_model(tmp_path_factory.mktemp("verify") / "tiny.gguf", kv_heads=2)


@vulkan.needed
@pytest.mark.long
def test_a_gpu_that_differs_is_left_out_with_its_reason_and_the_cpu_answers(gguf, tmp_path, monkeypatch):
    plant_in_peers(monkeypatch, tmp_path, "a.ggml_device")
    for name, value in vulkan.ENVIRONMENT.items():
        if not name.startswith("MESH_"):
            monkeypatch.setenv(name, value)
    fast = SiteSpec(
        "gpu",
        ("vulkan:0,flops=5e12,bandwidth=500e9", *site("").devices),
        settings={"llama_library": str(vulkan.PREFIX)},
    )
    with converged([fast]) as (fleet, client):
        job = client.submit(gguf, "auto", GGML)
        assert [shard.key for shard in job.plan.shards] == ["gpu/vulkan0"]
        job.wait(READY_TIMEOUT_S)
        assert [shard.key for shard in job.refresh().plan.shards] == ["gpu/cpu0"]
        why = "prefill through layer 0 differs from the CPU's (off by"
        assert any(line.startswith(f"warning: gpu/vulkan0 is left out: {why}") for line in job.plan.why)
        [(what, found, _)] = client.status()["devices"][0]["notices"]
        assert what == "vulkan0" and why in found and found in fleet.log("gpu")
        answer = job.generate(PROMPT, max_tokens=TOKENS, ignore_eos=True)
        with pytest.raises(mesh.MeshError, match="gpu/vulkan0 is left out: prefill"):
            client.submit(gguf, "auto", {**GGML, "vendors": ["software"]}).wait(READY_TIMEOUT_S)
        assert answer.token_ids == vulkan.cpu_tokens(gguf, PROMPT, TOKENS)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    """The site "bad", known by its two threads, gets wrong weights into its memory."""
    sites = [site("a"), site("b"), SiteSpec("bad", (f"cpu,threads=2,memory=1500MiB,{SPEED}",))]
    with pytest.MonkeyPatch.context() as monkeypatch:
        plant_in_peers(monkeypatch, tmp_path_factory.mktemp("planted"), "a.threads == 2")
        with Fleet(sites, identities=True, settings=NO_PROBES) as fleet:
            for each in sites:
                wait_converged(fleet, each.name, CONVERGE_TIMEOUT_S)
            yield fleet


@pytest.fixture(scope="module")
def client(fleet):
    with mesh.connect(fleet.address("a")) as client:
        yield client


def verdicts(stages):
    return {each["workers"][0]: each["verdict"] for each in stages}


def test_verify_names_the_stage_that_differs_at_any_peer_while_the_job_serves(fleet, client, gguf):
    job = client.submit(gguf, "auto", {**GGML, "stages": 3}, users=["local@bad"])
    job.wait(READY_TIMEOUT_S)
    before, workers = job.generate(PROMPT, max_tokens=TOKENS, ignore_eos=True), fleet.workers("b")
    with mesh.connect(fleet.address("b")) as other, pytest.raises(mesh.NotAllowed, match="mesh grant"):
        other.job(job.id).verify()
    job.grant("local@b")
    command = [sys.executable, "-m", "mesh.cli", "verify", job.id, "--peer", fleet.address("b"), "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as verifying:
        while verifying.poll() is None:
            assert job.generate(PROMPT, max_tokens=TOKENS, ignore_eos=True).token_ids == before.token_ids
        out, err = verifying.communicate()
    assert verifying.returncode == 1 and "on bad/cpu0 differs" in err
    stages = json.loads(out)["stages"]
    assert verdicts(stages) == {"a/cpu0": "agrees", "b/cpu0": "agrees", "bad/cpu0": "differs"}
    assert all(each["workers"][0] != opinion["by"] for each in stages for opinion in each["opinions"])
    assert job.refresh().epoch == 1 and all(each.is_running() for each in workers)
    job.cancel()


def test_a_stage_of_two_shards_is_verified_only_where_the_job_may_run(client, gguf):
    job = client.submit(gguf, "auto", {**GGML, "shards": [2], "sites": ["a", "b"]})
    job.wait(READY_TIMEOUT_S)
    [stage] = job.verify()
    assert stage["verdict"] == "unverified" and "no other site that the job may use" in stage["why"]
    job.cancel()
