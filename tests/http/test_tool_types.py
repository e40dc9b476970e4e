"""A tool that the client runs reaches the model or is refused. Only those that a provider would run are left out."""

import json

import pytest
from openai.types.chat import ChatCompletion
from openai.types.responses import Response, ResponseStreamEvent
from pydantic import TypeAdapter

from tests.support.http.scripted import ScriptedJob, write_tokenizer

CHAT, RESPONSES = "/v1/chat/completions", "/v1/responses"
USER = {"role": "user", "content": "Rain?"}
PATCH = '*** Begin Patch\n+say("hi")\n*** End Patch'
LARK = {"syntax": "lark", "definition": "start: PATCH_LINES"}
RAIN = {"type": "function", "name": "rain"}
SEARCH = {"type": "tool_search", "execution": "client", "parameters": {"properties": {"query": {"type": "string"}}}}


def call(name, **arguments):
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"


@pytest.fixture
def job(tmp_path):
    return ScriptedJob(write_tokenizer(tmp_path), call("apply_patch", input=PATCH))


def events_of(answer):
    return [json.loads(line[6:]) for line in answer.text.split("\n") if line.startswith("data: {")]


@pytest.mark.parametrize(
    "tool",
    [
        {"type": "custom", "custom": {"name": "apply_patch", "format": {"type": "grammar", "grammar": LARK}}},
        {"type": "custom", "name": "apply_patch", "format": {"type": "grammar", **LARK}},
    ],
    ids=["nested", "flat"],
)
async def test_a_chats_custom_tool_is_shown_with_its_grammar_and_called_with_its_text(job, tool):
    choice = {"type": "custom", "custom": {"name": "apply_patch"}}
    whole = await job.post(CHAT, messages=[USER], tools=[tool], tool_choice=choice)
    (called,) = ChatCompletion.model_validate(whole.json()).choices[0].message.tool_calls
    assert (called.type, called.custom.name, called.custom.input) == ("custom", "apply_patch", PATCH)
    assert '"name": "apply_patch"' in job.prompt and "start: PATCH_LINES" in job.prompt
    parts = events_of(await job.post(CHAT, messages=[USER], tools=[tool], stream=True))
    (streamed,) = (each for part in parts for each in part["choices"][0]["delta"].get("tool_calls", ()))
    assert streamed["custom"] == {"name": "apply_patch", "input": PATCH}


async def test_a_responses_custom_tool_is_called_with_its_text_and_the_call_returns_as_it_was_written(job):
    tools = [{"type": "custom", "name": "apply_patch", "description": "Edits files."}]
    events = events_of(await job.post(RESPONSES, input=[USER], tools=tools, stream=True))
    assert "Edits files." in job.prompt
    events = list(map(TypeAdapter(ResponseStreamEvent).validate_python, events))
    assert [each.delta for each in events if each.type == "response.custom_tool_call_input.delta"] == [PATCH]
    (item,) = events[-1].response.output
    assert (item.type, item.name, item.input) == ("custom_tool_call", "apply_patch", PATCH)
    result = {"type": "custom_tool_call_output", "call_id": item.call_id, "output": "Done."}
    await job.post(RESPONSES, input=[USER, item.to_dict(), result], tools=tools)
    assert job.script in job.prompt and "Done." in job.prompt


async def test_a_custom_tool_in_a_namespace_keeps_its_namespace(job):
    job.script = call("files__edit", input="x")
    tools = [{"type": "namespace", "name": "files", "tools": [{"type": "custom", "name": "edit"}]}]
    (item,) = Response.model_validate((await job.post(RESPONSES, input="?", tools=tools)).json()).output
    assert (item.type, item.namespace, item.name, item.input) == ("custom_tool_call", "files", "edit", "x")


@pytest.mark.parametrize(("text", "is_allowed"), [("42", True), ("42 km", False)])
async def test_the_model_is_held_to_a_custom_tools_regular_expression(job, text, is_allowed):
    job.script = call("count", input=text)
    tools = [
        {"type": "custom", "name": "count", "format": {"type": "grammar", "syntax": "regex", "definition": r"\d+"}}
    ]
    await job.post(RESPONSES, input="?", tools=tools, tool_choice={"type": "custom", "name": "count"})
    assert (not job.masked) == is_allowed


async def test_the_tools_that_a_clients_search_finds_reach_the_model(job):
    job.script = call("tool_search", query="rain")
    (item,) = Response.model_validate((await job.post(RESPONSES, input="?", tools=[SEARCH])).json()).output
    assert (item.type, item.execution, item.arguments) == ("tool_search_call", "client", {"query": "rain"})
    found = {"type": "tool_search_output", "call_id": item.call_id, "tools": [RAIN]}
    job.script = call("rain")
    answer = await job.post(RESPONSES, input=[USER, *[item.to_dict(), found] * 2], tools=[SEARCH])
    assert [each["name"] for each in answer.json()["output"]] == ["rain"]
    assert [tool["function"]["name"] for tool in json.loads(job.message.chat.tools_json)] == ["tool_search", "rain"]


@pytest.mark.parametrize("kind", ["web_search", "web_search_preview", "file_search", "mcp", "code_interpreter"])
async def test_a_tool_that_a_provider_would_run_is_left_out_unless_it_is_demanded(job, kind):
    hosted = {"type": kind}
    assert (await job.post(RESPONSES, input="?", tools=[hosted, RAIN])).is_success and kind not in job.prompt
    for tools, choice in (
        ([hosted, RAIN], hosted),
        ([hosted, RAIN], hosted | {"name": "rain"}),
        ([hosted], "required"),
        ([hosted, RAIN], {"type": "allowed_tools", "mode": "required", "tools": [hosted]}),
    ):
        error = (await job.post(RESPONSES, input="?", tools=tools, tool_choice=choice)).json()["error"]
        assert error["param"] == "tool_choice" and f"nothing here runs {kind}" in error["message"]


@pytest.mark.parametrize(
    ("path", "tool"),
    [
        (RESPONSES, {"type": "local_shell"}),
        (RESPONSES, {"type": "apply_patch"}),
        (RESPONSES, {"type": "computer_use_preview"}),
        ("/v1/messages", {"type": "bash_20250124", "name": "bash"}),
        ("/v1/messages", {"type": "text_editor_20250728", "name": "edit"}),
        (CHAT, {"type": "funktion"}),
    ],
)
async def test_a_clients_tool_without_a_schema_is_refused(job, path, tool):
    answer = await job.post(path, **{"input" if path == RESPONSES else "messages": [USER]}, tools=[tool])
    assert answer.status_code == 400 and tool["type"] in answer.json()["error"]["message"]
