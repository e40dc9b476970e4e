"""Images through the official clients and real peers with a job of two stages: the text is that of transformers."""

import base64
from dataclasses import replace
from functools import partial

import anthropic
import ollama
import pytest
from openai import BadRequestError, OpenAI

import mesh
from simulations.processes import Fleet, wait_converged
from tests.support.e2e.fleets import CONVERGE_TIMEOUT_S, running, site
from tests.support.e2e.small import eventually
from tests.support.vision_models import generated, picture, processor_of, user, write_model

NAME, LENGTH = "qwen3_vl", 12
CAT, DOG = picture(1), picture(2, 30, 60, "JPEG")
#: Long enough, at 20 ms a token, that a loss comes in the middle of it.
LONG, KILL_AFTER = 100, 4
NEAR = {frozenset(pair): 20.0 for pair in ("bc", "bd", "cd")}
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")


def encoded(file):
    return base64.b64encode(file).decode()


def url(file):
    return f"data:image/png;base64,{encoded(file)}"


def reference(name, folder):
    """Write a model, and return a function from a chat to its prompt's length, and transformers' tokens and text."""
    model = write_model(name, folder)

    def answer(messages, count=LENGTH):
        prompt, tokens, _ = generated(name, model, messages, count)
        return len(prompt), tokens, processor_of(name).tokenizer.decode(tokens, skip_special_tokens=True)

    return answer


@pytest.fixture(scope="module", name="served")
def _served(fleet, tmp_path_factory):
    """The fleet, whose site `a` owns a job with one stage at `c` and one at `d`."""
    folder = tmp_path_factory.mktemp("models") / "seeing"
    fleet.expected = reference(NAME, folder)
    with running(fleet.client, folder, {"stages": 2, "sites": ["c", "d"], "draft": "off"}) as fleet.job:
        eventually(lambda: "seeing" in str(ollama.Client(fleet.http_address("b")).ps()), what="the job's gossip")
        yield fleet


def test_every_client_sends_images(served, tmp_path):
    base, asked = f"http://{served.http_address('b')}", {"model": "seeing", "temperature": 0}
    length, _, text = served.expected([user(CAT, "What is it?")])
    assert text != served.expected([user(DOG, "What is it?")])[2]
    with OpenAI(base_url=f"{base}/v1", api_key="any") as client:
        chat = partial(client.chat.completions.create, max_tokens=LENGTH, **asked)
        parts = [{"type": "image_url", "image_url": {"url": url(CAT)}}, {"type": "text", "text": "What is it?"}]
        answer = chat(messages=[{"role": "user", "content": parts}])
        assert (answer.choices[0].message.content, answer.usage.prompt_tokens) == (text, length)
        parts = [{"type": "input_image", "image_url": url(CAT)}, {"type": "input_text", "text": "What is it?"}]
        response = client.responses.create(
            input=[{"role": "user", "content": parts}], max_output_tokens=LENGTH, **asked
        )
        assert (response.output_text, response.usage.input_tokens_details.cached_tokens) == (text, length - 1)
        with pytest.raises(BadRequestError, match="image 1 of the prompt: it is no PNG"):
            chat(messages=[{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url(b"no")}}]}])
    with anthropic.Anthropic(base_url=base, api_key="any") as client:
        image = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": encoded(CAT)}}
        messages = [{"role": "user", "content": [image, {"type": "text", "text": "What is it?"}]}]
        message = client.messages.create(model="seeing", messages=messages, max_tokens=LENGTH, extra_body=asked)
        assert message.content[0].text == text
        assert client.messages.count_tokens(model="seeing", messages=messages).input_tokens == length
    with ollama.Client(base) as client:
        options = {"temperature": 0, "num_predict": LENGTH}
        messages = [{"role": "user", "content": "What is it?", "images": [CAT]}]
        assert client.chat("seeing", messages, options=options).message.content == text
        assert client.generate("seeing", "What is it?", images=[CAT], options=options).response == text
        assert "vision" in client.show("seeing").capabilities
    (path := tmp_path / "cat.png").write_bytes(CAT)
    assert served.job.generate([user(path, "What is it?")], max_tokens=LENGTH).text == text


def test_an_answer_goes_on_when_the_site_with_the_encoder_is_killed(served):
    _, _, text = served.expected([user(DOG, "and", CAT)], LONG)
    parts = [{"type": "image_url", "image_url": {"url": url(file)}} for file in (DOG, CAT)]
    messages = [{"role": "user", "content": [parts[0], {"type": "text", "text": "and"}, parts[1]]}]
    first, chunks = served.job.plan.stages[0].rank0.site, []
    with OpenAI(base_url=f"http://{served.http_address('a')}/v1", api_key="any") as client:
        for chunk in client.chat.completions.create(
            model="seeing",
            messages=messages,
            temperature=0,
            max_tokens=LONG,
            stream=True,
            extra_body={"ignore_eos": True},
        ):
            chunks.append(chunk.choices[0])
            if len(chunks) == KILL_AFTER:
                served.kill(first)
    assert "".join(chunk.delta.content or "" for chunk in chunks) == text
    assert chunks[-1].timings["recoveries"] == 1


@pytest.mark.long
def test_an_answer_goes_on_at_a_standby_and_then_under_a_successor(tmp_path):
    """Only the first owner has the model's files at the start."""
    name, empty = "gemma3", {"models": str(tmp_path / "empty")}
    (tmp_path / "empty").mkdir()
    owner = replace(site("a", memory="1MiB"), settings={"models": str(tmp_path)})
    sites = [owner, *(replace(site(each, memory="100MiB"), settings=empty) for each in "bcd")]
    chat, tokens = [user("Compare", DOG, CAT)], []
    constraints = {"stages": 2, "sites": ["b", "c", "d"], "draft": "off", "standbys": 1, "mirror": True}
    with Fleet(sites, rtts_ms=NEAR) as fleet:
        _, expected, _ = reference(name, tmp_path / name)(chat, 3 * LONG)
        wait_converged(fleet, "a", CONVERGE_TIMEOUT_S)
        with mesh.connect(fleet.address("a")) as client, running(client, name, constraints) as job:
            eventually(lambda: job.refresh().successors and job.refresh().standing_by, 120, "a successor and a standby")
            first, last = (stage.rank0.site for stage in job.plan.stages)
            (standby,) = job.plan.standbys
            lost, kept = (first, last) if standby.stage == 0 else (last, first)
            with (
                mesh.connect(fleet.address(kept)) as beside,
                beside.job(job.id).stream(chat, max_tokens=3 * LONG, ignore_eos=True) as stream,
            ):
                for chunk in stream:
                    tokens += chunk.token_ids
                    if victim := {30: lost, 150: "a"}.get(len(tokens)):
                        fleet.kill(victim)
    assert tokens == expected
