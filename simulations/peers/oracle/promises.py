"""After one loss, the pause that the status promised holds.

A pause for the loss of any one site covers each of its devices too. It may be off by a factor of two, or by 10 s. A
goal that the status calls met covers any one region, site or device, as `survive` says, and its `max_pause_s` may be
exceeded by 10 s. The prefill of the open requests comes on top of both.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from simulations.peers.client_log import ClientLog
from simulations.peers.injector import InjectedFault
from simulations.peers.oracle.excuses import CALM_S
from simulations.peers.oracle.finding import PROMISE, Finding
from simulations.peers.oracle.history import NOTICED_S, RunHistory, WatchedJob
from simulations.peers.oracle.true_state import TrueState, devices_of, site_of
from simulations.peers.workers.held import job_of
from topology.scenario import FaultAction, TimedFault

PROMISE_FACTOR, PROMISE_S = 2.0, 10.0
#: The `max_pause_s` of a goal that states none, as the manual has it.
DEFAULT_PAUSE_S: Final = 20.0
#: A promise is not about a queue from before the loss, in which a client has waited for longer than this.
_QUEUE_S: Final = 5.0
_LOSSES: Final = frozenset(map(FaultAction, ("lose", "kill", "wipe", "freeze", "suspend")))


class _Promise(NamedTuple):
    """The status's `survival` when a job was last *steady*: serving all clients, with no queue or recent fault."""

    at_s: float
    survival: Mapping[str, Any]
    #: The sites whose clients have been stranded since then.
    stranded: set[str]


class PromiseJudge:
    """Judges the promises of a run's jobs."""

    def __init__(self, run: RunHistory) -> None:
        self._run = run
        self._promises: dict[str, _Promise] = {}

    def findings(self, watched: WatchedJob) -> Iterator[Finding]:
        """Yield each way in which a job's last promise has proved wrong."""
        run, clients = self._run, self._run.clients_of(watched)
        promise = self._promises.get(watched.id)
        if self._is_steady(watched, clients):
            self._promises[watched.id] = _Promise(run.now_s, watched.shown.survival, set())
        if promise is None or not (clients and promise.survival) or run.poisoned_s(watched.id) >= promise.at_s:
            return
        match [each for each in run.faults_since(promise.at_s) if each.began_s >= promise.at_s]:
            case [loss] if _is_loss(loss.fault) and loss.began_s <= promise.at_s + NOTICED_S:
                said = f'the status of {watched.name} said "{promise.survival["line"]}"'
                for what in self._deviations(watched, promise, loss, clients):
                    yield Finding(PROMISE, f"{said}, but after the loss of {loss.fault.target}, {what}")

    def _is_steady(self, watched: WatchedJob, clients: list[ClientLog]) -> bool:
        run = self._run
        since_s = run.now_s - CALM_S
        has_changed = any(each.began_s >= since_s or each.ended_s < math.inf for each in run.faults_since(since_s))
        struck_s = max((each.began_s for each in run.faults_since(-math.inf)), default=-math.inf)
        has_queue = any(run.now_s - each.waits_since_s > _QUEUE_S or each.token_at_s < struck_s for each in clients)
        is_calm = not (has_changed or has_queue or run.doubts() or run.poisoned_s(watched.id) >= since_s)
        return is_calm and len(watched.owners) == 1 and bool(watched.connected)

    def _deviations(
        self, watched: WatchedJob, promise: _Promise, loss: InjectedFault, clients: list[ClientLog]
    ) -> Iterator[str]:
        run, survival, state = self._run, promise.survival, self._run.state(watched)
        limit_s = self._limit_s(watched, survival, loss.fault)
        promise.stranded.update(client.site for client in clients if _is_stranded(state, client.site))
        for client in (client for client in clients if client.site not in promise.stranded):
            since_s = max(client.waits_since_s, loss.began_s)
            if since_s <= loss.began_s + limit_s and run.now_s - since_s > limit_s:
                ways, demand = run.ways(watched, state), run.demand(watched, client)
                prefill_s = max((ways.prefill_s(ring, demand) for ring in watched.connected), default=0.0)
                if run.now_s - since_s > limit_s + prefill_s:
                    yield f"{client.name} has waited {run.now_s - since_s:.0f} s"
        # The status names only its worst loss, so only that one can be too short.
        is_worst = loss.fault.target == survival["site"] and loss.ended_s == math.inf
        has_resumed = all(client.token_at_s > loss.began_s + NOTICED_S for client in clients)
        is_early = is_worst and has_resumed and _pause_s(survival) > _tolerated_s(run.now_s - loss.began_s)
        if is_early and not self._has_windfall(watched, loss.began_s):
            yield f"it answered within {run.now_s - loss.began_s:.0f} s"

    def _limit_s(self, watched: WatchedJob, survival: Mapping[str, Any], loss: TimedFault) -> float:
        """The longest pause that a promise allows for a loss; infinite if it does not cover the loss."""
        regions = {self._run.mesh.floor.sites[name].region for name in loss.sites}
        covers = {"device": bool(loss.device), "site": len(loss.sites) == 1, "region": len(regions) == 1}
        limit_s = _tolerated_s(_pause_s(survival)) if covers["site"] else math.inf
        if survival["goal_met"] and covers[survival["goal"]]:
            return min(limit_s, float(watched.shown.constraints.get("max_pause_s", DEFAULT_PAUSE_S)) + PROMISE_S)
        return limit_s

    def _has_windfall(self, watched: WatchedJob, lost_s: float) -> bool:
        """Whether a job has profited from something that no promise may count on.

        That is memory that another job has left, or a page cache, which the kernel may drop.
        """
        run = self._run
        others = (ring for other in run.jobs.values() if other is not watched for ring in other.rings)
        left = {key for ring in others for key in devices_of(ring)}
        has_memory = any(left & devices_of(ring) for ring in watched.connected)
        hits_s = (at_s for name, at_s in run.mesh.floor.cache_hit_s.items() if job_of(name) == watched.id)
        return has_memory or any(at_s >= lost_s for at_s in hits_s)


def _is_loss(fault: TimedFault) -> bool:
    return fault.action in _LOSSES and not fault.is_link


def _is_stranded(state: TrueState, client: str) -> bool:
    """Whether a client has no peer to call, or routers keep it from devices. No promise can cover such a client."""
    entries, hosts = state.entries(client), set(map(site_of, state.free_bytes))
    reaches_all = any(all(state.route(entry, host) for host in hosts) for entry in entries)
    return not entries or (bool(state.mesh.network.routers) and not reaches_all)


def _pause_s(survival: Mapping[str, Any]) -> float:
    return math.inf if survival["pause_s"] is None else float(survival["pause_s"])


def _tolerated_s(pause_s: float) -> float:
    return max(PROMISE_FACTOR * pause_s, pause_s + PROMISE_S)
