"""The rate of a link is read off a burst's arrivals, whatever the round trip, and no more is sent than that takes."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from transport.links.dispersion import Dispersion, sustained

PACKET = 1448
FIRST_WINDOW = 10 * PACKET


def burst(rate, rtt_s, *, spread=False, held_up=None, window_most=1 << 40):
    """Arrivals of a TCP that doubles its window each round trip: times and totals, a packet each, without end.

    spread: packets are paced over half a round trip. held_up: (from, to), in which nothing arrives, and at whose end
    all that would have is there.
    """
    total, window, begins, free = 0, FIRST_WINDOW, 0.0, 0.0
    while True:
        sent = 0
        while sent < window:
            leaves = begins + (sent / window * rtt_s / 2 if spread else 0.0)
            free = max(free, leaves) + PACKET / rate
            sent += PACKET
            total += PACKET
            at = held_up[1] if held_up and held_up[0] <= free < held_up[1] else free
            yield at + rtt_s / 2, total
        begins = max(begins + rtt_s, free)
        window = min(2 * window, window_most)


def measured(arrivals, rtt_s, most_bytes=32 << 20, most_s=2.0):
    """The rate, and the bytes that it took."""
    found, total = Dispersion(rtt_s), 0
    for now, total in arrivals:
        found.add(now, total)
        if found.enough or total >= most_bytes or now >= most_s:
            break
    size, seconds = found.rate()
    return size / seconds, total


LINKS = [(1.25e6, 0.2), (12.5e6, 0.01), (25e6, 0.08), (125e6, 0.01), (125e6, 0.1), (12.5e6, 0.0005), (125e3, 0.05)]


@pytest.mark.parametrize("spread", [False, True])
@pytest.mark.parametrize(("rate", "rtt_s"), LINKS)
def test_the_first_burst_tells_the_rate(rate, rtt_s, spread):
    found, sent = measured(burst(rate, rtt_s, spread=spread), rtt_s)
    assert found == pytest.approx(rate, rel=0.1)
    assert sent <= 5 * max(rtt_s, 0.04) * rate + 10 * FIRST_WINDOW


def test_a_window_that_the_kernel_keeps_small_tells_the_rate_all_the_same():
    found, sent = measured(burst(125e6, 0.1, window_most=2 << 20), 0.1)
    assert found == pytest.approx(125e6, rel=0.1)
    assert sent <= 12 << 20


def test_paced_streams_tell_the_rate_that_they_have_reached():
    ramp = [(tick / 100, int(12.5e6 * max(tick / 1000, tick / 100 - 1))) for tick in range(200)]
    size, seconds = sustained(ramp, 0.1)
    assert size / seconds == pytest.approx(12.5e6, rel=0.01)
    assert sustained(ramp[:2], 0.1) == (12500, 0.01)
    assert sustained([], 0.1) == (0, 0.0)


@given(rate=st.floats(1e6, 1.25e8), rtt_s=st.floats(0.001, 0.15), at=st.floats(0.1, 0.9), pause_s=st.floats(0.0, 0.03))
@settings(max_examples=30, deadline=None)
def test_a_pause_on_the_way_changes_little(rate, rtt_s, at, pause_s):
    found, _ = measured(burst(rate, rtt_s, held_up=(at * 3 * rtt_s, at * 3 * rtt_s + pause_s)), rtt_s)
    assert found == pytest.approx(rate, rel=0.25)


@given(st.lists(st.tuples(st.floats(0, 10), st.integers(0, 1 << 20)), max_size=60), st.floats(0, 10))
@settings(max_examples=50)
def test_any_arrivals_give_a_rate_or_nothing(steps, rtt_s):
    found, now, total = Dispersion(rtt_s), 0.0, 0
    for gap_s, size in steps:
        now, total = now + gap_s, total + size
        found.add(now, total)
    size, seconds = found.rate()
    assert 0 <= size <= total * 3 and 0 <= seconds <= now * 3
    assert bool(size) <= bool(seconds)


def test_one_late_count_on_a_slow_line_is_no_train():
    burst = Dispersion(0.03)
    for packet in range(1, 100):
        burst.add(packet * 0.024 + (0.017 if packet == 50 else 0), packet * 1448)
    size, seconds = burst.rate()
    assert size / seconds == pytest.approx(1448 / 0.024)


@pytest.mark.parametrize("pause_s", [0.03, 0.2, 0.22, 1.0])
def test_a_pause_does_not_count_on_a_link_that_carries_the_whole_burst_within_a_round(pause_s):
    def arrivals():
        for chunk in range(1, 1025):
            total = chunk << 15
            yield total / 1.6e9 + (pause_s if chunk > 32 else 0.0), total

    assert measured(arrivals(), 30e-6)[0] == pytest.approx(1.6e9, rel=0.05)
