"""Models of ollama's store on real peers, asked at a site that lacks their files. A token is about one character."""

import json
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

import mesh
from mesh.errors import ModelError
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e import small
from tests.support.e2e.friends import WAIT_S, until
from tests.support.http import ollama_table as table
from tests.support.http.ollama_table import said
from tests.support.paths import SMOLLM
from tests.support.weights.ollama_store import create
from tests.support.worker import tiny_files

pytestmark = [pytest.mark.e2e, pytest.mark.long]
DEVICE = "cpu,threads=1,memory=20MiB,flops=50e9,bandwidth=10e9"
HI = [said("user", "hi")]
CALLER = table.calling("{{ range .ToolCalls }}<use>" + table.CALL + "</use>{{ end }}")
CHATML = tiny_files.TOKENIZER["tokenizer.chat_template"]


def weights(folder, context, **settings):
    """The bytes of a model that writes only "p"."""
    path, sizes = folder / "model.gguf", {"context_length": context}
    tensors = tiny_files.tensors_of(tiny_files.decoder(path, changes=sizes))
    tensors["token_embd.weight"][:, 0] = 1000
    tensors["output_norm.weight"][:] = 1
    tensors["output.weight"][tiny_files.TOKENS.index("p"), 0] = 100
    return tiny_files.decoder(path, changes=sizes, tensors=tensors, settings=settings).read_bytes()


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    root = tmp_path_factory.mktemp("files")
    store, long = root / "ollama", weights(root, 32768)
    for name, template in {**table.TEMPLATES, "caller": CALLER}.items():
        create(store, name, long, template=template)
    demand = "{{ raise_exception('no question') if 'Why?' not in messages | map(attribute='content') }}"
    create(store, "strict", weights(root, 4096, **{"tokenizer.chat_template": demand + CHATML}))
    create(store, "short", weights(root, 1024, **{"tokenizer.ggml.add_bos_token": True}))
    create(store, "bos", (root / "model.gguf").read_bytes(), template="<|endoftext|>{{ .Prompt }}!")
    abler = weights(root, 512, **{"tokenizer.chat_template": CHATML + "{# <think></think> #}"})
    create(store, "abler", abler, template=table.TEMPLATES["instruction"])
    create(store, "damaged", weights(root, 256), params="[")
    sites = [SiteSpec("home", (DEVICE,), settings={"model_stores": [str(store)]}), SiteSpec("laptop", ("none",))]
    with Fleet(sites, http=True, identities=True, settings={"download_drafts": False, "probes": False}) as fleet:
        for site in fleet.sites:
            wait_converged(fleet, site, WAIT_S)
        until(lambda: "strict" in httpx.get(f"http://{fleet.http_address('laptop')}/api/tags").text)
        httpx.post(f"http://{fleet.http_address('home')}/api/generate", json={"model": "bare"}, timeout=WAIT_S)
        until(lambda: httpx.get(f"http://{fleet.http_address('laptop')}/api/ps").json()["models"])
        yield fleet


def post(fleet, path, model, **body):
    url = f"http://{fleet.http_address('laptop')}{path}"
    reply = httpx.post(url, json={"model": model, "stream": False, **body}, timeout=2 * WAIT_S).json()
    assert "error" not in reply
    return reply


def counts(fleet, model, num_predict=1, **body):
    """The tokens of the prompt and of the answer."""
    route = "/api/chat" if "messages" in body else "/api/generate"
    reply = post(fleet, route, model, **{**body, "options": {"num_predict": num_predict, "top_k": 1}})
    return reply["prompt_eval_count"], reply["eval_count"]


def context_of(fleet):
    return post(fleet, "/api/show", "bare")["model_info"]["isthmus.context_length"]


def test_the_context_grows_for_a_load_an_embedding_and_answers_until_the_memory_ends(fleet):
    def embed(length, **options):
        return post(fleet, "/api/embed", "bare", input="x" * length, options=options)["prompt_eval_count"]

    def answer(length, num_predict):
        return counts(fleet, "bare", num_predict, prompt="x" * length, raw=True)[1]

    counts(fleet, "bare", prompt="hi")
    num_ctx = context_of(fleet) + 100
    assert post(fleet, "/api/generate", "bare", options={"num_ctx": num_ctx})["done_reason"] == "load"
    assert context_of(fleet) >= num_ctx
    num_ctx = context_of(fleet) + 100
    assert [embed(length, num_ctx=num_ctx) for length in (num_ctx - 50, 20_000)] == [num_ctx - 50, num_ctx]
    context = context_of(fleet)
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(answer, (context - 581, context - 650), (700, 700))) == [700, 700]
    assert context < context + answer(context, -1) == context_of(fleet) == embed(20_000)


def test_prompts_are_ollamas_also_after_a_restart(fleet):
    recorded = json.loads(table.RECORDED.read_text())["prompts"]
    for restarts in (True, False):
        for case in (
            table.Case("tagged-calls", "question", None, False),
            table.Case("instruction", "question", False, False),
            table.Case("listed-calls", "tools", None, False),
            table.Case("guard", "assistant-last", False, False),
            table.Case("both-styles", "system", None, False),
        ):
            tokens = post(fleet, "/tokenize", case.template, **case.body, enable_thinking=case.think)["tokens"]
            prompt = post(fleet, "/detokenize", case.template, tokens=tokens)["prompt"]
            assert table.digest(prompt) == recorded[case.template].split()[table.cases(case.template).index(case)]
            assert counts(fleet, case.template, **case.body) == (len(tokens), 1)
        assert counts(fleet, "infill", prompt="def f(", suffix="return")[0] == len("<pre>def f(<suf>return<mid>")
        assert counts(fleet, "infill", prompt="def f(")[0] == 6
        if restarts:
            fleet.kill("laptop")
            fleet.start("laptop")
            wait_converged(fleet, "laptop", WAIT_S)


def test_calls_and_reasoning_in_a_templates_own_marks_are_parsed(fleet):
    script = '<use>{"name": "clock", "arguments": {}}</use>'
    options = {"grammar": f"start: {json.dumps(script)}"}
    message = post(fleet, "/api/chat", "caller", messages=HI, tools=table.TOOLS, options=options)["message"]
    assert (message["content"], message["tool_calls"][0]["function"]["name"]) == ("", "clock")
    message = post(fleet, "/api/chat", "own-reasoning", messages=HI, options={"num_predict": 3})["message"]
    assert (message["thinking"], message["content"]) == ("ppp", "")


def test_a_long_chat_keeps_its_question_and_room_for_its_answer(fleet):
    def step(size):
        return [said("assistant", tool_calls=[{"function": {"name": "look"}}]), said("tool", "r" * size)]

    question, old = said("user", "Why?"), [said("system", "Be brief."), said("user", "x" * 3700)]
    assert 2700 < counts(fleet, "strict", messages=[question, *step(900) * 6])[0] < 4096
    assert 400 < counts(fleet, "strict", messages=[*old, question, *step(100) * 4])[0] < 1000
    turns = [said(role, "x" * 101) for role in ["user", "assistant"] * 4] + [said("user", "x" * 106)]
    assert counts(fleet, "short", messages=turns) == (1017, 1)
    assert counts(fleet, "short", 100, messages=turns)[1] == 100


def test_bos_comes_once_and_an_abler_template_in_the_file_takes_a_chat_with_think(fleet):
    assert counts(fleet, "bos", messages=HI)[0] == 4
    assert counts(fleet, "abler", messages=HI, think=True)[0] == 21
    assert counts(fleet, "abler", messages=HI)[0] == len("Task:\nhi\n\nReply:\n")


def test_show_knows_the_abilities_of_another_name_of_a_running_blob(fleet):
    counts(fleet, "bare", prompt="hi")
    until(lambda: "insert" in post(fleet, "/api/show", "infill")["capabilities"])
    assert "insert" not in post(fleet, "/api/show", "bare")["capabilities"]


def test_a_jobs_name_has_the_modelfile_that_it_was_given_for(fleet):
    with mesh.connect(fleet.address("home")) as client:
        plain = client.submit("short").wait(WAIT_S)
        assert client.submit("short", name="alike").id == plain.id
        named = client.submit("bos", name="loud").wait(WAIT_S)
        until(lambda: "loud" in httpx.get(f"http://{fleet.http_address('laptop')}/api/tags").text)
        assert [counts(fleet, name, messages=HI)[0] for name in ("loud", "bos", "alike")] == [4, 4, 21]
        for job in (plain, named):
            job.cancel(unless_shared=False)


@pytest.mark.parametrize("how", [{}, {"share": False}, {"name": "broken"}])
def test_a_damaged_modelfile_refuses_a_submission_before_it_has_a_job(fleet, how):
    with mesh.connect(fleet.address("home")) as client:
        before = {job.id for job in client.jobs()}
        with pytest.raises(ModelError, match="Modelfile"):
            client.submit("damaged", **how)
        assert {job.id for job in client.jobs()} <= before


def test_a_damaged_modelfile_leaves_a_service_at_its_revision(fleet):
    with mesh.connect(fleet.address("home")) as client:
        served = client.submit("short", name="kept").wait(WAIT_S)
        with pytest.raises(ModelError, match="Modelfile"):
            client.submit("damaged", name="kept")
        assert client.preview("short", name="kept")["action"] == "unchanged"
        served.cancel(unless_shared=False)


def test_a_site_without_the_folder_uses_the_template_for_tools(tmp_path):
    folder = small.write_model(tmp_path / "models" / "tuned", SMOLLM)
    (folder / "chat_template.jinja").write_text(CHATML)
    (folder / "additional_chat_templates").mkdir()
    (folder / "additional_chat_templates" / "tool_use.jinja").write_text("Use {{ tools[0].function.name }}." + CHATML)
    sites = [SiteSpec("home", ("none",), settings={"models": str(folder.parent)}), SiteSpec("laptop")]
    with Fleet(sites, http=True, identities=True, settings={"download_drafts": False, "probes": False}) as fleet:
        wait_converged(fleet, "laptop", WAIT_S)
        until(lambda: "tuned" in httpx.get(f"http://{fleet.http_address('laptop')}/api/tags").text)
        with mesh.connect(fleet.address("laptop")) as client:
            client.submit("tuned", "auto", {"backend": "ggml"}).wait(2 * WAIT_S)
            tokens = post(fleet, "/tokenize", "tuned", messages=HI, tools=table.TOOLS)["tokens"]
            assert post(fleet, "/detokenize", "tuned", tokens=tokens)["prompt"].startswith("Use rain.")
        assert any(fleet.data_dir("laptop").rglob("additional_chat_templates.tool_use.jinja"))
