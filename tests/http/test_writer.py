"""Generated requests to every API at once, through the real server in virtual time.

h11 judges the bytes, and each API's own client library what they mean. The times are those of the manual.
"""

import json
import random
import socket
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import count, pairwise
from unittest.mock import AsyncMock

import anthropic
import h11
import httpx
import httpx2
import ollama
import openai
import pytest
import trio
from openai.types.responses import ResponseInProgressEvent

from mesh.daemon.http.answers import OPENAI_STREAM
from mesh.daemon.http.anthropic import Anthropic
from mesh.daemon.http.app import app_of
from mesh.daemon.http.errors import described
from mesh.daemon.http.middleware import AuthMiddleware
from mesh.daemon.http.ollama import Ollama
from mesh.daemon.http.openai import OpenAI
from mesh.daemon.http.server import serve
from mesh.daemon.http.writer import ResponseWriter
from mesh.daemon.services.open_calls import OpenCalls
from mesh.daemon.services.slots import Slots
from mesh.daemon.trust.guard import Guard
from mesh.errors import DeadlineExceeded, JobFailed, NotAllowed, QuotaExceeded, RequestError
from mesh.frontend.bodies import read
from mesh.names.entries import JobLocation
from mesh.wire.v1 import mesh_pb2

CHAT = {"messages": [{"role": "user", "content": "Rain?"}]}
BODIES = {
    "/v1/chat/completions": CHAT,
    "/v1/completions": {"prompt": "Rain?"},
    "/v1/responses": {"input": "Rain?"},
    "/v1/messages": {**CHAT, "max_tokens": 9},
    "/api/chat": CHAT,
    "/api/generate": {"prompt": "Rain?"},
}
STATUSES = {
    RequestError: 400,
    NotAllowed: 403,
    QuotaExceeded: 429,
    JobFailed: 503,
    DeadlineExceeded: 504,
    KeyError: 500,
}
WORDS = ("It", " rains", " here.")
#: What a request may wait for, and fail in.
STEPS = ("parse", "turn", "load", *WORDS)


@dataclass
class Case:
    """One request, what happens to it at the peer, and what its client receives."""

    path: str
    stream: bool
    choices: int
    waits_s: dict[str, float]
    fails_in: str | None
    error: type[Exception]
    status: int = 0
    content_type: bytes = b""
    is_whole: bool = False
    #: Each part of the body, after the seconds since the request.
    parts: list[tuple[float, bytes]] = field(default_factory=list)

    @classmethod
    def drawn(cls, draw):
        path = draw.choice(list(BODIES))
        return cls(
            path,
            stream=draw.random() < 0.7,
            choices=draw.randint(1, 3) if path.endswith("completions") else 1,
            waits_s={step: draw.choice((0, 0, 0, 0, 2, 6, 20, 26)) for step in STEPS},
            fails_in=draw.choice(STEPS) if draw.random() < 0.5 else None,
            error=draw.choice(list(STATUSES)),
        )

    @property
    def body(self):
        return b"".join(part for _, part in self.parts)

    async def step(self, name, *, may_fail=True):
        await trio.sleep(self.waits_s[name])
        if name == self.fails_in and may_fail:
            raise self.error("it went wrong")


class Peer:
    """Has one model for each case, which its request has to start."""

    def __init__(self, cases):
        self.cases = cases
        self.jobs = []
        self.choices = Counter()

    async def read(self, kind, body, response_id):
        await self.cases[json.loads(body)["model"]].step("parse")
        return read(kind, body, response_id)

    async def names(self, caller):
        return list(self.cases)

    async def start(self, name, caller, *requests):
        await self.cases[name].step("turn")
        self.jobs.append(JobLocation(name, (name,), "", "loading", own=True, mine=True, usable=True))
        return name

    def known(self, caller):
        return self.jobs

    async def generate(self, request, caller, credential):
        case = self.cases[request.job]
        self.choices[request.job] += 1
        is_last_choice = self.choices[request.job] == case.choices
        if is_last_choice:  # the others are admitted before it, and answer meanwhile
            await case.step("load")
        yield mesh_pb2.GenerateEvent(prompt_tokens=5)
        for word in WORDS:
            await case.step(word, may_fail=is_last_choice)
            yield mesh_pb2.GenerateEvent(text=word, token_ids=[1], finish_reason="stop" * (word == WORDS[-1]))

    def app(self):
        auth = AuthMiddleware(Guard(None), Slots(), OpenCalls())
        apis = [api(self, self.read, self) for api in (OpenAI, Anthropic, partial(Ollama, library=None))]
        return app_of([route for api in apis for route in api.routes(auth)])


async def ask(stream, model, case):
    """Send a case's request, and record its response. h11 raises if that is no valid HTTP."""
    several = {"n": case.choices} if case.choices > 1 else {}
    body = json.dumps({**BODIES[case.path], **several, "model": model, "stream": case.stream}).encode()
    client = h11.Connection(h11.CLIENT)
    headers = [("host", "localhost"), ("content-length", str(len(body)))]
    request = h11.Request(method="POST", target=case.path, headers=headers)
    await stream.send_all(b"".join(map(client.send, (request, h11.Data(data=body), h11.EndOfMessage()))))
    began = trio.current_time()
    while not isinstance(event := client.next_event(), h11.EndOfMessage):
        if isinstance(event, h11.Response):
            case.status = event.status_code
            case.content_type = dict(event.headers)[b"content-type"]
        elif isinstance(event, h11.Data):
            case.parts.append((trio.current_time() - began, bytes(event.data)))
        elif data := await stream.receive_some():
            client.receive_data(data)
        else:
            return
    case.is_whole = True
    assert not client.trailing_data[0]


def streamed_texts(case):
    """The text of each choice, as the API's own library reads it from the case's stream."""
    body = {"model": "any", **BODIES[case.path]}
    if case.path.startswith("/api/"):
        transport = httpx.MockTransport(lambda _: httpx.Response(200, content=case.body))
        api = ollama.Client("http://localhost", transport=transport)
        if case.path == "/api/chat":
            return ["".join(part.message.content for part in api.chat(**body, stream=True))]
        return ["".join(part.response for part in api.generate(**body, stream=True))]
    transport = httpx2.MockTransport(lambda _: httpx2.Response(200, content=case.body))
    settings = {"base_url": "http://localhost", "api_key": "any", "http_client": httpx2.Client(transport=transport)}
    if case.path == "/v1/messages":
        with anthropic.Anthropic(**settings).messages.stream(**body) as stream:
            return [stream.get_final_text()]
    api = openai.OpenAI(**settings)
    if case.path == "/v1/responses":
        with api.responses.stream(**body) as stream:
            return [stream.get_final_response().output_text]
    texts = [""] * case.choices
    roles = [""] * case.choices
    is_chat = "messages" in body
    for chunk in (api.chat if is_chat else api).completions.create(**body, stream=True):
        (choice,) = chunk.choices
        texts[choice.index] += choice.delta.content if is_chat else choice.text
        if is_chat:
            roles[choice.index] += choice.delta.role or ""
            assert roles[choice.index] == "assistant"
    return texts


def longest_silence_s(case, mark=b""):
    """The longest time between parts of the body that contain `mark`."""
    times_s = [case.parts[0][0], *(at_s for at_s, part in case.parts if mark in part)]
    return max(later - earlier for earlier, later in pairwise(times_s))


def judge(case):
    begins_s = 5 if case.stream else 25
    assert case.parts[0][0] <= begins_s and longest_silence_s(case) <= (1 if case.stream else 5)
    message = "its log says why" if case.error is KeyError else "it went wrong"
    if case.fails_in:
        failed_s = sum(case.waits_s[step] for step in STEPS[: STEPS.index(case.fails_in) + 1])
        after_an_event = WORDS[1:] if case.path.startswith("/api/") else WORDS  # Ollama has no opening event
        if failed_s < begins_s and not (case.stream and case.fails_in in after_an_event):
            assert case.status == STATUSES[case.error] and case.is_whole
            assert message in str(json.loads(case.body)["error"])
            return
    assert case.status == 200
    if not case.stream:
        assert case.is_whole == (not case.fails_in)
        assert (message if case.fails_in else "".join(WORDS)) in str(json.loads(case.body))
        return
    assert case.is_whole and (b"ndjson" if case.path.startswith("/api/") else b"event-stream") in case.content_type
    assert longest_silence_s(case, b"{") <= (20 if case.path.endswith("completions") else 5)
    errors = (openai.APIError, anthropic.APIError, ollama.ResponseError)
    with pytest.raises(errors, match=message) if case.fails_in else nullcontext():
        assert streamed_texts(case) == ["".join(WORDS)] * case.choices
    if case.path == "/v1/responses":
        judge_responses_events(case)


def judge_responses_events(case):
    events = [json.loads(line[6:]) for line in case.body.splitlines() if line.startswith(b"data: {")]
    assert [event["sequence_number"] for event in events] == list(range(len(events)))
    assert [event for event in events if event["type"] == "response.created"] == events[:1]
    assert events[-1]["type"] == ("response.failed" if case.fails_in else "response.completed")
    text = ""
    for event in events:
        text += event.get("delta", "")
        if event["type"] == "response.in_progress":
            assert ResponseInProgressEvent.model_validate(event).response.output_text == text


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.in_ci(rows=1)
@pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")  # openai's word on text completions
async def test_concurrent_responses_are_valid_never_silent_and_end_as_their_clients_expect(
    seed, autojump_clock, nursery, monkeypatch, tmp_path
):
    draw = random.Random(seed)
    cases = {f"model-{number}": Case.drawn(draw) for number in range(80)}
    waiting = list(cases.items())
    monkeypatch.chdir(tmp_path)  # the path of a Unix socket has to be short
    numbers = count()

    async def bound(bind):
        """Unlike TCP, a Unix socket has delivered its data before the clock can jump."""
        listener = socket.socket(socket.AF_UNIX)
        listener.bind("server")
        listener.listen()
        return listener

    async def client():
        while waiting:
            own = socket.socket(socket.AF_UNIX)
            own.bind(f"client-{next(numbers)}")
            own.connect("server")
            async with trio.SocketStream(trio.socket.from_stdlib_socket(own)) as stream:
                while waiting:
                    model, case = waiting.pop()
                    await ask(stream, model, case)
                    if not case.is_whole:
                        break

    monkeypatch.setattr("mesh.daemon.http.server._bound", bound)
    monkeypatch.setattr("mesh.daemon.http.server.same_account", AsyncMock(return_value=True))
    await nursery.start(serve, Peer(cases).app(), "")
    async with trio.open_nursery() as clients:
        for _ in range(30):
            clients.start_soon(client)
    for case in cases.values():
        judge(case)


async def test_a_client_that_reads_nothing_holds_up_the_answer_and_no_task_for_ever(autojump_clock):
    async def send(message):
        await trio.sleep_forever()

    writer = ResponseWriter(send, described, may_pad=True)
    written_bytes = 0

    async def answer():
        nonlocal written_bytes
        writer.stream(OPENAI_STREAM)
        with trio.fail_after(60):
            for _ in range(1000):
                await writer.write("x" * 1000)
                written_bytes += 1000

    with trio.fail_after(120):
        await writer.run(answer)
    assert 0 < written_bytes < 200_000
