"""Chooses the sites of a plan and each site's layout: exhaustively if affordable, else by greedy growth and swaps.

The search climbs by a strict order, and gathers the plans that it meets. `topology.search.rings.objective.best_of`
then chooses among them.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from topology.constraints import Constraints
from topology.cost.computing import least_prefill_s
from topology.model import ModelSpec
from topology.network.network_model import NetworkModel
from topology.search.blocks import Block, SiteBlocks
from topology.search.close_sites import close_sets
from topology.search.drafted import drafted_request_s
from topology.search.exact import Exact
from topology.search.groups import GroupLayout, widening_groups
from topology.search.pack import Packer
from topology.search.rings.assembler import Assembler
from topology.search.rings.candidate import Candidate
from topology.search.rings.objective import DEFAULT, FEW_SITES, NOISE, RATES, WIDER_GAIN, Key, best_of, sort_key

#: Sets of sites of one size that are looked at one by one; above, sets are grown from every site and improved by swaps.
LISTED_SETS: Final = 500
#: Choices of layouts that are tried one by one for a set of sites; above, one site's layout is changed at a time.
LISTED_LAYOUTS: Final = 48
#: The most choices of layouts to try if `stages` or `shards` force the shape, which rules most of them out.
LISTED_FORCED: Final = 4096
#: Work spent at most, in units of about 0.1 ms (`Assembler.work`): bounds planning to some seconds on any mesh.
MAX_WORK: Final = 20_000

#: A mesh with more sites is large. Its search ends after `IDLE_SIZES` larger set sizes in a row bring no gain.
LISTED_SITES: Final = 12
#: A site of more devices than this makes a mesh large as well.
LISTED_DEVICES: Final = 24
IDLE_SIZES: Final = 3
#: The multiples of a ring's minimum period to try for a goal that counts batches, if latency counts too.
PERIODS: Final = (1.0, 1.1, 1.25, 1.5, 2.0, 3.0, 5.0, 8.0, 16.0)
QUICK_WORK: Final = 700
#: The fraction of the budget used on a large mesh, where other steps take long too (measured: 1,000 devices in 5 s).
LARGE_SHARE: Final = 0.4
#: The budget for alternatives once a throughput ring has been found.
COMPARED: Final = 1_500
#: The budget for plans on more sites that are close, once the default has its fewest sites.
WIDER: Final = 600
#: Seconds of a unit of work.
WORK_S: Final = 1e-4


@dataclass(frozen=True, slots=True)
class SearchOutcome:
    """The result of a search for a plan: the best candidate, the fastest one, and whether the budget ran out."""

    #: The best candidate that meets every constraint, if any.
    best: Candidate | None
    #: The candidate with the lowest latency, even if it misses a limit.
    fastest: Candidate | None
    #: Whether the work budget ran out.
    cut_short: bool


def is_large(sites: int, devices: int) -> bool:
    """Whether a mesh of `sites` sites, with up to `devices` devices each, is too large for an exhaustive search."""
    return sites > LISTED_SITES or devices > LISTED_DEVICES


class SiteSearch:
    """A search for the best ring on one network model, under one set of constraints."""

    def __init__(
        self,
        network: NetworkModel,
        model: ModelSpec,
        context: int,
        constraints: Constraints,
        strategy: str,
        *,
        max_work: float = MAX_WORK,
        like: SiteSearch | None = None,
        max_request_s: float = math.inf,
    ) -> None:
        """Set up the search. `like` is a search of the same network and request for another objective; its caches are
        reused. The best plan takes at most `max_request_s` for a typical request.
        """
        self.large = is_large(len(network.sites), max((len(nodes) for nodes in network.nodes.values()), default=0))
        self._max_work = max_work * LARGE_SHARE if self.large else max_work
        self.proved: tuple[object, ...] = ()  # the identity of the plan that was proved to be the best of all
        self.network, self.model, self.constraints, self.strategy = network, model, constraints, strategy
        self.assembler = Assembler(network, model, context, constraints)
        self.goal = self.assembler.goal
        self.max_request_s = max_request_s
        self._found: dict[frozenset[str], Candidate | None] = {}
        if like is not None:
            self.assembler.share(like.assembler)
        self._blocks: SiteBlocks = like._blocks if like else SiteBlocks(self.assembler, strategy, large=self.large)

    @property
    def is_hopeless(self) -> bool:
        """Whether all devices together, with free links, would still miss the constraint `max_first_token_ms`."""
        if (limit_ms := self.constraints.max_first_token_ms) is None:
            return False
        nodes = [node for nodes in self.network.nodes.values() for node in nodes]
        return least_prefill_s(self.model, nodes, self.assembler.prompt.prompt_tokens) * 1e3 > limit_ms

    def run(self) -> SearchOutcome:
        """Solve exactly if that is affordable. Else search single sites, then pairs, and so on, as far as needed."""
        met = self._exactly()
        # With standbys the search goes on, because the best plan may leave no devices for them.
        is_solved = any(map(self.may_be_best, met)) and not self.constraints.standbys
        is_cut_short = False
        if not is_solved:
            met += self._by_sets_of_sites(met)
            is_cut_short = self.exhausted
            met += self._on_more_close_sites(self._best(met))
        best = self._best(met)
        fastest = min(met, key=lambda candidate: sort_key(candidate, "latency"), default=None)
        if is_solved and self.goal == "latency" and best is fastest and best is not None:
            self.proved = best.identity
        return SearchOutcome(best, fastest, is_cut_short)

    def _best(self, met: Sequence[Candidate]) -> Candidate | None:
        """The best of the plans that the search has `met`, and of those that it has priced on its way to them."""
        prefers_shards = self.strategy == "tensor_parallelism" and self.goal != "latency"
        priced = () if prefers_shards or not met else self.assembler.archive.best
        allowed = (plan for plan in (*met, *priced) if len(plan.sites) <= (self.constraints.max_sites or math.inf))
        return best_of(filter(self.may_be_best, allowed), self.goal)

    def _by_sets_of_sites(self, known: Sequence[Candidate]) -> list[Candidate]:
        """The best plan of each set of sites that is worth trying, beside the plans that are `known`."""
        met = [*self._broad(), *self._widened()]
        best = min(filter(self.may_be_best, (*known, *met)), key=self._order, default=None)
        if best is not None and self.large and self.goal == "throughput":  # small sets now serve only for comparison
            self._max_work = min(self._max_work, self.assembler.work + COMPARED)
        idle = 0
        for size in range(1, self._max_sites() + 1):
            before = best
            any_fits = False
            is_ruled_out = self._only_adds_hops(size, best)
            for names in self._sets(size, best):
                is_ruled_out = False
                if (candidate := self.on(names)) is None:
                    continue
                any_fits = True
                met.append(candidate)
                if self.may_be_best(candidate):
                    best = min(best or candidate, candidate, key=self._order)
                if best is not None and self.exhausted:
                    break
            if (best is not None and self.goal in FEW_SITES) or self.exhausted:
                break
            idle = idle + 1 if (any_fits or is_ruled_out) and best is before else 0
            if idle >= IDLE_SIZES and len(self.network.sites) > LISTED_SITES:
                break
        return met

    def _on_more_close_sites(self, best: Candidate | None) -> Iterator[Candidate]:
        """Yield the default's plans on more sites than `best` has, where those may be worth it."""
        if best is None or self.goal != DEFAULT:
            return
        self._max_work = self.assembler.work + WIDER
        sizes = {"more_than": len(best.sites), "at_most": self._max_sites()}
        for names in close_sets(self.network, max_price=best.price_per_hour, **sizes):
            has_room = sum(self._blocks.room[name] for name in names) >= self._blocks.needed
            may_gain = WIDER_GAIN * best.passes * self._least_token_s(names) <= best.request_s
            if has_room and may_gain and (candidate := self.on(names)) is not None:
                yield candidate
            if self.exhausted:
                return

    def _broad(self) -> Iterator[Candidate]:
        """Yield high-throughput rings from the packing heuristic (`topology.search.pack`).

        Used for throughput objectives on a large mesh.
        """
        requested = self.constraints
        if not self.large or requested.forced or requested.pinned or requested.effective_objective not in RATES:
            return
        if self.strategy == "tensor_parallelism":
            return
        quick = self._max_work < QUICK_WORK  # a user waits for a job that lost a site
        periods = (1.0,) if requested.effective_objective == "throughput" else PERIODS[::4] if quick else PERIODS
        yield from self.packer.rings_of(self.network.sites, periods=periods)

    def _widened(self) -> Iterator[Candidate]:
        """Yield plans of one stage of llama.cpp over more and more near devices, if the objective is latency."""
        requested = self.constraints
        if requested.effective_objective != "latency" or requested.forced or self.strategy == "pipeline":
            return
        for group in widening_groups(self.network, self.model):
            is_allowed = len({node.site for node in group}) <= (requested.max_sites or math.inf)
            if is_allowed and (found := self.assembler.best([group])) is not None:
                yield found

    @cached_property
    def packer(self) -> Packer:
        """The `Packer` that builds high-throughput rings on this network."""
        return Packer(self.assembler, single=self.strategy == "pipeline")

    def _exactly(self) -> list[Candidate]:
        """The exact solver's candidates; empty if the mesh is too large or the solver does not support the constraints.

        The best plan is among them, unless they miss a limit that another plan may meet.
        """
        requested = self.constraints
        if requested.forced or (self.strategy == "tensor_parallelism" and self.goal != "latency"):
            return []
        if requested.pinned:
            return []  # the exact solver does not model devices that hold both ends
        if self.assembler.lacks_memory():
            return []  # without any plan to beat, the solver would try every group, which takes seconds
        widest = 1 if self.strategy == "pipeline" else self.model.max_shards
        exact = Exact(self.assembler, widest=widest, near=self._blocks.near_sets, max_s=self._max_work * WORK_S / 4)
        found = exact.candidates() if exact.affordable else []
        if self.goal in FEW_SITES:
            # Stages are evened out at a small cost, which must not make a ring slower than one of its devices alone.
            sites = sorted({name for each in found if len(each.sites) == 1 for name in each.sites})
            found += filter(None, (self.family(frozenset([name]), "single") for name in sites))
        best = best_of(found, self.goal)
        if best is not None and self.meets(best) and not self.may_be_best(best):
            found += exact.compromises()
        return found

    @property
    def exhausted(self) -> bool:
        """Whether the search has used up its work budget."""
        return self.assembler.work >= self._max_work

    def meets(self, candidate: Candidate) -> bool:
        """Whether a candidate plan satisfies all of the user's limits, such as on latency and price."""
        return candidate.excess == 0

    def may_be_best(self, candidate: Candidate) -> bool:
        """Whether a candidate plan `meets` the limits, and takes at most `max_request_s` for a typical request."""
        is_limited = math.isfinite(self.max_request_s)
        return self.meets(candidate) and not (
            is_limited and drafted_request_s(candidate, self.model) > self.max_request_s
        )

    def on(self, names: frozenset[str]) -> Candidate | None:
        """The candidate plan that uses exactly these sites, in the device layout that the strategy prefers. Cached."""
        if names not in self._found:
            self._found[names] = self._preferred(names)
        return self._found[names]

    def _preferred(self, names: frozenset[str]) -> Candidate | None:
        if self.strategy == "tensor_parallelism" and self.goal != "latency" and not self.constraints.forced:
            wide = self._minimum(
                self._choose([self._only(block, widest=True) for block in blocks])
                for blocks in self._partitions(names)
                if any(layout.widest and not layout.alone for block in blocks for layout in block)
            )
            if wide is not None:
                narrow = self._choose([self._only(block, widest=False) for block in self._singly(names)])
                if narrow is None or wide.token_s <= narrow.token_s:
                    return wide
        return self._minimum(self._choose(blocks) for blocks in self._partitions(names))

    def _minimum(self, candidates: Iterable[Candidate | None]) -> Candidate | None:
        best: Candidate | None = None
        for candidate in candidates:
            if candidate is not None and (best is None or self._order(candidate) < self._order(best)):
                best = candidate
            if self.exhausted:
                break
        return best

    def _order(self, candidate: Candidate) -> tuple[bool, Key]:
        return not self.may_be_best(candidate), sort_key(candidate, self.goal)

    def family(self, names: frozenset[str], kind: str) -> Candidate | None:
        """The best candidate on these sites of one `kind`, for comparison in a plan's reasons.

        `kind` is "single", "tensor_parallelism" or "pipeline".
        """
        blocks = self._singly(names)
        if kind == "single":
            wanted = [tuple(layout for layout in block if layout.alone) for block in blocks]
        elif kind == "tensor_parallelism":
            split = [tuple(x for x in block if len(x.groups) == 1 and not x.alone) for block in blocks]
            wanted = [wide or tuple(x for x in block if x.alone) for wide, block in zip(split, blocks, strict=True)]
        else:
            wanted = [tuple(x for x in b if all(len(group) == 1 for group in x.groups)) for b in blocks]
            if len(names) == 1:
                wanted = [tuple(x for x in block if len(x.groups) > 1) for block in wanted]
        return self._choose(wanted)

    def _choose(self, blocks: Sequence[Block]) -> Candidate | None:
        """Pick one device layout from each block (the options of a site, or of nearby sites); return the best candidate
        plan.
        """
        if not all(blocks):
            return None
        if self.constraints.forced:
            stages = self.constraints.stages
            choices: Iterable[Block] = (
                choice
                for choice in itertools.islice(itertools.product(*blocks), LISTED_FORCED)
                if stages is None or sum(len(layout.groups) for layout in choice) == stages
            )
            return self._best_of(choices)
        if math.prod(len(block) for block in blocks) <= LISTED_LAYOUTS:
            return self._best_of(itertools.product(*blocks))
        return self._descend(blocks)

    def _best_of(self, choices: Iterable[Block]) -> Candidate | None:
        return self._minimum(self._assemble(choice) for choice in choices)

    def _assemble(self, choice: Sequence[GroupLayout]) -> Candidate | None:
        return self.assembler.best([group for layout in choice for group in layout.groups])

    def _descend(self, blocks: Sequence[Block]) -> Candidate | None:
        """Hill-climb by changing one site's layout at a time, from the largest and the fastest layouts."""
        starts = [
            [max(block, key=self._blocks.roominess) for block in blocks],
            [max(block, key=lambda layout: sum(node.speed for node in layout.groups[0])) for block in blocks],
        ]
        best: Candidate | None = None
        for start in starts:
            choice, here = start, self._assemble(start)
            improved = True
            while improved and not self.exhausted:
                improved = False
                for index, block in enumerate(blocks):
                    for layout in block:
                        if self.exhausted and here is not None:
                            break
                        changed = [*choice[:index], layout, *choice[index + 1 :]]
                        candidate = self._assemble(changed) if layout != choice[index] else None
                        if candidate is not None and (here is None or self._order(candidate) < self._order(here)):
                            choice, here, improved = changed, candidate, True
            if here is not None and (best is None or self._order(here) < self._order(best)):
                best = here
        return best

    @staticmethod
    def _only(block: Block, *, widest: bool) -> Block:
        """A site's widest tensor-parallel layout if `widest` and it has one, else its single devices."""
        wide = tuple(layout for layout in block if layout.widest and not layout.alone)
        return wide if widest and wide else tuple(layout for layout in block if layout.alone)

    def _singly(self, names: frozenset[str]) -> list[Block]:
        return [self._blocks.sites[name] for name in sorted(names)]

    def _partitions(self, names: frozenset[str]) -> Iterator[list[Block]]:
        """Every way to partition the sites into single sites and sets that are close enough for tensor parallelism."""
        if not names:
            yield []
            return
        first = min(names)
        for rest in self._partitions(names - {first}):
            yield [self._blocks.sites[first], *rest]
        for group, block in self._blocks.near_sets.items():
            if first in group and group <= names:
                for rest in self._partitions(names - group):
                    yield [block, *rest]

    def _only_adds_hops(self, size: int, best: Candidate | None) -> bool:
        """Whether `size` sites are more than `best` needs, and more than could share one stage.

        If all sets of such a size are hopeless, the size counts as tried. Skipped sets cost no work, so the search
        would otherwise grow sets of every size from every site.
        """
        return best is not None and all(size > len(sites) for sites in (best.sites, *self._blocks.near_sets))

    def _max_sites(self) -> int:
        maximum = len(self.network.sites)
        if self.constraints.max_sites is not None:
            maximum = min(maximum, self.constraints.max_sites)
        return maximum if self._blocks.near_sets else min(maximum, self.constraints.stages or self.model.layers)

    def _sets(self, size: int, best: Candidate | None) -> Iterator[frozenset[str]]:
        """Yield sets of `size` sites that have enough memory and, for the latency objective, could beat `best`."""
        minimum = self._blocks.needed
        roomiest = sorted(self._blocks.room.values(), reverse=True)
        if sum(roomiest[:size]) < minimum:
            return
        if math.comb(len(self.network.sites), size) <= LISTED_SETS:
            # The fastest first, because the budget may end before the last.
            speeds = {name: math.fsum(node.speed for node in nodes) for name, nodes in self.network.nodes.items()}
            sets = itertools.combinations(self.network.sites, size)
            for names in sorted(sets, key=lambda names: -math.fsum(speeds[name] for name in names)):
                fits = sum(self._blocks.room[name] for name in names) >= minimum
                if fits and not self._hopeless(frozenset(names), best):
                    yield frozenset(names)
            return
        yield from (names for names in self._grown(size, roomiest) if not self._hopeless(names, best))

    def _hopeless(self, names: frozenset[str], best: Candidate | None) -> bool:
        """Whether these sites can be skipped, because a lower bound on their latency exceeds that of the best plan so
        far.
        """
        return best is not None and self.goal == "latency" and self._least_token_s(names) > best.token_s * (1 + NOISE)

    def _least_token_s(self, names: frozenset[str]) -> float:
        """A lower bound on the time of a token in any plan on exactly these sites."""
        blocks = [group for group in self._blocks.near_sets if group <= names] + [frozenset([name]) for name in names]
        speed = max(sum(node.speed for name in group for node in self.network.nodes[name]) for group in blocks)
        bound_s = self.model.layers * self.model.shared_read_bytes / speed
        if len(names) > 1 and not any(group <= names for group in self._blocks.near_sets):
            bound_s += sum(min(self.network.path(a, b).one_way_s for b in names if b != a) for a in names)
        return bound_s

    def _grown(self, size: int, roomiest: Sequence[int]) -> Iterator[frozenset[str]]:
        """Yield sets of `size` sites: one grown greedily from each site, then single swaps around the best set."""
        seen: set[frozenset[str]] = set()
        for start in self.network.sites:
            names = self._grow(start, size, roomiest)
            if names is not None and names not in seen:
                seen.add(names)
                yield names
        while not self.exhausted:
            done = [(self._order(c), names) for names in seen if (c := self._found.get(names)) is not None]
            if not done:
                return
            centre = min(done, key=lambda entry: entry[0])[1]
            swaps = [
                centre - {out} | {into} for out in sorted(centre) for into in self.network.sites if into not in centre
            ]
            fresh = [names for names in swaps if names not in seen]
            if not fresh:
                return
            for names in fresh:
                seen.add(names)
                if sum(self._blocks.room[name] for name in names) >= self._blocks.needed:
                    yield names

    def _grow(self, start: str, size: int, roomiest: Sequence[int]) -> frozenset[str] | None:
        names = [start]
        far = {s: math.inf for s in self.network.sites if s != start}
        capacity = self._blocks.room[start]
        while len(names) < size:
            rest = sum(roomiest[: size - len(names) - 1])
            can = [s for s in far if self._blocks.room[s] + rest >= self._blocks.needed - capacity]
            if not can:
                return None
            far = {s: min(way_s, self.network.path(names[-1], s).one_way_s) for s, way_s in far.items()}
            nearest = min(can, key=lambda s: (far[s], s))
            names.append(nearest)
            capacity += self._blocks.room[nearest]
            del far[nearest]
        return frozenset(names)
