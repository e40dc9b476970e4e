"""The wide-area benchmark's rate, from the arrivals of whole messages."""

import pytest

from benchmarks.transport.wide_ends import _rate


def test_messages_that_arrive_together_count_with_the_silence_before_them():
    arrived = [(second, 100) for second in range(5)] + [(9 + number * 1e-4, 100) for number in range(5)]
    assert _rate(arrived, last_s=4) == pytest.approx(100, rel=0.01)
