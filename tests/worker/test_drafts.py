"""Drafts come where a text repeats itself or a model guesses it, never change it, and stop where they do not pay."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.protocol.sequences import common
from mesh.protocol.worker import WorkerRequest
from mesh.sampling import SamplingParams
from mesh.worker.speculative.drafter import MAX_DRAFTS, Drafter
from mesh.worker.speculative.model import DraftRequest
from tests.support.tiers import examples
from tests.support.worker.far_ring import CONTEXT, VOCAB, FarRing, novel
from topology.cost.drafts import DraftCosts, best_window

PROMPT = [5, 17, 3, 60, 2, 9, 4, 33]


def run(prompt: list[int], answer: list[int], row_s: float) -> tuple[int, int, int]:
    """Turns of a second that an answer takes, drafts tried, and drafts that were right."""
    tokens, done, turns, tried, right = list(prompt), 0, 0, 0, 0
    drafter = Drafter(tokens)
    while done < len(answer):
        count = drafter.window(len(answer) - done - 1, DraftCosts(1.0, 1.0, row_s))
        hits = common(drafter.draft_tokens[:count], answer[done:], count)
        verify = answer[done : done + hits + 1]
        tokens += verify
        drafter.verify(verify)
        done, turns, tried, right = done + hits + 1, turns + 1, tried + count, right + hits
    return turns, tried, right


def test_a_quotation_takes_a_turn_for_every_few_dozen_tokens():
    source = random.Random(1).choices(range(5000), k=400)
    turns, tried, right = run([*source, 1, 2, 3], source[10:310], 0.02)
    assert turns < 30 and right > 250 and tried < 1.2 * right


def test_novel_text_costs_no_rows():
    source = random.Random(1).choices(range(5000), k=400)
    assert run(source[:200], source[200:], 0.02) == (200, 0, 0)


def test_drafts_that_fail_stop_and_come_back_with_a_text_that_repeats():
    misleading = [token for word in range(100, 400, 5) for token in (1, 2, 3, *range(word, word + 1 + word % 3))]
    _, tried, right = run([1, 2, 3, 99], misleading, 0.1)
    assert tried - right < 20
    repeated = list(range(500, 560))
    again = run([1, 2, 3, 99], [*misleading, *repeated, *repeated], 0.1)
    assert again[2] - right > 40


def test_a_run_of_one_token_is_drafted_to_its_end():
    turns, _, _ = run([5, 5, 5, 5], [5] * 200, 0.02)
    assert turns < 15


@given(st.lists(st.integers(0, 3), max_size=60), st.floats(0.01, 1), st.integers(0, 60))
def test_no_more_is_drafted_than_there_is_room_for(tokens, row_s, most):
    drafter = Drafter(tokens)
    drafts = drafter.draft_tokens[: drafter.window(most, DraftCosts(1.0, 1.0, row_s))]
    assert len(drafts) <= min(most, MAX_DRAFTS) and set(drafts) <= set(tokens)


@given(st.floats(0, 1), st.integers(0, 60), st.floats(1e-4, 10), st.floats(0, 1), st.integers(0, 60), st.floats(0, 1))
def test_no_other_window_gives_more_tokens_a_second(chance, most, pass_s, row_s, ready, draft_s):
    def rate(drafts: int) -> float:
        seconds = pass_s + drafts * row_s + max(0, drafts - ready) * draft_s
        return sum(chance**place for place in range(drafts + 1)) / seconds

    best = best_window(chance, most, pass_s=pass_s, row_s=row_s, ready=ready, draft_s=draft_s)
    assert 0 <= best.drafts <= most
    assert best.tokens_per_s == pytest.approx(rate(best.drafts))
    assert best.tokens_per_s >= max(map(rate, range(most + 1))) * (1 - 1e-9)


# ------------------------------------------------------------------------------------- in a ring, in virtual time


def truth(prompt: list[int], count: int) -> list[int]:
    tokens = list(prompt)
    for _ in range(count):
        tokens.append(novel(tokens))
    return tokens[len(prompt) :]


def tokens_per_s(right: float | None, **ring) -> float:
    far = FarRing(right=right, **ring)
    far.start("r", PROMPT, 300)
    seconds = far.run()
    assert far.said("r") == truth(PROMPT, 300)
    return 300 / seconds


def test_a_draft_model_that_is_mostly_right_gives_three_times_the_tokens_and_a_bad_one_costs_nothing():
    plain = tokens_per_s(None)
    assert tokens_per_s(0.9) > 3 * plain
    assert tokens_per_s(0.0) > 0.97 * plain
    assert tokens_per_s(0.9, draft_s=0.3) > 0.92 * plain, "a model too slow to pay is tried once"


def test_a_text_from_a_template_is_drafted_across_the_words_that_change():
    """Records of forty tokens of which two change. A draft model looks through what was said before, and is no loss."""
    body = random.Random(3).choices(range(90), k=40)
    text = [token for record in range(12) for token in [*body[:3], record, *body[4:15], 7 * record, *body[16:]]]

    def rate(right: float | None) -> float:
        far = FarRing(right=right, says=lambda tokens: text[len(tokens)])
        far.start("r", text[:300], 150)
        took_s = far.run()
        assert far.said("r") == text[300:450]
        return 150 / took_s

    assert rate(None) > 3 * tokens_per_s(None)
    assert rate(0.97) > 0.9 * rate(None)


def test_windows_follow_each_other_where_the_ring_has_room_and_those_behind_a_wrong_draft_are_not_computed():
    far = FarRing(right=0.9, step_s=0.005, draft_s=0.002)
    far.start("r", PROMPT, 300)
    far.run()
    assert far.said("r") == truth(PROMPT, 300)
    assert far.spared > 50


def test_a_long_run_of_right_drafts_leaves_only_those_in_the_ring_uncertain():
    far = FarRing(right=1.0, step_s=0.005, draft_s=0.002)
    far.start("r", PROMPT, 500)
    far.run()
    assert 0 < far.uncertain < 100


@settings(max_examples=examples(in_ci=30, thorough=60), deadline=None)
@given(
    st.lists(
        st.tuples(st.integers(1, 90), st.integers(1, 60), st.sampled_from([None, 0.8]), st.booleans()),
        min_size=1,
        max_size=6,
    ),
    st.sampled_from([0.0, 0.6, 0.95, 1.0]),
    st.sampled_from([0.001, 0.03]),
)
def test_drafts_change_no_token_in_any_batch_with_any_options(requests, right, step_s):
    """Beginnings in common, stop tokens, penalties and seeds; and a request that goes on after a loss in mid-window."""
    said = []
    for drafts in (None, right):
        far = FarRing(right=drafts, step_s=step_s)
        for number, (length, count, temperature, stops) in enumerate(requests):
            options = {} if temperature is None else {"temperature": temperature, "seed": number, "logprobs": 2}
            far.start(f"r{number}", list(range(length)), count, stop=range(20) if stops else (), **options)
        far.run()
        said.append({name: [token._replace(timings={}) for token in tokens] for name, tokens in far.tokens.items()})
    assert said[0] == said[1]


def test_a_request_resumed_in_the_middle_of_a_window_goes_on_with_the_same_tokens():
    whole = truth(PROMPT, 60)
    for done in range(0, 60, 7):
        far = FarRing(right=0.9)
        far.start("r", PROMPT, 60, done=whole[:done])
        far.run()
        assert far.said("r") == whole[done:]


def test_drafts_end_where_the_context_does():
    far = FarRing(right=1.0)
    far.start("r", PROMPT, 5000)
    far.run()
    assert len(far.said("r")) == CONTEXT - len(PROMPT)
    assert far.tokens["r"][-1].finish_reason == "length"


def test_what_was_drafted_and_accepted_is_told():
    far = FarRing(right=0.9)
    far.start("r", PROMPT, 200)
    far.run()
    drafted = sum(token.timings.get("drafted", 0) for token in far.tokens["r"])
    accepted = sum(token.timings.get("accepted", 0) for token in far.tokens["r"])
    assert 100 < accepted < drafted < 400


def test_a_request_that_wants_no_drafts_gets_none():
    far = FarRing(right=1.0)
    far.start("drafted", PROMPT, 50)
    far.tokens["r"], far.times["r"] = [], []
    far.scheduler.enqueue(WorkerRequest("r", tuple(PROMPT), len(PROMPT), 50, undrafted=True))
    far.run()
    assert far.said("r") == far.said("drafted") == truth(PROMPT, 50)
    assert not any("drafted" in token.timings for token in far.tokens["r"])
    assert any("drafted" in token.timings for token in far.tokens["drafted"])


def test_a_draft_model_may_know_fewer_tokens():
    model = FarRing(right=1.0).scheduler._speculation._chains._model
    (drafted,) = model.draft([DraftRequest(1, [5, VOCAB + 3, 7], [], SamplingParams(), 3, 10)]).values()
    assert len(drafted.tokens) == 1 and model.healthy


def test_a_draft_model_that_fails_ends_and_the_text_goes_on(capsys):
    far = FarRing(right=1.0)
    far.start("r", PROMPT, 100)
    far.backend.held = None
    far.backend.drop_all = far.backend.drop = lambda *number: None
    far.run()
    assert far.said("r") == truth(PROMPT, 100)
    assert "speculative decoding is off" in capsys.readouterr().err


def rate_of_many(right: float | None, **ring) -> float:
    """Tokens a second of 32 streams together."""
    far = FarRing(right=right, requests=32, **ring)
    for number in range(32):
        far.start(f"r{number}", [number, *PROMPT], 60)
    return 32 * 60 / far.run()


def test_a_full_ring_turns_as_few_batches_as_keep_its_slowest_stage_busy():
    """Batches that wait for each other would make a turn longer, and so look as if more of them fitted."""
    far = FarRing(right=None, requests=32)
    for number in range(32):
        far.start(f"r{number}", [number, *PROMPT], 60)
    far.run()
    decoding = far.windows[len(far.windows) // 2 : -20]
    assert min(decoding) >= 6, "a turn takes as long as four or five steps"


def test_a_draft_model_does_not_hold_up_a_full_ring():
    assert rate_of_many(0.8, draft_s=0.013) > 0.9 * rate_of_many(None)
