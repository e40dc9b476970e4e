"""What `mesh.worker.backends.contract` asks of a backend, held to every backend, on the real small model.

A backend joins with one line of BACKENDS. With weights in float32 all must give the greedy tokens of transformers'
`generate`. The software GPU is too slow for that model: it has a tiny one, and must give the tokens of the CPU.
"""

import atexit
import json
import tempfile
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
import torch

from mesh.errors import RequestError, WorkerError
from mesh.protocol.worker import ProtocolError
from mesh.worker.backends.contract import BatchOutput, BatchSlice
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.backends.jax.stage import JaxStage
from mesh.worker.backends.pytorch.stage import StageModel
from mesh.worker.blame import out_of_memory
from tests.support import vulkan
from tests.support.worker.greedy_records import GGUF_GOLDEN, GOLDEN
from tests.support.worker.small_models import GGUF, REAL, whole_real


class Shape(NamedTuple):
    hidden: int
    vocab: int
    weight_bytes: int  # at least
    cuts: dict  # the stages' borders, by how many stages there are


def load_on_vulkan(assignment):
    return vulkan.RemoteStage(replace(assignment, model=str(tiny_model())))


@cache
def tiny_model():
    folder = tempfile.TemporaryDirectory()
    atexit.register(folder.cleanup)
    return vulkan.write_model(Path(folder.name) / "tiny.gguf")


SMOLLM = Shape(576, 49152, 500_000_000, {1: (0, 30), 2: (0, 13, 30), 3: (0, 7, 22, 30)})
TINY = Shape(vulkan.HIDDEN, vulkan.VOCAB, 500_000, {1: (0, 4), 2: (0, 2, 4), 3: (0, 1, 3, 4)})
VULKAN = "ggml, Vulkan"
#: What loads a stage, and what its assignments say.
BACKENDS = {
    "ggml, GGUF": (GgmlStage.load, {"model": str(GGUF), "format": "float32"}),
    "ggml, safetensors": (GgmlStage.load, {"model": str(REAL)}),
    VULKAN: (load_on_vulkan, {"ggml_device": vulkan.DEVICE, "end": vulkan.LAYERS}),
    "jax": (partial(JaxStage.load, ahead=False), {"model": str(REAL)}),
    "pytorch": (StageModel.load, {"model": str(REAL)}),
    "pytorch, blocks": (partial(StageModel.load, paged=True), {"model": str(REAL)}),
}
if torch.cuda.is_available():
    BACKENDS["pytorch, CUDA"] = (StageModel.load, {"model": str(REAL), "device": "cuda:0"})
NAMES = [pytest.param(name, marks=[vulkan.needed] if name == VULKAN else []) for name in BACKENDS]
#: Those whose sequences share one cache. Else each has a buffer of its own, and the scheduler alone counts them.
POOLED = [each for each in NAMES if each.values != ("pytorch",)]
CONTEXT, REQUESTS = 32, 4
pytestmark = pytest.mark.skipif(not REAL.is_dir(), reason="run scripts/fetch_small_model.py first")


def load(backend, **changes):
    loader, said = BACKENDS[backend]
    return loader(whole_real(**{"context": CONTEXT, "requests": REQUESTS, **said, **changes}))


class Ring:
    """Stages turned by hand."""

    def __init__(self, backend, stages):
        self.shape = TINY if backend == VULKAN else SMOLLM
        cuts, last = self.shape.cuts[stages], stages - 1
        self.stages = [
            load(backend, stage=stage, stages=last + 1, start=cuts[stage], end=cuts[stage + 1])
            for stage in range(last + 1)
        ]

    def step(self, parts, tokens):
        """Output of the last stage; no rows may be damaged."""
        output = BatchOutput()
        for stage in self.stages:
            given = {"states": output.states} if stage is not self.stages[0] else {"tokens": tokens}
            output = stage.forward(parts, **given)
            assert output.non_finite == ()
        return output

    def next(self, number, position, tokens, num_logits=1):
        """The likeliest tokens behind the last `num_logits` ones."""
        output = self.step([BatchSlice(number, position, len(tokens), num_logits)], tokens)
        assert output.logits.dtype == np.float32 and output.logits.shape == (num_logits, self.shape.vocab)
        return output.logits.argmax(1).tolist()

    def greedy(self, number, prompt, count):
        position, tokens, found = 0, prompt, []
        for _ in range(count):
            found += (made := self.next(number, position, tokens))
            position, tokens = position + len(tokens), made
        return found

    def all(self, method, *arguments, **options):
        for stage in self.stages:
            getattr(stage, method)(*arguments, **options)


@pytest.fixture(scope="module", params=NAMES)
def backend(request):
    return request.param


@pytest.fixture(scope="module")
def golden(backend):
    if backend == VULKAN:
        prompts = [list(range(first, first + count)) for first, count in ((3, 9), (4, 9), (4, 12), (5, 14))]
        counts = zip(prompts, (6, 6, 6, 10), strict=True)
        return [{"prompt": each, "tokens": vulkan.cpu_tokens(tiny_model(), each, count)} for each, count in counts]
    return json.loads((GGUF_GOLDEN if "GGUF" in backend else GOLDEN).read_text())


@pytest.fixture(scope="module")
def two_stages(backend):
    ring = Ring(backend, 2)
    yield ring
    ring.all("close")


@pytest.fixture
def ring(two_stages):
    """Two stages, so that states cross a border; without sequences."""
    two_stages.all("drop_all")
    return two_stages


@pytest.mark.parametrize("stages", [1, 3], ids=["whole", "three stages"])
@pytest.mark.in_ci("GGUF-three", "Vulkan-three", "blocks-three")
def test_greedy_tokens_are_those_of_transformers(backend, stages, golden):
    ring = Ring(backend, stages)
    assert ring.greedy(1, golden[3]["prompt"], 10) == golden[3]["tokens"][:10]
    ring.all("close")


def test_sequences_join_and_leave_a_batch(ring, golden):
    """Sequence n joins at step n and leaves after five tokens; all say what they say alone."""
    live, found, step = {}, {number: [] for number in range(3)}, 0
    while step < 3 or live:
        if step < 3:
            live[step] = (0, golden[step]["prompt"])
        parts = [BatchSlice(number, position, len(tokens), 1) for number, (position, tokens) in live.items()]
        output = ring.step(parts, [token for _, tokens in live.values() for token in tokens])
        for number, token in zip(list(live), output.logits.argmax(1).tolist(), strict=True):
            position, tokens = live[number]
            found[number].append(token)
            live[number] = (position + len(tokens), [token])
            if len(found[number]) == 5:
                del live[number]
                ring.all("drop", number)
        step += 1
    assert found == {number: golden[number]["tokens"][:5] for number in range(3)}


def test_a_prompt_may_come_in_chunks_and_ask_for_no_logits(ring, golden):
    prompt, tokens = golden[3]["prompt"], golden[3]["tokens"]
    assert ring.step([BatchSlice(1, 0, 5)], prompt[:5]).logits is None
    assert ring.next(1, 5, prompt[5:]) == tokens[:1]


def test_pooled_slices_give_the_final_hidden_states_of_transformers(backend, ring, golden):
    if backend == VULKAN or "GGUF" in backend:
        pytest.skip("transformers has other weights")
    one, other = golden[3]["prompt"], golden[0]["prompt"]
    first = ring.step([BatchSlice(1, 0, 5, pooled=True)], one[:5])
    parts = [BatchSlice(1, 5, len(one) - 5, pooled=True), BatchSlice(2, 0, len(other), pooled=True)]
    second = ring.step(parts, one[5:] + other)
    found = [np.concatenate([*first.final_states, second.final_states[0]]), second.final_states[1]]
    for states, prompt in zip(found, (one, other), strict=True):
        expected = final_states(tuple(prompt))
        assert np.linalg.norm(states - expected) < 0.01 * np.linalg.norm(expected)  # llama.cpp's cache is float16
    assert second.logits is None and ring.next(3, 0, one) == golden[3]["tokens"][:1]


@cache
def final_states(prompt):
    from transformers import AutoModel

    with torch.inference_mode():
        return AutoModel.from_pretrained(REAL, dtype=torch.float32)(torch.tensor([prompt]))[0][0].numpy()


def test_drafts_are_judged_in_one_step_and_wrong_ones_forgotten(ring, golden):
    prompt, tokens = golden[0]["prompt"], golden[0]["tokens"]
    drafts = [*tokens[:2], 99, 98]
    judged = ring.next(1, 0, prompt + drafts, num_logits=5)
    assert judged[:3] == tokens[:3]
    assert ring.next(1, len(prompt) + 2, tokens[2:4], num_logits=2) == tokens[3:5]


def test_forks_go_on_by_themselves(ring, golden):
    prompt, tokens = golden[0]["prompt"], golden[0]["tokens"]
    ring.greedy(1, prompt, 3)
    ring.all("fork", 2, 1, len(prompt), max_len=CONTEXT, move=False)
    ring.next(1, len(prompt), [99, 98])
    ring.all("drop", 1)
    ring.all("fork", 3, 2, len(prompt) - 1, max_len=CONTEXT, move=True)
    assert ring.next(3, len(prompt) - 1, prompt[-1:]) == tokens[:1]
    assert ring.next(3, len(prompt), tokens[:1]) == tokens[1:2]


def test_a_token_outside_the_vocabulary_ends_its_step_alone(ring, golden):
    prompt, tokens = golden[0]["prompt"], golden[0]["tokens"]
    ring.next(1, 0, prompt)
    for wrong in (ring.shape.vocab, -1):
        with pytest.raises((RequestError, IndexError)):
            ring.step([BatchSlice(1, len(prompt), 1, 1), BatchSlice(2, 0, 1, 1)], [tokens[0], wrong])
    assert ring.next(1, len(prompt), tokens[:1]) == tokens[1:2]


def test_states_of_a_wrong_size_are_the_fault_of_the_ring(ring):
    first, last = ring.stages
    states = first.forward([BatchSlice(1, 0, 3)], tokens=[1, 2, 3]).states
    assert memoryview(states).nbytes == 3 * ring.shape.hidden * 4
    with pytest.raises(ProtocolError):
        last.forward([BatchSlice(1, 0, 3, 1)], states=memoryview(states)[:-4])


def test_numbers_that_are_not_finite_damage_their_own_sequence_alone(ring, golden):
    prompt, tokens = golden[0]["prompt"], golden[0]["tokens"]
    first, last = ring.stages
    parts = [BatchSlice(1, 0, 3, 1), BatchSlice(2, 0, len(prompt), 1)]
    states = np.frombuffer(first.forward(parts, tokens=[1, 2, 3, *prompt]).states, np.float32).copy()
    states[ring.shape.hidden :][:24] = np.nan
    output = last.forward(parts, states=memoryview(states).cast("B"))
    assert output.non_finite == (0,)
    assert output.logits[1].argmax() == tokens[0]
    ring.all("drop", 1)
    assert ring.next(2, len(prompt), tokens[:1]) == tokens[1:2]
    assert ring.greedy(1, prompt, 2) == tokens[:2]


@pytest.mark.parametrize("pooled", POOLED)
def test_a_full_cache_counts_as_out_of_memory_until_something_is_dropped(pooled):
    stage = load(pooled, stages=2, end=2)  # every layer has room for the same number of positions
    with pytest.raises(Exception) as caught:
        for number in range(3 * REQUESTS):  # there may be some padding
            assert stage.forward([BatchSlice(number, 0, CONTEXT)], tokens=[100] * CONTEXT).non_finite == ()
    assert out_of_memory(caught.value)
    stage.drop(0)
    stage.drop(77)
    assert stage.forward([BatchSlice(99, 0, CONTEXT)], tokens=[100] * CONTEXT).non_finite == ()
    stage.close()


def test_what_exceeds_the_granted_memory_is_refused_before_it_is_loaded(backend):
    loader, said = BACKENDS[backend]
    with pytest.raises(WorkerError, match="granted are 100 KiB"):
        loader(replace(whole_real(**said), memory_bytes=100 << 10))


def test_a_stage_tells_what_it_holds(ring):
    for stage in ring.stages:
        assert (stage.hidden, stage.vocab) == ring.shape[:2]
    assert sum(stage.weight_bytes for stage in ring.stages) >= ring.shape.weight_bytes
    assert len({stage.numeric_class for stage in ring.stages}) == 1
