"""LoRA adapters, as GGUF files and as peft saves them, give llama-server's logits in mixed batches and in stages."""

import json
from dataclasses import replace

import numpy as np
import pytest

from mesh.daemon.serving.adapters import chosen
from mesh.errors import ModelError, RequestError
from mesh.frontend.prompts import prepare
from mesh.models.text.tokenizer import Text
from mesh.names.drafts import is_same_model
from mesh.protocol.options import generate_request
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.inspect import inspect_model
from tests.support.worker import llama_server, tiny_files
from tests.support.worker.ggml_chains import FIRST_TOKEN, distance, load, through
from topology.model import AdapterSpec, ModelSpec

MESSAGES = tiny_files.chat("Who are you?")
CHOICES = [((0, 1.0),), (), ((1, 1.0),), ((0, 0.5), (1, -1.5)), ((0, 1.0),)]


def opened(path):
    return inspect_model(str(path), path.parent / "cache", pytorch=False)


@pytest.mark.parametrize("architecture", ["llama", "gemma3", "qwen35"])
def test_a_mixed_batch_gives_llama_servers_logits_in_any_stages(tmp_path, architecture):
    model, peft = tiny_files.decoder(tmp_path / "m.gguf", architecture), tmp_path / "a"
    files = [
        tiny_files.adapter(tmp_path / "a.gguf", model, 1, peft=peft),
        tiny_files.adapter(tmp_path / "b.gguf", model, 2, layers=[1, 3]),
    ]
    bodies = [{"lora": [{"id": id, "scale": scale} for id, scale in each or [(0, 0)]]} for each in CHOICES]
    calls = [("chat_completions", {"messages": MESSAGES, **FIRST_TOKEN, **each}) for each in bodies]
    expected = llama_server.answers(model, calls, adapters=files)
    found = opened(model)
    tokens = prepare(Text.load(found["tokenizer"]), generate_request("", MESSAGES, {}), 512)["tokens"]
    cuts = found["spec"]["group_starts"] or range(6)
    for layers, first in (((0, 5), files[0]), (cuts, files[0] if architecture == "qwen35" else peft)):
        adapters = tuple((opened(each)["path"], "") for each in (first, files[1]))
        stages = load(found["path"], layers, adapters=adapters, requests=len(CHOICES))
        for start, end in ((0, len(tokens) - 1), (len(tokens) - 1, len(tokens))):
            parts = [BatchSlice(1 + at, start, end - start, 1, adapters=each) for at, each in enumerate(CHOICES)]
            logits = through(stages, parts, tokens[start:end] * len(parts))
        assert max(map(distance, logits, expected, strict=True)) < 0.02
        assert all(np.abs(each - logits[1]).max() > 0.2 for each in (logits[0], logits[2], logits[3]))
        for stage in stages:
            stage.close()


def test_what_is_no_plain_lora_or_fits_another_model_is_refused(tmp_path):
    model, peft = tiny_files.decoder(tmp_path / "m.gguf"), tmp_path / "a"
    file = tiny_files.adapter(tmp_path / "a.gguf", model, 1, peft=peft)
    for architecture, changes, why in (
        ("gemma3", {}, "architecture llama"),
        ("llama", {"feed_forward_length": 32}, "shape"),
    ):
        other = tiny_files.decoder(tmp_path / f"{architecture}.gguf", architecture, changes)
        with pytest.raises(ModelError, match=why):
            load(opened(other)["path"], (0, 5), adapters=((opened(file)["path"], ""),))
    config = peft / "adapter_config.json"
    config.write_text(json.dumps({**json.loads(config.read_text()), "use_dora": True}))
    with pytest.raises(ModelError, match="use_dora, and only plain LoRA"):
        opened(peft)


def test_adapters_take_memory_and_need_llama_cpp_of_this_release(tmp_path):
    model = tiny_files.decoder(tmp_path / "m.gguf")
    plain, adapter = (
        ModelSpec.from_dict(opened(each)["spec"]) for each in (model, tiny_files.adapter(tmp_path / "a.gguf", model, 1))
    )
    adapted = plain.with_adapters(adapter.adapters)
    assert adapted.formats[0].layer_bytes == plain.formats[0].layer_bytes + adapter.adapters[0].layer_bytes
    assert adapted.no_pytorch and adapter.adapters[0].base == "m"
    assert ModelSpec.from_dict(json.loads(json.dumps(adapted.to_dict()))) == adapted


def test_a_request_chooses_adapters_by_id_or_name():
    adapters = [AdapterSpec("a.gguf", 1), AdapterSpec("b", 1)]

    def choice(among=adapters, **options):
        return chosen(generate_request("", "text", options).sampling, among)

    assert choice() == choice(lora=[]) == () and choice(lora="A") == ((0, 1.0),)
    assert choice(lora=[{"id": "b", "scale": 2}, {"id": 0, "scale": 0.5}]) == ((0, 0.5), (1, 2.0))
    default = [replace(adapters[0], is_default=True)]
    assert choice(default) == ((0, 1.0),) and choice(default, lora=[{"id": 0, "scale": 0}]) == ()
    for wrong in (
        "c",
        [{"id": 2}],
        [{"id": -1}],
        [{"id": True}],
        [{}],
        [{"id": 0, "scale": "1"}],
        [0],
        1,
        [{"id": []}],
    ):
        with pytest.raises(RequestError, match="lora"):
            choice(lora=wrong)


@pytest.mark.parametrize(
    ("trained_on", "held", "is_same"),
    [
        ("meta-llama/Llama-3.2-3B-Instruct", "llama3.2:3b.gguf", True),
        ("meta-llama/Llama-3.2-3B-Instruct", "llama3.2:3b-instruct-q8_0", True),
        ("meta-llama/Llama-3.2-3B", "llama3.2:3b", False),
        ("meta-llama/Llama-3.2-3B", "Llama-3.2-3B.Q4_K_M.gguf", True),
        ("meta-llama/Llama-3.2-3B", "Llama-3.2-3B-Instruct-Q4_K_M.gguf", False),
        ("meta-llama/Llama-3.1-8B-Instruct", "Meta-Llama-3.1-8B-Instruct-Q4_K_M.gguf", True),
        ("unsloth/qwen3-4b-unsloth-bnb-4bit", "Qwen_Qwen3-4B-Q4_K_M.gguf", True),
        ("Qwen/Qwen3-4B", "unsloth/Qwen3-4B-GGUF:Q4_K_M", True),
        ("", "Q4_K_M.gguf", False),
    ],
)
def test_an_adapter_finds_the_weights_that_it_was_trained_on_under_their_other_names(trained_on, held, is_same):
    assert is_same_model(trained_on, held) == is_same
