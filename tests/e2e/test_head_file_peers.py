"""Real peers 80 ms apart draft with heads in files of their own, which only the first of them has."""

import pytest

import mesh
from benchmarks.families.tiny_head_files import split_off_mtp, write_head, write_model
from benchmarks.families.tiny_heads import PROMPT, write_with_head
from mesh.errors import ModelError
from tests.support.e2e.far_peers import GREEDY, far_fleet, served, sites_with_folders
from tests.support.e2e.fleets import READY_TIMEOUT_S
from tests.support.e2e.small import eventually

TOKENS, VOCAB, TAPS = 56, 2000, (1, 3, 4)


@pytest.fixture
def sites(tmp_path):
    return sites_with_folders(tmp_path)


@pytest.fixture
def model(tmp_path, sites):
    """A model with a DFlash head beside it, and llama.cpp's own tokens."""
    write_head("dflash", tmp_path / "a" / "dflash-Gull-9M-F32.gguf", TAPS, vocab=VOCAB, counts=True)
    path = tmp_path / "a" / "Gull-9M-F32.gguf"
    return path, write_model("qwen3", path, TOKENS, vocab=VOCAB, noise=0.1)


@pytest.mark.long
def test_a_head_is_found_or_named_and_one_that_does_not_fit_is_refused(tmp_path, sites, model):
    (path, expected), folder = model, tmp_path / "a"
    eagle = write_head("eagle3", folder / "named.gguf", TAPS, vocab=VOCAB, counts=True)
    deep = write_head("eagle3", folder / "deep.gguf", (2, 16, 29), vocab=VOCAB)
    hybrid, mtp = folder / "Tern-9M.gguf", folder / "mtp-Tern-9M.gguf"
    expected_of_hybrid = write_with_head("qwen35", tmp_path / "whole.gguf", TOKENS, vocab=VOCAB, noise=0.17)
    split_off_mtp(tmp_path / "whole.gguf", hybrid, mtp)
    with far_fleet(sites) as (_, client):
        for target, draft, head, tokens in (
            (path, "off", "", expected),
            (path, "auto", "dflash-Gull-9M-F32", expected),
            (path, str(eagle), "named", expected),
            (hybrid, "auto", "mtp-Tern-9M", expected_of_hybrid),
        ):
            job, why = served(client, target, draft=draft)
            answer = job.generate(PROMPT, max_tokens=TOKENS, **GREEDY)
            print(head, {key: answer.timings.get(key) for key in ("turns", "drafted", "accepted", "total_s")})
            assert answer.token_ids == tokens
            assert (f"also runs the draft head {head}" in why) == bool(head)
            assert (answer.timings.get("accepted", 0) > TOKENS / 2) == bool(head)
            job.cancel()
        assert client.plan(path, "auto", {"stages": 3, "context": 128}).model.head.chance > 0.75  # as counted
        for target, draft, said in (
            (path, deep, "does not fit Gull-9M-F32: it reads the states after layer 29, and the model has 5$"),
            (path, mtp, "does not fit Gull-9M-F32: it is for the architecture qwen35$"),
            (eagle, "auto", "it is a draft head for another model"),
        ):
            with pytest.raises(ModelError, match=said):
                served(client, target, draft=str(draft))


@pytest.mark.long
@pytest.mark.parametrize("lost", ["last", "owner"])
def test_the_head_drafts_on_after_a_site_is_lost(sites, model, lost):
    path, expected = model
    with far_fleet(sites) as (fleet, client):
        job, _ = served(client, path, stages=2, sites=["b", "c"] if lost == "owner" else ["a", "b", "c"])
        ring = job.plan.ring
        if lost == "owner":
            with mesh.connect(fleet.address("b"), token=fleet.token) as other:
                fleet.kill("a")
                eventually(
                    lambda: any(each.owner == "b" or each.owner == "c" for each in other.jobs()), READY_TIMEOUT_S
                )
                answer = other.job(job.id).generate(PROMPT, max_tokens=TOKENS, **GREEDY)
        else:
            stream = job.stream(PROMPT, max_tokens=TOKENS, **GREEDY)
            next(iter(stream))
            fleet.kill(next(site for site in reversed(job.plan.ring) if site != "a"))
            answer = stream.result()
            assert answer.timings["recoveries"] == 1
        print(ring, job.plan.ring, {key: answer.timings.get(key) for key in ("turns", "drafted", "accepted")})
        assert answer.token_ids == expected and answer.timings["accepted"] > TOKENS / 2
