"""Two real peers split a GGUF file of a hybrid architecture, and answer with llama.cpp's own tokens."""

import pytest

from benchmarks.families.tiny_gguf import write
from tests.support.e2e.fleets import READY_TIMEOUT_S, converged, site
from tests.support.worker.gguf_files import with_words

PROMPT, TOKENS = list(range(29, 41)), 24


@pytest.mark.long
def test_qwen35moe_runs_over_two_peers(tmp_path):
    expected, _ = write("qwen35moe", tmp_path / "tiny.gguf", PROMPT, TOKENS)
    path = with_words(tmp_path / "model.gguf", tmp_path / "tiny.gguf")
    with converged([site("a"), site("b")]) as (_, client):
        job = client.submit(path, "auto", {"stages": 2, "context": 128})
        job.wait(READY_TIMEOUT_S)
        assert {shard.site for shard in job.refresh().plan.shards} == {"a", "b"}
        for _ in range(2):
            assert job.generate(PROMPT, max_tokens=TOKENS, ignore_eos=True).token_ids == expected
