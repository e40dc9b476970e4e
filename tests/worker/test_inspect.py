"""Inspection: what a model is in one line of JSON, and in one line why it is none."""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from mesh.errors import ModelError
from mesh.models.families import PLAIN, ROPE_TYPES, check_served
from mesh.worker import inspect as inspection
from mesh.worker.inspect import inspect_model, main
from tests.support.weights.mock_hub import MockHub, files_of
from tests.support.worker.small_models import build
from topology.model import Extras, ModelSpec


@pytest.fixture
def folder(tmp_path):
    from tests.support.worker.byte_tokenizer import bytewise

    path = tmp_path / "tiny"
    build("qwen3").save_pretrained(path)
    bytewise().save(str(path / "tokenizer.json"))
    return path


def test_a_folder_is_described_as_it_is(folder, tmp_path, capsys):
    assert main([str(folder), "--cache", str(tmp_path / "cache")]) == 0
    answer = json.loads(capsys.readouterr().out)
    spec = ModelSpec.from_dict(answer["spec"])
    in_ggml = ["ggml float32", "ggml bfloat16", "ggml float16"]  # rows of 48 are not cut into q8_0
    assert [each.held for each in spec.formats] == [*in_ggml, "jax float32", "jax bfloat16"]
    assert replace(spec, formats=()) == ModelSpec(
        name="tiny",
        layers=4,
        hidden=48,
        heads=6,
        kv_heads=3,
        head_dim=16,
        intermediate=80,
        vocab=97,
        tied_embeddings=False,
        dtype="float32",
        context=256,
        extras=Extras(3, by_head=0, by_kv_head=0, by_column=0, rank0=0, whole=2 * 48 + 2 * 16, end=48),
    )
    assert answer["path"] == str(folder)
    assert answer["eos"] == [2]


def test_an_answer_is_kept_until_the_model_changes(folder, tmp_path, monkeypatch):
    first = inspect_model(str(folder), tmp_path / "cache")
    assert (tmp_path / "cache").stat().st_mode & 0o777 == 0o700
    calls = []
    look = inspection._inspect
    monkeypatch.setattr(inspection, "_inspect", lambda *given, **options: calls.append(1) or look(*given, **options))
    assert inspect_model(str(folder), tmp_path / "cache") == first
    assert not calls
    os.utime(folder / "config.json", ns=(1, 1))
    inspect_model(str(folder), tmp_path / "cache")
    assert calls


def test_the_slower_of_two_inspections_leaves_the_files_of_the_quicker_alone(folder, tmp_path, monkeypatch):
    look, inodes = inspection._inspect, []

    def overtaken(path, part, kept, **options):
        monkeypatch.setattr(inspection, "_inspect", look)
        inspect_model(str(folder), tmp_path / "cache")
        inodes.append((kept, kept.stat().st_ino))
        return look(path, part, kept, **options)

    monkeypatch.setattr(inspection, "_inspect", overtaken)
    inspect_model(str(folder), tmp_path / "cache")
    ((kept, inode),) = inodes
    assert kept.stat().st_ino == inode


def test_a_damaged_answer_is_made_again_with_a_warning(folder, tmp_path):
    first = inspect_model(str(folder), tmp_path / "cache")
    (kept,) = (tmp_path / "cache").glob("*/answer.json")
    kept.write_text("{")
    again = inspect_model(str(folder), tmp_path / "cache")
    assert again == first | {"warning": f"{kept} was damaged, and is made again"}
    assert inspect_model(str(folder), tmp_path / "cache") == first


def _config(folder, **changes):
    path = folder / "config.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), **changes}))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"model_type": "no-such-family"}, "unknown to transformers"),
        (
            {"model_type": "bert", "architectures": ["BertForTokenClassification"]},
            "BertForTokenClassification is not a decoder-only language model",
        ),
        ({"model_type": "t5", "architectures": ["T5ForConditionalGeneration"]}, "is not a decoder-only language model"),
        ({"model_type": "qwen3_vl", "architectures": ["Qwen3VLModel"]}, "is not a decoder-only"),
        ({"model_type": "gpt2", "architectures": ["GPT2ForSequenceClassification"]}, "is not a decoder-only"),
        ({"model_type": "bert", "architectures": ["BertLMHeadModel"]}, "lack is_decoder"),
        ({"quantization_config": {"quant_method": "bitsandbytes"}}, "is quantised"),
        ({"quantization_config": {"quant_method": "awq", "version": "gemv"}}, "version 'gemv', which is not read"),
    ],
)
def test_models_that_cannot_be_served_say_why(folder, tmp_path, changes, reason, capsys):
    _config(folder, **changes)
    assert main([str(folder), "--cache", str(tmp_path / "cache")]) == ModelError.exit_code
    answer = json.loads(capsys.readouterr().out)
    assert answer["error"] == "model"
    assert reason in answer["message"]
    assert "\n" not in answer["message"]


def test_a_model_without_a_tokenizer_says_so(tmp_path):
    build("qwen2").save_pretrained(tmp_path / "bare")
    with pytest.raises(ModelError, match="tokenizer"):
        inspect_model(str(tmp_path / "bare"), tmp_path / "cache")


def test_a_model_of_the_hub_is_described_or_refused_without_its_weights(folder, tmp_path, monkeypatch):
    files = files_of(folder)
    config = json.loads(files["config.json"])
    with MockHub() as hub:
        hub.use(monkeypatch, tmp_path / "hf")
        hub.repositories = {
            "org/tiny": files,
            "org/bert": {
                **files,
                "config.json": b'{"model_type": "bert", "architectures": ["BertForTokenClassification"]}',
            },
            "org/wide": {**files, "config.json": json.dumps({**config, "intermediate_size": 96}).encode()},
        }
        with pytest.raises(ModelError, match=r"^org/bert: BertForTokenClassification is not a decoder-only"):
            inspect_model("org/bert", tmp_path / "cache")
        assert [path for path, _, _ in hub.sent] == ["config.json"]
        with pytest.raises(ModelError, match=r"^org/wide: tensor .* has shape"):
            inspect_model("org/wide", tmp_path / "cache")
        there, here = (inspect_model(name, tmp_path / "cache") for name in ("org/tiny", str(folder)))
    assert there["spec"] == {**here["spec"], "name": "org/tiny"}
    assert hub.weights_sent() == 2 * (8 + int.from_bytes(files["model.safetensors"][:8], "little"))


def test_a_hub_that_does_not_answer_is_asked_once(tmp_path, monkeypatch):
    from huggingface_hub import constants

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)  # `make test` sets the variable it is read from
    monkeypatch.setenv("HF_ENDPOINT", "http://127.0.0.1:1")
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    monkeypatch.setattr("mesh.models.remote.client.RETRY_S", None)  # a second attempt would fail on this
    with pytest.raises(
        ModelError, match=r"nobody/nothing is neither a path nor in the local cache, and .* does not answer"
    ):
        inspect_model("nobody/nothing", tmp_path)


def test_a_refusal_imports_neither_torch_nor_a_planner(tmp_path):
    """So it takes a third of a second, and seconds less than transformers needs to be imported."""
    (tmp_path / "config.json").write_text('{"model_type": "vit", "architectures": ["ViTModel"]}')
    code = (
        "import sys; from mesh.worker.inspect import main; "
        f"code = main([{str(tmp_path)!r}, '--cache', {str(tmp_path / 'cache')!r}]); "
        "sys.exit(code if not {'torch', 'transformers', 'topology'} & set(sys.modules) else 99)"
    )
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert found.returncode == ModelError.exit_code, found.stderr
    assert "ViTModel is not a decoder-only language model" in found.stdout


def test_what_headers_tell_is_refused_without_torch(folder, tmp_path):
    """Within a second too: each line names the tensor, the setting or the files that are in the way."""
    from safetensors.torch import load_file, save_file

    whole = load_file(folder / "model.safetensors")
    up = "model.layers.3.mlp.down_proj.weight"
    cases = {
        "no tensor lm_head.weight": {name: tensor for name, tensor in whole.items() if name != "lm_head.weight"},
        f"no tensor {up}": {name: tensor for name, tensor in whole.items() if name != up},
        f"tensor {up} is stored as I8": {**whole, up: whole[up].char()},
        "has no tokenizer": whole,
        "rope_type 'ntk' is not served": whole,
    }
    folders = []
    for number, (reason, tensors) in enumerate(cases.items()):
        folders.append(tmp_path / str(number))
        shutil.copytree(folder, folders[-1])
        save_file(tensors, folders[-1] / "model.safetensors")
        if "tokenizer" in reason:
            (folders[-1] / "tokenizer.json").unlink()
    _config(folders[-1], rope_scaling={"type": "ntk", "factor": 2.0})
    code = (
        "import sys; from mesh.worker.inspect import main; "
        f"[main([folder, '--cache', {str(tmp_path / 'cache')!r}]) for folder in sys.argv[1:]]; "
        "sys.exit('torch' in sys.modules)"
    )
    command = [sys.executable, "-c", code, *map(str, folders)]
    found = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert found.returncode == 0, found.stderr
    for reason, line in zip(cases, found.stdout.splitlines(), strict=True):
        assert reason in json.loads(line)["message"]


def test_the_rotary_embeddings_that_are_known_are_those_of_transformers():
    from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

    assert set(ROPE_TYPES) == {"default", *ROPE_INIT_FUNCTIONS}


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"model_type": "my_llm", "auto_map": {"AutoModelForCausalLM": "m.M"}}, "needs code of its own"),
        ({"model_type": "llama", "is_encoder_decoder": True}, "is an encoder-decoder"),
        ({"model_type": "qwen2", "quantization_config": {"quant_method": "hqq"}}, r"is quantised \(hqq\)"),
        ({"model_type": "llama", "hidden_act": "snake"}, "hidden_act 'snake' is unknown"),
    ],
)
def test_config_json_alone_tells_what_is_not_served(changes, reason):
    with pytest.raises(ModelError, match=reason):
        check_served({"architectures": ["SomeForCausalLM"], **changes}, "somewhere")


def test_every_activation_of_transformers_is_known_without_importing_it():
    from transformers.activations import ACT2FN

    for name in ACT2FN:
        check_served({"model_type": "llama", "hidden_act": name}, "somewhere")


@pytest.mark.parametrize("family", sorted(PLAIN))
def test_a_served_family_is_served_whatever_its_file_says_of_classes(family):
    check_served({"model_type": family, "architectures": ["SomeModel"]}, "somewhere")


def test_damaged_settings_for_images_do_not_refuse_the_model(tmp_path):
    config = {"model_type": "gemma3", "vision_config": {"patch_size": 14}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "preprocessor_config.json").write_text("{")
    shape = {"layers": 2, "hidden": 8, "heads": 1, "kv_heads": 1, "head_dim": 8, "intermediate": 8, "vocab": 8}
    given = ModelSpec(name="m", tied_embeddings=True, dtype="float32", context=8, **shape)
    spec = inspection._with_vision(given, SimpleNamespace(gguf=None, path=tmp_path))
    assert not spec.vision_elements and spec.no_vision.startswith("m/preprocessor_config.json is damaged")
