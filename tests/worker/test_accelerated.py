"""What decoding uses on a GPU, on the CPU: captured steps run again over the same buffers, and a kernel is loops."""

import os
import subprocess
import sys
from contextlib import contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.kv.blocks import BLOCK
from mesh.worker.backends.pytorch.accelerated import attention_setup, choice, paged_attention
from mesh.worker.backends.pytorch.accelerated.attempts import COUNTS_S, Attempts
from mesh.worker.backends.pytorch.accelerated.attention_setup import set_up_attention
from mesh.worker.backends.pytorch.accelerated.captured_steps import cuda_graphs
from mesh.worker.backends.pytorch.accelerated.choice import Accelerations
from mesh.worker.backends.pytorch.accelerated.flash_attention import fault, over
from mesh.worker.backends.pytorch.accelerated.split_keys import MIN_KEYS
from mesh.worker.backends.pytorch.kv_cache import CacheLayout
from mesh.worker.backends.pytorch.stage import StageModel
from mesh.worker.blame import DeviceDied, device_died, fault_of_request
from tests.support.worker.small_models import COLUMNS, VOCAB, Ring, build, shards, whole
from topology.cost.heads import blocks

CONTEXT = 20 * BLOCK


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("model")
    build("qwen2 sliding", max_position_embeddings=CONTEXT).save_pretrained(path)
    return path


class Recorder:
    """As a graph does, a capture computes over the same buffers each time, and gives the same memory."""

    def __init__(self, *, off=0.0, raises=None):
        self.captured = self.replayed = 0
        self.off, self.raises = off, raises

    def __call__(self, step):
        if self.raises is not None:
            raise self.raises
        self.captured += 1
        output = step().clone()

        def replay():
            self.replayed += 1
            output.copy_(step()).mul_(1 + self.off)
            return output

        return replay


def flash(q, k, v, *, seqused_k, page_table, causal, window_size, num_splits):
    """What `flash_attn.cute.flash_attn_varlen_func` does with these arguments, sequence by sequence."""
    assert causal and not num_splits and seqused_k.dtype == page_table.dtype == torch.int32
    found = torch.empty_like(q)
    for row, (length, pages) in enumerate(zip(seqused_k.tolist(), page_table.tolist(), strict=True)):
        first = 0 if window_size[0] is None else max(0, length - 1 - window_size[0])
        held = (torch.cat([each[page] for page in pages[: -(-length // BLOCK)]]) for each in (k, v))
        keys, values = (each[first:length].transpose(0, 1) for each in held)
        scores = torch.repeat_interleave(keys, q.shape[2] // k.shape[2], 0) @ q[row, 0, :, :, None]
        weights = (scores / q.shape[3] ** 0.5).softmax(1)
        found[row, 0] = (torch.repeat_interleave(values, q.shape[2] // k.shape[2], 0) * weights).sum(1)
    return found, None


def load(folder, record, kernel=None, **changes):
    a = whole(folder, **{"context": CONTEXT, "requests": 8, **changes})
    return StageModel.load(a, paged=True, choose=lambda *_: Accelerations(capture=record, kernel=kernel))


def decode(stage, lengths, steps):
    """Logits of `steps` steps after prompts of these lengths, with one to all of the sequences in turn."""
    found = []
    for number, length in enumerate(lengths):
        stage.forward(
            [BatchSlice(number, 0, length)], tokens=[(7 * number + 3 * place) % VOCAB for place in range(length)]
        )
    for turn in range(steps):
        live = [(turn + each) % len(lengths) for each in range(turn % len(lengths) + 1)]
        places = [stage._sequences._held[number].filled for number in live]
        parts = [BatchSlice(number, place, 1, 1) for number, place in zip(live, places, strict=True)]
        found.append(stage.forward(parts, tokens=[(turn + number) % VOCAB for number in live]).logits)
    return found


def alike(found, expected):
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("kernel", [None, over(flash)], ids=["gathered", "in place"])
def test_captured_steps_give_what_computed_ones_give(folder, kernel):
    """Batches of one to four, whose sequences grow by a block and beyond the width of a graph; then once more."""
    record = Recorder()
    stage, plain = load(folder, record, kernel), StageModel.load(whole(folder, context=CONTEXT, requests=8))
    lengths = (3, BLOCK - 1, 8 * BLOCK - 3, 40)
    alike(decode(stage, lengths, 12), decode(plain, lengths, 12))
    assert record.captured == 5  # one, two and four rows of 8 blocks, two and four of 16
    assert record.replayed == 12
    stage.drop_all()  # the pool lies elsewhere afterwards, perhaps
    plain.drop_all()
    alike(decode(stage, lengths, 4), decode(plain, lengths, 4))
    assert record.captured == 8


def test_graphs_outlast_the_last_request(folder):
    record = Recorder()
    stage = load(folder, record)
    first = decode(stage, (3,), 2)
    stage.drop(0)
    alike(decode(stage, (3,), 2), first)
    assert record.captured == 1


@pytest.mark.parametrize("record", [None, Recorder()], ids=["computed", "captured"])
def test_long_keys_are_split_and_give_the_same(folder, record, monkeypatch):
    """Whole runs of keys lie outside the windows, and beyond the shorter sequence's end."""
    calls = []
    split = paged_attention.split_attention
    monkeypatch.setattr(paged_attention, "split_attention", lambda *given: calls.append(1) or split(*given))
    sizes, lengths = {"context": 1400, "requests": 2}, (MIN_KEYS + 300, MIN_KEYS + 1)
    plain = StageModel.load(whole(folder, **sizes))
    alike(decode(load(folder, record, **sizes), lengths, 4), decode(plain, lengths, 4))
    assert len(calls) >= 4 * 4


def test_attention_never_goes_to_cudnn_which_plans_each_shape(folder):
    set_up_attention.cache_clear()
    torch.backends.cuda.enable_cudnn_sdp(True)
    StageModel.load(whole(folder))
    assert not torch.backends.cuda.cudnn_sdp_enabled()


@pytest.mark.parametrize("fault", ["", "its kernel is off by 1"])
def test_a_radeon_gets_fused_attention_unless_that_is_wrong(monkeypatch, capsys, fault):
    assert attention_setup._fault(torch.device("cpu")) == ""
    switched = []
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(torch.version, "hip", "7.0")
    monkeypatch.setattr(attention_setup, "_fault", lambda device: fault)
    for name in ("enable_flash_sdp", "enable_mem_efficient_sdp"):
        monkeypatch.setattr(torch.backends.cuda, name, switched.append)
    set_up_attention.__wrapped__(torch.device("cuda:0"))
    assert os.environ == {attention_setup.ROCM_VARIABLE: "1"}
    assert switched == [False] * 2 * bool(fault) and ("not fused" in capsys.readouterr().err) == bool(fault)


def test_a_graph_follows_blocks_that_are_copied_and_handed_on(folder):
    record = Recorder()
    stage, plain = load(folder, record), StageModel.load(whole(folder, context=CONTEXT, requests=8))
    found = []
    for each in (stage, plain):
        logits = decode(each, (20, 5), 3)
        each.fork(2, 0, 18, max_len=0, move=False)
        logits += [each.forward([BatchSlice(2, 18, 1, 1), BatchSlice(0, 18, 1, 1)], tokens=[5, 6]).logits]
        each.drop(1)
        each.forward([BatchSlice(3, 0, 9)], tokens=[8] * 9)
        logits += [each.forward([BatchSlice(3, 9, 1, 1), BatchSlice(2, 19, 1, 1)], tokens=[1, 2]).logits]
        found.append(logits)
    alike(*found)
    assert record.replayed > record.captured


def test_only_decoding_steps_of_a_whole_stage_are_captured(folder):
    record = Recorder()
    stage = load(folder, record)
    stage.forward([BatchSlice(1, 0, 5, 1)], tokens=[1] * 5)
    stage.forward([BatchSlice(1, 5, 1, 1), BatchSlice(2, 0, 2, 1)], tokens=[1] * 3)
    assert record.captured == 0
    cut = shards(whole(folder), cuts=[0, 2, 3], columns=[0, 50, COLUMNS], vocabulary=[0, 40, VOCAB])
    two = Ring([cut], paged=True, choose=lambda *_: Accelerations(capture=record))
    two.greedy([1, 2, 3], 3)
    assert record.captured == 0


def test_layers_computed_are_counted_whether_a_graph_does_it_or_not(folder):
    stage = load(folder, Recorder())
    before = stage.layers_computed
    decode(stage, (3,), 5)
    assert stage.layers_computed >= before + 6 * 4


@pytest.mark.parametrize(
    ("record", "why"),
    [
        (Recorder(raises=NotImplementedError("no such arch")), "NotImplementedError: no such arch"),
        (Recorder(off=0.5), "numbers that are 50% off"),
        (Recorder(off=float("nan")), "numbers that are inf% off"),
    ],
)
def test_a_device_that_cannot_or_errs_goes_on_without_graphs_and_says_so_once(folder, capsys, record, why):
    stage, plain = load(folder, record), StageModel.load(whole(folder, context=CONTEXT, requests=8))
    alike(decode(stage, (3, 20), 6), decode(plain, (3, 20), 6))
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("worker: decoding goes on without graphs: ") and why in line
    assert record.captured <= 1


def test_a_capture_that_fails_breaks_the_ring_and_no_request(folder):
    stage = load(folder, Recorder(raises=DeviceDied("no CUDA graph could be captured")))
    with pytest.raises(DeviceDied) as caught:
        decode(stage, (3,), 1)
    assert fault_of_request(caught.value) is None and device_died(caught.value)


class Device:
    """The parts of `torch.cuda` that captures use; `calls` tells their order."""

    def __init__(self, monkeypatch):
        self.calls, self.capturing = [], False
        stream = SimpleNamespace(wait_stream=lambda other: None)
        device = self

        class Graph:
            def pool(self):
                return device.calls.index(self)

            def replay(self):
                device.calls.append("replay")

        @contextmanager
        def graph(made, pool, capture_error_mode):
            device.calls += [made, pool]
            device.capturing = True
            yield
            device.capturing = False

        parts = {"Stream": lambda: stream, "current_stream": lambda: stream, "stream": lambda each: nullcontext()}
        for name, part in {**parts, "CUDAGraph": Graph, "graph": graph}.items():
            monkeypatch.setattr(torch.cuda, name, part)


def test_a_step_runs_once_before_its_capture_and_graphs_share_memory_while_there_are_any(monkeypatch):
    device = Device(monkeypatch)
    capture, output = cuda_graphs(), torch.zeros(1)

    def step():
        device.calls.append(device.capturing)
        return output

    replay = capture(step)
    assert device.calls[0] is False and device.calls[2:] == [None, True]
    assert replay() is output and device.calls[4:] == ["replay"]
    capture(step)
    assert device.calls[7:] == [1, True]  # the pool of the first


def test_an_error_before_a_capture_is_the_kernels_and_one_within_ends_the_process(monkeypatch):
    device = Device(monkeypatch)
    with pytest.raises(ZeroDivisionError):
        cuda_graphs()(lambda: 1 // 0)
    with pytest.raises(DeviceDied, match="ValueError: no such operation in a capture"):
        cuda_graphs()(lambda: device.capturing and _raise(ValueError("no such operation in a capture")))


def _raise(error):
    raise error


def test_a_damaged_request_says_nothing_about_graphs(folder, capsys):
    record = Recorder()
    stage = load(folder, record, stage=1, stages=2, start=2)
    states = np.ones((2, 48), np.float32)
    stage.forward([BatchSlice(1, 0, 2)], states=memoryview(states).cast("B"))
    assert stage.forward([BatchSlice(1, 2, 1, 1)], states=memoryview(states[:1] * np.nan).cast("B")).non_finite == (0,)
    for place in (2, 3):
        assert stage.forward([BatchSlice(1, place, 1, 1)], states=memoryview(states[:1]).cast("B")).non_finite == ()
    assert (record.captured, record.replayed) == (2, 3)
    assert not capsys.readouterr().err


LAYOUT = CacheLayout(2, 2, 16, torch.float32, torch.device("cpu"))


def test_a_kernel_is_held_against_gathered_keys_and_values():
    def late(*given, seqused_k, **options):
        return flash(*given, seqused_k=seqused_k - 1 + (seqused_k == 1), **options)

    def wide(*given, window_size, **options):
        return flash(*given, window_size=(None, None), **options)

    heads = blocks((0, 6), 3)
    assert fault(over(flash), LAYOUT, heads, {None, 7}) == ""
    assert "off by" in fault(over(late), LAYOUT, heads, {None})
    assert fault(over(wide), LAYOUT, heads, {None}) == ""
    assert "off by" in fault(over(wide), LAYOUT, heads, {7})


def test_the_log_says_what_decoding_uses_and_why(monkeypatch, tmp_path):
    monkeypatch.delenv(choice.VARIABLE, raising=False)
    monkeypatch.setattr(choice, "Attempts", partial(Attempts, folder=tmp_path))
    layout = LAYOUT._replace(device=torch.device("cuda:0"))

    def told(**changes):
        chosen = choice.choose(layout._replace(**changes), blocks((0, 6), 3), {None})
        assert chosen.capture is not None
        assert (chosen.kernel is None) == ("no FlashAttention" in chosen.log_line)
        return chosen.log_line.removeprefix("decoding on cuda:0 with CUDA graphs; ")

    assert told() == "no FlashAttention (it computes 16-bit numbers)"
    monkeypatch.setattr(choice, "flash_attention", lambda: over(flash))
    for wrong, said in (("", "FlashAttention reads KV caches in place"), ("no", "no FlashAttention (no)")):
        monkeypatch.setattr(choice, "fault", lambda *_, wrong=wrong: wrong)
        assert told(dtype=torch.bfloat16) == said
    monkeypatch.setattr(choice, "fault", lambda *_: 1 // 0)
    assert "ZeroDivisionError" in told(dtype=torch.bfloat16)
    monkeypatch.setenv(choice.VARIABLE, "1")
    assert choice.choose(layout, (), ()) == (
        "decoding on cuda:0 without graphs: enforce_eager is set",
        *choice.Accelerations()[1:],
    )
    monkeypatch.delenv(choice.VARIABLE)
    sharded = choice.choose(layout, (), (), 2)
    assert sharded.capture is None and "without graphs: its stage has 2 shards; no FlashAttention" in sharded.log_line
    assert choice.choose(LAYOUT, (), ()) == choice.Accelerations()  # nothing to say of a CPU


def end_an_attempt(attempts, how):
    child = f"import os, sys; from {Attempts.__module__} import *\n"
    child += f"with Attempts('cuda:0', folder=Path(sys.argv[1])).attempt(): {how}"
    subprocess.run(
        [sys.executable, "-c", child, attempts.note.parent], cwd=attempts.note.parent, check=False, timeout=60
    )


def test_an_attempt_that_was_killed_counts_only_the_second_time_in_a_row(tmp_path):
    attempts = Attempts("cuda:0", folder=tmp_path)
    end_an_attempt(attempts, "os.kill(os.getpid(), 9)")
    assert attempts.note.exists() and not attempts.failed
    end_an_attempt(attempts, "os.kill(os.getpid(), 9)")
    assert attempts.failed


def test_an_attempt_that_ended_its_process_counts_for_an_hour(tmp_path):
    now = [0.0]
    attempts = Attempts("cuda:0", folder=tmp_path, clock=lambda: now[0])
    with attempts.attempt():
        assert attempts.note.exists() and not attempts.failed  # it lasts
    with pytest.raises(ValueError), attempts.attempt():
        raise ValueError
    assert not attempts.note.exists()
    end_an_attempt(attempts, "os.abort()")
    now[0] = attempts.note.stat().st_mtime + COUNTS_S - 1
    assert attempts.failed
    assert not Attempts("cuda:1", folder=tmp_path).failed
    now[0] += 2
    assert not attempts.failed


def test_an_attempt_writes_no_note_into_the_file_that_somebody_has_put_in_its_place(tmp_path):
    precious = tmp_path / "precious"
    precious.write_text("mine")
    attempts = Attempts("cuda:0", folder=tmp_path)
    attempts.note.symlink_to(precious)
    with attempts.attempt():
        assert precious.read_text() == "mine"


def test_a_device_that_died_leaves_the_note_of_its_attempt(tmp_path):
    attempts = Attempts("cuda:0", folder=tmp_path)
    with pytest.raises(RuntimeError), attempts.attempt():
        raise RuntimeError("CUDA error: an illegal memory access was encountered")
    assert attempts.note.read_text().startswith(f"{os.getpid()}\nRuntimeError: CUDA error")
