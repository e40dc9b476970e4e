"""GGUF files that only llama.cpp computes: planned by their tensors, and computed in stages."""

from dataclasses import replace

import pytest

from benchmarks.families.tiny_gguf import write
from mesh.errors import ModelError
from mesh.models.gguf_parts import parts
from mesh.protocol.assignment import assignments
from mesh.worker.backends.ggml.files.gguf_stream import GGUFStream
from mesh.worker.backends.ggml.files.slices import GGUFModel
from mesh.worker.inspect import inspect_model
from mesh.worker.loading import load_stage
from tests.support.worker.ggml_mesh import MESH
from tests.support.worker.gguf_files import with_words
from tests.support.worker.small_models import greedy_of
from topology import ModelSpec, partition
from topology.errors import ConstraintError

PROMPT = [5, 17, 33, 60, 8, 91]


@pytest.mark.parametrize("architecture", ["falcon", "gpt-oss", "granitemoe"])
def test_a_file_that_transformers_does_not_build_is_planned_and_runs_in_stages(tmp_path, architecture):
    expected, _ = write(architecture, tmp_path / "tiny.gguf", PROMPT, 8)
    path = with_words(tmp_path / "model.gguf", tmp_path / "tiny.gguf")
    answer = inspect_model(str(path), tmp_path / "cache")
    model = ModelSpec.from_dict(answer["spec"])
    assert (model.layers, model.hidden, model.vocab) == (5, 64, 97)
    plan = partition(MESH, model, {"stages": 2, "context": 64})
    shards = assignments(plan, job="", epoch=(0, ""), model=answer["path"]).values()
    placed = [replace(each, device="cpu", threads=1) for each in shards]
    stages = [load_stage(each, None, lambda done, total: None) for each in placed]
    assert greedy_of(stages, PROMPT, 8) == expected
    for stage, each in zip(stages, placed, strict=True):
        assert stage.weight_bytes + stage.kv_bytes <= each.memory_bytes
    with pytest.raises(ConstraintError, match=r"computed by llama\.cpp alone"):
        partition(MESH, model, {"backend": "pytorch"})


def test_layers_that_predict_further_tokens_are_left_out(tmp_path):
    """GLM-4.5 has one behind its others."""
    expected, _ = write("glm4moe", tmp_path / "tiny.gguf", PROMPT, 8)
    model = GGUFModel(parts(tmp_path / "tiny.gguf"), "")
    tensors = [model.tensor(name, name) for name in model.shapes]
    last = [name for name in model.shapes if name.startswith("blk.4.")]
    tensors += [model.tensor(name, name.replace("blk.4.", "blk.5.")) for name in last]
    stream = GGUFStream({**model.settings, "glm4moe.block_count": 6, "glm4moe.nextn_predict_layers": 1}, tensors)
    whole = bytearray(stream.size)
    stream.read(0, memoryview(whole))
    (tmp_path / "longer.gguf").write_bytes(whole)
    path = with_words(tmp_path / "model.gguf", tmp_path / "longer.gguf")
    answer = inspect_model(str(path), tmp_path / "cache")
    plan = partition(MESH, ModelSpec.from_dict(answer["spec"]), {"stages": 2, "context": 64})
    assert plan.model.layers == 5
    shards = assignments(plan, job="", epoch=(0, ""), model=answer["path"]).values()
    stages = [load_stage(replace(each, device="cpu", threads=1), None, lambda done, total: None) for each in shards]
    assert greedy_of(stages, PROMPT, 8) == expected


def test_an_architecture_that_llama_cpp_lacks_is_refused_in_its_words(tmp_path):
    write("llama", tmp_path / "tiny.gguf", PROMPT, 1)
    path = with_words(tmp_path / "model.gguf", tmp_path / "tiny.gguf")
    path.write_bytes(path.read_bytes().replace(b"llama", b"okapi"))
    with pytest.raises(ModelError, match="unknown model architecture: 'okapi'"):
        inspect_model(str(path), tmp_path / "cache")
