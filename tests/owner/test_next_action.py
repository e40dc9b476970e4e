"""What follows each outcome of an epoch."""

from dataclasses import replace

import pytest

from mesh.daemon.jobs.peers import LoadedShard
from mesh.daemon.owner.deployment.deploy import EpochSpec
from mesh.daemon.owner.deployment.detours import Better, Move
from mesh.daemon.owner.deployment.holdings import Holdings
from mesh.daemon.owner.deployment.outcomes import (
    DeployFailure,
    PathChange,
    PlanChange,
    RingLoss,
    ShardFailed,
    StaleHoldings,
)
from mesh.daemon.owner.next_action import EndedEpoch, FailJob, Recover, StartEpoch, WaitForCapacity, next_action
from mesh.daemon.owner.planning.capacity import RACE_S
from mesh.daemon.owner.planning.losses import LossVerdict
from mesh.errors import JobFailed, ModelError, PeerUnreachable, PlanError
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
SILENT, FULL = ShardFailed("b", PeerUnreachable("silent")), ShardFailed("b", PlanError("full"))
BAD_MODEL, TOO_OFTEN = ShardFailed("b", ModelError("bad")), JobFailed("too often")


def ended(**facts):
    return replace(EndedEpoch("j", 7, EpochSpec(), PLAN, PLAN, Holdings(PLAN)), **facts)


def reported():
    holdings = Holdings(PLAN)
    for worker, loaded in HELD.items():
        holdings.addresses[worker] = loaded.addresses
        holdings.take(worker, peer_pb2.HoldsEvent())
    return holdings


CASES = {
    "a migration keeps the open channels": (
        PlanChange(OTHER),
        ended(spec=EpochSpec(PLAN, move=MOVE)),
        StartEpoch(EpochSpec(OTHER, reuse_channels=True)),
    ),
    "a resize during a deployment opens channels anew, and still tries the new path": (
        PlanChange(OTHER),
        ended(was_ready=False, spec=EpochSpec(PLAN, move=MOVE, reuse_channels=True)),
        StartEpoch(EpochSpec(OTHER, move=MOVE)),
    ),
    "a resize during a fast failover keeps the channels, but asks the workers": (
        PlanChange(OTHER),
        ended(was_ready=False, spec=EpochSpec(PLAN, holdings=HELD)),
        StartEpoch(EpochSpec(OTHER, reuse_channels=True)),
    ),
    "a better path keeps the plan": (
        PathChange(MOVE),
        ended(),
        StartEpoch(EpochSpec(PLAN, move=MOVE, reuse_channels=True), renew_plan=True),
    ),
    "a refused fast failover is tried again the slow way, and counts as no recovery": (
        StaleHoldings(SILENT),
        ended(was_ready=False, spec=EpochSpec(PLAN, holdings=HELD)),
        StartEpoch(EpochSpec(PLAN, reuse_channels=True, refused_counter=7)),
    ),
    "a standby replaces a lost site": (
        RingLoss("lost", B),
        ended(lost_sites=B),
        Recover(EpochSpec(PROMOTED, reuse_channels=True), "lost"),
    ),
    "a standby replaces a failed worker": (
        RingLoss("died", replaceable_worker="b/cpu0"),
        ended(),
        Recover(EpochSpec(PROMOTED, reuse_channels=True), "died"),
    ),
    "workers that have reported what they hold are not asked": (
        RingLoss("lost", B),
        ended(lost_sites=B, holdings=reported()),
        Recover(EpochSpec(PROMOTED, holdings=HELD, reuse_channels=True), "lost"),
    ),
    "workers that have not reported a live request are asked": (
        RingLoss("lost", B),
        ended(lost_sites=B, holdings=reported(), computed={"request": 5}),
        Recover(EpochSpec(PROMOTED, reuse_channels=True), "lost"),
    ),
    "a site without a standby takes a new plan": (
        RingLoss("lost", A),
        ended(lost_sites=A),
        Recover(EpochSpec(reuse_channels=True), "lost"),
    ),
    "a standby at a site that was lost before takes nothing over": (
        RingLoss("lost", B),
        ended(lost_sites=frozenset("bc")),
        Recover(EpochSpec(reuse_channels=True), "lost"),
    ),
    "a standby that has failed takes nothing over": (
        RingLoss("lost", B),
        ended(lost_sites=B, final_plan=replace(PLAN, standbys=())),
        Recover(EpochSpec(reuse_channels=True), "lost"),
    ),
    "a worker that hangs is restarted": (
        RingLoss("silent", hung_worker="a/cpu0"),
        ended(),
        Recover(EpochSpec(reuse_channels=True, restart_worker="a/cpu0"), "silent"),
    ),
    "a loss that nothing explains opens all channels anew, after its pause": (
        RingLoss("stalled"),
        ended(verdict=LossVerdict(2.0)),
        Recover(EpochSpec(), "stalled", 2.0),
    ),
    "a failed deployment takes a new plan": (
        DeployFailure(SILENT),
        ended(was_ready=False, spec=EpochSpec(PLAN, reuse_channels=True), verdict=LossVerdict(0.5)),
        Recover(EpochSpec(), "silent", 0.5),
    ),
    "a standby replaces a site that a failover finds gone": (
        DeployFailure(SILENT, B),
        ended(was_ready=False, was_failover=True, lost_sites=B),
        Recover(EpochSpec(PROMOTED), "silent"),
    ),
    "a move goes on after the loss of a site that it leaves": (
        RingLoss("lost", A),
        ended(lost_sites=A, target=OTHER),
        Recover(EpochSpec(OTHER, reuse_channels=True), "lost"),
    ),
    "a move goes on after the death of a worker that it leaves": (
        RingLoss("died", accused_worker="a/cpu0"),
        ended(target=OTHER),
        Recover(EpochSpec(OTHER, reuse_channels=True), "died"),
    ),
    "a move is given up after the death of a worker that it keeps": (
        RingLoss("died", accused_worker="a/cpu0"),
        ended(target=PROMOTED),
        Recover(EpochSpec(), "died"),
    ),
    "a path that fails leaves the plan as it is": (
        DeployFailure(SILENT),
        ended(was_ready=False, spec=EpochSpec(PLAN, move=MOVE)),
        Recover(EpochSpec(PLAN), "silent"),
    ),
    "a site that is lost during a change of paths takes a new plan": (
        DeployFailure(SILENT, B),
        ended(was_ready=False, spec=EpochSpec(PLAN, move=MOVE), lost_sites=B),
        Recover(EpochSpec(), "silent"),
    ),
    "a job that has served waits for memory": (
        DeployFailure(FULL),
        ended(was_ready=False, verdict=LossVerdict(fatal=FULL)),
        WaitForCapacity(FULL.error),
    ),
    "a job that may not wait fails for memory": (
        DeployFailure(FULL),
        ended(was_ready=False, may_wait=False, verdict=LossVerdict(fatal=FULL)),
        FailJob(FULL),
    ),
    "no job waits for a bad model": (
        DeployFailure(BAD_MODEL),
        ended(was_ready=False, verdict=LossVerdict(fatal=BAD_MODEL)),
        FailJob(BAD_MODEL),
    ),
    "a ring that breaks too often fails, even with a standby": (
        RingLoss("lost", B),
        ended(lost_sites=B, verdict=LossVerdict(fatal=TOO_OFTEN)),
        FailJob(TOO_OFTEN),
    ),
}


@pytest.mark.parametrize(("outcome", "epoch", "action"), CASES.values(), ids=CASES)
def test_what_follows_an_epoch(outcome, epoch, action):
    assert next_action(outcome, epoch) == action


def test_jobs_that_lost_a_race_for_memory_try_again_at_different_times():
    pauses_s = {next_action(DeployFailure(FULL), ended(job=job, verdict=LossVerdict(1.0))).pause_s for job in "abcd"}
    assert len(pauses_s) == 4
    assert all(1.0 <= pause_s <= 1.0 + RACE_S for pause_s in pauses_s)
