"""Drafts and the disk tier in rings of real step loops, whose stages are GPU groups of the CPU's twins."""

from itertools import pairwise

import pytest

from benchmarks.families import tiny_head_files
from benchmarks.families.tiny_head_files import KINDS, assigned, write_head, write_model
from benchmarks.families.tiny_heads import PROMPT, write_with_head
from mesh.models.gguf_parts import parts
from mesh.models.head_files import tapping_head_file
from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.loading import load_stage
from tests.support.worker import disk_rings, ring_fakes, twin_devices
from tests.support.worker.head_rings import COUNT, answer, ring_of
from tests.support.worker.recurrent_fakes import total

VOCAB = 1000
CUTS = [(0, 5), (0, 2, 4, 5)]
#: The kinds of heads that a group computes. llama.cpp aborts over the others there.
IN_GROUPS = ("eagle3", "dflash")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A model that counts, and llama.cpp's own tokens."""
    path = tmp_path_factory.mktemp("model") / "model.gguf"
    return path, write_model("llama", path, COUNT, vocab=VOCAB, noise=0.1)


@pytest.fixture(autouse=True)
def twins(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    twin_devices.add_twins(monkeypatch)


@pytest.fixture
def ring(monkeypatch):
    def connected(path, cuts, draft=None, last_gpus=2, **more):
        stages = (layers_of(str(path), *span, stage=at, stages=len(cuts) - 1) for at, span in enumerate(pairwise(cuts)))
        more |= {"backend": "ggml", "context": 128, "requests": 4, **twin_devices.group(2)}
        *before, last = (each.changed(**more, draft=draft if each.first else None) for each in stages)
        return ring_of(monkeypatch, [*before, last.changed(**twin_devices.group(last_gpus))])

    return connected


@pytest.mark.parametrize("cuts", CUTS, ids=str)
def test_a_models_own_head_drafts_in_a_group(ring, tmp_path, cuts):
    expected = write_with_head("glm4moe", path := tmp_path / "model.gguf", COUNT, vocab=VOCAB, noise=0.25)
    cast = ring(path, cuts, head=True)
    assert answer(cast) == expected
    assert total(cast, "accepted") > COUNT / 2


@pytest.mark.parametrize("cuts", CUTS, ids=str)
@pytest.mark.parametrize("kind", IN_GROUPS)
def test_a_head_with_taps_drafts_in_a_group(ring, model, tmp_path, kind, cuts):
    head = write_head(kind, tmp_path / "head.gguf", (1, 3, 4), vocab=VOCAB, counts=True)
    cast = ring(model[0], cuts, **assigned(head))
    assert answer(cast) == model[1]
    assert total(cast, "accepted") > COUNT / 2


@pytest.mark.parametrize("kind", KINDS)
def test_a_head_drafts_behind_groups_and_a_last_group_leaves_out_one_that_it_cannot_compute(
    ring, model, tmp_path, kind
):
    head = write_head(kind, tmp_path / "head.gguf", (1, 3, 4), vocab=VOCAB)
    assert tapping_head_file(parts(head)).runs_in_group == (kind in IN_GROUPS)
    for last_gpus, has_head in ((1, True), (2, kind in IN_GROUPS)):
        cast = ring(model[0], (0, 2, 5), last_gpus=last_gpus, **assigned(head))
        assert answer(cast) == model[1]
        assert bool(total(cast, "drafted")) == has_head


@pytest.mark.parametrize("cuts", CUTS, ids=str)
def test_a_head_like_that_of_gpt_oss_120b_drafts_in_a_group(ring, tmp_path, monkeypatch, cuts):
    """It has a whole LM head, normalises its taps, and reads the states after the last layer."""
    more, usual = {"output.weight": (VOCAB, 64), "enc.output_norm.weight": (3 * 64,)}, tiny_head_files._shapes
    monkeypatch.setattr(tiny_head_files, "_shapes", lambda *arguments: usual(*arguments) | more)
    expected = write_model("gpt-oss", path := tmp_path / "model.gguf", COUNT, vocab=VOCAB, noise=0.1)
    head = write_head("eagle3", tmp_path / "head.gguf", (3, 4, 5), vocab=VOCAB, norm_before_fc=True)
    cast = ring(path, cuts, **assigned(head))
    assert answer(cast) == expected and total(cast, "drafted")


def test_a_draft_model_on_the_first_gpu_drafts_for_a_group(ring, model, monkeypatch):
    draft = layers_of(str(model[0]), 0, 5, stage=0, stages=1)
    draft = draft.changed(backend="ggml", context=128, ggml_device=twin_devices.NAMES[0], vocabulary=(0, VOCAB))
    cast = ring(model[0], (0, 2, 5), draft)
    tick = cast.first.loop.tick  # it drafts while the first stage idles
    monkeypatch.setattr(cast.first.loop, "tick", lambda: max(tick() for _ in range(8)))
    assert answer(cast) == model[1]
    assert total(cast, "accepted") > COUNT / 2


def test_ngram_drafts_are_verified_by_a_group(ring, model):
    request = {"prompt": [*PROMPT, *model[1][:20], *PROMPT], "count": 20}
    expected, cast = answer(ring(model[0], (0, 5), drafts=False), **request), ring(model[0], (0, 2, 5))
    assert answer(cast, **request) == expected
    assert total(cast, "accepted")


def test_a_groups_prefix_returns_from_disk_to_other_stages_and_to_one_gpu(model, monkeypatch, tmp_path):
    def answered(cuts, gpus):
        whole = ring_fakes.assignment(context=512).changed(model=str(model[0]), backend="ggml", threads=1, drafts=False)
        cast = disk_rings.ring(tmp_path, cuts, whole.changed(**twin_devices.group(gpus)))
        cast.connect()
        found = disk_rings.ask(cast, disk_rings.text(300))
        cast.close()
        return found

    monkeypatch.setattr(ring_fakes.Seat, "_load", lambda seat, *arguments: load_stage(*arguments))
    monkeypatch.setattr("mesh.worker.ring.cache.shard_disk._IDLE_S", 0.0)  # a GPU saves when it is idle
    disk_rings.write_at_once(monkeypatch)
    tokens, cached = answered((0, 2, 5), 2)
    assert not cached
    for later in (answered((0, 3, 5), 2), answered((0, 2, 5), 1)):
        assert later[0] == tokens and later[1] >= 256
