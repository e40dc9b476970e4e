"""A ring of tiny real models gives the same logits with a prefiller, and goes on without one that fails."""

from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from benchmarks.families import architectures, tiny_gguf
from mesh.protocol.worker import FailureEvent
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.ggml.sequence_state import StateCodec
from mesh.worker.backends.ggml.stage import GgmlStage
from mesh.worker.loading import load_stage
from mesh.worker.ring.cache.rewinding import with_rewinding
from mesh.worker.ring.prefiller_check import exported
from mesh.worker.ring.scheduling.delegation import Delegation
from tests.support import vulkan
from tests.support.worker import ring_fakes
from tests.support.worker.disk_rings import text
from tests.support.worker.prefiller_rings import HALVING, HelpedRing
from tests.support.worker.recurrent_fakes import total

PROMPT = text(300)
TURN = [*PROMPT, 3, 4, 5, *text(200, seed=1)]
WHOLE = ring_fakes.assignment(context=1024).changed(threads=1, drafts=False, backend="ggml")
LAYERS = tiny_gguf.LAYERS


@pytest.fixture(autouse=True)
def planned_times(monkeypatch):
    """The test's clock counts its readings, which say nothing about a device."""
    monkeypatch.setattr("mesh.worker.ring.scheduling.delegation._TELLING_ROWS", 1 << 20)
    monkeypatch.setattr("mesh.worker.ring.scheduling.delegation._LATE_S", 1e9)


def model(folder, architecture="llama"):
    tiny_gguf.write(architecture, path := folder / "tiny.gguf", PROMPT[:5], 1)
    return replace(WHOLE, model=str(path)), architectures.cuts_of(path)


def alone(whole, *prompts):
    with closing(HelpedRing(whole, (0, LAYERS))) as ring:
        return [ring.ask(prompt)[0] for prompt in prompts]


def assert_close(found, expected, share=0.01):
    """Other chunks round differently."""
    np.testing.assert_allclose(found, expected, rtol=0, atol=share * np.abs(expected).max())


@pytest.mark.parametrize("architecture", ["llama", "gemma3", "gpt-oss", "deepseek2", "qwen3moe", "qwen35", "mamba2"])
def test_equal_chunks_give_equal_bits_with_and_without_a_prefiller(tmp_path, architecture):
    whole, cuts = model(tmp_path, architecture)
    whole, position = whole.changed(end=LAYERS), 0
    shards = whole, whole, whole.changed(end=cuts[-2], stages=2, vocabulary=(0, 0))
    plain, helped, prefiller = (with_rewinding(load_stage)(each, None, lambda *_: None) for each in shards)
    # Batches of one size take turns, so llama.cpp would reuse the wrong graph.
    for rows, is_prefilled in ((64, True), (64, False), (64, True), (100, True), (1, False), (1, True), (1, False)):
        part, tokens = BatchSlice(1, position, rows, 1, 1024, 300), TURN[position : position + rows]
        output = prefiller.forward([part], tokens=tokens)
        if is_prefilled:
            helped.intake.offer(part, exported(prefiller, part, output))
        np.testing.assert_array_equal(*(each.forward([part], tokens=tokens).logits for each in (helped, plain)))
        position += rows
    assert helped.intake.taken_rows == 229
    for each in (plain, helped, prefiller):
        each.close()


@pytest.mark.parametrize("architecture", ["llama", "gpt-oss", "qwen35"])
def test_a_prompt_and_its_next_turn_give_the_logits_of_one_device(tmp_path, architecture):
    whole, cuts = model(tmp_path, architecture)
    first, second = alone(whole, PROMPT, TURN)
    with closing(HelpedRing(whole, (0, LAYERS))) as ring:
        ring.add_prefiller(cuts[-2])
        logits, _, prefilled = ring.ask(PROMPT)
        assert prefilled == len(PROMPT) - 1
        assert_close(logits, first)
        logits, cached, prefilled = ring.ask(TURN)
        assert cached >= len(PROMPT) and prefilled == len(TURN) - cached - 1
        assert_close(logits, second)


def test_the_first_of_several_stages_takes_a_prefiller(tmp_path):
    whole, cuts = model(tmp_path)
    with closing(HelpedRing(whole, (0, cuts[-2], LAYERS))) as ring:
        ring.add_prefiller(cuts[1])
        logits, _, prefilled = ring.ask(PROMPT)
    assert prefilled == len(PROMPT) - 1
    assert_close(logits, alone(whole, PROMPT)[0])


def test_a_prefiller_catches_up_on_a_text_that_began_before_it(tmp_path):
    whole, cuts = model(tmp_path)
    with closing(HelpedRing(whole, (0, LAYERS))) as ring:
        ring.ask(PROMPT)
        ring.add_prefiller(cuts[1])
        logits, cached, prefilled = ring.ask(TURN)
    assert prefilled == len(TURN) - cached - 1
    assert_close(logits, alone(whole, PROMPT, TURN)[1])


@pytest.mark.parametrize(
    ("prompt", "times", "options"),
    [
        (PROMPT[:100], HALVING, {}),
        (PROMPT, replace(HALVING, link_s=0.03), {}),
        (PROMPT, replace(HALVING, rtt_s=5.0), {}),
        (PROMPT, HALVING, {"prompt_logprobs": 0}),
    ],
    ids=["short", "slow link", "far", "scored"],
)
def test_a_prompt_that_would_gain_nothing_stays_on_the_ring(tmp_path, prompt, times, options):
    whole, cuts = model(tmp_path)
    with closing(HelpedRing(whole, (0, LAYERS))) as ring:
        ring.add_prefiller(cuts[1], times)
        assert ring.ask(prompt, **options)[2] == 0


@pytest.mark.parametrize("architecture", ["llama", "qwen35"])
@pytest.mark.parametrize("fault", ["killed", "frozen"])
def test_the_ring_keeps_what_has_arrived_and_computes_the_rest(tmp_path, monkeypatch, architecture, fault):
    whole, cuts = model(tmp_path, architecture)
    with closing(HelpedRing(whole, (0, LAYERS))) as ring:
        cast, prefiller = ring.cast, ring.add_prefiller(cuts[-2])
        intake = cast.first.loop._model.intake
        cast.start(TURN, 3).check()
        cast.until(lambda: intake.taken_rows > 100)
        cast.standbys.clear()
        if fault == "killed":
            prefiller.loop.links.close()
        else:
            monkeypatch.setattr("mesh.worker.ring.scheduling.delegation._LATE_S", -1e9)
        cast.finish()
        assert 100 < total(cast, "prefilled") < len(TURN) - 100
        assert not cast.first.of(FailureEvent)
        assert_close(np.array([ring.logits[index] for index in range(3)]), alone(whole, TURN)[0])


@pytest.mark.parametrize("architecture", ["llama", "qwen35"])
def test_entries_that_do_not_fit_are_computed_by_the_ring(tmp_path, monkeypatch, architecture):
    whole, cuts = model(tmp_path, architecture)
    with closing(HelpedRing(whole, (0, LAYERS))) as ring:
        ring.add_prefiller(cuts[-2])
        monkeypatch.setattr(StateCodec, "overwrite", lambda *_: False)
        logits, _, prefilled = ring.ask(PROMPT)
    assert prefilled == 0
    assert_close(logits, alone(whole, PROMPT)[0])


def test_a_cancelled_prompt_leaves_nothing_waiting(tmp_path):
    whole, cuts = model(tmp_path)
    with closing(HelpedRing(whole, (0, LAYERS))) as ring:
        cast, _ = ring.cast, ring.add_prefiller(cuts[1])
        cast.start(TURN, 3, request="gone").check()
        cast.until(lambda: cast.first.loop._model.intake.taken_rows > 100)
        cast.first.loop._ring.stop("gone")
        assert_close(ring.ask(PROMPT)[0], alone(whole, PROMPT)[0])
        delegation: Delegation = cast.first.loop._ring._scheduler.delegation
        assert not (delegation.prompts or delegation._chunks or delegation._in_flight)


@pytest.mark.parametrize("architecture", ["qwen3moe", "gemma3", "qwen35"])
def test_prompts_beside_a_stream_get_their_own_logits(tmp_path, architecture):
    whole, cuts = model(tmp_path, architecture)
    prompts = {"a": PROMPT, "b": [*PROMPT[:150], *text(200, seed=2)], "c": text(200, seed=3)}
    found = []
    for has_prefiller in (False, True):
        with closing(HelpedRing(replace(whole, requests=4), (0, LAYERS))) as ring:
            cast = ring.cast
            if has_prefiller:
                ring.add_prefiller(cuts[-2])
            cast.start(text(20, seed=4), 60, request="stream").check()
            cast.until(lambda cast=cast: cast.last.tokens("stream"))
            for name, prompt in prompts.items():
                cast.start(prompt, 1, request=name, logprobs=0).check()
            for name in (*prompts, "stream"):
                cast.finish(name)
            found.append([cast.last.tokens(name)[0].logprobs[0][1] for name in prompts])
            assert (sum(total(cast, "prefilled", name) for name in prompts) > 0) == has_prefiller
    assert found[1] == pytest.approx(found[0], abs=0.03)


def refusal(ring, prefiller):
    assert not prefiller.loop.caught_up
    assert ring.ask(PROMPT)[2] == 0
    (failure,) = prefiller.of(FailureEvent)
    return failure.reason


def test_a_prefiller_with_another_layout_is_refused(tmp_path):
    whole, cuts = model(tmp_path)
    with closing(HelpedRing(whole, (0, LAYERS))) as ring:
        ring.cast.first.loop._model.intake.layout += " transposed"
        assert "its KV cache is laid out as" in refusal(ring, ring.add_prefiller(cuts[1]))


def test_a_prefiller_whose_entries_change_the_numbers_is_refused(tmp_path, monkeypatch):
    whole, cuts = model(tmp_path)
    export = GgmlStage.export_cache
    monkeypatch.setattr(GgmlStage, "export_cache", lambda stage, part: export(stage, part)[::-1])
    with closing(HelpedRing(whole, (0, LAYERS))) as ring:
        assert "another form" in refusal(ring, ring.add_prefiller(cuts[-2]))
    monkeypatch.undo()
    monkeypatch.setattr("mesh.worker.backends.ggml.sequence_state.write_spans", lambda *_: None)
    with closing(HelpedRing(whole, (0, LAYERS))) as ring:
        assert "other numbers" in refusal(ring, ring.add_prefiller(cuts[-2]))


def across_makes(path, ring_device, prefiller_device):
    whole, prompt = vulkan.assignment(path, context=512, ggml_device="", drafts=False), text(140)
    with closing(HelpedRing(whole, (0, vulkan.LAYERS))) as ring:
        expected = ring.ask(prompt)[0]
    with closing(HelpedRing(replace(whole, ggml_device=ring_device), (0, vulkan.LAYERS))) as ring:
        prefiller = ring.add_prefiller(vulkan.LAYERS // 2, ggml_device=prefiller_device)
        assert not prefiller.of(FailureEvent)
        logits, _, prefilled = ring.ask(prompt)
    assert prefilled == len(prompt) - 1
    assert_close(logits, expected, vulkan.CLOSE)


@vulkan.needed
@pytest.mark.parametrize("devices", [("", vulkan.DEVICE), (vulkan.DEVICE, "")], ids=["from Vulkan", "to Vulkan"])
def test_entries_pass_between_the_cpu_and_a_gpu(tmp_path, devices):
    vulkan.run(across_makes, vulkan.write_model(tmp_path / "tiny.gguf"), *devices)
