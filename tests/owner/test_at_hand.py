"""The candidates that a ring has as soon as its epoch has failed."""

from dataclasses import replace

import pytest

from mesh.daemon.jobs.peers import LoadedShard
from mesh.daemon.owner.deployment.deploy import EpochSpec
from mesh.daemon.owner.deployment.detours import Better, Move
from mesh.daemon.owner.deployment.holdings import Holdings
from mesh.daemon.owner.deployment.outcomes import (
    DeployFailure,
    PlanChange,
    RingLoss,
    ShardFailed,
    StaleHoldings,
)
from mesh.daemon.owner.planning.capacity import turn_s
from mesh.daemon.owner.proposals.at_hand import EndedEpoch, at_hand
from mesh.daemon.owner.timing import GOSSIP_S
from mesh.errors import PeerUnreachable
from mesh.wire.v1 import peer_pb2
from tests.support.owner.plans import plan, shard
from topology.plan import Standby

#: A ring over a and b, with a standby at c for b's stage.
PLAN = replace(plan((0, 3, shard("a")), (3, 6, shard("b"))), standbys=(Standby("c", "cpu0", 1, 0, 1),))
PROMOTED = PLAN.taken_over_by(PLAN.standbys[0])
OTHER = plan((0, 6, shard("d")))
MOVE = Move({("a", "b"): Better("c")}, may_wait=False)
HELD = {"a/cpu0": LoadedShard({"tcp": b"a"}, [], []), "c/cpu0": LoadedShard({"tcp": b"c"}, [], [])}
A, B = frozenset("a"), frozenset("b")
SILENT = ShardFailed("b", PeerUnreachable("silent"))
REUSE = EpochSpec(reuse_channels=True)


def ended(**facts):
    return replace(EndedEpoch(7, EpochSpec(), PLAN, PLAN, Holdings(PLAN)), **facts)


def reported():
    holdings = Holdings(PLAN)
    for worker, loaded in HELD.items():
        holdings.addresses[worker] = loaded.addresses
        holdings.take(worker, peer_pb2.HoldsEvent())
    return holdings


CASES = {
    "a smaller plan opens channels anew, and still tries the new path": (
        PlanChange(OTHER),
        ended(spec=EpochSpec(move=MOVE, reuse_channels=True)),
        [(OTHER, EpochSpec(move=MOVE))],
    ),
    "a smaller plan during a fast failover keeps the channels, but asks the workers": (
        PlanChange(OTHER),
        ended(spec=EpochSpec(holdings=HELD)),
        [(OTHER, REUSE)],
    ),
    "a refused fast failover is tried again the slow way": (
        StaleHoldings(SILENT),
        ended(spec=EpochSpec(holdings=HELD)),
        [(PLAN, replace(REUSE, refused_counter=7))],
    ),
    "a standby replaces a lost site": (RingLoss("lost", B), ended(lost_sites=B), [(PROMOTED, REUSE)]),
    "a standby replaces a failed worker": (RingLoss("died", replaceable_worker="b/cpu0"), ended(), [(PROMOTED, REUSE)]),
    "workers that have reported what they hold are not asked": (
        RingLoss("lost", B),
        ended(lost_sites=B, holdings=reported()),
        [(PROMOTED, replace(REUSE, holdings=HELD))],
    ),
    "workers that have not reported a live request are asked": (
        RingLoss("lost", B),
        ended(lost_sites=B, holdings=reported(), computed={"request": 5}),
        [(PROMOTED, REUSE)],
    ),
    "a site without a standby takes a new plan": (RingLoss("lost", A), ended(lost_sites=A), []),
    "a standby at a site that was lost before takes nothing over": (
        RingLoss("lost", B),
        ended(lost_sites=frozenset("bc")),
        [],
    ),
    "a standby that has failed takes nothing over": (
        RingLoss("lost", B),
        ended(lost_sites=B, final_plan=replace(PLAN, standbys=())),
        [],
    ),
    "a failed deployment takes a new plan": (DeployFailure(SILENT), ended(spec=REUSE), []),
    "a standby replaces a site that a failover finds gone": (
        DeployFailure(SILENT, B),
        ended(was_failover=True, lost_sites=B),
        [(PROMOTED, EpochSpec())],
    ),
    "a move goes on after the loss of a site that it leaves": (
        RingLoss("lost", A),
        ended(lost_sites=A, target=OTHER),
        [(OTHER, REUSE)],
    ),
    "a standby and the target of a move are both candidates": (
        RingLoss("lost", B),
        ended(lost_sites=B, target=OTHER),
        [(PROMOTED, REUSE), (OTHER, REUSE)],
    ),
    "a move goes on after the death of a worker that it leaves": (
        RingLoss("died", accused_worker="a/cpu0"),
        ended(target=OTHER),
        [(OTHER, REUSE)],
    ),
    "a move is given up after the death of a worker that it keeps": (
        RingLoss("died", accused_worker="a/cpu0"),
        ended(target=PROMOTED),
        [],
    ),
    "a path that fails leaves the plan as it is": (
        DeployFailure(SILENT),
        ended(spec=EpochSpec(move=MOVE)),
        [(PLAN, EpochSpec())],
    ),
    "a site that is lost during a change of paths takes a new plan": (
        DeployFailure(SILENT, B),
        ended(spec=EpochSpec(move=MOVE), lost_sites=B),
        [],
    ),
}


@pytest.mark.parametrize(("outcome", "epoch", "expected"), CASES.values(), ids=CASES)
def test_the_candidates_after_a_failure(outcome, epoch, expected):
    assert [(each.plan, spec) for each, spec in at_hand(outcome, epoch).candidates.items()] == expected


@pytest.mark.parametrize(
    ("loss", "spec"),
    [
        pytest.param(RingLoss("lost", A), REUSE, id="a lost site"),
        pytest.param(RingLoss("silent", hung_worker="a/cpu0"), replace(REUSE, restart_worker="a/cpu0"), id="a hang"),
        pytest.param(RingLoss("stalled"), EpochSpec(), id="no culprit"),
    ],
)
def test_a_new_plan_reuses_only_what_cannot_be_at_fault(loss, spec):
    assert at_hand(loss, ended(lost_sites=loss.sites)).spec == spec


def test_jobs_that_lost_a_race_for_memory_try_again_at_different_times():
    pauses_s = {turn_s(job, 7) for job in "abcd"}
    assert len(pauses_s) == 4 and all(0 <= pause_s <= GOSSIP_S for pause_s in pauses_s)
