"""The peer that a client asks counts each request once, and logs it without its text."""

import json
import logging
import shlex
from dataclasses import replace

import pytest
import trio

from mesh.app.messages import KEPT, MessageLog, open_log
from mesh.common.logs import REQUEST_LOG
from mesh.daemon.accounting.accountant import MAX_MODELS, STRANGER_LINES, Accountant
from mesh.daemon.accounting.totals import BOUNDS_S
from mesh.daemon.http.errors import status_of
from mesh.errors import BY_CODE, IdentityError, JobCancelled, PeerBusy, QuotaExceeded
from mesh.identity.users.tokens import LOCAL
from mesh.wire.v1.mesh_pb2 import GenerateEvent, GenerateRequest, PooledOutput
from tests.support.http.scripted import ScriptedJob, write_tokenizer

CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "Secret?"}], "max_tokens": 50}


@pytest.fixture(name="job")
def _job(tmp_path, caplog):
    caplog.set_level(logging.INFO, REQUEST_LOG)
    job = ScriptedJob(write_tokenizer(tmp_path), "Hidden.", context=100)
    job.usage = []
    job.accountant.on_usage = lambda *booked: job.usage.append(booked)
    return job


def counted(accountant):
    return {(model, *key): n for model, totals in accountant.totals.items() for key, n in totals.requests.items()}


def lines(caplog):
    texts = (record.getMessage() for record in caplog.records if record.name == REQUEST_LOG)
    return [dict(field.split("=", 1) for field in shlex.split(text)[1:]) for text in texts]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/responses", "/v1/messages", "/api/chat"])
async def test_an_answer_in_any_api_is_counted_and_logged_once_under_its_id(job, caplog, path, stream):
    body = {"model": "tiny", "input": "Secret?"} if path == "/v1/responses" else CHAT
    async with job.http() as http:
        answer = await http.post(path, json={**body, "stream": stream}, headers={"x-request-id": "order/7"})
        await http.get("/v1/models")
    (line,) = lines(caplog)
    assert answer.headers["x-request-id"] == line["id"] == "order/7"
    assert (line["user"], line["model"], line["job"], line["tokens"]) == ("local@here", "tiny", "1111", "8")
    assert line["completion"] == "-" if path == "/api/chat" else f'"{line["completion"]}"' in answer.text
    assert "Secret" not in caplog.text and "Hidden" not in caplog.text
    assert counted(job.accountant) == {("tiny", "answered", "stop"): 1}
    assert job.usage == [("local@here", int(line["prompt_tokens"]), 8)]


async def test_several_choices_are_one_request_whose_prompt_counts_once(job):
    async def generate(request, caller, credential):
        yield GenerateEvent(prompt_tokens=200)
        cached = 0 if request.request.endswith(("-2", "-7")) else 199  # any choice may be the first at the ring
        timings = json.dumps({"cached": cached, "ring": "r1"})
        yield GenerateEvent(token_ids=[1], finish_reason="length", timings_json=timings)

    job.generate = generate
    answer = await job.post("/v1/completions", prompt=["a", "b"], n=4)
    assert answer.json()["usage"]["prompt_tokens_details"] == {"cached_tokens": 0}
    totals = job.accountant.totals["tiny"]
    assert (totals.prompt_tokens, totals.looked_up_tokens, totals.cached_tokens, totals.tokens) == (400, 400, 0, 8)
    assert totals.finished == {"length": 1} and sum(totals.first_token.counts) == sum(totals.whole.counts) == 1
    assert job.usage == [("local@here", 400, 8)]


async def test_refusals_are_counted_by_cause_and_an_unknown_name_is_no_label(job, caplog):
    async with job.http() as http, job.http(same_account=False) as stranger:
        answers = [
            await http.post("/v1/completions", json={"model": "no such\nmodel user=root", "prompt": "x"}),
            await http.post("/v1/completions", json={"prompt": "x" * 200}),
            await http.post("/v1/completions", content=b"{"),
            await http.post("/v1/completions", json={}, headers={"origin": "https://page.example"}),
            await stranger.post("/v1/completions", json={}),
        ]
        assert (await http.get("/nothing", headers={"x-request-id": "a"})).headers["x-request-id"] == "a"
    assert [each.status_code for each in answers] == [404, 400, 400, 403, 401]
    assert counted(job.accountant) == {
        ("tiny", "refused", "context_length_exceeded"): 1,
        **{("", "refused", cause): 1 for cause in ("job-not-found", "request", "not-allowed", "identity")},
    }
    assert [line["id"] for line in lines(caplog)] == [each.headers["x-request-id"] for each in answers]
    assert lines(caplog)[0]["user"] == "local@here" and not job.usage


async def test_a_user_with_the_wrong_role_is_named_in_the_log(job, caplog):
    async with job.http(
        same_account=False, admit=lambda key: replace(LOCAL, kind="user", name="olga", role="observe")
    ) as http:
        assert (await http.post("/v1/chat/completions", json=CHAT)).status_code == 403
    assert [(line["user"], line["cause"]) for line in lines(caplog)] == [("olga", "not-allowed")]


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (JobCancelled("cancelled"), ("failed", "job-cancelled")),
        (QuotaExceeded("spent"), ("refused", "quota")),
        (PeerBusy("full"), ("refused", "busy")),
        (KeyError("bug"), ("failed", "internal")),
    ],
)
async def test_a_stream_that_is_cut_counts_with_its_cause_and_its_tokens(job, error, outcome):
    async def generate(request, caller, credential):
        yield GenerateEvent(prompt_tokens=5)
        yield GenerateEvent(token_ids=[1], text="a")
        raise error

    job.generate = generate
    await job.post("/v1/completions", prompt="x", stream=True)
    assert counted(job.accountant) == {("tiny", *outcome): 1} and job.usage == [("local@here", 5, 1)]


async def test_what_is_refused_has_a_status_of_the_400s():
    accountant = Accountant()
    for kind in BY_CODE.values():
        accountant.refuse(None, kind("why"))
    refused = {cause for _, outcome, cause in counted(accountant) if outcome == "refused"}
    assert refused == {code for code, kind in BY_CODE.items() if status_of(kind("why")) < 500}


@pytest.mark.parametrize("given", [b'a b="c"\\', b"a\r\nset-cookie: b", "é\u2028".encode(), b"x" * 9000, b"a=b"])
async def test_no_id_forges_a_field_a_line_or_a_header(job, caplog, given):
    async with job.http() as http, open_log() as log:
        answer = await http.post("/v1/chat/completions", json=CHAT, headers={b"x-request-id": given})
    echoed, (line,) = answer.headers["x-request-id"], lines(caplog)
    assert echoed == line["id"] and len(echoed) <= 128 and all("!" <= each <= "~" for each in echoed)
    assert [(each["request"], each["job"]) async for each in log.read(9, follow=False)] == [(echoed, "1111")]


async def test_times_count_from_the_arrival_and_a_batch_shares_its_gap(caplog, autojump_clock):
    caplog.set_level(logging.INFO, REQUEST_LOG)
    accountant = Accountant("here", lambda job: "tiny")
    with accountant.request("") as record:
        await trio.sleep(7)  # for the model
        record.set_job("1111")
        (choice,) = record.begin([GenerateRequest()])
        for after_s, tokens in ((1, 0), (2, 1), (0.08, 4), (0.08, 4)):
            await trio.sleep(after_s)
            for event in [GenerateEvent(token_ids=[1])] * tokens or [GenerateEvent(prompt_tokens=3)]:
                choice.add(event, trio.current_time())
        choice.add(GenerateEvent(finish_reason="stop", timings_json='{"ring": "r1"}'), trio.current_time())
    (line,), gap = lines(caplog), accountant.totals["tiny"].gap
    assert [line[key] for key in ("ring", "queue_s", "prefill_s", "decode_s")] == ["r1", "8.000", "2.000", "0.160"]
    assert gap.counts[BOUNDS_S.index(0.025)] == sum(gap.counts) == 8 and gap.sum_s == pytest.approx(0.16)


async def test_a_hang_up_keeps_its_tokens_and_nothing_repeated_after_a_failover_counts_twice():
    accountant = Accountant("here", lambda job: job)
    outputs = [GenerateEvent(output=PooledOutput(index=index, prompt_tokens=4)) for index in (1, 0, 1)]
    for job, request, events in (
        ("new", GenerateRequest(), [GenerateEvent(prompt_tokens=4), GenerateEvent(token_ids=[1])] * 2),
        ("resumed", GenerateRequest(received=[1]), [GenerateEvent(prompt_tokens=4), GenerateEvent(token_ids=[1])]),
        ("pooled", GenerateRequest(inputs={}), [GenerateEvent(prompt_tokens=4), *outputs]),
    ):
        with trio.move_on_after(0), accountant.request("") as record:
            record.set_job(job)
            (choice,) = record.begin([request])
            for event in events:
                choice.add(event, trio.current_time())
            await trio.sleep_forever()
    assert counted(accountant) == {(job, "abandoned", "hang-up"): 1 for job in ("new", "resumed", "pooled")}
    tokens = {model: (totals.prompt_tokens, totals.tokens) for model, totals in accountant.totals.items() if model}
    assert tokens == {"new": (4, 2), "resumed": (0, 1), "pooled": (8, 0)}


async def test_series_and_the_lines_of_strangers_are_bounded(caplog, autojump_clock):
    caplog.set_level(logging.INFO, REQUEST_LOG)
    accountant = Accountant("here", lambda job: job)
    for number in range(MAX_MODELS + 9):
        with accountant.request("") as record:
            record.set_job(str(number))
    assert counted(accountant)["other", "abandoned", "hang-up"] == 9 and len(lines(caplog)) == STRANGER_LINES
    await trio.sleep(60)
    accountant.refuse(None, IdentityError("no key"))
    assert len(lines(caplog)) == STRANGER_LINES + 1


async def test_the_lines_of_a_busy_peer_push_no_other_message_out():
    log = MessageLog()
    for number in range(3 * KEPT):
        log.add({"from": "mesh.app" if number in (0, 1, 2) else REQUEST_LOG, "number": number})
    for last, numbers in ((0, []), (4, [1, 2, 5998, 5999]), (8, [0, 1, 2, *range(5995, 6000)])):
        assert [each["number"] async for each in log.read(last, follow=False)] == numbers
    following = log.read(1, follow=True)
    assert (await anext(following))["number"] == 2
    for number, source in enumerate((REQUEST_LOG, "mesh.app", REQUEST_LOG)):
        log.add({"from": source, "number": -number})
    assert [(await anext(following))["number"] for _ in range(3)] == [0, -1, -2]
    await following.aclose()
