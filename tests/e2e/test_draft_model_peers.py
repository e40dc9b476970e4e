"""Real peers far apart draft with a model that a job names, and that only the first of them has."""

import pytest

import mesh
from benchmarks.families.tiny_head_files import write_head, write_model
from benchmarks.families.tiny_heads import PROMPT
from simulations.processes import wait_converged
from tests.support.e2e.far_peers import GREEDY, far_fleet, served, sites_with_folders
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, READY_TIMEOUT_S, converged, site
from tests.support.e2e.small import eventually

TOKENS, VOCAB = 32, 2000
#: What the first stage's site logs when a ring first has a branch.
TREES = "gets draft trees"


@pytest.fixture
def sites(tmp_path):
    return sites_with_folders(tmp_path)


@pytest.fixture
def pair(tmp_path, sites):
    """A model, a draft model that is mostly right about it, and llama.cpp's own tokens."""
    path, draft = tmp_path / "a" / "Gull.gguf", tmp_path / "a" / "chick.gguf"
    write_model("qwen3", draft, 1, vocab=VOCAB, noise=0.1)
    return path, draft, write_model("qwen3", path, TOKENS, vocab=VOCAB, noise=0.2)


def check_drafts(job, expected):
    """Check that a job gives the same text with and without drafts, and that many drafts are accepted."""
    for first in range(100, 600, 100):  # the cost of a row is measured on prompts, and a cold, short one overstates it
        job.generate(list(range(first, first + 96)), max_tokens=1)
    plain, drafted = (job.generate(PROMPT, max_tokens=TOKENS, **GREEDY, **more) for more in ({"draft": "off"}, {}))
    print(job.plan.ring, {key: drafted.timings[key] for key in ("drafted", "accepted")})
    assert drafted.token_ids == plain.token_ids == expected
    assert not plain.timings.get("drafted") and drafted.timings["accepted"] > TOKENS / 4
    assert not drafted.timings["recoveries"]


@pytest.mark.long
def test_sharded_stages_verify_the_trees_of_a_draft_model(pair):
    path, draft, expected = pair
    with converged([site("a", count=2), site("b", count=2)], rtts_ms={frozenset("ab"): 240.0}) as (fleet, client):
        job, _ = served(client, path, draft=str(draft), stages=2, shards=[2, 2], backend="ggml")
        check_drafts(job, expected)
        assert TREES in fleet.log(job.plan.ring[0])


@pytest.mark.long
@pytest.mark.parametrize("kind", ["model", "head"])
def test_a_successor_that_lacks_the_draft_serves_again_after_its_restart(sites, pair, kind):
    path, draft, expected = pair
    if kind == "head":
        draft = write_head("eagle3", draft.with_name("named.gguf"), (1, 3, 4), vocab=VOCAB, counts=True)
    with far_fleet(sites) as (fleet, client):
        job, _ = served(client, path, draft=str(draft), sites=["b", "c"], stages=2)
        assert fleet.leave("a") == 0
        eventually(lambda: [each for site in "bc" for each in fleet.data_dir(site).glob("served/*.json")])
        for name in "bc":
            fleet.kill(name)
        draft.unlink()
        for name in "cba":
            fleet.start(name)
        wait_converged(fleet, "b", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("b"), token=fleet.token) as other:
            eventually(other.jobs)
            again = other.job(job.id)
            again.wait(READY_TIMEOUT_S)
            assert again.generate(PROMPT, max_tokens=TOKENS, **GREEDY).token_ids == expected
            plan = again.refresh().plan
            print(again.last.owner, [line for line in plan.why if "draft" in line])
            assert again.last.owner != "a" and plan.model.drafting is None
            assert plan.model.head or any("does not draft" in line or "is not used" in line for line in plan.why)
