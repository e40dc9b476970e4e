"""The pauses, rates and percentiles of a drill, from requests whose times are given."""

import pytest

from simulations.rehearsal.figures import metrics
from simulations.rehearsal.observations import Observations, ObservedRequest
from simulations.rehearsal.quiet_time import quiet_period
from simulations.rehearsal.words import span
from topology import Snapshot
from topology.scenario import ScenarioLoad


def asked(began_s, *tokens_s, ended_s=0, error="", prompt_tokens=10, load=0):
    return ObservedRequest(
        "job", began_s, list(tokens_s), tokens_s[-1] if ended_s == 0 else ended_s, error, prompt_tokens, load=load
    )


def figures_of(*requests):
    return metrics(Snapshot((), ()), Observations(list(requests), ended_s=100))


@pytest.mark.parametrize(
    ("requests", "pause_s", "failed"),
    [
        pytest.param([asked(0, 1, 2, 9)], 7, 0, id="a gap in an answer"),
        pytest.param([asked(0, 1, 2), asked(50, 51, 52)], 1, 0, id="idle time is none"),
        pytest.param([asked(0, 1, 2), asked(10, 40, 41, prompt_tokens=9000)], 1, 0, id="a long prefill is none"),
        pytest.param([asked(0, 1, 2), asked(10, 40, 41)], 29, 0, id="a late first token"),
        pytest.param([asked(0, *range(1, 40)), asked(10, 40, 41)], 1, 0, id="a queue behind answers is none"),
        pytest.param([asked(0, *range(1, 40)), asked(10, 40, 41, load=1)], 29, 0, id="others' tokens hide no wait"),
        pytest.param([asked(0, 1, 2, ended_s=None)], 98, 1, id="an answer that never ends"),
        pytest.param([asked(0, 1), asked(10, ended_s=10, error="no"), asked(59, 60)], 50, 1, id="a refusal at once"),
    ],
)
def test_a_pause_is_the_wait_for_a_token_that_is_due(requests, pause_s, failed):
    figures = figures_of(*requests)
    assert (figures["longest_pause"], figures["failed_requests"]) == (pause_s, failed)


def test_percentiles_go_by_rank_and_the_rate_leaves_the_first_token_out():
    figures = figures_of(*(asked(0, wait_s, wait_s + 0.5) for wait_s in range(1, 21)))
    assert (figures["first_token_p50"], figures["first_token_p95"], figures["tokens_per_s"]) == (10, 19, 2)


def test_times_are_told_as_people_say_them():
    told = [span(seconds) for seconds in (0, 0.08, 4.24, 60, 480, 637, 7500)]
    assert told == ["0 s", "80 ms", "4.2 s", "60 s", "8 min", "10 min 37 s", "2 h 5 min"]


def test_a_request_that_stands_for_skipped_ones_counts_as_often():
    usual = asked(0, 1, 2)
    usual.count = 19
    assert figures_of(usual, asked(10, 60, 61))["first_token_p95"] == 1


@pytest.mark.parametrize(("growth_s", "error", "is_quiet"), [(0, "", True), (0.5, "", False), (0, "refused", False)])
def test_no_time_is_skipped_while_requests_queue_up_or_fail(growth_s, error, is_quiet):
    requests = [asked(30 * number, 30 * number + 1 + growth_s * number, error=error) for number in range(10)]
    period = quiet_period(requests, [ScenarioLoad("a", "job", 10, 1, requests_per_s=1 / 30)], since_s=0, now_s=300)
    assert period == ((60, requests[-2:]) if is_quiet else None)
