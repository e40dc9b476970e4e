"""JAX as a backend: what is its own beside the contract."""

import os
import sys
from functools import partial

import numpy as np
import pytest
import torch

from mesh.errors import ModelError, WorkerError
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.jax import device as jax_device
from mesh.worker.backends.jax.passes import SHAPES, passes
from mesh.worker.backends.jax.stage import JaxStage
from mesh.worker.backends.kv.blocks import BlockAllocator, PagedSequence
from mesh.worker.blame import DeviceLost, fault_of_request
from mesh.worker.loading import load_stage
from tests.support.worker.small_models import VOCAB, build, greedy_of, whole

PROMPT = list(range(5, 25))
#: Most tests need few programs.
load = partial(JaxStage.load, ahead=False)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("qwen3")
    build("qwen3").save_pretrained(path)
    return path


@pytest.mark.parametrize(
    "family", ["llama with biases", "llama 3 rotary, tied", "mistral sliding", "qwen2", "qwen2 sliding", "qwen3"]
)
@pytest.mark.in_ci(rows=3)
def test_two_stages_give_the_logits_of_transformers(tmp_path, family):
    model = build(family)
    model.save_pretrained(tmp_path)
    with torch.no_grad():
        expected = model(torch.tensor([PROMPT])).logits[0].numpy()
    states = None
    for stage, (start, end) in enumerate(((0, 1), (1, 4))):
        loaded = load(whole(tmp_path, stage=stage, stages=2, start=start, end=end))
        output = loaded.forward([BatchSlice(1, 0, 20, 20)], tokens=PROMPT, states=states)
        states = output.states
    np.testing.assert_allclose(output.logits, expected, rtol=0, atol=1e-4)


def test_no_step_meets_a_program_that_was_not_compiled_while_loading(folder):
    from mesh.worker.backends.jax import layers, pool

    programs = layers.embed, layers.layer, layers.logits, pool._copied
    for program in programs:
        program.clear_cache()
    stage = JaxStage.load(whole(folder, requests=12))
    assert not stage.kv_bytes
    compiled = [program._cache_size() for program in programs]
    assert compiled[1] == len(SHAPES)
    for count in range(1, 12):
        prompts = [BatchSlice(number, 0, 4 * number + 3, 1 + number % 2) for number in range(count)]
        stage.forward(prompts, tokens=[7] * sum(part.num_tokens for part in prompts))
        stage.forward([BatchSlice(part.seq_id, part.num_tokens, 1, 1) for part in prompts], tokens=[7] * count)
        stage.fork(99, 0, 3, max_len=64, move=False)
        stage.forward([BatchSlice(99, 3, 5, 5)], tokens=[7] * 5)
    assert [program._cache_size() for program in programs] == compiled
    stage.drop_all()
    assert not stage.kv_bytes


def test_a_batch_is_computed_in_passes_of_the_few_shapes_each_row_once():
    pool = BlockAllocator(4096, 1)
    pool.allocate = lambda: None
    sequences = [PagedSequence(pool, 1000) for _ in range(80)]
    counts = [300, 17, *[16] * 9, *[1] * 69]
    for sequence, count in zip(sequences, counts, strict=True):
        sequence.reserve(count)
    parts = [BatchSlice(number, 0, count) for number, count in enumerate(counts)]
    found = list(passes(parts, sequences, context=1000, beyond=10**6))
    assert {each.positions.shape for each in found} <= set(SHAPES)
    rows = np.concatenate([each.rows[each.real] for each in found])
    assert sorted(rows) == list(range(sum(counts)))
    assert [row for row in rows if row < 300] == list(range(300)), "later rows attend to earlier ones"
    assert [int(each.spans) for each in found[:3]] == [1, 2, 3]


def test_a_long_text_gives_the_logits_of_transformers(tmp_path):
    """Over several spans of positions, in pieces, beside another one; with a window that leaves out whole spans."""
    model = build("mistral sliding")
    model.save_pretrained(tmp_path)
    tokens = [(7 * place) % VOCAB for place in range(250)]
    with torch.no_grad():
        expected = model(torch.tensor([tokens])).logits[0].numpy()
    stage = load(whole(tmp_path, context=256, requests=2))
    stage.forward([BatchSlice(1, 0, 140)], tokens=tokens[:140])
    output = stage.forward([BatchSlice(2, 0, 5), BatchSlice(1, 140, 110, 110)], tokens=[1] * 5 + tokens[140:])
    np.testing.assert_allclose(output.logits, expected[140:], rtol=0, atol=1e-4)


def test_bfloat16_is_near_float32(folder):
    exact, near = (
        load(whole(folder, dtype=dtype)).forward([BatchSlice(1, 0, 20, 1)], tokens=PROMPT).logits[0]
        for dtype in ("float32", "bfloat16")
    )
    assert np.dot(exact, near) / np.linalg.norm(exact) / np.linalg.norm(near) > 0.995


def test_a_row_in_bfloat16_copies_neither_the_caches_nor_wide_matrices(folder, monkeypatch):
    """XLA's code for a CPU likes to convert all of them to float32 for each step."""
    import jax

    from mesh.worker.backends.jax import layers

    def scratch_bytes(program, *arguments, **settings):
        return program.lower(*arguments, **settings).compile().memory_analysis().temp_size_in_bytes

    found, step = [], layers.layer

    def layer(*arguments, **settings):
        found.append(scratch_bytes(step, *arguments, **settings))
        return step(*arguments, **settings)

    monkeypatch.setattr(layers, "layer", layer)
    stage = load(whole(folder, dtype="bfloat16", requests=100))
    stage.forward([BatchSlice(1, 0, 1)], tokens=[5])
    assert max(found) < stage._pool.layers[0].nbytes / 2
    wide = jax.numpy.ones((512, 4096), "bfloat16")
    assert scratch_bytes(jax.jit(layers._linear), wide[:1], layers.Linear(wide)) < wide.nbytes / 2
    np.testing.assert_array_equal(layers._linear(wide[:1], layers.Linear(wide)), 4096)


def test_a_worker_loads_jax_where_its_assignment_names_it(folder, monkeypatch):
    monkeypatch.setattr(JaxStage, "compile", lambda stage: None)
    stage = load_stage(whole(folder, backend="jax"), None, lambda done, total: None)
    assert isinstance(stage, JaxStage)
    expected = greedy_of([load_stage(whole(folder), None, lambda done, total: None)], PROMPT, 12)
    assert greedy_of([stage], PROMPT, 12) == expected


def test_a_device_that_lost_its_caches_is_the_fault_of_the_ring(folder):
    stage = load(whole(folder))
    stage.forward([BatchSlice(1, 0, 3)], tokens=[1, 2, 3])
    stage._pool.layers[2].delete()  # as a step leaves it that failed half way
    with pytest.raises(DeviceLost) as caught:
        stage.forward([BatchSlice(2, 0, 3)], tokens=[1, 2, 3])
    assert fault_of_request(caught.value) is None
    stage.drop_all()
    assert stage.forward([BatchSlice(1, 0, 3, 1)], tokens=[1, 2, 3]).logits.shape == (1, VOCAB)


@pytest.mark.parametrize(("given", "chip"), [({}, "1"), ({"TPU_VISIBLE_CHIPS": "2,3"}, "3")])
def test_a_worker_sees_its_own_chip_among_those_of_its_peer(monkeypatch, given, chip):
    monkeypatch.setattr(os, "environ", dict(given))
    jax_device._set_up("tpu", "1", 0)
    assert os.environ["TPU_VISIBLE_CHIPS"] == os.environ["TPU_VISIBLE_DEVICES"] == chip
    assert os.environ["ALLOW_MULTIPLE_LIBTPU_LOAD"] == "1"


def test_what_jax_does_not_compute_here_is_refused_in_one_line(folder, tmp_path, monkeypatch):
    build("gemma").save_pretrained(tmp_path)
    with pytest.raises(ModelError, match="plain models of the llama family"):
        JaxStage.load(whole(tmp_path))
    with pytest.raises(WorkerError, match="not 2 shards"):
        JaxStage.load(whole(folder, size=2))
    with pytest.raises(WorkerError, match="JAX finds no tpu:0 here"):
        JaxStage.load(whole(folder, device="tpu:0"))
    monkeypatch.setitem(sys.modules, "jax", None)
    with pytest.raises(WorkerError, match=r"JAX cannot be imported .*pip install jax"):
        JaxStage.load(whole(folder))
