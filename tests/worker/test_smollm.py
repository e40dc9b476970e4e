"""The real small model, whole and cut: the greedy tokens of transformers' `generate` in float32, exactly.

The expected tokens lie in smollm2_greedy.json, and in smollm2_q4_1_greedy.json those of the GGUF file, whose weights
are rounded to four bits. `python tests/worker/test_smollm.py` makes both files again.
"""

import json

import pytest

from mesh.worker.backends.pytorch.stage import StageModel
from tests.support.worker.greedy_records import GGUF_GOLDEN, GOLDEN
from tests.support.worker.small_models import GGUF, REAL, Ring, head_shards, shards, step, whole_real

PROMPTS = (
    "Gravity is",
    "The capital of France is",
    "def fibonacci(n):",
    "Once upon a time, in a small village by the sea,",
    "Three things to know about tensor parallelism: first,",
    "<|im_start|>user\nName five kinds of bread.<|im_end|>\n<|im_start|>assistant\n",
)
pytestmark = pytest.mark.skipif(not REAL.is_dir(), reason="run scripts/fetch_small_model.py first")
if REAL.is_dir():
    older = "bfloat16" not in (REAL / "config.json").read_text()
    assert not older, f"{REAL} is of an older version: run scripts/fetch_small_model.py"


def _pipeline(*borders):
    edges = (0, *borders, 30)
    return [whole_real(stage=i, stages=len(edges) - 1, start=edges[i], end=edges[i + 1]) for i in range(len(edges) - 1)]


TWO = {"cuts": [0, 2, 3], "columns": [0, 1000, 1536], "vocabulary": [0, 30000, 49152]}
THREE = {"cuts": [0, 1, 2, 3], "columns": [0, 512, 1024, 1536], "vocabulary": [0, 16384, 32768, 49152]}
FOUR = {"columns": [0, 512, 900, 1200, 1536], "vocabulary": [0, 20000, 20000, 40000, 49152]}
MIXED = "tensor parallel 2+1, then one"
PLANS = {
    "one device": [[whole_real()]],
    "tensor parallel 2+1": [shards(whole_real(), **TWO)],
    "tensor parallel 1+1+1": [shards(whole_real(), **THREE)],
    "query heads 3+2+2+2": [head_shards(whole_real(), heads=[0, 3, 5, 7, 9], group=3, **FOUR)],
    "two stages": [[a] for a in _pipeline(13)],
    "three stages": [[a] for a in _pipeline(7, 22)],
    MIXED: [shards(_pipeline(18)[0], **TWO), [_pipeline(18)[1]]],
}


@pytest.fixture(scope="module")
def golden():
    return json.loads(GOLDEN.read_text())


@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.in_ci("query heads", "three stages")
def test_a_plan_gives_the_tokens_of_transformers(golden, plan):
    ring = Ring(PLANS[plan])
    assert ring.greedy(golden[3]["prompt"], 10) == golden[3]["tokens"][:10]


@pytest.mark.long
@pytest.mark.parametrize("plan", PLANS)
def test_a_plan_gives_the_tokens_of_transformers_at_length_in_one_batch(golden, plan):
    ring = Ring(PLANS[plan])
    found = ring.greedy_together([case["prompt"] for case in golden], 64)
    assert found == [case["tokens"] for case in golden]


@pytest.mark.long
def test_a_gguf_file_gives_the_tokens_of_transformers():
    stage = StageModel.load(whole_real(model=str(GGUF)))
    case = json.loads(GGUF_GOLDEN.read_text())[0]
    position, tokens = 0, case["prompt"]
    for expected in case["tokens"][:10]:
        logits = step(stage, position, tokens)
        position, tokens = position + len(tokens), [int(logits.argmax())]
        assert tokens == [expected]
    stage.close()


def _make() -> None:
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer
    from transformers.modeling_gguf_pytorch_utils import load_gguf_checkpoint

    tokenizer = AutoTokenizer.from_pretrained(REAL)
    model = AutoModelForCausalLM.from_pretrained(REAL, dtype=torch.float32)
    _write(GOLDEN, model, tokenizer)
    # Not from_pretrained(gguf_file=), which wants accelerate.
    weights = load_gguf_checkpoint(GGUF, return_tensors=True, model_to_load=model, torch_dtype=torch.float32)["tensors"]
    model.load_state_dict(weights, strict=False)
    _write(GGUF_GOLDEN, model, tokenizer)


def _write(path, model, tokenizer) -> None:
    import torch

    cases = []
    for prompt in PROMPTS:
        ids = tokenizer(prompt, return_tensors="pt").input_ids
        # Without the mask `generate` would take the turn ends in a chat, which are this model's padding, for padding.
        mask = torch.ones_like(ids)
        made = model.generate(ids, attention_mask=mask, max_new_tokens=64, do_sample=False, eos_token_id=None)
        cases.append({"prompt": ids[0].tolist(), "tokens": made[0, ids.shape[1] :].tolist()})
    path.write_text("[\n" + ",\n".join(json.dumps(case) for case in cases) + "\n]\n")


if __name__ == "__main__":
    _make()
