"""A request reaches the model that it names, as that model's own library would give it."""

import io
import json

import numpy as np
import pytest
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers, processors

from mesh.errors import JobNotFound, RequestError
from mesh.frontend.bodies import read
from mesh.frontend.prompts import prepare_inputs
from mesh.models.text.tokenizer import Text
from mesh.models.vision.decoding import decode
from mesh.names.reference import parse
from mesh.names.rules import ModelIndex
from mesh.sampling import SamplingParams
from mesh.wire.v1 import mesh_pb2

WORDS = ["?", "<", ">", "see", "the", "harbour", "oslo"]
BERT = {"model_type": "bert", "architectures": ["BertModel"], "max_position_embeddings": 512}
RERANKER = BERT | {"architectures": ["BertForSequenceClassification"], "id2label": {"0": "x"}}
PROMPTED = {"prompts": {"query": "see "}, "default_prompt_name": "query"}
PAIR = {"query": "oslo", "documents": ["harbour"]}


def prepared(folder, kind, body, **files):
    """The prompt of each input of an HTTP body, for a model with these JSON files."""
    tokenizer = Tokenizer(models.WordPiece({word: id for id, word in enumerate(WORDS)}, unk_token="?"))
    tokenizer.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    tokenizer.post_processor = processors.BertProcessing((">", 2), ("<", 1))
    tokenizer.save(str(folder / "tokenizer.json"))
    for name, document in {"config": BERT, "tokenizer_config": {}, **files}.items():
        (folder / f"{name}.json").write_text(json.dumps(document))
    [request] = read(kind, json.dumps(body).encode())["requests"]
    return prepare_inputs(Text.load(folder), mesh_pb2.GenerateRequest.FromString(request), 512)


def inputs(folder, kind, body, **files):
    prompts = prepared(folder, kind, body, **files)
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


def test_a_default_prompt_goes_before_a_text_or_a_query_but_not_before_ids(tmp_path):
    assert inputs(tmp_path, "embeddings", {"input": "oslo"}, config_sentence_transformers=PROMPTED) == ["< see oslo >"]
    assert inputs(tmp_path, "embeddings", {"input": [[6]]}) == ["oslo"]
    assert inputs(tmp_path, "rerank", PAIR, config=RERANKER) == ["< see oslo > harbour >"]


@pytest.mark.parametrize(("saved", "older"), [("Identity", None), ("Sigmoid", "Identity"), (None, "Identity")])
def test_a_rerankers_activation_is_read_from_its_newest_place(tmp_path, saved, older):
    config = RERANKER | {"sentence_transformers": {"activation_fn": older and f"torch.nn.{older}"}}
    defaults = {"activation_fn": saved and f"torch.nn.{saved}"}
    [found] = prepared(tmp_path, "rerank", PAIR, config=config, config_sentence_transformers=defaults)
    assert SamplingParams.unpack(found["sampling"]).normalize == (saved == "Sigmoid")


@pytest.mark.parametrize(("saved", "asked", "length"), [(8, {}, 8), (8, {"dimensions": 16}, 16), (99, {}, 32)])
def test_an_embedding_has_the_models_saved_length_unless_a_request_names_one(tmp_path, saved, asked, length):
    files = {"config": BERT | {"hidden_size": 32}, "config_sentence_transformers": {"truncate_dim": saved}}
    [found] = prepared(tmp_path, "embeddings", {"input": "oslo", **asked}, **files)
    assert SamplingParams.unpack(found["sampling"]).dimensions == length


@pytest.mark.parametrize(
    ("saved", "files", "why"),
    [
        ({"activation_fn": "torch.nn.Tanh"}, {"config": RERANKER}, "its activation Tanh is not computed"),
        ({"default_prompt_name": "gone"}, {}, "lacks its default prompt 'gone'"),
        (PROMPTED, {"1_Pooling.config": {"include_prompt": False}}, "without the tokens of its default prompt"),
    ],
)
def test_defaults_that_are_not_computed_are_refused(tmp_path, saved, files, why):
    request = ("rerank", PAIR) if "config" in files else ("embeddings", {"input": "oslo"})
    with pytest.raises(RequestError, match=why):
        prepared(tmp_path, *request, config_sentence_transformers=saved, **files)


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
        ("/nowhere/own.gguf", None),
        ("folder/own.gguf", None),
    ],
)
def test_a_request_never_starts_another_model_of_a_like_name(name, started):
    index = ModelIndex(startable=["intfloat/e5", "own", "a/m:Q4_0", "a/twin", "b/twin"])
    if started:
        assert index.route(parse(name)).name == started
    else:
        with pytest.raises(JobNotFound):
            index.route(parse(name))
