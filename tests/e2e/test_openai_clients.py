"""The official `openai`, `anthropic` and `ollama` clients, unmodified, against real peers: the tokens are the same."""

from dataclasses import replace
from typing import Literal

import anthropic
import ollama
import pytest
import torch
import trio
from openai import AsyncOpenAI, BadRequestError, NotFoundError, OpenAI, pydantic_function_tool
from pydantic import BaseModel, Field
from transformers import AutoModelForCausalLM, AutoTokenizer

import mesh
from simulations.processes import Fleet, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, NO_PROBES, running, site
from tests.support.e2e.small import tensors, write_model

CHAT = [{"role": "user", "content": "Why is the sky blue?"}]
NAME, LENGTH = "Parrot-135M-Instruct", 12
#: More than the characters of the longest call that the schema allows.
CALL_TOKENS = 128
#: How long a model that a request started may be idle.
IDLE_S = 2.0
#: Of the client itself: its word for plain completions, and how it leaves a stream that is broken off.
pytestmark = [
    pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


@pytest.fixture(scope="module")
def parrot(model, tmp_path_factory):
    """The real model's tokenizer with a few random weights: test_main_job.py has its words over these APIs."""
    # With the weights of `tiny`, its protected job would answer for that model too.
    return write_model(tmp_path_factory.mktemp("served") / NAME, model, weights=tensors(seed=8))


@pytest.fixture(scope="module", name="fleet")
def _fleet(parrot, tiny):
    """Two peers; the first owns a job that serves the model in two stages."""
    models = {"models": str(tiny.parent), "keep_alive": IDLE_S}
    sites = [site("a", count=2), replace(site("b", memory="64MiB"), settings=models)]
    with Fleet(sites, settings=NO_PROBES, http=True) as fleet:
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("a")) as client, running(client, parrot, {"sites": ["a"], "stages": 2}) as job:
            fleet.job = job
            fleet.said = job.generate(CHAT, max_tokens=LENGTH).text
            assert len(set(fleet.said.split())) > 3
            yield fleet


@pytest.fixture(params=["a", "b"], ids=["at the owner", "at another peer"], name="client")
def _client(fleet, request):
    with OpenAI(base_url=f"http://{fleet.http_address(request.param)}/v1", api_key="any") as client:
        yield client


def test_chats_and_prompts_are_answered(fleet, client):
    served, *others = client.models.list()
    assert {each.state for each in others} <= {"startable"}
    assert served.id == NAME
    asked = {"model": served.id, "temperature": 0, "max_tokens": LENGTH}
    answer = client.chat.completions.create(messages=CHAT, **asked)
    assert answer.choices[0].message.content == fleet.said
    assert answer.usage.completion_tokens == LENGTH
    parts = client.chat.completions.create(messages=CHAT, stream=True, stream_options={"include_usage": True}, **asked)
    *texts, last = parts
    assert "".join(part.choices[0].delta.content or "" for part in texts) == fleet.said
    assert last.usage == answer.usage
    response = client.responses.create(model=served.id, input=CHAT, temperature=0, max_output_tokens=LENGTH)
    assert response.output_text == fleet.said
    events = client.responses.create(model=served.id, input=CHAT, temperature=0, max_output_tokens=LENGTH, stream=True)
    assert "".join(event.delta for event in events if event.type == "response.output_text.delta") == fleet.said
    answer = client.completions.create(prompt="Once upon a time", echo=True, **asked)
    assert answer.choices[0].text.startswith("Once upon a time")


class Weather(BaseModel, extra="forbid"):
    """What is asked for as JSON, and as the arguments of a tool. A sampled answer might never end a further key."""

    town: Literal["Bergen", "Oslo"]
    days: int = Field(ge=1, le=9)
    sunny: bool


def test_answers_and_calls_keep_to_their_schema(client):
    """The small model does not know what is wanted of it: only the schema can tell."""
    asked = {"model": NAME, "messages": CHAT, "max_tokens": CALL_TOKENS}
    answer = client.chat.completions.parse(response_format=Weather, temperature=1.5, seed=4, **asked)
    assert isinstance(answer.choices[0].message.parsed, Weather)
    tool = pydantic_function_tool(Weather, name="weather")
    for choice in ("required", {"type": "function", "function": {"name": "weather"}}):
        answer = client.chat.completions.parse(tools=[tool], tool_choice=choice, parallel_tool_calls=False, **asked)
        (call,) = answer.choices[0].message.tool_calls
        assert isinstance(call.function.parsed_arguments, Weather)
    answer = client.chat.completions.create(extra_body={"regex": "(blue|red){2}"}, **asked)
    assert answer.choices[0].message.content in ("blueblue", "bluered", "redblue", "redred")
    response = client.responses.parse(model=asked["model"], input=CHAT, text_format=Weather)
    assert isinstance(response.output_parsed, Weather)


def test_log_probabilities_of_a_prompt_are_those_of_transformers(client, parrot):
    """What lm-eval reckons with."""
    prompt = "The capital of France is Paris, and that of Norway is Oslo. " * 12  # longer than a chunk
    asked = {"model": NAME, "prompt": prompt, "max_tokens": 1, "temperature": 0}
    found = client.completions.create(echo=True, logprobs=1, **asked).choices[0].logprobs
    tokens = AutoTokenizer.from_pretrained(parrot)(prompt, return_tensors="pt").input_ids
    with torch.inference_mode():
        said = AutoModelForCausalLM.from_pretrained(parrot, dtype=torch.float32)(tokens).logits[0].double()
    expected = said.log_softmax(-1)[:-1].gather(1, tokens[0, 1:, None])[:, 0]
    assert found.token_logprobs[0] is None
    assert found.token_logprobs[1:-1] == pytest.approx(expected.tolist(), abs=1e-3)
    best = said.log_softmax(-1).max(-1).values.tolist()
    assert [max(top.values()) for top in found.top_logprobs[1:]] == pytest.approx(best, abs=1e-3)


def test_mistakes_are_the_errors_that_clients_know(client):
    with pytest.raises(NotFoundError, match=f"known are .*{NAME}"):
        client.chat.completions.create(model="Parrot", messages=CHAT)
    with pytest.raises(NotFoundError, match=r"name one of .*smollm2:135m"):
        client.chat.completions.create(model="SmolLM2", messages=CHAT)
    with pytest.raises(BadRequestError, match="temperature") as refused:
        client.chat.completions.create(model=NAME, messages=CHAT, temperature=1e9)
    assert refused.value.param == "temperature"
    with pytest.raises(BadRequestError, match="the context of this job holds 1024") as refused:
        client.completions.create(model=NAME, prompt="long " * 2000)
    assert (refused.value.code, refused.value.param) == ("context_length_exceeded", "prompt")


def test_anthropics_client_gets_the_same_answer_and_a_call(fleet):
    with anthropic.Anthropic(base_url=f"http://{fleet.http_address('b')}", api_key="any") as client:
        asked = {"model": NAME, "messages": CHAT}
        with client.messages.stream(max_tokens=LENGTH, extra_body={"temperature": 0}, **asked) as stream:
            message = stream.get_final_message()
        assert (message.content[0].text, message.stop_reason) == (fleet.said, "max_tokens")
        prompt_tokens = message.usage.input_tokens + message.usage.cache_read_input_tokens
        assert client.messages.count_tokens(**asked).input_tokens == prompt_tokens
        tools, choice = (
            [{"name": "weather", "input_schema": Weather.model_json_schema()}],
            {"type": "tool", "name": "weather"},
        )
        (call,) = client.messages.create(max_tokens=CALL_TOKENS, tools=tools, tool_choice=choice, **asked).content
        assert Weather.model_validate(call.input)


def test_ollamas_client_gets_the_same_answer(fleet):
    with ollama.Client(f"http://{fleet.http_address('b')}") as client:
        (name,) = [each.model for each in client.ps().models if each.model != "tiny"]
        assert client.show(name).modelinfo["isthmus.context_length"] == 1024
        parts = list(client.chat(name, CHAT, stream=True, options={"temperature": 0, "num_predict": LENGTH}))
        assert "".join(part.message.content for part in parts) == fleet.said
        assert (parts[-1].eval_count, parts[-1].done_reason) == (LENGTH, "length")
        assert Weather.model_validate_json(client.generate(name, "Rain?", format=Weather.model_json_schema()).response)


def test_a_model_that_a_site_has_is_started_by_a_request_and_ends_idle(fleet):
    with OpenAI(base_url=f"http://{fleet.http_address('b')}/v1", api_key="any") as client:
        answer = client.completions.create(model="tiny", prompt="Once", max_tokens=4, extra_body={"ignore_eos": True})
        assert answer.usage.completion_tokens == 4
        with mesh.connect(fleet.address("b")) as peer:
            (started,) = [each.id for each in peer.jobs() if each.model == "tiny"]
            assert [status.state for status in peer.job(started).watch(60)][-1] == "cancelled"


async def test_streams_of_the_asynchronous_client_end_with_it(fleet):
    """Under trio, as the client allows; what is broken off gives its room back."""
    async with AsyncOpenAI(base_url=f"http://{fleet.http_address('b')}/v1", api_key="any") as client:
        ask = client.chat.completions.create
        broken_off = await ask(model=fleet.job.id, messages=CHAT, stream=True)
        async for _ in broken_off:
            break
        await broken_off.close()
        with trio.fail_after(30):
            parts = await ask(model=fleet.job.id, messages=CHAT, stream=True, temperature=0, max_tokens=LENGTH)
            assert "".join([part.choices[0].delta.content async for part in parts]) == fleet.said
