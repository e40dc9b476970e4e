"""A build of llama.cpp exports and restores caches over two stages before it serves, also on the CPU."""

import ctypes
import os
import sys
from ctypes import CFUNCTYPE, POINTER, c_size_t, c_void_p

import pytest

from mesh.errors import WorkerError, is_device_fault
from mesh.worker.backends.ggml import library as libraries
from mesh.worker.backends.ggml import placeholders
from mesh.worker.backends.ggml.abi import GgmlTensor
from mesh.worker.backends.ggml.graph_cut import GraphCut, host_buffer_type
from mesh.worker.backends.ggml.library import library, stamps
from mesh.worker.backends.ggml.recurrent_cache import RecurrentCache
from mesh.worker.backends.ggml.sequence_state import StateCodec
from mesh.worker.checks import build_check, build_trial, verdicts
from mesh.worker.checks.build_trial import Setup, fault
from mesh.worker.loading import load_stage
from tests.support import vulkan
from tests.support.worker import twin_devices

SET_BATCH_SLOT, GET_BATCH_SLOT = 11, 12
BATCH = CFUNCTYPE(None, c_void_p, POINTER(c_void_p), POINTER(c_void_p), POINTER(c_size_t), POINTER(c_size_t), c_size_t)


@pytest.fixture(scope="module")
def on_cpu(tmp_path_factory):
    return vulkan.assignment(vulkan.write_model(tmp_path_factory.mktemp("build") / "tiny.gguf"), ggml_device="")


@pytest.fixture(autouse=True)
def verdicts_of_its_own(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    yield
    verdicts._device.cache_clear()


@pytest.fixture
def batching():
    if not placeholders.batches_transfers(library()):
        pytest.skip("this llama.cpp has no batched transfers: `make long` builds one")


def load(a):
    load_stage(a, None, lambda done, total: None).close()


def lose_writes_of_later_stages(patch):
    write = StateCodec.write

    def losing(self, sequence, state):
        with placeholders.holding_back(self._lib, self._buffers if self._layers.start else (), writes=True):
            return write(self, sequence, state)

    patch.setattr(StateCodec, "write", losing)


def lose_recurrent_states(patch):
    patch.setattr(RecurrentCache, "export_state", lambda *_: [])


def lose_incoming_states(patch):
    write = GraphCut.write
    patch.setattr(GraphCut, "write", lambda self, rows: write(self, 0 * rows))


@pytest.mark.parametrize(
    ("plant", "said"),
    [
        (lose_writes_of_later_stages, "a tiny model gives other numbers after its caches are exported and restored"),
        (lose_recurrent_states, "a tiny model with recurrent layers"),
        (lose_incoming_states, "a tiny model gives other numbers over two stages than in one"),
    ],
)
def test_a_build_that_fails_is_refused_with_the_reason(monkeypatch, on_cpu, plant, said):
    monkeypatch.setattr(build_check, "_tries_here", lambda *_: True)
    plant(monkeypatch)
    with pytest.raises(WorkerError, match=f"is refused: {said}") as caught:
        load(on_cpu)
    assert is_device_fault(caught.value) and str(library().path) in str(caught.value) and "\n" not in str(caught.value)


def test_another_build_is_tried_in_a_child_process_whose_crash_is_the_reason(monkeypatch, on_cpu):
    monkeypatch.setattr(library(), "pinned", False)
    crash = (sys.executable, "-c", "import os; os.kill(os.getpid(), 9)")
    monkeypatch.setattr(build_check, "python_module", lambda *_: crash)
    with pytest.raises(WorkerError, match=r"is refused: .* restore caches was killed by SIGKILL") as caught:
        load(on_cpu)
    assert is_device_fault(caught.value)


def test_a_pass_holds_for_one_setup_and_until_a_file_of_the_build_changes(monkeypatch, tmp_path, on_cpu):
    def trials(a):
        """The trials of a new worker."""
        tried.clear()
        build_check._passed.clear()
        verdicts._device.cache_clear()
        monkeypatch.setattr(library(), "stamps", stamps(tmp_path / "libllama.so"))
        build_check.check_build(a)
        return len(tried)

    tried = []
    monkeypatch.setattr(build_trial, "fault", lambda setup: tried.append(setup) or "")
    (tmp_path / "libllama.so").write_bytes(b"llama")
    (backend := tmp_path / "libggml-cpu.so").write_bytes(b"sound")
    assert [trials(on_cpu), trials(on_cpu), trials(on_cpu.changed(content="another model"))] == [1, 0, 0]
    assert [trials(on_cpu.changed(cache_format="q8_0")), trials(on_cpu.changed(size=2))] == [1, 1]
    (other := tmp_path / "other").write_bytes(b"wrong")
    os.utime(other, ns=(0, backend.stat().st_mtime_ns))
    other.replace(backend)
    assert trials(on_cpu) == 1
    monkeypatch.setenv(libraries.BACKEND_VARIABLE, str(tmp_path / "libllama.so"))
    assert trials(on_cpu) == 1


SETUPS = {
    "plain": Setup(),
    "quantised": Setup(cache_format="q8_0"),
    "shard": Setup(sharded=True),
    "whole models": Setup(whole_models=True),
    "GPU": Setup(twin_devices.NAMES[0]),
    "group": Setup(twin_devices.NAMES[0], twin_devices.NAMES[1:3]),
}


@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.in_ci("quantised", "shard", "group")
def test_a_sound_build_passes(monkeypatch, setup):
    twin_devices.add_twins(monkeypatch)
    assert fault(SETUPS[setup]) == ""


@pytest.mark.long
@pytest.mark.parametrize("setup", SETUPS)
def test_caches_return_on_a_device_with_batched_transfers_like_cudas(monkeypatch, batching, setup):
    """CUDA's functions use each tensor's address, which for a placeholder lies outside any buffer."""

    def batched(writes):
        def copy(buffer, tensors, hosts, offsets, sizes, count):
            for index in range(count):
                tensor = GgmlTensor.from_address(tensors[index])
                if tensor.buffer != buffer:
                    strangers.append(tensor.name)
                    continue
                ends = tensor.data + offsets[index], hosts[index]
                ctypes.memmove(*(ends if writes else ends[::-1]), sizes[index])

        return BATCH(copy)

    def with_batches(self, sequence, *state):
        for buffer in self._buffers - {placeholders.placeholder_buffer(self._lib, self._buffer_type)}:
            for slot, function in functions.items():
                placeholders._slots(buffer)[slot] = placeholders._address(function)
        return (write if state else read)(self, sequence, *state)

    strangers, read, write = [], StateCodec.read, StateCodec.write
    functions = {SET_BATCH_SLOT: batched(writes=True), GET_BATCH_SLOT: batched(writes=False)}
    twin_devices.add_twins(monkeypatch)
    monkeypatch.setattr(StateCodec, "read", with_batches)
    monkeypatch.setattr(StateCodec, "write", with_batches)
    assert (fault(SETUPS[setup]), strangers) == ("", [])


@pytest.mark.long
def test_a_placeholder_that_takes_batches_is_found(batching):
    lib = library()
    buffer = placeholders.placeholder_buffer(lib, lib.call.ggml_backend_cpu_buffer_type())
    with placeholders._overwritten([buffer], [SET_BATCH_SLOT], placeholders._address(placeholders._DO_NOTHING)):
        assert "after its caches are exported and restored" in fault(Setup())


def test_the_buffer_for_outputs_is_not_cleared():
    lib = library()
    with placeholders.untouched_outputs(lib, host := host_buffer_type(lib, None)):
        buffer = lib.call.ggml_backend_buft_alloc_buffer(host, 64)
    ctypes.memset(base := lib.call.ggml_backend_buffer_get_base(buffer), 7, 64)
    CFUNCTYPE(None, c_void_p, ctypes.c_uint8)(("ggml_backend_buffer_clear", lib.call))(buffer, 0)
    assert ctypes.string_at(base, 64) == bytes([7]) * 64
    lib.call.ggml_backend_buffer_free(buffer)
