"""Plans for vision-language models: the encoder takes memory at the first stage, or the job serves text only."""

from dataclasses import replace

import pytest

from mesh.protocol.assignment import assignments, weight_bytes
from tests.support.topology.accelerators import QWEN_8B, card, desktop, joined, planned, says
from topology import ConstraintError

BLIND = replace(QWEN_8B, dtype="bfloat16")
SEEING = replace(BLIND, vision_elements=10**9)
TWO = joined(desktop("a", card()), desktop("b", card()))


def parts(plan):
    return sorted(assignments(plan, job="j", epoch=(1, "a"), model="m").values(), key=lambda a: a.stage)


def test_only_the_first_stage_counts_the_encoder_and_all_stages_are_pytorchs():
    plan = planned(TWO, SEEING, {"stages": 2})
    more = [weight_bytes(plan.model, a) - weight_bytes(BLIND, a) for a in parts(plan)]
    assert more == [2 * 10**9, 0]
    assert [(a.images, a.backend) for a in parts(plan)] == [(True, "")] * 2
    assert says(plan, f"{plan.stages[0].rank0.key} also runs the vision encoder")


@pytest.mark.parametrize("asked", [{"images": False}, {"backend": "ggml"}])
def test_a_job_for_text_only_has_no_encoder_and_stays_so(asked):
    plan = planned(TWO, SEEING, asked)
    assert says(plan, "it serves text only")
    assert not parts(plan)[0].images
    assert not planned(TWO, SEEING, previous=plan).model.vision_elements


def test_images_that_are_required_and_cannot_be_had_are_refused():
    with pytest.raises(ConstraintError, match=r"no vision encoder that is served.* with its mmproj beside it"):
        planned(TWO, BLIND, {"images": True})
    with pytest.raises(ConstraintError, match="images need PyTorch"):
        planned(TWO, SEEING, {"images": True, "backend": "ggml"})


def test_an_unusable_encoder_is_named_and_the_model_serves_text():
    damaged = replace(BLIND, no_vision="its settings for images are damaged")
    assert says(planned(TWO, damaged), "it serves text only: its settings for images are damaged")
    with pytest.raises(ConstraintError, match="images: its settings for images are damaged"):
        planned(TWO, damaged, {"images": True})
