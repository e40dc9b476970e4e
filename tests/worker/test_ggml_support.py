"""What llama.cpp is said to compute, from a model's settings alone."""

import subprocess
import sys

import pytest

from mesh.worker.backends.ggml.support import formats, refusal
from tests.support.worker.small_models import build


def _config(family, **changed):
    return build(family).config.to_dict() | changed


def test_a_model_runs_in_its_own_and_in_every_plain_format_that_its_rows_fit():
    config = _config("qwen3")
    assert formats(config) == ("", "float32", "bfloat16", "float16")  # rows of 48 elements
    assert formats(config | {"hidden_size": 64, "intermediate_size": 96, "head_dim": 16})[-1] == "q8_0"
    header = {"general.architecture": "qwen2", "qwen2.embedding_length": 576, "qwen2.feed_forward_length": 1536}
    assert formats(header) == ("", "float32", "bfloat16", "float16", "q8_0")


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"model_type": "mamba"}, "model_type mamba"),
        ({"hidden_act": "relu"}, "hidden_act relu"),
        ({"rope_scaling": {"rope_type": "yarn", "factor": 2.0}}, "rope_type yarn"),
        ({"model_type": "mistral", "sliding_window": 16}, "sliding_window 16"),
    ],
)
def test_what_llama_cpp_would_pass_over_is_named(changed, reason):
    config = _config("llama 3 rotary, tied", **changed)
    assert reason in refusal(config)
    assert formats(config) == ()


def test_an_unknown_format_and_an_architecture_that_generates_no_text_are_named():
    assert "weights in q3_k" in refusal(_config("qwen2"), "q3_k")
    assert "architecture llada is a diffusion model" in refusal({"general.architecture": "llada"})


def test_asking_imports_neither_torch_nor_numpy():
    code = "import sys, mesh.worker.backends.ggml.support; "
    code += "print({'torch', 'numpy', 'gguf', 'transformers'} & set(sys.modules))"
    found = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True)
    assert found.stdout == "set()\n"
