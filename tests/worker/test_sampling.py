"""Sampling: a pure function of logits, options, seed and index, with the distribution that was asked for."""

import itertools
import math

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from mesh.errors import RequestError
from mesh.sampling import SamplingParams
from mesh.worker.ring.sampling import TokenHistory, logprobs, uniform
from mesh.worker.ring.sampling import sample as sampled
from tests.support.fuzzing import nearly


def softmax(logits):
    weights = np.exp(logits.astype(np.float64) - logits.max())
    return weights / weights.sum()


LOGITS = np.array([1.0, 3.0, 2.0, 3.0, -5.0])


def sample(logits, *, index=0, history=None, **options):
    return sampled(logits, SamplingParams(**options), index, history)


def over_the_whole_vocabulary(logits, params, index):
    """Draw a token in the plain way, which the sampler must agree with."""
    scaled = logits.astype(np.float64)
    with np.errstate(over="ignore"):
        weights = np.exp((scaled - scaled.max()) / params.temperature)
    if 0 < params.top_k < weights.size:
        weights[weights < np.partition(weights, -params.top_k)[-params.top_k]] = 0.0
    if params.top_p < 1:
        ordered = np.sort(weights)[::-1]
        last = min(np.searchsorted(np.cumsum(ordered), params.top_p * weights.sum()), ordered.size - 1)
        weights[weights < ordered[last]] = 0.0
    weights[weights < params.min_p] = 0.0
    walk = np.cumsum(weights)
    token = int(np.searchsorted(walk, uniform(params.seed, index) * walk[-1], side="right"))
    return min(token, int(np.flatnonzero(weights)[-1]))


#: How logits may look: as a model's, rounded so that many tie, masked by a grammar, and too large for the margin.
SHAPES = {
    "plain": lambda logits: logits,
    "ties": np.round,
    "masked": lambda logits: np.where(np.arange(logits.size) % 1999 == 7, logits, -np.inf).astype(np.float32),
    "huge": lambda logits: logits + np.float32(1e7),
    "widened": lambda logits: logits.astype(np.float64),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_seed_draws_what_it_draws_over_the_whole_vocabulary(shape):
    generator = np.random.default_rng(0)
    cases = itertools.product((5e-324, 0.7, 3.0, 1e308), (0, 2, 20, 500, 10**6), (1.0, 0.95, 0.3), (0.0, 0.05, 1.0))
    for index, (temperature, top_k, top_p, min_p) in enumerate(cases):
        logits = SHAPES[shape](3 * generator.standard_normal(152_003 if index % 19 == 0 else 9001, np.float32))
        params = SamplingParams(temperature=temperature, top_k=top_k, top_p=top_p, min_p=min_p, seed=5)
        assert sampled(logits, params, index) == over_the_whole_vocabulary(logits, params, index), params


@pytest.mark.parametrize("top_p", [1.0, 0.9])
@pytest.mark.parametrize(("spread", "temperature"), [(1, 1.0), (3, 0.7), (3, 0.1), (6, 1.0)])
def test_a_draw_from_all_tokens_is_the_exact_one_but_for_rounding(spread, temperature, top_p):
    logits = 20 + spread * np.random.default_rng(1).standard_normal(128_259, np.float32)
    exact = softmax(logits.astype(np.float64) / temperature)
    ordered = np.sort(exact)[::-1]
    exact[exact < ordered[np.searchsorted(ordered.cumsum()[:-1], top_p)]] = 0
    walk = np.concatenate(([0], exact.cumsum() / exact.sum()))
    for index in range(40):
        token = sample(logits, temperature=temperature, top_p=top_p, index=index)
        assert exact[token] and walk[token] - 1e-7 < uniform(0, index) < walk[token + 1] + 1e-7


@pytest.mark.parametrize(("draw", "token"), [(0.0, 700), (math.nextafter(1, 0), 4999)])
def test_the_extreme_draws_take_no_masked_token(monkeypatch, draw, token):
    monkeypatch.setattr("mesh.worker.ring.sampling.uniform", lambda seed, index: draw)
    logits = np.full(9001, -np.inf, np.float32)
    logits[700:5000] = np.random.default_rng(0).standard_normal(4300)
    assert sample(logits, temperature=0.9) == token


def test_temperature_zero_takes_the_first_of_the_highest():
    assert sample(LOGITS) == 1


def test_the_numbers_are_fixed_for_ever():
    assert [round(uniform(7, index), 6) for index in range(3)] == [0.728348, 0.803338, 0.244195]


def test_the_same_seed_and_index_draw_the_same_token():
    options = {"temperature": 1.0, "seed": 3}
    first = [sample(LOGITS, index=index, **options) for index in range(50)]
    assert first == [sample(LOGITS, index=index, **options) for index in range(50)]
    assert first != [sample(LOGITS, index=index, temperature=1.0, seed=4) for index in range(50)]


def test_draws_follow_the_softmax():
    drawn = np.bincount([sample(LOGITS, temperature=0.7, index=i) for i in range(8000)], minlength=5) / 8000
    wanted = softmax(LOGITS / 0.7)
    assert np.abs(drawn - wanted).max() < 0.02


def test_top_k_and_top_p_leave_the_rest_out():
    assert {sample(LOGITS, temperature=5.0, top_k=2, index=i) for i in range(300)} == {1, 3}
    assert {sample(LOGITS, temperature=1.0, top_p=0.5, index=i) for i in range(300)} == {1, 3}
    assert {sample(LOGITS, temperature=1.0, top_k=1, index=i) for i in range(20)} == {1}


@given(
    st.lists(st.floats(-50, 50), min_size=1, max_size=3000),
    st.floats(0, 4),
    st.floats(0.01, 1),
    st.integers(0, 50),
    st.integers(-(2**63), 2**63),
)
def test_every_draw_is_a_token_that_the_options_leave_in(values, temperature, top_p, top_k, seed):
    token = sample(np.array(values), temperature=temperature, top_p=top_p, top_k=top_k, seed=seed)
    assert 0 <= token < len(values)
    if top_k > 0:
        ranked = sorted(np.float32(values), reverse=True)
        assert np.float32(values[token]) >= ranked[min(top_k, len(ranked)) - 1]


@given(st.integers(0, 2**64), st.integers(0, 2**32))
def test_logits_that_differ_in_the_last_bits_draw_the_same_token(seed, index):
    generator = np.random.default_rng(seed % 1000)
    logits = generator.standard_normal(200, np.float32)
    noisy = logits + generator.standard_normal(200, np.float32) * np.float32(1e-7)
    options = {"temperature": 1.0, "seed": seed, "index": index}
    draw, walk = uniform(seed, index), softmax(logits).cumsum()
    if np.abs(walk - draw).min() > 1e-6:  # not on a boundary, where a difference is unavoidable
        assert sample(logits, **options) == sample(noisy, **options)


@pytest.mark.parametrize(
    "options",
    [
        {"temperature": -1},
        {"temperature": math.inf},
        {"temperature": math.nan},
        {"top_p": 0},
        {"top_p": 1.1},
        {"top_k": -1},
    ],
)
def test_options_out_of_bounds_are_refused(options):
    with pytest.raises(RequestError, match=rf"^{next(iter(options))} must"):
        SamplingParams.parse(options)


@pytest.mark.parametrize("temperature", [0.0, 1.0])
def test_logits_without_a_number_are_an_error(temperature):
    with pytest.raises(RequestError, match="no finite logits"):
        sample(np.array([float("nan"), 1.0]), temperature=temperature)


@pytest.mark.parametrize("temperature", [5e-324, 1e-300, 100.0, 1e308])
@pytest.mark.parametrize("top_k", [0, 5, 10**9])
@pytest.mark.parametrize("top_p", [1.0, 1e-300, 0.999999])
def test_options_at_their_bounds_draw_a_token_that_is_possible(temperature, top_k, top_p):
    logits = np.array([-float("inf"), *np.linspace(-40, 40, 99)])
    assert 1 <= sample(logits, temperature=temperature, top_k=top_k, top_p=top_p, seed=3, index=1) <= 99


def test_min_p_leaves_out_what_is_much_less_probable_than_the_best():
    drawn = {sample(LOGITS, temperature=1.0, min_p=0.2, index=i) for i in range(300)}
    assert drawn == {1, 2, 3}  # token 2 has exp(-1) of the best probability, token 0 exp(-2)


def test_penalties_count_what_was_generated_and_repetition_the_prompt_too():
    history = TokenHistory(prompt=[1], generated=[3])
    assert sample(LOGITS, presence_penalty=0.5, history=history) == 1
    assert sample(LOGITS, repetition_penalty=2.0, history=history) == 2
    history.add(1)
    assert sample(LOGITS, frequency_penalty=0.6, history=history) == 1
    history.add(1)
    assert sample(LOGITS, frequency_penalty=0.6, history=history) == 3
    assert LOGITS.tolist() == [1.0, 3.0, 2.0, 3.0, -5.0]


def test_a_bias_moves_a_token():
    assert sample(LOGITS, logit_bias={4: 100, 99: 100}) == 4
    assert {sample(LOGITS, temperature=1.0, logit_bias={1: -100, 3: -100}, index=i) for i in range(99)} == {0, 2}


def test_log_probabilities_are_those_of_the_model():
    wanted = LOGITS - np.log(np.exp(LOGITS).sum())
    own, *top = logprobs(LOGITS, 0, 3)
    assert [own[0], *(token for token, _ in top)] == [0, 1, 3, 2]
    assert np.allclose([value for _, value in (own, *top)], wanted[[0, 1, 3, 2]])
    assert logprobs(LOGITS, 4, 0) == [[4, pytest.approx(wanted[4])]]


@given(
    st.builds(
        SamplingParams,
        temperature=st.floats(0, 100),
        top_k=st.integers(0, 2**32 - 1),
        seed=st.integers(0, 2**64 - 1),
        logit_bias=st.dictionaries(st.integers(0, 2**32 - 1), st.floats(-100, 100), max_size=5),
    )
)
def test_options_travel_as_bytes(params):
    assert SamplingParams.unpack(params.pack()) == params


@given(st.binary(max_size=99) | nearly(SamplingParams.parse({"temperature": 0.7, "top_p": 0.9, "seed": 2**40}).pack()))
@example(b"\x81\x90\x01")  # an array as a key
def test_any_bytes_are_options_or_refused(data):
    try:
        SamplingParams.unpack(data)
    except RequestError as error:
        assert "\n" not in str(error)


def test_a_window_holds_the_last_tokens_of_prompt_and_answer_for_every_penalty():
    for penalty in ({"repetition_penalty": 2.0}, {"presence_penalty": 2.0}, {"frequency_penalty": 2.0}):
        history, drawn = TokenHistory(prompt=[1, 3], generated=[1], window=2), []
        for token in (0, 0, 1):
            drawn.append(sample(LOGITS, history=history, **penalty))
            history.add(token)
        assert drawn == [2, 3, 1]
        (none := TokenHistory([1], [], window=0)).add(1)
        assert sample(LOGITS, history=none, **penalty) == 1
