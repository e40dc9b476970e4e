"""llama.cpp's tensor-parallel shards compute what the whole model computes, from the file's own blocks."""

import functools
import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from queue import SimpleQueue
from unittest.mock import Mock

import numpy as np
import pytest
from gguf import GGML_QUANT_SIZES, GGMLQuantizationType, dequantize

from benchmarks.families.architectures import SHARDS_CLOSE, load, load_shards
from benchmarks.families.local_shards import LocalShards, shards_of
from benchmarks.families.tiny_gguf import LAYERS, VOCAB, write
from benchmarks.floor.shards import BareShard, halves
from benchmarks.floor.stages import TOP_K
from mesh.errors import ModelError, RequestError
from mesh.models.blocks.manifest import Manifest, TensorRange
from mesh.models.gguf_parts import parts
from mesh.weights import ranges
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.ggml.files.gguf_stream import GGUFStream
from mesh.worker.backends.ggml.files.slices import GGUFModel
from mesh.worker.backends.ggml.files.tensors import from_rows
from mesh.worker.backends.ggml.graph import ComputeGraph
from mesh.worker.backends.ggml.model_spec import spec_of
from mesh.worker.backends.ggml.sharded_stage import GgmlShard
from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.ring.cache.rewinding import RewindingStage
from mesh.worker.ring.sampling import sample
from tests.support import vulkan
from topology import ModelSpec
from transport import TransportError

PROMPT = [5, 17, 33, 60, 8, 91, 44, 23, 71, 12, 50, 3, 77]
FIRST = BatchSlice(1, 0, len(PROMPT), 1)


@pytest.fixture(scope="module")
def model_of(tmp_path_factory):
    @functools.cache
    def model(architecture, **changes):
        path = tmp_path_factory.mktemp("gguf") / "tiny.gguf"
        write(architecture, path, PROMPT, 1, changes)
        return path

    return model


@pytest.fixture
def loaded():
    """Loads a model whole, or as shards if `shares` are given."""
    with ExitStack() as stack:

        def stages(path, shares=(), cuts=(0, LAYERS)):
            found = load_shards(path, cuts, shares, requests=3) if shares else load(path, cuts, requests=3)
            return [stack.enter_context(closing(each)) for each in found]

        yield stages


def step(stages, slices, tokens):
    states = None
    for stage in stages:
        output = stage.forward(slices, tokens=tokens, states=states)
        states = output.states
    return output


def conversation(stages):
    """The logits of a chunked prefill, and of batches in which one sequence decodes and another verifies drafts."""
    step(stages, [BatchSlice(1, 0, 6)], PROMPT[:6])
    first = step(stages, [BatchSlice(1, 6, 7, 1), BatchSlice(2, 0, 3, 1)], [*PROMPT[6:], 96, 0, 32])
    second = step(stages, [BatchSlice(1, 13, 1, 1), BatchSlice(2, 3, 3, 3)], [9, 31, 64, 2])
    return np.concatenate([first.logits, second.logits])


def apart(found, expected):
    return np.abs(found - expected).max() / np.abs(expected).max()


def own_format(path):
    return ModelSpec.from_dict(spec_of(parts(path), path).to_dict()).formats[0]


@pytest.mark.parametrize(
    "architecture",
    ["llama", "mistral3", "qwen2", "qwen3", "gemma3", "phi2", "phi3", "qwen3moe", "glm4moe", "gpt-oss", "qwen35moe"],
)
@pytest.mark.in_ci(rows=6)
def test_unequal_shards_split_attention_and_mlp_and_give_the_whole_models_logits(model_of, loaded, architecture):
    path = model_of(architecture)
    shards, whole = loaded(path, (1, 2)), loaded(path)
    assert apart(conversation(shards), conversation(whole)) < SHARDS_CLOSE
    assert all(each.kv_bytes < whole[0].kv_bytes for each in shards[0].shards)


def test_the_tolerance_does_not_hide_a_bias_that_is_added_twice(model_of, loaded, monkeypatch):
    monkeypatch.setattr(ComputeGraph, "bypass", lambda graph, node: None)
    path = model_of("gpt-oss")
    assert apart(conversation(loaded(path, (1, 1))), conversation(loaded(path))) > 4 * SHARDS_CLOSE


@pytest.mark.parametrize(
    ("architecture", "why"),
    [("deepseek2", "latent KV cache"), ("olmo2", "all heads (rms_norm)"), ("bloom", "all heads (attention)")],
)
def test_attention_that_needs_all_heads_is_replicated_with_the_reason(model_of, loaded, architecture, why):
    path = model_of(architecture)
    sharding = own_format(path).sharding
    assert why in sharding.why_replicated and sharding.attention_bytes == 0 < sharding.mlp_bytes
    assert apart(conversation(loaded(path, (1, 1))), conversation(loaded(path))) < SHARDS_CLOSE


@pytest.mark.parametrize(("architecture", "why"), [("mamba", "no MLP"), ("bitnet", "all columns (rms_norm)")])
def test_a_model_that_cannot_be_split_tells_the_planner_why(model_of, architecture, why):
    form = own_format(model_of(architecture))
    assert form.sharding is None and why in form.no_sharding


@pytest.mark.parametrize("count", [3, 8])
def test_any_number_of_shards_stands_anywhere_in_a_pipeline(model_of, loaded, count):
    """Eight are more than the KV heads."""
    path = model_of("qwen3", **{"attention.head_count_kv": 4})
    shards = loaded(path, range(1, count + 1), (0, 2, 3, LAYERS))
    assert apart(conversation(shards), conversation(loaded(path))) < SHARDS_CLOSE


@pytest.mark.parametrize("kind", [None, GGMLQuantizationType.Q4_0])
def test_shards_of_a_first_stage_hold_an_embedding_that_is_the_lm_head_of_another(loaded, tmp_path, kind):
    path, end = vulkan.write_model(tmp_path / "tied.gguf", kind=kind, tied=True, kv_heads=2), vulkan.LAYERS
    shards, whole = loaded(path, (1, 1), (0, 2, end)), loaded(path, cuts=(0, end))
    assert apart(conversation(shards), conversation(whole)) < SHARDS_CLOSE


def test_a_term_that_only_the_next_stage_reads_is_summed_before_it_is_sent(model_of, loaded):
    """Kimi K3 begins a new residual stream in some layers, whose result is then a sum of products alone."""
    path = model_of("kimi-k3")
    assert apart(conversation(loaded(path, (1, 2), (0, 1, 3, LAYERS))), conversation(loaded(path))) < SHARDS_CLOSE


def test_all_experts_of_a_layer_take_one_all_reduce(model_of, loaded, monkeypatch):
    [stage], sums = loaded(model_of("glm4moe"), (1, 1)), ([], [])
    for group, own in zip(stage.groups, sums, strict=True):

        def recorded(values, timeout_s, reduce=group.all_reduce_, own=own):
            own.append(reduce(values, timeout_s).tobytes())

        monkeypatch.setattr(group, "all_reduce_", recorded)
    step([stage], [FIRST], PROMPT)
    assert len(sums[0]) == 2 + 2 * LAYERS  # the vote and the embedding come first
    assert sums[0] == sums[1]


def test_shards_fork_a_prefix_and_give_final_states(model_of, loaded):
    path, found = model_of("qwen3"), []
    for stages in (loaded(path, (1, 1)), loaded(path)):
        step(stages, [FIRST], PROMPT)
        for backend in getattr(stages[0], "shards", stages):
            backend.fork(2, 1, 9, max_len=64, move=False)
        logits = step(stages, [BatchSlice(2, 9, 1, 1)], [4]).logits
        found.append((logits, step(stages, [BatchSlice(3, 0, 4, pooled=True)], PROMPT[:4]).final_states[0]))
    assert max(itertools.starmap(apart, zip(*found, strict=True))) < SHARDS_CLOSE


def test_shards_of_a_hybrid_model_go_back_behind_rejected_drafts(model_of, loaded):
    path = model_of("qwen35moe")
    [stage], whole = loaded(path, (1, 1)), loaded(path)
    stage.shards = [RewindingStage(each, each._a) for each in stage.shards]
    step([stage], [FIRST], PROMPT)
    step([stage], [BatchSlice(1, len(PROMPT), 4, 4, num_drafts=3)], [1, 2, 3, 4])
    found = step([stage], [BatchSlice(1, len(PROMPT) + 2, 1, 1)], [9]).logits
    assert apart(found, step(whole, [BatchSlice(1, 0, len(PROMPT) + 3, 1)], [*PROMPT, 1, 2, 9]).logits) < SHARDS_CLOSE


def test_a_shard_with_several_threads_makes_the_same_sums_as_a_shard_with_one(model_of, loaded):
    path = model_of("qwen3")
    whole = replace(layers_of(str(path), 0, LAYERS, stage=0, stages=1), context=64)
    shards = [
        GgmlShard.load(replace(a, threads=1 + 2 * a.rank))
        for a in shards_of(whole, own_format(path).sharding, VOCAB, (1, 1))
    ]
    with closing(LocalShards(shards)) as stage:
        assert apart(conversation([stage]), conversation(loaded(path))) < SHARDS_CLOSE


def test_the_benchmarks_bare_shards_decode_the_tokens_of_the_whole_model(model_of, loaded):
    path, inboxes = model_of("qwen3"), [SimpleQueue(), SimpleQueue()]

    def bare(a):
        own, other = inboxes[a.rank], inboxes[1 - a.rank]
        return BareShard(a, Mock(send=lambda data: other.put(bytes(data)), receive=lambda _: own.get(timeout=20)))

    whole, tokens = loaded(path), [0]
    for index in range(8):
        tokens.append(sample(step(whole, [BatchSlice(1, index, 1, 1)], tokens[-1:]).logits[0], TOP_K, index))
    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(list, [bare(a).decode(8) for a in halves(path)])) == [tokens[1:]] * 2


def with_random_blocks(source, target, kind):
    """Copy a model, with its layers' matrices made of blocks of `kind`. Python has no quantiser for most kinds."""
    random, (elements, size) = np.random.default_rng(0), GGML_QUANT_SIZES[kind]
    blocks = random.integers(0, 256, (20_000, size), np.uint8)
    with np.errstate(all="ignore"):
        largest = np.abs(dequantize(blocks, kind)).max(axis=1)
    blocks = blocks[(largest > 0.01) & (largest < 0.1)]

    def changed(tensor):
        if len(tensor.shape) == 1 or not tensor.name.endswith("weight") or "_inp" in tensor.name:
            return tensor
        rows = blocks[random.integers(len(blocks), size=(np.prod(tensor.shape[:-1]), tensor.shape[-1] // elements))]
        return from_rows(tensor.name, tensor.shape, kind.name, lambda first, count: rows[first : first + count])

    with closing(GGUFModel(parts(source), "")) as model:
        stream = GGUFStream(model.settings, [changed(model.tensor(name, name)) for name in model.shapes])
        stream.read(0, memoryview(data := bytearray(stream.size)))
    target.write_bytes(data)
    return target


@pytest.mark.parametrize("kind", ["Q4_0", "Q4_K", "Q6_K", "IQ2_XXS", "IQ4_XS", "MXFP4"])
def test_shards_hold_their_share_of_the_files_own_blocks(model_of, loaded, tmp_path, kind):
    wide = model_of("qwen3moe", block_count=1, embedding_length=512, expert_feed_forward_length=768, vocab_size=128)
    path = with_random_blocks(wide, tmp_path / "quantised.gguf", GGMLQuantizationType[kind])
    shards, whole = loaded(path, (1, 2), (0, 1)), loaded(path, cuts=(0, 1))
    # Activations are quantised for each product, so a last bit of a sum may round them the other way.
    assert apart(conversation(shards), conversation(whole)) < 0.02
    held = [sum(size for (_, use), size in each.buffer_uses.items() if use == "model") for each in shards[0].shards]
    assert held == pytest.approx([path.stat().st_size / 3, 2 * path.stat().st_size / 3], rel=0.15)
    assert {each.numeric_class for each in shards[0].shards} == {f"ggml {kind.lower()}"}


@pytest.mark.parametrize("architecture", ["qwen2", "qwen3moe", "glm4moe", "phi3", "qwen35moe"])
def test_a_site_fetches_all_that_its_shard_reads_and_not_the_whole_stage(model_of, monkeypatch, architecture):
    monkeypatch.setattr(ranges, "BLOCK_BYTES", 1)
    path = model_of(architecture)
    stored = parts(path)[0].tensors.items()
    manifest = Manifest("", (), tuple(TensorRange(name, 0, t.offset, t.nbytes, t.shape[0]) for name, t in stored))
    read = np.zeros(path.stat().st_size, bool)
    monkeypatch.setattr(GGUFModel, "_read", lambda _, t, at, into: read[t.offset + at :][: len(into)].fill(True))
    sharding = own_format(path).sharding
    for stage, layers in enumerate([(0, 2), (2, LAYERS)]):
        whole = layers_of(str(path), *layers, stage=stage, stages=2)
        for a in shards_of(whole, sharding, VOCAB, (1, 2)):
            GgmlShard.load(a).close()
            assert read.any()
            fetched = list(ranges.spans(manifest, a))
            for _, first, end in fetched:
                read[first:end] = False
            assert not read.any()
            sizes = [
                sum(end - first for _, first, end in each) for each in (fetched, ranges.spans(manifest, a, cut=False))
            ]
            assert sizes[0] < sizes[1]


def test_a_border_inside_a_block_is_refused(tmp_path):
    path = vulkan.write_model(tmp_path / "q4_0.gguf", kind=GGMLQuantizationType.Q4_0)
    whole = vulkan.assignment(path, ggml_device="", kv_heads=(0, 1), vocabulary=(0, 64))
    with pytest.raises(ModelError, match=r"units of 32 of 96, not \(0, 48\)"):
        GgmlShard.load(whole.changed(size=2, columns=(0, 48)))


@pytest.mark.parametrize("failing", [0, 1])
def test_a_request_that_fails_at_one_shard_holds_up_no_other(model_of, loaded, failing):
    path = model_of("qwen3")
    [stage] = loaded(path, (1, 1))
    step([stage], [FIRST], PROMPT)
    stage.shards[failing].drop(1)

    def decode(shard, group):
        try:
            return shard.forward([BatchSlice(1, len(PROMPT), 1, 1)], tokens=[3], group=group, timeout_s=60)
        except RequestError:
            return shard.forfeit()

    outputs = stage.on_each(decode)
    assert outputs[failing] is None and outputs[1 - failing].non_finite == (0,)
    assert apart(conversation([stage]), conversation(loaded(path))) < SHARDS_CLOSE


def test_a_rank_that_stops_in_the_middle_of_a_graph_is_waited_for_once(model_of, loaded, monkeypatch):
    [stage], calls = loaded(model_of("qwen3"), (1, 1)), [0, 0]

    def decode(shard, group):
        def counted(values, timeout_s, reduce=group.all_reduce_):
            calls[group.rank] += 1
            if calls[group.rank] < 5:
                return reduce(values, timeout_s)
            if group.rank:
                raise TransportError("stopped")
            return reduce(values, 0.01)

        monkeypatch.setattr(group, "all_reduce_", counted)
        with pytest.raises(TransportError, match="stopped" if group.rank else "still waiting for rank 1"):
            shard.forward([FIRST], tokens=PROMPT, group=group, timeout_s=60)

    stage.on_each(decode)
    assert calls == [5, 5]


def test_numbers_that_are_not_finite_cost_only_their_sequence(loaded, tmp_path):
    path = vulkan.write_model(tmp_path / "damaged.gguf", overflowing=100)
    shards, whole = (loaded(path, shares, (0, vulkan.LAYERS)) for shares in ((1, 1), ()))
    shards[0].shards[1]._checks_rows = True  # as on a GPU, which then makes the other shard recompute too
    batch = [BatchSlice(1, 0, 2, 1), BatchSlice(2, 0, 2, 1)], [5, 100, 7, 8]
    found, expected = step(shards, *batch), step(whole, *batch)
    assert found.non_finite == (0,) and apart(found.logits[1], expected.logits[1]) < SHARDS_CLOSE
