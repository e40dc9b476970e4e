"""OpenAI's API over jobs that only play theirs: what is asked, what is answered, who may call, and every refusal."""

import json
import logging
import math
import re
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial

import httpx
import openai
import pytest
import trio
import trio.testing
from starlette.applications import Starlette

from mesh.daemon.http.description import document
from mesh.daemon.http.middleware import AuthMiddleware
from mesh.daemon.http.openai import OpenAI
from mesh.daemon.http.server import HTTP_CLIENT, HttpClient, serve
from mesh.daemon.services.open_calls import OpenCalls
from mesh.daemon.services.slots import SIZES, Slots
from mesh.daemon.trust.guard import Guard
from mesh.errors import (
    UNLOADED,
    IdentityError,
    JobCancelled,
    JobFailed,
    NotAllowed,
    PeerBusy,
    PeerUnreachable,
    QuotaExceeded,
    RequestError,
    context_exceeded,
)
from mesh.frontend.bodies import read
from mesh.names.entries import JobLocation
from mesh.rpc.errors import RpcFailure, from_rpc
from mesh.sampling import SamplingParams
from mesh.wire.errors import ending
from mesh.wire.limits import MAX_REQUEST_BYTES
from mesh.wire.v1 import mesh_pb2

WORDS = ("The", " sea", " is", " wide")
CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "How wide is the sea?"}]}
UNCACHED = {"prompt_tokens_details": {"cached_tokens": 0}}
TOOL = {"type": "function", "function": {"name": "rain", "parameters": {"type": "object"}}}
JOBS = [
    JobLocation("1111", ("gpt-4o", "acme/tiny"), "/models/acme/tiny", "ready", True, True, True, 256),
    JobLocation("2222", ("acme/tiny",), "", "ready", False, False, True),
    JobLocation("3333", ("large.gguf",), "", "loading", False, False, False),
]


class Jobs:
    """Every job says WORDS. `asked` are the requests, `error` what is raised instead, `after` so many words."""

    def __init__(self):
        self.jobs = list(JOBS)
        self.asked = []
        self.error, self.after = None, 0
        self.endless = False
        self.logprobs, self.prompt_logprobs = [], []
        self.timings, self.turns = {}, {}
        self.rendered = "ab"
        self.ended = trio.Event()

    def known(self, caller):
        return self.jobs

    async def generate(self, request, caller, proof):
        self.asked.append(request)
        try:
            yield mesh_pb2.GenerateEvent()
            if self.error and not self.after:
                raise self.error
            yield mesh_pb2.GenerateEvent(prompt_tokens=5)
            words = WORDS[: request.max_tokens]
            for place, word in enumerate(words):
                if self.error and place == self.after:
                    raise self.error
                last = place == len(words) - 1
                reason = ("length" if len(words) < len(WORDS) else "stop") if last else ""
                event = mesh_pb2.GenerateEvent(
                    text=word, token_ids=[place], finish_reason=reason, logprobs=self.logprobs
                )
                if request.timings:
                    event.turn_json = json.dumps(self.turns)
                if last:
                    event.timings_json = json.dumps(self.timings)
                for each in self.prompt_logprobs if not place else ():
                    event.prompt_logprobs.add(tokens=[mesh_pb2.Logprob(text=text, logprob=said) for text, said in each])
                yield event
            while self.endless:
                yield mesh_pb2.GenerateEvent()
                await trio.sleep(0.01)
        finally:
            self.ended.set()

    async def tokenize(self, request, caller, proof):
        self.asked.append(request)
        return mesh_pb2.Tokenized(token_ids=[3, 4], text=self.rendered, context=256)


async def read_here(kind, body, response_id):
    """What a helper process does."""
    found = read(kind, body, response_id)
    if "message" in found:
        raise RequestError(found["message"], field=found["field"])
    return found


def refuse(proof):
    raise IdentityError("this peer needs a key")


def application(jobs, slots=None, startable=None):
    door = AuthMiddleware(Guard(refuse), slots or Slots(), OpenCalls())
    return Starlette(routes=OpenAI(jobs, read_here, startable).routes(door))


def client(jobs, *, same_account=True, slots=None, startable=None):
    """Of the account of the peer, or of another one of the machine."""
    app = application(jobs, slots, startable)

    async def connected(scope, receive, send):
        visitor = HttpClient(Counter(), "127.0.0.1", same_account=same_account)
        await app({**scope, "state": {HTTP_CLIENT: visitor}}, receive, send)

    return httpx.AsyncClient(transport=httpx.ASGITransport(connected), base_url="http://127.0.0.1")


async def post(jobs, path, body, **settings):
    async with client(jobs, **settings) as http:
        return await http.post(path, json=body)


def params(request):
    return SamplingParams.unpack(request.sampling)


def events(answer):
    """The documents of a stream, which must say that it is whole."""
    lines = [line.removeprefix("data: ") for line in answer.text.split("\n") if line.startswith("data: ")]
    assert lines[-1] == "[DONE]"
    return [json.loads(line) for line in lines[:-1]]


# -- what is answered


async def test_a_chat_is_answered_whole():
    jobs = Jobs()
    answer = (await post(jobs, "/v1/chat/completions", {**CHAT, "temperature": 0, "stop": "x", "seed": 3})).json()
    assert answer["object"] == "chat.completion"
    assert answer["model"] == "tiny"
    (choice,) = answer["choices"]
    assert choice["message"] == {"role": "assistant", "content": "The sea is wide"}
    assert choice["finish_reason"] == "stop"
    assert answer["usage"] == {**UNCACHED, "prompt_tokens": 5, "completion_tokens": 4, "total_tokens": 9}
    (asked,) = jobs.asked
    assert (asked.job, params(asked).temperature, params(asked).seed, list(asked.stop)) == ("1111", 0, 3, ["x"])
    assert asked.chat.messages[0].content == "How wide is the sea?"
    assert asked.request  # by this id it goes on where the job's owner is lost


async def test_drafts_are_counted_as_predictions_and_what_was_cached_as_such():
    jobs = Jobs()
    jobs.timings = {"drafted": 9, "accepted": 3, "cached": 4}
    usage = (await post(jobs, "/v1/chat/completions", CHAT)).json()["usage"]
    assert usage["completion_tokens_details"] == {"accepted_prediction_tokens": 3, "rejected_prediction_tokens": 6}
    assert usage["prompt_tokens_details"] == {"cached_tokens": 4}
    usage = (await post(jobs, "/v1/responses", {"model": "tiny", "input": "How wide?"})).json()["usage"]
    assert usage["input_tokens_details"] == {"cached_tokens": 4, "cache_write_tokens": 0}


async def test_timings_come_with_the_last_part_and_with_every_token_where_asked():
    jobs = Jobs()
    jobs.timings, jobs.turns = {"total_s": 1.5}, {"links": []}
    (choice,) = (await post(jobs, "/v1/completions", {"model": "tiny", "prompt": "Say"})).json()["choices"]
    assert choice["timings"] == {"total_s": 1.5}
    body = {**CHAT, "stream": True}
    for asked, told in (({}, [None] * 4), ({"timings_per_token": True}, [None] + [{"links": []}] * 3)):
        parts = events(await post(jobs, "/v1/chat/completions", {**body, **asked}))
        assert [part["choices"][0].get("timings") for part in parts] == [*told, {"total_s": 1.5}]


async def test_a_chat_is_streamed_with_its_tokens_counted_on_request():
    body = {**CHAT, "stream": True, "stream_options": {"include_usage": True}}
    answer = await post(Jobs(), "/v1/chat/completions", body)
    assert answer.headers["content-type"].startswith("text/event-stream")
    *parts, last = events(answer)
    assert {part["object"] for part in parts} == {"chat.completion.chunk"}
    assert parts[0]["choices"][0]["delta"] == {"role": "assistant", "content": ""}
    assert "".join(part["choices"][0]["delta"]["content"] for part in parts) == "The sea is wide"
    assert [part["choices"][0]["finish_reason"] for part in parts] == [None] * 4 + ["stop"]
    assert (last["choices"], last["usage"]["total_tokens"]) == ([], 9)


async def test_prompts_are_continued_each_as_often_as_asked():
    jobs = Jobs()
    body = {"model": "1111", "prompt": ["Say", "Tell"], "n": 2, "seed": 7, "max_tokens": 2, "echo": True}
    answer = (await post(jobs, "/v1/completions", body)).json()
    assert answer["object"] == "text_completion"
    assert [(each["index"], each["text"]) for each in answer["choices"]] == [
        (0, "SayThe sea"),
        (1, "SayThe sea"),
        (2, "TellThe sea"),
        (3, "TellThe sea"),
    ]
    assert answer["usage"] == {**UNCACHED, "prompt_tokens": 10, "completion_tokens": 8, "total_tokens": 18}
    assert sorted(params(request).seed for request in jobs.asked) == [7, 8, 9, 10]


async def test_parts_of_several_answers_say_whose_they_are():
    answer = await post(Jobs(), "/v1/completions", {"model": "tiny", "prompt": "Say", "n": 2, "stream": True})
    said = {0: "", 1: ""}
    for part in events(answer):
        (choice,) = part["choices"]
        said[choice["index"]] += choice["text"]
    assert said == {0: "The sea is wide", 1: "The sea is wide"}


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ({}, {"temperature": 1.0, "top_p": 1.0, "top_k": 0, "max_tokens": 2**32 - 1, "logprobs": -1}),
        ({"max_tokens": 9, "top_p": 0.5, "top_k": 4, "ignore_eos": True}, {"top_p": 0.5, "top_k": 4, "max_tokens": 9}),
        ({"max_tokens": 9, "max_completion_tokens": 8, "top_k": -1}, {"max_tokens": 8, "top_k": 0}),
        ({"temperature": None, "tools": [], "presence_penalty": 0.5, "logprobs": False}, {"presence_penalty": 0.5}),
        ({"logprobs": True, "top_logprobs": 3, "logit_bias": {"7": -100}}, {"logprobs": 3, "logit_bias": {7: -100}}),
    ],
)
async def test_options_have_the_defaults_of_openai(body, expected):
    jobs = Jobs()
    assert (await post(jobs, "/v1/chat/completions", {**CHAT, **body})).status_code == 200
    (asked,) = jobs.asked
    found = {name: getattr(asked, name, None) or getattr(params(asked), name, None) for name in expected}
    assert {name: value or 0 for name, value in found.items()} == expected


async def test_a_response_includes_log_probabilities_whole_and_streamed():
    jobs = Jobs()
    jobs.logprobs = [mesh_pb2.Logprob(text="A", raw=b"A", logprob=-0.5)]
    said = [{"token": "A", "logprob": -0.5, "bytes": [65], "top_logprobs": []}] * 4
    body = {"model": "tiny", "input": "x", "include": ["message.output_text.logprobs"], "top_logprobs": 2}
    assert (await post(jobs, "/v1/responses", body)).json()["output"][0]["content"][0]["logprobs"] == said
    assert params(jobs.asked[0]).logprobs == 2
    parts = events(await post(jobs, "/v1/responses", {**body, "stream": True}))
    assert [each for part in parts if "delta" in part for each in part["logprobs"]] == said
    assert parts[-1]["response"]["output"][0]["content"][0]["logprobs"] == said


async def test_log_probabilities_are_told_for_each_token():
    jobs = Jobs()
    jobs.logprobs = [mesh_pb2.Logprob(text="The", raw=b"The", logprob=-0.5), mesh_pb2.Logprob(text="A", raw=b"A")]
    said = {"token": "The", "logprob": -0.5, "bytes": [84, 104, 101]}
    top = {"token": "A", "logprob": 0, "bytes": [65]}
    body = {**CHAT, "logprobs": True, "top_logprobs": 1}
    (choice,) = (await post(jobs, "/v1/chat/completions", body)).json()["choices"]
    assert choice["logprobs"] == {"content": [{**said, "top_logprobs": [top]}] * 4}
    parts = events(await post(jobs, "/v1/chat/completions", {**body, "stream": True}))
    assert [len((part["choices"][0]["logprobs"] or {"content": []})["content"]) for part in parts] == [0, 1, 1, 1, 1]
    (choice,) = (await post(jobs, "/v1/completions", {"model": "tiny", "prompt": "x", "logprobs": 1})).json()["choices"]
    assert choice["logprobs"] == {
        "tokens": ["The"] * 4,
        "token_logprobs": [-0.5] * 4,
        "top_logprobs": [{"A": 0}] * 4,
        "text_offset": [0, 3, 6, 9],
    }


@pytest.mark.parametrize(
    ("prompt", "tokens", "offsets"),
    [
        ("a \U0001f60a b", [b"a", b" \xf0\x9f\x98", b"\x8a", b" b"], [0, 1, 2, 3, 5]),
        ("Hi there", [b"<bos>", b"Hi", b" there"], [0, 0, 2, 8]),
        ("Hi there", [b"<s>", b" Hi", b" there"], [0, 0, 2, 8]),
        ("<s>Hi", [b"<s>", b"Hi"], [0, 3, 5]),
    ],
)
async def test_offsets_are_those_of_the_text(prompt, tokens, offsets):
    class Scoring(Jobs):
        async def generate(self, request, caller, proof):
            async for event in super().generate(request, caller, proof):
                for raw in tokens if event.token_ids else ():
                    event.prompt_logprobs.add(tokens=[mesh_pb2.Logprob(text=raw.decode(errors="replace"), raw=raw)])
                yield event

    jobs = Scoring()
    jobs.logprobs = [mesh_pb2.Logprob(text="The", raw=b"The")]
    body = {"model": "tiny", "prompt": prompt, "logprobs": 0, "echo": True}
    (choice,) = (await post(jobs, "/v1/completions", {**body, "max_tokens": 1})).json()["choices"]
    assert choice["logprobs"]["text_offset"] == offsets
    answer = (await post(jobs, "/v1/completions", {**body, "max_tokens": 0})).json()
    (choice,) = answer["choices"]
    assert (choice["text"], choice["logprobs"]["text_offset"]) == (prompt, offsets[:-1])
    assert (choice["finish_reason"], answer["usage"]["completion_tokens"]) == ("length", 0)


async def test_an_echo_has_log_probabilities_too():
    jobs = Jobs()
    jobs.prompt_logprobs = [[("Say", math.nan)], [(" it", -2.0), (" A", -1.0)]]
    jobs.logprobs = [mesh_pb2.Logprob(text="The", logprob=-0.5)]
    body = {"model": "tiny", "prompt": "Say it", "logprobs": 1, "max_tokens": 1, "echo": True}
    (choice,) = (await post(jobs, "/v1/completions", body)).json()["choices"]
    assert choice["text"] == "Say itThe"
    assert choice["logprobs"] == {
        "tokens": ["Say", " it", "The"],
        "token_logprobs": [None, -2.0, -0.5],
        "top_logprobs": [None, {" A": -1.0}, {}],
        "text_offset": [0, 3, 6],
    }
    assert params(jobs.asked[0]).prompt_logprobs == 1


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ({"response_format": {"type": "json_object"}}, {"json_schema": '{"type": "object"}'}),
        (
            {"response_format": {"type": "json_schema", "json_schema": {"name": "x", "schema": {}}}},
            {"json_schema": "{}"},
        ),
        ({"structured_outputs": {"choice": ["yes", "no"]}}, {"grammar": 'start: "yes" | "no"'}),
        ({"regex": "[ab]"}, {"regex": "[ab]"}),
        ({"user": "ann", "priority": -3}, {"user": "ann", "priority": 3}),
    ],
)
async def test_answers_can_be_bound_and_requests_ranked(body, expected):
    jobs = Jobs()
    assert (await post(jobs, "/v1/chat/completions", {**CHAT, **body})).status_code == 200
    (asked,) = jobs.asked
    assert {name: getattr(asked, name, None) or getattr(params(asked), name, None) for name in expected} == expected


async def test_a_message_may_come_in_parts_and_from_a_developer():
    parts = [{"type": "text", "text": "Be "}, {"type": "text", "text": "brief."}]
    messages = [{"role": "developer", "content": parts}, {"role": "user", "content": "Why?", "name": "ann"}]
    jobs = Jobs()
    assert (await post(jobs, "/v1/chat/completions", {"messages": messages, "model": "2222"})).status_code == 200
    said = [(message.role, message.content) for message in jobs.asked[0].chat.messages]
    assert said == [("system", "Be brief."), ("user", "Why?")]


@pytest.mark.parametrize("stream", [False, True])
async def test_reasoning_is_told_from_the_answer(monkeypatch, stream):
    monkeypatch.setattr("test_openai.WORDS", ("<think>", "Hm.", "</think>", "\n\nYes."))
    for path, body in {"chat/completions": CHAT, "responses": {"model": "tiny", "input": "Why?"}}.items():
        answer = await post(Jobs(), f"/v1/{path}", {**body, "stream": stream})
        if path == "responses":
            whole = json.loads(answer.text.split("data: ")[-2])["response"] if stream else answer.json()
            texts = [(item["type"], item["content"][0]["text"]) for item in whole["output"]]
            assert texts == [("reasoning", "Hm."), ("message", "Yes.")]
            continue
        said = (
            [part["choices"][0]["delta"] for part in events(answer)]
            if stream
            else [answer.json()["choices"][0]["message"]]
        )
        for name, expected in {"reasoning_content": "Hm.", "content": "Yes."}.items():
            assert "".join(each.get(name) or "" for each in said) == expected


CALLS = ("<tool_call>", '{"name": "rain",', ' "arguments": {"town": "Bergen"}}', "</tool_call>")


async def test_a_tool_is_called_and_its_result_told(monkeypatch):
    monkeypatch.setattr("test_openai.WORDS", CALLS)
    jobs = Jobs()
    (choice,) = (await post(jobs, "/v1/chat/completions", {**CHAT, "tools": [TOOL]})).json()["choices"]
    (call,) = choice["message"]["tool_calls"]
    assert (choice["finish_reason"], choice["message"]["content"]) == ("tool_calls", None)
    assert call["function"] == {"name": "rain", "arguments": '{"town": "Bergen"}'}
    assert json.loads(jobs.asked[0].chat.tools_json) == [TOOL]
    result = {"role": "tool", "tool_call_id": call["id"], "content": "wet"}
    body = {**CHAT, "messages": [*CHAT["messages"], choice["message"], result], "tools": [TOOL]}
    assert (await post(jobs, "/v1/chat/completions", body)).status_code == 200
    _, said, told = jobs.asked[1].chat.messages
    # Templates read the arguments as an object.
    assert json.loads(said.more_json)["tool_calls"][0]["function"]["arguments"] == {"town": "Bergen"}
    assert json.loads(told.more_json) == {"tool_call_id": call["id"]}


@pytest.mark.parametrize("choice", ["any", "required", TOOL])
async def test_the_owner_gets_a_grammar_for_a_required_call(monkeypatch, choice):
    monkeypatch.setattr("test_openai.WORDS", ('{"name": "rain", ', '"arguments": {}}'))
    jobs = Jobs()
    body = {**CHAT, "tools": [TOOL], "tool_choice": choice}
    (answer,) = (await post(jobs, "/v1/chat/completions", body)).json()["choices"]
    assert answer["message"]["tool_calls"][0]["function"] == {"name": "rain", "arguments": "{}"}
    assert "%json" in params(jobs.asked[-1]).grammar


async def test_a_call_is_streamed_whole(monkeypatch):
    monkeypatch.setattr("test_openai.WORDS", ("Well. ", *CALLS))
    parts = events(await post(Jobs(), "/v1/chat/completions", {**CHAT, "tools": [TOOL], "stream": True}))
    deltas = [part["choices"][0]["delta"] for part in parts]
    assert "".join(delta.get("content", "") for delta in deltas) == "Well."
    ((call,),) = [delta["tool_calls"] for delta in deltas if "tool_calls" in delta]
    assert (call["index"], call["function"]["name"]) == (0, "rain")
    assert parts[-1]["choices"][0]["finish_reason"] == "tool_calls"


async def test_a_response_has_items():
    jobs = Jobs()
    called = {"type": "function_call", "call_id": "1", "name": "rain", "arguments": "{}"}
    items = [
        {"role": "user", "content": "Rain?"},
        called,
        {"type": "function_call_output", "call_id": "1", "output": "no"},
    ]
    body = {"model": "tiny", "instructions": "Be brief.", "input": items, "max_output_tokens": 2, "store": False}
    answer = (await post(jobs, "/v1/responses", body)).json()
    (item,) = answer["output"]
    assert (item["type"], item["content"][0]["text"]) == ("message", "The sea")
    assert (answer["status"], answer["incomplete_details"]) == ("incomplete", {"reason": "max_output_tokens"})
    assert answer["usage"]["total_tokens"] == 7
    assert [message.role for message in jobs.asked[0].chat.messages] == ["system", "user", "assistant", "tool"]


async def test_the_output_of_a_response_is_one_turn_of_the_next_input(monkeypatch):
    monkeypatch.setattr("test_openai.WORDS", ("<think>", "Hm.", "</think>", "Well.", *CALLS, *CALLS))
    jobs, asked = Jobs(), {"role": "user", "content": "Rain?"}
    body = {"model": "tiny", "tools": [{"type": "function", **TOOL["function"]}]}
    output = (await post(jobs, "/v1/responses", {**body, "input": [asked]})).json()["output"]
    assert [item["type"] for item in output] == ["reasoning", "message", "function_call", "function_call"]
    ids = [item["call_id"] for item in output[2:]]
    results = [{"type": "function_call_output", "call_id": each, "output": "wet"} for each in ids]
    assert (await post(jobs, "/v1/responses", {**body, "input": [asked, *output, *results]})).status_code == 200
    _, said, *told = jobs.asked[1].chat.messages
    assert (said.content, [call["id"] for call in json.loads(said.more_json)["tool_calls"]]) == ("Well.", ids)
    assert [json.loads(each.more_json)["tool_call_id"] for each in told] == ids


async def test_a_response_is_streamed_item_by_item(monkeypatch):
    monkeypatch.setattr("test_openai.WORDS", ("Well", ". ", *CALLS))
    tool = {"type": "function", **TOOL["function"]}
    answer = await post(Jobs(), "/v1/responses", {"model": "tiny", "input": "Rain?", "tools": [tool], "stream": True})
    said = [json.loads(event.partition("data: ")[2]) for event in answer.text.split("\n\n")[:-2]]
    assert [event["sequence_number"] for event in said] == list(range(len(said)))
    assert [event["type"].removeprefix("response.") for event in said] == [
        "created", "in_progress",
        "output_item.added", "content_part.added", "output_text.delta", "output_text.delta",
        "output_text.done", "content_part.done", "output_item.done",
        "output_item.added", "function_call_arguments.delta", "function_call_arguments.done", "output_item.done",
        "completed",
    ]  # fmt: skip
    text, call = said[-1]["response"]["output"]
    assert (text["content"][0]["text"], call["name"], call["arguments"]) == ("Well.", "rain", '{"town": "Bergen"}')


async def test_prompts_are_turned_into_tokens_and_back():
    jobs = Jobs()
    answer = await post(jobs, "/tokenize", {"model": "tiny", "prompt": "ab"})
    assert answer.json() == {"count": 2, "max_model_len": 256, "tokens": [3, 4]}
    assert (await post(jobs, "/tokenize", CHAT)).json()["count"] == 2
    assert (await post(jobs, "/detokenize", {"model": "tiny", "tokens": [3, 4]})).json() == {"prompt": "ab"}
    assert [request.WhichOneof("prompt") for request in jobs.asked] == ["text", "chat", "tokens"]


def test_the_description_names_every_option_of_every_body():
    paths = json.loads(json.dumps(document()))["paths"]
    bodies = {path: each["post"]["requestBody"] for path, each in paths.items() if "post" in each}
    assert {route.path for route in application(Jobs()).routes if "POST" in route.methods} <= bodies.keys()
    assert {"/v1/messages", "/api/chat"} <= bodies.keys()
    _, options = bodies["/v1/completions"]["content"]["application/json"]["schema"]["allOf"]
    known = {*SamplingParams.__dataclass_fields__, "max_tokens", "stop"} - {
        "prompt_logprobs",
        "reasons",
        "pooling",
        "normalize",
        "dimensions",
        "penalty_window",
        "uncached",
    }
    assert known <= {name for name, schema in options["properties"].items() if schema.get("description")}
    forms = bodies["/tokenize"]["content"]["application/json"]["schema"]["anyOf"]
    defined = document()["components"]["schemas"]
    assert [defined[form["$ref"].rpartition("/")[2]]["required"] for form in forms] == [["prompt"], ["messages"]]


# -- models


async def test_models_are_listed_once_and_found_by_every_name():
    async with client(Jobs()) as http:
        listed = (await http.get("/v1/models")).json()
        assert {each["id"]: each["job"] for each in listed["data"]} == {
            "gpt-4o": "1111",
            "acme/tiny": "1111",
            "large.gguf": "3333",
        }
        for name in ("gpt-4o", "acme/tiny", "TINY", "1111", "/models/acme/tiny"):
            assert (await http.get(f"/v1/models/{name}")).json()["job"] == "1111"
        assert (await http.get("/v1/models/2222")).json()["job"] == "2222"


async def test_an_unknown_model_is_answered_with_the_nearest():
    answer = await post(Jobs(), "/v1/chat/completions", {**CHAT, "model": "tinny"})
    assert answer.status_code == 404
    error = answer.json()["error"]
    assert error["code"] == "model_not_found"
    assert "did you mean 'acme/tiny'?" in error["message"]


async def test_an_unknown_model_may_be_started():
    jobs = Jobs()

    class Startable:
        keep_alive_s = 300

        async def names(self, caller):
            return ["new", "tiny"]

        listed = names

        async def start(self, name, caller, requests=()):
            jobs.jobs.append(JobLocation("4444", (name,), "/models/new", "planning", True, True, True))
            return "4444"

    async with client(jobs, startable=Startable()) as http:
        listed = {each["id"]: each["state"] for each in (await http.get("/v1/models")).json()["data"]}
        assert listed["new"] == "startable" and "tiny" not in listed
        assert (await http.get("/v1/models/new")).json()["state"] == "startable"
        assert (await http.post("/v1/chat/completions", json={**CHAT, "model": "new"})).status_code == 200
        assert jobs.asked[0].job == "4444"
        assert (await http.post("/v1/chat/completions", json={**CHAT, "model": "newer"})).status_code == 404


@pytest.mark.parametrize("is_admitted", [False, True])
@pytest.mark.parametrize("stream", [False, True])
async def test_a_request_that_meets_the_unloading_of_its_model_loads_it_again(is_admitted, stream):
    class Unloading(Jobs):
        async def generate(self, request, caller, proof):
            if request.job == "3333":
                if is_admitted:  # by a ring at its own site, of which the owner has not heard yet
                    yield mesh_pb2.GenerateEvent(prompt_tokens=5)
                self.jobs = []
                raise JobCancelled("job 3333 was cancelled", reason=UNLOADED)
            async for event in super().generate(request, caller, proof):
                yield event

    class Startable:
        async def names(self, caller):
            return ["new"]

        async def start(self, name, caller, requests=()):
            jobs.jobs = [JobLocation("4444", (name,), "", "planning", True, True, True)]
            return "4444"

    jobs = Unloading()
    jobs.jobs = [JobLocation("3333", ("new",), "", "ready", False, True, True, gives_way=True)]
    async with client(jobs, startable=Startable()) as http:
        response = await http.post("/v1/chat/completions", json={**CHAT, "model": "new", "stream": stream})
    assert response.status_code == 200 and response.text.count('"role"') == 1 and WORDS[-1] in response.text
    assert [each.job for each in jobs.asked] == ["4444"]


async def test_a_model_that_is_cancelled_during_a_prefill_is_not_loaded_again():
    class Cancelling(Jobs):
        async def generate(self, request, caller, proof):
            yield mesh_pb2.GenerateEvent(prompt_tokens=5)
            self.jobs = []
            raise JobCancelled("job 3333 was cancelled")

    class Startable:
        async def names(self, caller):
            return ["new"]

        async def start(self, name, caller, requests=()):
            assert jobs.jobs, "the model is loaded again"
            return "3333"

    jobs = Cancelling()
    jobs.jobs = [JobLocation("3333", ("new",), "", "ready", False, True, True, gives_way=True)]
    async with client(jobs, startable=Startable()) as http:
        response = await http.post("/v1/chat/completions", json={**CHAT, "model": "new"})
    assert response.json()["error"]["message"] == "job 3333 was cancelled"


async def test_a_request_does_not_join_a_job_that_may_yet_be_refused(nursery, autojump_clock):
    async def replace_job():
        await trio.sleep(2)
        jobs.jobs = [JOBS[1]]

    jobs = Jobs()
    jobs.jobs = [JOBS[0]._replace(state="planning", is_tentative=True)]
    nursery.start_soon(replace_job)
    assert (await post(jobs, "/v1/chat/completions", CHAT)).status_code == 200
    assert [request.job for request in jobs.asked] == ["2222"]


async def test_a_stranger_does_not_wait_for_a_model_that_is_coming_back(autojump_clock):
    class Private(Jobs):
        async def tokenize(self, request, caller, proof):
            raise NotAllowed("it is ann's")

    jobs = Private()
    jobs.jobs = [JOBS[1]._replace(usable=False, lacking="the site ams", expected_by=60)]
    assert (await post(jobs, "/v1/chat/completions", {**CHAT, "stream": True})).status_code == 403


async def test_a_model_need_not_be_named_where_there_is_one():
    jobs = Jobs()
    answer = await post(jobs, "/v1/completions", {"prompt": "Say"})
    assert (answer.status_code, answer.json()["error"]["param"]) == (400, "model")
    del jobs.jobs[2]
    assert (await post(jobs, "/v1/completions", {"prompt": "Say"})).json()["model"] == "acme/tiny"


@pytest.mark.parametrize("stream", [False, True])
async def test_a_model_that_waits_for_capacity_says_for_what_and_when_to_ask_again(stream):
    jobs = Jobs()
    jobs.jobs = [JOBS[0]._replace(state="recovering", lacking="38 MiB on any site")]
    answer = await post(jobs, "/v1/chat/completions", {**CHAT, "stream": stream})
    assert (answer.status_code, answer.headers["retry-after"]) == (503, "5")
    assert "waits for 38 MiB on any site" in answer.json()["error"]["message"]


@pytest.mark.parametrize(("back_s", "status", "took_s"), [(8, 200, 8), (60, 503, 20)])
async def test_a_request_waits_for_a_model_that_a_restart_brings_back(autojump_clock, back_s, status, took_s):
    jobs, down = Jobs(), JOBS[0]._replace(state="recovering", lacking="b to start again", expected_by=20)
    jobs.known = lambda caller: [down if trio.current_time() < back_s else JOBS[0]]
    answer = await post(jobs, "/v1/chat/completions", CHAT)
    assert (answer.status_code, round(trio.current_time())) == (status, took_s)


async def test_a_job_that_failed_says_why():
    jobs = Jobs()
    jobs.jobs = [JOBS[0]._replace(state="failed", error=JobFailed("no plan is left"))]
    answer = await post(jobs, "/v1/chat/completions", CHAT)
    assert (answer.status_code, answer.json()["error"]["message"]) == (503, "no plan is left")


# -- refusals


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({**CHAT, "temperature": 1000}, "temperature"),
        ({**CHAT, "temperature": "hot"}, "temperature"),
        ({**CHAT, "n": 0}, "n"),
        ({**CHAT, "n": 1000}, "n"),
        ({"model": "tiny"}, "messages"),
        ({"model": "tiny", "messages": [{"content": "x"}]}, "messages.0.role"),
        ({"model": "tiny", "messages": [{"role": "user", "content": [{"type": "image_url"}]}]}, "messages.0.content"),
        ({**CHAT, "tools": [{"type": "function"}]}, "tools.0.function"),
        (
            {**CHAT, "tools": [TOOL], "tool_choice": {"type": "function", "function": {"name": "sun"}}},
            "tool_choice",
        ),
        ({**CHAT, "tools": [TOOL], "tool_choice": {"function": {"name": []}}}, "tool_choice"),
        ({**CHAT, "response_format": {"type": "xml"}}, "response_format"),
        ({**CHAT, "response_format": {"type": "json_schema", "schema": {"type": "zork"}}}, "response_format"),
        ({**CHAT, "structured_outputs": {"regex": "a("}}, "structured_outputs"),
        ({**CHAT, "regex": "a("}, "regex"),
        ({**CHAT, "priority": 101}, "priority"),
        ({**CHAT, "stop": [1]}, "stop"),
    ],
)
async def test_a_malformed_request_names_its_field(body, field):
    answer = await post(Jobs(), "/v1/chat/completions", body)
    assert answer.status_code == 400
    assert answer.json()["error"]["type"] == "invalid_request_error"
    assert answer.json()["error"]["param"] == field


@pytest.mark.parametrize(
    ("path", "field", "prompt"),
    [
        ("/v1/completions", "prompt", "Why?"),
        ("/v1/chat/completions", "messages", CHAT["messages"]),
        ("/v1/responses", "input", "Why?"),
    ],
)
@pytest.mark.parametrize("stream", [False, True])
async def test_a_prompt_that_is_empty_or_too_long_is_named_by_its_field(path, field, prompt, stream):
    jobs = Jobs()
    jobs.error = context_exceeded("300 tokens", 256)
    for given in (prompt, []):
        answer = await post(jobs, path, {"model": "tiny", field: given, "stream": stream})
        assert (answer.status_code, answer.json()["error"]["param"]) == (400, field)


async def test_what_is_no_json_is_refused():
    async with client(Jobs()) as http:
        for content in (b"", b"{", b"[" * 100_000, b"\xff"):
            assert (await http.post("/v1/chat/completions", content=content)).status_code == 400


@pytest.mark.parametrize(
    ("error", "status", "again"),
    [
        (RequestError("the prompt has 300 tokens: the context of this job holds 256"), 400, None),
        (NotAllowed("ask alice"), 403, None),
        (PeerBusy("try again later"), 429, "1"),
        (from_rpc(RpcFailure(*ending(QuotaExceeded("used up", retry_after_s=12))), "a", "generate", 1.0), 429, "12"),
        (from_rpc(RpcFailure(*ending(PeerBusy("full", retry_after_s=2.5))), "a", "generate", 1.0), 429, "3"),
        (QuotaExceeded("without a time of its own: try again in 12 s"), 429, "1"),
        (PeerUnreachable("leaving"), 503, "5"),
    ],
)
@pytest.mark.parametrize("stream", [False, True])
async def test_an_error_before_the_first_token_has_its_status(error, status, again, stream):
    jobs = Jobs()
    jobs.error = error
    answer = await post(jobs, "/v1/chat/completions", {**CHAT, "stream": stream})
    assert (answer.status_code, answer.headers.get("retry-after")) == (status, again)
    assert answer.json()["error"]["message"] == str(error)


async def test_openais_own_client_reads_on_where_a_stream_had_to_wait():
    class Waiting(Jobs):
        async def generate(self, request, caller, proof):
            async for event in super().generate(request, caller, proof):
                yield event
                yield mesh_pb2.GenerateEvent(waiting_for="another site")

    sent = (await post(Waiting(), "/v1/chat/completions", {**CHAT, "stream": True})).content
    transport = httpx.MockTransport(lambda _: httpx.Response(200, content=sent))
    with openai.OpenAI(base_url="http://a", api_key="any", http_client=httpx.Client(transport=transport)) as api:
        parts = list(api.chat.completions.create(**CHAT, stream=True))
    assert [part.choices[0].delta.content for part in parts] == ["", *WORDS]


async def test_an_error_within_a_stream_is_its_last_event():
    jobs = Jobs()
    jobs.error, jobs.after = JobFailed("no plan is left"), 2
    answer = await post(jobs, "/v1/chat/completions", {**CHAT, "stream": True})
    assert events(answer)[-1]["error"]["message"] == "no plan is left"


async def test_unknown_fields_are_ignored_and_named_once(caplog):
    caplog.set_level(logging.INFO)
    jobs = Jobs()
    async with client(jobs) as http:
        for _ in range(2):
            assert (await http.post("/v1/chat/completions", json={**CHAT, "metadata": {}, "best_of": 1})).is_success
    assert [record.args for record in caplog.records if "ignored" in record.msg] == [("best_of",), ("metadata",)]


# -- who calls


async def test_another_account_of_the_machine_is_a_stranger():
    jobs = Jobs()
    answer = await post(jobs, "/v1/chat/completions", CHAT, same_account=False)
    assert (answer.status_code, answer.json()["error"]["type"]) == (401, "authentication_error")
    assert not jobs.asked


@pytest.mark.parametrize(
    "headers", [{"origin": "https://evil.example"}, {"host": "evil.example"}, {"x-forwarded-for": "203.0.113.7"}]
)
async def test_what_a_page_or_a_proxy_sends_is_not_of_the_account(headers):
    jobs = Jobs()
    async with client(jobs) as http:
        assert (await http.post("/v1/chat/completions", json=CHAT, headers=headers)).status_code in (401, 403)
        allowed = {"origin": "http://localhost:3000", "host": "localhost:9700", "authorization": "Bearer sk-any"}
        assert (await http.post("/v1/chat/completions", json=CHAT, headers=allowed)).status_code == 200


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # httpx leaves its own generator open
async def test_a_body_that_is_too_large_is_refused_before_it_is_read():
    async with client(Jobs()) as http:
        headers = {"content-length": str(MAX_REQUEST_BYTES + 1)}
        answer = await http.post("/v1/chat/completions", content=b"{}", headers=headers)
        assert answer.status_code == 413
        parts = (bytes(1 << 20) for _ in range(9))
        assert (await http.post("/v1/chat/completions", content=aiter_of(parts))).status_code == 413


async def aiter_of(parts):
    for part in parts:
        yield part


async def test_requests_beyond_the_slots_are_told_to_try_again():
    answer = await post(Jobs(), "/v1/chat/completions", CHAT, slots=Slots({**SIZES, "generations": 0}))
    assert (answer.status_code, answer.headers["retry-after"]) == (429, "1")


# -- connections


@asynccontextmanager
async def served(jobs):
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            shutdown = trio.Event()
            run = partial(serve, application(jobs), "127.0.0.1:0", shutdown=shutdown)
            yield await nursery.start(run)
            shutdown.set()


async def connected(address, body, more=""):
    """A connection on which a chat has just been asked for, with `more` headers."""
    host, _, port = address.rpartition(":")
    stream, said = await trio.open_tcp_stream(host, int(port)), json.dumps(body)
    head = f"POST /v1/chat/completions HTTP/1.1\r\nHost: localhost\r\n{more}Content-Length: {len(said)}\r\n\r\n"
    await stream.send_all((head + said).encode())
    return stream


@pytest.mark.parametrize("streams", [False, True])
async def test_a_client_that_goes_away_ends_its_request(streams):
    jobs = Jobs()
    jobs.endless = True
    async with served(jobs) as address:
        async with await connected(address, {**CHAT, "stream": streams}) as stream:
            if streams:
                assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")
            while not jobs.asked:
                await trio.sleep(0.01)
        await jobs.ended.wait()


@pytest.mark.parametrize("streams", [False, True])
async def test_a_connection_ends_after_its_answer_or_when_it_is_idle(streams, monkeypatch):
    monkeypatch.setattr("mesh.daemon.http.server._KEEP_ALIVE_S", 0.3)
    async with served(Jobs()) as address:
        for more in ("Connection: close\r\n", ""):
            async with await connected(address, {**CHAT, "stream": streams}, more) as stream:
                answer = b"".join([each async for each in stream])  # until the peer closes it
            assert b"wide" in answer


async def test_a_body_that_does_not_come_ends_its_request(monkeypatch):
    monkeypatch.setattr("mesh.daemon.http.middleware._READ_S", 0.2)
    async with served(Jobs()) as address:
        host, _, port = address.rpartition(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(b"POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{")
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 408")


async def test_many_requests_of_the_account_are_served_at_once():
    async with (
        served(Jobs()) as address,
        httpx.AsyncClient(limits=httpx.Limits(max_connections=200), timeout=60) as http,
    ):
        statuses = []

        async def ask():
            statuses.append((await http.post(f"http://{address}/v1/chat/completions", json=CHAT)).status_code)

        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(ask)
    assert statuses == [200] * 100


# -- what goes on after a broken connection


def blocks(answer):
    """The events of a stream as they are sent, by id."""
    text = re.sub(r'"created(_at)?":[0-9]+|^:.*\n', "", answer.text, flags=re.MULTILINE)
    found = [block for block in text.split("\n\n") if block.startswith("id: ")]
    return {block.partition("\n")[0].removeprefix("id: "): block for block in found}


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/chat/completions", {"messages": [{"role": "user", "content": "x"}], "n": 2}),
        ("/v1/completions", {"prompt": "x", "echo": True}),
        ("/v1/responses", {"input": "x"}),
    ],
)
async def test_a_client_that_names_its_last_event_gets_what_follows_and_nothing_twice(path, body):
    jobs, body = Jobs(), {**body, "model": "acme/tiny", "stream": True}
    async with client(jobs) as http:
        whole = blocks(await http.post(path, json=body))
        assert len(whole) > 4
        asked = {(request.request, request.sampling) for request in jobs.asked}
        for last in whole:
            again = blocks(await http.post(path, json=body, headers={"last-event-id": last}))
            had = list(whole)[: list(whole).index(last) + 1]
            if body.get("n") != 2:  # the choices of another answer come in another order
                assert again == {name: whole[name] for name in whole if name not in had}
        assert {(request.request, request.sampling) for request in jobs.asked} == asked
        refused = await http.post(path, json=body, headers={"last-event-id": "7"})
        assert refused.status_code == 400 and "Last-Event-ID '7'" in refused.json()["error"]["message"]
