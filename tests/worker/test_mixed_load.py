"""A mixed load in virtual time: short and long requests, some cancelled, and room for a quarter of them."""

from __future__ import annotations

import itertools
import random
from functools import partial

import pytest

from tests.support.worker.far_ring import VOCAB, FarRing

CONTEXT, REQUESTS, ROUNDS = 4200, 3, 3
#: One request of 20 has a prompt of 4,000 tokens, and one of seven is cancelled.
COUNT, LONG, CANCELLED = 200, 20, 7
#: While a long prompt is computed, so many later requests may get their first token before it.
OVERTAKEN = 70


def says(tokens) -> int:
    return (31 * tokens[-1] + 7 * len(tokens)) % VOCAB


def answer(prompt, count) -> list[int]:
    tokens = list(prompt)
    for _ in range(count):
        tokens.append(says(tokens))
    return tokens[len(prompt) :]


def ask(far, name, prompt, count, at_s) -> None:
    far.later.append((at_s, lambda: far.start(name, prompt, count)))


def test_none_of_200_requests_is_lost_or_starves_and_nothing_of_them_stays():
    dice = random.Random(5)
    far = FarRing(right=None, row_s=0.0005, says=says, context=CONTEXT, requests=REQUESTS)
    kept = []
    for number in range(ROUNDS):
        began, asked = far.clock.now, {}
        for place in range(COUNT):
            name, length = f"{number}.{place}", 4000 if place % LONG == 3 else dice.randint(4, 60)
            asked[name] = [dice.randrange(VOCAB) for _ in range(length)], dice.randint(2, 30)
            ask(far, name, *asked[name], began + 0.02 * place)
        cancelled = list(asked)[::CANCELLED]
        far.later.extend((began + 5 + place, partial(far.stop, name)) for place, name in enumerate(cancelled))
        far.run()
        for name, (prompt, count) in asked.items():
            said = [token.token for token in far.tokens[name]]
            assert said == answer(prompt, len(said) if name in cancelled else count), name
        first_s = [far.times[name][0] for name in asked if far.times[name]]
        assert max(sum(later < mine for later in first_s[place:]) for place, mine in enumerate(first_s)) < OVERTAKEN
        kept.append(far.held)
        assert far.held <= CONTEXT * REQUESTS
        assert not far.scheduler._running and not far.scheduler._waiting and not far.sampler._generations
        assert set(far._held) == set(far.scheduler._cache.prefixes)
    assert kept[2] <= 1.1 * kept[1], "beginnings are kept while there is room, and no more"


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("one_way_s", [0.0005, 0.005, 0.04])
@pytest.mark.parametrize("row_s", [0.0005, 0.003])
def test_a_short_request_beside_a_long_prompt_waits_no_more_than_three_of_its_steps(one_way_s, row_s, shared):
    far = FarRing(right=None, one_way_s=one_way_s, row_s=row_s, says=says, context=CONTEXT, shared=shared)
    far.start("short", [5, 6, 7, 8], 150)
    far.later.append((1.5, lambda: far.start("long", [place % VOCAB for place in range(1500)], 2)))
    far.run()
    gaps = [b - a for a, b in itertools.pairwise(far.times["short"])]
    assert len(far.times["long"]) == 2 and far.times["long"][0] < far.times["short"][-1]
    assert max(gaps) <= 4 * gaps[5]


@pytest.mark.parametrize("one_way_s", [0.0005, 0.005, 0.04])
@pytest.mark.parametrize("after_s", [0.3, 0.5, 0.7])
def test_a_short_request_that_comes_after_a_long_prompt_waits_no_more_than_six_of_its_steps(one_way_s, after_s):
    far = FarRing(right=None, one_way_s=one_way_s, row_s=0.0005, says=says, context=CONTEXT)
    far.start("alone", [5, 6, 7, 8], 20)
    far.run()
    came_s = far.clock.now + after_s
    far.later.append((far.clock.now, lambda: far.start("long", [place % VOCAB for place in range(1500)], 2)))
    far.later.append((came_s, lambda: far.start("short", [9, 8, 7, 6], 20)))
    far.run()
    alone, short = far.times["alone"], far.times["short"]
    step_s = alone[6] - alone[5]
    assert short[0] < far.times["long"][0]
    assert short[0] - came_s <= alone[0] + 6 * step_s
    assert max(b - a for a, b in itertools.pairwise(short[2:])) <= 4 * step_s
