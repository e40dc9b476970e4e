"""A stage's steps: caches that grow and forget, reloads that keep what they can, and mistakes with names."""

from dataclasses import replace

import pytest
import torch

from mesh.errors import ModelError, RequestError
from mesh.protocol.assignment import cache_bytes
from mesh.protocol.stage_changes import extends
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.extended_stage import extend, without_first
from mesh.worker.backends.pytorch.stage import StageModel
from mesh.worker.loader.checkpoint import Safetensors
from mesh.worker.loading import load_stage
from tests.support.worker.small_models import COLUMNS, VOCAB, Ring, build, shards, step, whole

PROMPT = [5, 17, 33, 60, 8]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("model")
    build("llama with biases").save_pretrained(path)
    return path


@pytest.fixture(scope="module")
def gemma(tmp_path_factory):
    path = tmp_path_factory.mktemp("model")
    build("gemma").save_pretrained(path)
    return path


@pytest.fixture
def reads(monkeypatch):
    """Names of the tensors that are read from disk."""
    names = []
    read = Safetensors.read_into

    def counted(self, out, name, start):
        names.append(name)
        read(self, out, name, start)

    monkeypatch.setattr(Safetensors, "read_into", counted)
    return names


def test_requests_do_not_see_each_other(folder):
    stage = StageModel.load(whole(folder))
    alone = step(stage, 0, PROMPT)
    step(stage, 0, [9, 9, 9], 2)
    step(stage, 3, [1], 2)
    stage.drop(1)
    torch.testing.assert_close(step(stage, 0, PROMPT), alone)


def test_a_cache_takes_what_is_filled_and_frees_what_is_dropped(folder):
    a = whole(folder, context=150)
    stage = StageModel.load(a)
    position_bytes = cache_bytes(stage._model.spec, a) // 150
    step(stage, 0, [3] * 10, 1, max_len=100)
    step(stage, 0, [3] * 5, 2, max_len=50)
    step(stage, 5, [3], 2, max_len=50)
    assert stage.kv_bytes == 16 * position_bytes
    with pytest.raises(RequestError, match="101 positions exceed its capacity of 100"):
        step(stage, 10, [3] * 91, 1, max_len=100)
    stage.drop(1)
    assert stage.kv_bytes == 6 * position_bytes
    stage.drop_all()
    step(stage, 0, [3] * 150)
    assert stage.kv_bytes == 150 * position_bytes


def test_a_step_may_go_back_and_take_another_turn(folder):
    stage = StageModel.load(whole(folder))
    step(stage, 0, PROMPT)
    expected = step(stage, 5, [7])
    step(stage, 5, [1, 2, 3])
    torch.testing.assert_close(step(stage, 5, [7]), expected)


def test_a_step_may_not_leave_positions_out(folder):
    with pytest.raises(RequestError, match="position 3 given, but only 0 are filled"):
        step(StageModel.load(whole(folder)), 3, [1])


@pytest.mark.parametrize("tokens", [[], [VOCAB], [-1]])
def test_tokens_that_do_not_exist_are_refused(folder, tokens):
    with pytest.raises(RequestError, match="token"):
        step(StageModel.load(whole(folder)), 0, tokens)


def test_progress_ends_at_the_total(folder):
    seen = []
    stage = StageModel.load(whole(folder), lambda done, total: seen.append((done, total)))
    assert seen[-1][0] == seen[-1][1] > 0
    assert [done for done, _ in seen] == sorted(done for done, _ in seen)
    assert stage.weight_bytes >= sum(
        p.numel() * 4 for k, p in build("llama with biases").named_parameters() if "layers" in k
    )


def test_a_longer_run_of_layers_reads_only_the_new_ones(folder, reads):
    stage = StageModel.load(whole(folder, stage=0, stages=2, end=2))
    reads.clear()
    stage = stage.reload(whole(folder))
    assert {name.split(".")[2] for name in reads if ".layers." in name} == {"2", "3"}
    expected = step(StageModel.load(whole(folder)), 0, PROMPT)
    torch.testing.assert_close(step(stage, 0, PROMPT), expected)


@pytest.mark.parametrize("path", ["folder", "gemma"])
@pytest.mark.parametrize("former", [(0, 2), (1, 3), (2, 4)])
def test_a_stage_with_more_layers_goes_on_from_the_caches_of_those_it_had(path, former, request):
    path = request.getfixturevalue(path)
    everything = whole(path)
    expected = step(StageModel.load(everything), 0, PROMPT)
    start, end = former
    stages = [(0, start), (start, end), (end, 4)]
    parts = [replace(everything, start=a, end=b) for a, b in stages if a < b]
    parts = [replace(part, stage=stage, stages=len(parts)) for stage, part in enumerate(parts)]
    had = parts.index(next(part for part in parts if part.start == start))
    models, given = [StageModel.load(part) for part in parts], {"tokens": PROMPT}
    for model, part in zip(models, parts, strict=True):
        given = {"states": model.forward([BatchSlice(1, 0, len(PROMPT))], **given).states}
        if part is parts[had]:
            sent = bytes(given["states"] or b"")
    assert extends(parts[had], everything)
    stage = extend(models[had], parts[had], everything, lambda a, *_: StageModel.load(a), lambda done, total: None)
    known = len(PROMPT) - 1
    stage.keep(1, known, sent[: known * len(sent) // len(PROMPT)])
    before = models[had].layers_computed
    torch.testing.assert_close(step(stage, 0, PROMPT), expected, atol=1e-5, rtol=1e-5)
    assert models[had].layers_computed - before == end - start  # for the last position alone
    torch.testing.assert_close(step(stage, 2, PROMPT[2:]), expected, atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize("paged", [False, True])
def test_a_stage_that_gave_its_first_layers_away_goes_on_from_the_caches_of_the_others(folder, reads, paged):
    everything = whole(folder)
    expected = step(StageModel.load(everything), 0, PROMPT)
    first, before, after = (
        replace(everything, start=start, end=end, stage=stage, stages=3 - end // 4)
        for start, end, stage in ((0, 1, 0), (1, 3, 1), (2, 4, 1))
    )
    rows = [BatchSlice(1, 0, len(PROMPT))]
    former = StageModel.load(before, paged=paged)
    sent = bytes(former.forward(rows, states=StageModel.load(first).forward(rows, tokens=PROMPT).states).states)
    reads.clear()
    stage = extend(*without_first(former, before, after), after, lambda a, *_: StageModel.load(a), lambda *_: None)
    assert {name.split(".")[2] for name in reads if ".layers." in name} == {"3"}
    known = len(PROMPT) - 1
    stage.keep(1, known, sent[: known * len(sent) // len(PROMPT)])
    given = StageModel.load(replace(first, end=2)).forward(rows, tokens=PROMPT).states
    found = stage.forward([rows[0]._replace(num_logits=1)], states=given).logits
    torch.testing.assert_close(torch.from_numpy(found).reshape(-1), expected.reshape(-1), atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize("in_parts", [False, True])
def test_the_first_layers_of_a_stage_are_loaded_beside_it_without_reading_them(folder, reads, in_parts):
    everything = whole(folder)
    expected = step(StageModel.load(everything), 0, PROMPT)
    one, first = (everything.changed(end=end, stages=2, vocabulary=(0, 0)) for end in (1, 3))
    stage = StageModel.load(everything)
    if in_parts:
        stage = extend(StageModel.load(one), one, everything, load_stage, lambda *_: None)
    step(stage, 0, PROMPT[:-1])
    reads.clear()
    beside = load_stage(first, stage.share_weights(), lambda *_: None)
    assert not [name for name in reads if ".layers." in name]
    rows = [BatchSlice(1, 0, len(PROMPT))]
    sent, wanted = (bytes(each.forward(rows, tokens=PROMPT).states) for each in (beside, StageModel.load(first)))
    assert sent == wanted
    torch.testing.assert_close(step(stage, len(PROMPT) - 1, PROMPT[-1:]), expected, atol=1e-5, rtol=1e-5)


def test_a_stage_in_parts_gives_its_first_layers_away_and_becomes_one_without_reading_layers(folder, reads):
    everything = whole(folder)
    expected = step(StageModel.load(everything), 0, PROMPT)
    before, after, late = (
        replace(everything, start=start, end=end, stage=stage, stages=stage + 1 + (end < 4))
        for start, end, stage in ((0, 2, 0), (0, 4, 0), (3, 4, 1))
    )
    stage = extend(StageModel.load(before), before, after, lambda a, *_: StageModel.load(a), lambda *_: None)
    torch.testing.assert_close(step(stage, 0, PROMPT), expected, atol=1e-5, rtol=1e-5)
    reads.clear()
    left, _ = without_first(stage, after, late)
    rows = [BatchSlice(1, len(PROMPT) - 1, 1, num_logits=1)]  # from its caches
    given = StageModel.load(replace(everything, end=3, stages=2)).forward(
        [BatchSlice(1, 0, len(PROMPT))], tokens=PROMPT
    )
    last = memoryview(bytes(given.states)[-len(given.states) // len(PROMPT) :])
    found = torch.from_numpy(left.forward(rows, states=last).logits)
    torch.testing.assert_close(found.reshape(-1), expected.reshape(-1), atol=1e-5, rtol=1e-5)
    stage = extend(StageModel.load(before), before, after, lambda a, *_: StageModel.load(a), lambda *_: None)
    reads.clear()
    stage = load_stage(after, stage, lambda *_: None)
    assert not [name for name in reads if ".layers." in name]
    torch.testing.assert_close(step(stage, 0, PROMPT), expected, atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize("path", ["folder", "gemma"])
def test_a_shard_that_becomes_whole_and_back_computes_the_same(path, request):
    path = request.getfixturevalue(path)
    expected = step(StageModel.load(whole(path)), 0, PROMPT)
    cut = {"cuts": [0, 2, 3], "columns": [0, 50, COLUMNS], "vocabulary": [0, 60, VOCAB]}
    halves = shards(whole(path), **cut)
    for half in halves:
        stage = StageModel.load(half).reload(whole(path))
        torch.testing.assert_close(step(stage, 0, PROMPT), expected, atol=1e-5, rtol=1e-5)
    ring = Ring([halves])
    ring.stages = [[StageModel.load(whole(path)).reload(half) for half in halves]]
    torch.testing.assert_close(ring.step(0, PROMPT), expected, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("path", ["folder", "gemma"])
@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("sums", [0, 3])
def test_a_shard_that_fails_in_a_step_stays_in_step_and_the_others_see_it(path, rank, sums, request):
    path = request.getfixturevalue(path)
    cut = {"cuts": [0, 2, 3], "columns": [0, 50, COLUMNS], "vocabulary": [0, 60, VOCAB]}
    ring = Ring([shards(whole(path), **cut)])
    expected = ring.step(0, PROMPT)
    stage = ring.stages[0][rank]
    run = stage._model.run

    def fail(x, where, what, all_reduce, **options):
        left = sums

        def some(tensor):
            nonlocal left
            if not left:
                raise MemoryError
            left -= 1
            all_reduce(tensor)

        return run(x, where, what, some, **options)

    stage._model.run = fail
    found = ring.turn([BatchSlice(2, 0, 3), BatchSlice(3, 0, 2, 1)], PROMPT)
    assert found.non_finite == (0, 1) if rank else found.logits is None  # rank 0 alone has logits
    del stage._model.run
    torch.testing.assert_close(ring.step(0, PROMPT, 4), expected)


def test_a_wider_shard_reads_only_what_it_lacks(folder, monkeypatch):
    halves = shards(whole(folder), cuts=[0, 2, 3], columns=[0, 50, COLUMNS], vocabulary=[0, 60, VOCAB])
    stage = StageModel.load(halves[0])
    rows = {}
    read = Safetensors.read_into

    def counted(self, out, name, start):
        rows[name] = tuple(out.shape)
        read(self, out, name, start)

    monkeypatch.setattr(Safetensors, "read_into", counted)
    stage.reload(whole(folder))
    assert rows["model.layers.0.mlp.gate_proj.weight"] == (30, 48)
    assert rows["model.layers.0.self_attn.o_proj.weight"] == (48, 16)


def test_bfloat16_stays_close_to_float32(folder):
    exact = step(StageModel.load(whole(folder)), 0, PROMPT)
    rough = step(StageModel.load(whole(folder, dtype="bfloat16")), 0, PROMPT)
    assert rough.dtype == torch.float32
    assert torch.nn.functional.cosine_similarity(exact, rough, dim=0) > 0.99


def test_layers_the_model_does_not_have_are_refused(folder):
    with pytest.raises(ModelError, match="has 4 layers; 0:5 was asked for"):
        StageModel.load(whole(folder, end=5))


def test_a_model_that_does_not_fit_its_settings_is_refused(folder):
    with pytest.raises(ModelError, match="gate_proj"):
        StageModel.load(whole(folder).changed(columns=(0, 200)))
