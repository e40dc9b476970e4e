"""Any architecture of llama.cpp is cut by its own graph: the same tokens, and memory only for a stage's layers."""

import functools
import math
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from benchmarks.families.architectures import cuts_of, load
from benchmarks.families.tiny_gguf import LAYERS, write
from mesh.errors import ModelError, RequestError
from mesh.models.gguf_parts import parts
from mesh.protocol.assignment import assignments
from mesh.worker.backends.contract import LOST_PREFIX, BatchSlice
from mesh.worker.backends.ggml.model_spec import spec_of
from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.inspect import inspect_model
from tests.support import vulkan
from tests.support.worker.ggml_mesh import MESH
from tests.support.worker.gguf_files import with_words
from tests.support.worker.small_models import greedy_of
from topology import ModelSpec, Snapshot, partition
from topology.cache_size import CacheSize, resized

PROMPT = [5, 17, 33, 60, 8, 91, 44, 23, 71, 12, 50, 3, 77]
#: llama.cpp reports each buffer to 0.01 MiB, and aligns tensors in it.
SLACK_BYTES = 25_000


@pytest.fixture(scope="module")
def model_of(tmp_path_factory):
    """Gives the file of an architecture, and llama.cpp's own tokens after the prompt."""

    @functools.cache
    def model(architecture):
        path = tmp_path_factory.mktemp("gguf") / "tiny.gguf"
        return path, write(architecture, path, PROMPT, 8)[0]

    return model


def logits_of(stages, slices, tokens):
    states = None
    for stage in stages:
        output = stage.forward(slices, tokens=tokens, states=states)
        states = output.states
    return output.logits


@pytest.mark.parametrize(
    ("architecture", "starts", "boundary"),
    [
        ("qwen35moe", (), 0),
        ("nemotron_h_moe", (), 0),
        ("llama4", (), 0),  # RoPE and experts go by the layer's number
        ("deepseek4", (0, 2, 4, 5), 4 * 64),  # four streams; two layers choose experts by the token's id
        ("glm-dsa", (0, 2, 3, 5), 0),  # layers 1 and 4 attend to the keys that the one before chose
        ("gemma4", (0, 2, 5), 64 + 5 * 8),  # an input for each layer; layer 4 reads the cache of layer 2
    ],
)
def test_a_plan_cuts_where_the_graph_allows_and_grants_enough(tmp_path, model_of, architecture, starts, boundary):
    path, expected = model_of(architecture)
    answer = inspect_model(str(with_words(tmp_path / "model.gguf", path)), tmp_path / "cache")
    model = ModelSpec.from_dict(answer["spec"])
    assert (model.group_starts, model.boundary_elements) == (starts, boundary)
    plan = partition(MESH, model, {"stages": 2, "context": 128, "concurrency": 2})
    shards = [replace(a, device="cpu") for a in assignments(plan, job="", epoch=(0, ""), model=answer["path"]).values()]
    stages = [GgmlStage.load(shard) for shard in shards]
    assert greedy_of(stages, PROMPT, 8) == expected
    for stage, shard in zip(stages, shards, strict=True):
        stored = sum(size for (_, use), size in stage.buffer_uses.items() if use != "compute")
        assert stored - 4 * SLACK_BYTES < stage.weight_bytes + stage.kv_bytes <= shard.memory_bytes
        stage.close()


@pytest.mark.parametrize("architecture", ["qwen35", "mamba2", "deepseek4", "rwkv7"])
def test_sequences_of_unequal_lengths_share_a_batch_of_a_recurrent_model(model_of, architecture):
    path, _ = model_of(architecture)
    first = [BatchSlice(7, 0, 3, 1), BatchSlice(2, 0, 5, 5), BatchSlice(9, 0, 5, 0)]
    second = [BatchSlice(9, 5, 1, 1), BatchSlice(4, 0, 4, 1), BatchSlice(2, 5, 1, 1), BatchSlice(7, 3, 1, 1)]
    found = []
    for cuts in ((0, LAYERS), cuts_of(path)):
        stages = load(path, cuts, requests=4)
        found.append(np.concatenate([logits_of(stages, first, PROMPT), logits_of(stages, second, PROMPT[:7])]))
        assert not any(stage.can_rewind for stage in stages)
        for stage in stages:
            stage.close()
    np.testing.assert_allclose(found[1], found[0], rtol=0, atol=1e-2 * np.abs(found[0]).max())


@pytest.mark.parametrize("architecture", ["qwen35", "nemotron_h_moe", "lfm2"])
@pytest.mark.parametrize("stages", [1, 2])
def test_a_plan_counts_kv_caches_only_for_the_layers_that_attend(model_of, architecture, stages):
    path, _ = model_of(architecture)
    model = replace(spec_of(parts(path), path), context=8192)
    short, long = (partition(MESH, model, {"stages": stages, "context": context}) for context in (4096, 8192))
    grown = resized(short, CacheSize.of(long))
    assert sum(grown.memory_bytes.values()) == pytest.approx(sum(long.memory_bytes.values()), abs=100)

    def cache_bytes(plan):
        for shard in assignments(plan, job="", epoch=(0, ""), model=str(path)).values():
            with closing(GgmlStage.load(replace(shard, device="cpu"))) as stage:
                yield stage.kv_bytes

    for shard, before, after in zip(grown.shards, cache_bytes(short), cache_bytes(grown), strict=True):
        assert after - before <= shard.spare_bytes
        assert stages > 1 or shard.spare_bytes < 1.1 * (after - before)


def test_per_layer_embeddings_count_against_main_memory_but_not_against_a_gpus_own(model_of):
    path, _ = model_of("gemma4")
    model, site = spec_of(parts(path), path), MESH.sites[0]

    def planned_bytes(**traits):
        alone = Snapshot((replace(site, devices=(replace(site.devices[0], **traits),)),), ())
        return partition(alone, model, {"context": 64}).shards[0].memory_bytes

    table_bytes = 4 * math.prod(parts(path)[0].tensors["per_layer_token_embd.weight"].shape)
    mask_bytes = 2 * 64 * 512 * 2  # on a GPU: for full and sliding layers, each cell, each row of a chunk, in float16
    on_cpu = planned_bytes(kind="cpu")
    assert planned_bytes(kind="cuda") == pytest.approx(on_cpu + mask_bytes - table_bytes, abs=8)
    assert planned_bytes(kind="cuda", shared_memory=True) == pytest.approx(on_cpu + mask_bytes, abs=8)


def test_a_stage_has_the_caches_of_its_own_layers_only(model_of):
    """Layers 1 and 3 attend, and the others keep a state."""
    path, _ = model_of("qwen35")
    for start, use, other in ((1, "KV", "RS"), (2, "RS", "KV")):
        stage = GgmlStage.load(replace(layers_of(str(path), start, start + 1, stage=1, stages=3), context=4096))
        assert stage.buffer_uses["CPU", use] == pytest.approx(stage.kv_bytes, abs=SLACK_BYTES)
        assert stage.buffer_uses["CPU", "model"] == pytest.approx(stage.weight_bytes, abs=SLACK_BYTES)
        assert stage.kv_bytes > 4 * SLACK_BYTES and stage.buffer_uses["CPU", other] == 0
        stage.close()


def test_a_stage_without_attention_follows_a_text_that_outgrows_its_first_graph(model_of):
    """llama.cpp fills in the attention mask, which grows with the text, although no node of the stage reads it."""
    path, _ = model_of("lfm2")
    found = []
    for cuts in ((0, LAYERS), (0, 2, 4, LAYERS)):
        stages = load(path, cuts, requests=16)
        steps = [logits_of(stages, [BatchSlice(1, at, 130, 1)], PROMPT * 10) for at in range(0, 780, 130)]
        found.append(np.concatenate(steps))
    np.testing.assert_allclose(found[1], found[0], rtol=0, atol=1e-4 * np.abs(found[0]).max())


def after_a_neighbour_reused_cells(path, *, num_drafts):
    """Stages in which sequence 1 has `PROMPT` twice and six more tokens, and another has taken the cells it could."""
    stages = load(path, (0, 2, LAYERS), requests=3)
    logits_of(stages, [BatchSlice(2, 0, 1, 1)], PROMPT[:1])
    logits_of(stages, [BatchSlice(1, 0, 32, 1, num_drafts=num_drafts)], 2 * PROMPT + PROMPT[:6])
    for stage in stages:
        stage.drop(2)  # llama.cpp looks for cells from the last one that was freed
    logits_of(stages, [BatchSlice(3, 0, 26, 1)], 2 * PROMPT[::-1])
    return stages


@pytest.mark.parametrize("architecture", ["gemma3", "gpt-oss"])
def test_a_sliding_window_is_whole_after_rejected_drafts_beside_another_sequence(model_of, architecture):
    path, _ = model_of(architecture)
    expected = logits_of(load(path, (0, 2, LAYERS)), [BatchSlice(1, 0, 27, 1)], [*PROMPT, *PROMPT, 9])
    found = logits_of(after_a_neighbour_reused_cells(path, num_drafts=6), [BatchSlice(1, 26, 1, 1)], [9])
    np.testing.assert_allclose(found, expected, rtol=0, atol=0.01 * np.abs(expected).max())


def test_a_sequence_that_goes_back_to_a_lost_window_fails_unless_it_only_drafts(model_of):
    stages = after_a_neighbour_reused_cells(model_of("gemma3")[0], num_drafts=0)
    with pytest.raises(RequestError, match=LOST_PREFIX):
        logits_of(stages, [BatchSlice(1, 26, 1, 1)], [9])
    for stage in stages:
        stage.draft_only()
    assert np.isfinite(logits_of(stages, [BatchSlice(1, 26, 1, 1)], [9])).all()


def test_sparse_attention_by_blocks_stays_sparse_beside_other_sequences_and_in_a_fork(model_of):
    path, expected = model_of("minimax-m3")
    stages, text = load(path, (0, 2, LAYERS), requests=3), PROMPT + expected
    assert [stage.max_sequences for stage in stages] == [3, 3]
    logits = logits_of(stages, [BatchSlice(1, 0, 5, 0), BatchSlice(2, 0, 20, 8)], PROMPT[3:8] + text[:20])
    assert logits.argmax(1).tolist() == expected
    for stage in stages:
        stage.fork(3, 2, 12, max_len=0, move=False)
    assert logits_of(stages, [BatchSlice(3, 12, 8, 8)], text[12:20]).argmax(1).tolist() == expected


def test_a_recurrent_state_that_overflows_harms_no_other_sequence_now_or_later(model_of):
    first, last = load(model_of("qwen35")[0], (0, 2, LAYERS))
    states = np.frombuffer(first.forward([BatchSlice(1, 0, 4)], tokens=PROMPT[:4]).states, np.float32).reshape(4, -1)

    def step(slices, *rows):
        return last.forward(slices, states=np.concatenate(rows).data.cast("B"))

    expected = step([BatchSlice(1, 0, 4, 1)], states).logits
    assert step([BatchSlice(2, 0, 2), BatchSlice(3, 0, 2)], states[:2], states[:2] * np.nan).non_finite == (1,)
    last.drop(3)
    found = step([BatchSlice(2, 2, 2, 1), BatchSlice(4, 0, 4, 1)], states[2:], states).logits
    np.testing.assert_allclose(found, [expected[0]] * 2, rtol=0, atol=1e-2 * np.abs(expected).max())


def test_a_cut_between_layers_that_belong_together_is_refused(model_of):
    with pytest.raises(ModelError, match="cannot be cut before layer 1"):
        load(model_of("glm-dsa")[0], (0, 1, LAYERS))


def test_a_model_without_cuts_is_planned_whole(model_of):
    path, expected = model_of("hrm_text")
    plan = partition(MESH, spec_of(parts(path), path), {"context": 64})
    [shard] = assignments(plan, job="", epoch=(0, ""), model=str(path)).values()
    assert greedy_of([GgmlStage.load(replace(shard, device="cpu"))], PROMPT, 8) == expected


@vulkan.needed
def test_an_older_release_cuts_a_hybrid_model_and_gives_logits_for_several_rows(model_of):
    path, _ = model_of("lfm2")
    halves = [
        replace(layers_of(str(path), *span, stage=n, stages=2), context=64) for n, span in enumerate(((0, 3), (3, 5)))
    ]
    slices = [BatchSlice(1, 0, 9, 4), BatchSlice(2, 0, 4, 0)]
    expected = logits_of(load(path, (0, LAYERS)), slices, PROMPT)
    found = logits_of([vulkan.RemoteStage(half) for half in halves], slices, PROMPT)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-2 * np.abs(expected).max())


@pytest.mark.long
@vulkan.needed
def test_a_hybrid_model_is_cut_on_a_gpu(model_of):
    """The software GPU compiles the kernels of these layers first."""
    path, _ = model_of("lfm2")
    spans = enumerate(((0, 1), (1, 3), (3, LAYERS)))
    shards = [replace(layers_of(str(path), *span, stage=n, stages=3), ggml_device=vulkan.DEVICE) for n, span in spans]
    stages, whole = [vulkan.RemoteStage(replace(shard, context=64)) for shard in shards], load(path, (0, LAYERS))
    assert stages[1].buffer_uses[vulkan.DEVICE, "model"] == pytest.approx(stages[1].weight_bytes, abs=2 * SLACK_BYTES)
    for position, token in enumerate(PROMPT[:5]):
        found, expected = (logits_of(each, [BatchSlice(1, position, 1, 1)], [token]) for each in (stages, whole))
        np.testing.assert_allclose(found, expected, rtol=0, atol=2e-2 * np.abs(expected).max())
