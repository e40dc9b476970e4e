"""A real model of another family: Gemma 3 270M in four bits, with windows, norms of heads and 262,144 tokens."""

import numpy as np
import pytest

from mesh.devices.bare_library import BareModel
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.ggml.stage import GgmlStage
from tests.support.worker.small_models import REAL, whole

GEMMA = REAL.with_name("gemma-3-270m.Q4_K_M.gguf")
BORDERS = (0, 5, 12, 18)
#: "The capital of France is", by its own tokenizer.
PROMPT = [2, 818, 5279, 529, 7001, 563]


@pytest.mark.long
@pytest.mark.skipif(not GEMMA.is_file(), reason="run scripts/fetch_small_model.py --gemma first")
def test_three_stages_give_the_tokens_of_llama_cpp():
    bare = BareModel(GEMMA, threads=1, batch=1)
    expected = _greedy(lambda position, tokens: int(bare.step(position, np.array([tokens]))[0]))
    bare.close()
    stages = [
        GgmlStage.load(whole(GEMMA, stage=stage, stages=3, start=BORDERS[stage], end=BORDERS[stage + 1]))
        for stage in range(3)
    ]

    def step(position, tokens):
        states = None
        for stage in stages:
            output = stage.forward([BatchSlice(1, position, len(tokens), 1)], tokens=tokens, states=states)
            states = output.states
        return int(output.logits[0].argmax())

    assert _greedy(step) == expected
    for stage in stages:
        stage.close()


def _greedy(step) -> list[int]:
    """24 tokens; `step(position, tokens)` gives the likeliest next."""
    tokens = [step(0, PROMPT)]
    while len(tokens) < 24:
        tokens.append(step(len(PROMPT) + len(tokens) - 1, tokens[-1:]))
    return tokens
