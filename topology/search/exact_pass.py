"""One pass of the dynamic program of `topology.search.exact`: states, their best values, and the path back."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from topology.constraints import Constraints
from topology.cost.stage import TOKEN_BYTES
from topology.network.network_model import NetworkModel
from topology.search.rings.assembler import Assembler
from topology.search.rings.layer_split import Times
from topology.search.rings.work import Work

Array = npt.NDArray[np.float64]
Vector = tuple[int, ...]
Combine = Callable[..., Any]


@dataclass(frozen=True, slots=True)
class GroupOption:
    """A tensor-parallel group that the exact solver may use as a stage.

    It holds the stage's time for each site that could host its rank 0: by number of layers, or for a stage between the
    ends of a ring by [end, start] of its layers.
    """

    vector: Vector
    rank0s: tuple[tuple[int, int, Times], ...]  # site, kind of rank 0, seconds


class GroupChoices(Protocol):
    """The interface through which the dynamic program reads the mesh and its possible device groups.

    `topology.search.exact.Exact` implements it.
    """

    assembler: Assembler
    network: NetworkModel
    constraints: Constraints
    sites: tuple[str, ...]
    layers: int
    #: How many devices of each kind there are.
    counts: Vector

    def choices(self, work: Work, *, first: bool, last: bool) -> dict[Vector, GroupOption]: ...
    def breadth(self, state: Vector) -> int: ...


class SearchPass:
    """One pass of the exact solver's dynamic program. `totals` is the best complete ring's cost by set of devices."""

    def __init__(self, exact: GroupChoices, work: Work, combine: Combine, limit_s: float) -> None:
        self.exact, self.work, self.combine, self.limit_s = exact, work, combine, limit_s * (1 + 1e-12)
        self.within = exact.counts
        self._hop, self._closing = self._hops()
        self._first = self._tables(first=True, last=False)
        self._middle = self._tables(first=False, last=False)
        self._last = self._tables(first=False, last=True)
        self.best: dict[Vector, Array] = {}
        self.totals: dict[Vector, float] = {}
        self._go()

    def _hops(self) -> tuple[Array, Array]:
        """Site-to-site matrices of seconds for a hop between stages, and for the hop back to the first stage.

        The hop back includes the trip of a request with a prompt. For the slowest stage or link they hold how long the
        link is busy, instead of the latency.
        """
        assembler = self.exact.assembler
        work = self.work
        sites = self.exact.sites
        hop = np.full((len(sites), len(sites)), math.inf)
        closing = hop.copy()
        for (i, source), (j, target) in itertools.product(enumerate(sites), repeat=2):
            path = self.exact.network.path(source, target)
            size = assembler.hidden_bytes(source, target)
            carried_s = work.rows * size / path.bandwidth
            home_s = TOKEN_BYTES / path.bandwidth
            if path.reachable and carried_s <= self.limit_s:
                passes_s = work.passes * assembler.hop_s(source, target, work.rows * size)
                prompt_s = assembler.hop_s(source, target, work.prompt_tokens * size) if work.prompt_tokens else 0.0
                hop[i, j] = carried_s if self.combine is np.maximum else passes_s + prompt_s
            if path.reachable and home_s <= self.limit_s:
                # The first token is delivered before it returns to the first stage.
                passes_s = work.passes * assembler.hop_s(source, target, TOKEN_BYTES)
                trip_s = self._trip_s(target, source)
                closing[i, j] = home_s if self.combine is np.maximum else passes_s + trip_s
        return hop, closing

    def _trip_s(self, first: str, last: str) -> float:
        return self.exact.network.trip_s(first, last) if self.work.prompt_tokens else 0.0

    def _alone_s(self, vector: Vector, site: int, seconds: Times) -> float:
        """The cost of a plan whose only stage is this group, with its rank 0 at `site`."""
        name = self.exact.sites[site]
        return float(seconds[-1]) + self._trip_s(name, name)

    def _tables(self, *, first: bool, last: bool) -> list[tuple[Vector, list[tuple[int, int, Array]]]]:
        """List the usable device groups, each with its stage times for every choice of rank 0.

        Times above the limit become infinite.
        """
        found = []
        for vector, choice in self.exact.choices(self.work, first=first, last=last).items():
            rank0s = [(s, k, np.where(each > self.limit_s, math.inf, each)) for s, k, each in choice.rank0s]
            rank0s = [entry for entry in rank0s if np.isfinite(entry[2]).any()]
            if rank0s:
                found.append((vector, rank0s))
        return found

    def _go(self) -> None:
        exact = self.exact
        maximum = exact.constraints.max_sites
        for vector, choice in exact.choices(self.work, first=True, last=True).items():
            whole = min(self._alone_s(vector, site, seconds) for site, _, seconds in choice.rank0s)
            if whole <= self.limit_s and (maximum is None or exact.breadth(vector) <= maximum):
                self.totals[vector] = whole
        for vector, rank0s in self._first:
            for site, _, seconds in rank0s:
                self._at(vector)[site, site] = np.minimum(self._at(vector)[site, site], seconds)
        middle = dict(self._middle)
        ending = dict(self._last)
        for state in itertools.product(*(range(n + 1) for n in self.within)):
            here = self.best.get(state)
            if here is None or not np.isfinite(here).any() or sum(state) == sum(self.within):
                continue
            if maximum is not None and exact.breadth(state) > maximum:
                continue
            reached = self._reached(here)
            for vector in ending | middle:
                following = tuple(a + b for a, b in zip(state, vector, strict=True))
                if any(a > b for a, b in zip(following, self.within, strict=True)):
                    continue
                if maximum is not None and exact.breadth(following) > maximum:
                    continue
                for site, _, seconds in ending.get(vector, ()):
                    total = self._end(reached, site, seconds).min()
                    if total < self.totals.get(following, math.inf):
                        self.totals[following] = float(total)
                if following == self.within or vector not in middle:
                    continue  # no device is left for a last stage, or the group cannot be a middle stage
                target = self._at(following)
                for site, _, table in middle[vector]:
                    value = self.combine(reached[:, site, None, :], table[None]).min(axis=2)
                    np.minimum(target[:, site], value, out=target[:, site])
        self.totals = {state: total for state, total in self.totals.items() if math.isfinite(total)}

    def _at(self, state: Vector) -> Array:
        """The dynamic program's table of best costs for partial rings on one set of devices, created at first use.

        It is indexed by [first rank 0's site, latest rank 0's site, layers].
        """
        if state not in self.best:
            sites = len(self.exact.sites)
            self.best[state] = np.full((sites, sites, self.exact.layers + 1), math.inf)
        return self.best[state]

    def _reached(self, here: Array) -> Array:
        """Extend a table of best costs by one hop. The result is indexed by [first site, next site, layers placed]."""
        result: Array = self.combine(here[:, :, None, :], self._hop[None, :, :, None]).min(axis=1)
        return result

    def _end(self, reached: Array, site: int, seconds: Array) -> Array:
        """The cost of each complete ring that results from closing a partial ring with a last stage at `site`.

        The result is indexed by [first rank 0's site, layers before the last stage].
        """
        result: Array = self.combine(
            self.combine(reached[:, site, :], seconds[None, ::-1]), self._closing[site][:, None]
        )
        return result

    def path(self, state: Vector) -> list[tuple[Vector, int]]:
        """Backtrack from `totals[state]` to the groups of that ring, in order, each with the kind of its rank 0."""
        exact, total = self.exact, self.totals[state]
        whole = exact.choices(self.work, first=True, last=True).get(state)
        for site, kind, seconds in whole.rank0s if whole else ():
            if self._alone_s(state, site, seconds) == total:
                return [(state, kind)]
        for vector, rank0s in self._last:
            before = tuple(a - b for a, b in zip(state, vector, strict=True))
            if before in self.best and min(before) >= 0:
                reached = self._reached(self.best[before])
                for site, kind, seconds in rank0s:
                    starts, placed = np.nonzero(self._end(reached, site, seconds) == total)
                    if len(starts):
                        start, count = int(starts[0]), int(placed[0])
                        return [*self._back(before, start, site, count), (vector, kind)]
        raise AssertionError(f"no stages lead to {state}")  # would be a bug in the dynamic program

    def _back(self, state: Vector, start: int, site: int, count: int) -> list[tuple[Vector, int]]:
        """Backtrack through the tables to the stages of the best partial ring with `count` layers on the devices
        `state`.

        That partial ring begins at site `start` and ends with a hop to `site`.
        """
        here = self.best[state]
        value = self.combine(here[start, :, count], self._hop[:, site])
        first = int(value.argmin())
        goal = here[start, first, count]
        if first == start:
            for vector, rank0s in self._first:
                if vector == state:
                    for at, kind, seconds in rank0s:
                        if at == first and seconds[count] == goal:
                            return [(vector, kind)]
        for vector, rank0s in self._middle:
            before = tuple(a - b for a, b in zip(state, vector, strict=True))
            if min(before) < 0 or before not in self.best:
                continue
            reached = self._reached(self.best[before])[start]
            for at, kind, seconds in rank0s:
                if at == first:
                    ways = self.combine(reached[at, : count + 1], seconds[count, : count + 1])
                    placed = np.nonzero(ways == goal)[0]
                    if len(placed):
                        return [*self._back(before, start, at, int(placed[0])), (vector, kind)]
        raise AssertionError(f"no stages lead to {state}")
