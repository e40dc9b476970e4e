"""When a job waits, when it fetches weights, and when it switches to another plan. Pure.

A large model takes hours to cross a home line, so the fastest plan is often not the one that answers first.

Terms:

- A *ring* is one pipeline that serves the model. A job's further rings are *replicas*.
- A *transfer* fetches weights to a site's disk. A *load* reads them from that disk into a worker.
- A plan's *wait* is the time until it serves. All times come from `topology.weights.estimate`.
- A wait is *clearly shorter* than another if the other exceeds 1.1 times it, plus 1 s. It is *much shorter* if the
  other exceeds 1.6 times it, plus 1 s. Transfers need the wider margin, because measurements of one line vary.
- After a site is lost, the *survivors* are the ring's other workers, and the *replacement* is the new plan.
- A *fallback plan* is a replacement that is chosen before the loss. Its weights on disk are *spare copies*.
- A *member* is any user but a guest. A *gated* model is one that Hugging Face gives only to users who have accepted its
  terms. Weights are *withheld* if they match their site's setting `withhold`.

Rules:

1. A ring that can serve never stops for a transfer. For a move or a longer context, the weights go to disk first, and
   the ring switches afterwards. Nobody waits meanwhile, so the transfer only has to pay within a week. But a job loses
   a site at once if that site is paused, stopped or excluded.
2. While users wait, the job takes a slower plan if that saves more waiting than it loses in ten minutes of serving. So
   a plan that serves a minute sooner may be a tenth slower. After a loss, a *stopgap* may be any slower, if it would
   finish a typical request in a much shorter time, and 10 s sooner. The job fetches the faster plan's weights while the
   stopgap serves, so a job with `rebalance=false` takes none but the devices that it has had, and stays there.
   A ring that has dropped a constraint, and breaks without losing a worker, is a stopgap too.
   A stopgap may also have less than the job's `context`.
   The job keeps such a stopgap while the plan with the whole context would *crawl*: take ten times as long for a
   typical request, as tensor parallelism across an ocean does. A long text would take hours there.
3. After a loss, the replacement races the lost site's return, because an outage may be shorter than a transfer.
   - The survivors stay until the replacement's weights are on disk, unless another job or a task needs their memory.
   - If the replacement changes the survivors' layers and loads for 20 s or more, it first waits for the lost site: for
     a tenth of the load's time, and 15 s at most.
   - When the site returns, the job goes back to its former plan, unless the replacement is known to serve sooner. If
     the former plan has its weights on disk, the two waits are compared as they are. If it needs a transfer too, the
     replacement's remaining wait must be much shorter: two measurements of one line can differ by a third, so a
     smaller lead may be noise. Suppose that the replacement needs 100 s more. The job does not go back to a former plan
     that loads for 120 s from disk. It does go back to a former plan that needs 150 s with a transfer.
   - The job also plans again when a site returns with loaded workers that an earlier replacement has lost.
   - The job never goes back from a replacement that will serve within 1 s.
   - The job wakes the former plan's sleeping sites if that plan's wait, with the waking, is clearly shorter.
   - The job gives up the replacement for a third plan if that plan's wait is much shorter, and it drops no more of the
     job's constraints.
4. A replica that is added for queued requests starts a transfer of up to 30 s at once. For a longer transfer, requests
   must have queued for 2 % of the time beyond those 30 s, so that a short burst does not occupy a line for hours. The
   replica then finishes the transfer even if the queue ends.
5. A job has a fallback plan for the loss of each site that would stop all its rings, and keeps that plan while it fits.
   Sites fetch the spare copies in the background, so that a recovery needs no transfer. Copies cost traffic, so by
   default a job gets them only for its goal (`topology.survival.rules`), or if it runs on several sites and a member
   has submitted it or has used it for ten minutes. The constraint `spare_weights` turns them off, or on for any job.
6. Weights that their site withholds are never copied, even with `spare_weights=true`. A gated model, or a job with
   `private` or named users, is not meant for everybody. So its copies stay at the sites of its ring, unless it has
   `spare_weights=true`.
7. A site never sends, relays or receives spare copies while it is drained, is on battery or has `probes = false`.
   Otherwise its setting `spare_weights` decides. That is on by default, except at a site with a price, whose traffic
   may cost money too. A site where it is off also deletes the copies that it has.
8. After its owner restarts, a job takes its stored plan if that still fits, because those weights are on disk. If that
   plan had dropped a constraint or a draft model that is now back, the job is planned again. It takes the new plan
   unless the stored plan's transfer, plus 30 s, is much shorter than the new plan's. But if the stored plan's workers
   are still loaded, they are a stopgap: the job gets its constraints back while they serve (rule 2). That is not so
   for a job with `rebalance=false`, or for one whose draft model is back.

Example: a ring on the sites a and b loses b, and c needs three hours to fetch b's layers. The worker at a stays while c
fetches. After a minute b is back, and needs 40 s to load its layers. So the job goes back to a and b (rule 3), and c
finishes its transfer as a spare copy (rule 5). Had c needed only 30 s more, the job would have gone on with c.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum, auto
from typing import Final, NamedTuple

#: A plan's speed counts for so many seconds against its time to serve: while users wait, and while a ring serves them.
WAITING_HORIZON_S: Final = 600.0
BACKGROUND_HORIZON_S: Final = 7 * 86400.0
#: A transfer of less than this is quicker than a separate call for it.
BRIEF_S: Final = 0.05
#: Two estimates differ clearly by this factor and these seconds.
CLEAR_FACTOR: Final = 1.1
CLEAR_S: Final = 1.0
_MUCH_FACTOR: Final = 1.6
#: A stopgap has to save this much, because the job will move a second time (rule 2).
_STOPGAP_S: Final = 10.0
#: A plan crawls if a typical request takes so many times as long on it as on a stopgap (rule 2).
_CRAWL_FACTOR: Final = 10.0
#: Survivors wait for a lost site for this share of the time that they would load (rule 3).
_PATIENCE_SHARE: Final = 0.1
#: No site returns within the minimum, and a restart takes longer than the maximum.
_MIN_PATIENCE_S: Final = 2.0
_MAX_PATIENCE_S: Final = 15.0
#: A replica starts a transfer of up to `_QUICK_S` at once. For the rest, requests must have queued this share of it.
_QUICK_S: Final = 30.0
_QUEUED_SHARE: Final = 0.02
#: A model that nobody has submitted gets spare copies once members' requests span this time.
IN_USE_S: Final = 600.0
#: The assumed time to wake a site that has never been woken.
USUAL_WAKE_S: Final = 60.0
#: After a restart, a plan that meets more constraints is worth this much more transfer (rule 8).
_RESTART_ALLOWANCE_S: Final = 30.0


def tolerance(saved_s: float, *, is_serving: bool) -> float:
    """The share by which a plan may be slower than another plan that needs `saved_s` longer until it serves."""
    return max(saved_s, 0.0) / (BACKGROUND_HORIZON_S if is_serving else WAITING_HORIZON_S)


def fetches_first(transfer_s: float) -> bool:
    """Whether the weights go to disk before any worker is touched."""
    return transfer_s > BRIEF_S


def patience_s(reload_s: float) -> float:
    """How long survivors wait for a lost site before they give up workers that would take `reload_s` to restore."""
    wait_s = reload_s * _PATIENCE_SHARE
    return min(wait_s, _MAX_PATIENCE_S) if wait_s >= _MIN_PATIENCE_S else 0.0


def is_clearly_sooner(own_s: float, other_s: float) -> bool:
    """Whether a plan that serves in `own_s` is worth leaving a plan that serves in `other_s`."""
    return own_s * CLEAR_FACTOR + CLEAR_S < other_s


def saves_transfer(own_s: float, other_s: float) -> bool:
    """Whether a first plan's transfer is shorter than another's.

    Less than a second counts: in a new mesh no line is measured yet, and the guess may be a thousand times too high.
    """
    return own_s * CLEAR_FACTOR + BRIEF_S < other_s


def is_much_sooner(own_s: float, other_s: float) -> bool:
    """Whether one transfer is worth giving up another for. Two measurements of one line may differ by a third."""
    return own_s * _MUCH_FACTOR + CLEAR_S < other_s


def is_stopgap(own_s: float, other_s: float) -> bool:
    """Whether a plan that has answered in `own_s` is worth any speed of a plan that needs `other_s` (rule 2)."""
    return is_much_sooner(own_s, other_s) and own_s + _STOPGAP_S < other_s


def crawls(request_ms: float, other_ms: float) -> bool:
    """Whether a plan is too slow to be worth its longer context, by the time of a typical request; 0 is unknown."""
    return request_ms > _CRAWL_FACTOR * other_ms > 0


def goes_back(former_s: float, left_s: float, *, has_to_fetch: bool) -> bool:
    """Whether a job returns to its former plan, which needs `former_s`, while the replacement still needs `left_s`."""
    if left_s <= CLEAR_S:
        return False
    if has_to_fetch:
        return not is_much_sooner(left_s, former_s)
    return former_s <= left_s


def wakes_former_sites(*, former_s: float, replacement_s: float) -> bool:
    """Whether a job wakes the sites of its former plan (rule 3). `former_s` includes the time to wake them."""
    return is_clearly_sooner(former_s, replacement_s)


def may_rival(*, rival_drops: int, replacement_drops: int) -> bool:
    """Whether a third plan may race the replacement, given the number of constraints that they drop (rule 3)."""
    return rival_drops <= replacement_drops


def takes_rival(rival_s: float, left_s: float) -> bool:
    """Whether a job takes a third plan that needs `rival_s`, while the replacement still needs `left_s` (rule 3)."""
    return is_much_sooner(rival_s, left_s)


def keeps_stored_plan(*, stored_transfer_s: float, new_transfer_s: float) -> bool:
    """Whether a restarted job keeps its stored plan, although a new plan may meet more constraints (rule 8)."""
    return is_much_sooner(stored_transfer_s + _RESTART_ALLOWANCE_S, new_transfer_s)


def replica_may_fetch(transfer_s: float, queued_s: float) -> bool:
    """Whether a replica starts a transfer, for requests that have queued for `queued_s` without a break."""
    return queued_s >= (transfer_s - _QUICK_S) * _QUEUED_SHARE


class SpareScope(Enum):
    """The sites that may get a job's spare copies, as far as `topology.placement` allows."""

    NONE = auto()
    RING = auto()
    MESH = auto()


class SpareFacts(NamedTuple):
    """What a job's spare copies depend on."""

    #: The constraint `spare_weights`.
    asked: bool | None
    sites: Collection[str]
    is_submitted: bool = True
    #: The time from a member's first request to the latest one.
    used_s: float = 0.0
    is_withheld: bool = False
    #: Whether the model is gated, or the job has `private` or named users.
    is_restricted: bool = False
    #: Whether the copies are for the constraint `survive`.
    has_goal: bool = False


def spare_scope(job: SpareFacts) -> tuple[SpareScope, str]:
    """Where a job gets spare copies (rules 5 and 6), and a hint for its users unless that is everywhere."""
    if job.is_withheld:
        return SpareScope.NONE, "its weights are withheld"
    if job.asked is not None:
        return (SpareScope.MESH, "") if job.asked else (SpareScope.NONE, "it has spare_weights=false")
    if not job.has_goal and (len(job.sites) < 2 or not (job.is_submitted or job.used_s >= IN_USE_S)):
        return SpareScope.NONE, "-c spare_weights=true makes spare copies"
    if job.is_restricted:
        return SpareScope.RING, "-c spare_weights=true allows spare copies outside its ring"
    return SpareScope.MESH, ""


def keeps_spares(setting: bool | None, *, is_priced: bool) -> bool:
    """Whether a site keeps spare copies on its disk."""
    return not is_priced if setting is None else setting


def shares_spares(setting: bool | None, *, is_priced: bool, is_drained: bool, on_battery: bool, probes: bool) -> bool:
    """Whether a site sends, relays and receives spare copies now. A paused site is drained."""
    if is_drained or on_battery or not probes:
        return False
    return keeps_spares(setting, is_priced=is_priced)
