"""Modelfiles and long chats over a scripted job. The prompts are those of ollama 0.24 (`_debug_render_only`)."""

import json

import pytest

from mesh.errors import RequestError
from mesh.models.files import FROM_GGUF
from mesh.models.text.modelfile_template import ModelfileTemplate
from mesh.names.folders import read_modelfile
from mesh.protocol.modelfile import Modelfile
from mesh.protocol.options import generate_request
from mesh.sampling import SamplingParams
from tests.support.http.scripted import CHATML, ScriptedJob, write_tokenizer
from tests.support.weights.ollama_store import create

PARAMETERS = {"temperature": 0, "num_predict": 5, "stop": ["xq", "qx"], "num_ctx": 4096, "num_gpu": 3}
FLINT = Modelfile("You are Flint.", (("user", "Ahoy?"), ("assistant", "Arr.")), PARAMETERS)
ALPACA = "### Instruction:\n{{ .Prompt }}\n\n### Response:\n"
WITH_TOOLS = "{{ range .Tools }}{{ json . }}{{ end }}{{ range .Messages }}[{{ .Content }}]{{ end }}"
UNKNOWN = '{{ template "other" . }}'


def chat(*turns):
    return [dict(zip(("role", "content"), turn.split(":"), strict=True)) for turn in turns]


def chatml(*turns):
    return (
        "".join(f"<|im_start|>{each.replace(':', chr(10))}<|im_end|>\n" for each in turns) + "<|im_start|>assistant\n"
    )


HI, LONGER = chat("user:hi"), chat("system:sys", "user:a", "assistant:b", "user:c")


@pytest.fixture(name="job")
def _job(tmp_path):
    return ScriptedJob(write_tokenizer(tmp_path), "one two three")


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/api/chat", {"messages": HI}),
        ("/api/generate", {"prompt": "hi"}),
        ("/v1/chat/completions", {"messages": HI}),
        ("/v1/responses", {"input": "hi"}),
        ("/v1/messages", {"messages": HI, "max_tokens": 5}),
    ],
)
async def test_a_modelfile_applies_in_every_api(job, path, body):
    job.modelfile = FLINT
    assert (await job.post(path, **body)).status_code == 200
    assert job.prompt == chatml("system:You are Flint.", "user:Ahoy?", "assistant:Arr.", "user:hi")
    assert (job.message.max_tokens, job.message.stop, job.message.context) == (5, ["xq", "qx"], 4096)
    assert SamplingParams.unpack(job.started.sampling).temperature == 0


async def test_a_request_precedes_the_modelfile_which_precedes_the_models_own_defaults(tmp_path):
    job = ScriptedJob(write_tokenizer(tmp_path, generation={"temperature": 0.6, "top_k": 7, "top_p": 0.5}))
    job.modelfile = Modelfile(FLINT.system, FLINT.messages, {**PARAMETERS, "top_k": 3})
    options = {"temperature": 0.25, "num_predict": -1, "stop": []}
    await job.post("/api/chat", messages=chat("system:sys", "user:hi"), options=options)
    assert job.prompt == chatml("user:Ahoy?", "assistant:Arr.", "system:sys", "user:hi")
    params = SamplingParams.unpack(job.started.sampling)
    assert (params.temperature, params.top_k, params.top_p) == (0.25, 3, 0.5)
    assert job.message.max_tokens > job.context and not job.message.stop
    await job.post("/api/generate", prompt="hi", system="sys")
    assert job.prompt == chatml("system:sys", "user:Ahoy?", "assistant:Arr.", "user:hi")
    await job.post("/api/generate", prompt="hi", raw=True)
    assert (job.prompt, job.message.max_tokens) == ("hi", 5)


async def test_show_has_the_instructions_and_a_parameter_that_cannot_apply_is_refused_by_name(job):
    job.modelfile = FLINT
    shown = (await job.post("/api/show", model="tiny")).json()
    assert (shown["system"], shown["messages"]) == (FLINT.system, chat("user:Ahoy?", "assistant:Arr."))
    assert {"num_predict 5", 'stop "qx"', f"num_ctx {job.context}"} < set(shown["parameters"].splitlines())
    job.modelfile = Modelfile(parameters={"typical_p": 0.5})
    refusal = await job.post("/api/chat", messages=HI)
    assert refusal.status_code == 400 and "typical_p" in refusal.text


@pytest.mark.parametrize(
    ("source", "first", "longer"),
    [
        (
            ALPACA,
            "### Instruction:\nhi\n\n### Response:\n",
            "### Instruction:\na\n\n### Response:\nb### Instruction:\nc\n\n### Response:\n",
        ),
        (
            "{{ if .System }}<s>{{ .System }}</s>\n{{ end }}{{- if .Prompt }}U: {{ .Prompt }}\n{{ end -}}\n"
            " A: {{ .Response }}<e>\n",
            "U: hi\nA: ",
            "<s>sys</s>\nU: a\nA: b<e>\nU: c\nA: ",
        ),
        (
            "{{- range $i, $_ := .Messages }}\n{{- $last := eq (len (slice $.Messages $i)) 1 }}\n"
            '{{- if or (eq .Role "user") (eq .Role "system") }}<{{ .Role }}>{{ .Content }}</>\n'
            '{{ if $last }}<model>{{ end }}\n{{- else if eq .Role "assistant" }}<model>{{ .Content }}'
            "{{ if not $last }}</>\n{{ end }}\n{{- end }}\n{{- end }}",
            "<user>hi</>\n<model>",
            "<system>sys</>\n<user>a</>\n<model>b</>\n<user>c</>\n<model>",
        ),
        (
            '{{- $system := "" }}{{/* a }} comment */}}\n{{- range .Messages }}\n{{- if eq .Role "system" }}'
            '{{ $system = printf "%s(%s)" $system .Content }}{{ continue }}{{ end }}\n{{- with $system }}{{ . }}'
            '{{ $system = "" }}{{ end }}{{ .Role | printf "[%s] " }}{{ .Content }}{{ "}}\\n" }}'
            "\n{{- end }}[assistant] ",
            "[user] hi}}\n[assistant] ",
            "(sys)[user] a}}\n[assistant] b}}\n[user] c}}\n[assistant] ",
        ),
    ],
)
def test_a_template_renders_as_in_ollama(source, first, longer):
    assert [ModelfileTemplate(source).render(each) for each in (HI, LONGER)] == [first, longer]


@pytest.mark.parametrize(
    "source",
    [
        "{{ .Prompt",
        "{{ if .Prompt }}",
        "{{ end }}",
        "{{ $unknown }}",
        "{{ .Messages.Role }}",
        "{{ (.Prompt }}",
        '{{ printf "%*s" 99999999999 "" }}',
        "{{ range 99999999999 }}{{ end }}",
        '{{ define "a" }}{{ template "a" . }}{{ end }}{{ template "a" . }}',
        "{{ .Prompt.__class__ }}",
        '{{ "\\q" }}',
        "{{ " + "(" * 5000 + " }}",
        "x" * 70_000,
        '{{ $a := "ab" }}' + '{{ $a = printf "%s%s" $a $a }}' * 40,
        "{{ range $.Messages }}" * 12 + "{{ end }}" * 12,
    ],
    ids=lambda source: source[:24],
)
def test_a_broken_or_endless_template_is_refused_by_name(source, monkeypatch):
    monkeypatch.setattr("mesh.models.text.go_template._MAX_STEPS", 10_000)
    with pytest.raises(RequestError, match="TEMPLATE"):
        ModelfileTemplate(source).render(LONGER)


@pytest.mark.parametrize(
    ("own", "source", "prompt"),
    [
        (CHATML, ALPACA, "<bos>### Instruction:\nhi\n\n### Response:\n"),
        (CHATML, WITH_TOOLS, "<bos>[hi]"),
        (CHATML + "{# tools #}", WITH_TOOLS, "<bos>[hi]"),
        (CHATML + "{# tools #}", ALPACA, "<bos>### Instruction:\nhi\n\n### Response:\n"),
        (CHATML + "{# tools <think></think> #}", WITH_TOOLS, chatml("user:hi")),
        (CHATML + "{# <think></think> #}", "{{ .Prompt }}", chatml("user:hi")),
        (CHATML, "<bos>{{ .Prompt }}", "<bos>hi"),
        (CHATML, "{{ (index .Messages 1).Content }}", chatml("user:hi")),
        (CHATML, "{{ .System }}", chatml("user:hi")),
        (CHATML, UNKNOWN, chatml("user:hi")),
        (CHATML, "{{ .Prompt }}", "<bos>hi"),
        (None, ALPACA, "<bos>### Instruction:\nhi\n\n### Response:\n"),
        (None, WITH_TOOLS, "<bos>[hi]"),
        (None, UNKNOWN, None),
    ],
)
async def test_a_template_applies_or_gives_way_to_the_files_own_or_is_refused(tmp_path, own, source, prompt):
    (write_tokenizer(tmp_path, own, bos=True) / FROM_GGUF).touch()
    job = ScriptedJob(tmp_path)
    job.modelfile = Modelfile(template=source)
    reply = await job.post("/api/chat", messages=HI)
    if prompt is None:
        assert reply.status_code == 400 and "TEMPLATE" in reply.text
    else:
        request = generate_request("1111", HI, {"modelfile": job.modelfile})
        assert job.prompt == (await job.tokenize(request, None, "")).text == prompt


@pytest.mark.parametrize(("config", "template"), [({"renderer": "qwen3.5"}, ""), ({"os": "linux"}, ALPACA)])
def test_a_renderer_overrides_a_template(tmp_path, config, template):
    manifest = create(tmp_path, "tiny", b"GGUF", template=ALPACA, config=config)
    *layers, described = json.loads(manifest.read_text())["layers"]
    manifest.write_text(json.dumps({"layers": layers, "config": described}))
    assert read_modelfile(manifest, "tiny").template == template


@pytest.mark.parametrize(("own", "start"), [(CHATML, "<|im_start|>system"), (None, "[You can call")])
async def test_tools_on_which_a_template_fails_are_not_refused(tmp_path, own, start):
    job = ScriptedJob(write_tokenizer(tmp_path, own))
    types = "{{ range .Tools }}{{ range .Function.Parameters.Properties }}{{ index .Type 0 }}{{ end }}{{ end }}"
    job.modelfile = Modelfile(template=types + WITH_TOOLS)
    tool = {"function": {"name": "rain", "parameters": {"properties": {"town": {}}}}}
    assert (await job.post("/api/chat", messages=HI, tools=[tool])).is_success
    assert job.prompt.startswith(start) and "town" in job.prompt


async def test_a_chat_with_tools_gets_the_files_own_template(job):
    job.modelfile = Modelfile(template=ALPACA)
    await job.post("/api/chat", messages=HI, tools=[{"function": {"name": "rain"}}])
    assert job.prompt.startswith("<|im_start|>system") and "rain" in job.prompt


@pytest.mark.parametrize(
    ("path", "parameters", "options", "window"),
    [
        ("/api/chat", {}, {}, 64),
        ("/api/chat", {"repeat_last_n": 9}, {}, 9),
        ("/api/chat", {"repeat_last_n": 9}, {"repeat_last_n": 0}, 0),
        ("/api/chat", {}, {"repeat_last_n": -1}, 2**32 - 1),
        ("/v1/chat/completions", {}, {"repeat_last_n": 9}, 9),
        ("/v1/chat/completions", {}, {}, -1),
        ("/v1/chat/completions", {"repeat_penalty": 1.2}, {}, 64),
    ],
)
async def test_penalties_have_a_window_on_ollamas_routes_and_in_a_modelfile(job, path, parameters, options, window):
    job.modelfile = Modelfile(parameters=parameters)
    await job.post(path, messages=HI, options=options, **options)
    assert SamplingParams.unpack(job.message.sampling).penalty_window == window


async def test_only_ollamas_routes_drop_the_oldest_turns_and_never_a_system_message_or_the_last(job):
    turns = [f"{role}:{str(at) * 100}" for at, role in enumerate(["user", "assistant"] * 3)]
    messages, job.context = chat("system:sys", *turns, "user:hi"), 400
    for num_predict, kept in ((1, 3), (-1, 2)):  # a long answer needs room
        assert (await job.post("/api/chat", messages=messages, options={"num_predict": num_predict})).is_success
        assert job.prompt == chatml("system:sys", *turns[-kept:], "user:hi")
    for path, body in (
        ("/api/chat", {"messages": messages, "truncate": False}),
        ("/api/chat", {"messages": [*messages, *chat("user:" + "x" * 400)]}),
        ("/v1/chat/completions", {"messages": messages}),
    ):
        refusal = await job.post(path, **body)
        assert refusal.status_code == 400 and "context" in refusal.text


async def test_ps_lists_a_job_once_whatever_names_it_has(job):
    (known,) = job.known(None)
    job.known = lambda caller: [known._replace(names=("chat", "tiny"), adapters=("poet",))]
    async with job.http() as http:
        assert [each["name"] for each in (await http.get("/api/ps")).json()["models"]] == ["tiny"]
        assert len((await http.get("/api/tags")).json()["models"]) == 3
