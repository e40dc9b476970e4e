"""Chooses among a job's rings at one of its servers, by the loads and prefixes that the owner passes on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import partial
from itertools import islice
from typing import Final

from msgspec.structs import replace

from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.serving.affinity import PrefixIndex
from mesh.daemon.serving.manager import RequestManager, fits
from mesh.daemon.serving.messages import MAX_ADMITTED, RingLoad
from mesh.daemon.serving.request import Request
from mesh.daemon.serving.shares import RingFigures, answer_s, may_draw
from mesh.daemon.serving.state import ServedJob, ServedRing
from mesh.wire.v1 import mesh_pb2
from topology.cost.computing import PREFILL_TOKENS
from topology.network.paths import carries

#: For a cached prefix a ring takes this many times its share of the live requests, and `AFFINITY_SLACK` more: the
#: bounded loads of Mirrokni et al. (arXiv:1608.01350). The slack keeps a few agents where they are.
AFFINITY_FACTOR, AFFINITY_SLACK = 1.25, 2
#: A request without a token changes to a ring where this many fewer are ahead of it. The first ones are in prefill.
STAYING: Final = 2
#: A request that has been redirected so often stays in its queue, since the loads that servers know lag behind.
_MAX_REDIRECTS: Final = 3
#: How many requests may leave a queue at one look.
_MAX_LEAVING: Final = 16


class Balancer:
    """Balances the requests of `job`. `managers` has those of the rings that this site serves, by id."""

    def __init__(self, job: ServedJob, view: ClusterView, managers: Mapping[str, RequestManager]) -> None:
        self._job = job
        self._view = view
        self._managers = managers
        self.prefixes = PrefixIndex()
        #: The requests that are leaving a long queue for another ring, and that ring.
        self.leaving: dict[Request, ServedRing] = {}
        #: The requests that were sent to each other site's ring since its load last changed, and that load.
        self._sent: Counter[str] = Counter()
        self._sent_at: dict[str, RingLoad] = {}

    def _load(self, ring: ServedRing) -> RingLoad:
        """A ring's load, with the requests that are on their way to it."""
        coming = sum(other is ring for other in self.leaving.values())
        if (manager := self._managers.get(ring.id)) is not None:
            load = manager.load
        else:
            load = ring.config.load
            coming += self._sent[ring.id] if self._sent_at.get(ring.id) == load else 0
        return replace(load, running=load.running + ("",) * coming, starting=load.starting + coming) if coming else load

    def note_sent(self, ring: ServedRing, request: Request) -> None:
        """Record that a request goes to a ring at another site with all its inputs. Its load does not show that yet."""
        if self._sent_at.get(ring.id) != ring.config.load:
            self._sent_at[ring.id], self._sent[ring.id] = ring.config.load, 0
        self._sent[ring.id] += len(request.message.inputs.items) or 1

    def _is_ready(self, ring: ServedRing) -> bool:
        manager = self._managers.get(ring.id)
        if manager is None:
            return ring.is_ready and ring.config.site != self._job.site
        return manager.ready and not (manager.is_broken and self._job.is_ownerless)

    def _is_reachable(self, ring: ServedRing, attempt: mesh_pb2.Attempt) -> bool:
        site = ring.config.site
        return site == self._job.site or (site not in attempt.avoided and self._view.alive(site))

    def running(self, name: str, attempt: mesh_pb2.Attempt) -> ServedRing | None:
        """The ring at another site that has the request of this name, whose client has come back."""
        others = (ring for ring in self._job.rings.values() if ring.config.site != self._job.site and ring.is_ready)
        return next(
            (ring for ring in others if name in ring.config.load.running and self._is_reachable(ring, attempt)), None
        )

    def named(self, request: Request, ring_id: str) -> ServedRing | None:
        """The ring that a request was on or was sent to, unless it has to be chosen anew."""
        ring = self._job.rings.get(ring_id)
        if ring is None or not ring.config.is_placed or ring.planned_context < request.least_context:
            return None
        if ring.id in self._managers:
            return ring
        return ring if self._is_reachable(ring, request.message.attempt) and self._keeps(ring, request) else None

    def choose(self, request: Request, *, stays: bool = False) -> ServedRing | None:
        """Pick a ready ring that holds a request, or else the ring to wait for. None if the request is stranded.

        A cached prefix draws the request, unless that overloads the ring, and so does an idle ring at its entry peer.
        A request that `stays` goes to another site only if no ring is ready here.
        """
        job, attempt = self._job, request.message.attempt
        rings = [ring for ring in job.rings.values() if self._is_reachable(ring, attempt)] or [job.lead]
        fitting = [ring for ring in rings if ring.planned_context >= request.least_context]
        if request.breaks and (own := job.rings.get(request.ring)) in fitting and own and not own.is_stuck:
            return own  # it may have crashed that ring, and must not crash another
        ready = list(filter(self._is_ready, fitting))
        if not ready:
            coming = [ring for ring in fitting if ring.config.is_placed]
            is_up = any(ring.is_ready or ring.config.is_placed for ring in rings)
            return min(coming or rings, key=lambda ring: ring.id not in self._managers) if coming or not is_up else None
        ready = [ring for ring in ready if stays and ring.id in self._managers] or ready
        if len(ready) == 1:
            return ready[0]
        entry = attempt.entry or job.site
        loads = {ring: self._load(ring) for ring in ready}
        figures = {ring: self._figures(ring, loads[ring], entry) for ring in ready}
        answer_tokens = min(request.max_tokens, round(job.config.answer_tokens))
        time_s = partial(
            answer_s, rings=list(figures.values()), prompt_tokens=request.least_context, answer_tokens=answer_tokens
        )
        first, *others = sorted(ready, key=lambda ring: time_s(figures[ring]))
        running = {ring: len(load.running) for ring, load in loads.items()}
        share = (sum(running.values()) + 1) / sum(each.tokens_per_s for each in figures.values())
        roomy = [
            ring
            for ring in others
            if running[ring] + 1 <= AFFINITY_FACTOR * figures[ring].tokens_per_s * share + AFFINITY_SLACK
            if _has_room(ring, loads[ring], request)
        ]
        near = [ring for ring in ready if not running[ring] and ring.plan and ring.plan.sites == (entry,)]
        cached = {
            ring: self.prefixes.cached((ring.id, loads[ring].cached_since), request.user, request.prefixes)
            for ring in (*near, first, *roomy)
        }
        drawing = (ring for ring in cached if may_draw(figures[ring], figures[first], cached[ring] - cached[first]))
        return max(drawing, key=cached.__getitem__)

    def _figures(self, ring: ServedRing, load: RingLoad, entry: str) -> RingFigures:
        """Describe a ready ring to a request that has entered at the site `entry`."""
        plan = ring.plan
        assert plan is not None, "a ring that serves has a plan"
        return RingFigures(
            token_s=plan.predicted.token_ms / 1e3,
            prefill_token_s=plan.predicted.first_token_ms / 1e3 / PREFILL_TOKENS,
            tokens_per_s=max(plan.predicted.saturated_tokens_per_s, 1e3 / max(plan.predicted.token_ms, 1e-6)),
            trip_s=2 * carries(self._view.recent(), entry, ring.config.site)[1],
            load=len(load.running) + load.waiting,
            slowdown=ring.config.slowdown,
            pace=load.pace,
        )

    def _keeps(self, ring: ServedRing, request: Request) -> bool:
        """Whether a ring serves, or is about to resume the request from its KV caches."""
        return self._is_ready(ring) or bool(request.tokens and ring.config.is_failing_over)

    def should_move(self, manager: RequestManager, request: Request) -> bool:
        """Whether a request should leave its ring, because that is gone, not ready, too short or crowded.

        A request that may have crashed its ring stays while that ring recovers. So does one whose KV caches a mirror
        has, since another ring would prefill its text again.
        """
        ring, job = manager.ring, self._job
        if job.config.ended is not None:
            return False
        if manager.is_retired or (ring.config.is_placed and request.least_context > ring.planned_context > 0):
            return True
        if request.breaks and not ring.is_stuck:
            return False
        if len(job.rings) > 1 and not self._keeps(ring, request):
            other = self.choose(request)
            return ring.is_stuck if other is None else self._is_ready(other)
        return request in self.leaving

    def rebalance(self) -> None:
        """Let the newest requests that have not begun leave long queues for rings with much shorter ones."""
        for manager in self._managers.values() if len(self._job.rings) > 1 else ():
            ahead = manager.load.starting - 1
            for request in list(islice(manager.starting(), _MAX_LEAVING)) if manager.ready else ():
                is_free = request.message.attempt.redirects < _MAX_REDIRECTS and not request.breaks
                if ahead < STAYING:
                    break
                if is_free and request not in self.leaving:
                    other = self.choose(request, stays=request.message.HasField("inputs")) or manager.ring
                    load = self._load(other)
                    if other is manager.ring or not _has_room(other, load, request) or load.starting + STAYING > ahead:
                        break
                    self.leaving[request] = other
                    request.wake()
                ahead -= 1


def _has_room(ring: ServedRing, load: RingLoad, request: Request) -> bool:
    """Whether a ring that serves would admit a request without making it wait."""
    return not load.waiting and len(load.running) < MAX_ADMITTED and fits(request, ring, load.reserved)
