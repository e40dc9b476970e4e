"""The race against llama.cpp's RPC: which prompts it takes, and how it counts."""

import json

import pytest

from benchmarks.jobs import gpu_pace
from benchmarks.jobs.chats import TimedAnswer, read_prompts
from benchmarks.jobs.wan import ONE_DEVICE, PEER, figures


def test_prompts_take_turns_by_category_and_documents_are_left_out(tmp_path):
    rows = [("writing", "a"), ("writing", "b"), ("summary", "long " * 200), ("math", "c")]
    lines = [json.dumps({"category": category, "turns": [prompt, "again"]}) for category, prompt in rows]
    (tmp_path / "prompts").write_text("\r\n".join([*lines, "", '{"prompt": "d"}', "e"]), "utf-8-sig")
    assert read_prompts(tmp_path / "prompts") == ["a", "c", "d", "b", "e"]


@pytest.mark.parametrize(("text", "why"), [('a\n{"text": "b"}', "line 2"), ("{", "line 1"), ("", "has no prompt")])
def test_a_file_without_prompts_is_refused_with_the_place(tmp_path, text, why):
    (tmp_path / "prompts").write_text(text)
    with pytest.raises(ValueError, match=why):
        read_prompts(tmp_path / "prompts")


def test_the_ratio_is_to_the_peers_best_setting_and_the_floor_adds_the_links():
    seconds = {"Isthmus": 1.0, PEER: 5.0, f"{PEER}, 3 drafts": 2.5, ONE_DEVICE: 0.8}
    answers = {name: [TimedAnswer("", 11, 0, 0.0, 2.0, 2.0 + each)] for name, each in seconds.items()}
    rows = {row["server"]: row for row in figures(answers, 1, 0.12)}
    assert (rows["Isthmus"]["tokens_per_s"], rows["Isthmus"]["ratio"]) == (10, 2.5)
    assert rows["floor"]["tokens_per_s"] == pytest.approx(5)


def test_the_ratio_at_a_gpu_s_pace_is_the_median_of_the_pairs():
    pairs = [
        (gpu_pace.TokenCost(ours, 3, 2), gpu_pace.TokenCost(theirs, 1)) for ours, theirs in ((2, 1), (8, 4), (3, 3))
    ]
    assert gpu_pace.figures(pairs) == {
        "ms": 3,
        "llama_ms": 3,
        "ratio": 2,
        "cpu_ms": 3,
        "daemon_ms": 2,
        "llama_cpu_ms": 1,
    }
