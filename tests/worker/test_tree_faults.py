"""Draft trees keep a request's text when a branch fails, and stay within the KV cache and the ring's protocol."""

import zlib
from collections import Counter
from types import SimpleNamespace

import numpy as np
import pytest

from benchmarks.emulated import ring as emulated
from benchmarks.emulated.backend import EmulatedModel, linear
from mesh.protocol.sequences import is_branch
from mesh.protocol.worker import TokenEvent, WorkerRequest
from mesh.worker.ring.scheduling.kv_cache import KVCacheManager
from mesh.worker.ring.scheduling.sequence import SequenceState
from mesh.worker.ring.scheduling.trees import TreeSpeculation
from topology.cost.drafts import TreeCosts

VOCAB, PROMPT = 200, list(range(20))
NOISE = np.random.default_rng(0).standard_normal((997, VOCAB)).astype(np.float32)


def model(error):
    """A model whose logits depend on the whole text, and are off by about `error`."""

    def logits(tokens, prompt_len):
        other, own = divmod(zlib.crc32(bytes(tokens)), len(NOISE))
        return 6 * NOISE[own] + error * NOISE[other % len(NOISE)]

    return EmulatedModel(VOCAB, logits, 16)


class OwnedRing(emulated.EmulatedRing):
    """Takes only a request's next token, as a job's owner does: a recomputed request may repeat some."""

    def _take(self, *events):
        for event in events:
            if not isinstance(event, TokenEvent) or event.index == len(self._answers[event.request].tokens):
                super()._take(event)


@pytest.mark.parametrize("stage", [0, 1, 2])
def test_a_request_whose_branch_fails_goes_on_with_chains_and_the_same_text(stage):
    text, failed = list(PROMPT), []
    for _ in range(40):
        text.append(int(model(0).logits(text, len(PROMPT)).argmax()))
    draft = emulated.EmulatedDraft(model(2), linear(0.002, 0.0001))
    with OwnedRing(model(0), [linear(0.008, 0.0002)] * 3, emulated.EmulatedLink(0.04), draft=draft) as ring:
        compute = ring.backends[stage].forward

        def forward(parts, **given):
            if any(is_branch(part.seq_id) for part in parts):
                failed.append(ring.time())
                raise MemoryError
            return compute(parts, **given)

        ring.backends[stage].forward = forward
        (answer,) = ring.generate([PROMPT], 40)
        assert answer.tokens == text[len(PROMPT) :]
        assert failed[-1] < failed[0] + 0.3 < answer.times_s[-1], "only the branches in flight fail"
        assert [len(each._texts) for each in ring.backends] == [1, 1, 1], "the cached prefix alone is left"


@pytest.mark.parametrize("error", [0, 2])
def test_a_token_counts_as_rejected_once_and_only_if_no_branch_guessed_it(error):
    counts = Counter()

    class CountingRing(OwnedRing):
        def _take(self, *events):
            for timings in (event.timings for event in events if isinstance(event, TokenEvent)):
                counts.update({key: timings.get(key, 0) for key in ("drafted", "accepted", "rejected")})
            super()._take(*events)

    draft = emulated.EmulatedDraft(model(error), linear(0.002, 0.0001))
    with CountingRing(model(0), [linear(0.008, 0.0002)] * 3, emulated.EmulatedLink(0.04), draft=draft) as ring:
        ring.generate([PROMPT], 100)
    assert counts["accepted"] + counts["rejected"] < 100 < counts["drafted"]
    assert bool(counts["rejected"]) == bool(error)


def test_the_rejected_drafts_of_a_trunk_stay_allocated_until_its_next_step():
    seq = SequenceState(WorkerRequest("r", tuple(PROMPT), len(PROMPT), 50), 1, 64)
    cache, drafts = KVCacheManager(64, {0: seq}, [].append), SimpleNamespace(can_branch=lambda *_: True)
    assert cache.allocate(seq, len(PROMPT) + 10)
    trees = TreeSpeculation(drafts, cache, [].append, seq_id_base=0, clock=float)
    assert trees.open(seq, TreeCosts(0.15, 0.008, 3, 0.0002, 0.0, 0.002))
    assert seq.num_allocated == len(PROMPT) + 10
