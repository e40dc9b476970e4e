"""GGUF files that one home has give llama-server's values at a site without devices, and no process loads PyTorch."""

from contextlib import suppress

import httpx
import llama_server
import psutil
import pytest
import tiny_files
from friends import WAIT_S, Friends, until

import mesh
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
