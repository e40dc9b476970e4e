"""A request reaches the model that it names, as that model's own library would give it."""

import io
import json

import numpy as np
import pytest
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers, processors

from mesh.helper.bodies import read
from mesh.helper.prompts import prepare_inputs
from mesh.models.text.tokenizer import Text
from mesh.models.vision.decoding import decode
from mesh.names.forms import meant
from mesh.wire.v1 import mesh_pb2

WORDS = ["?", "<", ">", "see", "the", "harbour", "oslo"]
BERT = {"model_type": "bert", "architectures": ["BertModel"], "max_position_embeddings": 512}
RERANKER = BERT | {"architectures": ["BertForSequenceClassification"], "id2label": {"0": "x"}}


def inputs(folder, kind, body, **files):
    """The tokens of each input of an HTTP body, for a model with these JSON files."""
    tokenizer = Tokenizer(models.WordPiece({word: id for id, word in enumerate(WORDS)}, unk_token="?"))
    tokenizer.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    tokenizer.post_processor = processors.BertProcessing((">", 2), ("<", 1))
    tokenizer.save(str(folder / "tokenizer.json"))
    for name, document in {"config": BERT, "tokenizer_config": {}, **files}.items():
        (folder / f"{name}.json").write_text(json.dumps(document))
    [request] = read(kind, json.dumps(body).encode())["requests"]
    prompts = prepare_inputs(Text.load(folder), mesh_pb2.GenerateRequest.FromString(request), 512)
    return [" ".join(WORDS[token % len(WORDS)] for token in each["tokens"]) for each in prompts]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"tokenizer_config": {"model_max_length": int(1e30)}}, "< see the harbour ? >"),
        ({"tokenizer_config": {"model_max_length": 4}}, "< see the >"),
        ({"tokenizer_config": {"model_max_length": 4, "truncation_side": "left"}}, "< harbour ? >"),
        ({"tokenizer_config": {"model_max_length": 4}, "sentence_bert_config": {"max_seq_length": 3}}, "< see >"),
        ({"sentence_bert_config": {"do_lower_case": True}}, "< see the harbour oslo >"),
    ],
)
def test_an_input_is_cut_and_cased_as_the_models_files_say(tmp_path, files, expected):
    assert inputs(tmp_path, "embeddings", {"input": "see the harbour Oslo"}, **files) == [expected]


@pytest.mark.parametrize("truncate", [True, False])
def test_the_words_behind_a_long_blob_are_read(tmp_path, truncate):
    assert inputs(tmp_path, "embeddings", {"input": f"see {'x' * 60_000} oslo", "truncate": truncate}) == [
        "< see ? oslo >"
    ]


def test_an_empty_text_fails_no_batch_of_ollama_or_of_a_reranker(tmp_path):
    assert inputs(tmp_path, "ollama-embed", {"input": ["see", ""]}) == ["< see >", "< >"]
    assert inputs(tmp_path, "rerank", {"query": "see", "documents": [""]}, config=RERANKER) == ["< see > >"]


def test_a_grey_image_of_16_bits_is_the_same_image_in_8():
    ramp, file = np.arange(256, dtype=np.uint16).reshape(16, 16), io.BytesIO()
    Image.fromarray(ramp * 257).save(file, "PNG")
    assert (np.asarray(decode(file.getvalue()).convert("RGB")) == ramp[..., None]).all()


@pytest.mark.parametrize(
    ("name", "started"),
    [
        ("acme/e5", None),
        ("E5", "intfloat/e5"),
        ("IntFloat/e5", "intfloat/e5"),
        ("acme/own", "own"),
        ("own.gguf", "own"),
        ("a/m", "a/m:Q4_0"),
        ("a/m/m-q4_0.gguf", "a/m:Q4_0"),
        ("a/m:Q8_0", None),
        ("twin", None),
    ],
)
def test_a_request_never_starts_another_model_of_a_like_name(name, started):
    assert meant(name, ["intfloat/e5", "own", "a/m:Q4_0", "a/twin", "b/twin"]) == started
