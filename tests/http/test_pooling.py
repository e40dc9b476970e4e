"""The routes of embeddings and reranking, over a job whose vector is an input's token count and its first token."""

import base64
import json
import struct

import pytest

from mesh.sampling import SamplingParams
from mesh.wire.v1 import mesh_pb2
from tests.support.http.scripted import ScriptedJob, write_tokenizer

RERANKER = {"model_type": "bert", "architectures": ["BertForSequenceClassification"], "id2label": {"0": "x"}}


class PoolingJob(ScriptedJob):
    """Answers the last input first. `params` are those of the last request as the workers get them."""

    async def generate(self, message, caller, credential):
        prompts = await self.helpers.prepare_inputs(self.folder, message, self.context)
        self.params = SamplingParams.unpack(prompts[0]["sampling"])
        for index, prompt in reversed(list(enumerate(prompts))):
            tokens = prompt["tokens"]
            values = struct.pack("<2f", len(tokens), tokens[0])
            yield mesh_pb2.GenerateEvent(output={"index": index, "values": values, "prompt_tokens": len(tokens)})
        yield mesh_pb2.GenerateEvent(finish_reason="stop")


def job_with(folder, files=()):
    write_tokenizer(folder)
    (folder / "1_Pooling").mkdir()
    for name, document in dict(files).items():
        (folder / name).write_text(json.dumps(document))
    return PoolingJob(folder, context=16)


async def test_embeddings_come_in_the_order_of_their_inputs_as_numbers_or_base64(tmp_path):
    job = job_with(tmp_path)
    answer = (await job.post("/v1/embeddings", input=[[7], [8, 9]])).json()
    assert [(each["index"], each["embedding"]) for each in answer["data"]] == [(0, [1, 7]), (1, [2, 8])]
    assert (answer["model"], answer["usage"]["total_tokens"]) == ("tiny", 3)
    (one,) = (await job.post("/v1/embeddings", input=[8, 9], encoding_format="base64", dimensions=2)).json()["data"]
    assert base64.b64decode(one["embedding"]) == struct.pack("<2f", 2, 8)
    assert job.params == SamplingParams(pooling="last", normalize=1, dimensions=2)


async def test_ollama_cuts_long_inputs_and_its_older_route_does_not_normalise(tmp_path):
    job = job_with(tmp_path)
    answer = (await job.post("/api/embed", model="tiny:latest", input=["a" * 99, "b"])).json()
    assert ([each[0] for each in answer["embeddings"]], answer["prompt_eval_count"]) == ([16, 1], 17)
    assert (await job.post("/api/embed", input="a" * 99, truncate=False)).status_code == 400
    assert (await job.post("/api/embed", model="tiny")).json()["embeddings"] == []
    assert (await job.post("/api/embeddings", prompt="abc")).json()["embedding"][0] == 3
    assert not job.params.normalize


async def test_the_files_of_sentence_transformers_choose_the_pooling_and_the_limit(tmp_path):
    files = {"1_Pooling/config.json": {"pooling_mode": "mean"}, "sentence_bert_config.json": {"max_seq_length": 4}}
    job = job_with(tmp_path, files)
    assert (await job.post("/v1/embeddings", input="a" * 99)).json()["data"][0]["embedding"][0] == 4
    assert job.params.pooling == "mean"


@pytest.mark.parametrize(
    ("files", "capabilities"),
    [
        ({}, ["completion", "tools"]),
        ({"1_Pooling/config.json": {"pooling_mode": "lasttoken"}}, ["completion", "tools", "embedding"]),
        ({"config.json": {**RERANKER, "architectures": ["BertModel"]}}, ["embedding"]),
        ({"config.json": RERANKER}, []),
    ],
)
async def test_ollama_shows_which_models_are_made_for_embeddings(tmp_path, files, capabilities):
    assert (await job_with(tmp_path, files).post("/api/show", model="tiny")).json()["capabilities"] == capabilities


async def test_a_reranking_gives_the_best_documents_first(tmp_path):
    job = job_with(tmp_path, {"config.json": RERANKER})
    answer = await job.post("/v1/rerank", query="q", documents=["a", {"text": "ccc"}, "bb"], top_n=2)
    assert answer.json()["results"] == [
        {"index": 1, "relevance_score": 4, "document": {"text": "ccc"}},
        {"index": 2, "relevance_score": 3, "document": {"text": "bb"}},
    ]
    assert job.params == SamplingParams(pooling="score", normalize=1)


async def test_a_top_n_beyond_64_bits_gives_all_documents(tmp_path):
    job = job_with(tmp_path, {"config.json": RERANKER})
    answer = await job.post("/v1/rerank", query="q", documents=["a", "bb"], top_n=10**30)
    assert len(answer.json()["results"]) == 2


@pytest.mark.parametrize(
    ("files", "path", "body", "field", "words"),
    [
        ({}, "/v1/embeddings", {}, "input", "required"),
        ({}, "/v1/embeddings", {"input": []}, "input", "1 to 2048 inputs"),
        ({}, "/v1/embeddings", {"input": ["a", ""]}, "input", "input 1 is empty"),
        ({}, "/v1/embeddings", {"input": [[-1]]}, "input", "list of token ids"),
        ({}, "/v1/embeddings", {"input": [[1], [10**6]]}, "input", "input 1: token id 1000000 is unknown"),
        ({}, "/v1/embeddings", {"input": "a" * 17}, "input", "maximum context length"),
        ({}, "/v1/embeddings", {"input": "a" * 9999}, "input", "9999 characters"),
        ({}, "/v1/embeddings", {"input": "a", "instruction": "x"}, "instruction", "not supported"),
        ({}, "/v1/rerank", {"query": "q", "documents": ["a"]}, "model", "no reranker"),
        ({"config.json": RERANKER}, "/v1/embeddings", {"input": "a"}, "model", "is a reranker"),
        ({"modules.json": [{"type": "models.Dense"}]}, "/v1/embeddings", {"input": "a"}, "model", "module Dense"),
        ({"modules.json": [{"type": "models.Pooling"}]}, "/v1/embeddings", {"input": "a"}, "model", "name the pooling"),
    ],
)
async def test_what_cannot_be_pooled_is_refused_with_its_field(tmp_path, files, path, body, field, words):
    answer = await job_with(tmp_path, files).post(path, **body)
    assert (answer.status_code, answer.json()["error"]["param"]) == (400, field)
    assert words in answer.json()["error"]["message"]
