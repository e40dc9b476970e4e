"""Tool calls and reasoning of each family: whole and streamed, free and under a grammar, marks as tokens or text."""

import json
import re
from typing import NamedTuple

import pytest

from mesh.protocol.options import generate_request
from tests.support.http.scripted import CHATML, ScriptedJob, write_tokenizer

PROPERTIES = {"days": {"type": "integer"}, "town": {"type": "string"}, "units": {"type": "array"}}
SCHEMA = {"type": "object", "properties": PROPERTIES, "required": ["town"]}
TOOLS = [
    {"type": "function", "function": {"name": "rain", "parameters": SCHEMA}},
    {"type": "function", "function": {"name": "rain_now"}},
]
NUMBER = {"type": "object", "properties": {"n": {"type": "integer"}}, "required": ["n"]}
FORMAT = {"type": "json_schema", "json_schema": {"name": "n", "schema": NUMBER}}
SEEDS = 4
OSLO = ("rain", {"days": 2, "town": "Oslo"})
JSON = '{"days": 2, "town": "TOWN"}'


class Family(NamedTuple):
    """`call` is one of `rain`, with TOWN in the place of its town. `marks` are separated by spaces."""

    marks: str
    call: str
    begin: str = ""
    between: str = ""
    end: str = ""
    think: str = "<think>\nHm.\n</think>\n\n"

    def calls(self, *towns):
        return self.begin + self.between.join(self.call.replace("TOWN", town) for town in towns) + self.end


def wide(text):
    return text.replace("|", "\uff5c").replace("~", "\u2581")


def deepseek(call):
    marks = "<|tool~calls~begin|> <|tool~call~begin|> <|tool~sep|> <|tool~call~end|> <|tool~calls~end|>"
    return Family(*map(wide, (marks, call, "<|tool~calls~begin|>", "", "<|tool~calls~end|>")))


def dsml(section, tag):
    call = (
        f'<{tag}invoke name="rain">\n<{tag}parameter name="days" string="false">2</{tag}parameter>\n'
        f'<{tag}parameter name="town" string="true">TOWN</{tag}parameter>\n</{tag}invoke>'
    )
    return Family(*map(wide, ("|DSML|", call, f"<{tag}{section}>\n", "\n", f"\n</{tag}{section}>")))


TAGS = "<tool_call> </tool_call>"
M3 = "]<]minimax[>["
GLM = f"{TAGS} <arg_key> </arg_key> <arg_value> </arg_value>"
GLM_CALL = (
    "<tool_call>rain\n<arg_key>days</arg_key>\n<arg_value>2</arg_value>\n"
    "<arg_key>town</arg_key>\n<arg_value>TOWN</arg_value>\n</tool_call>"
)
FAMILIES = {
    "Hermes": Family(TAGS, f'<tool_call>\n{{"name": "rain", "arguments": {JSON}}}\n</tool_call>', between="\n"),
    "Qwen3.5": Family(
        TAGS,
        "<tool_call>\n<function=rain>\n<parameter=days>\n2\n</parameter>\n<parameter=town>\nTOWN\n</parameter>\n"
        "</function>\n</tool_call>",
        between="\n",
    ),
    "GLM-4.5": Family(GLM, GLM_CALL, between="\n"),
    "GLM-5": Family(GLM, GLM_CALL.replace("\n", "")),
    "DeepSeek V3": deepseek(f"<|tool~call~begin|>function<|tool~sep|>rain\n```json\n{JSON}\n```<|tool~call~end|>"),
    "DeepSeek V3.1": deepseek(f"<|tool~call~begin|>rain<|tool~sep|>{JSON}<|tool~call~end|>"),
    "DeepSeek V3.2": dsml("function_calls", "|DSML|"),
    "DeepSeek V4": dsml("tool_calls", "|DSML|"),
    "DeepSeek V4.1": dsml("calls", "|DSML| "),
    "Kimi K2": Family(
        "<|tool_calls_section_begin|> <|tool_call_begin|> <|tool_call_argument_begin|> <|tool_call_end|> "
        "<|tool_calls_section_end|>",
        '<|tool_call_begin|>functions.rain:0<|tool_call_argument_begin|>{"days":2,"town":"TOWN"}<|tool_call_end|>',
        begin="<|tool_calls_section_begin|>",
        end="<|tool_calls_section_end|>",
    ),
    "MiniMax M2": Family(
        "<minimax:tool_call> </minimax:tool_call>",
        '<invoke name="rain">\n<parameter name="days">2</parameter>\n'
        '<parameter name="town">TOWN</parameter>\n</invoke>',
        "<minimax:tool_call>\n",
        "\n",
        "\n</minimax:tool_call>",
    ),
    "MiniMax M3": Family(
        f"{M3} {TAGS} <mm:think> </mm:think>",
        '~<invoke name="rain">~<days>2~</days>~<town>TOWN~</town>~</invoke>'.replace("~", M3),
        f"{M3}<tool_call>\n",
        "\n",
        f"\n{M3}</tool_call>",
        "<mm:think>Hm.</mm:think>",
    ),
    "Kimi K3": Family(
        "<|open|> <|close|> <|sep|>",
        '<|open|>call tool="rain" index="1"<|sep|><|open|>argument key="days" type="number"<|sep|>2<|close|>argument'
        '<|sep|><|open|>argument key="town" type="string"<|sep|>TOWN<|close|>argument<|sep|><|close|>call<|sep|>',
        begin="<|open|>tools<|sep|>",
        end="<|close|>tools<|sep|>",
        think="<|open|>think<|sep|>Hm.<|close|>think<|sep|>",
    ),
    "Nemotron Nano 2": Family(
        "<TOOLCALL> </TOOLCALL>", f'{{"name": "rain", "arguments": {JSON}}}', "<TOOLCALL>[", ", ", "]</TOOLCALL>"
    ),
    "Mistral Nemo": Family("[TOOL_CALLS]", f'{{"name": "rain", "arguments": {JSON}}}', "[TOOL_CALLS][", ", ", "]", ""),
    "Ministral 3": Family(
        "[TOOL_CALLS] [ARGS] [THINK] [/THINK]", f"[TOOL_CALLS]rain[ARGS]{JSON}", think="[THINK]Hm.[/THINK]"
    ),
    "Gemma 4": Family(
        '<|tool_call> <tool_call|> <|"|> <|channel> <channel|>',
        '<|tool_call>call:rain{days:2,town:<|"|>TOWN<|"|>}<tool_call|>',
        think="<|channel>thought\nHm.\n<channel|>",
    ),
    "Llama 3": Family("<|python_tag|>", f'{{"name": "rain", "parameters": {JSON}}}', between="; ", think=""),
    "Llama 3.1": Family("<|python_tag|>", f'{{"name": "rain", "parameters": {JSON}}}', "<|python_tag|>", "; ", "", ""),
    "LFM2": Family(
        "<|tool_call_start|> <|tool_call_end|>",
        "rain(days=2, town='TOWN')",
        "<|tool_call_start|>[",
        ", ",
        "]<|tool_call_end|>",
    ),
}


@pytest.fixture(params=FAMILIES, name="family")
def _family(request):
    return FAMILIES[request.param]


@pytest.fixture(params=["tokens", "text"], name="job")
def _job(family, request, tmp_path):
    """A template shows its family by the marks in it."""
    tokens = [*family.marks.split(), "<think>", "</think>"] if request.param == "tokens" else []
    # As in published tokenizers: tags like those of XML are added tokens, and the other marks special ones.
    added = [mark for mark in tokens if re.fullmatch("</?[a-z_:]+>", mark)]
    marks = {"added": added, "special": [mark for mark in tokens if mark not in added]}
    template = f"{{# {family.think} {family.calls('')} #}}{{{{ tools | tojson }}}}{CHATML}"
    return ScriptedJob(write_tokenizer(tmp_path, template, **marks))


@pytest.mark.in_ci(rows=20)
async def test_calls_come_as_calls_and_reasoning_apart(family, job):
    reasoning, both = "Hm." if family.think else "", [OSLO, ("rain", {"days": 2, "town": "7"})]
    job.script = family.think + family.calls("Oslo", "7")
    for options, calls in (
        ({}, both),
        ({"tool_choice": "required"}, both),
        ({"response_format": FORMAT}, both),
        ({"parallel_tool_calls": False}, [OSLO]),
    ):
        assert await job.chat(tools=TOOLS, **options) == (reasoning, "", calls, "tool_calls")
        assert not job.masked
    job.script = family.calls("Oslo")
    named = {"type": "function", "function": {"name": "rain"}}
    assert await job.chat(tools=TOOLS, tool_choice=named) == ("", "", [OSLO], "tool_calls")
    assert not job.masked


@pytest.mark.in_ci(rows=6)
async def test_a_grammar_takes_arguments_in_any_order_further_ones_and_the_common_syntaxes(family, tmp_path):
    template = f"{{# {family.calls('')} #}}{{{{ tools }}}}{CHATML}"
    job = ScriptedJob(write_tokenizer(tmp_path, template, special=family.marks.split()))
    backwards = {**SCHEMA, "properties": dict(reversed(PROPERTIES.items()))}
    further = {"properties": {"town": {"type": "string"}}, "additionalProperties": {"type": "integer"}}
    call = json.dumps({"arguments": OSLO[1], "name": "rain"})
    cases = [(backwards, each) for each in (family.calls("Oslo"), f"<tool_call>[{call}]", call)]
    for schema, job.script in cases if M3 in family.marks else [*cases, (further, family.calls("Oslo"))]:
        tools = [{"type": "function", "function": {"name": "rain", "parameters": schema}}]
        body = {"messages": [{"role": "user", "content": "?"}], "tools": tools, "response_format": FORMAT}
        (choice,) = (await job.post("/v1/chat/completions", **body)).json()["choices"]
        (called,) = choice["message"]["tool_calls"]
        assert json.loads(called["function"]["arguments"]).keys() == OSLO[1].keys() and not job.masked


POINT = {"type": "object", "properties": {"x": {"type": "integer"}, "y": {"type": "integer"}}, "required": ["x"]}
NESTED = {
    "$defs": {"point": POINT, "tree": {"type": "object", "properties": {"a": {"$ref": "#/$defs/tree"}, "b": {}}}},
    "properties": {
        "at": {"anyOf": [{"$ref": "#/$defs/point"}, {"type": "null"}]},
        "line": {"type": "array", "items": {**POINT, "additionalProperties": False}, "minItems": 1, "maxItems": 2},
        "maybe": {**POINT, "type": ["object", "null"]},
        "tree": {"$ref": "#/$defs/tree"},
        **{f"k\u00f6{number}": {"type": "boolean"} for number in range(70)},
    },
}


@pytest.mark.parametrize(
    ("arguments", "is_allowed"),
    [
        ('{"line": [{"y": 1, "x": 2}, {"x": 3}], "at": {"z": [], "y": 1, "x": 2}}', True),
        ('{"tree": {"b": 1, "a": {"b": 2, "a": {}}}, "maybe": {"y": 1, "x": 2}, "at": null}', True),
        ('{"k\u00f669": true, "k\u00f60": false, "maybe": null}', True),
        ("{}", True),
        ('{"at": {"y": 1}}', False),
        ('{"at": {"x": 1, "y": "2"}}', False),
        ('{"at": null, "at": null}', False),
        ('{"at": null, }', False),
        ('{"line": []}', False),
        ('{"line": [{"x": 1, "z": 1}]}', False),
        ('{"line": [{"x": 1}, {"x": 1}, {"x": 1}]}', False),
    ],
)
async def test_a_grammar_allows_just_what_a_nested_schema_does(tmp_path, arguments, is_allowed):
    job = ScriptedJob(write_tokenizer(tmp_path), f'{{"name": "draw", "arguments": {arguments}}}')
    tools = [{"type": "function", "function": {"name": "draw", "parameters": NESTED, "strict": True}}]
    await job.chat(tools=tools, tool_choice="required")
    assert (not job.masked) == is_allowed


@pytest.mark.parametrize("name", ["Qwen3.5", "GLM-5", "DeepSeek V4", "MiniMax M2", "Kimi K3", "LFM2"])
@pytest.mark.in_ci(rows=2)
async def test_json_inside_another_notation_takes_its_keys_in_any_order(tmp_path, name):
    family = FAMILIES[name]
    template = f"{{# {family.calls('')} #}}{{{{ tools }}}}{CHATML}"
    job = ScriptedJob(write_tokenizer(tmp_path, template, special=family.marks.split()))
    point = {"y": 1, "x": 2}
    for key, value, is_allowed in (
        ("maybe", point, True),
        ("at", point, True),
        ("line", [point, point], True),
        ("tree", {"b": 1, "a": {"b": 2, "a": {}}}, True),
        ("at", {"y": 1}, False),
    ):
        schema = {"$defs": NESTED["$defs"], "properties": {**PROPERTIES, "days": NESTED["properties"][key]}}
        job.script = family.calls("Oslo").replace("2", json.dumps(value))
        tools = [{"type": "function", "function": {"name": "rain", "parameters": schema}}]
        _, _, calls, _ = await job.chat(tools=tools, tool_choice="required")
        assert (calls == [("rain", {"days": value, "town": "Oslo"})]) == is_allowed == (not job.masked)


@pytest.mark.parametrize("name", ["Hermes", "Qwen3.5"])
@pytest.mark.in_ci(rows=1)
async def test_the_grammar_of_an_agents_many_tools_stays_within_its_size(tmp_path, name):
    family = FAMILIES[name]
    job = ScriptedJob(write_tokenizer(tmp_path, f"{{# {family.call} #}}{{{{ tools }}}}{CHATML}"), context=1 << 17)
    many = [{f"key_{tool}_{key}": {"type": "string"} for key in range(6)} for tool in range(120)]
    functions = [{"name": f"tool_{at}", "parameters": {"properties": each}} for at, each in enumerate(many)]
    job.script = family.calls("Oslo")
    tools = [*({"type": "function", "function": each} for each in functions), *TOOLS]
    assert await job.chat(tools=tools, tool_choice="required") == ("", "", [OSLO], "tool_calls")


@pytest.mark.parametrize("form", ["{}", "[{}]"])
async def test_a_call_that_an_invented_result_follows_is_a_call(tmp_path, form):
    call = form.format(json.dumps({"name": "rain", "arguments": OSLO[1]}))
    job = ScriptedJob(write_tokenizer(tmp_path), f'<tool_call>{call}\n<tool_return>{{"mm": 3}} It rains.')
    for options in ({}, {"max_tokens": len(job.script) - 20}):
        assert (await job.chat(tools=TOOLS, **options))[:3] == ("", "", [OSLO])


@pytest.mark.in_ci(rows=20)
async def test_a_required_call_keeps_to_its_schema(family, job):
    for wrong in (
        "Hello.",
        family.calls("Oslo").replace("rain", "snow"),
        family.calls("Oslo").replace("days", "hours"),
    ):
        job.script = wrong
        await job.post(
            "/v1/chat/completions", messages=[{"role": "user", "content": "?"}], tools=TOOLS, tool_choice="any"
        )
        assert job.masked


@pytest.mark.in_ci(rows=10)
async def test_whatever_the_grammar_of_a_call_allows_is_read_as_arguments_of_its_schema(family, tmp_path):
    job = ScriptedJob(
        write_tokenizer(tmp_path, f"{{# {family.calls('')} #}}{{{{ tools }}}}{CHATML}", special=family.marks.split())
    )
    properties = {
        "town": {"enum": ["Oslo", "7"]},
        "days": {"anyOf": [{"$ref": "#/$defs/days"}, {"type": "null"}]},
        "wet": {"type": "boolean"},
    }
    days = {"type": "integer", "minimum": 1, "maximum": 3}
    schema = {"type": "object", "properties": properties, "required": ["town"], "$defs": {"days": days}}
    tool = {"type": "function", "function": {"name": "rain", "parameters": schema}}
    await job.chat(tools=[tool], tool_choice=tool)
    for job.script in [job.noise(seed) for seed in range(SEEDS)]:
        _, content, calls, _ = await job.chat(tools=[tool])
        assert (content, len(calls)) == ("", 1), job.script
        arguments = {"days": None, "wet": False, **calls[0][1]}
        assert arguments.keys() == properties.keys() and isinstance(arguments["wet"], bool), job.script
        assert arguments["town"] in ("Oslo", "7") and arguments["days"] in (1, 2, 3, None), job.script


@pytest.mark.in_ci(rows=8)
async def test_a_strict_tool_keeps_to_its_schema_where_the_model_may_also_answer(family, job):
    tools, reasoning = (
        [{"type": "function", "function": {**TOOLS[0]["function"], "strict": True}}],
        "Hm." if family.think else "",
    )
    job.script = f"{family.think}1 < 2 [so] no."
    assert await job.chat(tools=tools) == (reasoning, "1 < 2 [so] no.", [], "stop")
    if not family.calls("").startswith("{"):
        job.script = f"{family.think}I look.\n{family.calls('Oslo')}"
        assert await job.chat(tools=tools) == (reasoning, "I look.", [OSLO], "tool_calls")
        job.script = job.script.replace("days", "hours")
        await job.post("/v1/chat/completions", messages=[{"role": "user", "content": "?"}], tools=tools)
        assert job.masked


@pytest.mark.in_ci(rows=8)
async def test_a_schema_binds_the_answer_and_not_the_reasoning(family, job):
    job.script = family.think + '{"n": 42}'
    for options in ({}, {"tools": TOOLS}):
        answer = await job.chat(response_format=FORMAT, **options)
        assert answer == ("Hm." if family.think else "", '{"n": 42}', [], "stop")
    job.script = family.think + "42"
    await job.chat(response_format=FORMAT)
    assert job.masked.startswith("42")


async def test_an_argument_may_hold_the_closing_marks_of_its_call(family, tmp_path):
    job = ScriptedJob(write_tokenizer(tmp_path, special=family.marks.split()))
    town = " ".join(mark for mark in (*family.marks.split(), "</parameter>", "}") if '"' not in mark) + "."
    job.script = family.calls(town)
    assert await job.chat(tools=TOOLS) == ("", "", [("rain", {"days": 2, "town": town})], "tool_calls")


@pytest.mark.parametrize("marks", [{}, {"added": ["<think>", "</think>"]}, {"special": ["<think>", "</think>"]}])
@pytest.mark.parametrize(
    ("options", "answer"),
    [
        ({"response_format": FORMAT}, '{"n": 42}'),
        ({"response_format": {"type": "json_object"}}, '{"n": 42}'),
        ({"regex": "[0-9]/[0-9]"}, "4/2"),
        ({"grammar": 'root ::= "yes" | "no"'}, "no"),
        ({"structured_outputs": {"choice": ["yes", "no"]}}, "no"),
    ],
)
async def test_a_format_follows_reasoning_that_the_prompt_has_opened(marks, options, answer, tmp_path):
    job = ScriptedJob(write_tokenizer(tmp_path, CHATML + "<think>\n\n", **marks), f"Hm {{.\n</think>\n\n{answer}")
    assert await job.chat(**options) == ("Hm {.", answer, [], "stop")
    assert not job.masked


async def test_a_required_call_follows_reasoning_that_the_prompt_has_opened(tmp_path):
    family = FAMILIES["Qwen3.5"]
    template = f"{{# {family.call} #}}{{{{ tools }}}}{CHATML}<think>"
    job = ScriptedJob(write_tokenizer(tmp_path, template, added=[*TAGS.split(), "<think>", "</think>"]))
    job.script = f"Hm.\n</think>\n\n{family.calls('Oslo')}"
    assert await job.chat(tools=TOOLS, tool_choice="required") == ("Hm.", "", [OSLO], "tool_calls")
    assert job.prompt.endswith("<think>")


async def test_nested_elements_are_read_as_the_types_of_their_schema(tmp_path):
    family = FAMILIES["MiniMax M3"]
    job = ScriptedJob(write_tokenizer(tmp_path, f"{{# {M3} #}}{{{{ tools }}}}{CHATML}", special=family.marks.split()))
    stop = {"type": "object", "properties": {"zip": {"type": "string"}, "days": {"type": "integer"}}}
    properties = {"stops": {"type": "array", "items": {"$ref": "#/$defs/stop"}}, "none": {"type": "array"}, "any": {}}
    schema = {"type": "object", "properties": properties, "$defs": {"stop": stop}}
    body = "~<stops>~<item>~<zip>7~</zip>~<days>7~</days>~</item>~</stops>~<none>~</none>~<any>~<a>1~</a>~</any>"
    job.script = family.begin + f'~<invoke name="trip">{body}~</invoke>'.replace("~", M3) + family.end
    call = ("trip", {"stops": [{"zip": "7", "days": 7}], "none": [], "any": {"a": 1}})
    for choice in ("auto", "required"):
        tools = [{"type": "function", "function": {"name": "trip", "parameters": schema}}]
        assert await job.chat(tools=tools, tool_choice=choice) == ("", "", [call], "tool_calls")
        assert not job.masked


async def test_the_marks_around_an_answer_are_no_part_of_it(tmp_path):
    family = FAMILIES["Kimi K3"]
    begin, end, last = "<|open|>response<|sep|>", "<|close|>response<|sep|>", "<|close|>message<|sep|>"
    template = (
        f"{{# {end} #}}{{{{ tools }}}}{CHATML}{{{{ '{begin}' if thinking is false else '<|open|>think<|sep|>' }}}}"
    )
    job = ScriptedJob(write_tokenizer(tmp_path, template, special=family.marks.split()))
    think = f"Hm.<|close|>think<|sep|>{begin}"
    job.script = f'{think}{{"n": 1}}{end}{last}'
    for options in ({}, {"response_format": FORMAT}, {"stop": ["response", "message"]}):
        assert await job.chat(**options) == ("Hm.", '{"n": 1}', [], "stop")
        assert not job.masked
    job.script = f"Hm.{begin}No.{end}{last}"
    assert await job.chat() == ("Hm.", "No.", [], "stop")
    job.script = f'{{"n": 1}}{end}{last}'
    assert await job.chat(response_format=FORMAT, reasoning_effort="none") == ("", '{"n": 1}', [], "stop")
    job.script = f"{think}I look.{end}{family.calls('Oslo')}{last}"
    strict = [{"type": "function", "function": {**TOOLS[0]["function"], "strict": True}}]
    for tools in (TOOLS, strict):
        assert await job.chat(tools=tools) == ("Hm.", "I look.", [OSLO], "tool_calls")
        assert not job.masked


async def test_empty_reasoning_of_gemma_is_no_part_of_the_answer(tmp_path):
    job = ScriptedJob(write_tokenizer(tmp_path, special=["<|channel>", "<channel|>"]), "<|channel>thought<channel|>No.")
    assert await job.chat() == ("", "No.", [], "stop")


async def test_a_required_call_may_have_an_id_and_end_at_its_closing_mark(tmp_path):
    for call, marks, ends in (
        ("[TOOL_CALLS]rain[CALL_ID]a1b2c3d4e[ARGS]JSON", ["[TOOL_CALLS]", "[CALL_ID]", "[ARGS]"], []),
        (
            '<|tools_prefix|>[{"rain": JSON}]<|tools_suffix|>',
            ["<|tools_prefix|>", "<|tools_suffix|>"],
            ["<|tools_suffix|>"],
        ),
    ):
        template, folder = f"{{# {call} #}}{{{{ tools }}}}{CHATML}", tmp_path / str(len(marks))
        job = ScriptedJob(write_tokenizer(folder, template, special=marks, generation={"eos_token_id": ends}))
        job.script = call.replace("JSON", json.dumps(OSLO[1]))
        assert await job.chat(tools=TOOLS, tool_choice="required") == ("", "", [OSLO], "tool_calls")
        assert not job.masked


@pytest.mark.parametrize(
    ("ending", "wanted"),
    [
        ("{# <seed:think> #}", "<seed:think></seed:think>"),
        ("{# <mm:think> adaptive #}{{ '</mm:think>' if thinking_mode == 'disabled' }}", "assistant\n</mm:think>"),
    ],
)
async def test_reasoning_is_switched_off_where_the_template_has_another_switch_or_none(tmp_path, ending, wanted):
    job = ScriptedJob(write_tokenizer(tmp_path, CHATML + ending), "Yes.")
    await job.chat(reasoning_effort="none")
    assert job.prompt.endswith(wanted)


async def test_a_system_message_that_the_template_would_drop_after_a_call_is_kept(tmp_path):
    template = "{% for m in messages if m.role != 'system' or messages[-1].role == 'user' %}{{ m }}{% endfor %}"
    job = ScriptedJob(write_tokenizer(tmp_path, template), "Yes.")
    roles = {"system": "Be brief.", "user": "Rain?", "assistant": "I look.", "tool": "3 mm"}
    await job.chat([{"role": role, "content": text, "tool_call_id": "1"} for role, text in roles.items()])
    assert "Be brief." in job.prompt


async def test_python_calls_may_have_any_names_and_strings_of_several_lines(tmp_path):
    job = ScriptedJob(write_tokenizer(tmp_path), "[fs.get-it(from='a=(\nb', -n=True, at={'k': [-1]})]")
    call = ("fs.get-it", {"from": "a=(\nb", "-n": True, "at": {"k": [-1]}})
    tools = [{"type": "function", "function": {"name": call[0]}}]
    assert await job.chat(tools=tools) == ("", "", [call], "tool_calls")


@pytest.mark.parametrize(
    ("turns", "prompt"),
    [
        ("assistant user", "user:;assistant:0;user:1;"),
        ("system", "system:0;user:;"),
        ("user tool", "user:0\n\n<tool_response>\n1\n</tool_response>;"),
        ("user call tool user", "user:0;call:{'key': 'x'};tool:2;assistant:OK.;user:3;"),
    ],
)
async def test_a_shortened_or_interrupted_chat_fits_a_template_whose_roles_must_alternate(tmp_path, turns, prompt):
    template = (
        "{{ '' if tools and 'probe' not in tools | tojson else tools | tojson }}"
        "{% set words = messages | rejectattr('tool_calls') | map(attribute='role') | reject('in', 'system tool')"
        " | list %}"
        "{{ raise_exception('alternate') if words != (['user', 'assistant'] * 9)[:words | length or 1] }}"
        "{% for m in messages %}{% for call in m.tool_calls %}call:{{ call.function.arguments | tojson }};"
        "{% else %}{{ m.role }}:{{ m.content }};{% endfor %}{% endfor %}"
    )
    job = ScriptedJob(write_tokenizer(tmp_path, template), "Yes.")
    call = {"role": "assistant", "tool_calls": [{"function": {"name": "rain", "arguments": '{"key": "x"}'}}]}
    messages = [call if role == "call" else {"role": role, "content": str(at)} for at, role in enumerate(turns.split())]
    await job.chat(messages, tools=TOOLS)
    assert job.prompt == prompt.replace("'", '"')


async def test_a_template_written_for_llama_cpp_may_change_its_own_lists(tmp_path):
    template = "{% set _ = messages.append(messages[0]) %}{{ messages | map(attribute='content') | tojson }}"
    job = ScriptedJob(write_tokenizer(tmp_path, template), "Yes.")
    await job.chat()
    assert job.prompt == '["Rain?", "Rain?"]'


HARMONY = ["<|start|>", "<|channel|>", "<|constrain|>", "<|message|>", "<|end|>", "<|return|>", "<|call|>"]
HARMONY_TEMPLATE = (
    "Reasoning: {{ reasoning_effort | default('medium') }}"
    "{% for tool in tools or [] %}{{ tool.function.name + tool.function.description }}{% endfor %}"
    "{% for m in messages %}<|start|>{{ m.role }}<|channel|>final<|message|>{{ m.content }}<|end|>{% endfor %}"
    "<|start|>assistant"
)
ANALYSIS = "<|channel|>analysis<|message|>Add them.<|end|><|start|>assistant"


@pytest.fixture(name="gpt_oss")
def _gpt_oss(tmp_path):
    generation = {"eos_token_id": ["<|return|>", "<|end|>"]}
    return ScriptedJob(write_tokenizer(tmp_path, HARMONY_TEMPLATE, special=HARMONY, generation=generation))


async def test_gpt_oss_answers_after_its_analysis(gpt_oss):
    gpt_oss.script = f"{ANALYSIS}<|channel|>final<|message|>Four.<|return|>More"
    assert await gpt_oss.chat() == ("Add them.", "Four.", [], "stop")
    assert await gpt_oss.chat(stop=["final", "them", "r."]) == ("Add them.", "Fou", [], "stop")
    for header in ("final", "final <|constrain|>json"):
        gpt_oss.script = f'{ANALYSIS}<|channel|>{header}<|message|>{{"n": 4}}<|return|>'
        assert await gpt_oss.chat(response_format=FORMAT) == ("Add them.", '{"n": 4}', [], "stop")


@pytest.mark.parametrize("choice", ["auto", "required"])
@pytest.mark.parametrize(
    "header",
    ["<|channel|>commentary to=functions.rain <|constrain|>json", " to=functions.rain<|channel|>commentary json"],
)
async def test_gpt_oss_calls_tools_that_need_no_description(gpt_oss, header, choice):
    for analysis in (ANALYSIS, ""):
        gpt_oss.script = f"{analysis}{header}<|message|>{json.dumps(OSLO[1])}<|call|>More"
        answer = await gpt_oss.chat(tools=TOOLS, tool_choice=choice)
        assert answer == ("Add them." if analysis else "", "", [OSLO], "tool_calls")
        assert not gpt_oss.masked


async def test_clients_of_plain_text_get_the_reasoning_of_gpt_oss_in_think_tags(gpt_oss):
    gpt_oss.script = f"{ANALYSIS}<|channel|>final<|message|>Four.<|return|>"
    request = generate_request("1111", [{"role": "user", "content": "2+2?"}], {})
    assert (
        "".join([event.text async for event in gpt_oss.generate(request, None, "")])
        == "<think>Add them.</think>\n\nFour."
    )


async def test_gpt_oss_gets_the_nearest_effort_that_it_knows(gpt_oss):
    for effort, shown in {"high": "high", "xhigh": "high", "minimal": "low", "none": "low"}.items():
        await gpt_oss.chat(reasoning_effort=effort)
        assert gpt_oss.prompt.startswith(f"Reasoning: {shown}")
    assert gpt_oss.prompt.endswith("assistant<|channel|>final<|message|>")
