"""A job gets its prefiller by itself, loses nothing with it, and gives it up for other work."""

import pytest

from mesh.scenarios import build_scenario
from simulations.rehearsal.virtual import simulate
from simulations.rehearsal.words import serving

DOCUMENTS = {"requests": "4/min", "prompt_tokens": 6000, "answer_tokens": 100}
#: How much sooner a long prompt is to be computed.
GAIN = 1.7


def played(*faults, load=DOCUMENTS, duration="50 s", others=(), **constraints):
    sites = [{"name": "mac", "devices": ["M3 Ultra 256 GB"]}, {"name": "spark", "devices": ["DGX Spark"]}]
    links = [{"from": "mac", "to": "spark", "interconnect": "10 GbE"}]
    job = {"model": "llama-3.1-8b:Q8_0", "owner": "mac", "weights_at": ["mac", "spark"]}
    jobs = [job | {"name": "coder", "constraints": {"context": 16384, "draft": "off", **constraints}}, *others]
    document = {"sites": sites, "links": links, "jobs": jobs, "load": load | {"job": "coder"}, "faults": faults}
    seen = simulate(build_scenario({"duration": duration, **document}))
    assert not seen.violations and not any(request.error for request in seen.requests)
    return seen


def first_tokens_s(seen):
    return [request.tokens_s[0] - request.began_s for request in seen.requests if request.tokens_s]


@pytest.fixture(scope="module")
def alone_s():
    return first_tokens_s(played(duration="10 s", sites="mac"))[0]


def test_a_drill_shows_the_prefiller_and_its_prompts_take_the_predicted_time(alone_s):
    seen = played()
    plan = seen.jobs[-1].plan
    assert "prefiller spark/gpu0 (layers 0-" in serving(seen.jobs[-1])
    assert first_tokens_s(seen)[-1] == pytest.approx(plan.predicted.prefill_ms / 1e3, rel=0.2)
    assert first_tokens_s(seen)[-1] < alone_s / GAIN


def test_the_turns_of_a_conversation_find_their_prefix_at_the_prefiller():
    turns = {"turns": 3, "prompt_tokens": 6000, "turn_tokens": 3000, "answer_tokens": 100, "break": "3 s"}
    helped, alone = (played(load=turns, **asked) for asked in ({}, {"sites": "mac"}))
    assert not any(request.has_lost_prefix for request in helped.requests)
    assert first_tokens_s(helped)[2] < first_tokens_s(alone)[2] / GAIN


@pytest.mark.parametrize("action", ["kill", "freeze", "lose", "drain"])
def test_a_prefiller_that_fails_in_mid_prompt_costs_at_most_two_seconds_more_than_having_none(alone_s, action):
    began_s = played(duration="20 s").requests[1].began_s
    seen = played({action: "spark", "at": f"{began_s + 0.8} s"})
    assert first_tokens_s(seen)[1] < alone_s + 2
    assert {each.state for each in seen.jobs[1:]} <= {"ready"}
    assert seen.jobs[-1].plan.prefiller is None


def test_a_prefiller_comes_back_with_its_site(alone_s):
    seen = played({"kill": "spark", "at": "5 s", "for": "5 s"}, duration="80 s")
    assert first_tokens_s(seen)[-1] < alone_s / GAIN
