"""A GGUF file whose settings lie is refused by the name of the key, or computed. It never ends a worker."""

import os
import random
import subprocess
import sys
from pathlib import Path

import pytest
from gguf import constants

from benchmarks.families.tiny_gguf import LAYERS, write
from mesh.errors import MeshError, ModelError
from mesh.models.gguf_parts import parts
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.ggml.context import Context
from mesh.worker.backends.ggml.files.slices import GGUFModel, cut
from mesh.worker.backends.ggml.library import library
from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.backends.ggml.stage import GgmlStage
from tests.support.tiers import examples

ROUNDS = int(os.environ.get("ISTHMUS_FUZZ", examples(in_ci=80, thorough=240)))
ARCHITECTURES = ("deepseek", "falcon", "gemma3", "gpt-oss", "phi3", "qwen2moe")
KEYS = sorted(
    key.removeprefix("{arch}.")
    for group in vars(constants.Keys).values()
    if isinstance(group, type)
    for key in vars(group).values()
    if isinstance(key, str) and key.startswith("{arch}.")
)
STRANGE = (
    0, 1, 2, 3, 5, 7, 64, 513, -1, 2**31 - 1, 2**32, 0.0, -1.0, 1e-30, float("nan"), float("inf"), "many", True, [],
    [1, 2], [0] * LAYERS, [3] * LAYERS, ["a"] * LAYERS,
)  # fmt: skip


def tiny_model(architecture, path):
    """A model of an architecture, whose settings may be changed."""
    write(architecture, path, [1, 2, 3], 1)
    return GGUFModel(parts(path), "")


@pytest.fixture(scope="module")
def model_of(tmp_path_factory):
    return lambda architecture: tiny_model(architecture, tmp_path_factory.mktemp("gguf") / "model.gguf")


def compute(model):
    """Three tokens through two stages."""
    states = None
    for number, (start, end) in enumerate(((0, 2), (2, LAYERS))):
        a = layers_of("model.gguf", start, end, stage=number, stages=2)
        held = cut(model, a)
        stage = GgmlStage(a, held, Context(library(), held, a, lambda done, total: None))
        try:
            states = stage.forward([BatchSlice(1, 0, 1, 1)], tokens=[1], states=states).states
        finally:
            stage.close()


def fuzz(folder):
    """Compute with one strange setting after the other. Each is printed first."""
    for architecture in ARCHITECTURES:
        model, chance = tiny_model(architecture, Path(folder) / f"{architecture}.gguf"), random.Random(architecture)
        good = dict(model.settings)
        for _ in range(ROUNDS // len(ARCHITECTURES)):
            key, value = f"{architecture}.{chance.choice(KEYS)}", chance.choice(STRANGE)
            print(f"{key} = {value}", flush=True)
            model.settings = {**good, key: value}
            try:
                compute(model)
            except (MeshError, MemoryError) as error:
                assert "\n" not in str(error)


@pytest.mark.hypothesis  # so that `make long` runs it with all rounds
def test_no_setting_ends_the_process(tmp_path):
    # Not a fork: threads that other tests have left in this process may abort one.
    code = "import runpy, sys; runpy.run_path(sys.argv[1])['fuzz'](sys.argv[2])"
    command = [sys.executable, "-W", "error", "-c", code, __file__, tmp_path]
    root = Path(__file__).parents[2]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False, timeout=600)
    tried = done.stdout.splitlines()
    assert done.returncode == 0, (tried[-1:], done.stderr[-2000:])
    assert len(tried) == ROUNDS - ROUNDS % len(ARCHITECTURES)


@pytest.mark.parametrize(
    ("key", "value", "reason"),
    [
        ("nextn_predict_layers", 3, "further tokens are not computed here"),
        ("rope.dimension_count", 0, "not a whole number from 2 on"),
        ("rope.dimension_count", 3, "not an even number of a head's 16"),
        ("attention.layer_norm_rms_epsilon", -1e-5, "not a number above 0"),
        ("feed_forward_length", "many", "not a whole number"),
        ("expert_used_count", 5, "of 4 experts"),
        ("attention.key_length", 3, "and attn_q has 64 for 4 heads"),
        ("rope.scaling.type", "many", "none of none, linear, yarn, longrope"),
        ("expert_count", 2**31, "not a whole number"),
        ("attention.head_count_kv", [2, 2], "not one value for each of 5 layers"),
        ("attention.causal", 1, "neither true nor false"),
    ],
)
def test_a_setting_that_cannot_be_is_named_before_anything_is_loaded(model_of, key, value, reason):
    model = model_of("qwen2moe")
    model.settings = {**model.settings, f"qwen2moe.{key}": value}
    with pytest.raises(ModelError) as refusal:
        cut(model, layers_of("model.gguf", 0, 2, stage=0, stages=2))
    assert str(refusal.value).startswith(f"model.gguf: qwen2moe.{key} is {value!r}, ")
    assert reason in str(refusal.value)
