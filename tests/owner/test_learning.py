"""A serving job's plan takes its figures from the job's own passes."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.planning.learning import CONFIRM_S
from mesh.daemon.owner.timing import OUTAGE_S
from mesh.daemon.serving.pass_log import MEASURED, PassLog
from tests.support.owner.job_fakes import SPEC, World, coordinator
from topology.model import Drafting


def timings(compute_s, stages=2, **counts):
    return {"stages": [{"compute_s": compute_s}] * stages, **counts}


@pytest.fixture
async def ring(tmp_path, nursery):
    world = World("ab", nursery, tmp_path, 1 << 30)
    running = coordinator(OwnedJob("j", "toy", "auto", {"stages": 2}, owner="a"), world)
    info = ModelInfo(SPEC, tmp_path, frozenset())
    running.job.lead.amend_plan(await running.rings.lead.planning.plan(info))
    running.rings.lead.serving.passes = PassLog(2)
    return SimpleNamespace(
        job=running.job,
        serving=running.rings.lead.serving,
        planning=running.rings.lead.planning,
        info=info,
        world=world,
    )


def serve(ring, passes, gap_s, measured, tokens=1):
    for _ in range(passes):
        ring.serving.passes.add(gap_s, 1, measured, may_draft=True)
        for _ in range(tokens - 1):
            ring.serving.passes.add(0.0, 1, {}, may_draft=True)
    ring.serving.last_token_s = trio.current_time()
    return ring.planning.learning.update()


async def test_measured_passes_replace_the_prediction_and_correct_later_plans_for_a_while(ring, autojump_clock):
    first = ring.job.plan
    assert not serve(ring, 100, 0.02, timings(0.004)) and ring.job.plan is first
    assert serve(ring, 1000, 0.02, timings(0.004))
    predicted = ring.job.plan.predicted
    assert (predicted.token_ms, predicted.compute_ms, predicted.network_ms) == pytest.approx((20, 8, 12))
    await trio.sleep(CONFIRM_S)
    assert not serve(ring, 10_000, 0.04, timings(0.004))
    assert ring.job.plan.predicted.token_ms == pytest.approx(40, rel=0.01)
    assert [line for line in ring.job.plan.why if line.startswith(MEASURED)] == [
        f"{MEASURED}40 ms a pass without drafts (8 ms computing)"
    ]
    assert (await ring.planning.plan(ring.info)).predicted.compute_ms > 1.5 * first.predicted.compute_ms
    await trio.sleep(OUTAGE_S)
    ring.planning.learning.update()
    assert (await ring.planning.plan(ring.info)).predicted.compute_ms == pytest.approx(first.predicted.compute_ms)


async def test_passes_from_just_before_a_slowdown_is_known_correct_no_plan(ring, autojump_clock):
    learning = ring.planning.learning
    serve(ring, 1100, 0.02, timings(0.004))
    await trio.sleep(CONFIRM_S / 2)
    ring.world.slowdowns["b"] = 5.0
    learning.watch(ring.job.plan, ring.world.snapshot())
    await trio.sleep(CONFIRM_S)
    learning.update()
    assert learning.measured is None


async def test_passes_with_drafts_give_the_rate_with_drafts_and_no_other(ring, autojump_clock):
    first = replace(ring.job.plan, model=replace(SPEC, drafting=Drafting("small", 1, 1, 0.8)))
    ring.job.lead.amend_plan(first)
    serve(ring, 100, 0.25, timings(0.05, drafted=4, accepted=2), tokens=3)
    predicted = ring.job.plan.predicted
    assert (predicted.drafted_tokens_per_s, predicted.tokens_per_turn) == pytest.approx((12, 3))
    assert predicted.token_ms == first.predicted.token_ms


async def test_reports_of_another_number_of_stages_teach_nothing(ring, autojump_clock):
    first = ring.job.plan
    assert not serve(ring, 100, 1.0, timings(0.5, stages=1)) and ring.job.plan is first


async def test_only_prompts_of_about_the_predicted_length_give_the_first_token(ring, autojump_clock):
    for tokens, seconds in ((20, 9.0), (256, 1.012), (5000, 9.0)):
        ring.serving.passes.add_prefill(tokens, seconds)
    serve(ring, 1100, 0.02, timings(0.004))
    assert ring.job.plan.predicted.first_token_ms == pytest.approx(2012)
