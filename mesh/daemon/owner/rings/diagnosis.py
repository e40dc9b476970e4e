"""Finds out why an epoch has failed, counts that against its likely cause, and proposes the candidates at hand.

Two kinds of failure are told apart. After a *loss* of a site, a worker or a channel, the ring recovers on what is left.
A *crash* is a worker's death before it has ever answered, which suggests that the plan itself cannot run. If it
repeats, the ring does without the option or the device that `crashes` suspects.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import trio

from mesh.daemon.owner.crashes import DEVICE, GROUP, Crash
from mesh.daemon.owner.decision.ranking import Patience
from mesh.daemon.owner.deployment.deploy import EpochSpec
from mesh.daemon.owner.deployment.detours import Detours
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.outcomes import (
    DeployFailure,
    Failure,
    Loss,
    PlanChange,
    RingLoss,
    ShardFailed,
    StaleHoldings,
)
from mesh.daemon.owner.deployment.readiness import loading_target, with_reported_standbys
from mesh.daemon.owner.planning.capacity import turn_s
from mesh.daemon.owner.planning.losses import LossVerdict
from mesh.daemon.owner.proposals.at_hand import AtHand, EndedEpoch, at_hand, given
from mesh.daemon.owner.proposals.replacements import Replacements
from mesh.daemon.owner.proposals.ring_context import RingContext
from mesh.daemon.owner.recovery import Recovery
from mesh.errors import DeadlineExceeded, PeerUnreachable, PlanError, WorkerError, is_device_fault, is_without_source
from mesh.protocol.job_states import JobState
from topology.plan import Plan
from topology.slots import device_of

logger = logging.getLogger(__name__)


class Findings(NamedTuple):
    """How an epoch has failed. `EndedEpoch` explains the two plans."""

    outcome: Failure
    crash: Crash | None
    final_plan: Plan
    target: Plan | None


class Diagnosis:
    """The failures of one ring. `drop_draft()` has its next epochs run without the draft model."""

    def __init__(
        self, context: RingContext, replacements: Replacements, detours: Detours, drop_draft: Callable[[], None]
    ) -> None:
        self._context = context
        self._ring = context.ring
        self._serving = context.serving
        self._planning = context.planning
        self._losses = context.losses
        self._replacements = replacements
        self._detours = detours
        self._drop_draft = drop_draft

    async def examine(self, live: LiveEpoch, spec: EpochSpec, failure: ShardFailed | RingLoss) -> Findings:
        """Examine a failed epoch while its tasks still run: only then do its mirrors and its target count."""
        ring, view = self._ring, self._context.view
        outcome = await self._of_shard(failure, live, spec) if isinstance(failure, ShardFailed) else failure
        crash = await self._crash_of(live, outcome)
        if isinstance(outcome, Loss) and crash is None:
            recovery = Recovery(ring.counter + 1, outcome.reason, tuple(sorted(outcome.sites)), live.detection())
            ring.recovery_log.begin(live.plan, recovery, trio.current_time())
            outcome = replace(outcome, is_external=await self._is_external(live, outcome))
        final_plan = with_reported_standbys(
            view, ring.id, ring.standbys.with_mirrors(ring.plan or live.plan, ready=True)
        )
        return Findings(outcome, crash, final_plan, loading_target(view, ring.id, ring.target))

    async def conclude(self, live: LiveEpoch, spec: EpochSpec, findings: Findings) -> EpochSpec:
        """Record the suspicions after a failure, and propose its candidates. Returns what a new plan would reuse."""
        ring, (outcome, crash, final_plan, target) = self._ring, findings
        verdict, found = LossVerdict(), None
        if isinstance(outcome, Loss) and crash is not None:
            verdict, found = await self._count_crash(crash, outcome, live, spec)
        elif isinstance(outcome, Loss):
            verdict = await self._count_loss(outcome, spec)
        if verdict.fatal is not None:
            self._replacements.note_exhaustion(verdict.fatal)
            return EpochSpec()
        now, pause_s = trio.current_time(), verdict.pause_s
        if found is None:
            ended = EndedEpoch(
                counter=ring.counter,
                spec=spec,
                plan=live.plan,
                final_plan=ring.standbys.without_failed(final_plan),
                holdings=live.holdings,
                computed=self._serving.computed(),
                was_failover=ring.is_failing_over or spec.holdings is not None,
                lost_sites=self._losses.sites(now),
                keeps_plan=verdict.keeps_plan,
                target=target,
            )
            found = at_hand(outcome, ended)
        if isinstance(outcome, Loss) and crash is None:
            ring.is_failing_over = bool((ring.wanted.mirror or ring.standbys.mirrors) and found.candidates)
            ring.has_to_move |= not found.candidates
            ring.note_loss(outcome.reason)
            if isinstance(outcome, DeployFailure) and isinstance(outcome.shard.error, PlanError):
                pause_s += turn_s(ring.id, ring.counter)  # other jobs have lost the same race for memory
        elif ring.has_served:
            ring.transition(JobState.RECOVERING)
        self._context.shared.control.on_change()
        self._losses.pause(now, pause_s)
        self._propose(found)
        return found.spec

    def _propose(self, found: AtHand) -> None:
        context = self._context
        for candidate, spec in found.candidates.items():
            plan, wait_s = self._ring.standbys.without_mirrors(candidate.plan), 0.0
            if len(found.candidates) > 1 and not spec.holdings:  # a lone candidate waits for no estimate
                wait_s = context.time_to_serve.of(context.view.recent(), plan).wait_s
            context.candidates.add(replace(candidate, plan=plan, wait_s=wait_s), spec)

    async def _of_shard(self, failure: ShardFailed, live: LiveEpoch, spec: EpochSpec) -> Failure:
        """Decide why a shard failed to start, and return that as the epoch's outcome.

        The outcome is a `PlanChange` if smaller KV caches or dropping the draft model may help. It is `StaleHoldings`
        if a fast failover was refused although the shard's site answers. Otherwise it is a `DeployFailure`.
        """
        if is_device_fault(failure.error):
            if failure.worker not in live.groups:  # else its GPUs may be sound one by one
                self._ring.feedback.note_refusal(failure.worker, failure.error)
            return DeployFailure(failure)
        if isinstance(failure.error, PlanError) and (smaller := self._planning.sizing.shrunk(live.plan)) is not None:
            return PlanChange(smaller)  # it may have lacked only the memory that it took by default
        unreachable = await live.unreachable_sites({failure.site} - {""})
        if spec.holdings and not unreachable:
            logger.info("job %s asks its workers what they hold: %s", self._ring.id, failure)
            return StaleHoldings(failure)
        model = self._context.model()
        if not unreachable and (undrafted := await self._planning.without_failed_draft(model, live.plan, failure)):
            self._drop_draft()
            return PlanChange(undrafted)
        return DeployFailure(failure, unreachable, suspects_requests=live.broke_under_requests and not unreachable)

    async def _crash_of(self, live: LiveEpoch, outcome: Failure) -> Crash | None:
        """Return the crash that ended an epoch, or None if it ended in another way. See `crashes`."""
        crashes = self._ring.crashes
        if isinstance(outcome, Loss) and (failure := await live.group_failure(outcome)):
            return failure
        is_early = live.is_loading or (self._serving.live and not crashes.is_proven(live.plan))
        if not (is_early and isinstance(outcome, Loss)) or outcome.sites:
            return None
        death = await live.first_death()
        return death if death and crashes.counts(death, live.plan, is_loading=live.is_loading) else None

    async def _is_external(self, live: LiveEpoch, loss: Loss) -> bool:
        """Whether a loss had an outside cause, and so does not count against requests that may be breaking the ring.

        Finding that out can take a second, so the answer is simply False unless some request is under suspicion.
        """
        if not self._serving.has_suspect or loss.sites or self._losses.is_nearly_exhausted:
            return False
        return await live.broke_from_outside(loss)

    async def _count_crash(
        self, crash: Crash, loss: Loss, live: LiveEpoch, spec: EpochSpec
    ) -> tuple[LossVerdict, AtHand]:
        """Count a crash. The candidate is the same plan, or one without the suspect if the crash has repeated."""
        ring, crashes, model = self._ring, self._ring.crashes, self._context.model()
        again = AtHand({given(live.plan): EpochSpec()}, EpochSpec())
        ring.is_interrupted = False
        ring.transition(JobState.RECOVERING if ring.has_served else ring.state)
        self._context.shared.control.on_change()
        if not crashes.repeats(ring.id, crash):
            return await self._count_loss(loss, spec), again
        if fallback := await self._planning.without_suspect(model, live.plan, crash, has_served=ring.has_served):
            # A group is given up at its first failure, which clears no request: a poison request may have caused it.
            # Nor does a device, or a poison request would be followed from device to device, with two loads on each.
            suspect, _ = crashes.fallbacks.taken[-1]
            is_explained = suspect.kind not in (GROUP, DEVICE) or live.is_loading
            if is_explained:
                self._serving.acquit()
            await self._serving.lost(loss.reason, blameless=is_explained)
            self._losses.note_fallback()
            following = EpochSpec(failed_group=crash) if crash.ending == GROUP else EpochSpec(ends_workers=True)
            return LossVerdict(), AtHand({given(fallback): following}, following)
        if crash.is_external:  # the memory may come free
            return await self._count_loss(loss, spec), again
        explanation = crashes.dead_end(crash, live.plan, ring.wanted)
        if live.is_loading:
            crashes.pardon(ring.id)
            return LossVerdict(fatal=ShardFailed("", WorkerError(explanation))), again
        # One request may be the cause after all, so the requests get the error, and the job stays.
        verdict = await self._count_loss(RingLoss(explanation), spec)
        if all(request.is_finished for request in self._serving.live):
            crashes.pardon(ring.id)
        return verdict, again

    async def _count_loss(self, loss: Loss, spec: EpochSpec) -> LossVerdict:
        """Count a ring's failure against the sites, requests or network paths that may have caused it.

        The verdict says how long to pause, or that this was one loss too many. A loss is *excused* if its likely
        cause has just been removed.
        """
        without = f" without {', '.join(sorted(loss.sites))}" if loss.sites else ""
        logger.warning("job %s continues%s: %s", self._ring.id, without, loss.reason)
        now = trio.current_time()
        if isinstance(loss, DeployFailure):
            return await self._count_deploy_failure(loss, spec, now)
        if not loss.blameless and self._ring.plan is not None:
            self._planning.drafts.note_break(self._context.model(), self._ring.plan)
        was_poison = await self._serving.lost(loss.reason, blameless=loss.blameless, is_external=loss.is_external)
        return self._losses.note(loss, now, excused=was_poison)

    async def _count_deploy_failure(self, loss: DeployFailure, spec: EpochSpec, now: float) -> LossVerdict:
        """Do the work of `_count_loss` for an epoch that never came to serve."""
        ring, error = self._ring, loss.shard.error
        has_progressed = ring.fetched_in == ring.counter
        is_dropout = has_progressed and isinstance(error, PeerUnreachable | DeadlineExceeded)
        ring.is_interrupted = is_dropout or bool(ring.fetched_in and (loss.sites or is_without_source(error)))
        if ring.is_interrupted and has_progressed:
            self._losses.note_wait()  # an attempt that has fetched weights does not count as a failure
        self._planning.note_deployment(loss.shard)
        ring.dials.clear()  # a site that could open connections before may not be able to any more
        if spec.move is not None and not loss.sites:
            self._detours.failed(spec.move, now)
        was_poison = False
        if loss.suspects_requests:
            was_poison = await self._serving.lost(loss.reason, blameless=False, is_external=loss.is_external)
        excused = was_poison or is_device_fault(error)  # the next plan leaves a faulty device out
        verdict = self._losses.note(loss, now, excused=excused, persists=ring.patience >= Patience.FOR_ERRORS)
        if device_of(loss.shard.worker) in {*ring.feedback.faulty, *self._losses.refusing_devices}:
            ring.crashes.note_bad_device(loss.shard.worker)
        return verdict
