"""A recorded stage agrees with its recomputation in small windows, in each backend and encoding, unless it is wrong."""

import numpy as np
import pytest

from mesh.devices.probe import write_model
from mesh.errors import WorkerError
from mesh.protocol.samples import SAMPLE_MARK, StageSample
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.checks.recomputation import recompute
from mesh.worker.checks.recorder import SampleRecorder
from mesh.worker.loading import load_unchecked
from tests.support import vulkan
from tests.support.worker import tiny_files
from topology.constraints import DEFAULT_CODE

TOKENS, PROMPT, REQUEST = list(range(20, 40)), 12, f"job{SAMPLE_MARK}1"


def recorded(stages, request):
    """Each stage's recorder, after the text went through in one batch with another sequence."""
    backends, recorders = [*map(load_unchecked, stages)], [SampleRecorder() for _ in stages]
    for position, count in [(0, PROMPT), *((each, 1) for each in range(PROMPT, len(TOKENS)))]:
        parts, states = [BatchSlice(seq_id, position, count, count, 32, PROMPT) for seq_id in (1, 2)], None
        tokens = [7] * count + TOKENS[position : position + count]
        for a, backend, recorder in zip(stages, backends, recorders, strict=True):
            output = backend.forward(parts, tokens=tokens if a.first else None, states=states)
            recorder.note(parts, output, {1: "job.other", 2: request}.get)
            states = output.states
    return recorders


def two_stages(folder, backend, code):
    if backend == "ggml":
        path = vulkan.write_model(folder / "tiny.gguf")
        first, last = (vulkan.assignment(path, *span, ggml_device="") for span in ((0, 2), (2, 4)))
    else:
        write_model(folder)
        whole = {"kv_heads": (0, 2), "columns": (0, 512), "context": 64, "dtype": "bfloat16"}
        first, last = (layers_of(str(folder), at, at + 1, stage=at, stages=2).changed(**whole) for at in (0, 1))
        last = last.changed(vocabulary=(0, 256))
    return first.changed(code=code), last.changed(code_in=code)


@pytest.mark.parametrize("code", ["", DEFAULT_CODE])
@pytest.mark.parametrize("backend", ["ggml", "pytorch"])
def test_sound_rows_agree_and_other_rows_differ(tmp_path, backend, code):
    stages = two_stages(tmp_path, backend, code)
    rows = [b"", *(each.take(REQUEST, len(TOKENS)) for each in recorded(stages, REQUEST))]
    for a, inputs, outputs in zip(stages, rows, rows[1:], strict=False):
        sample = StageSample(TOKENS, PROMPT, inputs, outputs)
        assert recompute(a, sample, load_unchecked).distance < 0.03
        shifted = np.roll(np.frombuffer(outputs, np.uint8).reshape(len(TOKENS), -1), 1, axis=0).tobytes()
        for wrong in (shifted, outputs[:-1]):
            assert recompute(a, sample._replace(outputs=wrong), load_unchecked).differs


@pytest.mark.parametrize("ranks", [False, True])
def test_an_encoders_results_agree_and_others_differ(tmp_path, ranks):
    a = vulkan.assignment(tiny_files.bert(tmp_path / "bert.gguf", ranks=ranks), 0, 2, ggml_device="", stages=1)
    stage, recorder, tokens = load_unchecked(a), SampleRecorder(), list(range(5, 25))
    for position in (0, 10):
        parts = [BatchSlice(1, position, 10, 0, 32, 20, pooled=True)]
        recorder.note(parts, stage.forward(parts, tokens=tokens[position : position + 10]), {1: REQUEST}.get)
    sample = StageSample(tokens, 20, b"", recorder.take(REQUEST, 20))
    assert recompute(a, sample, load_unchecked).distance < 0.01
    wrong = np.frombuffer(sample.outputs, np.float32) + 1
    assert recompute(a, sample._replace(outputs=wrong.tobytes()), load_unchecked).differs


def test_a_stage_keeps_nothing_of_a_users_request(tmp_path):
    first, _ = recorded(two_stages(tmp_path, "ggml", ""), "job.verify-1")
    with pytest.raises(WorkerError, match="has not computed the whole sample"):
        first.take("job.verify-1", 1)
