"""The floors reach into a stage's llama.cpp context, so a change there may break them."""

import pytest

from benchmarks.floor import shards, stages
from benchmarks.jobs import thin_model


@pytest.mark.long
@pytest.mark.parametrize("shared_memory", [False, True])
@pytest.mark.parametrize("floor", [stages, shards])
def test_two_bare_processes_decode_over_either_wire(tmp_path, floor, shared_memory):
    model = thin_model.write(tmp_path / "narrow.gguf", thin_model.NARROW._replace(layers=2, vocabulary=4096))
    assert floor.token_ms(model, shared_memory=shared_memory, tokens=8) > 0
