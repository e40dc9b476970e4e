"""GGUF files that one home has give llama-server's values at a site without devices, and no process loads PyTorch."""

import base64
from contextlib import suppress

import httpx
import llama_server
import psutil
import pytest
import tiny_files
from friends import WAIT_S, Friends, until
from ggml_chains import FIRST_TOKEN

import mesh
from mesh.cli import main
from simulations.processes import SiteSpec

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
