"""A user gets what the quota allows, and is told which quota, how much, and when to try again."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.daemon.jobs.quotas import Meter, check_jobs, check_memory
from mesh.daemon.jobs.rights import User
from mesh.errors import QuotaExceeded
from mesh.identity.users.quota import Quota

PER_MINUTE = 600
GIB = 1 << 30


def user(name="ada", **quota):
    return User(name, quota=Quota(**quota))


def test_jobs_and_memory_are_refused_beyond_the_quota_and_not_before():
    check_jobs(user(jobs=4), 3)
    check_jobs(user(), 1000)
    with pytest.raises(
        QuotaExceeded, match="ada has 4 of 4 jobs that the quota allows here: try again once one has ended"
    ):
        check_jobs(user(jobs=4), 4)
    check_memory(user(memory_bytes=32 * GIB), 16 * GIB, 16 * GIB)
    check_memory(user(), 1 << 50, 1 << 50)
    with pytest.raises(QuotaExceeded, match="17 GiB of memory; ada has jobs of 16 GiB here and a quota of 32 GiB: try"):
        check_memory(user(memory_bytes=32 * GIB), 16 * GIB, 17 * GIB)
    with pytest.raises(QuotaExceeded, match="ask for less context"):
        check_memory(user(memory_bytes=32 * GIB), 0, 33 * GIB)


def test_requests_at_once_are_counted_until_they_end_and_for_each_user():
    meter, ada = Meter(), user(requests=2)
    for _ in range(2):
        meter.begin(ada, 0.0)
    with pytest.raises(QuotaExceeded, match="ada has 2 of 2 requests at once"):
        meter.begin(ada, 0.0)
    meter.begin(user("bob", requests=2), 0.0)
    meter.end(ada, 1.0)
    meter.begin(ada, 1.0)


def test_tokens_come_back_with_time_and_a_refusal_says_when():
    meter, ada = Meter(), user(tokens_per_minute=PER_MINUTE)
    meter.begin(ada, 0.0)
    meter.spend(ada, 500, 0.0)
    with pytest.raises(QuotaExceeded, match=r"500 tokens of a quota of 600 a minute.*may take 300: try again in 20 s"):
        meter.spend(ada, 300, 0.0)
    meter.spend(ada, 300, 20.0)
    meter.spend(ada, -300, 20.0)  # it ended at once: what it did not need is given back
    meter.spend(ada, 300, 20.0)


def test_a_request_of_more_than_a_minutes_quota_waits_until_nothing_is_owed():
    meter, ada = Meter(), user(tokens_per_minute=PER_MINUTE)
    meter.spend(ada, 60, 0.0)
    with pytest.raises(QuotaExceeded, match="try again in 6 s"):
        meter.spend(ada, 1000, 0.0)
    meter.spend(ada, 1000, 6.0)
    with pytest.raises(QuotaExceeded, match="try again in 41 s"):
        meter.spend(ada, 10, 6.0)


def test_a_second_token_without_a_quota_neither_stops_nor_empties_the_bucket():
    meter, ada, free = Meter(), user(tokens_per_minute=PER_MINUTE), user()
    meter.spend(ada, PER_MINUTE, 0.0)
    for second in range(1, 31):
        meter.begin(free, second)
        meter.end(free, second)
    with pytest.raises(QuotaExceeded, match="has spent 300 tokens"):
        meter.spend(ada, PER_MINUTE, 30.0)
    meter.spend(ada, PER_MINUTE // 2, 30.0)


REQUESTS = st.lists(st.tuples(st.floats(0, 30), st.integers(1, 900), st.floats(0, 1)), max_size=60)


@given(REQUESTS)
def test_no_flood_gets_more_than_a_minutes_quota_at_once_and_the_quota_after_that(requests):
    meter, ada = Meter(), user(tokens_per_minute=PER_MINUTE)
    now, used, largest = 0.0, 0, 0
    for pause_s, tokens, share in requests:
        now += pause_s
        try:
            meter.spend(ada, tokens, now)
        except QuotaExceeded as error:
            # What it says is true: then the same request is taken, and not a second before.
            (wait_s,) = map(int, re.findall(r"again in (\d+) s", str(error)))
            if wait_s > 1:
                with pytest.raises(QuotaExceeded):
                    meter.spend(ada, tokens, now + wait_s - 1.01)
            now += wait_s + 1e-6
            meter.spend(ada, tokens, now)
        taken = int(tokens * share)
        meter.spend(ada, taken - tokens, now)
        used, largest = used + taken, max(largest, tokens)
        assert used <= PER_MINUTE + now * PER_MINUTE / 60 + max(largest - PER_MINUTE, 0) + 1e-3


@given(st.lists(st.sampled_from(["begin", "end"]), max_size=40), st.integers(1, 4))
def test_there_are_never_more_requests_at_once_than_the_quota(steps, most):
    meter, ada, live = Meter(), user(requests=most), 0
    for now, step in enumerate(steps):
        if step == "end" and live:
            meter.end(ada, now)
            live -= 1
        elif step == "begin":
            try:
                meter.begin(ada, now)
                live += 1
            except QuotaExceeded:
                assert live == most
        assert live <= most
    for _ in range(live):
        meter.end(ada, len(steps))
    assert not meter._uses  # nobody is remembered who has nothing under way and owes nothing


def test_tokens_that_are_used_already_are_counted_beyond_the_quota():
    meter, ada = Meter(), user(tokens_per_minute=PER_MINUTE)
    meter.spend(ada, PER_MINUTE, 0.0)
    meter.spend(ada, PER_MINUTE, 0.0, used=True)
    with pytest.raises(QuotaExceeded, match="has spent 1200 tokens"):
        meter.spend(ada, 1, 0.0)
