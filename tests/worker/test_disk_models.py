"""Tiny real models give the logits of a warm cache from disk: after a restart, and with another split."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from benchmarks.families import architectures, tiny_gguf
from benchmarks.families.tiny import VOCAB, write
from mesh.errors import ModelError
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.ggml.support import refusal
from mesh.worker.backends.pytorch.stage import StageModel
from mesh.worker.loader.skeleton import look
from mesh.worker.loader.source import open_model
from mesh.worker.loading import load_stage
from tests.support.worker import ring_fakes
from tests.support.worker.disk_rings import KEY, ask, entries, ring, text, write_at_once

PROMPT = text(300)
WHOLE = ring_fakes.assignment(context=512).changed(threads=1, drafts=False)


def cases(always, at_length):
    return [*always.split(), *(pytest.param(each, marks=pytest.mark.long) for each in at_length.split())]


@pytest.fixture(autouse=True)
def real_backends(monkeypatch):
    monkeypatch.setattr(ring_fakes.Seat, "_load", lambda seat, *args: load_stage(*args))
    write_at_once(monkeypatch)


class Model:
    """Runs rings of one model, and records their logits."""

    def __init__(self, folder, whole):
        self.folder, self.whole, self.cast, self.logits = folder, whole, None, {}

    def sample(self, logits, params, index=0, history=None):
        self.logits[index] = logits.copy()
        return 3 + index

    def restart(self, *cuts):
        self.close()
        self.cast = ring(self.folder, cuts, self.whole, sample=self.sample)
        self.cast.connect()

    def ask(self, prompt, **options):
        cached = ask(self.cast, prompt, 3, request=f"r{self.cast.first.ids}", **options)[1]
        return np.array([self.logits[index] for index in range(3)]), cached

    def close(self):
        if self.cast is not None:
            self.cast.close()
            for seat in self.cast.seats:
                seat.loop._model.close()


def check(model, layers, cut, other_cut):
    turn = [*PROMPT, 3, 4, 5, 9, 8, 7]
    model.restart(0, cut, layers)
    model.ask(PROMPT)
    warm, cached = model.ask(turn, cache_key=b"")
    assert cached == len(PROMPT) + 2
    saved = entries(model.folder)
    for each in (cut, other_cut):
        for path in set(entries(model.folder)) - set(saved):
            path.unlink()
        model.restart(0, each, layers)
        logits, from_disk = model.ask(turn)
        assert from_disk == cached
        np.testing.assert_array_equal(logits, warm)
    model.close()


def gguf(folder, architecture, changes=None):
    tiny_gguf.write(architecture, path := folder / "tiny.gguf", PROMPT[:5], 1, changes)
    return Model(folder, replace(WHOLE, model=str(path), backend="ggml"))


@pytest.mark.parametrize(
    "architecture",
    cases(
        "llama gemma3 qwen35 kimi-linear mamba2 deepseek4",
        "deepseek2 deepseek32 falcon-h1 gpt-oss granitehybrid jamba lfm2 llama4 nemotron_h qwen3moe rwkv7",
    ),
)
@pytest.mark.in_ci(rows=3)
def test_llama_cpp_goes_on_from_disk(tmp_path, architecture):
    model = gguf(tmp_path, architecture)
    cuts = architectures.cuts_of(tmp_path / "tiny.gguf")
    check(model, tiny_gguf.LAYERS, cuts[1], cuts[-2])


@pytest.mark.parametrize(
    "family",
    cases("llama paged gpt_neox qwen3_5_text", "deepseek_v3 gemma3_text jamba lfm2 mamba2 nemotron_h qwen3_moe"),
)
def test_pytorch_goes_on_from_disk(tmp_path, monkeypatch, family):
    if family == "paged":
        family = "llama"
        monkeypatch.setattr(ring_fakes.Seat, "_load", lambda seat, a, *_: StageModel.load(a, paged=True))
    write(family, path := tmp_path / "model")
    source = open_model(str(path))
    spec = look(source, torch.float32, family).spec(name=family, dtype="float32", tied=source.tied, where=family)
    shape = {"kv_heads": (0, spec.kv_heads), "columns": (0, spec.intermediate), "vocabulary": (0, VOCAB)}
    check(Model(tmp_path, WHOLE.changed(model=str(path), **shape)), 4, 1, 3)


@pytest.mark.long
@pytest.mark.parametrize(
    "architecture", [each for each in architectures.names() if not refusal({"general.architecture": each})]
)
def test_the_layers_of_two_stages_fit_the_whole_model(tmp_path, architecture):
    def logits(stages, position, count):
        parts, given = [BatchSlice(1, position, count, 1)], {"tokens": PROMPT[position : position + count]}
        for stage in stages:
            given = {"states": (output := stage.forward(parts, **given)).states}
        return output.logits

    try:
        tiny_gguf.write(architecture, path := tmp_path / "tiny.gguf", PROMPT[:5], 1)
    except ModelError:
        pytest.skip("llama.cpp does not run it by itself")
    cuts = architectures.cuts_of(path)
    stages = architectures.load(path, sorted({0, cuts[len(cuts) // 2], cuts[-1]}))
    (whole,) = architectures.load(path, (0, cuts[-1]))
    if not whole.cache_layout:
        pytest.skip("it has a separate cache for each sequence")
    logits(stages, 0, 40)
    states = [record for stage in stages for record in stage.export_state(1, 40)] or None
    for part, last in ((BatchSlice(1, 0, 24), None), (BatchSlice(1, 24, 16), states)):
        whole.import_cache(part, [record for stage in stages for record in stage.export_cache(part)], last)
    warm = logits(stages, 40, 3)
    np.testing.assert_allclose(logits([whole], 40, 3), warm, atol=architectures.CLOSE * np.abs(warm).max())
    for stage in (whole, *stages):
        stage.close()


def test_a_hybrid_that_must_go_back_into_loaded_positions_computes_them(tmp_path):
    model = gguf(tmp_path, "qwen35")
    model.restart(0, 2, tiny_gguf.LAYERS)
    other = PROMPT[:270] + text(20, 1)
    cold, _ = model.ask(other, cache_key=b"", user="another")
    model.ask(PROMPT)
    (tmp_path / "site0.0").rename(
        tmp_path / "lost"
    )  # so the first stage computes, and has snapshots that the last lacks
    model.restart(0, 2, tiny_gguf.LAYERS)
    model.ask(PROMPT)
    logits, cached = model.ask(other, cache_key=KEY)
    assert cached == 0
    np.testing.assert_allclose(logits, cold, atol=0.01 * np.abs(cold).max())
    model.close()


def test_a_prefix_whose_sliding_window_was_overwritten_is_computed_again(tmp_path):
    model, other = gguf(tmp_path, "gemma3"), PROMPT[:50] + text(5, 1)
    model.restart(0, 2, tiny_gguf.LAYERS)
    cold, _ = model.ask(other, user="another")
    model.ask(PROMPT[:150])
    model.ask(other[:30] + text(150, 2), user="another")  # frees cells before the prefix, and goes on into its cells
    logits, cached = model.ask(other)
    assert cached == 0
    np.testing.assert_allclose(logits, cold, atol=0.01 * np.abs(cold).max())
    model.close()
