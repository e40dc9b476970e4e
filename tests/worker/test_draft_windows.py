"""How long a window of drafts is, and when it leaves."""

from __future__ import annotations

import math
import random

import numpy as np
import pytest

from mesh.worker.ring.scheduling.micro_batches import MicroBatches
from mesh.worker.speculative.confidence import AcceptanceCurve, confidence
from mesh.worker.speculative.drafter import Drafter, DueResult
from topology.cost.drafts import DraftCosts, best_window, best_windows

CPUS = DraftCosts(pass_s=0.22, step_s=0.033, row_s=0.04, draft_s=0.009, row_share=1 / 3, early_rows=1.8)
GPUS = DraftCosts(pass_s=0.15, step_s=0.008, row_s=0.0006, draft_s=0.001, row_share=1 / 6)


def drafter(*confidences):
    made = Drafter([1, 2, 3])
    made.add(list(range(10, 10 + len(confidences))), confidences)
    return made


@pytest.mark.parametrize("chance", [0.0, 0.3, 0.65, 0.95])
def test_a_ring_without_capacity_gets_the_best_single_window(chance):
    found = best_windows([chance] * 16, 16, DraftCosts(0.2, math.inf, 0.01, 0.005), ready=2)
    assert found == pytest.approx(best_window(chance, 16, pass_s=0.2, row_s=0.01, ready=2, draft_s=0.005))


def test_windows_have_one_row_where_rows_are_dear_unless_drafts_are_nearly_certain():
    dear = best_windows([0.65] * 48, 48, CPUS)
    assert dear.drafts == 0 and dear.tokens == pytest.approx(1 / 0.35, rel=0.05)
    assert best_windows([0.65] * 48, 48, GPUS).drafts >= 2
    assert best_windows([0.98] * 96, 48, CPUS, ready=96).drafts >= 4


def test_a_window_takes_confident_drafts_and_ends_before_a_doubtful_one():
    costs = DraftCosts(pass_s=0.2, step_s=math.inf, row_s=0.03)
    assert drafter(0.95, 0.95, 0.95, 0.95).window(40, costs) == 4
    assert drafter(0.95, 0.95, 0.05, 0.95).window(40, costs) == 2


def test_a_step_waits_for_a_result_that_may_bring_a_correction_at_any_moment():
    assert drafter(0.4, 0.4).another(1, 40, CPUS, [DueResult(0.1, 1), DueResult(0.14, 2)]) == 1
    assert drafter(0.4, 0.4).another(1, 40, CPUS, [DueResult(0.005, 1), DueResult(0.14, 2)]) == 0


def test_nothing_follows_drafts_that_are_unlikely_to_be_accepted():
    due = [DueResult(0.1 + 0.04 * index, index + 1) for index in range(3)]
    assert drafter(0.9, 0.9).wants_draft(2, CPUS, due)
    assert not drafter(0.05, 0.05).wants_draft(2, CPUS, due)


def test_no_draft_begins_just_before_a_result_that_may_bring_a_correction():
    costs = DraftCosts(pass_s=0.22, step_s=0.12, row_s=0.2, draft_s=0.024)
    assert drafter(0.7).wants_draft(1, costs, [DueResult(0.03, 1), DueResult(0.15, 2)])
    assert not drafter(0.7).wants_draft(1, costs, [DueResult(0.002, 1), DueResult(0.12, 2)])


def test_confidence_is_the_softmax_of_the_token():
    logits = np.log(np.array([0.6, 0.3, 0.1, 1e-30], np.float32)) + 40
    assert [confidence(logits, token) for token in range(4)] == pytest.approx([0.6, 0.3, 0.1, 0], abs=1e-4)


@pytest.mark.parametrize(("claimed", "accepted"), [(0.99, 0.2), (0.02, 0.9), (0.5, 0.5)])
def test_a_draft_model_that_misjudges_itself_is_corrected(claimed, accepted):
    curve, dice = AcceptanceCurve(), random.Random(1)
    for _ in range(300):
        curve.learn(claimed, dice.random() < accepted)
    assert curve.chance(claimed) == pytest.approx(accepted, abs=0.12)


@pytest.mark.parametrize(("two_rows_s", "early_rows"), [(0.031, 0.1), (0.055, 2.5), (0.3, 3.0)])
def test_the_cost_of_a_second_row_is_measured_and_never_exceeds_a_step(two_rows_s, early_rows):
    batches = MicroBatches(3)
    batches.begin([1], 0.0)
    batches.end(1, 0.2, 0.03)
    for _ in range(20):
        batches.begin([1], 0.0, [2], 0.01, drafts_only=True)
        batches.end(1, 0.3, two_rows_s)
    assert batches.early_rows == pytest.approx(early_rows, abs=0.01)
