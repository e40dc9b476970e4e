"""Draft trees on llama.cpp and PyTorch with a tiny model, in a ring whose virtual time is that of GPUs."""

import json
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
from safetensors.numpy import save_file

from benchmarks.emulated import ring as emulated
from benchmarks.emulated.backend import counting, linear
from mesh.protocol.sequences import is_branch
from mesh.sampling import SamplingParams
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.backends.kv.blocks import BLOCK
from mesh.worker.backends.pytorch.stage import StageModel
from tests.support.e2e.small import COLUMNS, CONFIG, LAYERS, tensors

VOCAB = 1024
LOADERS = {
    "ggml": lambda a: GgmlStage.load(replace(a, format="float32")),
    "blocks": partial(StageModel.load, paged=True),
    "buffers": StageModel.load,
}
GREEDY, SEEDED = SamplingParams(temperature=0), SamplingParams(temperature=0.7, top_k=3, seed=5)
NOISE = np.random.default_rng(0).standard_normal(VOCAB).astype(np.float32)
#: The KV cache holds the text and a few branches, fewer than a tree would like.
CONTEXT, PROMPT, TOKENS = 256, list(range(100, 164)), 32


class TimedRing:
    """Three real stages with these `backends`, and a draft model on the first one's: the same model, with noise."""

    def __init__(self, folder, monkeypatch, backends):
        self._folder, self._monkeypatch, self._backends = folder, monkeypatch, backends
        #: The branches that each stage has computed. The last one computes only those that continue the text.
        self.branches = [set() for _ in backends]
        #: For each step on a paged cache: the blocks in use, and the sequences that use them.
        self.usage = []
        self.errors = []
        self.pools = []

    def answers(self, *samplings, drafts):
        self._monkeypatch.setattr(emulated, "TimedBackend", self._load)
        self.pools.clear()
        draft = emulated.EmulatedDraft(counting(), linear(0.002, 0.0001)) if drafts else None
        costs, link, found = [linear(0.008, 0.0002)] * 3, emulated.EmulatedLink(0.04), []
        options = {"draft": draft, "drafts": drafts, "context": CONTEXT, "requests": 1}
        with emulated.EmulatedRing(counting(), costs, link, **options) as ring:
            for params in samplings:
                self._monkeypatch.setattr(emulated, "SamplingParams", lambda params=params, **_: params)
                found += [each.tokens for each in ring.generate([PROMPT], TOKENS)]
            assert all(max(pool.users) <= len(samplings) for pool in self.pools), "only cached prefixes are left"
        return found

    def _load(self, a, model, cost, spend):
        is_draft, layers = a.model == "draft", LAYERS // a.stages
        shard = {"kv_heads": (0, 3), "columns": (0, COLUMNS), "vocabulary": (0, VOCAB if a.last else 0)}
        a = a.changed(model=str(self._folder), dtype="float32", start=a.start * layers, end=a.end * layers, **shard)
        stage = LOADERS[self._backends[a.stage]](a)
        compute, pool = stage.forward, stage._model.pool if isinstance(stage, StageModel) else None
        self.pools += [pool] if pool else []

        def forward(parts, **given):
            spend(cost(sum(part.num_tokens for part in parts)))
            try:
                output = compute(parts, **given)
            except Exception as error:  # the ring would hide it, and go on with chains
                self.errors.append(error)
                raise
            if pool is not None:
                self.usage.append((sum(map(bool, pool.users)), len(stage._sequences._held)))
            if not is_draft:
                self.branches[a.stage].update(part.seq_id for part in parts if is_branch(part.seq_id))
            elif output.logits is not None:
                output = output._replace(logits=2 * output.logits + NOISE)
            return output

        stage.forward = forward
        return stage


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    found = tmp_path_factory.mktemp("trees")
    (found / "config.json").write_text(json.dumps(CONFIG | {"vocab_size": VOCAB}))
    save_file({name: each[:VOCAB] for name, each in tensors().items()}, found / "model.safetensors", {"format": "pt"})
    return found


@pytest.mark.parametrize("backend", ["ggml", "blocks"])
def test_trees_keep_greedy_and_seeded_text_within_the_kv_cache(folder, monkeypatch, backend):
    ring = TimedRing(folder, monkeypatch, [backend] * 3)
    assert ring.answers(GREEDY, SEEDED, drafts=True) == ring.answers(GREEDY, SEEDED, drafts=False)
    sent, _, accepted = ring.branches
    assert accepted and sent - accepted and not ring.errors
    if backend == "blocks":
        # A pool has a spare block for each sequence, whose last one may be nearly empty.
        assert all(blocks <= CONTEXT // BLOCK + sequences for blocks, sequences in ring.usage)
        assert max(sequences for _, sequences in ring.usage) * len(PROMPT) > 2 * CONTEXT, "copies would not have fitted"


def test_a_ring_with_a_pytorch_stage_that_copies_its_forks_drafts_chains(folder, monkeypatch):
    ring = TimedRing(folder, monkeypatch, ["blocks", "buffers", "blocks"])
    assert len(ring.answers(GREEDY, drafts=True)[0]) == TOKENS
    assert not any(ring.branches) and not ring.errors
