"""Among plans about as good as the best, prefers the one with the fewest weights to load."""

from __future__ import annotations

from typing import Final

from topology.cost.heads import whole_groups
from topology.cost.weights import common_spans, spanned_bytes
from topology.replan.cached import cached_layers, following
from topology.replan.keep import STAY, TOLERANCE
from topology.replan.loaded import LoadedWeights
from topology.replan.reuse import assembled, loaded_rings, rearranged
from topology.search.rings.candidate import Candidate
from topology.search.rings.objective import FEW_SITES, is_dearer, value
from topology.search.site_search import SiteSearch
from topology.snapshot import Held, Snapshot
from topology.units import format_duration
from topology.weights.disks import Disks
from topology.weights.rules import is_clearly_sooner, saves_transfer, tolerance

#: Plans within this share of the best count as equally good: the noise of calibration.
AS_GOOD: Final = 0.02
#: A dearer plan has to serve this much sooner. The job leaves it again once the free devices have their weights.
_RENTED_FOR_S: Final = 60.0
#: How many of the search's best candidates are adapted to the cached layers.
_SEEDS: Final = 4


def already_there(
    snapshot: Snapshot, search: SiteSearch, best: Candidate, disks: Disks
) -> tuple[Candidate, tuple[str, ...]]:
    """Among candidates about as good as `best`, choose the one whose devices already have the most weights.

    Also returns a sentence for the plan's reasons. Rings that match the sites' cached layers are tried too. A
    candidate may be up to `STAY` slower if its weights arrive sooner: see `topology.weights.rules`.
    """
    held = {f"{site.name}/{device.name}": device.held for site in snapshot.sites for device in site.devices}
    if not any(held.values()) and not any(site.disk for site in snapshot.sites):
        return best, ()
    objective, limit = search.goal, search.constraints.max_sites
    candidates = list(search.assembler.archive.best)
    needed = disks.transfer(best.stages)
    best_s = needed.seconds
    if is_cached := has_cached_parts(search, disks):
        candidates += filter(search.meets, following(search, [best, *candidates[:_SEEDS]], disks))
    elif saves_transfer(0.0, best_s):  # a site with the whole model takes the place of one without it
        holders = sorted(cached_layers(search, disks).keys() - best.sites)[:_SEEDS]
        sets = (best.sites - {site} | {holder} for holder in holders for site in sorted(best.sites)[:_SEEDS])
        candidates += filter(search.meets, filter(None, map(search.on, sets)))
    transfers_s = [(best, best_s)]
    for candidate in candidates:
        most_sites = len(best.sites) if objective in FEW_SITES else limit or len(candidate.sites)
        own = disks.transfer(candidate.stages)
        own_s = own.seconds
        if not search.may_be_best(candidate) or (is_dearer(candidate, best) and best_s - own_s < _RENTED_FOR_S):
            continue
        # More sites fetch the same weights sooner, which is worth only the time that it saves.
        is_only_spread = len(own.lacking_bytes) > len(needed.lacking_bytes) and not is_cached
        saves = (saves_transfer(own_s, best_s) and not is_only_spread) or (is_cached and best_s and not own_s)
        margin = min(STAY, (TOLERANCE if saves else AS_GOOD) + tolerance(best_s - own_s, is_serving=False))
        if value(candidate, objective) <= value(best, objective) * (1 + margin) and len(candidate.sites) <= most_sites:
            transfers_s.append((candidate, own_s))
    least_s = min(seconds for _, seconds in transfers_s)
    near = [candidate for candidate, seconds in transfers_s if not saves_transfer(least_s, seconds)]
    chosen = min(near, key=lambda candidate: (-_present(search, candidate, held), value(candidate, objective)))
    here, there = _present(search, chosen, held), _present(search, best, held)
    if here <= there and best not in near:
        return chosen, (
            f"its weights arrive in {format_duration(least_s)}, and the best plan's in {format_duration(best_s)}",
        )
    # Shares, because `_present` counts in the model's dtype, and a quantised file has far fewer bytes.
    if here == there:
        return best, (f"{there / _needed(search, best):.0%} of the weights lie there already",) if there else ()
    worse = max(value(chosen, objective) / value(best, objective) - 1, 0.0)
    share, other = here / _needed(search, chosen), there / _needed(search, best)
    line = f"{share:.0%} of its weights lie there already, and {other:.0%} of those of the best plan"
    return chosen, (f"{line}, which is {worse:.1%} better",)


def already_loaded(search: SiteSearch, chosen: Candidate, disks: Disks, loaded: LoadedWeights) -> Candidate:
    """For a ring without a plan: the ring that needs the least loaded, and is at most `STAY` worse than `chosen`."""
    rings = [ring for layout in loaded_rings(search, loaded) for ring in assembled(search, *layout)]
    limit, chosen_s = search.constraints.max_sites, disks.transfer(chosen.stages).seconds
    near = (
        ring
        for ring in (*rings, *rearranged(search, chosen, loaded))
        if search.meets(ring)
        and (limit is None or len(ring.sites) <= limit)
        and (search.strategy != "pipeline" or ring.devices == len(ring.fits))
        and value(ring, search.goal) <= value(chosen, search.goal) * (1 + STAY)
        and not is_clearly_sooner(chosen_s, disks.transfer(ring.stages).seconds)
    )
    return max((chosen, *near), key=lambda ring: loaded.kept_share(ring.stages))


def has_cached_parts(search: SiteSearch, disks: Disks) -> bool:
    """Whether a usable site has some of the model's layers, and not all."""
    return any(len(own) < search.model.layers for own in cached_layers(search, disks).values())


def _present(search: SiteSearch, candidate: Candidate, held: dict[str, tuple[Held, ...]]) -> int:
    """The bytes of a candidate's layers that its devices have, in the model's dtype."""
    model, total, start = search.model, 0, 0
    for each, layers in zip(candidate.fits, candidate.counts, strict=True):
        for rank, node in enumerate(each.nodes):
            found = 0
            for entry in held.get(node.key, ()):
                if entry.model == model.name and entry.dtype in ("", node.dtype or model.dtype):
                    common = _overlap((start, start + layers), (entry.start, entry.end))
                    there = entry.heads or whole_groups(entry.kv_heads, model.heads // model.kv_heads)
                    spans = common_spans(each.spans(model, rank), (entry.kv_heads, there, entry.columns))
                    found += common * spanned_bytes(model, spans)
            # A layer that is both on disk and in a worker's memory is there once.
            total += min(found, layers * spanned_bytes(model, each.spans(model, rank)))
        start += layers
    return total


def _needed(search: SiteSearch, candidate: Candidate) -> int:
    """The bytes that `_present` would give if the devices had all of their layers."""
    stages = zip(candidate.fits, candidate.counts, strict=True)
    spans = ((layers, each.spans(search.model, rank)) for each, layers in stages for rank in range(len(each.nodes)))
    return sum(layers * spanned_bytes(search.model, each) for layers, each in spans)


def _overlap(a: tuple[int, int], b: tuple[int, int]) -> int:
    return max(min(a[1], b[1]) - max(a[0], b[0]), 0)
