"""Draft heads in files of their own (EAGLE-3, DFlash, MTP): real llama.cpp stages in a ring of real step loops."""

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest

from benchmarks.families import tiny_head_files
from benchmarks.families.tiny_head_files import assigned, split_off_mtp, write_head, write_model
from benchmarks.families.tiny_heads import PROMPT, load, own_drafts, write_with_head
from mesh.errors import ModelError
from mesh.models.gguf_header import read_header
from mesh.models.gguf_parts import parts, parts_and_head
from mesh.protocol.assignment import assignments
from mesh.protocol.worker import ProtocolError
from mesh.weights.ranges import spans
from mesh.weights.scan import scan
from mesh.worker.backends.contract import BatchSlice, HeadRows
from mesh.worker.backends.ggml import head_spec
from mesh.worker.backends.ggml.model_spec import spec_of
from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.loading import load_stage
from mesh.worker.ring.cache.outputs import ActivationStore
from mesh.worker.ring.cache.rewinding import with_rewinding
from mesh.worker.ring.prefiller_check import exported
from tests.support.worker.head_rings import COUNT, MESH, answer, ring_of, with_trees
from tests.support.worker.recurrent_fakes import total
from topology import ModelSpec, Plan, partition

VOCAB, TAPS = 1000, (1, 3, 4)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A model that counts, and llama.cpp's own tokens."""
    path = tmp_path_factory.mktemp("model") / "model.gguf"
    return path, write_model("llama", path, COUNT, vocab=VOCAB, noise=0.1)


@pytest.fixture(scope="module")
def heads(tmp_path_factory):
    """By kind, a head that counts too."""
    folder = tmp_path_factory.mktemp("heads")
    return {
        kind: write_head(kind, folder / f"{kind}.gguf", TAPS, vocab=VOCAB, counts=True) for kind in ("eagle3", "dflash")
    }


@pytest.fixture
def inspected(monkeypatch):
    """Describes a head's file without a process of its own."""
    monkeypatch.setattr(head_spec, "_probed", head_spec.cache_width_of)
    return lambda path: head_spec.head_file_spec(*parts_and_head(path), path.stem)


@pytest.fixture
def spec(model, heads, inspected):
    head = replace(inspected(heads["dflash"]).head, name=str(heads["dflash"]))
    return replace(spec_of(parts(model[0]), model[0]), head=head)


@pytest.fixture
def ring(monkeypatch, model):
    def connected(cuts, head):
        stages = (
            layers_of(str(model[0]), *span, stage=stage, stages=len(cuts) - 1)
            for stage, span in enumerate(pairwise(cuts))
        )
        more = assigned(head) if head else {}
        return ring_of(monkeypatch, [each.changed(backend="ggml", context=128, requests=4, **more) for each in stages])

    return connected


@pytest.mark.parametrize("kind", ["eagle3", "dflash"])
def test_a_head_with_taps_drafts_trees_with_the_same_text(ring, heads, monkeypatch, kind):
    request = {"prompt": list(range(100, 130)), "count": 12}
    expected, cast = answer(ring((0, 5), None), **request), ring((0, 2, 5), heads[kind])
    followed = with_trees(monkeypatch, cast)
    assert answer(cast, **request) == expected
    assert any(len(each.tokens) > 1 and each.tree for each in followed)


@pytest.mark.parametrize(
    ("architecture", "kind", "taps"),
    [
        case
        if case[:2] in (("gpt-oss", "eagle3-reduced"), ("qwen35", "dflash"))
        else pytest.param(*case, marks=pytest.mark.long)
        for case in tiny_head_files.CASES
    ],
)
def test_drafts_of_one_stage_and_of_several_are_those_of_llama_cpps_server(tmp_path, architecture, kind, taps):
    assert tiny_head_files.compared(architecture, kind, taps, tmp_path) == "equal"


@pytest.mark.parametrize("kind", tiny_head_files.KINDS)
def test_a_heads_logits_depend_neither_on_chunks_nor_on_other_sequences(model, tmp_path, kind):
    (stage,) = load(model[0], (0, 5), context=512, **assigned(write_head(kind, tmp_path / "h.gguf", TAPS, vocab=VOCAB)))
    tokens, states = list(range(150)), np.random.default_rng(0).standard_normal((150, stage.head.width), np.float32)

    def rows(seq_id, start, end, wanted=True):
        return HeadRows(seq_id, start + 1, tokens[start:end], states[start:end], wanted)

    alone = stage.head.forward([rows(1, 0, 150)])[0]
    stage.head.forward([rows(2, 0, 1, wanted=False)])
    stage.head.forward([rows(2, 1, 140)])
    together = stage.head.forward([*(rows(seq_id, 0, 3) for seq_id in range(3, 23)), rows(2, 140, 150)])[0]
    np.testing.assert_allclose(together[-1], alone[0], atol=0.05)
    np.testing.assert_allclose(together[-2], together[0], atol=0.05)


@pytest.mark.parametrize(("kind", "cuts"), [("eagle3", (0, 2, 4, 5)), ("dflash", (0, 1, 3, 5)), ("dflash", (0, 5))])
def test_a_pass_gives_several_tokens_and_the_text_is_llama_cpps(ring, model, heads, kind, cuts):
    cast = ring(cuts, heads[kind])
    assert answer(cast) == model[1]
    assert total(cast, "accepted") > COUNT / 2


@pytest.mark.parametrize("kind", ["eagle3", "dflash"])
def test_sampled_texts_in_one_batch_and_from_shared_prefixes_are_those_without_a_head(ring, heads, kind):
    prompts = {"a": list(range(100, 170)), "b": list(range(100, 172)), "c": list(range(300, 310))}
    found = {}
    for head in (None, heads[kind]):
        cast = ring((0, 2, 5), head)
        for seed, (name, prompt) in enumerate(prompts.items(), start=40):
            cast.start(prompt, 20, request=name, temperature=0.3, top_k=2, seed=seed).check()
        found[head] = [cast.finish(name) for name in prompts]
        found[head].append(answer(cast, "next", [*prompts["a"], *found[head][0], found[head][0][-1] + 1], 20))
    assert found[heads[kind]] == found[None]
    assert total(cast, "cached", "b") and total(cast, "cached", "next")
    assert all(total(cast, "accepted", name) >= 10 for name in (*prompts, "next"))


@pytest.mark.parametrize("kind", ["dflash", pytest.param("eagle3", marks=pytest.mark.long)])
@pytest.mark.parametrize(
    "change", ["first lost", "last lost", "standby", "first extends", "last extends", "middle becomes last"]
)
@pytest.mark.in_ci(rows=3)
def test_drafting_goes_on_after_a_recovery(ring, model, heads, kind, change):
    cast = ring((0, 2, 4, 5), heads[kind])
    standby = cast.stand_by(2) if change == "standby" else None
    cast.start(PROMPT, COUNT, temperature=0).check()
    cast.until(lambda: len(cast.last.tokens()) >= 8)
    done = [event.token for event in cast.last.tokens()]
    shared = {"first extends": (1, 0), "last extends": (1, 2), "middle becomes last": (2, 1)}
    if change in shared:
        cast.share_out(*shared[change])
    else:
        cast.standbys.clear()
        cast.lose(0 if change == "first lost" else 2, standby)
    cast.epoch = (cast.epoch[0] + 1, "owner")
    cast.connect({"r": [*PROMPT, *done]})
    cast.last.events.clear()
    assert done + answer(cast, done=done) == model[1]
    assert total(cast, "accepted") >= (COUNT - len(done)) / 3


def test_rows_carry_only_the_taps_behind_them_and_those_are_not_quantised(model, heads):
    sizes, states = [], None
    for stage in load(model[0], (0, 2, 4, 5), code="int8", code_in="int8", **assigned(heads["dflash"]))[:-1]:
        states = stage.forward([BatchSlice(1, 0, 1)], tokens=[5], states=states).states
        sizes.append(len(states))
    assert sizes == [1 + 4 + 64 + taps * 2 * 64 for taps in (1, 3)]
    with pytest.raises(ProtocolError):
        stage.forward([BatchSlice(1, 0, 1)], states=memoryview(bytes(64)))


def test_stored_rows_keep_their_size_when_those_of_another_sequence_grow():
    store = ActivationStore()
    store.add([BatchSlice(1, 0, 2)], b"aabb")
    store.add([BatchSlice(2, 0, 2)], b"cccddd")
    assert (store.of(BatchSlice(1, 1, 1)), store.of(BatchSlice(2, 1, 1))) == (b"bb", b"ddd")


def test_a_last_stage_that_cannot_load_the_head_still_takes_rows_with_taps(model, heads, tmp_path, capsys):
    stages = load(model[0], (0, 2, 5), **{**assigned(heads["dflash"]), "head_model": str(tmp_path / "gone.gguf")})
    part = [BatchSlice(1, 0, len(PROMPT), 1)]
    assert stages[1].forward(part, states=stages[0].forward(part, tokens=PROMPT).states).logits.argmax() == model[1][0]
    assert "draft head cannot be loaded" in capsys.readouterr().err


@pytest.mark.parametrize("architecture", ["qwen35", "glm4moe"])
def test_an_mtp_layer_drafts_from_its_own_file_as_from_the_models(tmp_path, inspected, architecture):
    whole, trunk, head = (tmp_path / f"{name}.gguf" for name in ("whole", "trunk", "mtp-trunk"))
    write_with_head(architecture, whole)
    split_off_mtp(whole, trunk, head)
    assert parts_and_head(trunk)[1] is None
    assert own_drafts(load(trunk, (0, 4, 5), **assigned(head))) == own_drafts(load(whole, (0, 5)))
    found = inspected(head)
    assert (found.only_head, found.layers, found.hidden, found.head.taps) == (True, 5, 64, ())
    assert found.head == head_spec.with_draft_head(found, *parts_and_head(whole)).head


@pytest.mark.parametrize(
    ("kind", "changes", "said"),
    [
        ("eagle3", {"target_layers": None}, "eagle3.target_layers is missing"),
        ("eagle3", {"target_layers": [1, 2]}, "exactly 3 entries"),
        ("eagle3", {"target_hidden_size": 32}, "no token_embd.weight and no output.weight of its width"),
        ("dflash", {"block_size": 0}, "dflash.block_size is 0"),
        ("dflash", {"block_count": 3}, "blk.2"),
        ("dflash", {"target_layers": [1, -2]}, r"target_layers is \[1, -2\]"),
    ],
)
def test_a_head_with_wrong_settings_is_refused_in_one_line(tmp_path, inspected, kind, changes, said):
    with pytest.raises(ModelError, match=f"is no usable .*{said}"):
        inspected(write_head(kind, tmp_path / "head.gguf", TAPS, **changes))


def test_a_head_that_maps_to_tokens_outside_the_vocabulary_is_refused(tmp_path, inspected):
    path = write_head("eagle3-reduced", tmp_path / "head.gguf", TAPS)
    with path.open("r+b") as file:
        file.seek(read_header(path).tensors["d2t"].offset)
        file.write((97).to_bytes(8, "little"))
    with pytest.raises(ModelError, match="d2t names tokens outside"):
        inspected(path)


def test_the_stages_of_a_plan_fetch_what_they_load_and_are_granted_its_memory(model, heads, spec):
    plan = partition(MESH, spec, {"stages": 2, "context": 64})
    assert "also runs the draft head" in plan.why[-1] and "up to 384 B more for each token" in plan.why[-1]
    assert Plan.from_dict(plan.to_dict()).model == plan.model == ModelSpec.from_dict(plan.model.to_dict())
    (model[0].parent / "config.json").write_text("{}")
    manifest = scan(model[0].parent, "model")
    shards = list(assignments(plan, job="", epoch=(0, ""), model=str(model[0])).values())
    assert [each.head_file and each.head_file.model for each in shards] == [None, str(heads["dflash"])]
    stages = [load_stage(replace(each, device="cpu", threads=1), None, lambda *_: None) for each in shards]
    for stage, shard in zip(stages, shards, strict=True):
        assert sum(stage.buffers.values()) <= shard.memory_bytes
        fetched = sum(end - start for _, start, end in spans(manifest, shard))
        assert fetched + shard.last * spec.head.weight_bytes == stage.weight_bytes
    assert own_drafts(stages, 4)[0] == model[1][:4]


def test_plans_count_the_taps_on_a_narrow_link_and_the_heads_acceptance(spec):
    def planned(head, mesh=MESH, **constraints):
        return partition(mesh, replace(spec, head=head), {"stages": 2, "context": 64, **constraints})

    narrow = replace(MESH, links=tuple(replace(each, bandwidth=2e3) for each in MESH.links))
    plain, named = planned(None, narrow).predicted, planned(spec.head, narrow, draft="head.gguf").predicted
    assert named.token_ms - plain.token_ms == pytest.approx(1e3 * 3 * 2 * 64 / 2e3, rel=0.2)
    assert planned(spec.head, narrow).why[-1].endswith("the plan is predicted to be faster without it")
    good, poor = (planned(replace(spec.head, chance=chance)).predicted for chance in (0.9, 0.4))
    assert good.tokens_per_turn > 2 * poor.tokens_per_turn


def test_a_ring_that_cannot_carry_taps_says_why_and_carries_none(spec):
    asked = {"stages": 3, "context": 64, "draft": "head.gguf", "backend": "pytorch"}
    plan = partition(MESH, replace(spec, no_pytorch=""), asked)
    assert "it needs llama.cpp at every stage" in plan.why[-1]
    documents = [each.to_dict() for each in assignments(plan, job="", epoch=(0, ""), model="").values()]
    assert not any(each[key] for each in documents for key in ("head", "head_model", "head_content", "taps"))


@pytest.mark.parametrize("kind", ["eagle3", "mtp"])
def test_a_head_reads_the_same_states_behind_a_prefiller(model, heads, tmp_path, kind):
    path, more = (model[0], assigned(heads[kind])) if kind != "mtp" else (tmp_path / "mtp.gguf", {"head": True})
    if kind == "mtp":
        write_with_head("qwen35", path)
    whole = layers_of(str(path), 0, 5, stage=0, stages=1).changed(backend="ggml", context=128, **more)
    first = whole.changed(end=3, stages=2, vocabulary=(0, 0), head_model="")
    plain, helped, prefiller = (
        with_rewinding(load_stage)(each, None, lambda *_: None) for each in (whole, whole, first)
    )
    part, tokens = BatchSlice(1, 0, 20, 1), list(range(3, 23))
    helped.intake.offer(part, exported(prefiller, part, prefiller.forward([part], tokens=tokens)))
    found, expected = (each.forward([part], tokens=tokens) for each in (helped, plain))
    assert helped.intake.taken_rows == 20
    assert (found.head_states[1] == expected.head_states[1]).all() and (found.logits == expected.logits).all()
    for each in (plain, helped, prefiller):
        each.close()
