"""The oracle's three checks, which a run makes once a second.

1. No client waits much longer than the quickest way back takes: see `simulations.peers.oracle.waits`.
2. No healthy worker is ended only to load the same layers again.
3. After the loss of one site, the pause that the status promised is off by at most a factor of two, or by 10 s.
   Prompts that have queued up since then may add their prefill.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final

from simulations.peers.client_log import ClientLog
from simulations.peers.oracle.finding import PROMISE, RELOAD, Finding
from simulations.peers.oracle.history import (
    CALM_S,
    NOTICED_S,
    LoadedShard,
    RunHistory,
    WatchedJob,
)
from simulations.peers.oracle.waits import long_waits
from topology.plan import device_of
from topology.scenario import FaultAction
from topology.weights.estimate import replay_s

PROMISE_FACTOR, PROMISE_S = 2.0, 10.0
#: A shorter load is no loss.
RELOAD_S: Final = 5.0


def findings(run: RunHistory) -> Iterator[Finding]:
    """Look at a run, and yield what is wrong now. A toy in which every site has the model's file is not judged."""
    if run.mesh.world.weights is None:
        return
    run.look()
    yield from _reloads(run)
    for watched in run.jobs.values():
        if watched.rings and (watched.job.id in run.names or any(job is watched.job for job in run.owned)):
            yield from long_waits(run, watched)
            yield from _broken_promise(run, watched)


def _reloads(run: RunHistory) -> Iterator[Finding]:
    for worker, shard in run.loading.items():
        if worker.reading_s >= RELOAD_S and any(_repeats(shard, ended) for _, ended in run.ended):
            watched, layers = run.jobs[shard.job], f"{shard.assignment.start}-{shard.assignment.end - 1}"
            ended = f"a healthy worker of {watched.name} at {shard.device} was ended"
            yield Finding(RELOAD, f"{ended}, and a new one loads the layers {layers} again")


def _repeats(loading: LoadedShard, ended: LoadedShard) -> bool:
    """Whether a worker loads only weights that an ended one had on the same device."""
    new, old = loading.assignment, ended.assignment
    is_same_place = (loading.job, loading.device, loading.starts) == (ended.job, ended.device, ended.starts)
    is_cut_alike = (new.shard.columns, new.members) == (old.shard.columns, old.members)  # a group splits each layer
    return is_same_place and is_cut_alike and old.start <= new.start < new.end <= old.end


def _broken_promise(run: RunHistory, watched: WatchedJob) -> Iterator[Finding]:
    now_s, survival, clients = run.mesh.clock.now_s, watched.survival, run.clients_of(watched)
    faults = run.faults_since(watched.steady_s)
    if survival is None or not clients or len(faults) != 1 or run.broken_s >= watched.steady_s - CALM_S:
        return
    (loss,) = faults
    fault, promised_s = loss.fault, math.inf if survival.pause_s is None else survival.pause_s
    if fault.action not in (FaultAction.LOSE, FaultAction.KILL) or fault.device or len(fault.sites) != 1:
        return
    if loss.began_s > watched.steady_s + NOTICED_S:  # a promise is not about a queue from before the loss
        return
    said = f'the status of {watched.name} said "{survival.line}", but after the loss of {fault.target}'
    limit_s = _limit_s(promised_s) + _queue_s(watched, clients)
    for client in (client for client in clients if not _is_stranded(run, client.site, lost=fault.sites[0])):
        since_s = max(client.waits_since_s, loss.began_s)
        if since_s <= loss.began_s + _limit_s(promised_s) and now_s - since_s > limit_s:
            yield Finding(PROMISE, f"{said}, {client.name} has waited {now_s - since_s:.0f} s")
    # The status names only its worst loss, so only that one can be too short.
    has_resumed = all(client.token_at_s > loss.began_s + NOTICED_S for client in clients)
    is_worst = fault.sites == (survival.site,) and loss.ended_s == math.inf
    is_early = is_worst and has_resumed and promised_s > _limit_s(now_s - loss.began_s)
    if is_early and not _has_windfall(run, watched, loss.began_s):
        yield Finding(PROMISE, f"{said}, it answered within {now_s - loss.began_s:.0f} s")


def _has_windfall(run: RunHistory, watched: WatchedJob, lost_s: float) -> bool:
    """Whether a job's clients have profited from something that no promise may count on.

    That is the memory of another job, which that job leaves only if it finds no place after the loss; a page cache,
    which the kernel may drop; or a partition that has put them on the side with the ring, and the owner on the other.
    """
    job = watched.job
    left = (ring for other in run.jobs.values() if other.down_since_s < math.inf for ring in other.rings.values())
    used = job.plan.needed_bytes.keys() if job.plan else ()
    has_memory = any(device_of(shard.key) in used for ring in left for stage in ring for shard in stage.shards)
    has_cache = any(job.id in name and at_s >= lost_s for name, at_s in run.mesh.floor.cache_hit_s.items())
    return has_memory or has_cache or any(other.id == job.id and not other.is_ready for other in run.owned)


def _queue_s(watched: WatchedJob, clients: Sequence[ClientLog]) -> float:
    """The time in which the job's ring prefills the open texts beyond those that its promise was for."""
    job = watched.job
    tokens = sum(request.prompt_tokens for client in clients for request in client.open) - watched.promised_positions
    return replay_s(job.plan, tokens) if job.is_ready and job.plan is not None and tokens > 0 else 0.0


def _is_stranded(run: RunHistory, site: str, *, lost: str) -> bool:
    """Whether routers keep `site` from all other sites than the `lost` one, or from all that have devices.

    No job's promise can cover its clients.
    """
    mesh = run.mesh
    others = {name for name, other in mesh.sites.items() if other.runs} - {lost}
    hosts = [name for name in others if mesh.floor.sites[name].devices]
    is_alone = others > {site} and all(mesh.network.needs_relay(site, other) for other in others - {site})
    has_relay = not others <= mesh.network.routers.keys()
    return is_alone or (bool(hosts) and not has_relay and all(mesh.network.needs_relay(site, each) for each in hosts))


def _limit_s(pause_s: float) -> float:
    return max(PROMISE_FACTOR * pause_s, pause_s + PROMISE_S)
