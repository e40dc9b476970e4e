"""Prompts of any length for drills and benchmarks."""

from __future__ import annotations

import random
from typing import Final

#: The prompt for quantised weights, whose rounding after a recovery can decide between two tokens that are about as
#: likely. SmolLM2 continues it with one token a character, and has no such close call in the first 180.
COUNTING: Final = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12,"
#: The prompt for float32, whose rounding changes no token. Its answer depends on more of the text than counting does.
STORY: Final = (
    "A long road led from the harbour to the old town, past gardens and a mill. The elder of two travellers said:"
)
_TEXT: Final = "the mill by the old harbour stood still for many years while two travellers went along a wall to"
_WHO: Final = ("miller", "doctor", "sailor", "baker", "teacher", "farmer", "painter")
_DID: Final = ("walked to", "came from", "looked at", "waited near", "wrote about")
_WHERE: Final = ("harbour", "old town", "bridge", "market", "river", "church", "garden", "station")


def prompt_of(tokens: int) -> str:
    """A prompt of about `tokens` tokens: most tokenizers have one token for each of its words.

    The words repeat with a period of 19, and a model soon continues the pattern, so every draft token is accepted.
    """
    words = _TEXT.split()
    return " ".join(words[place * place % len(words)] for place in range(tokens))


def diary(days: int) -> str:
    """A prompt of similar but distinct lines, one for each day, so that only some draft tokens are accepted."""
    pick = random.Random(0).choice
    return "".join(f"Day {day}: the {pick(_WHO)} {pick(_DID)} the {pick(_WHERE)}.\n" for day in range(1, days + 1))
