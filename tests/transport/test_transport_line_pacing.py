"""Senders on a slow line with an endless queue use the line and keep its queue short."""

from collections import deque
from types import SimpleNamespace

import pytest

from transport.channels.pump import pumping
from transport.tcp.line_pacing import LinePacer, cautious

STEP_S, RATE = 0.01, 2.5e6


def run(pacers, rtt_s, rate=RATE, foreign_s=0.0):
    """Send for 30 s through a fluid queue. Returns the line's use in the last 10 s, and the queue at each step."""
    queued, acked, queues_s, used = [0.0] * len(pacers), [0.0] * len(pacers), [], []
    returning = deque([(0.0, acked)] * round(rtt_s / STEP_S))
    for step in range(3000):
        queued = [held + STEP_S * (each.rate or 2 * rate) for held, each in zip(queued, pacers, strict=True)]
        share = min(1.0, rate * STEP_S / sum(queued))
        used.append(share * sum(queued) / (rate * STEP_S))
        acked = [before + share * held for before, held in zip(acked, queued, strict=True)]
        queued = [held * (1 - share) for held in queued]
        queues_s.append(sum(queued) / rate)
        returning.append((queues_s[-1] + foreign_s * (step > 200), acked))
        seen_s, counts = returning.popleft()
        for each, count in zip(pacers, counts, strict=True):
            each.sample(step * STEP_S, rtt_s=rtt_s + seen_s, min_rtt_s=rtt_s, acked_bytes=round(count))
    return sum(used[-1000:]) / 1000, queues_s


@pytest.mark.parametrize("rtt_s", [0.01, 0.03, 0.08, 0.15])
@pytest.mark.parametrize("known", [[RATE], [0.0], [cautious(RATE)] * 3])
def test_others_wait_under_50_ms_and_the_line_is_used(rtt_s, known):
    used, queues_s = run(list(map(LinePacer, known)), rtt_s)
    assert used > 0.95 and max(queues_s) < 0.05


@pytest.mark.parametrize("known", [4 * RATE, 125e6])
def test_a_line_that_was_taken_for_faster_is_drained(known):
    used, queues_s = run([LinePacer(known)], 0.03)
    assert used > 0.95 and max(queues_s[300:]) < 0.05


def test_a_queue_of_others_starves_nobody():
    assert run([LinePacer(RATE)], 0.03, foreign_s=0.1)[0] > 0.9


def test_a_fast_line_loses_its_limit():
    run([pacer := LinePacer(0.0)], 0.03, rate=125e6)
    assert pacer.rate is None


def test_losses_without_a_queue_call_for_more_streams():
    pacer = LinePacer(RATE)
    for step in range(200):
        pacer.sample(step * STEP_S, rtt_s=0.03, min_rtt_s=0.03, acked_bytes=step * 1000)
    assert pacer.streams >= 8 and pacer.rate == RATE


def test_the_limit_stays_near_a_rate_at_which_tcp_itself_holds_back():
    pacer = LinePacer(RATE)
    for step in range(200):
        pacer.sample(step * STEP_S, rtt_s=0.034, min_rtt_s=0.03, acked_bytes=round(step * STEP_S * RATE))
    assert pacer.streams == 1 and pacer.rate < 1.16 * RATE


def test_a_pump_ends_with_a_block_that_fails():
    with pytest.raises(KeyError), pumping(SimpleNamespace(progress=lambda: True)):
        raise KeyError


def test_a_pause_of_the_connection_costs_no_rate():
    pacer = LinePacer(RATE)
    for step in range(25):
        pacer.sample(step * STEP_S, rtt_s=0.046, min_rtt_s=0.03, acked_bytes=step * 1000)
    assert pacer.rate == RATE
