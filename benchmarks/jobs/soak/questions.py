"""The prompts of a soak, whose greedy answers no rounding can change.

With quantised weights, logits depend a little on the split, the batch and the prefix cache. So a prompt repeats a list
of random words, and the model recites it once more: it is sure of each token, but only if its KV cache has the list.
Each prompt has another list, so a token from another request is wrong too.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

import mesh
from simulations.processes import DrillError

QUESTIONS: Final = 8
TOKENS: Final = 16
#: The least lead of each token of a reference over the next likeliest, in logits. With SmolLM2-135M in Q4_1,
#: other chunks of the prefill change a lead by up to 0.7, in prompts of 90 tokens.
MARGIN: Final = 2.0
_CANDIDATES: Final = 8 * QUESTIONS
_WORDS: Final = (
    "apple river stone cloud horse table green window music garden silver winter paper doctor island candle bridge "
    "forest market yellow engine letter castle summer"
)


class Question(NamedTuple):
    """A prompt, and the text of the `TOKENS` tokens that must follow it."""

    prompt: str
    answer: str


def prompt_of(number: int) -> str:
    """The prompt with this number: four lines with the same 4 to 13 words, and the beginning of a fifth."""
    words = random.Random(number).sample(_WORDS.split(), 4 + 3 * (number % 4))
    return "\n".join([*[" ".join(words)] * 4, words[0]])


def is_steady(logprobs: Sequence[Sequence[tuple[str, float]]]) -> bool:
    """Whether the likeliest token leads by `MARGIN` at each place. A place lists the chosen token, then the top two."""
    return all(first - second >= MARGIN for *_, (_, first), (_, second) in logprobs)


def references(job: mesh.Job) -> list[Question]:
    """Ask the undisturbed job, and keep the first prompts whose answers are steady. Raises DrillError."""
    asked = (
        (prompt, job.generate(prompt, max_tokens=TOKENS, temperature=0, ignore_eos=True, logprobs=2))
        for prompt in map(prompt_of, range(_CANDIDATES))
    )
    steady = (Question(prompt, answer.text) for prompt, answer in asked if is_steady(answer.logprobs))
    if len(questions := list(islice(steady, QUESTIONS))) < QUESTIONS:
        raise DrillError(f"the model is sure of only {len(questions)} of {_CANDIDATES} answers: use another model")
    return questions
