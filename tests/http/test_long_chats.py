"""What a chat on ollama's routes loses in a context that cannot grow. A token is about one character here."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh.daemon.serving.context_need import lacks_answer_room, wanted_contexts
from mesh.frontend.bodies import read
from mesh.frontend.prompts import prepare
from mesh.models.text.tokenizer import Text
from mesh.wire.v1.mesh_pb2 import GenerateRequest
from tests.support.http.ollama_table import said
from tests.support.http.scripted import CHATML, write_tokenizer

#: Demands a question, as Qwen3.5's template does, and also that the user speaks first.
STRICT = (
    "{% set first = messages | rejectattr('role', 'eq', 'system') | first %}"
    "{{ raise_exception('no question') if first.role != 'user' or not first.content or '<tool' in first.content }}"
) + CHATML.replace("{{ m.content }}", "{{ m.content }}{{ m.tool_calls[0].function | tojson if m.tool_calls }}")
QUESTION = said("user", "Why?")


@pytest.fixture(scope="module", params=[CHATML, STRICT], ids=["plain", "strict"])
def text(request, tmp_path_factory):
    return Text.load(write_tokenizer(tmp_path_factory.mktemp("model"), request.param))


def step(result, argument=""):
    call = {"function": {"name": "look", "arguments": {"at": argument}}}
    return [said("assistant", tool_calls=[call]), said("tool", result)]


def prompt_of(text, messages, context=4096, **options):
    """The text of the prompt, and the tokens that it leaves free."""
    (request,) = read("ollama-chat", json.dumps({"messages": messages, "options": options}).encode())["requests"]
    tokens = prepare(text, GenerateRequest.FromString(request), context)["tokens"]
    return text.decode(tokens), context - len(tokens)


def test_the_question_stays_and_the_oldest_calls_go_with_their_results(text):
    steps = [message for number in range(6) for message in step(str(number) * 900)]
    assert prompt_of(text, [QUESTION, *steps]) == prompt_of(text, [QUESTION, *steps[6:]])
    assert "3" * 900 in prompt_of(text, [QUESTION, *steps])[0]


def test_an_old_turn_goes_before_any_call(text):
    old = [said("user", "x" * 3500), said("assistant", "ok")]
    prompt, _ = prompt_of(text, [said("system", "Be brief."), *old, QUESTION, *step("r" * 100) * 4])
    assert "Be brief." in prompt and "Why?" in prompt and prompt.count("r" * 100) == 4 and "xx" not in prompt


@pytest.mark.parametrize(("num_predict", "room"), [(1, 1), (100, 100), (400, 400), (900, 512), (-1, 128), (9999, 128)])
def test_a_chat_that_just_fits_leaves_room_for_its_answer(text, num_predict, room):
    turns = [said(role, "x" * 50) for role in ["user", "assistant"] * 8]
    _, free = prompt_of(text, [*turns, QUESTION], 1024, num_predict=num_predict)
    assert room <= free < room + 121  # the tokens of one question with its answer


SIZES = st.sampled_from([0, 30, 200, 450, 2000])


@settings(max_examples=25, deadline=None, derandomize=True)
@given(SIZES, st.lists(st.tuples(SIZES, SIZES), min_size=1, max_size=3))
def test_an_agents_chat_of_any_size_is_answered_with_its_question_and_its_last_result(text, asked, sizes):
    question = f"Why{'y' * asked}?"
    steps = [message for result, argument in sizes for message in step("r" * result, "a" * argument)]
    steps[-1]["content"] += "END"
    prompt, free = prompt_of(text, [said("system", "Be brief."), said("user", question), *steps], 512)
    assert free > 0 and all(part in prompt for part in ("Be brief.", question if asked <= 200 else "Whyyy", "END"))


@given(st.integers(1, 30_000), st.integers(1, 40_000) | st.just(2**32 - 1))
def test_a_chat_asks_for_a_context_in_which_it_loses_nothing(tokens, max_tokens):
    request = GenerateRequest(chat={"drops_turns": True}, max_tokens=max_tokens)
    best = max(4096, *wanted_contexts(request, tokens, 0, present=4096, longest=131_072))
    assert not lacks_answer_room(request, tokens, best)
