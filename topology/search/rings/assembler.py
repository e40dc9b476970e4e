"""Builds candidates from tensor-parallel groups: the order of the ring, the layers of each stage, and the cost."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

import numpy as np
import numpy.typing as npt

from topology.constraints import Constraints
from topology.cost import whole_stage
from topology.cost.computing import PREFILL_TOKENS, overhead_s
from topology.cost.layer_balance import balance
from topology.cost.memory import least_bytes
from topology.cost.prefill import overlap_s
from topology.cost.stage import HOP_OVERHEAD_S, POLICIES, TOKEN_BYTES, Fit, all_reduces_s, fit
from topology.cost.weights import Share, memory_by_layer
from topology.model import ModelSpec
from topology.network.encodings import coded_bytes, link_code
from topology.network.network_model import Group, NetworkModel, Node, Path
from topology.network.paths import relay_busy_s
from topology.placement import StageTrust
from topology.search.rings.batching import Batching
from topology.search.rings.busy import by_processor, step_on_host_s
from topology.search.rings.candidate import Candidate
from topology.search.rings.cuts import hold, nearest_that_fit, ring_capacities
from topology.search.rings.objective import CLOSE_RTT_S, DEFAULT, RATES, excess, goal_of, sort_key
from topology.search.rings.pareto import Archive
from topology.search.rings.ring_order import EXACT, LISTED, rings
from topology.search.rings.slacks import LIMITED_SLACKS, SLACKS
from topology.search.rings.work import Work

#: The most rotations of a ring that are tried, and for long rings the most stages summed over all rotations.
ROTATIONS: Final = 12
ROTATED: Final = 192

Table = npt.NDArray[np.float64]
#: A way to split layers: the work to balance, the most layers of each stage, and the slacks to try.
_Split = tuple[Work, list[int], Sequence[float]]


class Assembler:
    """Builds and evaluates candidate plans from groups of devices, for one network, model and set of constraints.

    It caches partial results. `work` counts the computation spent, in units of about 0.1 ms, so that a search can stop
    without looking at a clock.
    """

    def __init__(self, network: NetworkModel, model: ModelSpec, context: int, constraints: Constraints) -> None:
        self.network, self.model, self.context, self.constraints = network, model, context, constraints
        self.least_bytes = least_bytes(model, context, constraints.requests)
        layer_bytes = memory_by_layer(model, Share.whole(model), context, constraints.requests)
        self._mean_layer_bytes = max(sum(layer_bytes) // model.layers, 1)
        self._least_layer_bytes = max(min(layer_bytes), 1)
        self.trust = StageTrust.of(constraints, network.origin)
        self.goal = goal_of(constraints)
        self.archive = Archive(self.goal)
        self.batching = Batching(network, model, context, constraints)
        tokens = min(PREFILL_TOKENS, context)
        typical, longest = network.typical, constraints.context or model.context
        prompt_tokens = min(typical.prompt_tokens, longest)
        cached_tokens = min(typical.cached_tokens, longest - prompt_tokens)
        #: A token, the prompt behind `Candidate.first_token_s`, and a typical request.
        self.token = Work(self.batching)
        self.prompt = Work(self.batching, passes=0, prompt_tokens=tokens, prompt_share=1.0)
        self.request = Work(
            self.batching, typical.answer_tokens - 1, 1.0, prompt_tokens, prompt_tokens / tokens, cached_tokens
        )
        #: The prompt alone of that request.
        self.typical_prompt = self.request._replace(passes=0)
        self.work = 0.0
        self._fits: dict[tuple[Group, str, bool, bool, int, int | None], Fit | None] = {}
        self._like: dict[tuple[object, ...], Fit | None] = {}
        self._alike: dict[tuple[object, Path], Fit | None] = {}
        self._ladders: dict[tuple[Group, str, bool, bool], tuple[Fit, ...]] = {}
        self._rings: dict[tuple[str, ...], list[tuple[int, ...]]] = {}
        self._hops: dict[tuple[str, str, float], float] = {}
        self._codes: dict[tuple[str, str], str] = {}
        self._tables: dict[tuple[str, ...], tuple[Table, Table]] = {}

    def best(self, groups: Sequence[Group]) -> Candidate | None:
        """The best candidate that uses exactly these groups, or None where they cannot hold the model together."""
        if len(groups) > self.model.layers or self._too_small(groups):
            return None
        groups = sorted(groups, key=lambda group: [node.rank for node in group])
        policies = [policy for policy in POLICIES if self._could_hold(groups, policy)]
        for ring in self.rings(groups) if policies else []:
            for policy in policies:
                # A rotation mostly just decides which groups hold the embedding and the LM head.
                begins = range(0, len(ring), max(-(-len(ring) // ROTATIONS), len(ring) ** 2 // ROTATED))
                rotations = [*(ring[i:] + ring[:i] for i in begins), *self._pinned(ring, groups)]
                found = [self.ordered([groups[i] for i in order], policy) for order in rotations]
                good = [candidate for candidate in found if candidate is not None]
                if good:
                    return min(good, key=lambda candidate: sort_key(candidate, self.goal))
        return None

    def _pinned(self, ring: tuple[int, ...], groups: Sequence[Group]) -> Iterator[tuple[int, ...]]:
        """Yield ring orders that start and end at trusted groups. Short rings need none: all their orders are tried."""
        if self.trust.ends is None or len(ring) <= LISTED:
            return
        early = [i for i in ring if self.trust.early.issuperset(node.site for node in groups[i])]
        for last in early:
            yield (*(i for i in early if i != last), *(i for i in ring if i not in early), last)

    def rings(self, groups: Sequence[Group]) -> list[tuple[int, ...]]:
        """The orders in which these device groups could form a ring, lowest latency first."""
        rank0s = tuple(group[0].site for group in groups)
        if rank0s not in self._rings:
            cost = [[self.hop_s(a, b, self.hidden_bytes(a, b)) for b in rank0s] for a in rank0s]
            home = [[self.hop_s(a, b, TOKEN_BYTES) for b in rank0s] for a in rank0s] if len(rank0s) <= LISTED else None
            self._rings[rank0s] = rings(cost, home)
            self.work += len(rank0s) ** 2 * (2 ** len(rank0s) / 256 if len(rank0s) <= EXACT else 0.08)
        return self._rings[rank0s]

    def hop_s(self, source: str, target: str, size_bytes: float) -> float:
        """Seconds to send `size_bytes` from one site's rank 0 to another's, until that begins its step."""
        key = (source, target, size_bytes)
        if key not in self._hops:
            link_s = self.network.path(source, target).transfer_s(size_bytes)
            self._hops[key] = link_s + HOP_OVERHEAD_S + self.network.waking_s(target)
        return self._hops[key]

    def hop_tables(self, sites: tuple[str, ...]) -> tuple[Table, Table]:
        """Two site-to-site matrices of seconds for a hidden state: its `hop_s`, and how long it occupies the link."""
        if sites not in self._tables:
            hop_s = np.zeros((len(sites), len(sites)))
            link_s = np.zeros_like(hop_s)
            waking_s = [HOP_OVERHEAD_S + self.network.waking_s(site) for site in sites]
            for row, source in enumerate(sites):
                hops = [(self.network.path(source, target), self.hidden_bytes(source, target)) for target in sites]
                hop_s[row] = [path.transfer_s(size) for path, size in hops]
                link_s[row] = [size / path.bandwidth if path.reachable else math.inf for path, size in hops]
            np.fill_diagonal(link_s, 0.0)
            self._tables[sites] = hop_s + waking_s, link_s
        return self._tables[sites]

    def ordered(self, groups: Sequence[Group], policy: str, *, counts: Sequence[int] | None = None) -> Candidate | None:
        """Build the candidate plan whose stages are these groups in exactly this order, with `counts` layers each if
        given.
        """
        last = len(groups) - 1
        self.work += 0.1 * len(groups)
        fits = [self._fit(group, policy, index == 0, index == last) for index, group in enumerate(groups)]
        if counts is not None and policy == "speed":  # a slower split may hold the requested layers
            for index, start in enumerate(itertools.accumulate(counts[:-1], initial=0)):
                if (stage := fits[index]) is None or not stage.holds(start, counts[index]):
                    fits[index] = self._fit(
                        groups[index], policy, index == 0, index == last, counts[index], start=start
                    )
        good = [each for each in fits if each is not None]
        if len(good) != len(fits) or not self._shape_is_wanted(good):
            return None
        if counts is None:
            return self.shared_out(tuple(good))
        return self.priced(tuple(good), tuple(counts)) if min(counts) >= 1 else None

    def holds_all(self, node: Node) -> bool:
        """Whether a device holds the whole model alone."""
        stage = self._fit((node,), "speed", True, True)
        return stage is not None and stage.capacity >= self.model.layers

    def capacities(self, groups: Sequence[Group]) -> list[int]:
        """The most layers that each group can hold, when the groups form a ring in this order."""
        fits = [self._fit(group, "roomy", index == 0, index == len(groups) - 1) for index, group in enumerate(groups)]
        return ring_capacities(fits, self.model.layers)

    def shared_out(self, fits: tuple[Fit, ...]) -> Candidate | None:
        """Split the model's layers over these stages in several ways, and return the best candidate plan.

        More splits are tried if a limit is missed.
        """
        capacity = ring_capacities(fits, self.model.layers)
        rounds: list[list[_Split]] = [self._splits(fits, capacity), [(self.token, capacity, LIMITED_SLACKS)]]
        if self.constraints.max_first_token_ms is not None:
            rounds.append([(self.prompt, capacity, SLACKS["first_token"])])
        tried: dict[tuple[int, ...], Candidate] = {}
        best: Candidate | None = None
        for splits in rounds:
            for work, most, slacks in splits:
                layer_s, extra_s = zip(*map(work.stage_s, fits), strict=True)
                for slack in slacks:
                    self.work += 0.3
                    even = self._balanced(fits, layer_s, extra_s, most, slack)
                    counts = tuple((even and nearest_that_fit(fits, even)) or ())
                    if counts and counts not in tried:
                        if (candidate := self.priced(fits, counts)) is None:
                            return None  # a neighbour is unreachable, whatever the layer split
                        tried[counts] = candidate
            best = min(tried.values(), key=lambda candidate: sort_key(candidate, self.goal), default=None)
            if best is None or best.excess == 0:
                break
        return best

    def _splits(self, fits: Sequence[Fit], capacity: list[int]) -> list[_Split]:
        """The splits that suit the goal."""
        slacks = SLACKS[self.goal]
        if len(fits) == 1:
            return [(self.token, capacity, slacks[:1])]
        if self.goal == "first_token":
            return [(self.typical_prompt, capacity, slacks)]
        if self.goal == DEFAULT and self.is_mostly_prefill(fits):  # even stages prefill at the same time
            return [(self.request, capacity, slacks), (self.prompt, capacity, (math.inf,))]
        if self.goal not in RATES:
            return [(self.request if self.goal == DEFAULT else self.token, capacity, slacks)]
        batch = self.batch(fits)
        # A stage that is full of layers has no room for further streams.
        roomy = [(batch, layers, slacks) for layers in self.batching.roomy_capacities(fits)]
        return [(batch, capacity, slacks), *roomy]

    def batch(self, fits: Sequence[Fit]) -> Work:
        """One micro-batch of a ring with these stages under its full load."""
        return Work(self.batching, rows=max(self.batching.most_streams(fits) / len(fits), 1.0))

    def is_mostly_prefill(self, fits: Sequence[Fit]) -> bool:
        """Whether a typical request spends over a fifth of its time on its prompt, on any of these stages."""
        return any(5 * self.request.prompt_layer_s(stage) > self.request.stage_s(stage)[0] for stage in fits)

    def _balanced(
        self,
        fits: Sequence[Fit],
        layer_s: Sequence[float],
        extra_s: Sequence[float],
        capacity: Sequence[int],
        slack: float,
    ) -> list[int] | None:
        """Split the layers with `balance`, keeping the first `trusted_layers` at trusted sites."""
        counts = balance(layer_s, extra_s, capacity, self.model.layers, slack=slack)
        early = self.trust.leading([[node.site for node in each.nodes] for each in fits]) if self.trust.layers else 0
        if counts is None or not self.trust.layers or sum(counts[:early]) >= self.trust.layers:
            return counts
        first = balance(layer_s[:early], extra_s[:early], capacity[:early], self.trust.layers, slack=slack)
        left = self.model.layers - self.trust.layers
        rest = balance(layer_s[early:], extra_s[early:], capacity[early:], left, slack=slack)
        return None if first is None or rest is None else first + rest

    def _fit(
        self, group: Group, policy: str, first: bool, last: bool, layers: int = 0, *, start: int | None = None
    ) -> Fit | None:
        key = (group, policy, first, last, layers, start)
        if key not in self._fits:
            like = self._likeness(group) if policy != "roomy" else None  # "roomy" orders devices by their names too
            if like is not None and (like, *key[1:]) in self._like:
                known = self._like[like, *key[1:]]
                self._fits[key] = known and replace(known, nodes=group)
                return self._fits[key]
            found = fit(
                self.network,
                self.model,
                self.context,
                group,
                policy,
                first=first,
                last=last,
                requests=self.constraints.requests,
                layers=layers,
                start=start,
            )
            self._fits[key] = None if found is None or self.objection(found, last=last) else found
            if like is not None:
                self._like[like, *key[1:]] = self._fits[key]
        return self._fits[key]

    def objection(self, stage: Fit, *, last: bool) -> str:
        """Why no plan gets these shards of llama.cpp, however fast they decode; empty if it may, or has to."""
        if stage.sharding is None or stage.is_group or self.constraints.shards is not None:
            return ""
        has_head = self.model.head is not None and (last or self.model.head.taps)
        return "the draft head cannot run on shards" if has_head else ""

    def _likeness(self, group: Group) -> object:
        """A cache key that is equal for single-site groups with the same devices and local link; None for a group
        across sites.
        """
        site = group[0].site
        if any(node.site != site for node in group):
            return None
        figures = tuple((n.kind, n.speed, n.flops, n.usable_bytes, n.step_times) for n in group)
        return figures, self.network.path(site, site) if len(group) > 1 else None

    def middle(self, group: Group) -> Fit | None:
        """The cost and capacity of a device group as a middle stage, which has no embedding or LM head.

        Its work is split by speed or by memory. Equal groups share a cached result.
        """
        away = group[0].site
        key = tuple((n.site != away, n.kind, n.speed, n.flops, n.usable_bytes, n.step_times) for n in group)
        path = self.network.path(group[0].site, group[0].site)
        if len({node.site for node in group}) > 1:
            return self._fit(group, "speed", False, False) or self._fit(group, "memory", False, False)
        if (key, path) not in self._alike:
            fits = [self._fit(group, policy, False, False) for policy in ("speed", "memory")]
            self._alike[key, path] = max((f for f in fits if f), key=lambda f: f.capacity, default=None)
        return self._alike[key, path]

    def roughly(self, group: Group) -> tuple[int, float]:
        """Estimate a group's capacity in layers and its seconds per layer, assuming ideal sharding."""
        network_s = all_reduces_s(self.network, self.model, group)
        if not math.isfinite(network_s):
            return 0, math.inf
        weights_s = self.model.read_bytes / math.fsum(node.speed for node in group)
        return self._max_layers(group, self._mean_layer_bytes), weights_s + overhead_s(
            group, self.model.shared_read_bytes
        ) + network_s

    def ladder(self, group: Group, policy: str, first: bool, last: bool) -> tuple[Fit, ...]:
        """Ways to split the work of a group, the fastest first. Each later one is slower and holds more layers.

        `policy` is "speed" or "prefill". Rank 0 is the group's first device. A GPU's ways differ in how many experts
        they leave in host memory.
        """
        key = (group, policy, first, last)
        if key not in self._ladders:
            steps: list[Fit] = []
            layers, maximum = int(group[0].offload is not None), self.max_layers(group)
            while layers <= maximum:
                self.work += 1
                each = self._fit(group, policy, first, last, layers)
                if each is not None:
                    steps.append(each)
                    layers = each.capacity + 1
                elif layers:
                    break
                else:
                    layers = 1  # the shares that are fastest do not hold a single layer
            self._ladders[key] = tuple(steps)
        return self._ladders[key]

    def max_layers(self, nodes: Sequence[Node]) -> int:
        """An upper bound on the layers that some devices hold, in any stages."""
        return self._max_layers(nodes, self._least_layer_bytes)

    def _max_layers(self, group: Sequence[Node], layer_bytes: int) -> int:
        """An upper bound on the layers of a size that fit into a device group's memory, however its work is split."""
        return min(sum(node.usable_bytes for node in group) // layer_bytes, self.model.layers)

    def _could_hold(self, groups: Sequence[Group], policy: str) -> bool:
        """A quick feasibility check: whether these groups could hold all layers, ignoring the embedding and LM head."""
        self.work += 0.1 * len(groups)
        fits = [self._fit(group, policy, False, False) for group in groups]
        return all(fits) and sum(stage.mean_layers for stage in fits if stage is not None) >= self.model.layers

    def lacks_memory(self) -> bool:
        """Whether all devices together are too small for the layers, however they are split.

        Unlike `Node.usable_bytes`, this counts weights and KV caches each in their own format.
        """
        nodes = [node for own in self.network.nodes.values() for node in own]
        forms = [node.format for node in nodes if node.format is not None and node.offload is None]
        if not nodes or len(forms) < len(nodes):
            return self._too_small([tuple(nodes)])
        sizes = [
            whole_stage.memory_by_layer(self.model, form, self.context, self.constraints.requests)
            for form in {form.held: form for form in forms}.values()
        ]
        needed_bytes = sum(min(layer) for layer in zip(*sizes, strict=True))
        return bool(sum(node.real_bytes(node.usable_bytes) for node in nodes) < needed_bytes)

    def _too_small(self, groups: Sequence[Group]) -> bool:
        return sum(node.usable_bytes for group in groups for node in group) < self.least_bytes

    def _shape_is_wanted(self, fits: Sequence[Fit]) -> bool:
        requested = self.constraints
        if not self.trust.may_end(node.site for each in (fits[0], fits[-1]) for node in each.nodes):
            return False
        if requested.stages is not None and len(fits) != requested.stages:
            return False
        return all(requested.width(i) in (None, len(each.nodes)) for i, each in enumerate(fits))

    def priced(self, fits: tuple[Fit, ...], counts: tuple[int, ...]) -> Candidate | None:
        """Compute the predicted figures of these stages with `counts` layers each, and archive the candidate.

        Returns None if a stage lacks the memory, if neighbouring stages cannot communicate, if a trusted layer would be
        at an untrusted site, or if a device for whole models would get a part of one.
        """
        model = self.model
        self.work += 1
        if not hold(fits, counts) or (self.trust.layers and not self._is_trusted(fits, counts)):
            return None
        if len(fits) > 1 and any(each.nodes[0].whole_models for each in fits):
            return None
        fits = self._with_fewest_host_experts(fits, counts)
        pairs = list(zip(fits, counts, strict=True))
        rank0s = [each.nodes[0].site for each in fits]
        around = list(zip(rank0s, [*rank0s[1:], rank0s[0]], strict=True)) if len(rank0s) > 1 else []
        codes = tuple(self._code(a, b) for a, b in around[:-1]) + ("",) * min(len(around), 1)
        # What goes back to the first stage is a token's id; between stages go hidden states.
        sizes = [coded_bytes(model, code) for code in codes[:-1]] + [float(TOKEN_BYTES)] * min(len(codes), 1)
        hops_s = [self.hop_s(a, b, size) for (a, b), size in zip(around, sizes, strict=True)]
        if not all(map(math.isfinite, hops_s)):
            return None  # a rank 0 other than the one the ring was made for cannot reach its neighbour
        waking_s = [HOP_OVERHEAD_S + self.network.waking_s(target) for _, target in around]
        carried_s = [size / self.network.path(a, b).bandwidth for (a, b), size in zip(around, sizes, strict=True)]
        relay_s = relay_busy_s(self.network.paths, around[:-1], sizes[:-1])
        stage_s = by_processor(
            fits,
            (self.token.seconds(stage, n) + bool(around) * HOP_OVERHEAD_S for stage, n in pairs),
            (n * step_on_host_s(stage) for stage, n in pairs),
        )
        head_s = math.fsum(stage.head_s + stage.head_network_s for stage in fits)
        prefill_rows = max((stage.offload.prefill_rows for stage in fits if stage.offload), default=0)

        def prefill(work: Work) -> tuple[float, float, float]:
            """A prompt's seconds: in all, those saved by stages that work at once, and those of the slowest part."""
            tokens = work.prompt_tokens
            stages_s = [n * work.prompt_layer_s(stage) for stage, n in pairs]
            busy_s = by_processor(fits, stages_s)
            with_hosts_s = by_processor(fits, stages_s, (n * work.prompt_on_host_s(stage) for stage, n in pairs))
            shared_s = max(*with_hosts_s, tokens * relay_s)
            links_s = [tokens * seconds for seconds in carried_s[:-1]]
            saved_s = overlap_s(
                busy_s + links_s,
                tokens,
                computing_s=max(busy_s),
                shared_s=shared_s,
                chunk_share=min(stage.chunk_share for stage in fits),
                prefill_rows=prefill_rows,
            )
            travel_s = math.fsum(hops_s[:-1]) + math.fsum(links_s) - math.fsum(carried_s[:-1])
            return math.fsum(busy_s) + travel_s + head_s - saved_s, saved_s, max([shared_s, *links_s])

        first_token_s, saved_s, bottleneck_s = prefill(self.prompt)
        is_usual_prompt = self.request.prompt_tokens == self.prompt.prompt_tokens and not self.request.cached_tokens
        sites = {node.site for stage in fits for node in stage.nodes}
        candidate = Candidate(
            fits=fits,
            counts=counts,
            compute_s=math.fsum([n * each.layer_s + each.head_s for each, n in pairs] + waking_s),
            network_s=math.fsum(
                [n * each.layer_network_s + each.head_network_s for each, n in pairs]
                + [hop_s - more_s for hop_s, more_s in zip(hops_s, waking_s, strict=True)]
            ),
            first_token_s=first_token_s,
            batching=self.batching,
            trip_s=self.network.trip_s(rank0s[0], rank0s[-1]),
            prompt_s=first_token_s if is_usual_prompt else prefill(self.request)[0],
            passes=self.request.passes,
            is_close=self.network.are_within(sites, CLOSE_RTT_S),
            overlap_s=saved_s,
            bottleneck_share=min(1.0, bottleneck_s / first_token_s),
            carried_s=math.fsum(carried_s[:-1]),
            slowest_link_s=max([*carried_s[:-1], relay_s]),
            slowest_s=max([*stage_s, *carried_s, relay_s]),
            price_per_hour=self.network.price_per_hour(node for each in fits for node in each.nodes),
            requests=self.constraints.concurrency,
            codes=codes if any(codes) else (),
        )
        missed = excess(candidate, self.constraints)
        if missed:
            return replace(candidate, excess=missed)
        self.archive.add(candidate)
        return candidate

    def _with_fewest_host_experts(self, fits: tuple[Fit, ...], counts: Sequence[int]) -> tuple[Fit, ...]:
        """The same stages, each priced with only those experts in host memory that its GPU has no room for."""
        starts = itertools.accumulate(counts, initial=0)
        return tuple(
            self._fit(stage.nodes, stage.policy, not start, start + count == self.model.layers, count, start=start)
            or stage
            if stage.offload
            else stage
            for stage, count, start in zip(fits, counts, starts, strict=False)
        )

    def _is_trusted(self, fits: Sequence[Fit], counts: Sequence[int]) -> bool:
        starts = itertools.accumulate(counts, initial=0)
        return all(
            self.trust.may_hold((node.site for node in each.nodes), start, end=False)
            for each, start in zip(fits, starts, strict=False)
        )

    def _code(self, source: str, target: str) -> str:
        """The encoding of hidden states on this hop; empty for none."""
        if (hop := (source, target)) not in self._codes:
            tokens = min(PREFILL_TOKENS, self.context)
            self._codes[hop] = link_code(self.network, self.model, self.constraints, hop, tokens)
        return self._codes[hop]

    def hidden_bytes(self, source: str, target: str) -> float:
        """Bytes of one token's hidden state between two sites, in the encoding used on that hop."""
        return coded_bytes(self.model, self._code(source, target))

    def share(self, other: Assembler) -> None:
        """Use the cached results of another assembler of the same network, model, context and number of requests."""
        self._fits, self._rings, self._hops = other._fits, other._rings, other._hops
        self._ladders, self._alike, self._like = other._ladders, other._alike, other._like
        self._tables = other._tables
