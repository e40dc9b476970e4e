"""Tiny hybrid and recurrent models in a ring: drafts, a second turn and a lost stage leave their logits as they are."""

import random

import numpy as np
import pytest
import torch

from benchmarks.families import architectures, tiny_gguf
from benchmarks.families.tiny import VOCAB, write
from mesh.errors import RequestError
from mesh.protocol.worker import FailureEvent
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.pytorch.transformers_cache import _tensor_bytes, cache_keyword
from mesh.worker.loader.skeleton import look
from mesh.worker.loader.source import open_model
from mesh.worker.loading import load_stage
from mesh.worker.ring.cache.snapshots import PROMPT_TAIL
from tests.support.worker import ring_fakes
from tests.support.worker.recurrent_fakes import always_draft, total
from tests.support.worker.ring_fakes import Cast


def cases(always, at_length):
    return [*always.split(), *(pytest.param(each, marks=pytest.mark.long) for each in at_length.split())]


FAMILIES = cases(
    "qwen3_5_text nemotron_h",
    "bailing_hybrid bamba granitemoehybrid inkling_text jamba kimi_linear lfm2 lfm2_moe lfm3 mamba mamba2 olmo_hybrid "
    "qwen3_5_moe_text qwen3_next qwen4_exp_text zamba2 zaya",
)
#: Attention beside states, states alone, a separate cache for each sequence, and an indexer.
ARCHITECTURES = cases(
    "qwen35 mamba2 deepseek4 glm5-next",
    "falcon-h1 granitehybrid jamba kimi-linear lfm2 mamba nemotron_h plamo2 qwen35moe qwen3next rwkv6 rwkv7",
)
PROMPT = random.Random(0).choices(range(3, 80), k=70)


class Recorder:
    """Records the logits, and samples a text for which n-gram drafts are right most of the time."""

    def __init__(self):
        self.logits = {}

    def __call__(self, logits, params, index=0, history=None):
        self.logits[index] = logits.copy()
        return 3 + (random.Random(index).random() < 0.2)


def two_stages(monkeypatch, layers=4, cut=2, **model):
    """A ring of two stages of a model, and the assignment of the whole model."""
    whole = ring_fakes.assignment(context=256).changed(end=layers, threads=1, **model)
    monkeypatch.setattr(ring_fakes.Seat, "_load", lambda seat, *args: load_stage(*args))
    always_draft(monkeypatch)
    cast = Cast([1, 1], sample=Recorder())
    for stage, seat in enumerate(cast.seats):
        vocabulary = whole.shard.vocabulary if stage else (0, 0)
        seat.a = whole.changed(
            stage=stage, stages=2, start=cut * stage, end=(cut, layers)[stage], vocabulary=vocabulary
        )
    cast.connect()
    return cast, whole


def check_turns(cast, logits_of, tolerance):
    """Run two turns, lose a stage in the second, and compare each token's logits with those of plain decoding."""

    def compare(prompt, answer):
        found = [cast.last.sample.logits[index] for index in range(len(answer))]
        wanted = logits_of(prompt, answer[:-1])
        np.testing.assert_allclose(found, wanted, atol=tolerance * np.abs(wanted).max())

    def tokens(request, count):
        cast.until(lambda: len(cast.last.tokens(request)) >= count or cast.first.of(FailureEvent), within_s=60)
        assert [event.reason for event in cast.first.of(FailureEvent)] == []
        return [event.token for event in cast.last.tokens(request)][:count]

    cast.start(PROMPT, 30).check()
    compare(PROMPT, tokens("r", 30))
    assert 0 < total(cast, "accepted") < total(cast, "drafted")
    second = [*PROMPT[:-3], *[3, 4, 3, 3] * 3]
    cast.start(second, 20, request="second").check()
    done = tokens("second", 6)
    assert total(cast, "cached", "second") == len(PROMPT) - PROMPT_TAIL
    cast.lose(0)
    cast.epoch, cast.last.events[:] = (2, "owner"), []
    (resumed,) = cast.connect({"second": [*second, *done]})
    assert resumed.starts == (0, len(second) + len(done) - 1)
    cast.start(second, 20, request="second", done=done).check()
    compare(second, [*done, *tokens("second", 14)])
    cast.close()


def check_contract(stage):
    """Hold a backend to `RecurrentBackend`. Passes have the same shapes as without snapshots.

    So only the order of keys in llama.cpp's shared cache can change a sum.
    """

    def step(seq_id, position, tokens=None):
        tokens = tokens or PROMPT[position : position + 10]
        return stage.forward([BatchSlice(seq_id, position, len(tokens), 1)], tokens=tokens).logits

    def check(seq_id, position):
        np.testing.assert_allclose(step(seq_id, position), wanted[position], atol=2e-3)

    stage.drop_all()
    wanted = {position: step(1, position) for position in (0, 10, 20, 30)}
    check(1, 0)
    for position in (10, 20):
        stage.keep_snapshots(1, {10, position})
        check(1, position)
    stage.fork(2, 1, 20, max_len=0, move=False)
    for _ in range(2):  # a snapshot outlasts being restored
        step(1, 20, [9] * 15)
        check(1, 20)
    check(2, 20)
    stage.fork(3, 1, 20, max_len=0, move=True)
    check(3, 20)
    check(3, 10)
    check(2, 30)
    stage.keep_snapshots(3, ())
    for seq_id, position in ((3, 10), (2, 20), (2, 35)):
        with pytest.raises(RequestError, match="recurrent model cannot"):
            step(seq_id, position)


@pytest.mark.parametrize("family", FAMILIES)
def test_pytorch_gives_the_logits_of_transformers(tmp_path, monkeypatch, family):
    model = write(family, tmp_path)
    source = open_model(str(tmp_path))
    spec = look(source, torch.float32, family).spec(name=family, dtype="float32", tied=source.tied, where=family)
    shape = {"kv_heads": (0, spec.kv_heads), "columns": (0, spec.intermediate), "vocabulary": (0, VOCAB)}
    cast, whole = two_stages(monkeypatch, model=str(tmp_path), **shape)
    stage = load_stage(whole, None, lambda done, total: None)
    stage.forward([BatchSlice(1, 0, 9)], tokens=PROMPT[:9])
    largest = max(map(_tensor_bytes, stage._sequences.get(1).snapshots[9]))
    assert 0.99 * largest <= spec.state_bytes <= 2.5 * largest

    @torch.no_grad()
    def decoded(prompt, answer):
        keyword, cache, found = cache_keyword(model), None, []
        for end, tokens in enumerate((prompt, *([token] for token in answer)), len(prompt)):
            positions = torch.arange(end - len(tokens), end)[None]  # Bamba would begin at 0 again, despite its cache
            output = model(torch.tensor([tokens]), position_ids=positions, use_cache=True, **{keyword: cache})
            cache = output[keyword]
            found.append(output.logits[0, -1].numpy())
        return np.array(found)

    check_turns(cast, decoded, 1e-4)
    check_contract(stage)


@pytest.mark.parametrize("architecture", ARCHITECTURES)
@pytest.mark.in_ci(rows=2)
def test_llama_cpp_gives_the_logits_of_its_plain_decoding(tmp_path, monkeypatch, architecture):
    tiny_gguf.write(architecture, path := tmp_path / "tiny.gguf", PROMPT[:5], 1)
    cut = architectures.cuts_of(path)[1]
    cast, whole = two_stages(monkeypatch, tiny_gguf.LAYERS, cut, model=str(path), backend="ggml")
    plain = load_stage(whole, None, lambda done, total: None)

    def decoded(prompt, answer):
        steps = [(0, prompt), *((len(prompt) + index, [token]) for index, token in enumerate(answer))]
        return np.concatenate([plain.forward([BatchSlice(1, at, len(ids), 1)], tokens=ids).logits for at, ids in steps])

    # llama.cpp's attention sums in 16 bits for a single row, and two of the random models magnify that.
    check_turns(cast, decoded, 0.1 if architecture in ("deepseek4", "falcon-h1") else 0.01)
    check_contract(plain)
    plain.close()
