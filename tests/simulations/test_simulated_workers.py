"""The real step loops in the simulator: their rarer paths are taken, and change no token."""

from __future__ import annotations

from unittest import mock

from mesh.worker.ring.scheduling.scheduler import Scheduler
from simulations.seeds.faults import Fault
from simulations.seeds.toy import Scenario


def figures_of(memory_gib, fault, **constraints):
    """Of a run with long answers, in which nothing may be wrong and no request may fail."""
    sites = {f"s{number}": gib for number, gib in enumerate(memory_gib)}
    scenario = Scenario(1, sites, (fault,), users=1, faulty_s=fault.ends_s + 1, tokens=300, constraints=constraints)
    outcome = scenario.simulation().run()
    assert not outcome.wrongs and not outcome.figures["failed"]
    return outcome.figures


def test_a_mirror_takes_over_in_the_middle_of_an_answer_with_draft_tokens():
    figures = figures_of((6, 6, 6), Fault("kill", 10, 1, ("s1",)), standbys=1, mirror=True)
    assert figures["mirrors"] and figures["resumptions"] and figures["accepted_drafts"]


def test_layers_migrate_away_from_a_site_that_is_drained():
    assert figures_of((8, 8, 4), Fault("drain", 12, 5, ("s1",)))["migrations"]


def test_requests_that_outgrow_the_kv_cache_are_preempted_and_finish():
    with mock.patch.object(Scheduler, "_preempt", autospec=True, side_effect=Scheduler._preempt) as preempt:
        figures_of((6, 6), Fault("crowd", 1, 8, (), 0.2), context=400, concurrency=1)
    assert preempt.called
