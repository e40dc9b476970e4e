"""Chooses a ring's prefiller: a device outside the ring that computes the first layers of long prompts. Pure.

A prompt needs arithmetic and an answer needs memory bandwidth, so one split of the layers seldom suits both. The ring
keeps all layers and decodes alone. `topology.cost.prefiller` has the times.

Rules:

1. A prefiller sees prompts, so it needs a site that may run the first stage (`topology.placement`). It counts for
   `max_sites`. Nobody has asked for it, so its device must be free of charge and vacant, and all its memory is spare.
2. It holds the ring's format of the weights, and fewer layers than the ring's first stage. Of those splits that fit its
   memory and its disk, it gets the one that computes a typical prompt soonest.
3. By default it must be close to the ring, and save a fifth of a typical request's time. With the objective `latency`
   it may be anywhere, and must make that request quicker by more than noise. With `first_token` the prompt must be.
4. A ring with a prefiller replaces the best plain plan if it is better by the same figure, and if with `latency` its
   tokens are as quick. So a pipeline stays where it is as good.
5. A running ring with a prefiller moves only for a plan that beats both together.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace

from topology.constraints import Constraints
from topology.cost.computing import PREFILL_TOKENS
from topology.cost.prefiller import HANDLED_BYTES_PER_S, MIN_PROMPT, PrefillTimes, chunk_rows, saved_s
from topology.cost.stage import Fit
from topology.cost.weights import states_by_layer
from topology.cost.whole_stage import position_bytes
from topology.errors import ms
from topology.network.encodings import coded_bytes
from topology.network.network_model import Node
from topology.placement import placement
from topology.plan import PREFILLER_REASONS, Plan, Prefiller, Stage
from topology.plan_request import PlanRequest, Solution
from topology.recovery.prefiller_offer import PrefillerOffer, obstacle, wants_prefiller
from topology.replan.keep import unchanged
from topology.replan.standby import fit_alone
from topology.search.formats import held_by
from topology.search.rings.assembler import Assembler
from topology.search.rings.candidate import Candidate, shards_of
from topology.search.rings.objective import CLOSE_RTT_S, DEFAULT, NOISE, WIDER_GAIN, goal_of, is_dearer
from topology.snapshot import Snapshot
from topology.typical_request import PROMPT_TOKENS, TypicalRequest
from topology.workers import WorkerState

#: Only the nearest so many devices are tried, and only for so many other rings.
_MAX_DEVICES, _MAX_RINGS = 16, 3
#: Rows never cost nothing, however long their weights take to read.
_MAX_CHUNK_SHARE = 0.9


def find_prefiller(
    snapshot: Snapshot,
    plan: Plan,
    asked: Constraints,
    *,
    vacant: Collection[str],
    origin: str | None,
    typical: TypicalRequest,
) -> PrefillerOffer:
    """The best prefiller for the first ring of `plan` on one of the `vacant` devices (`site/device`).

    The ring's own memory is free in the snapshot.
    """
    keys = _allowed(snapshot, plan, asked, vacant, origin) if typical.prompt_tokens >= MIN_PROMPT else []
    if not keys:
        return PrefillerOffer()
    if why := obstacle(plan):
        return PrefillerOffer(why=f"{PREFILLER_REASONS[1]}{why}" if typical.prompt_tokens > PROMPT_TOKENS else "")
    sites = {*plan.sites, *(key.partition("/")[0] for key in keys)}
    sized = replace(asked, concurrency=plan.concurrency, stages=None, shards=None, replicas=1)
    request = PlanRequest(snapshot, plan.model, plan.context, sized, origin=origin, typical=typical)
    request, formats = request.among(snapshot.computing_at(sites)), held_by(plan)
    formats |= dict.fromkeys(keys, plan.stages[0].rank0.held)
    search = request.search(request.look(sized, reserve=False, dtypes=formats), sized)
    if (ring := min(unchanged(search, plan), key=lambda each: each.prompt_s, default=None)) is None:
        return PrefillerOffer()
    splits = _Splits(request, formats, ring, search.assembler)
    found = [each for node in splits.nodes(keys) if (each := splits.best_on(node)) is not None]
    best = max(found, key=lambda each: each.saved_ms, default=None)
    if best is None or not _pays(ring, best.saved_ms / 1e3, goal_of(asked)):
        return PrefillerOffer()
    return PrefillerOffer(best, _reason(plan, ring, best, search.assembler.request.prompt_tokens))


def with_best_prefiller(request: PlanRequest, solution: Solution, to_plan: Callable[[Solution], Plan]) -> Plan:
    """The plan of a solution with its prefiller, or that of another ring with one (rules 4 and 5)."""
    asked, best = request.constraints, to_plan(solution)
    if not wants_prefiller(asked) or solution.fleet or asked.standbys or asked.survive or best.displaces:
        return best  # its owner looks for a prefiller once the other rings and the standbys have their devices
    vacant = _vacant(request)

    def helped(plan: Plan) -> Plan:
        offer = find_prefiller(
            request.snapshot, plan, asked, vacant=vacant, origin=request.origin, typical=request.typical
        )
        return plan.with_prefiller(offer.prefiller, offer.why)

    best, goal = helped(best), request.goal
    for ring in _rivals(request, solution) if len(request.snapshot.sites) > 1 else ():
        has_more_sites = goal == DEFAULT and len(ring.sites) >= len(best.sites) + bool(best.prefiller)
        gain = 1 / (1 + request.margin) if request.previous else WIDER_GAIN if has_more_sites else 1 + NOISE
        if goal != "first_token" and gain * 1e3 * (ring.request_s - ring.prompt_s) > _figure_ms(best, goal):
            continue  # no prefiller makes up for its decoding
        rival = helped(ring.plan(best.model, best.context, ()))
        if rival.prefiller is not None and gain * _figure_ms(rival, goal) <= _figure_ms(best, goal):
            chosen = replace(solution, chosen=ring, price_per_hour=ring.price_per_hour, extra=(), ring_reasons=())
            best = to_plan(chosen).with_prefiller(rival.prefiller, rival.why[-1])
    return best


def _rivals(request: PlanRequest, solution: Solution) -> list[Candidate]:
    """The rings that a prefiller may make better than the chosen one: a running job's own, or else those that decode
    fastest on no more sites.
    """
    chosen, search, archive = solution.chosen, solution.search, solution.archive
    if request.previous is None:
        rings = [ring for ring in (*archive.best, *archive.front) if len(ring.sites) <= len(chosen.sites)]
    else:
        rings = [] if request.is_down else unchanged(search, request.previous)[:1]
    slowest_s = chosen.token_s * (1 + NOISE) if request.goal == "latency" else math.inf
    others = {
        ring.layout: ring
        for ring in rings
        if ring.stages != chosen.stages and ring.token_s <= slowest_s and not is_dearer(ring, chosen)
        if len(ring.fits[0].nodes) == 1 and search.meets(ring)
    }
    return sorted(others.values(), key=lambda ring: (len(ring.sites), ring.token_s, ring.identity))[:_MAX_RINGS]


def _figure_ms(plan: Plan, goal: str) -> float:
    predicted = plan.predicted
    return predicted.trip_ms + predicted.prefill_ms if goal == "first_token" else predicted.request_ms


def _pays(ring: Candidate, saved: float, goal: str) -> bool:
    """Rule 3, for a prefiller that has `saved` so many seconds."""
    before_s = ring.trip_s + ring.prompt_s if goal == "first_token" else ring.request_s
    return (WIDER_GAIN if goal == DEFAULT else 1 + NOISE) * (before_s - saved) <= before_s


def _vacant(request: PlanRequest) -> set[str]:
    """The devices on which no other ring has a worker."""
    vacant = set()
    for site in request.snapshot.sites:
        own = request.workers.get(site.name, ())
        others = (each for each in site.workers if each.state is not WorkerState.IDLE and each not in own)
        taken = {name for worker in others for name in worker.memory_bytes}
        vacant |= {f"{site.name}/{each.name}" for each in site.devices if not (each.name in taken or each.exclusive)}
    return vacant


def _allowed(
    snapshot: Snapshot, plan: Plan, asked: Constraints, vacant: Collection[str], origin: str | None
) -> list[str]:
    """The nearest of the `vacant` devices that rules 1 and 3 allow."""
    if not wants_prefiller(asked) or len(plan.sites) >= (asked.max_sites or math.inf):
        return []
    sites, first = placement(snapshot, asked, origin).text.difference(plan.sites), plan.ring[0]
    longest_s = CLOSE_RTT_S if goal_of(asked) == DEFAULT else math.inf
    found = []
    for site in (site for site in snapshot.sites if site.name in sites and not site.price_per_hour):
        link = snapshot.link(first, site.name)
        keys = (f"{site.name}/{device.name}" for device in site.devices if not device.price_per_hour)
        found += [(link.rtt_s, key) for key in keys if key in vacant] if link and link.rtt_s < longest_s else []
    return [key for _, key in sorted(found)[:_MAX_DEVICES]]


class _Splits:
    """The ways to split the first stage of a `ring`, which `assembler` has priced. Devices have `formats`."""

    def __init__(self, request: PlanRequest, formats: dict[str, str], ring: Candidate, assembler: Assembler) -> None:
        self._request, self._ring, self._model = request, ring, request.model
        # A prefiller has neither a draft model nor a vision encoder.
        bare = replace(request, model=replace(request.model, beside_bytes=0, drafting=None))
        self._network = bare.look(request.constraints, reserve=True, dtypes=formats)
        self._assembler = Assembler(self._network, bare.model, request.context, request.constraints)
        self._prompt = assembler.typical_prompt
        #: One row's seconds in one layer of each stage, and on the slowest of the ring's other parts.
        self._layer_s = [self._row_s(stage) for stage in ring.fits]
        later_s = (layers * seconds for layers, seconds in zip(ring.counts[1:], self._layer_s[1:], strict=True))
        self._others_s = max([ring.slowest_link_s, *later_s])

    def nodes(self, keys: Collection[str]) -> Iterator[Node]:
        """Those of these devices that could compute beside the ring."""
        own = [node for stage in self._ring.fits for node in stage.nodes]
        for node in (node for nodes in self._network.nodes.values() for node in nodes if node.key in keys):
            is_apart = all(node.processor != each.processor for each in own) and not node.whole_models
            is_close = self._network.are_within({node.site, *self._ring.sites}, CLOSE_RTT_S)
            is_reached = self._network.path(node.site, own[0].site).reachable
            if (
                is_apart
                and is_reached
                and node.format == own[0].format
                and (is_close or self._assembler.goal != DEFAULT)
            ):
                yield node

    def best_on(self, node: Node) -> Prefiller | None:
        """Rule 2; None if the device holds no layer."""
        rows, options = self._prompt.prompt_tokens, []
        for end in range(1, self._ring.counts[0]):
            stage = fit_alone(self._assembler, node, Stage(0, end, ()))
            if stage is None or not self._has_weights(node.site, end):
                break
            times = self._times(stage, end)
            options.append((saved_s(times, rows, chunk_rows(times, rows)), -end, stage, times))
            if times.prefiller_s > times.ring_s:
                break  # each further layer would only make the slowest part slower
        if not options:
            return None
        saved, fewer, stage, times = max(options, key=lambda option: option[:2])
        (shard,) = shards_of(stage, 0, -fewer)
        return Prefiller(replace(shard, spare_bytes=shard.memory_bytes), -fewer, times, 1e3 * saved)

    def _has_weights(self, name: str, end: int) -> bool:
        """Whether a site's disk has room for the first layers."""
        site = next(site for site in self._request.snapshot.sites if site.name == name)
        room_bytes = site.disk.room_bytes if site.disk else None
        return room_bytes is None or self._request.disks.lacking_bytes(name, range(end)) <= room_bytes

    def _times(self, stage: Fit, end: int) -> PrefillTimes:
        model, first, (node,) = self._model, self._ring.fits[0], stage.nodes
        assert node.format is not None
        path = self._network.path(node.site, first.nodes[0].site)
        row_bytes = end * position_bytes(model, node.format) + coded_bytes(model, "")
        states_bytes = sum(states_by_layer(model, 1)[:end]) / model.state_slots(1)
        # A fit's time is that of a chunk of `PREFILL_TOKENS` rows, with its share for reading the weights.
        share = min(max(stage.chunk_share, first.chunk_share), _MAX_CHUNK_SHARE)
        handling_s, layers = row_bytes / HANDLED_BYTES_PER_S, self._ring.counts[0]
        return PrefillTimes(
            prefiller_s=(1 - share) * end * self._row_s(stage) + handling_s,
            link_s=row_bytes / path.bandwidth,
            ring_s=(1 - share) * max((layers - end) * self._layer_s[0] + handling_s, self._others_s),
            alone_s=(1 - share) * max(layers * self._layer_s[0], self._others_s),
            rtt_s=path.rtt_s,
            states_s=states_bytes / min(path.bandwidth, HANDLED_BYTES_PER_S),
            step_rows=PREFILL_TOKENS * share / (1 - share),
        )

    def _row_s(self, stage: Fit) -> float:
        return self._prompt.prompt_layer_s(stage) / self._prompt.prompt_tokens


def _reason(plan: Plan, ring: Candidate, prefiller: Prefiller, tokens: int) -> str:
    return (
        f"{PREFILLER_REASONS[0]}{prefiller.shard.key} computes layers 0-{plan.model.file_layer(prefiller.end) - 1} of "
        f"long prompts beside the ring: {tokens} tokens take {ms(ring.prompt_s - prefiller.saved_ms / 1e3)} and not "
        f"{ms(ring.prompt_s)}; it sees those prompts, and gives way to other jobs; -c prefiller=false turns that off"
    )
