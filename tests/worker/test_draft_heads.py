"""A GGUF model's own draft head at the last stage: real llama.cpp stages in a ring of real step loops."""

import shutil
from dataclasses import replace
from itertools import pairwise

import msgpack
import numpy as np
import pytest

from benchmarks.families import tiny_heads
from benchmarks.families.tiny_heads import PROMPT, load, own_drafts, write_with_head
from mesh.models.gguf_parts import parts_and_head
from mesh.protocol.assignment import assignments
from mesh.protocol.worker import FailureEvent, ProtocolError
from mesh.weights.ranges import spans
from mesh.weights.scan import scan
from mesh.worker.backends.contract import HeadRows
from mesh.worker.backends.ggml.draft_head import MtpHead
from mesh.worker.backends.ggml.head_spec import with_draft_head
from mesh.worker.backends.ggml.model_spec import spec_of
from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.loading import load_stage
from mesh.worker.measures.native_progress import NATIVE_PROGRESS, NativeProgress
from mesh.worker.ring.frames import ResultFrame, SampledTokens, StepFrame
from mesh.worker.ring.head_drafter import HeadDrafter
from tests.support.worker.head_rings import COUNT, MESH, answer, ring_of, with_trees
from tests.support.worker.recurrent_fakes import total
from topology import ModelSpec, Plan, partition
from topology.cache_size import CacheSize, resized

VOCAB = 1000
#: With these, four of five first drafts are right.
NOISE = {"glm4moe": 0.25, "qwen35": 0.2}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """By architecture, a model whose head is often right, and llama.cpp's own tokens."""
    paths = {name: tmp_path_factory.mktemp(name) / "model.gguf" for name in ("glm4moe", "qwen35")}
    return {
        name: (path, write_with_head(name, path, COUNT, vocab=VOCAB, noise=NOISE[name])) for name, path in paths.items()
    }


@pytest.fixture(params=["glm4moe", pytest.param("qwen35", marks=pytest.mark.long)])
def model(request, models):
    return models[request.param]


@pytest.fixture(scope="module")
def spec(models):
    path = models["qwen35"][0]
    headers, head = parts_and_head(path)
    return with_draft_head(spec_of(headers, path), headers, head)


@pytest.fixture
def ring(monkeypatch):
    def connected(path, cuts, *, head=True):
        parts = [
            layers_of(str(path), *span, stage=stage, stages=len(cuts) - 1) for stage, span in enumerate(pairwise(cuts))
        ]
        return ring_of(
            monkeypatch, [each.changed(backend="ggml", context=128, requests=4, head=head) for each in parts]
        )

    return connected


def test_drafts_are_those_of_llama_cpps_own_server(tmp_path):
    assert tiny_heads.compared("qwen35", tmp_path / "model.gguf") == "equal"


@pytest.mark.parametrize(("architecture", "cuts"), [("glm4moe", (0, 5)), ("qwen35", (0, 2, 4, 5))])
def test_a_pass_gives_several_tokens_and_the_text_is_llama_cpps(ring, models, architecture, cuts):
    path, expected = models[architecture]
    cast = ring(path, cuts)
    assert answer(cast) == expected
    assert COUNT / 2 < total(cast, "accepted") < total(cast, "drafted")


@pytest.mark.parametrize("options", [{}, {"temperature": 2.0, "top_k": 2, "seed": 42}])
def test_a_heads_other_choices_are_accepted_on_branches_and_a_seed_keeps_its_text(ring, models, monkeypatch, options):
    path, _ = models["glm4moe"]
    expected, cast = answer(ring(path, (0, 2, 5), head=False), **options), ring(path, (0, 2, 5))
    followed = with_trees(monkeypatch, cast)
    assert answer(cast, **options) == expected
    assert any(len(each.tokens) > 1 and each.tree for each in followed)
    assert len(cast.last.loop._model.head._sequences) == 1, "the cached prefix alone is left"


@pytest.mark.parametrize("tree", [7, [7], [[1, 5, 0.5]], [[0, -5, 0.5]], [[0, 5, 1.5]]])
def test_a_malformed_tree_is_refused(tree):
    with pytest.raises(ProtocolError):
        ResultFrame.decode(ResultFrame([SampledTokens(1, tree=tree)], 0.0).encode())


def test_sampled_texts_in_one_batch_and_from_shared_prefixes_are_those_without_a_head(ring, model):
    prompts = {"a": list(range(100, 170)), "b": [*range(100, 170), 7, 8], "c": PROMPT}
    found = {}
    for head in (False, True):
        cast = ring(model[0], (0, 2, 5), head=head)
        for seed, (name, prompt) in enumerate(prompts.items(), start=40):  # no draw hangs on the last bits of a logit
            cast.start(prompt, 20, request=name, temperature=2.0, top_k=2, seed=seed).check()
        found[head] = [cast.finish(name) for name in prompts]
        found[head].append(answer(cast, "next", [*prompts["a"], *found[head][0], 9], 20))
    assert found[True] == found[False]
    assert total(cast, "cached", "b") and total(cast, "cached", "next")
    assert all(total(cast, "accepted", name) >= 4 for name in (*prompts, "next"))


@pytest.mark.parametrize("change", ["first lost", "last lost", "standby", "last extends", "middle becomes last"])
def test_drafting_goes_on_after_a_recovery(ring, model, change):
    path, expected = model
    cast = ring(path, (0, 2, 4, 5))
    standby = cast.stand_by(2) if change == "standby" else None
    cast.start(PROMPT, COUNT, temperature=0).check()
    cast.until(lambda: len(cast.last.tokens()) >= 8)
    done = [event.token for event in cast.last.tokens()]
    if change in ("last extends", "middle becomes last"):
        cast.share_out(*((1, 2) if change == "last extends" else (2, 1)))
    else:
        cast.standbys.clear()
        cast.lose(0 if change == "first lost" else 2, standby)
    cast.epoch = (cast.epoch[0] + 1, "owner")
    cast.connect({"r": [*PROMPT, *done]})
    cast.last.events.clear()
    assert done + answer(cast, done=done) == expected
    assert total(cast, "accepted") >= (COUNT - len(done)) / 3


def test_a_head_that_was_idle_catches_up_and_drafts_as_if_it_never_was(models, monkeypatch):
    path, _ = models["glm4moe"]
    _, drafts = own_drafts(load(path, (0, 5)))
    wants = HeadDrafter._wants_draft
    monkeypatch.setattr(
        HeadDrafter,
        "_wants_draft",
        lambda self, stream, **more: len(stream.tokens) > 14 and wants(self, stream, **more),
    )
    assert own_drafts(load(path, (0, 5)))[1] == [[]] * 8 + drafts[8:]


def test_a_head_that_fails_costs_only_its_drafts(ring, models, monkeypatch, capsys):
    path, expected = models["glm4moe"]
    cast = ring(path, (0, 2, 5))
    monkeypatch.setattr(MtpHead, "forward", lambda self, rows: 1 / 0)
    assert answer(cast) == expected
    assert not any(seat.of(FailureEvent) for seat in cast.seats)
    assert capsys.readouterr().err.count("draft head fails") == 1


def test_a_head_with_damaged_weights_costs_only_its_drafts(ring, models, tmp_path):
    path, expected = models["glm4moe"]
    stored = parts_and_head(path)[1].tensors["blk.5.nextn.eh_proj.weight"]
    with shutil.copyfile(path, tmp_path / "model.gguf").open("r+b") as file:
        file.seek(stored.offset)
        file.write(np.full(stored.nbytes // 4, np.nan, np.float32).tobytes())
    assert answer(ring(tmp_path / "model.gguf", (0, 2, 5))) == expected


def test_a_stage_without_memory_for_the_head_loads_without_it(models, capsys):
    path, _ = models["glm4moe"]
    (plain,) = load(path, (0, 5), head=False)
    (stage,) = load(path, (0, 5), memory_bytes=plain.weight_bytes + plain.kv_bytes)
    assert stage.head is None
    assert "draft head cannot be loaded" in capsys.readouterr().err


def test_a_head_over_which_llama_cpp_aborts_is_found_by_the_inspection(tmp_path, monkeypatch):
    monkeypatch.setattr(tiny_heads, "_complete", lambda *_: None)
    write_with_head("mimo2", path := tmp_path / "model.gguf", 1)
    headers, head = parts_and_head(path)
    plan = partition(MESH, with_draft_head(spec_of(headers, path), headers, head), {"context": 64})
    assert plan.model.head is None
    assert "draft head is not used: llama.cpp:" in plan.why[-1] and "fused attn_qkv" in plan.why[-1]


def test_the_last_stage_fetches_the_head_and_is_granted_its_memory(models, spec):
    path, expected = models["qwen35"]
    plans = [partition(MESH, spec, {"stages": 2, "context": 64, "draft": draft}) for draft in ("auto", "off")]
    assert "also runs the model's draft head" in plans[0].why[-1] and plans[0].predicted.tokens_per_turn > 2
    assert not any("draft head" in line for line in plans[1].why)
    assert Plan.from_dict(plans[0].to_dict()).model == plans[0].model == ModelSpec.from_dict(plans[0].model.to_dict())
    (path.parent / "config.json").write_text("{}")
    manifest = scan(path.parent, "model")
    for plan, has_head in zip(plans, (True, False), strict=True):
        shards = assignments(plan, job="", epoch=(0, ""), model=str(path)).values()
        stages = [load_stage(replace(each, device="cpu", threads=1), None, lambda *_: None) for each in shards]
        for stage, shard in zip(stages, shards, strict=True):
            assert sum(stage.buffers.values()) <= shard.memory_bytes
            assert sum(end - start for _, start, end in spans(manifest, shard)) == stage.weight_bytes
        assert (stages[-1].head is not None) == has_head
        assert not has_head or own_drafts(stages, 4)[0] == expected[:4]


def test_a_longer_context_grows_the_heads_cache_too(spec):
    short, long = (partition(MESH, spec, {"stages": 2, "context": context}) for context in (64, 128))
    assert spec.head.cache_width == 2 * 2 * 16
    assert resized(short, CacheSize(128, 1)).memory_bytes == long.memory_bytes


def test_a_ring_that_cannot_run_the_head_says_why(spec):
    plan = partition(MESH, spec, {"stages": 3, "context": 64, "trusted_sites": ["a", "b"]})
    assert "token ids" in plan.why[-1]
    assert not any(each.drafting.head for each in assignments(plan, job="", epoch=(0, ""), model="").values())


def test_a_head_is_left_out_where_only_the_model_fits(spec):
    large = replace(spec, head=replace(spec.head, weight_bytes=2**31))
    plan = partition(MESH, large, {"context": 64})
    assert plan.why[-1] == "the model's draft head is not used: there is no memory for it"
    assert partition(MESH, spec, {"context": 64}, previous=plan).model.head is None


def test_frames_without_a_head_leave_out_its_fields():
    assert len(msgpack.unpackb(StepFrame([]).encode())) == 11
    assert len(msgpack.unpackb(ResultFrame([SampledTokens(1)], 0.0).encode())[0][0]) == 5
    result = ResultFrame([SampledTokens(1, 0, [3], drafts=[4, 5], confidences=[0.9, 0.5])], 0.0)
    assert ResultFrame.decode(result.encode()) == result


def test_a_heads_calls_on_a_cpu_count_as_progress(models, monkeypatch):
    whole = layers_of(str(models["glm4moe"][0]), 0, 5, stage=0, stages=1)
    stage = GgmlStage.load(whole.changed(backend="ggml", context=128, head=True))
    calls = []
    monkeypatch.setattr(NativeProgress, "__enter__", lambda progress: calls.append(progress))  # noqa: PLW0108
    stage.head.forward([HeadRows(1, 0, [3], np.zeros((1, stage.head.width), np.float32), wanted=True)])
    stage.close()
    assert calls == [NATIVE_PROGRESS]
