"""Embeddings and reranking on real peers give the numbers of transformers: over a ring, and through a recovery."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import numpy as np
import ollama
import pytest
import torch
import transformers
from openai import BadRequestError, OpenAI

import mesh
import mesh.client.aio
from mesh.rpc.credentials import api_key
from tests.support.e2e.fleets import running
from tests.support.e2e.small import HIDDEN, eventually
from tests.support.worker.gguf_files import write_gguf
from tests.support.worker.small_models import build

#: The last one takes several prefill chunks.
TEXTS = ["The sea is", "A long road led from the harbour to the old town.", "x", "mill and garden, " * 160]
WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "the", "sea", "is", "a", "road", "mill", "and", "garden"]
POSITIONS, OWN_LIMIT = 64, 48
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")


@pytest.fixture(scope="module")
def decoder(fleet, tiny):
    with running(fleet.client, tiny, {"sites": ["a", "b"], "stages": 2, "backend": "pytorch"}) as job:
        assert len(job.plan.sites) == 2
        yield job


@pytest.fixture(scope="module")
def states(tiny):
    """The last hidden states of each text."""
    return outputs(transformers.AutoModel, tiny, [(text,) for text in TEXTS], "last_hidden_state")


def outputs(kind, folder, inputs, name, limit=None):
    tokenizer, model = transformers.AutoTokenizer.from_pretrained(folder), kind.from_pretrained(folder)
    encoded = [tokenizer(*each, return_tensors="pt", truncation=bool(limit), max_length=limit) for each in inputs]
    with torch.inference_mode():
        return [getattr(model(**each), name)[0].numpy() for each in encoded]


def unit(vectors):
    return np.array(vectors) / np.linalg.norm(vectors, axis=1, keepdims=True)


def close(expected):
    return pytest.approx(np.array(expected), abs=2e-4)


def bert(folder, kind, **settings):
    torch.manual_seed(0)
    shape = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 64}
    config = transformers.BertConfig(
        vocab_size=len(WORDS), max_position_embeddings=POSITIONS, initializer_range=0.3, **shape, **settings
    )
    kind(config).save_pretrained(folder)
    transformers.BertTokenizer(vocab={word: index for index, word in enumerate(WORDS)}).save_pretrained(folder)
    return folder


def test_a_decoder_pools_its_last_hidden_states_over_a_ring_and_still_generates(decoder, states):
    before = decoder.generate(TEXTS[1], max_tokens=4).token_ids
    assert np.array(decoder.embed(TEXTS)) == close(unit([each[-1] for each in states]))
    assert np.array(decoder.embed(TEXTS, pooling="mean", normalize=False)) == close([each.mean(0) for each in states])
    assert np.array(decoder.embed(TEXTS[3], pooling="cls", dimensions=5)) == close(unit([states[3][0, :5]]))
    assert len(decoder.embed(TEXTS[:3] * 50)) == 150
    assert decoder.generate(TEXTS[1], max_tokens=4).token_ids == before


async def test_the_async_client_embeds(fleet, decoder, states):
    async with await mesh.client.aio.connect(fleet.address("b")) as client:
        found = await (await client.job(decoder.id)).embed(TEXTS[0])
    assert np.array(found) == close(unit([states[0][-1]]))


def test_the_official_clients_embed_at_a_peer_that_does_not_own_the_job(fleet, decoder, states):
    url, expected = f"http://{fleet.http_address('b')}", unit([each[-1] for each in states])
    eventually(lambda: decoder.id in httpx.get(f"{url}/v1/models").text)
    with OpenAI(base_url=f"{url}/v1", api_key="any") as client:
        for more in ({}, {"encoding_format": "float"}):  # the client asks for base64 by itself
            answer = client.embeddings.create(model="tiny", input=TEXTS, **more)
            assert np.array([each.embedding for each in answer.data]) == close(expected)
            assert answer.usage.prompt_tokens == sum(map(len, states))
        ids = decoder.tokenize(TEXTS[0])
        assert np.array(client.embeddings.create(model="tiny", input=ids).data[0].embedding) == close(expected[0])
        with pytest.raises(BadRequestError, match="input 1: the prompt has") as refused:
            client.embeddings.create(model="tiny", input=["x", TEXTS[3] * 2])
        assert (refused.value.code, refused.value.param) == ("context_length_exceeded", "input")
    with ollama.Client(url) as client:
        assert np.array(client.embed("tiny", TEXTS).embeddings) == close(expected)
        assert client.embed("tiny", TEXTS[3] * 2).prompt_eval_count == decoder.plan.context
        assert np.array(client.embeddings("tiny", TEXTS[0]).embedding) == close(states[0][-1])


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda job: job.embed([]), "at least one input"),
        (lambda job: job.embed(["x", ""]), "input 1 is empty"),
        (lambda job: job.embed([[1], [10**6]]), "input 1: token id 1000000 is unknown"),
        (lambda job: job.embed("x", pooling="max"), "pooling must be one of"),
        (lambda job: job.embed(TEXTS, dimensions=HIDDEN + 1), f"embeddings have {HIDDEN}"),
        (lambda job: job.rerank("x", TEXTS), "no reranker"),
    ],
)
def test_what_cannot_be_embedded_is_refused_in_one_line(decoder, call, words):
    with pytest.raises(mesh.RequestError, match=words):
        call(decoder)


@pytest.mark.parametrize("name", ["a", "b"])
def test_a_tool_that_does_not_count_as_the_account_embeds_with_its_key(fleet, decoder, name):
    url, body = f"http://{fleet.http_address(name)}/v1/embeddings", {"model": decoder.id, "input": "x"}
    for key, status in (("any", 401), (api_key(None, fleet.address(name)), 200)):
        headers = {"Via": "1.1 relay", "Authorization": f"Bearer {key}"}
        assert httpx.post(url, json=body, headers=headers, timeout=60).status_code == status


def test_embeddings_survive_the_loss_of_a_worker(fleet, decoder, states):
    (worker,) = fleet.workers(decoder.plan.stages[1].rank0.site)
    epoch, metrics = decoder.refresh().epoch, f"http://{fleet.http_address('a')}/metrics?names=vllm"

    def all_run():
        lines = httpx.get(metrics).text.splitlines()
        return any("num_requests_running{" in line and line.endswith(f" {len(TEXTS)}.0") for line in lines)

    worker.suspend()
    with ThreadPoolExecutor() as threads:
        found = threads.submit(decoder.embed, TEXTS, pooling="mean")
        eventually(lambda: all_run() or decoder.refresh().epoch > epoch)
        worker.kill()
        assert np.array(found.result()) == close(unit([each.mean(0) for each in states]))
    assert decoder.refresh().epoch > epoch


def test_an_encoder_pools_and_cuts_its_inputs_as_its_files_say(fleet, tmp_path):
    folder = bert(tmp_path / "encoder", transformers.BertModel)
    (folder / "sentence_bert_config.json").write_text(json.dumps({"max_seq_length": OWN_LIMIT}))
    (folder / "1_Pooling").mkdir()
    (folder / "1_Pooling" / "config.json").write_text(json.dumps({"pooling_mode_cls_token": True}))
    expected = outputs(transformers.AutoModel, folder, [(text,) for text in TEXTS], "last_hidden_state", OWN_LIMIT)
    with running(fleet.client, folder, {"context": POSITIONS}) as job:
        assert np.array(job.embed(TEXTS)) == close(unit([each[0] for each in expected]))
        with pytest.raises(mesh.RequestError, match="input 3: the prompt has"):
            job.embed(TEXTS, truncate=False)
        with pytest.raises(mesh.RequestError, match="generates no text"):
            job.generate("the sea")


def test_an_encoder_whose_tokenizer_is_exported_keeps_its_limit_and_the_side_that_is_cut(fleet, tmp_path):
    folder = bert(tmp_path / "exported", transformers.BertModel)
    settings = {"tokenizer_class": "BertTokenizer", "model_max_length": OWN_LIMIT, "truncation_side": "left"}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    expected = outputs(transformers.AutoModel, folder, [(text,) for text in TEXTS], "last_hidden_state", OWN_LIMIT)
    with running(fleet.client, folder, {"context": POSITIONS}) as job:
        url = f"http://{fleet.http_address('b')}/v1"
        eventually(lambda: job.id in httpx.get(f"{url}/models").text)
        answer = httpx.post(f"{url}/embeddings", json={"model": job.id, "input": TEXTS}, timeout=60).json()
    assert answer["usage"]["prompt_tokens"] == sum(map(len, expected))
    assert np.array([each["embedding"] for each in answer["data"]]) == close(unit([each.mean(0) for each in expected]))


def test_a_gguf_decoder_pools_as_its_header_says_over_two_sites(fleet, tmp_path):
    model, ids = build("qwen3"), [3, 14, 15, 9, 26]
    write_gguf(tmp_path / "mean.gguf", "qwen3", model=model, keys={"{arch}.pooling_type": 1})
    with torch.inference_mode():
        expected = unit(model.model(torch.tensor([ids])).last_hidden_state.mean(1).numpy())
    with running(
        fleet.client,
        tmp_path / "mean.gguf",
        {"sites": ["a", "b"], "stages": 2, "backend": "ggml", "context": POSITIONS},
    ) as job:
        assert np.array(job.embed([ids])) == pytest.approx(expected, abs=5e-3)


def test_a_cross_encoder_ranks_documents(fleet, tmp_path):
    folder = bert(tmp_path / "reranker", transformers.BertForSequenceClassification, num_labels=1)
    query, kind = "the sea [SEP] is", transformers.AutoModelForSequenceClassification
    logits = np.array(outputs(kind, folder, [(query, text) for text in TEXTS], "logits", POSITIONS))[:, 0]
    expected = 1 / (1 + np.exp(-logits))
    with running(fleet.client, folder, {"context": POSITIONS}) as job:
        assert np.array(job.rerank(query, TEXTS)) == close(expected)
        body = {"model": "reranker", "query": query, "documents": TEXTS, "top_n": 2}
        results = httpx.post(f"http://{fleet.http_address('a')}/v1/rerank", json=body, timeout=60).json()["results"]
    best = np.argsort(-expected)[:2]
    assert [(each["index"], each["document"]["text"]) for each in results] == [(at, TEXTS[at]) for at in best]
    assert np.array([each["relevance_score"] for each in results]) == close(expected[best])


def downloaded(name):
    """The name of a hub model, once it is in the cache. Under `make`, the shared peers may not ask the hub."""
    wanted = ["*.json", "*.txt", "model.safetensors"]
    program = f"import huggingface_hub as hub; hub.snapshot_download({name!r}, allow_patterns={wanted})"
    subprocess.run([sys.executable, "-c", program], env=os.environ | {"HF_HUB_OFFLINE": "0"}, check=True, timeout=600)
    return name


@pytest.mark.long
@pytest.mark.skipif("ISTHMUS_TEST_HUB" not in os.environ, reason="downloads two models; set ISTHMUS_TEST_HUB=1")
def test_two_models_of_the_hub_give_the_numbers_of_sentence_transformers(fleet):
    """The numbers are those of `encode` (the first elements) and of `predict` in sentence-transformers 6.3.0."""
    embeddings = [
        [0.00481, 0.07196, 0.02736],
        [0.04648, 0.08868, -0.00644],
        [-0.09791, -0.064, -0.02318],
        [0.01844, -0.00613, -0.00612],
    ]
    scores = [-10.92237, 1.49125, -10.13949, -10.74685]
    job = fleet.client.submit(downloaded("sentence-transformers/all-MiniLM-L6-v2")).wait()
    assert np.array(job.embed(TEXTS))[:, :3] == close(embeddings)
    job.cancel()
    job = fleet.client.submit(downloaded("cross-encoder/ms-marco-MiniLM-L6-v2")).wait()
    assert np.array(job.rerank("Where does the road lead?", TEXTS)) == close(scores)
    job.cancel()
