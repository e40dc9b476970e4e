"""No client waits longer than 1.5 times the quickest way back, plus 15 s.

The time starts anew with each fault, and when other jobs take memory or load. Nothing is judged during a *gray* fault,
in which a site may or may not be usable. Nor is it after a poison prompt has broken a ring, until the job is steady
again, because the job may rightly blame a device. A job with `rebalance=false` would stay on a slow way for good, so it
may wait while it loads a faster ring, unless it has served on the slow one (rule 2 of `topology.weights.rules`).

A toy has no loads. Its jobs are judged as if a client at the owner waited for each outage. There each way is
charged with its load, as if no worker could stay.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator

from mesh.daemon.owner.job import OwnedJob
from simulations.peers.injector import InjectedFault
from simulations.peers.oracle.finding import WAIT, Finding
from simulations.peers.oracle.history import (
    CALM_S,
    CLEAN,
    NOTICED_S,
    Deadline,
    RunHistory,
    WatchedJob,
)
from simulations.peers.oracle.true_state import TrueState
from simulations.peers.oracle.ways_back import NO_WAY, Demand, WayBack, WaysBack
from topology.scenario import FaultAction

WAY_BACK_FACTOR, WAY_BACK_S = 1.5, 15.0


def long_waits(run: RunHistory, watched: WatchedJob) -> Iterator[Finding]:
    """Yield each wait for a job that has just become too long."""
    job, now_s = watched.job, run.mesh.clock.now_s
    if run.broken_s > watched.steady_s - CALM_S:
        return
    if any(worker.reading_s and job.id not in worker.job for worker in run.mesh.floor.workers):
        watched.disk_shared_s = now_s
    begun_s = (each.began_s for each in run.injector.history)
    changed_s = max([_unsure_until_s(run), watched.disk_shared_s, *begun_s])
    waits = {
        number: (name, max(since_s, changed_s), demand)
        for number, (name, since_s, demand) in enumerate(_waits(run, watched))
        if now_s >= max(since_s, changed_s) + NOTICED_S
    }
    if not waits:
        return
    state = _state(run, job, changed_s)
    rings, is_free = list(watched.rings.values()), not (job.wanted.stages or job.wanted.shards)
    ways = WaysBack(state, run.scenario.snapshot, watched.model, rings, may_move=_may_move(job), may_reshape=is_free)
    for number, (name, since_s, demand) in waits.items():
        way = ways.quickest(demand) if _is_known(run, watched, state, demand) else NO_WAY
        deadline = _earlier(watched.deadlines.get(number), way, state, since_s=since_s, now_s=now_s)
        watched.deadlines[number] = deadline
        # On a ring that serves, requests that have arrived since the wait began take their share of its time.
        is_queue = job.is_ready and way.words == deadline.way.words and now_s <= since_s + _allowed_s(way)
        if now_s > deadline.due_s and not is_queue and (number, since_s) not in watched.overdue:
            watched.overdue.add((number, since_s))
            waited = f"{name} has waited {now_s - since_s:.0f} s for {watched.name}"
            better = f"{deadline.way.words} would have taken {deadline.way.seconds:.1f} s"
            is_faster = job.plan is not None and ways.is_faster(job.plan.stages, deadline.way, demand)
            may_wait = is_faster and not (job.wanted.rebalance or ways.has_served(deadline.way))
            if job.is_ready or job.waiting or not may_wait:
                yield Finding(WAIT, f"{waited}, where {better}")


def _state(run: RunHistory, job: OwnedJob, changed_s: float) -> TrueState:
    """The true state for a job. Workers that the product has ended since `changed_s` could have stayed."""
    promised_bytes = sum((Counter(other.held_bytes) for other in run.owned if other.id != job.id), Counter[str]())
    state = TrueState(run.mesh, job.id, run.injector.active, promised_bytes)
    for ended_s, shard in run.ended:
        if shard.job == job.id and ended_s >= changed_s:
            state.loaded.setdefault(shard.device, []).append(shard.assignment)
    if not run.scenario.jobs:
        state.loaded.clear()
    return state


def _waits(run: RunHistory, watched: WatchedJob) -> Iterator[tuple[str, float, Demand]]:
    """Yield each client of a job, since when it waits, and for what."""
    clients = run.clients_of(watched)
    if not run.scenario.jobs:
        yield "its owner", watched.down_since_s, Demand(watched.job.owner)
    texts = [request.prompt_tokens + request.tokens for client in clients for request in client.open]
    for client in clients:
        others = (request for other in clients if other is not client for request in other.open)
        queued_tokens = sum(request.answer_tokens - request.tokens for request in others)
        yield client.name, client.waits_since_s, Demand(client.site, texts, queued_tokens)


def _unsure_until_s(run: RunHistory) -> float:
    """The end of the last time in which a site that seemed to work might not have, or the reverse."""
    mesh = run.mesh

    def is_gray(injected: InjectedFault) -> bool:
        fault = injected.fault
        # Sites behind routers meet through the hub. A toy's only client is at its owner, which a cut may replace.
        if mesh.network.routers and mesh.identities.hub in fault.sites:
            return True
        is_cut = fault.action is FaultAction.CUT or fault.is_link
        return fault.action not in CLEAN or (is_cut and bool(mesh.network.routers or not run.scenario.jobs))

    return max((each.ended_s + CALM_S for each in run.injector.history if is_gray(each)), default=-math.inf)


def _is_known(run: RunHistory, watched: WatchedJob, state: TrueState, demand: Demand) -> bool:
    """Whether the client can reach a site that has the job's record. Without it, no hardware helps."""
    wiped = (each.fault for each in run.faults_since(watched.steady_s) if each.fault.action is FaultAction.WIPE)
    forgetful = {site for fault in wiped for site in fault.sites}
    return any(
        site in state.sites and state.route(demand.site, site) and starts in (None, run.mesh.sites[site].starts)
        for site, starts in watched.keepers.items()
        if site not in forgetful
    )


def _may_move(job: OwnedJob) -> bool:
    """Whether the job's user has left it free to use any device."""
    asked = job.wanted
    return not (job.confines_prompts or asked.vendors or asked.max_sites or asked.max_price_per_hour is not None)


def _allowed_s(way: WayBack) -> float:
    return WAY_BACK_FACTOR * way.seconds + WAY_BACK_S


def _earlier(known: Deadline | None, way: WayBack, state: TrueState, *, since_s: float, now_s: float) -> Deadline:
    """A wait's deadline after another look. A `known` one holds while all memory that it counted on is still there."""
    is_new = known is None or known.since_s != since_s
    # A way that is there at the first look was there when the wait began.
    due_s = (since_s if is_new and now_s < since_s + 2 * NOTICED_S else now_s) + _allowed_s(way)
    if known is None or is_new or any(state.free_bytes.get(key, 0) < size for key, size in known.free_bytes.items()):
        return Deadline(due_s, since_s, way, state.free_bytes)
    return known if known.due_s <= due_s else Deadline(due_s, since_s, way, state.free_bytes)
