"""What changes an answer is honoured or refused, and the chats of agents fit templates that expect less."""

import json

import pytest

from mesh.daemon.http.ollama import Ollama
from mesh.errors import CONTEXT_EXCEEDED, RequestError, context_exceeded
from mesh.frontend.bodies import read
from mesh.protocol.modelfile import Modelfile
from mesh.rpc.errors import RpcFailure, from_rpc
from mesh.sampling import SamplingParams
from mesh.wire.errors import ending
from mesh.wire.v1 import mesh_pb2
from tests.support.http.scripted import CHATML, CONTEXT, ScriptedJob, write_tokenizer

PATH = "/v1/chat/completions"
USER = {"role": "user", "content": "Rain?"}
RAIN = {"type": "function", "function": {"name": "rain", "parameters": {"properties": {"town": {"type": "string"}}}}}
CALL = '<tool_call>\n{"name": "rain", "arguments": {"town": "Oslo"}}\n</tool_call>'
THINK = ["<think>", "</think>"]
#: As strict as Qwen3.5's and Gemma's together.
STRICT = (
    "{% for m in messages %}"
    "{% if m.role == 'system' and not loop.first %}{{ raise_exception('system first') }}{% endif %}"
    "{% if not loop.first and m.role == loop.previtem.role == 'user' %}{{ raise_exception('alternate') }}{% endif %}"
    "[{{ m.role }}]{{ m.content }}{% for call in m.tool_calls or [] %}CALLS{% endfor %}{% endfor %}{{ tools or '' }}"
)


@pytest.fixture(name="job_of")
def _job_of(tmp_path):
    return lambda script="Yes.", *template, **more: ScriptedJob(write_tokenizer(tmp_path, *template, **more), script)


def history(*arguments):
    calls = [{"id": f"c{at}", "function": {"name": "rain", "arguments": each}} for at, each in enumerate(arguments)]
    results = [{"role": "tool", "tool_call_id": call["id"], "content": f"wet{call['id']}"} for call in calls]
    return [USER, {"role": "assistant", "content": None, "tool_calls": calls}, *results]


@pytest.mark.parametrize(
    "off",
    [
        {"chat_template_kwargs": {"enable_thinking": False}},
        {"chat_template_kwargs": {"thinking": False}},
        {"reasoning_effort": "none"},
        {"reasoning": {"effort": "none"}},
        {"thinking": {"type": "disabled"}},
        {"enable_thinking": False},
    ],
)
@pytest.mark.parametrize(
    "end",
    [
        "{% if enable_thinking is false %}<think></think>\n\n{% endif %}",
        "<think>{% if thinking is false %}</think>\n\n{% endif %}",
        "<think>",
    ],
)
async def test_reasoning_can_be_switched_off(job_of, off, end):
    job = job_of("Yes.", CHATML + end, added=THINK)
    await job.chat()
    assert "</think>" not in job.prompt
    assert await job.chat(**off) == ("", "Yes.", [], "stop")
    assert job.prompt.endswith("assistant\n<think></think>\n\n")


async def test_variables_and_the_nearest_effort_reach_the_template(job_of):
    check = "{% if reasoning_effort not in ['none', 'high'] %}{{ raise_exception('effort') }}{% endif %}"
    job = job_of(
        "Yes.",
        "{% set reasoning_effort = reasoning_effort or 'none' %}"
        + check
        + "{{ reasoning_effort }} {{ tone }} "
        + CHATML,
    )
    await job.chat(reasoning_effort="medium", chat_template_kwargs={"tone": "dry"})
    assert job.prompt.startswith("high dry ")


async def test_the_last_message_can_be_continued(job_of):
    job = job_of(" Paris")
    begun = {"role": "assistant", "content": "The capital is"}
    assert await job.chat([USER, begun], continue_final_message=True) == ("", " Paris", [], "stop")
    assert job.prompt.endswith("Rain?<|im_end|>\n<|im_start|>assistant\nThe capital is")
    await job.chat(add_generation_prompt=False)
    assert job.prompt.endswith("Rain?<|im_end|>\n")
    job.script = ".</think>Yes."
    begun["content"] = "<think>Hm"
    assert await job.chat([USER, begun], continue_final_message=True) == (".", "Yes.", [], "stop")


async def test_a_mark_in_the_users_words_opens_no_reasoning(job_of):
    job = job_of("Yes.", "{{ messages[0].content }}|", added=THINK)
    assert await job.chat([{"role": "user", "content": "<think>"}]) == ("", "Yes.", [], "stop")


async def test_special_tokens_are_added_unless_that_is_refused(job_of):
    job = job_of(bos=True)
    for options, count in (({}, 4), ({"add_special_tokens": False}, 3)):
        assert (await job.post("/tokenize", prompt="<bos>Hi", **options)).json()["count"] == count
        assert (await job.post("/v1/completions", prompt="<bos>Hi", **options)).json()["usage"][
            "prompt_tokens"
        ] == count
    await job.chat(add_special_tokens=True)
    assert job.prompt.startswith("<bos>")


async def test_special_tokens_can_stop_an_answer_or_stay_in_it(job_of):
    job = job_of("Yes.<|im_start|>user")
    for options, content in (
        ({}, "Yes.user"),
        ({"stop": "<|im_start|>"}, "Yes."),
        ({"stop": "<|im_start|>", "include_stop_str_in_output": True}, "Yes.<|im_start|>"),
        ({"stop_token_ids": [job.text.special["<|im_start|>"]]}, "Yes."),
        ({"skip_special_tokens": False}, job.script),
    ):
        assert await job.chat(**options) == ("", content, [], "stop")


@pytest.mark.parametrize("opened", ["", "<think>"])
async def test_stop_strings_do_not_end_reasoning_whose_tokens_are_counted(job_of, opened):
    script = "<think>Observation:\n</think>\n\nDone.\nObservation: x".removeprefix(opened)
    job = job_of(script, CHATML + opened, special=THINK)
    assert await job.chat(stop=["Observation:", "\n"]) == ("Observation:", "Done.", [], "stop")
    count = len(job.text.encode(script.partition("\n\n")[0]))
    usage = (await job.post(PATH, messages=[USER])).json()["usage"]
    assert usage["completion_tokens_details"] == {"reasoning_tokens": count}
    usage = (await job.post("/v1/responses", input="?")).json()["usage"]
    assert usage["output_tokens_details"] == {"reasoning_tokens": count}


async def test_a_call_that_ends_unclosed_reasoning_is_one(job_of):
    job = job_of(f"<think>I look.\n{CALL}")
    assert (await job.chat(tools=[RAIN]))[1:] == ("", [("rain", {"town": "Oslo"})], "tool_calls")
    job.script += "</think>No."
    assert (await job.chat(tools=[RAIN]))[1:] == ("No.", [], "stop")


@pytest.mark.parametrize(
    ("generation", "body", "expected"),
    [
        ({"top_k": 1, "temperature": 0.6, "top_p": "all"}, {}, {"top_k": 1, "temperature": 0.6, "top_p": 1.0}),
        ({"top_k": 1, "temperature": 0.6}, {"top_k": -1, "temperature": 1}, {"top_k": 0, "temperature": 1.0}),
        ({"do_sample": False}, {}, {"temperature": 0.0}),
        ({}, {"seed": -2, "top_p": 0, "stop": "", "max_tokens": -1}, {"seed": 2**64 - 2, "top_p": 1e-9}),
        ({}, {"seed": -1, "repeat_penalty": 1.2, "typical_p": 1, "min_tokens": 0}, {"repetition_penalty": 1.2}),
    ],
)
async def test_sampling_has_the_models_defaults_and_takes_what_other_servers_do(job_of, generation, body, expected):
    job = job_of(generation=generation)
    await job.chat(**body)
    params = SamplingParams.unpack(job.started.sampling)
    assert {name: getattr(params, name) for name in expected} == expected


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("min_tokens", 5),
        ("best_of", 3),
        ("mirostat", 2),
        ("samplers", ["temperature"]),
        ("n_probs", 3),
        ("web_search_options", {}),
        ("typ_p", 0.5),
        ("min_new_tokens", 5),
        ("stop_regex", "x+"),
        ("format", "json"),
        ("verbosity", "some"),
        ("chat_template", "x"),
        ("chat_template_kwargs", {"messages": []}),
        ("chat_template_kwargs", 7),
        ("reasoning_effort", "some"),
        ("continue_final_message", True),
        ("stop_token_ids", [10**6]),
        ("stop", ["x"] * 65),
        ("max_tokens", -5),
    ],
)
async def test_what_cannot_be_honoured_is_refused_by_name(job_of, field, value):
    answer = await job_of().post(PATH, messages=[USER], **{field: value})
    assert (answer.status_code, answer.json()["error"]["param"]) == (400, field)


@pytest.mark.parametrize(
    ("path", "body", "field"),
    [
        (PATH, {"messages": [USER | {"images": ["AAAA"]}]}, "messages.0.images"),
        (PATH, {"messages": [USER, {"role": "assistant", "content": "Y", "prefix": True}]}, "messages.1.prefix"),
        (PATH, {"messages": [USER], "reasoning": {"max_tokens": 9}}, "reasoning.max_tokens"),
        ("/v1/completions", {"prompt": "Hi", "tools": [RAIN]}, "tools"),
        ("/v1/responses", {"input": "Hi", "n": 2}, "n"),
        ("/v1/embeddings", {"input": "Hi", "input_type": "query"}, "input_type"),
    ],
)
async def test_an_option_is_refused_wherever_it_would_be_lost(job_of, path, body, field):
    assert (await job_of().post(path, **body)).json()["error"]["param"] == field


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (PATH, {"max_output_tokens": 3, "stop_sequences": ["x"], "random_seed": 5}),
        (PATH, {"options": {"num_predict": 3, "stop": ["x"], "seed": 4}, "seed": 5}),
        ("/v1/messages", {"max_tokens": 3, "stop": ["x"], "seed": 5}),
        ("/api/chat", {"options": {"max_tokens": 3, "stop": ["x"], "seed": 5}}),
    ],
)
async def test_the_options_of_another_api_are_honoured(job_of, path, body):
    job = job_of()
    await job.post(path, messages=[USER], **body)
    assert (job.message.max_tokens, job.message.stop, SamplingParams.unpack(job.started.sampling).seed) == (3, ["x"], 5)


async def test_json_object_with_a_schema_is_held_to_that_schema(job_of):
    job = job_of('{"a": 1}')
    await job.post(PATH, messages=[USER], response_format={"type": "json_object", "schema": {"type": "array"}})
    assert job.masked.startswith(job.script)


async def test_a_request_without_the_prompt_cache_shares_no_prefix_with_any_other(job_of):
    job, users = job_of(), []
    for caches in (True, True, False, False):
        await job.post(PATH, messages=[USER], cache_prompt=caches, user="ada")
        users.append(job.message.user)
        assert SamplingParams.unpack(job.message.sampling).uncached == (not caches)
    assert users[:2] == ["ada", "ada"] and len(set(users)) == 3


@pytest.mark.parametrize(
    ("own", "fields", "system"),
    [
        ("", {"verbosity": "low"}, "Be kind.\nKeep your answers brief."),
        ("Rhyme.", {"verbosity": "low"}, "Rhyme.\n\nKeep your answers brief."),
        ("", {"verbosity": "medium"}, "Be kind."),
        ("", {"system": "Rhyme."}, "Rhyme."),
        ("Rhyme.", {"system": "Rhyme."}, "Rhyme."),
    ],
)
async def test_verbosity_and_the_field_system_reach_the_system_message(job_of, own, fields, system):
    job = job_of("Yes.", STRICT)
    job.modelfile = Modelfile(system="Be kind.")
    await job.chat([{"role": "system", "content": own}, USER] if own else [USER], **fields)
    assert job.prompt == f"[system]{system}[user]Rain?"


@pytest.mark.parametrize("size", [CONTEXT, 100 * CONTEXT])
async def test_a_prompt_beyond_the_context_has_the_code_by_which_agents_shorten_it(job_of, size):
    job = job_of()
    for path, body in {
        PATH: {"messages": [{**USER, "content": "x" * size}]},
        "/v1/completions": {"prompt": [1] * size},
    }.items():
        error = (await job.post(path, **body)).json()["error"]
        assert (error["code"], error["param"]) == ("context_length_exceeded", *body)
        assert "maximum context length" in error["message"]


def test_an_overflow_stays_one_between_peers():
    status, details, metadata = ending(context_exceeded("9 tokens", 8))
    assert metadata[0] == ("mesh-error", "request")
    error = from_rpc(RpcFailure(status, details, metadata), "a", "generate", 1.0)
    assert (type(error), error.field, error.reason) == (RequestError, "prompt", CONTEXT_EXCEEDED)


async def test_results_of_parallel_calls_reach_the_model_in_the_order_of_the_calls(job_of):
    job = job_of()
    *asked, oslo, rome = history('{"town": "Oslo"}', '{"town": "Rome"}')
    await job.chat([*asked, rome, oslo], tools=[RAIN])
    assert job.prompt.index("wetc0") < job.prompt.index("wetc1")


async def test_ollamas_results_go_by_their_tools_name_and_its_roles_by_any_case(job_of):
    job = job_of()
    calls = [{"function": {"name": name, "arguments": {}}} for name in ("rain", "wind")]
    results = [{"role": "Tool", "tool_name": name, "content": f"much {name}"} for name in ("wind", "rain")]
    messages = [USER | {"role": "USER"}, {"role": "Assistant", "tool_calls": calls}, *results]
    assert (await job.post("/api/chat", messages=messages, stream=False)).status_code == 200
    assert job.prompt.startswith("<|im_start|>user\nRain?") and job.prompt.index("much rain") < job.prompt.index(
        "much wind"
    )


@pytest.mark.parametrize(("keep_alive", "reason"), [(0, "unload"), ("0m0s", "unload"), ("10m", "load"), (None, "load")])
async def test_ollamas_request_to_unload_starts_no_model(job_of, monkeypatch, keep_alive, reason):
    started, find = [], Ollama._find
    monkeypatch.setattr(Ollama, "_find", lambda *given: started.append(given) or find(*given))
    answer = await job_of().post("/api/generate", model="tiny", keep_alive=keep_alive)
    assert (answer.json()["done_reason"], bool(started)) == (reason, reason == "load")


async def test_the_model_calls_the_functions_of_a_namespace(job_of):
    job = job_of(CALL.replace("rain", "mcp__sky__rain"))
    tools = [{"type": "namespace", "name": "mcp__sky", "tools": [{"type": "function", **RAIN["function"]}]}]
    [call] = (await job.post("/v1/responses", input="Rain?", tools=tools)).json()["output"]
    assert (call["namespace"], call["name"], job.prompt.count("mcp__sky__rain")) == ("mcp__sky", "rain", 1)
    result = {"type": "function_call_output", "call_id": call["call_id"], "output": "wet"}
    await job.post("/v1/responses", input=[USER, call, result], tools=tools)
    assert '"mcp__sky__rain", "arguments"' in job.prompt


async def test_the_model_reads_all_text_of_anthropics_documents_and_no_trace_of_a_server_tool(job_of):
    job, text = job_of(), [{"type": "text", "text": "Text"}]
    given = [
        {"type": "document", "title": "Title", "context": "Context", "source": {"type": "text", "data": "Data"}},
        {"type": "document", "source": {"type": "content", "content": text}},
        {"type": "search_result", "title": "Found", "source": "Source", "content": text},
    ]
    traces = [
        {"type": "server_tool_use", "id": "s", "name": "web_search", "input": {"query": "rain"}},
        {"type": "web_search_tool_result", "content": [{"type": "web_search_result", "title": "Rain"}]},
        {"type": "web_search_tool_result", "content": {"type": "web_search_tool_result_error"}},
    ]
    messages = [{"role": "user", "content": given}, {"role": "assistant", "content": traces + text}, USER]
    assert (await job.post("/v1/messages", messages=messages, max_tokens=8)).status_code == 200
    assert "Title\nContext\nData\nText\nFound\nSource\nText<|im_end|>\n<|im_start|>assistant\nText<" in job.prompt


async def test_the_first_turn_of_codex_fits_a_strict_template(job_of):
    job = job_of("Yes.", STRICT)
    parts = [{"type": "input_text", "text": "first"}, {"type": "input_text", "text": "second"}]
    items = [{"role": "developer", "content": parts}, USER, USER, {"role": "developer", "content": "Late."}]
    others = [
        {"type": "web_search"},
        {"type": "namespace", "name": "n", "tools": []},
    ]
    tools = [{"type": "function", **RAIN["function"]}, *others]
    items.insert(2, {"type": "item_reference", "id": "rs_1"})
    assert (await job.post("/v1/responses", instructions="Be brief.", input=items, tools=tools)).status_code == 200
    assert job.prompt == f"[system]Be brief.\n\nfirst\nsecond[user]Rain?\n\nRain?\n\nLate.{[RAIN]}"


@pytest.mark.parametrize(
    ("calls", "shown"),
    [
        ("{% for key, value in call.function.arguments | items %}{{ key }}={{ value }}{% endfor %};", ";;town=Oslo;"),
        ("{{ '' + call.function.arguments }}", '{}{}{"town": "Oslo"}'),
    ],
)
async def test_earlier_calls_fit_the_template_even_if_they_are_cut_off(job_of, calls, shown):
    job = job_of("Yes.", STRICT.replace("CALLS", calls))
    await job.chat(history("", '{"to', '{"town": "Oslo"}'))
    assert f"[assistant]{shown}[tool]" in job.prompt


async def test_parallel_calls_are_shown_one_by_one_where_a_template_shows_one(job_of):
    job = job_of("Yes.", STRICT.replace("CALLS", "{{ call.function.arguments | tojson if loop.first }}"))
    await job.chat(history('{"a": 1}', '{"a": 2}'))
    assert job.prompt == '[user]Rain?[assistant]{"a": 1}[tool]wetc0[assistant]{"a": 2}[tool]wetc1'


async def test_a_model_whose_template_knows_no_tools_is_shown_them(job_of):
    job = job_of(CALL)
    assert (await job.chat(history('{"town": "Oslo"}'), tools=[RAIN]))[2] == [("rain", {"town": "Oslo"})]
    system, _, call, result, _ = job.prompt.split("<|im_end|>\n")
    assert '{"name": "rain", "parameters": ' in system
    assert (call, result) == (
        f"<|im_start|>assistant\n{CALL}",
        "<|im_start|>user\n<tool_response>\nwetc0\n</tool_response>",
    )


async def test_the_other_forms_of_openais_types_are_read(job_of):
    job, sun = job_of(CALL), {"type": "function", "function": {"name": "sun"}}
    refusal = {"role": "assistant", "content": [{"type": "refusal", "refusal": "Not that."}]}
    allowed = {"type": "allowed_tools", "allowed_tools": {"mode": "required", "tools": [RAIN]}}
    messages = [USER, {"role": "assistant", "content": None}, USER, refusal, USER]
    tools = [sun, RAIN, {"type": "custom", "custom": {"name": "patch"}}]
    assert (await job.chat(messages, tools=tools, tool_choice=allowed))[3] == "tool_calls"
    assert "Not that." in job.prompt and "sun" not in job.prompt


@pytest.mark.parametrize(
    "odd",
    [
        {"type": "object", "propertyNames": {"enum": ["a"]}},
        {"type": "array", "uniqueItems": True},
        {"type": "string", "format": "uuid4"},
        {"not": {"const": 1}},
        {"type": "string", "pattern": "^(?!x).*$"},
        {"oneOf": [{"type": "string"}, {"type": "string", "minLength": 1}]},
    ],
)
async def test_what_no_grammar_enforces_is_left_to_the_model_unless_the_schema_is_strict(job_of, odd):
    schema = {"type": "object", "properties": {"town": {"type": "string"}, "odd": odd}, "required": ["town"]}
    job = job_of()

    def bodies(strict):
        tool = {"type": "function", "function": {"name": "rain", "parameters": schema, "strict": strict}}
        yield {"tools": [tool], "tool_choice": "required"}, CALL
        yield (
            {"response_format": {"type": "json_schema", "json_schema": {"schema": schema, "strict": strict}}},
            '{"town": "Oslo"}',
        )

    for body, script in bodies(False):
        for job.script in (script, script.replace('"Oslo"', "7")):
            await job.chat(**body)
            assert bool(job.masked) == (job.script != script)
    for body, _ in bodies(True):
        assert (await job.post(PATH, messages=[USER], **body)).status_code == 400


async def test_pages_of_this_machine_may_call_and_others_may_not(job_of):
    asks = {"access-control-request-method": "POST", "access-control-request-headers": "authorization, x-stainless-os"}
    async with job_of().http() as http:
        for origin, admitted in {"http://localhost:5173": True, "https://evil.example": False}.items():
            preflight = await http.options(PATH, headers={"origin": origin, **asks})
            answer = await http.post(PATH, json={"messages": [USER], "stream": True}, headers={"origin": origin})
            refused = await http.post("/api/chat", json={"model": "none"}, headers={"origin": origin})
            assert (preflight.is_success, answer.is_success) == (admitted, admitted)
            for each in (preflight, answer, refused):
                assert each.headers.get("access-control-allow-origin") == (origin if admitted else None)


@pytest.mark.parametrize(("kind", "wanted"), [("ollama-chat", (0.8, 40, 0.5)), ("chat", (1.0, 0, 0.5))])
def test_each_api_has_its_own_defaults_below_those_of_the_request_and_the_model(kind, wanted):
    body = b'{"messages": [{"role": "user", "content": "hi"}], "top_p": 0.5}'
    request = mesh_pb2.GenerateRequest.FromString(read(kind, body)["requests"][0])
    params = SamplingParams.unpack(request.sampling)
    assert (params.temperature, params.top_k, params.top_p) == wanted
    assert {"temperature", "top_k"} <= set(request.text_options.model_defaults)


def test_each_cache_salt_has_its_own_prefix_cache():
    def user(**fields):
        [request] = read("completion", json.dumps({"prompt": "hi", **fields}).encode())["requests"]
        return mesh_pb2.GenerateRequest.FromString(request).user

    users = [user(), user(user="a"), user(cache_salt="a"), user(cache_salt="b"), user(user="a", cache_salt="a")]
    assert len(set(users)) == 5 and user(cache_salt="a") == users[2]
