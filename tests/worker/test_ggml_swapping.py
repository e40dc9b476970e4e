"""What a GPU's step asks of llama.cpp beside idle prefixes and the disk tier, in cells attended and in transfers."""

import ctypes
import functools
import random
from contextlib import closing, contextmanager
from unittest.mock import Mock

import numpy as np
import pytest

from benchmarks.families import tiny_gguf
from mesh.devices.bare_library import BareModel
from mesh.errors import RequestError
from mesh.protocol.sequences import FIRST_BRANCH_ID
from mesh.worker.backends.contract import LOST_PREFIX, BatchSlice
from mesh.worker.backends.ggml import abi, spans, swapping_cache
from mesh.worker.backends.ggml.context import Context
from mesh.worker.backends.ggml.library import library
from mesh.worker.backends.ggml.stage import GgmlStage
from tests.support import vulkan
from tests.support.vulkan import DEVICE, LAYERS, assignment, write_model

TEXT = random.Random(0).choices(range(tiny_gguf.VOCAB), k=2048)
TENSORS, ROW_BYTES = 2 * LAYERS, 2 * vulkan.HEAD_DIM


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("swapping") / "tiny.gguf")


class Counted:
    """A stage, the cells that its last step `attended` to, and the bytes of each of its `reads` and `writes`."""

    def __init__(self, a, patch, flash):
        self.attended, self.reads, self.writes = 0, [], []
        self._callback, params, call = abi.EVALUATION(self._on_node), Context._params, library().call
        self._attention = library().operation("FLASH_ATTN_EXT")

        def watched(*given):
            found = params(*given)
            found.cb_eval = ctypes.cast(self._callback, ctypes.c_void_p)
            found.flash_attn_type = int(flash)
            return found

        def counting(function, sizes):
            return lambda *given: (sizes.append(given[-1]), function(*given))

        patch.setattr(Context, "_params", watched)
        self.stage = GgmlStage.load(a)
        self.stage._context.codec._gap_bytes = spans.GPU_GAP_BYTES
        patch.setattr(call, "ggml_backend_tensor_get", counting(call.ggml_backend_tensor_get, self.reads))
        patch.setattr(call, "ggml_backend_tensor_set", counting(call.ggml_backend_tensor_set, self.writes))

    def _on_node(self, node, asks, data):
        if (tensor := abi.GgmlTensor.from_address(node)).operation == self._attention:
            self.attended = abi.GgmlTensor.from_address(tensor.sources[1]).lengths[1]
        return False

    def step(self, seq_id, position, count=1, text=TEXT):
        part = BatchSlice(seq_id, position, count, 1)
        return self.stage.forward([part], tokens=text[position : position + count]).logits

    def chat(self, seq_id, steps):
        """Repeat a step of a short chat, and return its logits each time."""
        self.step(seq_id, 0, text=[7])
        return [self.step(seq_id, 1) for _ in range(steps)]


@contextmanager
def counted(model, device="", *, spare_bytes=1 << 30, end=LAYERS, flash=True, **constants):
    """A stage on the software GPU, or on a CPU that is treated as a GPU."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(swapping_cache, "spare_host_bytes", lambda: spare_bytes)
        for name, value in (constants | ({} if device else {"DENSE_BACKENDS": ("",)})).items():
            patch.setattr(swapping_cache, name, value)
        gpu = Counted(assignment(model, 0, end, context=2048, ggml_device=device), patch, flash)
        with closing(gpu.stage):
            yield gpu


def assert_close(found, expected):
    np.testing.assert_allclose(found, expected, rtol=0, atol=vulkan.CLOSE * np.abs(expected).max())


def an_idle_prefix_leaves_attention_and_is_still_a_hit(model, device, **constants):
    with counted(model, device, **constants) as gpu:
        for position in range(0, 512, 64):
            gpu.step(1, position, 64)
        early, late = gpu.stage.export_cache(BatchSlice(1, 128, 128)), gpu.step(1, 511)
        gpu.reads.clear()
        (before,) = gpu.chat(2, 1)
        assert (gpu.attended, gpu.reads) == (768, [])
        for _ in range(16 if constants else 200):
            assert_close(gpu.step(2, 1), before)
        assert gpu.attended == 256, "as in an empty cache"
        assert gpu.reads[:-TENSORS] == [256 * ROW_BYTES] * 2 * TENSORS, "two blocks, and then the chat"
        assert gpu.stage.export_cache(BatchSlice(1, 128, 128)) == early
        gpu.stage.fork(3, 1, 9, max_len=0, move=False)
        gpu.step(3, 9)
        assert gpu.attended == 256
        gpu.stage.fork(4, 1, 511, max_len=0, move=True)
        assert_close(gpu.step(4, 511), late)


def alternating_cells_take_one_transfer_for_each_tensor(model, device):
    with counted(model, device) as gpu:
        for position in range(8):
            expected = gpu.step(1, position), gpu.step(2, position, text=TEXT[9:])
        records = gpu.stage.export_cache(part := BatchSlice(1, 0, 8))
        assert gpu.reads == [15 * ROW_BYTES] * TENSORS
        gpu.step(1, 0, text=[7])  # overwrites a cell
        gpu.stage.drop(1)
        gpu.stage.import_cache(part, records, None)
        assert gpu.writes == [15 * ROW_BYTES] * TENSORS
        assert_close((gpu.step(1, 7), gpu.step(2, 7, text=TEXT[9:])), expected)


def transposed_values_are_read_in_spans_and_not_swapped(model, device):
    with counted(model, device, flash=False) as gpu:
        expected = gpu.chat(1, 1)
        records = gpu.stage.export_cache(part := BatchSlice(1, 0, 2))
        assert len(gpu.reads) == TENSORS and not swapping_cache.swaps(gpu.stage._context)
        gpu.stage.drop_all()
        gpu.stage.import_cache(part, records, None)
        assert_close([gpu.step(1, 1)], expected)


def a_step_calls_what_the_bare_library_s_loop_calls(model, device):
    def calls(step):
        with pytest.MonkeyPatch.context() as patch:
            spies = {name: Mock(wraps=getattr(library().call, name)) for name in abi.FUNCTIONS}
            for name, spy in spies.items():
                patch.setattr(library().call, name, spy)
            step()
        return {name: spy.call_count for name, spy in spies.items() if spy.called}

    with counted(model, device) as gpu, closing(BareModel(model, 1, 1, 2048, device)) as bare:
        token = np.array([TEXT[:1]])
        assert bare.step(0, token) == gpu.step(1, 0).argmax()
        expected = {"llama_decode": 1, "llama_get_logits": 1}
        assert calls(lambda: gpu.step(1, 1)) == calls(lambda: bare.step(1, token)) == expected


def test_an_idle_prefix_leaves_attention_and_is_still_a_hit(model):
    an_idle_prefix_leaves_attention_and_is_still_a_hit(model, "")


def test_alternating_cells_take_one_transfer_for_each_tensor(model):
    alternating_cells_take_one_transfer_for_each_tensor(model, "")


@vulkan.needed
def test_the_software_gpu_has_the_same_counts(model):
    vulkan.run(an_idle_prefix_leaves_attention_and_is_still_a_hit, model, DEVICE, _IDLE_STEPS=4, _CELL_COST=1)
    vulkan.run(alternating_cells_take_one_transfer_for_each_tensor, model, DEVICE)
    vulkan.run(transposed_values_are_read_in_spans_and_not_swapped, model, DEVICE)
    vulkan.run(a_step_calls_what_the_bare_library_s_loop_calls, model, DEVICE)


def test_a_chat_moves_down_into_the_cells_of_an_evicted_prefix(model):
    with counted(model) as gpu:
        gpu.step(1, 0, 1024)
        before = gpu.step(2, 0, 9)
        gpu.stage.drop(1)
        for _ in range(4):
            assert_close(gpu.step(2, 8), before)
        assert gpu.attended == 256


def test_nothing_is_swapped_into_a_full_host(model):
    with counted(model, spare_bytes=0) as gpu:
        gpu.step(1, 0, 1024)
        gpu.chat(2, 100)
        assert (gpu.attended, gpu.reads) == (1280, [])


def test_the_trunk_of_a_draft_tree_is_not_idle(model):
    with counted(model) as gpu:
        gpu.step(1, 0, 1024)
        gpu.stage.fork(FIRST_BRANCH_ID, 1, 1024, max_len=0, move=False)
        for _ in range(100):
            gpu.step(FIRST_BRANCH_ID, 1024)
        assert not gpu.reads


@pytest.mark.parametrize("end", [2, LAYERS])
@pytest.mark.parametrize("seed", range(3))
def test_swapping_changes_no_output_through_forks_rewinds_and_drops(model, seed, end):
    def outputs(stage):
        chance, filled = random.Random(seed), {}
        for new in range(1, 200):
            seq_id, action = chance.choice([*filled] or [0]), chance.random()
            position = max(0, filled.get(seq_id, 0) - chance.choice((0, 0, 3, 20)))
            if len(filled) > 6:
                stage.drop(seq_id)
                del filled[seq_id]
                continue
            if position and action < 0.3:
                stage.fork(new, seq_id, position, max_len=0, move=action < 0.15)
                if action < 0.15:
                    del filled[seq_id]
                seq_id = new
            tokens = chance.choices(TEXT, k=chance.choice((1, 2, 20)))
            output = stage.forward([BatchSlice(seq_id, position, len(tokens), 1)], tokens=tokens)
            filled[seq_id] = position + len(tokens)
            yield output.logits if end == LAYERS else stage._states.unpack(output.states, len(tokens))

    with closing(GgmlStage.load(assignment(model, 0, end, context=2048, ggml_device=""))) as plain:
        expected = list(outputs(plain))
    with counted(model, end=end, _BLOCK=16, _IDLE_STEPS=2, _CELL_COST=0, _RUN_COST=0) as gpu:
        for found, wanted in zip(outputs(gpu.stage), expected, strict=True):
            assert_close(found, wanted)
        assert len(gpu.writes) > 50


@pytest.fixture(scope="module")
def model_of(tmp_path_factory):
    @functools.cache
    def model(architecture):
        tiny_gguf.write(architecture, path := tmp_path_factory.mktemp("swapping") / "tiny.gguf", [1], 1)
        return path

    return model


def hasty(path, end=tiny_gguf.LAYERS, **constants):
    return counted(path, end=end, _IDLE_STEPS=2, _CELL_COST=0, _RUN_COST=0, **constants)


@pytest.mark.parametrize("architecture", ["gemma3", "gpt-oss", "llama4", "qwen35", "nemotron_h_moe"])
def test_idle_prefixes_of_sliding_window_and_hybrid_models_leave_attention_and_are_still_hits(model_of, architecture):
    with hasty(model_of(architecture)) as gpu:
        gpu.step(1, 0, 297)
        gpu.stage.keep_snapshots(1, [297])
        early = gpu.step(1, 297, 3)
        gpu.stage.fork(2, 1, 300, max_len=0, move=False)
        late = gpu.step(2, 300)
        gpu.stage.drop(2)
        gpu.step(3, 0)
        assert gpu.attended == 512
        for position in range(1, 100):
            gpu.step(3, position)
        assert gpu.attended == 256
        gpu.stage.fork(4, 1, 297, max_len=0, move=False)
        assert_close(gpu.step(4, 297, 3), early)
        gpu.stage.fork(5, 1, 300, max_len=0, move=True)
        assert_close(gpu.step(5, 300), late)


@pytest.mark.parametrize("architecture", ["gemma3", "qwen35"])
@pytest.mark.parametrize("end", [3, tiny_gguf.LAYERS])
def test_a_swapped_prefix_gives_the_output_of_its_text_or_says_that_its_window_is_lost(model_of, architecture, end):
    def last_row(stage, seq_id, text, position):
        output = stage.forward([BatchSlice(seq_id, position, len(text) - position, 1)], tokens=text[position:])
        return output.logits if output.states is None else stage._states.unpack(output.states, len(text) - position)[-1]

    path, chance, texts, compared = model_of(architecture), random.Random(0), {}, 0
    plain = GgmlStage.load(assignment(path, 0, end, context=2048, ggml_device=""))
    with closing(plain), hasty(path, end, _BLOCK=8) as gpu:
        for new in range(1, 40):
            source, move = chance.choice([*texts] or [0]), len(texts) > 2
            text, snapshot = (texts.pop if move else texts.get)(source, ([], 0))
            position = chance.choice((snapshot, len(text))) if len(text) < 60 else 0
            try:
                if position:
                    gpu.stage.fork(new, source, position, max_len=0, move=move)
            except RequestError as error:
                assert str(error) == LOST_PREFIX and position < len(text) and architecture == "gemma3"
                position = 0
            if move:
                gpu.stage.drop(source)
            gpu.stage.keep_snapshots(new, [position])
            text = text[:position] + chance.choices(TEXT, k=chance.choice((2, 20)))
            texts[new], compared = (text, position), compared + bool(position)
            assert_close(last_row(gpu.stage, new, text, position), last_row(plain, 1, text, 0))
            for _ in range(chance.choice((0, 4, 12))):
                gpu.step(1000, 0, chance.choice((1, 12)))
        assert compared > 15 and len(gpu.writes) > 50


@pytest.mark.parametrize("architecture", ["qwen35", "nemotron_h_moe"])
def test_a_hybrid_models_keys_and_values_can_wait_for_an_idle_moment_to_be_saved(model_of, architecture):
    block = BatchSlice(1, 0, 128)
    with hasty(model_of(architecture)) as gpu:
        gpu.step(1, 0, 128)
        at_once = gpu.stage.export_cache(block)
        gpu.step(1, 128, 172)
        gpu.stage.fork(2, 1, 300, max_len=0, move=False)
        expected = gpu.step(2, 300)
        gpu.stage.drop(2)
        assert at_once and gpu.stage.export_cache(block) == at_once
        for position in range(100):
            gpu.step(3, position)
        assert gpu.attended == 256 and gpu.stage.export_cache(block) == at_once
        assert_close(gpu.step(1, 300), expected)
