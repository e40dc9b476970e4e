"""Near sites share the layers of a quantised GGUF file, and the answer outlasts a lost shard."""

import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

import mesh
from simulations.processes import SiteSpec
from tests.support import vulkan
from tests.support.e2e.fleets import DRAFT, READY_TIMEOUT_S, converged, interrupted, needs, site

#: So slow that shards are faster even at the round trips of a busy machine.
SLOW = ("cpu,threads=1,memory=1500MiB,flops=2e8,bandwidth=5e7",)
#: The model is sure of each next token, so no rounding changes one.
COUNTING, COUNTED = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12,", "".join(f" {number}," for number in range(13, 25))
PROMPT, TOKENS = list(range(30, 42)), 48


@pytest.mark.usefixtures("model")
def test_tensor_parallelism_runs_a_real_file_as_quantised_shards_and_survives_a_killed_site(tmp_path):
    """Only `a` has the file. A spare copy would give `b` all of it."""
    for name in "ab":
        (tmp_path / name).mkdir()
    path = shutil.copy(DRAFT, tmp_path / "a")
    with converged([SiteSpec(name, SLOW, settings={"models": str(tmp_path / name)}) for name in "ab"]) as (
        fleet,
        client,
    ):
        job = client.submit(
            path, strategy="tensor_parallelism", constraints={"min_latency": "low", "spare_weights": False}
        )
        job.wait(READY_TIMEOUT_S)
        [stage] = job.plan.stages
        assert {(each.site, each.held) for each in stage.shards} == {("a", "ggml q4_1"), ("b", "ggml q4_1")}
        with mesh.connect(fleet.address("b")) as other, ThreadPoolExecutor() as threads:
            answers = list(threads.map(lambda _: other.job(job.id).generate(COUNTING, max_tokens=TOKENS), range(3)))
            [fetched] = other.status()["models"]
        assert fetched["cached"] and 0 < fetched["bytes"] < DRAFT.stat().st_size
        assert [each.text for each in answers] == [COUNTED] * 3
        repeated = job.generate(f"{COUNTING}{COUNTED}\n" * 2 + COUNTING, max_tokens=TOKENS)
        assert repeated.text == COUNTED and repeated.timings["accepted"] and repeated.timings["cached"]
        assert interrupted(job, COUNTING, TOKENS, lambda: fleet.kill("b")).text == COUNTED
        assert [(each.site, each.held) for each in job.refresh().plan.shards] == [("a", "ggml q4_1")]


@pytest.mark.parametrize("transport", ["tcp", "ucx"])
@pytest.mark.long
def test_sharded_stages_stand_in_a_pipeline_and_a_stopped_rank_costs_no_token(tmp_path, transport):
    """The shards of the far site share memory."""
    needs(transport)
    path = vulkan.write_model(tmp_path / "tiny.gguf", kv_heads=2)
    sites, rtts_ms = [site("far", count=2), site("a"), site("b")], {frozenset(("far", each)): 40.0 for each in "ab"}
    with converged(sites, rtts_ms=rtts_ms, transport=transport) as (fleet, client):
        job = client.submit(path, "auto", {"backend": "ggml", "context": 128, "draft": "off", "shards": [2, 2]})
        job.wait(READY_TIMEOUT_S)
        assert sorted(sorted(each.site for each in stage.shards) for stage in job.plan.stages) == [
            ["a", "b"],
            ["far"] * 2,
        ]
        answer = interrupted(job, PROMPT, TOKENS, lambda: [worker.suspend() for worker in fleet.workers("b")])
        assert answer.token_ids == vulkan.cpu_tokens(path, PROMPT, TOKENS)
