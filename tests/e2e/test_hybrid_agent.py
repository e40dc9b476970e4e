"""On real peers a hybrid model drafts, reuses a first turn and survives a kill, with the tokens of plain decoding."""

import random

import pytest

from benchmarks.families.tiny_gguf import write
from tests.support.e2e.fleets import converged, running, site
from tests.support.worker.gguf_files import with_words

PROMPT, TOKENS = random.Random(0).choices(range(3, 90), k=300), 120
#: Two tokens are left to choose from, so that n-gram drafts are often right, and sampling makes some wrong.
OPTIONS = {"max_tokens": TOKENS, "ignore_eos": True, "logit_bias": {5: 50.0, 6: 48.0}, "temperature": 1.0, "seed": 3}


@pytest.mark.long
def test_two_turns_and_a_kill(tmp_path):
    write("qwen35", tmp_path / "tiny.gguf", PROMPT[:5], 1, {"context_length": 1024})
    path = with_words(tmp_path / "model.gguf", tmp_path / "tiny.gguf")
    second = [*PROMPT[:-3], *range(10, 40)]
    rtts_ms = {frozenset(pair): 40.0 for pair in ("ab", "ac", "bc")}
    with (
        converged([site(name) for name in "abc"], rtts_ms=rtts_ms) as (fleet, client),
        running(client, path, {"stages": 2}) as job,
    ):
        plain = [job.generate(each, draft="off", user=str(len(each)), **OPTIONS) for each in (PROMPT, second)]
        first = job.generate(PROMPT, **OPTIONS)
        assert first.token_ids == plain[0].token_ids and len(set(first.token_ids)) == 2
        assert 0 < first.timings["accepted"] < first.timings["drafted"]
        lost, chunks = next(stage.rank0.site for stage in job.plan.stages if stage.rank0.site != "a"), []
        with job.stream(second, **OPTIONS) as stream:
            for chunk in stream:
                chunks.append(chunk)
                if len(chunks) == 5:
                    fleet.kill(lost)
        (recovery,) = job.refresh().recoveries
        timings = stream.generation.timings
        assert [token for chunk in chunks for token in chunk.token_ids] == plain[1].token_ids
        assert timings["cached"] == len(PROMPT) - 16
        assert timings["recoveries"] == 1 and recovery["cached"] >= len(second)
