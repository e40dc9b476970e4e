"""Faults planted in the control plane, to show that simulations find them.

PYTHONHASHSEED=0 python -m tests.support.simulations.planted [NAME...]     the first of 200 seeds that finds each
"""

from __future__ import annotations

import logging
import math
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from unittest import mock

import trio

from mesh.app import peer
from mesh.daemon.host.fencing import Fencing
from mesh.daemon.host.hosted import HostedJobs
from mesh.daemon.host.service import PeerService
from mesh.daemon.host.supervisor import WorkerSupervisor
from mesh.daemon.jobs.rights import Rights
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner import registry
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.ring_state import RingState
from mesh.daemon.owner.succession import order
from mesh.daemon.services.any_job import AnyJob
from mesh.daemon.serving import manager, streams
from mesh.daemon.serving.request import Request
from mesh.gossip.membership.absent import Absentees
from mesh.gossip.membership.verdicts import Verdicts
from mesh.gossip.state.reconcile import Reconciler
from mesh.identity.sealing.seal import SiteSealer
from mesh.tasks.client.scheduler import TaskScheduler
from mesh.tasks.daemon.dispatcher import Dispatcher
from mesh.tasks.daemon.objects import Objects
from mesh.training.replica import ModelCopy
from mesh.worker.ring.epochs import EpochLoop
from mesh.worker.ring.scheduling.kv_cache import KVCacheManager
from mesh.worker.ring.scheduling.scheduler import Scheduler
from simulations.rehearsal.virtual import RunOutcome
from simulations.seeds.faults import Fault
from simulations.seeds.toy import of_seed
from tests.support.simulations.seeds import PINNED
from topology import Constraints

#: Small enough that a seed takes about a second of processor time.
SITES, FAULTY_S, SEEDS = 4, 40.0, 200

#: `patch(target, name)` decorates what takes the place of a function, with the original as its first argument.
Patch = Callable[[object, str], Callable[[Callable[..., object]], None]]


@dataclass(frozen=True)
class Bug:
    """`plant` plants it, and one of the checks `seen_by` finds it, the last time with the seed `seed`.

    `surely` are changes of the scenario under which nearly every seed does, whatever the timing of the control plane.
    """

    name: str
    plant: Callable[[Patch], None]
    seen_by: frozenset[str]
    seed: int
    kinds: tuple[str, ...] = ()
    changes: Mapping[str, object] = field(default_factory=dict)
    surely: Mapping[str, object] | None = None

    def finds(self, seed: int) -> bool:
        """Whether a simulation finds it."""
        with ExitStack() as planted:

            def patch(target: object, name: str) -> Callable[[Callable[..., object]], None]:
                original = getattr(target, name)

                def decorate(broken: Callable[..., object]) -> None:
                    planted.enter_context(mock.patch.object(target, name, _with(original, broken)))

                return decorate

            self.plant(patch)
            outcome = run(seed, self.kinds, **self.changes)
        return any(wrong.check in self.seen_by for wrong in outcome.wrongs)

    def first(self, seeds: Iterable[int]) -> int | None:
        """The first seed that finds it."""
        return next((seed for seed in seeds if self.finds(seed)), None)


def _with(original: Callable[..., object], broken: Callable[..., object]) -> Callable[..., object]:
    return lambda *arguments, **options: broken(original, *arguments, **options)


def run(seed: int, kinds: Sequence[str] = (), **changes: object) -> RunOutcome:
    """A small simulation, with faults of these kinds or of any. `changes` of its scenario are for every seed."""
    drawn = replace(of_seed(seed, SITES, FAULTY_S, kinds or PINNED), accounts=(), routers={}, asks_between=False)
    return replace(drawn, **changes).simulation().run()


BUGS: dict[str, Bug] = {}


def bug(
    *seen_by: str,
    seed: int = 0,
    kinds: tuple[str, ...] = (),
    surely: Mapping[str, object] | None = None,
    **changes: object,
) -> Callable[[Callable[[Patch], None]], None]:
    """Add a bug to `BUGS`. `kinds`: only such faults can show it. `changes` are what the scenario needs for it."""

    def add(plant: Callable[[Patch], None]) -> None:
        BUGS[plant.__name__] = Bug(plant.__name__, plant, frozenset(seen_by), seed, kinds, changes, surely)

    return add


def pinned(gib: float, *faults: Fault) -> dict[str, object]:
    """The changes for just these faults, at three sites of this size. The seed still draws distances and requests."""
    sites = {"memory_gib": dict.fromkeys(("s0", "s1", "s2"), gib), "faulty_s": max(each.ends_s for each in faults) + 1}
    return {**sites, "faults": faults, "users": 1, "trains": False, "tasks": False, "poisons": False, "constraints": {}}


@bug("tokens_are_exact", seed=1)
def tokens_are_numbered_one_off_after_a_recovery(patch):
    @patch(Request, "start_message")
    def start_message(original, self, *arguments):
        message = original(self, *arguments)
        message.prompt_tokens += bool(self.tokens)
        return message


@bug("tokens_are_exact", seed=9)
def a_stream_begins_anew_at_another_peer(patch):
    @patch(streams, "_unless_received")
    def unless_received(original, event, known):
        return event


@bug("tokens_are_exact")
def the_scheduler_sends_another_draft_token_than_is_verified(patch):
    @patch(Scheduler, "_decode")
    def decode(original, self):
        planned = original(self)
        if planned is not None and len(planned.tokens) > 1 and planned.step.drafts[:1] > [[]]:
            planned.tokens[1] += 1
        return planned


@bug("tokens_are_exact", "workers_have_no_bugs")
def a_cached_prefix_is_matched_one_token_too_far(patch):
    @patch(KVCacheManager, "fork")
    def fork(original, self, seq):
        found = original(self, seq)
        return found and found._replace(position=min(found.position + 1, len(seq.tokens) - 1))


@bug("breaks_are_bounded", poisons=True)
def a_poisoned_request_is_replayed_for_ever(patch):
    @patch(manager, "count_break")
    def count_break(original, requests, **kind):
        return []


@bug("one_worker_a_shard", surely=pinned(6, Fault("freeze", 10, 6, ("s1",), 0), Fault("freeze", 18, 6, ("s2",), 0)))
def a_recovery_raises_no_epoch(patch):
    @patch(RingState, "begin_epoch")
    def begin_epoch(original, self, plan):
        counter = self.counter
        original(self, plan)
        self.counter = counter or self.counter


@bug(
    "old_epochs_are_refused",
    "one_worker_a_shard",
    "tokens_are_exact",
    seed=2,
    surely=pinned(6, Fault("cut", 10, 12, ("s0",), 0)),
)
def peers_and_workers_obey_old_epochs(patch):
    @patch(HostedJobs, "admit")
    def admit(original, self, request):
        if (job := self.find(request)) is None:
            return original(self, request)
        job.epoch = request.epoch.counter, request.epoch.owner
        return job

    @patch(Fencing, "claim")
    async def claim(original, self, request):
        self._jobs.obey(request, trio.current_time())

    @patch(EpochLoop, "_fence")
    def fence(original, self, epoch):
        if epoch != self.epoch:
            self._reset("superseded")
            self.epoch = epoch


# A site has to stand still for the moment in which its neighbour's worker ends. Seeds seldom draw that.
@bug(
    "failures_are_of_their_epoch",
    **pinned(4, Fault("freeze", 12, 0.5, ("s2",), 0), Fault("kill_worker", 12, 0, ("s1",))),
)
def a_stale_failure_is_believed(patch):
    @patch(LiveEpoch, "_on_event")
    def on_event(original, self, site, event):
        if event.HasField("failure"):
            event.epoch.counter, event.epoch.owner = self.epoch
        original(self, site, event)


@bug("nothing_is_left", seed=20)
def workers_outlive_their_owner(patch):
    @patch(PeerService, "__init__")
    def begin(original, self, *arguments, **options):
        original(self, *arguments, **options)
        self.cache.lease_s = math.inf


@bug("nothing_is_left", "users_are_served", seed=1)
def ended_jobs_keep_their_memory(patch):
    @patch(HostedJobs, "drop")
    def drop(original, self, job):
        pass

    @patch(WorkerSupervisor, "end_job")
    async def end(original, self, job, keep):
        reserved = dict(job.reserved_bytes)
        await original(self, job, keep)
        job.reserved_bytes.update(reserved)


@bug("owners_are_lost_before_they_are_succeeded", seed=9, kinds=("cut:link", "one_way"))
def a_successor_takes_over_whoever_hears_the_owner(patch):
    @patch(MeshView, "owns")
    async def owns(original, self, site, job):
        return False


@bug("one_owner_a_job", kinds=("cut:half", "cut"), surely=pinned(12, Fault("cut", 10, 10, ("s0",))))
def an_owner_keeps_a_job_that_was_taken_over(patch):
    @patch(Registry, "give_up")
    def give_up(original, self, job):
        pass


@bug("views_agree", "messages_are_bounded", "errors_are_clear", seed=4)
def a_site_does_not_refute_its_death(patch):
    @patch(Verdicts, "_refute")
    def refute(original, self, now):
        pass


@bug("views_agree")
def members_never_compare_what_they_know(patch):
    @patch(Reconciler, "open_exchange")
    def open_exchange(original, self, site, theirs, now):
        return []


@bug("views_agree", seed=4)
def lost_members_are_called_once(patch):
    @patch(Absentees, "_schedule_ping")
    def schedule_ping(original, self, absent, due_s):
        if absent.delay_s == self._local.timing.retry_first_s:
            original(self, absent, due_s)

    @patch(Absentees, "_ping_seed")
    def ping_seed(original, self, seed, now):
        if seed.delay_s == self._local.timing.retry_first_s:
            original(self, seed, now)


@bug("nonces_are_used_once", seed=7)
def a_restart_goes_on_under_the_former_key(patch):
    @patch(SiteSealer, "__init__")
    def begin(original, self, *arguments, **options):
        original(self, *arguments, **options)
        self._boot = bytes(8)


@bug("rounds_count_once", seed=15, kinds=("kill_worker", "kill", "lose"), trains=True)
def a_site_that_was_lost_learns_its_data_again(patch):
    @patch(ModelCopy, "adopt")
    def adopt(original, self, state):
        original(self, state)
        self._learner.position = 0


@bug("tasks_end_once", tasks=True)
def data_that_has_to_stay_is_sent(patch):
    @patch(Objects, "may_leave")
    def may_leave(original, self, user, digest):
        self.find(user, digest).stays = False
        return original(self, user, digest)

    @patch(TaskScheduler, "_demand")
    def demand(original, self, work):
        found = original(self, work)
        return found._replace(data=[datum._replace(movable=True) for datum in found.data])


@bug("tasks_end_once", tasks=True)
def a_result_is_told_for_another_task(patch):
    @patch(Dispatcher, "ended")
    def ended(original, self, process, *arguments):
        process.tasks.rotate()
        return original(self, process, *arguments)


@bug("wanted_models_answer_everyone", **pinned(6, Fault("kill_worker", 9, 0, ("s1",))))
def a_peer_knows_no_job_of_another(patch):
    @patch(AnyJob, "site_of")
    def site_of(original, self, job):
        return None


@bug("private_jobs_stay_private", **pinned(6, Fault("kill_worker", 9, 0, ("s1",))))
def every_job_is_open_to_members(patch):
    @patch(Rights, "is_for_members")
    def is_for_members(original, self, *, is_open):
        return True


@bug("requests_have_the_right", **pinned(6, Fault("lose", 12, 15, ("s0",))))
def a_successor_takes_the_job_for_its_own_account(patch):
    @patch(Registry, "resume")
    def resume(original, self, *arguments):
        job = original(self, *arguments)
        job.rights.submitter = f"local@{job.owner}"
        return job


@bug("evictions_follow_rank", **pinned(6, Fault("kill_worker", 20, 0, ("s1",))) | {"users": 3})
def a_submitted_job_yields_like_a_model_that_nobody_holds(patch):
    @patch(peer, "_entry")
    def entry(original, *arguments):
        return original(*arguments) | {"priority": -1}

    @patch(registry, "verdict_on")
    def verdict_on(original, claim, **asking):
        return original(claim._replace(priority=asking["priority"] - 1, owner=asking["owner"]), **asking)


@bug(
    "jobs_stay_where_they_may",
    **pinned(6, Fault("kill_worker", 9, 0, ("s1",))) | {"constraints": {"exclude_sites": "s2"}},
)
def successors_ignore_the_constraints(patch):
    @patch(order, "placement")
    def placement(original, snapshot, asked):
        return original(snapshot, Constraints())


def main() -> int:
    """Returns 0 only if each was found."""
    logging.disable(logging.CRITICAL)
    missed = 0
    for name in sys.argv[1:] or BUGS:
        began_s = time.process_time()
        seed = BUGS[name].first(range(SEEDS))
        missed += seed is None
        print(f"{'none' if seed is None else seed:>4}  {time.process_time() - began_s:4.0f} s  {name}", flush=True)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
