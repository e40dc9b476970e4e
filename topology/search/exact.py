"""Finds the best plans on a small mesh, by dynamic programming over all ways to form stages from its devices.

A plan is a sequence of stages, each a group with a rank 0 and a number of layers. The state holds what the remaining
cost depends on: the devices used, the sites of the first and of the latest rank 0, and the layers placed. Another stage
adds its time and the hop to it (for throughput, the maximum is taken instead of the sum). So the optimum of each state
follows from those of smaller states. Equal devices of a site are interchangeable, so a set of devices is a vector of
counts by kind.

Stage times come from `Assembler.ladder`: first the fastest split, then slower ones that hold more layers.

The result is the optimum for every set of devices. It is exact for the time of a token. Other figures are not quite
sums or maxima, because stages prefill at the same time, and the size of a batch depends on the whole ring. So the rings
of all promising sets are priced in full, and `topology.search.rings.objective` chooses among them.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

import numpy as np

from topology.cost.computing import overhead_s
from topology.cost.stage import Fit, all_reduces_s, slowest_path
from topology.network.network_model import Group, Node
from topology.search.exact_pass import Combine, GroupOption, SearchPass, Vector
from topology.search.rings.assembler import Assembler
from topology.search.rings.candidate import Candidate
from topology.search.rings.cuts import ring_capacities
from topology.search.rings.layer_split import Times, level_out, times, times_by_cuts
from topology.search.rings.objective import (
    CLOSE_RTT_S,
    DEFAULT,
    FEW_SITES,
    NOISE,
    RATES,
    WIDER_GAIN,
    best_of,
    is_within_noise,
)
from topology.search.rings.slacks import SLACKS
from topology.search.rings.work import Work

#: A mesh with more sets of devices than this, or more steps of the program, is not solved exactly. The steps are array
#: operations of about 10 us, and cells of about 2 ns (numpy 2, one core of an AMD EPYC).
MAX_STATES: Final = 260
MAX_S: Final = 0.3
STEP_S, CELL_S, FIT_S = 12e-6, 2e-9, 250e-6
#: The most points to compute on the Pareto front of latency and throughput.
MAX_FRONT: Final = 24
#: How many sets of devices are priced in full: of those that are equal within noise, and of the runners-up.
TIES: Final = 4
ALTERNATIVES: Final = 4
#: How many are priced for a goal that counts batches.
BATCHED: Final = 12
#: Answers of so many times the typical length lead from the default's plan to that of `latency`.
_LONGER_ANSWERS: Final = (1, 3, 10)

#: The stages of a ring: the devices of each by kind, and the kind of its rank 0.
_Path = Sequence[tuple[Vector, int]]


class Exact:
    """A dynamic programming solver that finds the optimal plan on a small mesh.

    An instance serves one assembler, that is one network, model, context and set of constraints.
    """

    def __init__(
        self, assembler: Assembler, *, widest: int, near: Collection[frozenset[str]] = (), max_s: float = MAX_S
    ) -> None:
        """Set up the solver.

        `near` holds the sets of sites across which tensor parallelism pays. `max_s` limits the estimated run time.
        """
        self._near, self._max_s = near, min(max_s, MAX_S)
        self.assembler, self.layers = assembler, assembler.model.layers
        self.network, self.constraints = assembler.network, assembler.constraints
        self.sites = self.network.sites
        self._goal = assembler.goal
        self.kinds = _kinds(self.network.nodes[name] for name in self.sites)
        self.counts = tuple(len(kind) for kind in self.kinds)
        self.widest = min(widest, assembler.model.max_shards)
        self._choices: dict[tuple[Work, bool, bool], dict[Vector, GroupOption]] = {}
        self._bounds = {vector: self._bound(vector) for vector in self._vectors()} if self.affordable else {}
        self._limit_s, self._few = math.inf, False
        #: With `_few`: the GPUs of a group that may be a stage in place of whole sites, or 0.
        self._group_size = 0

    @property
    def affordable(self) -> bool:
        """Whether the problem is small enough to solve exactly. This depends only on the mesh and the model."""
        states = math.prod(n + 1 for n in self.counts)
        steps = math.prod((n + 1) * (n + 2) // 2 for n in self.counts)
        if states > MAX_STATES or self.layers > 512:
            return False
        cells = steps * len(self.sites) * (self.layers + 1) ** 2 * min(len(self.sites), 2.5)
        return steps * 5 * STEP_S + cells * CELL_S + states * 8 * FIT_S < self._max_s

    def candidates(self) -> list[Candidate]:
        """Solve exactly, and return candidate plans among which is the best for the goal.

        If they all miss a limit, the Pareto front is added.
        """
        assembler = self.assembler
        if self._goal in FEW_SITES:
            found = self._few_sites(assembler.request if self._goal == DEFAULT else assembler.token)
        elif self._goal in RATES:
            found = self._batched()
        else:
            found = self._least(assembler.typical_prompt if self._goal == "first_token" else assembler.token)
        if found and all(candidate.excess for candidate in found):
            self._limit_s = math.inf
            self._choices.clear()
            found += [*self._front(), *self._contenders(self._run(assembler.prompt, np.add))]
            found += self._batched() if self.constraints.min_tokens_per_s and self._goal not in RATES else []
        if self._goal == "first_token" or self.constraints.max_first_token_ms is not None:
            found += self._pipelines()
        return found

    def compromises(self) -> list[Candidate]:
        """Plans between the one with the quickest typical request and the one with the quickest token."""
        request = self.assembler.request
        longer = (request._replace(passes=factor * max(request.passes, 1)) for factor in _LONGER_ANSWERS)
        return [plan for work in longer for plan in self._least(work, tokens=work.passes)]

    def _least(self, work: Work, tokens: float = 1.0) -> list[Candidate]:
        """The plans that take the least time for this work, or as much within noise. It decodes so many `tokens`."""
        # A quick pass over a few groups gives a bound that prunes most others.
        self._few = True
        self._limit_s = min(self._run(work, np.add).totals.values(), default=math.inf) * (1 + NOISE) / tokens
        self._few = False
        self._choices.clear()
        return self._contenders(self._run(work, np.add))

    def _few_sites(self, work: Work) -> list[Candidate]:
        """The best plans on the fewest sites, and for the default those on more sites that may be worth them."""
        run = self._run(work, np.add)
        by_breadth: dict[int, list[Vector]] = {}
        for state in run.totals:
            by_breadth.setdefault(self.breadth(state), []).append(state)
        found: list[Candidate] = []
        for breadth in sorted(by_breadth):
            states = by_breadth[breadth]
            best = best_of(found, self._goal)
            if best is not None and not best.excess:
                states = [state for state in states if self._may_be_worth_more_sites(run, state, best)]
            found += self._contenders(run, states)
        self._plans(run, sorted(run.totals, key=lambda state: (run.totals[state], state))[:ALTERNATIVES])
        return found

    def _may_be_worth_more_sites(self, run: SearchPass, state: Vector, best: Candidate) -> bool:
        if self._goal != DEFAULT or self._price(state) > best.price_per_hour * (1 + 1e-9):
            return False
        # At best all devices prefill at the same time.
        may_gain = WIDER_GAIN * run.totals[state] / sum(state) <= best.request_s
        return may_gain and self.network.are_within(self._sites_of(state), CLOSE_RTT_S)

    def _contenders(self, run: SearchPass, states: Iterable[Vector] | None = None) -> list[Candidate]:
        """The plans of those sets of devices that have the least totals, or that win a tie with those."""
        ranked = sorted(run.totals if states is None else states, key=lambda state: (run.totals[state], state))
        if not ranked:
            return []
        equal = [state for state in ranked if is_within_noise(run.totals[state], run.totals[ranked[0]])]
        equal.sort(key=lambda state: (self._price(state), self._trip_s(state), sum(state)))
        # More devices prefill at the same time, which the totals do not show.
        by_size = {sum(state): state for state in reversed(ranked)} if run.work.prompt_tokens else {}
        return self._plans(run, [*ranked[:ALTERNATIVES], *equal[:TIES], *by_size.values()])

    def _pipelines(self) -> list[Candidate]:
        """For each number of devices, pipelines of single devices, whole sites or GPU groups with even prefill times.

        Stages prefill at the same time, so these may reach the first token sooner than the least sum of their times.
        """
        largest = max((len(kind) for kind in self.kinds if kind[0].group), default=0)
        found: list[Candidate | None] = []
        for group_size in (0, *(size for size in (2, 4) if size < largest)):
            self._few, self._group_size, self._choices = True, group_size, {}
            run = self._run(
                self.assembler.typical_prompt if self._goal == "first_token" else self.assembler.prompt, np.add
            )
            by_size = {sum(each): each for each in sorted(run.totals, key=lambda s: (run.totals[s], s), reverse=True)}
            paths = [run.path(state) for size, state in by_size.items() if size > 1]  # among this pass's groups
            self._few, self._choices = False, {}
            found += (self._plan(run, path, slack=math.inf) for path in paths)
        self._group_size = 0
        return list(filter(None, found))

    def _batched(self) -> list[Candidate]:
        """Plans for many streams: those with the shortest pass, and those whose slowest stage is fastest."""
        assembler = self.assembler
        nodes = (node for kind in self.kinds for node in kind[:1])
        stages = [stage for node in nodes if (stage := assembler.middle((node,))) is not None]
        streams = assembler.batching.most_streams(stages)
        found: list[Candidate] = []
        tried: set[_Path] = set()
        for rows, combine in ((1.0, np.add), (streams, np.add), (max(streams / 2, 1.0), np.maximum)):
            run = self._run(Work(assembler.batching, rows=rows), combine)
            is_priced = self._goal == "cost"
            ranked = sorted(run.totals, key=lambda s: (is_priced * self._price(s) * run.totals[s], run.totals[s], s))
            by_size = {sum(state): state for state in reversed(ranked)}
            for state in dict.fromkeys([*ranked[:BATCHED], *by_size.values()]):
                if (path := tuple(run.path(state))) not in tried:
                    tried.add(path)
                    found += self._split_for_batches(run, path)
        if self._goal == "cost" and any(not plan.price_per_hour for plan in found):
            run = self._run(assembler.request, np.add)
            found += self._contenders(run, (state for state in run.totals if not self._price(state)))
        return found

    def _split_for_batches(self, run: SearchPass, path: _Path) -> Iterator[Candidate]:
        """Yield a ring with the fastest shares that hold the model, and with the roomiest."""
        ladders = self._ladders(run, path)
        fastest = tuple(steps[0] for steps in ladders)
        roomiest = tuple(steps[-1] for steps in ladders)
        if sum(ring_capacities(fastest, self.layers)) < self.layers:
            plan = level_out(self.assembler, ladders, run.work)
            fastest = roomiest if plan is None else plan.fits
        for stages in (fastest,) if fastest == roomiest else (fastest, roomiest):
            if (plan := self.assembler.shared_out(stages)) is not None:
                yield plan

    def _front(self) -> list[Candidate]:
        found: list[Candidate] = []
        limit_s = math.inf
        for _ in range(MAX_FRONT):
            run = self._run(self.assembler.token, np.add, limit_s=limit_s)
            fresh = self._plans(run, sorted(run.totals, key=lambda state: (run.totals[state], sum(state), state))[:1])
            if not fresh:
                break
            found += fresh
            limit_s = (fresh[0].slowest_s - fresh[0].hop_overhead_s) * (1 - 1e-9)
        return found

    def _sites_of(self, state: Vector) -> set[str]:
        return {kind[0].site for kind, count in zip(self.kinds, state, strict=True) if count}

    def _trip_s(self, state: Vector) -> float:
        """The shortest trip that a ring on a set of devices may have."""
        sites = self._sites_of(state)
        return min(self.network.trip_s(site, site) for site in sites)

    def breadth(self, state: Vector) -> int:
        """The number of sites that a set of devices spans. `state` counts the devices of each kind."""
        return len(self._sites_of(state))

    def _price(self, state: Vector) -> float:
        return self.network.price_per_hour(node for kind, n in zip(self.kinds, state, strict=True) for node in kind[:n])

    def _run(self, work: Work, combine: Combine, *, limit_s: float = math.inf) -> SearchPass:
        self.assembler.work += 1
        return SearchPass(self, work, combine, limit_s)

    def choices(self, work: Work, *, first: bool, last: bool) -> dict[Vector, GroupOption]:
        """All groups that can take this position in the ring (first, last, both or neither), by device count vector."""
        key = (work, first, last)
        if key not in self._choices:
            found = {}
            for vector in self._bounds:
                if self._wanted(vector) and self._may(vector, first=first, last=last):
                    rank0s = self._rank0s(vector, work, first, last)
                    if rank0s:
                        found[vector] = GroupOption(vector, rank0s)
            self._choices[key] = found
        return self._choices[key]

    def _vectors(self) -> Iterator[Vector]:
        """Yield every allowed tensor-parallel group, as a vector that counts its devices of each kind."""
        for vector in itertools.product(*(range(n + 1) for n in self.counts)):
            if 0 < sum(vector) <= self.widest:
                sites = frozenset(self.kinds[i][0].site for i, n in enumerate(vector) if n)
                if len(sites) == 1 or self._goal not in FEW_SITES or sites in self._near:
                    yield vector

    def _bound(self, vector: Vector) -> float:
        """A lower bound on a tensor-parallel group's seconds per layer, however its work is split."""
        model, nodes = self.assembler.model, self.group(vector, (0,) * len(vector), None)
        if self._goal == "first_token":
            tokens = self.assembler.typical_prompt.prompt_tokens
            weights = model.layer_parameters - 2 * model.hidden - model.idle_parameters
            operations = 2 * weights * tokens
            work_s = operations / math.fsum(node.flops for node in nodes)
            return (
                work_s + overhead_s(nodes, model.shared_read_bytes) + all_reduces_s(self.network, model, nodes, tokens)
            )
        weights_s = model.shared_read_bytes / math.fsum(node.speed for node in nodes)
        return weights_s + overhead_s(nodes, model.shared_read_bytes) + all_reduces_s(self.network, model, nodes)

    def _wanted(self, vector: Vector) -> bool:
        """Whether a plan with this group as a stage could match the best plan known so far."""
        sites = {self.kinds[i][0].site for i, n in enumerate(vector) if n}
        if self._few and self._group_size:
            return sum(vector) == 1 or sum(vector) == max(vector) == self._group_size
        if self._few:  # single devices, and whole sites
            whole = all(n == self.counts[i] for i, n in enumerate(vector) if self.kinds[i][0].site in sites and n)
            return sum(vector) == 1 or (len(sites) == 1 and whole)
        min_s = min(self._bounds.values())
        if self._goal in RATES and len(sites) > 1:  # such a stage would be slower than a whole ring of single devices
            slowest_s = max(bound_s for group, bound_s in self._bounds.items() if sum(group) == 1)
            return self._bounds[vector] <= self.layers * slowest_s
        others = [node for kind, count in zip(self.kinds, vector, strict=True) for node in kind[count:]]
        least_layers = max(1, self.layers - self.assembler.max_layers(others))
        return least_layers * self._bounds[vector] + (self.layers - least_layers) * min_s <= self._limit_s

    def _may(self, vector: Vector, *, first: bool, last: bool) -> bool:
        if sum(vector) + (not first) + (not last) > sum(self.counts):
            return False  # a stage before it and one after it need devices too
        nodes = self.group(vector, (0,) * len(vector), None)
        if first and last and self.assembler.roughly(nodes)[0] < self.layers:
            return False  # the only stage holds all layers
        if (first or last) and not self.assembler.trust.may_end(node.site for node in nodes):
            return False
        return slowest_path(self.network, nodes).reachable

    def _rank0s(self, vector: Vector, work: Work, first: bool, last: bool) -> tuple[tuple[int, int, Times], ...]:
        """For each site of the group: its best choice of rank 0, and the resulting stage times.

        The choice within a site matters only in the first and the last stage, where rank 0 needs more memory.
        """
        found: dict[int, tuple[int, int, Times]] = {}
        for kind, count in enumerate(vector):
            if not count:
                continue
            site = self.sites.index(self.kinds[kind][0].site)
            if site in found and not (first or last):
                continue
            steps = self.assembler.ladder(self.group(vector, (0,) * len(vector), kind), work.policy, first, last)
            if not steps:
                continue
            seconds = (times if first or last else times_by_cuts)(steps, self.layers, work)
            known = found.get(site)
            # Of two devices that could be rank 0, the one that is never slower is kept. If neither is, the lesser sum
            # decides, which is an approximation.
            if known is None or np.nan_to_num(seconds, posinf=1e6).sum() < np.nan_to_num(known[2], posinf=1e6).sum():
                found[site] = (site, kind, seconds)
        return tuple(found.values())

    def group(self, vector: Vector, used: Vector, rank0: int | None) -> Group:
        """Pick actual devices for a group that `vector` gives as counts by kind, skipping the `used` ones. Rank 0 is
        first.
        """
        nodes = [self.kinds[i][used[i] + k] for i, n in enumerate(vector) for k in range(n)]
        nodes.sort(key=lambda node: node.rank)
        if rank0 is not None:
            chosen = self.kinds[rank0][used[rank0]]
            nodes.remove(chosen)
            nodes.insert(0, chosen)
        return tuple(nodes)

    def _plans(self, run: SearchPass, states: Iterable[Vector]) -> list[Candidate]:
        """Price the best ring of each of these sets of devices, with the splits and rotations that may beat it."""
        assembler = self.assembler
        slack = SLACKS[self._goal][0] if self._goal in FEW_SITES else 0.0
        found: list[Candidate | None] = []
        for state in dict.fromkeys(states):
            plan = self._plan(run, run.path(state), slack=slack)
            found.append(plan)
            if plan is None or len(plan.fits) == 1:
                continue
            if run.work.prompt_tokens and assembler.is_mostly_prefill(plan.fits):
                found.append(assembler.shared_out(plan.fits))
            if not run.work.prompt_tokens and plan.trip_s > self._trip_s(state):
                groups = [stage.nodes for stage in plan.fits]
                found += (assembler.ordered(groups[at:] + groups[:at], "speed") for at in range(1, len(groups)))
        return list(filter(None, found))

    def _plan(self, run: SearchPass, path: _Path, *, slack: float) -> Candidate | None:
        """Build the candidate for a sequence of groups, with layers as even as `slack` allows (`level_out`)."""
        return level_out(self.assembler, self._ladders(run, path), run.work, limit_s=run.limit_s, slack=slack)

    def _ladders(self, run: SearchPass, path: _Path) -> list[tuple[Fit, ...]]:
        """`Assembler.ladder` for each of a sequence of groups."""
        used = (0,) * len(self.counts)
        ladders: list[tuple[Fit, ...]] = []
        for index, (vector, rank0) in enumerate(path):
            group = self.group(vector, used, rank0)
            ladders.append(self.assembler.ladder(group, run.work.policy, index == 0, index == len(path) - 1))
            used = tuple(a + b for a, b in zip(used, vector, strict=True))
        return ladders


def _kinds(sites: Iterable[tuple[Node, ...]]) -> list[list[Node]]:
    """Group the interchangeable devices of each site, fastest first."""
    found: dict[tuple[object, ...], list[Node]] = {}
    for nodes in sites:
        for node in nodes:
            key = (node.site, node.speed, node.flops, node.usable_bytes, node.price_per_hour, node.step_times)
            found.setdefault(key, []).append(node)
    return list(found.values())
