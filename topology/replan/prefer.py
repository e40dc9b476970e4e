"""Among plans about as good as the best, prefers the one with the fewest weights to load."""

from __future__ import annotations

from typing import Final

from topology.cost.heads import whole_groups
from topology.cost.weights import attention_bytes, common_spans, mlp_bytes, spanned_bytes
from topology.network.paths import UNMEASURED_BANDWIDTH
from topology.replan.cached import Layers, following
from topology.replan.keep import HORIZON_S, STAY, TOLERANCE
from topology.search.rings.candidate import Candidate
from topology.search.rings.objective import value
from topology.search.site_search import SiteSearch
from topology.snapshot import Held, Snapshot

#: Plans within this share of the best count as equally good: the noise of calibration.
AS_GOOD: Final = 0.02
#: How many of the search's best candidates are adapted to the cached layers.
_SEEDS: Final = 4


def already_there(snapshot: Snapshot, search: SiteSearch, best: Candidate) -> tuple[Candidate, tuple[str, ...]]:
    """Among candidates about as good as `best`, choose the one whose devices already have the most weights.

    Also returns a sentence for the plan's reasons. If sites have cached parts of the model, rings that match those
    parts are tried too, with the tolerance of replanning: see `topology.replan.keep.steadiest`.
    """
    held = {f"{site.name}/{device.name}": device.held for site in snapshot.sites for device in site.devices}
    if not any(held.values()):
        return best, ()
    objective, limit = search.constraints.effective_objective, search.constraints.max_sites
    candidates, layers = list(search.assembler.archive.best), cached_layers(snapshot, search)
    is_cached = has_cached_parts(snapshot, search)
    if is_cached:
        candidates += filter(search.meets, following(search, [best, *candidates[:_SEEDS]], layers))
    fetching_s = _fetching_s(search, best, layers) if is_cached else 0.0

    def tolerance(candidate: Candidate) -> float:
        if not is_cached:
            return AS_GOOD
        own_s = _fetching_s(search, candidate, layers)
        minimum = TOLERANCE if fetching_s and not own_s else AS_GOOD
        return min(STAY, minimum + max(fetching_s - own_s, 0.0) / HORIZON_S)

    near = [best] + [
        candidate
        for candidate in candidates
        if value(candidate, objective) <= value(best, objective) * (1 + tolerance(candidate))
        and (objective != "fewest_sites" or len(candidate.sites) <= len(best.sites))
        and (limit is None or len(candidate.sites) <= limit)
    ]
    chosen = min(near, key=lambda candidate: (-_present(search, candidate, held), value(candidate, objective)))
    here, there = _present(search, chosen, held), _present(search, best, held)
    # Shares, because `_present` counts in the model's dtype, and a quantised file has far fewer bytes.
    if here == there:
        return best, (f"{there / _needed(search, best):.0%} of the weights lie there already",) if there else ()
    worse = max(value(chosen, objective) / value(best, objective) - 1, 0.0)
    own, other = here / _needed(search, chosen), there / _needed(search, best)
    line = f"{own:.0%} of its weights lie there already, and {other:.0%} of those of the best plan"
    return chosen, (f"{line}, which is {worse:.1%} better",)


def has_cached_parts(snapshot: Snapshot, search: SiteSearch) -> bool:
    """Whether a usable site has some of the model's layers, and not all."""
    return any(len(own) < search.model.layers for own in cached_layers(snapshot, search).values())


def cached_layers(snapshot: Snapshot, search: SiteSearch) -> dict[str, frozenset[int]]:
    """The layers of the model that each usable site has at least a slice of. Sites with none are omitted."""
    found = {}
    for site in snapshot.sites:
        spans = {(each.start, each.end) for d in site.devices for each in d.held if each.model == search.model.name}
        own = frozenset(layer for start, end in spans for layer in range(start, min(end, search.model.layers)))
        if own and site.name in search.network.sites:
            found[site.name] = own
    return found


def _fetching_s(search: SiteSearch, candidate: Candidate, layers: Layers) -> float:
    """Seconds to fetch the candidate's missing layers, one site after another, each over its fastest path."""
    took_s, start = 0.0, 0
    for each, count in zip(candidate.fits, candidate.counts, strict=True):
        site = each.nodes[0].site
        if lacking := len(set(range(start, start + count)) - layers.get(site, frozenset())):
            took_s += lacking * fetch_layer_s(search, site, layers)
        start += count
    return took_s


def fetch_layer_s(search: SiteSearch, site: str, layers: Layers) -> float:
    """Seconds for `site` to fetch one layer, over its fastest path from a site that has cached `layers`."""
    model = search.model
    paths = (search.network.path(source, site) for source in layers if source != site)
    widest = max((path.bandwidth for path in paths if path.reachable), default=UNMEASURED_BANDWIDTH)
    return (attention_bytes(model, model.kv_heads, model.heads) + mlp_bytes(model, model.intermediate)) / widest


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
