"""Real peers 80 ms apart draft with a GGUF model's own head, whose weights only the first of them has."""

import pytest
from tokenizers import Tokenizer, models

from benchmarks.families.tiny_heads import PROMPT, write_safetensors_with_head, write_with_head
from tests.support.e2e.far_peers import GREEDY, SITES, far_fleet, served

TOKENS = 56


@pytest.mark.long
def test_a_pass_gives_several_tokens_by_default_and_after_the_last_site_is_lost(tmp_path):
    expected = write_with_head("qwen35", path := tmp_path / "model.gguf", TOKENS, vocab=8000, noise=0.17)
    with far_fleet() as (fleet, client):
        for draft in ("off", "auto"):
            job, why = served(client, path, draft=draft)
            answer = job.generate(PROMPT, max_tokens=TOKENS, **GREEDY)
            assert answer.token_ids == expected
            assert ("also runs the model's draft head" in why) == (draft == "auto")
            assert (
                answer.timings.get("accepted", 0) > TOKENS / 2 if draft == "auto" else answer.timings["turns"] == TOKENS
            )
            print(draft, {key: answer.timings.get(key) for key in ("turns", "drafted", "accepted", "total_s")})
            job.cancel()
        job, _ = served(client, path, stages=2, sites=["a", "b", "c"])
        stream = job.stream(PROMPT, max_tokens=TOKENS, **GREEDY)
        next(iter(stream))
        fleet.kill(next(site for site in reversed(job.plan.ring) if site != "a"))
        answer = stream.result()
        assert answer.token_ids == expected
        assert answer.timings["recoveries"] == 1 and answer.timings["accepted"] > TOKENS / 2


@pytest.mark.long
def test_pytorch_drafts_with_the_head_of_a_checkpoint(tmp_path):
    write_safetensors_with_head("deepseek_v3", tmp_path, noise=0.3)
    Tokenizer(models.WordLevel({f"t{each}": each for each in range(97)}, "t0")).save(str(tmp_path / "tokenizer.json"))
    with far_fleet(SITES[:2]) as (_, client):
        job, why = served(client, tmp_path, stages=2)
        assert "also runs the model's draft head" in why
        plain, drafted = (job.generate(PROMPT, max_tokens=32, **GREEDY, **more) for more in ({"draft": "off"}, {}))
        print({key: drafted.timings[key] for key in ("turns", "drafted", "accepted")})
        assert drafted.token_ids == plain.token_ids
        assert not plain.timings.get("drafted") and drafted.timings["accepted"] > 16
