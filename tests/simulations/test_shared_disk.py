"""Simulated workers share their site's disk equally."""

import pytest

from simulations.peers.workers.disk import durations_s, joined, work_left_s

WORK_S = {"small": 5.0, "large": 70.0, "twin": 70.0}


def test_a_small_read_does_not_wait_for_large_ones_and_the_disk_is_no_faster():
    assert durations_s(WORK_S) == {"small": 15.0, "large": 145.0, "twin": 145.0}


def test_the_work_that_is_left_follows_from_the_ends_of_the_reads():
    assert work_left_s(durations_s(WORK_S)) == pytest.approx(WORK_S)
    assert work_left_s({"small": 12.0, "large": 142.0, "twin": 142.0}) == {"small": 4.0, "large": 69.0, "twin": 69.0}


@pytest.mark.parametrize(("left_s", "second_s"), [(60.0, 60.0), (30.0, 38.0)])
def test_a_second_reader_of_the_same_bytes_does_not_slow_the_first_and_copies_what_it_has_missed(left_s, second_s):
    work_s = joined({"first": left_s}, "second", whole_s=60.0, cached_s=16.0)
    assert durations_s(work_s) == {"first": left_s, "second": second_s}
