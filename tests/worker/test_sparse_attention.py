"""The compressed states of sparse attention lie in the block pool, so they move and count like keys and values."""

import pytest
import torch

from benchmarks.families.tiny import write
from mesh.worker.backends.contract import BatchSlice
from mesh.worker.backends.pytorch.cache_records import unpack
from mesh.worker.loader.model_spec import kept_per_token
from tests.support.worker.small_models import Ring, whole

PROMPT = list(range(3, 51, 2))
#: Within a group of every size.
CUT = 13


@pytest.fixture(
    scope="module", params=["deepseek_v4", "deepseek_v32", "glm5_next", "minimax_m3_vl_text", "qwen4_exp_text"]
)
def exported(request, tmp_path_factory):
    """A tiny model, the assignment of all of it, and its rows and states after the prompt's first part."""
    folder = tmp_path_factory.mktemp(request.param)
    model = write(request.param, folder)
    a = whole(folder, end=4, kv_heads=(0, 1), columns=(0, 1))
    ring = Ring([[a]])
    ring.step(0, PROMPT[:CUT])
    stage = ring.stages[0][0]
    return model, a, stage.export_cache(BatchSlice(1, 0, CUT)), stage.export_state(1, CUT) or None


def test_a_stage_that_has_computed_nothing_goes_on_from_the_rows_of_another(exported):
    model, a, rows, states = exported
    ring = Ring([[a]])
    ring.stages[0][0].import_cache(BatchSlice(1, 0, CUT), rows, states)
    expected = model(torch.tensor([PROMPT])).logits[0, -1]
    torch.testing.assert_close(ring.step(CUT, PROMPT[CUT:]), expected, atol=1e-4, rtol=0)


def test_the_plan_has_room_for_what_each_layer_caches(exported):
    model, _, rows, _ = exported
    config = model.config.get_text_config(decoder=True)
    for layer, packed in zip(model.get_decoder().layers, rows, strict=True):
        if cached := sum(each.numel() for each in unpack(packed, "cpu").values()) // CUT:
            assert cached <= kept_per_token(layer, config) <= 1.25 * cached
