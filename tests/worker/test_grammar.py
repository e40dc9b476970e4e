"""Grammars at the last stage: the text keeps to them, whatever the logits, the drafts and the plan."""

import json

import numpy as np
import pytest
from llguidance import LLMatcher, LLTokenizer
from tokenizers import Tokenizer

from mesh.errors import RequestError
from mesh.frontend import grammars
from mesh.models.text.grammar import check
from mesh.sampling import SamplingParams
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.ring.frames import SamplingSetup, StepFrame
from mesh.worker.ring.sampler import Sampler
from mesh.worker.ring.sampling import sample
from tests.support.worker.small_models import REAL

VOCABULARY, END = 49152, 2
PROMPT = [5, 6, 7]
#: No part of it can become long, as the logits are noise.
SCHEMA = {
    "type": "object",
    "properties": {"town": {"enum": ["Bergen", "Oslo"]}, "days": {"type": "array", "items": {"enum": [1, 22]}}},
    "required": ["town", "days"],
    "additionalProperties": False,
}
SCHEMA["properties"]["days"] |= {"minItems": 2, "maxItems": 2}
pytestmark = pytest.mark.skipif(not REAL.is_dir(), reason="run scripts/fetch_small_model.py first")


def logits(position):
    """What a model without sense gives at a position."""
    return np.random.default_rng(position).standard_normal(VOCABULARY, np.float32) * 5


def said(params, generated=(), draft_tokens=(), most=64, forced=False):
    """The tokens of a request that had `generated` when it came here; `draft_tokens` are drafted where they may follow.

    `forced`: what the grammar forces is drafted, as the first stage does. Then also the number of steps.
    """
    sampler = Sampler(sample, 1024, model=str(REAL))
    text = [*PROMPT, *generated]
    begins = SamplingSetup(1, "r", len(generated), most, params.pack(), [END], len(PROMPT), list(text))
    step = StepFrame([BatchSlice(1, 0, len(text), 1)], [begins])
    sampler.begin(step)
    steps = 0
    while True:
        steps += 1
        drafts = step.drafts[0] if step.drafts else []
        rows = np.stack([logits(len(text) - 1 + place) for place in range(1 + len(drafts))])
        (sampled,), _, failed = sampler.take(step, rows)
        assert not failed
        text += sampled.tokens
        if sampled.finish_reason:
            assert sampled.finish_reason == "stop"
            tokens = text[len(PROMPT) :]
            return (tokens, steps) if forced else tokens
        drafts = sampled.forced if forced else list(draft_tokens[len(text) - len(PROMPT) :][:3])
        step = StepFrame([BatchSlice(1, len(text) - 1, 1 + len(drafts), 1 + len(drafts))], [], [drafts])


def spelled(tokens):
    return Tokenizer.from_file(str(REAL / "tokenizer.json")).decode(tokens)


@pytest.mark.parametrize("options", [{}, {"temperature": 1.0, "seed": 3, "repetition_penalty": 1.3}])
def test_noise_becomes_json_of_the_schema_with_drafts_and_after_a_move(options):
    params = SamplingParams.parse({"json_schema": SCHEMA, **options})
    tokens = said(params)
    found = json.loads(spelled(tokens))
    assert found["town"] in ("Bergen", "Oslo")
    assert len(found["days"]) == 2
    assert tokens[-1] == END
    for moved in (1, len(tokens) // 2, len(tokens) - 1):
        assert said(params, tokens[:moved]) == tokens
    assert said(params, draft_tokens=tokens) == tokens
    again, steps = said(params, forced=True)
    assert again == tokens
    assert steps < len(tokens)


def test_expressions_and_grammars_bind_too():
    assert spelled(said(SamplingParams(regex="[ab]{3}"))) in {a + b + c for a in "ab" for b in "ab" for c in "ab"}
    assert spelled(said(SamplingParams(grammar='start: "yes" | "no"'))) in ("yes", "no")


@pytest.mark.parametrize(
    ("name", "value"), [("json_schema", '{"type": "zork"}'), ("regex", "a("), ("grammar", "start: nothing")]
)
def test_a_grammar_that_is_none_is_refused_by_name_and_fails_alone(name, value):
    params = SamplingParams.parse({name: value})
    with pytest.raises(RequestError, match=f"^{name} is refused"):
        check(params)
    sampler = Sampler(sample, 1024, model=str(REAL))
    healthy = SamplingSetup(2, "s", 0, 9, b"", [END], 1)
    step = StepFrame(
        [BatchSlice(1, 0, 1, 1), BatchSlice(2, 0, 1, 1)],
        [SamplingSetup(1, "r", 0, 9, params.pack(), [END], 1, [5]), healthy],
    )
    sampler.begin(step)
    sampled, _, failed = sampler.take(step, np.stack([logits(0), logits(0)]))
    assert [each.seq_id for each in sampled] == [2]
    assert failed[1].startswith(f"{name} is refused")


TOWN = {"type": "object", "properties": {"town": {"$ref": "#/$defs/town"}}, "required": ["town"]}
TOOLS = [
    {"function": {"name": "rain", "parameters": {**TOWN, "$defs": {"town": {"type": "string"}}}}},
    {"function": {"name": "sun"}},
]
RAIN = '"arguments": {"town": "Oslo"}}'
FUNCTIONS = [tool["function"] for tool in TOOLS]
ONE, SUN = f'{{"name": "rain", {RAIN}', '{"name": "sun", "parameters": {}}'
#: What may be said where any calls are required, where one of "rain" is, and where an answer is as good.
CALLS = {
    "any": (grammars.calls(FUNCTIONS, "", parallel=True), [ONE, SUN, f"{ONE}; {SUN}"]),
    "rain": (grammars.calls(FUNCTIONS[:1], "", parallel=False), [ONE]),
    "or an answer": (
        grammars.calls(FUNCTIONS[:1], json.dumps(SCHEMA), parallel=False),
        [ONE, '{"town": "Oslo", "days": [1, 1]}'],
    ),
}


@pytest.mark.parametrize("wanted", CALLS)
def test_calls_have_arguments_of_their_schema(wanted):
    tokenizer = LLTokenizer((REAL / "tokenizer.json").read_text())
    options, texts = CALLS[wanted]
    wrong = [ONE.replace('"Oslo"', "1"), ONE.replace('"Oslo"', '"Oslo", "sky": 1'), SUN.replace("sun", "snow")]
    for text in [text for _, said in CALLS.values() for text in said] + wrong:
        matcher, tokens = LLMatcher(tokenizer, options["grammar"]), tokenizer.tokenize_str(text)
        fits = matcher.try_consume_tokens(tokens) == len(tokens) and matcher.is_accepting()
        assert fits == (text in texts), text


def test_only_one_grammar_binds_a_request():
    with pytest.raises(RequestError, match="json_schema cannot be combined with regex"):
        SamplingParams.parse({"json_schema": SCHEMA, "regex": "a"})
