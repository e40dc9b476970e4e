"""Who is asked whether they live, and for how long an answer is waited for."""

import pytest

from mesh.daemon.owner.deployment.deadlines import (
    FIRST_LATE_S,
    MAX_LATE_S,
    MIN_LATE_S,
    READING_S,
    STEP_S,
    AnswerTimeout,
    TokenDeadline,
)


def ring(*gaps_s, predicted_s=0.05):
    """The deadline of a ring whose tokens came so far apart, and when the last of them came."""
    tokens, now = TokenDeadline(predicted_s), 0.0
    tokens.token(now)
    for gap_s in gaps_s:
        now += gap_s
        tokens.token(now)
    return tokens, now


def late_after(tokens, since, step_s=0.01):
    """How long after `since` somebody is asked."""
    waited_s = 0.0
    while not tokens.late(since + waited_s):
        waited_s += step_s
    return waited_s


@pytest.mark.parametrize(
    ("gaps_s", "least_s", "most_s"),
    [
        ([0.05] * 10, MIN_LATE_S, MIN_LATE_S + 0.02),  # a quiet ring: the floor against a busy machine
        ([0.4] * 10, 0.4, 0.5),  # a long ring: its own turns
        ([0.2, 0.6] * 10, 1.0, 1.5),  # a restless one gets more time
        ([3.0, 9.0] * 10, MAX_LATE_S, MAX_LATE_S + 0.02),
        ([], FIRST_LATE_S, FIRST_LATE_S + 0.02),
    ],
)
def test_a_token_is_late_by_what_turns_took_lately(gaps_s, least_s, most_s):
    assert least_s <= late_after(*ring(*gaps_s)) <= most_s


def test_before_the_first_turns_the_plans_prediction_counts():
    assert late_after(*ring(predicted_s=1.5)) == pytest.approx(3.05, abs=0.02)


def test_tokens_of_one_turn_do_not_make_turns_short():
    assert late_after(*ring(*([0.5, 0.0, 0.0, 0.001] * 8))) > 0.5


def test_a_slow_ring_is_asked_about_ever_more_rarely_until_it_gives_a_token():
    tokens, now = ring(*[0.05] * 10)
    first_s = late_after(tokens, now)
    assert late_after(tokens, now) == pytest.approx(2 * first_s, abs=0.03)
    assert late_after(tokens, now) == pytest.approx(4 * first_s, abs=0.03)
    tokens.token(now)
    assert late_after(tokens, now) == pytest.approx(first_s, abs=0.03)


def test_a_ring_without_requests_owes_nothing():
    tokens, now = ring(*[0.05] * 10)
    tokens.pause()
    assert not tokens.late(now + 1000)


def test_an_answer_may_take_its_time_and_what_we_were_held_up_ourselves_does_not_count():
    timeout, now = AnswerTimeout(1.0, 0.0), 0.0
    while not timeout.expired(now):
        now += STEP_S
    assert now == pytest.approx(1.0, abs=2 * STEP_S)

    timeout = AnswerTimeout(1.0, 0.0)
    assert not timeout.expired(0.9 * STEP_S)
    assert not timeout.expired(1000.0)  # suspended: what arrived meanwhile is not read yet
    now = 1000.0
    while not timeout.expired(now):
        now += STEP_S
    assert now - 1000.0 >= READING_S
