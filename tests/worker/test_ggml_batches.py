"""llama.cpp computes whole chunks at any context length, unless the device lacks the memory."""

from contextlib import closing
from dataclasses import replace

import numpy as np

from benchmarks.families.tiny_head_files import write_model
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.ggml.library import library
from mesh.worker.backends.ggml.sizes import layers_of
from mesh.worker.backends.ggml.stage import GgmlStage


def test_a_large_cache_gets_batches_of_512_rows_or_the_same_states_from_small_ones(tmp_path, monkeypatch, capsys):
    write_model("llama", path := tmp_path / "model.gguf", 1, vocab=1000, noise=0.1)
    assignment = replace(layers_of(str(path), 0, 1, stage=0, stages=2), context=128, requests=1024)
    call, batches = library().call, []
    decode, create = call.llama_decode, call.llama_init_from_model
    monkeypatch.setattr(call, "llama_decode", lambda own, batch: batches.append(batch.n_tokens) or decode(own, batch))

    def states():
        with closing(GgmlStage.load(assignment)) as stage:
            batches.clear()
            parts = [BatchSlice(seq_id, 0, 128, 0) for seq_id in range(4)]
            return np.frombuffer(stage.forward(parts, tokens=list(range(512))).states, np.float32)

    whole = states()
    assert batches == [512]
    monkeypatch.setattr(call, "llama_init_from_model", lambda model, own: own.n_batch < 512 and create(model, own))
    np.testing.assert_allclose(states(), whole, atol=1e-3)
    assert batches == [128] * 4 and "memory is short" in capsys.readouterr().err
