"""A draft model learns from recent answers, and is measured on others."""

import json
import random
import sys

import msgpack
import pytest
import torch

from mesh.training import distil

WORDS = 50


def answers(count, seed=0):
    """Prompts of random words, and answers that count up from the last one."""
    drawn = random.Random(seed)
    found = []
    for _ in range(count):
        prompt = [drawn.randrange(WORDS) for _ in range(drawn.randint(1, 6))]
        said = [(prompt[-1] + place) % WORDS for place in range(1, drawn.randint(10, 20))]
        found.append(([*prompt, *said], len(prompt)))
    return found


@pytest.fixture(autouse=True)
def one_thread():
    """More of them wait for each other while other tests run."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture
def draft(tmp_path):
    """The folder of a small random model."""
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=WORDS, hidden_size=32, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2
    )
    LlamaForCausalLM(config).bfloat16().save_pretrained(tmp_path / "draft")
    (tmp_path / "draft" / "tokenizer.json").write_text("{}")
    return tmp_path / "draft"


def test_more_of_its_guesses_are_right_on_traffic_with_a_pattern(draft, tmp_path):
    from transformers import AutoModelForCausalLM

    found = distil.distil(draft, answers(400), tmp_path / "model", rate=0.01)
    assert found.before < 0.1 and found.after > 0.9
    learnt = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    assert learnt.dtype == torch.bfloat16
    assert distil.acceptance(learnt, [distil._row(*each) for each in answers(20, seed=1)]) > 0.85
    assert (tmp_path / "model" / "tokenizer.json").read_text() == "{}"


def test_the_process_leaves_no_answers_behind_and_tells_errors_in_one_line(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(distil.os, "nice", lambda more: None)
    monkeypatch.setattr(distil, "end_with_parent", lambda: None)
    (tmp_path / "lesson").write_bytes(msgpack.packb({"draft": str(tmp_path / "none"), "answers": answers(1)}))
    out = sys.stdout
    distil.main(tmp_path)
    assert sys.stdout is out and not (tmp_path / "lesson").exists()
    assert "\n" not in json.loads(capsys.readouterr().out)["message"]
