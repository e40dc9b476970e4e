"""A resumed stream goes on with the text that its client has, or fails."""

import json
import re

import pytest

from tests.support.http.scripted import ScriptedJob, write_tokenizer

CHAT = {"messages": [{"role": "user", "content": "Rain?"}], "max_tokens": 200}
BODIES = {"/v1/chat/completions": {**CHAT, "n": 2}, "/v1/messages": CHAT, "/v1/responses": {"input": "Rain?"}}


@pytest.mark.parametrize("path", BODIES)
async def test_an_answer_that_now_begins_differently_is_not_spliced(tmp_path, path):
    job, body = ScriptedJob(write_tokenizer(tmp_path), "abcdefgh"), {**BODIES[path], "model": "tiny", "stream": True}
    async with job.http() as http:
        first = await http.post(path, json=body)
        last = re.findall(r'^id: (.*)\n(?:event.*\n)?data: .*:"e"', first.text, re.MULTILINE)[0]
        for job.script, goes_on in (("abXdeZ", False), ("abcdXZ", False), ("a", False), ("abcdeZ", True)):
            again = await http.post(path, json=body, headers={"last-event-id": last})
            assert ("begins differently" not in again.text) == goes_on, job.script
            if body.get("n") is None:  # else one choice may be ahead, and go on before the other is compared
                assert (again.status_code, '"Z"' in again.text) == (200 if goes_on else 400, goes_on)


async def test_the_last_event_of_a_resumed_response_has_the_calls_that_were_sent(tmp_path):
    job = ScriptedJob(write_tokenizer(tmp_path), '<tool_call>{"name": "f", "arguments": {}}</tool_call>')
    body = {"input": "x", "stream": True, "tools": [{"type": "function", "name": "f", "parameters": {}}]}
    async with job.http() as http:
        first = await http.post("/v1/responses", json=body)
        last = re.findall("^id: (.*)", first.text, re.MULTILINE)[-1]
        again = await http.post("/v1/responses", json=body, headers={"last-event-id": last})
    outputs = [json.loads(re.findall("^data: ({.*)", each.text, re.MULTILINE)[-1]) for each in (first, again)]
    assert outputs[0]["response"]["output"] == outputs[1]["response"]["output"]
    assert outputs[0]["response"]["output"][0]["type"] == "function_call"
