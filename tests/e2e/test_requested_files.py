"""Which file answers a request, and which model yields its memory, on a device with room for two."""

import hashlib
import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import httpx
import pytest

import mesh
from benchmarks.families.tiny_gguf import save
from mesh.cli import main
from mesh.client.admin import Admin
from mesh.models.gguf_header import read_header
from mesh.wire.v1.identity_pb2 import Quota
from simulations.processes import Fleet, SiteSpec, wait_converged
from tests.support.e2e import small
from tests.support.e2e.friends import WAIT_S, until, until_answer
from tests.support.paths import SMOLLM
from tests.support.weights.ollama_store import create
from tests.support.worker import tiny_files
from tests.support.worker.tiny_files import one_letter

pytestmark = pytest.mark.e2e
#: A model takes 8.7 MiB with 2,048 tokens of context, and 3.25 MiB for each 1,024 more.
DEVICE = "cpu,threads=1,memory=20MiB,flops=50e9,bandwidth=10e9"
FILES = {"a": "a", "b": "b", "c": "c", "c++": "d", "ann/Poet/same": "e", "bob/Law/same": "f", "swap": "g", "own": "h"}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("stores")
    for name, letter in FILES.items():
        one_letter(root / "home" / f"{name}.gguf", letter)
    one_letter(root / "laptop" / "own.gguf", "i")
    blob = one_letter(root / "ollama" / "blobs" / "new.gguf", "j")
    digest = hashlib.sha256(blob.read_bytes()).hexdigest()
    blob.rename(blob.with_name(f"sha256-{digest}"))
    for name in ("registry.ollama.ai/team/helper/v1", "hf.co/makers/Tiny-GGUF/F32"):
        (manifest := root / "ollama" / "manifests" / name).parent.mkdir(parents=True)
        layer = {"mediaType": "application/vnd.ollama.image.model", "digest": f"sha256:{digest}"}
        manifest.write_text(json.dumps({"layers": [layer]}))
    weights = one_letter(root / "pirates.gguf", "p").read_bytes()
    create(root / "ollama", "flint", weights, system="Arr.", params={"num_predict": 3, "temperature": 0})
    create(root / "ollama", "silver", weights, template="> {{ .Prompt }} <", params={"num_predict": 2, "top_k": 1})
    create(root / "ollama", "mute", weights, params={"stop": list("abcdefghijklmnopqrstuvwxyz"), "top_k": 1})
    return root


@pytest.fixture(scope="module")
def cluster(root):
    sites = [
        SiteSpec("home", (DEVICE,), settings={"model_stores": [str(root / "home"), str(root / "ollama")]}),
        SiteSpec("laptop", ("none",), settings={"model_stores": [str(root / "laptop")]}),
    ]
    with Fleet(sites, http=True, identities=True, settings={"download_drafts": False, "probes": False}) as fleet:
        for site in fleet.sites:
            wait_converged(fleet, site, WAIT_S)
        yield fleet


@pytest.fixture
def fleet(cluster):
    """The cluster without jobs."""

    def is_empty(site):
        with mesh.connect(cluster.address(site)) as client:
            for job in (live := [job for job in client.jobs() if job.failure is None]):
                if job.owner == site:
                    client.job(job.id).cancel()
            devices = [device for each in client.topology().sites for device in each.devices]
            return not live and all(each.free_bytes == each.memory_bytes for each in devices)

    until(lambda: sum(map(is_empty, cluster.sites)) == 2)
    yield cluster
    print(*map(cluster.log, cluster.sites), sep="\n")


def post(fleet, model, site="home", prompt="hi", num_ctx=0, **more):
    options = {"num_predict": 1, "temperature": 0, "num_ctx": num_ctx}
    body = {"model": str(model), "prompt": prompt, "raw": True, "stream": False, "options": options, **more}
    return httpx.post(
        f"http://{fleet.http_address(site)}/api/generate", json=body, timeout=2 * WAIT_S, verify=False
    ).json()


def ask(*arguments, **options):
    reply = post(*arguments, **options)
    return reply.get("response", reply)


def loaded(fleet, site="home"):
    """The context of each loaded model, by its name."""
    models = httpx.get(f"http://{fleet.http_address(site)}/api/ps", timeout=WAIT_S).json()["models"]
    return {each["name"].removesuffix(".gguf"): each.get("context_length") for each in models}


def test_the_least_recently_used_model_is_evicted_and_a_pinned_one_last(fleet):
    assert [ask(fleet, name) for name in "abac"] == [*"abac"] and loaded(fleet).keys() == {"a", "c"}
    assert [ask(fleet, "a", keep_alive=-1), ask(fleet, "c"), ask(fleet, "b")] == [*"acb"]
    assert loaded(fleet).keys() == {"a", "b"}


def test_a_model_gets_its_turn_beside_busy_models_and_no_request_is_lost(fleet):
    def keep_busy(name):
        answers = {str(ask(fleet, name))}  # so that an error shows
        while not done.is_set():
            answers.add(str(ask(fleet, name, prompt="x" * 1000)))
        return answers

    done = threading.Event()
    with ThreadPoolExecutor(4) as threads:
        clients = threads.map(keep_busy, "aabb")
        try:
            until(lambda: len(loaded(fleet)) == 2)
            assert ask(fleet, "c", "laptop") == "c"
        finally:
            done.set()
        assert list(clients) == [{name} for name in "aabb"]


@pytest.mark.long
def test_a_burst_for_more_models_than_fit_is_answered_whole(fleet):
    names = ["a", "b", "c", "c++", "own"] * 12
    with ThreadPoolExecutor(len(names)) as threads:
        assert list(threads.map(lambda name: ask(fleet, f"{name}.gguf"), names)) == [FILES[name] for name in names]


def test_the_context_follows_the_prompt_and_num_ctx_as_far_as_there_is_room(fleet):
    assert [ask(fleet, name) for name in "ab"] == [*"ab"]
    until(lambda: len(loaded(fleet, "laptop")) == 2)
    assert ask(fleet, "b", "laptop", "x" * 3000) == "b" and loaded(fleet) == {"b": 3072}
    for num_ctx in (5120, 100, 30_000):
        assert ask(fleet, "b", "laptop", num_ctx=num_ctx) == "b" and loaded(fleet) == {"b": 5120}
    assert "the model allows 32768, but the mesh has no room" in ask(fleet, "b", "laptop", "x" * 30_000)["error"]


def test_a_model_that_has_evicted_another_takes_the_same_long_prompt(fleet):
    for name in "aba":
        assert ask(fleet, name, "laptop", "x" * 2970, num_ctx=4096) == name
        until(lambda name=name: loaded(fleet, "laptop").keys() == {name})


def test_keep_alive_0_unloads_a_pinned_model(fleet):
    assert [ask(fleet, "a", keep_alive=seconds) for seconds in (-1, 0)] == [*"aa"]
    until(lambda: not loaded(fleet))


def test_a_longer_context_grows_a_submitted_job_and_starts_no_second_copy(fleet):
    assert ask(fleet, "b") == "b"
    with mesh.connect(fleet.address("home")) as home:
        job = home.submit("a", name="granite").wait(WAIT_S)
        assert job.plan.context < 4096
        assert home.submit("granite", constraints={"context": 4096}).wait(WAIT_S).id == job.id
    until(lambda: list(loaded(fleet, "laptop").values()) == [4096])
    assert ask(fleet, "granite", "laptop", "x" * 2920) == "a"


def test_a_prompt_evicts_only_within_its_callers_quota(fleet):
    assert [ask(fleet, name) for name in "ab"] == [*"ab"]
    with Admin(address := fleet.address("home")) as admin, mesh.connect(address) as home:
        for name, quota, left in (
            ("guest", Quota(memory_bytes=1), {"a", "b"}),
            ("poor", Quota(memory_bytes=1 << 20), {"a", "b"}),
            ("rich", Quota(memory_bytes=1 << 30), {"b"}),
        ):
            (job := home.job("b")).grant(name)
            with (
                mesh.connect(address, token=admin.create_token(name, "submit", 3600, quota)) as user,
                pytest.raises(mesh.RequestError, match="context") if "a" in left else nullcontext(),
            ):
                user.job(job.id).generate("x" * 3500, max_tokens=1)
            assert loaded(fleet).keys() == left


def test_of_two_files_of_one_name_the_named_file_answers(fleet, root):
    for name in ("bob/Law/same", "ann/Poet/same"):
        assert ask(fleet, root / "home" / f"{name}.gguf") == ask(fleet, f"{name}.gguf") == FILES[name]
    assert ask(fleet, "own") == "h"
    until(lambda: "own" in loaded(fleet, "laptop"))
    assert "mesh submit" in ask(fleet, root / "laptop" / "own.gguf")["error"]
    assert (ask(fleet, "own", "laptop"), ask(fleet, "own")) == ("i", "h")


@pytest.mark.long
def test_a_replaced_file_answers_the_next_request(fleet, root):
    assert ask(fleet, "swap") == "g"
    one_letter(root / "next.gguf", "k").rename(root / "home" / "swap.gguf")
    assert ask(fleet, "swap") == ask(fleet, "swap.gguf") == "k"


@pytest.mark.long
@pytest.mark.parametrize("site", ["home", "laptop"])
@pytest.mark.parametrize("replaced", ["adapter", "base", "projector"])
def test_a_replaced_companion_answers_the_next_request(fleet, root, replaced, site):
    folder = root / "home" / f"{replaced}-{site}"
    folder.mkdir()
    base = tiny_files.decoder(folder / f"{folder.name}.gguf", "gemma3" if replaced == "projector" else "llama")
    if replaced == "projector":
        model, path = base, tiny_files.projector(folder / "mmproj-F32.gguf", "gemma3")
        messages = tiny_files.chat(tiny_files.picture(1))
    else:
        model = tiny_files.adapter(folder / f"lora-{folder.name}.gguf", base, 1)
        path = base if replaced == "base" else model
        messages = tiny_files.chat("hi")

    def logprob():
        with mesh.connect(fleet.address("home")) as client:
            client.models()  # or the scan would come within 30 s
        body = {"model": model.stem, "messages": messages, "max_tokens": 1, "temperature": 0, "logprobs": True}
        reply = httpx.post(f"http://{fleet.http_address(site)}/v1/chat/completions", json=body, timeout=WAIT_S)
        assert reply.status_code in (200, 404), reply.text
        return reply.is_success and reply.json()["choices"][0]["logprobs"]["content"][0]["logprob"]

    until(logprob)
    former = logprob()
    tensors = {name: tensor * -2 for name, tensor in tiny_files.tensors_of(path).items()}
    save(root / "next.gguf", read_header(path).fields, tensors)
    (root / "next.gguf").rename(path)
    if site == "laptop":
        until(lambda: logprob() != pytest.approx(former, abs=1e-3))
    assert logprob() not in (False, pytest.approx(former, abs=1e-3))


def test_ollamas_names_for_one_blob_share_a_job_and_each_stops_it(fleet):
    assert ask(fleet, "team/helper:v1") == ask(fleet, "hf.co/makers/Tiny-GGUF:F32") == "j" and len(loaded(fleet)) == 1
    assert post(fleet, "hf.co/makers/Tiny-GGUF:F32", prompt="", keep_alive=0)["done_reason"] == "unload"
    assert not loaded(fleet)


@pytest.fixture
def command(fleet, capsys):
    """Runs a command at a site. Returns its output, or its error if it fails."""

    def run(*arguments, site="home"):
        code = main([*map(str, arguments), "--peer", fleet.address(site)])
        said = capsys.readouterr()
        return (said.err if code else said.out).strip()

    return run


@pytest.fixture
def answers(fleet, command):
    """Asks for a name in every way, and returns the set of the answers."""

    def ask_all(name, site="home"):
        flags = (name, "hi", "--max-tokens", 1, "--temperature", 0)
        texts = {command("generate", *flags, site=site), ask(fleet, name, site), command("run", *flags, site=site)}
        with mesh.connect(fleet.address(site)) as client:
            return texts | {client.job(str(name)).generate("hi", max_tokens=1, temperature=0).text}

    return ask_all


def test_a_path_and_a_listed_name_are_exact_in_python_and_in_commands(fleet, root, answers):
    bobs = root / "home" / "bob/Law/same.gguf"
    with mesh.connect(fleet.address("home")) as client:
        client.submit(bobs).wait(WAIT_S)
        assert not client.lookup(str(root / "home" / "ann/Poet/same.gguf")).serving
    assert answers(bobs) == answers("bob/Law/same.gguf") == answers("bob-Law-same.gguf") == {"f"}
    assert answers("same.gguf", "laptop") == {"e"}
    assert all("error" in ask(fleet, name) for name in ("/nowhere/same.gguf", "eve/Law/same.gguf", "Law/same.gguf"))


def test_each_site_gets_its_own_file_of_a_name(fleet, answers):
    assert answers("own") == {"h"}
    until(lambda: "own" in loaded(fleet, "laptop"))
    assert (answers("own", "laptop"), answers("own")) == ({"i"}, {"h"})


@pytest.mark.long
def test_listed_names_work_at_a_site_without_their_files(fleet, answers):
    assert (answers("c++.gguf", "laptop"), answers("bob-Law-same.gguf", "laptop")) == ({"d"}, {"f"})
    assert answers("team/helper:v1", "laptop") == {"j"}


def test_ollamas_name_for_a_file_of_the_hub_works_at_another_site(fleet, answers):
    assert answers("hf.co/makers/Tiny-GGUF:F32", "laptop") == {"j"}


def test_a_replaced_file_answers_at_the_site_that_loaded_it_from_another(fleet, root, answers):
    def replace_by(letter):
        one_letter(root / "next.gguf", letter).rename(root / "home" / "swap.gguf")
        with mesh.connect(fleet.address("home")) as client:
            client.models()  # or the scan would come within 30 s

    replace_by("l")
    until_answer("l", lambda: ask(fleet, "swap", "laptop"))
    replace_by("m")
    until_answer("m", lambda: ask(fleet, "swap", "laptop"))
    until(lambda: "swap" in loaded(fleet))
    assert answers("swap", "laptop") == {"m"} and ask(fleet, "swap") == "m"


def test_a_submitted_job_keeps_its_content_and_its_name_goes_to_the_next_submission(fleet, root, answers):
    path = one_letter(root / "exports" / "tuned.gguf", "n")
    with mesh.connect(fleet.address("home")) as client:
        former = client.submit(path, constraints={"context": 512}).wait(WAIT_S)  # with no spare memory to give up
        one_letter(root / "next.gguf", "o").rename(path)
        assert ask(fleet, "tuned") == "n"
        client.submit(path).wait(WAIT_S)
    assert answers("tuned") == answers(path) == {"o"} and answers(former.id) == {"n"}
    until_answer("o", lambda: ask(fleet, "tuned", "laptop"))


@pytest.mark.parametrize(("owner", "is_held"), [("home", True), ("laptop", False)])
@pytest.mark.in_ci(rows=1)
def test_a_job_finishes_its_answers_before_the_replacement_of_its_file_takes_its_memory(fleet, root, owner, is_held):
    path = one_letter(root / "home" / f"for-{owner}.gguf", "w")
    with mesh.connect(fleet.address("home")) as home, mesh.connect(fleet.address(owner)) as client:
        home.models()  # or the scan would come within 30 s
        until_answer("w", lambda: ask(fleet, path.name, owner))
        former = client.submit(path.name) if is_held else client.job(path.name)
        one_letter(root / "next.gguf", "x").rename(path)
        with pytest.raises(mesh.RequestError, match="files were replaced"):
            former.generate("x" * 6000, max_tokens=1)
        home.plan(path)  # inspects the new file, so that its job asks for memory early in the answer
        next(stream := former.stream("hi", max_tokens=1200, temperature=0))
        assert home.submit(path).wait(WAIT_S).generate("hi", max_tokens=1, temperature=0).text == "x"
        assert stream.result().text == "w" * 1200
        until(lambda: former.refresh().state == ("failed" if is_held else "cancelled"))
    until_answer("x", lambda: ask(fleet, path.name, "laptop"))


@pytest.mark.long
def test_a_job_that_cannot_load_its_replaced_file_again_says_so(fleet, root):
    path = one_letter(root / "exports" / "gone.gguf", "u")
    with mesh.connect(fleet.address("home")) as client:
        former = client.submit(path).wait(WAIT_S)
        one_letter(root / "next.gguf", "v").rename(path)
        client.submit(path).wait(WAIT_S)  # which takes the former job's spare memory
        with pytest.raises(mesh.ModelError, match=r"changed since the job began.*submit it again"):
            former.generate("hi", max_tokens=1)
    assert ask(fleet, "gone") == "v"


def test_a_longer_context_at_another_site_grows_the_job_and_starts_no_second(fleet, command):
    with mesh.connect(fleet.address("home")) as client:
        assert ask(fleet, "b") == "b"
        job = client.submit("a", name="grown", users=["@members"]).wait(WAIT_S)
        assert job.plan.context < 4096
        assert command("run", "grown", "hi", "--max-tokens", 1, "-c", "context=4096", site="laptop") == "a"
        assert job.refresh().plan.context >= 4096
        for site in fleet.sites:
            assert command("run", "a", "hi", "--max-tokens", 1, "-c", "context=3000", site=site) == "a"
        assert client.submit("a", constraints={"context": job.plan.context}).wait(WAIT_S).id == job.id
        assert not job.refresh().context_may_grow
        assert [each.id for each in client.jobs() if each.failure is None] == [job.id]


def test_a_chat_with_a_context_shares_the_job_that_a_request_has_loaded(fleet, command):
    assert ask(fleet, "a") == command("run", "a", "hi", "--max-tokens", 1, "-c", "context=3000") == "a"
    with mesh.connect(fleet.address("home")) as client:
        assert sum(job.failure is None for job in client.jobs()) == 1


@pytest.mark.long
def test_a_file_that_is_overwritten_with_its_size_and_time_kept_gets_no_former_prefix(fleet, root):
    def answer():
        with mesh.connect(fleet.address("home")) as client:
            job = client.submit(path).wait(WAIT_S)
            generation = job.generate("x" * 700, max_tokens=1, temperature=0)
            until(lambda: set(prefixes.glob("*/*")) - stored)
            job.cancel()
        return generation.text, generation.timings.get("cached", 0)

    path, prefixes = one_letter(root / "exports" / "kept.gguf", "q"), fleet.data_dir("home") / "prefixes"
    stored, before = set(prefixes.glob("*/*")), path.stat()
    assert answer() == ("q", 0)
    path.write_bytes(one_letter(root / "next.gguf", "r").read_bytes())
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert answer() == ("r", 0)


def test_a_model_that_ollama_creates_again_answers_with_its_new_weights(fleet, root):
    create(root / "ollama", "mine", one_letter(root / "next.gguf", "s").read_bytes())
    assert ask(fleet, "mine") == "s"
    create(root / "ollama", "mine", one_letter(root / "next.gguf", "t").read_bytes())
    assert ask(fleet, "mine") == "t"


def test_a_blobs_other_name_keeps_its_pin_stops_it_and_does_not_remove_it(fleet, command):
    twin = "hf.co/makers/Tiny-GGUF:F32"
    assert ask(fleet, "team/helper:v1", keep_alive=-1) == ask(fleet, twin) == "j"
    with mesh.connect(fleet.address("home")) as client:
        until(lambda: client.job(twin).last.keep_alive_s > 86_400)
    assert command("run", twin, "hi", "--max-tokens", 1, "--temperature", 0) == "j" and len(loaded(fleet)) == 1
    assert not command("stop", twin) and not loaded(fleet)
    assert "remove it with ollama" in command("rm", twin)


def test_a_given_name_means_its_model_at_every_site_and_new_weights_take_it_over(fleet):
    with mesh.connect(fleet.address("home")) as home, mesh.connect(fleet.address("laptop")) as laptop:
        home.submit("a", name="granite").wait(WAIT_S)  # also a family of the catalog
        until(lambda: loaded(fleet, "laptop"))
        assert laptop.plan("granite", constraints={"context": 1024}).model.name == "a"
        home.submit("b", name="granite").wait(WAIT_S)
    assert ask(fleet, "granite") == "b"


def test_a_site_lists_more_of_its_own_files_than_gossip_carries(fleet, root, command):
    paths = [root / "laptop" / f"z{index:03}.gguf" for index in range(300)]
    for path in paths:
        path.hardlink_to(root / "pirates.gguf")
    try:
        listed = json.loads(command("list", "--json", site="laptop"))["models"]
        assert {path.stem for path in paths} <= {row["name"] for row in listed} and ask(fleet, "z299", "laptop") == "p"
    finally:
        for path in paths:
            path.unlink()


def chat(fleet, model, site="home", turns=("hi",), **more):
    """The text of the answer, and the tokens of the prompt."""
    messages = [{"role": "assistant" if at % 2 else "user", "content": text} for at, text in enumerate(turns)]
    body = {"model": model, "messages": messages, "stream": False, **more}
    reply = httpx.post(f"http://{fleet.http_address(site)}/api/chat", json=body, timeout=2 * WAIT_S).json()
    return (reply["message"]["content"], reply["prompt_eval_count"]) if "message" in reply else reply["error"]


def test_each_name_of_a_blob_has_its_own_modelfile_at_every_site(fleet, root, capsys):
    names, answers = ("flint", "silver", "mute"), [("ppp", 35), ("pp", 6), ("", 21)]
    assert [chat(fleet, name) for name in names] == answers and len(loaded(fleet)) == 1
    until(lambda: loaded(fleet, "laptop"))
    assert [chat(fleet, name, "laptop") for name in names[:2]] == answers[:2]
    for site, flags, text in (("home", [], "pp"), ("laptop", [], "pp"), ("home", ["--max-tokens", "4"], "pppp")):
        assert main(["run", "silver", "hi", "--peer", fleet.address(site), *flags]) == 0
        assert capsys.readouterr().out.split() == [text]
    with mesh.connect(fleet.address("home")) as client:
        job, hi = client.submit("silver").wait(WAIT_S), [{"role": "user", "content": "hi"}]
        assert (len(job.tokenize(hi)), job.generate(hi).text) == (6, "pp")
        assert job.generate(hi, modelfile=None, max_tokens=1).prompt_tokens == 21
    create(root / "ollama", "flint", (root / "pirates.gguf").read_bytes(), params={"num_predict": 1, "top_k": 1})
    assert chat(fleet, "flint") == ("p", 21)


def test_penalties_count_ollamas_window(fleet):
    def answer(**options):
        bias = {tiny_files.TOKENS.index("a"): -50}  # its logit is 800, and 8 with the penalty
        options = {"num_predict": 1, "temperature": 0, "repeat_penalty": 100, "logit_bias": bias, **options}
        body = {"model": "a", "prompt": "a" + "1" * 64, "raw": True, "stream": False, "options": options}
        return httpx.post(f"http://{fleet.http_address('home')}/api/generate", json=body, timeout=2 * WAIT_S).json()

    assert answer()["response"] == answer(repeat_last_n=0)["response"] == "a"
    assert answer(repeat_last_n=65)["response"] == answer(repeat_last_n=-1)["response"] != "a"


def test_a_chat_loses_turns_only_where_the_context_cannot_grow(fleet):
    def ask_after(count, **more):
        return chat(fleet, "b", turns=[*["x" * 990] * count, "hi"], options={"num_predict": 1, "top_k": 1}, **more)

    assert ask_after(4) == ("b", 4023)
    text, tokens = ask_after(12)
    assert text == "b" and 4000 < tokens < loaded(fleet)["b"] < 12_000
    assert "the mesh has no room" in ask_after(12, truncate=False)


def test_a_withheld_model_is_listed_and_runs_at_home_although_another_site_is_faster(root):
    names, weights = {"own", *(f"more{number}" for number in range(60))}, one_letter(root / "many" / "own.gguf", "i")
    for name in names - {"own"}:  # more than gossip announces
        weights.with_stem(name).write_bytes((root / "pirates.gguf").read_bytes())
    own, fast = {"models": str(weights.parent), "withhold": ["own*"]}, SiteSpec("fast", (DEVICE,))
    sites = [SiteSpec("home", ("cpu,threads=1,memory=20MiB,flops=1e7,bandwidth=1e7",), settings=own), fast]
    with Fleet(sites, http=True, identities=True, settings={"probes": False}) as fleet:
        wait_converged(fleet, "home", WAIT_S)
        with mesh.connect(fleet.address("home")) as home:
            assert {each["name"] for each in home.models()["sites"][0]["models"]} == names
            with pytest.raises(mesh.MeshError, match="home withholds"):  # although the file is on the same machine
                home.submit("own", "auto", {"sites": "fast"}).wait(WAIT_S)
            job = home.submit("own", "auto", {"min_latency": "low"})
            assert job.wait(WAIT_S).plan.sites == ("home",)
            until(lambda: job.refresh().survival)
            assert job.last.survival["line"] == "losing home would stop it until home is back; its weights are withheld"
            with pytest.raises(mesh.PlanError, match="survive=site: its weights are withheld"):
                home.submit("own", "auto", {"survive": "site"})
        until(lambda: loaded(fleet, "fast"))
        assert ask(fleet, "own", "fast") == "i"


@pytest.mark.long
def test_a_checkpoints_name_follows_its_folder_also_after_a_restart(tmp_path):
    def write_tuned(site, scale):
        weights = {name: tensor * scale for name, tensor in small.tensors().items()}
        tokenizer = SMOLLM
        return small.write_model(tmp_path / site / "tuned", tokenizer, weights=weights) / "model.safetensors"

    def answering(site):
        assert isinstance(ask(fleet, "tuned", site), str)
        with mesh.connect(fleet.address(site)) as client:
            return client.job("tuned").id

    _, laptops = write_tuned("home", 1), write_tuned("laptop", 2)
    device = DEVICE.replace("20MiB", "1GiB")
    sites = [SiteSpec(site, (device,), settings={"models": str(tmp_path / site)}) for site in ("home", "laptop")]
    with Fleet(sites, http=True, identities=True, settings={"download_drafts": False, "probes": False}) as fleet:
        wait_converged(fleet, "home", WAIT_S)
        with mesh.connect(fleet.address("home")) as home:
            submitted = home.submit("tuned").wait(WAIT_S).id
        fleet.kill("home")
        fleet.start("home")
        wait_converged(fleet, "home", WAIT_S)
        until(lambda: loaded(fleet) and loaded(fleet, "laptop"))
        assert answering("home") == submitted != (former := answering("laptop"))
        write_tuned("next", 3).rename(laptops)
        assert answering("laptop") not in (submitted, former)
