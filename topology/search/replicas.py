"""Plans several rings (replicas) of one model: which devices form each, and how requests are split over them.

Rings share no device. They are built one after another from the remaining devices, under a few objectives (the
requested one, fewest sites, latency, balanced). The set of rings that serves the requested objective best is chosen.
This is a heuristic; compare the bound in a plan's reasons. The split of requests is exact: a linear program (HiGHS)
finds the highest total throughput that the stages and shared links allow.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from topology.constraints import Constraints
from topology.cost.stage import TOKEN_BYTES
from topology.model import ModelSpec
from topology.network.encodings import coded_bytes
from topology.network.network_model import NetworkModel
from topology.search.pack import Packer
from topology.search.rings.assembler import Assembler
from topology.search.rings.candidate import Candidate
from topology.search.rings.objective import DEFAULT, RATES, Key, best_of, goal_of, sort_key
from topology.search.site_search import SiteSearch, is_large

#: Rings that "auto" tries at most.
MAX_RINGS: Final = 8
#: Objectives under which single rings are built, besides the requested one.
WAYS: Final = ("fewest_sites", "latency", "balanced")

#: Numbers of rings that are laid out side by side on a large mesh.
PACKED: Final = (2, 3, 4, 6, 8, 12, 16, 32)
#: Unless `replicas` was set, several rings must beat the throughput of one ring by this factor.
WORTH: Final = 1.25

#: (network, constraints, a search of the same network whose preparations are used) -> a search.
MakeSearch = Callable[[NetworkModel, Constraints, SiteSearch | None], SiteSearch]
#: A search that was run, and the best ring that it found.
Found = tuple[SiteSearch, Candidate | None]


@dataclass(frozen=True)
class ReplicaSet:
    """The rings of one model, the primary first, with each ring's tokens/s and the search that found it.

    It has the figures of `topology.search.rings.objective.Ranked`. Its times are means over the requests.
    """

    rings: tuple[Candidate, ...]
    rates: tuple[float, ...]
    searches: tuple[SiteSearch, ...]
    #: Each ring meets the job's limits.
    excess = 0.0

    @property
    def rate(self) -> float:
        """The total throughput of all replica rings, in tokens/s."""
        return math.fsum(self.rates)

    @property
    def shares(self) -> tuple[float, ...]:
        """The fraction of the requests that each replica ring serves."""
        return tuple(rate / self.rate for rate in self.rates)

    @property
    def sites(self) -> frozenset[str]:
        """The sites that any of the replica rings uses."""
        return frozenset().union(*(ring.sites for ring in self.rings))

    @property
    def is_close(self) -> bool:
        """Whether the sites of each ring are close to each other. No hidden state passes between two rings."""
        return all(ring.is_close for ring in self.rings)

    @property
    def devices(self) -> int:
        """How many devices the rings have."""
        return sum(ring.devices for ring in self.rings)

    @property
    def identity(self) -> Key:
        """A key made of the rings' devices and layers."""
        return tuple(ring.identity for ring in self.rings)

    @property
    def price_per_hour(self) -> float:
        """The hourly price of all rings' devices and sites."""
        nodes = (node for ring in self.rings for stage in ring.fits for node in stage.nodes)
        return self.searches[0].network.price_per_hour(nodes)

    @property
    def token_s(self) -> float:
        """The time of a token."""
        return self._mean(ring.token_s for ring in self.rings)

    @property
    def first_token_s(self) -> float:
        """The time to the first token."""
        return self._mean(ring.first_token_s for ring in self.rings)

    @property
    def prompt_s(self) -> float:
        """The mean time of a typical request's prefill."""
        return self._mean(ring.prompt_s for ring in self.rings)

    @property
    def trip_s(self) -> float:
        """The trip of a request."""
        return self._mean(ring.trip_s for ring in self.rings)

    @property
    def request_s(self) -> float:
        """The time of a typical request."""
        return self._mean(ring.request_s for ring in self.rings)

    def _mean(self, seconds: Iterable[float]) -> float:
        return math.fsum(share * ring_s for share, ring_s in zip(self.shares, seconds, strict=True))


def fleet(
    network: NetworkModel,
    constraints: Constraints,
    make: MakeSearch,
    accept: Callable[[ReplicaSet], bool] = lambda found: True,
) -> ReplicaSet | None:
    """Plan the rings that `replicas` requests. None if too few fit, or if together they miss a limit.

    `accept` may reject a set of rings, for example if it leaves no devices for standbys.
    """
    requested = constraints.replicas
    counts = range(1, MAX_RINGS + 1) if requested == "auto" else [int(requested or 1)]
    goal = goal_of(constraints)
    accepted: list[ReplicaSet] = []
    ways = tuple(dict.fromkeys((goal, *WAYS)))
    devices = max((len(nodes) for nodes in network.nodes.values()), default=0)
    if is_large(len(network.sites), devices) and not constraints.forced:
        # One search per ring is too slow on a large mesh, so cut the rings from one tour over all sites.
        fleet_of_all = _large(network, constraints, make, accept)
        if fleet_of_all is not None:
            return fleet_of_all
        ways = ways[:1]
    find = _remembered(make)
    for count in counts:
        found = [_rings(network, constraints, way, count, find) for way in ways]
        if count > 1 and ways[0] == "latency" and (even := len(network.sites) // count) > 1:
            # The fastest first ring may shard over all sites, and leave none for the others.
            found.append(_rings(network, constraints, "latency", count, find, max_sites=even))
        if count > 1 and devices > 1 and not any(found):  # the same, over all devices of a site
            found = [_rings(network, constraints, way, count, find, shares_sites=True) for way in ways]
        good = [each for each in found if each is not None]
        if count == 1 and constraints.standbys:
            good += [other for each in good for other in _smaller(each, constraints)]
        least_rate = (constraints.min_tokens_per_s or 0.0) * (1 - 1e-12)
        accepted += [rings for rings in good if rings.rate >= least_rate and accept(rings)]
        if (accepted and goal not in RATES) or (not good and constraints.concurrency is None):
            break  # more rings do not help, or do not fit
    return best_of(accepted, goal)


def packed(
    search: SiteSearch, counts: Sequence[int], accept: Callable[[ReplicaSet], bool] = lambda found: True
) -> ReplicaSet | None:
    """The best replica set with one of `counts` rings, cut from a tour over all sites (`topology.search.pack`).

    Returns None if none fits. Each ring meets the constraints of `search`, which is a search for one ring.
    """
    requested, best = search.constraints, None
    if requested.max_sites is not None or requested.pinned or requested.forced:
        return None
    packer = search.packer
    alike = (
        requested.concurrency is None and requested.min_tokens_per_s is None
    )  # a ring is made as if it were the only one
    ranked = alike and requested.effective_objective == "throughput"
    if ranked:
        promised = packer.promised
        counts = sorted((n for n in counts if n in promised), key=lambda count: -promised[count])
    for count in counts:
        if not alike:
            requests = None if requested.concurrency is None else -(-requested.concurrency // count)
            each = replace(requested, min_tokens_per_s=None, concurrency=requests)
            assembler = Assembler(search.network, search.model, search.assembler.context, each)
            packer = Packer(assembler, single=search.strategy == "pipeline")
        if count not in packer.promised:
            break  # more rings would fit even less
        rings = packer.rings(count)
        if rings is None or any(ring.excess for ring in rings):
            continue
        rings.sort(key=lambda ring: sort_key(ring, search.goal))
        own = rates(search.network, search.model, rings)
        found = ReplicaSet(tuple(rings), own, (search,) * count)
        better = best is None or best_of((best, found), search.goal) is found
        enough = requested.min_tokens_per_s is None or found.rate >= requested.min_tokens_per_s * (1 - 1e-12)
        if better and enough and accept(found):
            best = found
            if ranked:
                break  # the remaining counts have lower estimates
    return best


def _large(
    network: NetworkModel, constraints: Constraints, make: MakeSearch, accept: Callable[[ReplicaSet], bool]
) -> ReplicaSet | None:
    """The best replica set on a large mesh, from one search and a tour over all sites; None if there is none."""
    if constraints.effective_objective not in RATES:
        return None
    search = make(network, replace(constraints, replicas=1), None)
    single = search.run().best
    several = packed(search, PACKED if constraints.replicas == "auto" else (int(constraints.replicas or 1),), accept)
    if single is None or constraints.replicas != "auto":
        return several
    alone = ReplicaSet((single,), (single.rate,), (search,))
    if several is not None and best_of((alone, several), search.goal) is several:
        return several
    return alone if accept(alone) else several


def _smaller(found: ReplicaSet, constraints: Constraints) -> list[ReplicaSet]:
    """Fallback plans of one ring each, from the search that produced `found`. They may leave devices free for
    standbys.
    """
    (search,) = found.searches
    maximum = constraints.max_sites
    rings = [ring for ring in search.assembler.archive.best if maximum is None or len(ring.sites) <= maximum]
    return [ReplicaSet((ring,), (ring.rate,), (search,)) for ring in rings]


def _remembered(make: MakeSearch) -> Callable[[NetworkModel, Constraints], Found]:
    """Memoise the ring searches of `make`, because a larger replica set starts with the rings of a smaller one."""
    known: dict[tuple[frozenset[str], Constraints], Found] = {}
    prepared: dict[tuple[frozenset[str], Constraints], SiteSearch] = {}

    def find(network: NetworkModel, constraints: Constraints) -> Found:
        devices = frozenset(node.key for nodes in network.nodes.values() for node in nodes)
        key, alike = (devices, constraints), (devices, replace(constraints, objective=None))
        if key not in known:
            search = make(network, constraints, prepared.get(alike))
            prepared.setdefault(alike, search)
            known[key] = search, search.run().best
        return known[key]

    return find


def _rings(
    network: NetworkModel,
    constraints: Constraints,
    way: str,
    count: int,
    find: Callable[[NetworkModel, Constraints], Found],
    *,
    max_sites: int | None = None,
    shares_sites: bool = False,
) -> ReplicaSet | None:
    """Build `count` rings in turn under the objective `way`, each on the devices left and at most `max_sites` sites.

    With `shares_sites`, a ring takes only its even part of each site's devices.
    """
    rings: list[Candidate] = []
    searches: list[SiteSearch] = []
    requests = None if constraints.concurrency is None else -(-constraints.concurrency // count)
    left = network
    for _ in range(count):
        used = frozenset(node.key for ring in rings for each in ring.fits for node in each.nodes)
        sites = frozenset(name for ring in rings for name in ring.sites)
        left = network.without(used)
        if shares_sites:
            left = replace(left, nodes={name: nodes[:: count - len(rings)] for name, nodes in left.nodes.items()})
        requested = replace(
            constraints,
            objective=None if way == DEFAULT else way,
            min_latency="medium",
            replicas=1,
            standbys=0,
            min_tokens_per_s=None,
            concurrency=requests,
        )
        if constraints.max_sites is not None and sites:
            if len(sites) >= constraints.max_sites:
                left = replace(left, nodes={name: nodes for name, nodes in left.nodes.items() if name in sites})
            else:
                requested = replace(requested, max_sites=constraints.max_sites - len(sites))
        if max_sites is not None:
            requested = replace(requested, max_sites=min(max_sites, requested.max_sites or max_sites))
        if constraints.max_price_per_hour is not None:
            spent = network.price_per_hour(n for ring in rings for each in ring.fits for n in each.nodes)
            if spent >= constraints.max_price_per_hour:
                return None
            requested = replace(requested, max_price_per_hour=constraints.max_price_per_hour - spent)
        search, ring = find(left, requested)
        if ring is None:
            return None
        rings.append(ring)
        searches.append(search)
    return ReplicaSet(tuple(rings), rates(network, searches[0].model, rings), tuple(searches))


def rates(network: NetworkModel, model: ModelSpec, rings: Sequence[Candidate]) -> tuple[float, ...]:
    """The tokens/s of each replica ring when all run at once, maximising the sum within stage and shared link
    limits.
    """
    links: dict[tuple[str, str], Counter[int]] = {}  # bytes of a token, by link and ring
    for index, ring in enumerate(rings):
        ends = [each.nodes[0].site for each in ring.fits]
        for pair, stage in zip(itertools.pairwise(ends), ring.stages, strict=False):
            links.setdefault(pair, Counter())[index] += round(coded_bytes(model, stage.code))
        if len(ends) > 1:
            links.setdefault((ends[-1], ends[0]), Counter())[index] += TOKEN_BYTES
    shared = sorted((pair, uses) for pair, uses in links.items() if len(uses) > 1)
    own = [ring.rate for ring in rings]
    if not shared:
        return tuple(own)
    rows = [[uses[index] for index in range(len(rings))] for _, uses in shared]
    maximum = [network.path(*pair).bandwidth for pair, _ in shared]
    from scipy.optimize import linprog  # only plans with replicas wait for its import

    found = linprog([-1.0] * len(rings), A_ub=rows, b_ub=maximum, bounds=[(0.0, each) for each in own], method="highs")
    solved = own if found.x is None else [float(value) for value in found.x]
    return tuple(max(value, 1e-9) for value in solved)
