"""GGUF files that one home has give llama-server's values at a site without devices, and no process loads PyTorch."""

import base64
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import psutil
import pytest

import mesh
from mesh.cli import main
from simulations.processes import SiteSpec
from tests.support.e2e.friends import WAIT_S, Friends, until
from tests.support.worker import llama_server, tiny_files
from tests.support.worker.ggml_chains import FIRST_TOKEN

DEVICE = "cpu,threads=1,memory=1GiB,flops=50e9,bandwidth=10e9"
#: The default encodings round the states between two stages.
SPLIT = {"stages": 2, "codes": "lossless"}
TEXTS = ["the quick brown fox", "jumps", "over a lazy dog and a cat"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    tiny_files.bert(folder / "embedder.gguf")
    tiny_files.bert(folder / "cross-encoder.gguf", ranks=True)
    tiny_files.qwen3_reranker(folder / "qwen3-reranker.gguf")
    tiny_files.decoder(folder / "seer.gguf", "qwen3vl")
    tiny_files.projector(folder / "mmproj-seer-F16.gguf", "qwen3vl_merger", deepstack=True)
    base = tiny_files.decoder(folder / "base.gguf")
    tiny_files.adapter(folder / "poet.gguf", base, 1)
    tiny_files.adapter(tmp_path_factory.getbasetemp() / "pirate.gguf", base, 2, peft=folder / "pirate")
    return folder


@pytest.fixture(scope="module")
def fleet(folder, tmp_path_factory):
    def have_met():
        with suppress(mesh.MeshError, httpx.TransportError), mesh.connect(fleet.address("hub")) as peer:
            seen = peer.topology()
            return len(seen.links) == 6 and sum(bool(site.devices) for site in seen.sites) == 2 and listed(fleet)

    sites = [
        SiteSpec("hub", ("none",), settings={"models": str(tmp_path_factory.mktemp("none"))}),
        SiteSpec("kim", (DEVICE,), settings={"models": str(folder)}),
        SiteSpec("lee", (DEVICE,), settings={"models": str(tmp_path_factory.mktemp("none"))}),
    ]
    with Friends(sites, http=True, settings={"download_drafts": False, "probes": False}) as fleet:
        until(have_met)
        yield fleet


@pytest.fixture(autouse=True)
def without_pytorch(fleet):
    yield
    for worker in (worker for site in ("kim", "lee") if fleet.alive(site) for worker in fleet.workers(site)):
        with suppress(psutil.NoSuchProcess):
            assert not any("libtorch" in each.path for each in worker.memory_maps())


def listed(fleet):
    return [each["id"] for each in httpx.get(f"http://{fleet.http_address('hub')}/v1/models").json().get("data", ())]


def post(fleet, route, status=200, **body):
    answer = httpx.post(f"http://{fleet.http_address('hub')}{route}", json=body, timeout=WAIT_S)
    assert answer.status_code == status, answer.text
    return answer.json()


def likeliest(answer):
    """The log probabilities of the likeliest first tokens, by their bytes."""
    (first,) = answer["choices"][0]["logprobs"]["content"]
    return {bytes(each["bytes"]): each["logprob"] for each in first["top_logprobs"][:2]}


def scores(answer):
    return [each["relevance_score"] for each in sorted(answer["results"], key=lambda each: each["index"])]


def test_an_encoder_is_loaded_by_a_request_and_embeds(fleet, folder):
    (expected,) = llama_server.answers(folder / "embedder.gguf", [("embeddings", {"input": TEXTS})], pooling="own")
    found = post(fleet, "/v1/embeddings", model="embedder", input=TEXTS)
    for ours, theirs in zip(found["data"], expected["data"], strict=True):
        assert ours["embedding"] == pytest.approx(theirs["embedding"], abs=2e-3)
    assert found["usage"]["prompt_tokens"] == expected["usage"]["prompt_tokens"]
    assert post(fleet, "/api/embed", model="embedder", input="a " * 500)["prompt_eval_count"] == 64
    assert "generates no text" in post(fleet, "/v1/completions", 400, model="embedder", prompt="a")["error"]["message"]


def test_a_cross_encoder_is_loaded_by_a_request_and_reranks(fleet, folder):
    body = {"query": "a fox", "documents": TEXTS}
    (expected,) = llama_server.answers(folder / "cross-encoder.gguf", [("rerank", body)], pooling="rank")
    assert scores(post(fleet, "/v1/rerank", model="cross-encoder", **body)) == pytest.approx(scores(expected), abs=5e-3)
    long, cut = ("b " * count for count in (500, 61))  # after [CLS] a [SEP]
    assert len(set(scores(post(fleet, "/v1/rerank", model="cross-encoder", query="a", documents=[long, cut])))) == 1
    post(fleet, "/v1/rerank", 400, model="cross-encoder", query="a " * 100, documents=["b"])
    assert main(["verify", "cross-encoder", "--peer", fleet.address("hub")]) == 0


def test_a_cross_encoder_that_has_lost_its_pooler_is_refused(fleet, folder):
    path = tiny_files.bert(folder / "no-pooler.gguf", ranks=True, has_pooler=False)
    with mesh.connect(fleet.address("kim")) as kim, pytest.raises(mesh.ModelError, match="from its safetensors"):
        kim.submit(str(path)).wait(WAIT_S)


def test_qwen3s_reranker_scores_over_two_stages(fleet, folder):
    body = {"query": "a fox", "documents": [*TEXTS, "a document of several chunks " * 12]}
    (expected,) = llama_server.answers(folder / "qwen3-reranker.gguf", [("rerank", body)], pooling="rank")
    with mesh.connect(fleet.address("hub")) as hub:
        job = hub.submit("qwen3-reranker", "auto", SPLIT)
        job.wait(WAIT_S)
        assert set(job.refresh().plan.sites) == {"kim", "lee"}
        found = post(fleet, "/v1/rerank", model="qwen3-reranker", **body)
        assert scores(found) == pytest.approx(scores(expected), abs=2e-3)
        assert found["usage"]["total_tokens"] == expected["usage"]["total_tokens"]
        job.cancel()


def test_images_are_seen_over_two_stages_through_every_api_and_the_command(fleet, folder, tmp_path, capsys):
    files = [tiny_files.picture(1, 200, 150), tiny_files.picture(2, 200, 150)]
    chats = [tiny_files.chat(file, "What is this?") for file in files]
    calls = [("chat_completions", {"messages": each, **FIRST_TOKEN}) for each in chats]
    calls.append(("chat_completions", {"messages": chats[0], "max_tokens": 6, "temperature": 0}))
    *firsts, whole = llama_server.answers(folder / "seer.gguf", calls, projector=folder / "mmproj-seer-F16.gguf")
    text, data = whole["choices"][0]["message"]["content"], base64.b64encode(files[0]).decode()
    with mesh.connect(fleet.address("hub")) as hub:
        job = hub.submit("seer", "auto", SPLIT)
        job.wait(WAIT_S)
        assert set(job.refresh().plan.sites) == {"kim", "lee"}
        for messages, expected, cached in zip([*chats, chats[0]], [*firsts, firsts[0]], (0, 7, 400), strict=True):
            found = post(fleet, "/v1/chat/completions", model="seer", messages=messages, **FIRST_TOKEN)
            assert likeliest(found) == pytest.approx(likeliest(expected), abs=0.02)
            assert found["usage"]["prompt_tokens"] == expected["usage"]["prompt_tokens"]
            assert found["usage"]["prompt_tokens_details"]["cached_tokens"] >= cached

        source = {"type": "base64", "media_type": "image/png", "data": data}
        content = [{"type": "image", "source": source}, {"type": "text", "text": "What is this?"}]
        body = {"model": "seer", "temperature": 0, "max_tokens": 6, "messages": [{"role": "user", "content": content}]}
        assert post(fleet, "/v1/messages", **body)["content"][0]["text"] == text
        content = [
            {"type": "input_image", "image_url": f"data:image/png;base64,{data}"},
            {"type": "input_text", "text": "What is this?"},
        ]
        body = {"model": "seer", "temperature": 0, "max_output_tokens": 6}
        found = post(fleet, "/v1/responses", input=[{"role": "user", "content": content}], **body)
        assert found["output"][0]["content"][0]["text"] == text
        body = {"model": "seer", "stream": False, "options": {"temperature": 0, "num_predict": 6}}
        assert post(fleet, "/api/generate", prompt="What is this?", images=[data], **body)["response"] == text
        assert "vision" in post(fleet, "/api/show", model="seer")["capabilities"]

        (tmp_path / "a.png").write_bytes(files[0])
        expected = job.generate(tiny_files.chat(files[0], " What is this?"), max_tokens=6).text
        message = f"{tmp_path / 'a.png'} What is this?"
        assert main(["run", "seer", message, "--max-tokens", "6", "--peer", fleet.address("hub")]) == 0
        out, err = capsys.readouterr()
        assert out == f"{expected}\n" and "added the image" in err
        job.cancel()


#: Long enough for the prefix cache on disk.
STORY = tiny_files.chat("Tell me a story. " * 20)
#: How a request chooses no adapter, the GGUF file, the folder of peft, and both.
CHOICES = [
    {"model": "base"},
    {"model": "poet"},
    {"model": "pirate"},
    {"model": "base", "lora": [{"id": 0, "scale": 0.5}, {"id": 1, "scale": 1.5}]},
]


@pytest.fixture(scope="module")
def adapted(folder, tmp_path_factory):
    """llama-server's likeliest first tokens for each of `CHOICES`."""
    scales = [(0, 0), (1, 0), (0, 1), (0.5, 1.5)]
    chosen = [[{"id": id, "scale": scale} for id, scale in enumerate(each)] for each in scales]
    calls = [("chat_completions", {"messages": STORY, "lora": lora, **FIRST_TOKEN}) for lora in chosen]
    files = [folder / "poet.gguf", tmp_path_factory.getbasetemp() / "pirate.gguf"]
    found = list(map(likeliest, llama_server.answers(folder / "base.gguf", calls, adapters=files)))
    assert not any(each == pytest.approx(found[0], abs=0.1) for each in found[1:])
    return found


def cached_tokens(fleet, choice, expected):
    """Ask with one of `CHOICES`, and check the answer."""
    found = post(fleet, "/v1/chat/completions", messages=STORY, **choice, **FIRST_TOKEN)
    assert likeliest(found) == pytest.approx(expected, abs=0.02), choice
    return found["usage"]["prompt_tokens_details"]["cached_tokens"]


@pytest.mark.long
def test_requests_choose_adapters_that_a_stage_lacks_and_share_only_their_own_prefixes(fleet, adapted):
    with mesh.connect(fleet.address("hub")) as hub:
        job = hub.submit("base", "auto", {**SPLIT, "adapters": "poet,pirate", "concurrency": 4})
        job.wait(WAIT_S)
        assert set(job.refresh().plan.sites) == {"kim", "lee"}
        assert [cached_tokens(fleet, *each) for each in zip(CHOICES, adapted, strict=True)] == [0] * 4
        assert min(cached_tokens(fleet, *each) for each in zip(CHOICES, adapted, strict=True)) > 300

        def text(choice):
            body = {"prompt": "Once upon a time", "max_tokens": 24, "temperature": 0, "ignore_eos": True}
            return post(fleet, "/v1/completions", **body, **choice)["choices"][0]["text"]

        with ThreadPoolExecutor() as pool:
            assert list(pool.map(text, CHOICES)) == list(map(text, CHOICES))
        assert job.generate("Once upon a time", max_tokens=24, ignore_eos=True, lora="poet").text == text(CHOICES[1])
        there = f"http://{fleet.http_address('lee')}/lora-adapters?model=base"
        assert [each["path"] for each in httpx.get(there).json()] == ["poet.gguf", "pirate"]
        assert (
            "0 is poet" in post(fleet, "/v1/completions", 400, model="base", prompt="a", lora="b")["error"]["message"]
        )
        job.cancel()

        job = hub.submit("base", "auto", {**SPLIT, "adapters": "pirate,poet", "concurrency": 4})  # the ids are swapped
        job.wait(WAIT_S)
        assert min(cached_tokens(fleet, *each) for each in zip(CHOICES[:3], adapted, strict=False)) >= 256  # from disk
        job.cancel()


def test_a_served_adapter_is_chosen_in_embeddings_and_commands_and_not_shared_once_it_changes(fleet, folder, capsys):
    def vector(**choice):
        return post(fleet, "/v1/embeddings", input="a fox", **choice)["data"][0]["embedding"]

    with mesh.connect(fleet.address("kim")) as kim, mesh.connect(fleet.address("hub")) as hub:
        tiny_files.adapter(folder / "bard.gguf", folder / "base.gguf", 3)
        job = kim.submit("base", "auto", {"adapters": "bard.gguf"})
        job.wait(WAIT_S)
        until(lambda: any(each.id == job.id and each.state == "ready" for each in hub.jobs()))
        assert vector(model=job.id, lora=[{"id": 0}]) == vector(model="bard") != vector(model=job.id)
        plain, adapted = (job.generate(tiny_files.chat("Hi"), max_tokens=8, lora=each).text for each in ([], "bard"))
        for command in (["run"], ["generate", "--chat"]):
            assert main([*command, "bard", "Hi", "--max-tokens", "8", "--peer", fleet.address("hub")]) == 0
            assert capsys.readouterr().out == f"{adapted}\n" != f"{plain}\n"
        assert not any("bard" in each.model for each in hub.jobs())

        assert kim.submit("base", "auto", {"adapters": "bard.gguf"}).id == job.id
        tiny_files.adapter(folder / "bard.gguf", folder / "base.gguf", 4)
        retrained = kim.submit("base", "auto", {"adapters": "bard.gguf"})
        assert retrained.id != job.id
        for each in (job, retrained):
            each.cancel()


def test_an_adapter_is_loaded_with_its_model_by_a_request(fleet, adapted):
    assert {"poet.gguf", "pirate"} <= set(listed(fleet))
    for index in (2, 1):
        cached_tokens(fleet, CHOICES[index], adapted[index])
    with mesh.connect(fleet.address("kim")) as kim:
        one, other, plain = (kim.submit(name, "auto", {"backend": "ggml"}) for name in ("pirate", "pirate", "base"))
        assert one.id == other.id != plain.id
        assert one.generate(STORY, max_tokens=8).text != plain.generate(STORY, max_tokens=8).text
        for job in (one, plain):
            job.cancel()


@pytest.mark.long
@pytest.mark.parametrize("submitted", [("base", {"adapters": "poet,pirate"}), ("pirate", {})], ids=["named", "model"])
def test_adapters_outlast_a_worker_the_owner_and_a_restart(fleet, adapted, submitted):
    def check(site):
        def is_ready():
            with suppress(mesh.MeshError), mesh.connect(fleet.address(site)) as peer:
                return any(
                    each.id == job.id and each.state == "ready" and fleet.alive(each.owner) for each in peer.jobs()
                )

        until(is_ready)
        body = {"messages": STORY, **CHOICES[2], **FIRST_TOKEN}
        found = httpx.post(f"http://{fleet.http_address(site)}/v1/chat/completions", json=body, timeout=WAIT_S)
        assert found.status_code == 200, found.text
        assert likeliest(found.json()) == pytest.approx(adapted[2], abs=0.02)

    with mesh.connect(fleet.address("hub")) as hub:
        job = hub.submit(submitted[0], "auto", {**SPLIT, **submitted[1], "draft": "off"})
        job.wait(WAIT_S)
        prompt, options = [20, 21, 22, 23], {"ignore_eos": True, "lora": "pirate", "logprobs": 0}
        epoch, chunks = job.refresh().epoch, []
        for chunk in job.stream(prompt, max_tokens=400, **options):
            chunks += [chunk] * bool(chunk.token_ids)
            for worker in fleet.workers("lee") if len(chunks) == 1 else ():
                worker.kill()
        *tokens, _ = (token for chunk in chunks for token in chunk.token_ids)
        anew = job.generate([*prompt, *tokens], max_tokens=1, user="without a cache", **options)
        assert len(tokens) == 399 and job.refresh().epoch > epoch
        assert anew.logprobs[0][0][1] == pytest.approx(chunks[-1].logprobs[-1][0][1], abs=0.05)
    fleet.kill("hub")
    check("lee")
    for site in ("kim", "lee"):
        fleet.kill(site)
    for site in ("kim", "lee", "hub"):
        fleet.start(site)
    check("hub")
    with mesh.connect(fleet.address("hub")) as hub:
        hub.job(job.id).cancel()
