"""Explains how a plan splits its stages of llama.cpp over devices, or why it does not."""

from __future__ import annotations

from collections.abc import Iterator

from topology.cost.shares import width
from topology.cost.stage import Fit, fit, slowest_path
from topology.errors import ms
from topology.model import GGML, Sharding
from topology.network.network_model import Group, Node
from topology.search.rings.candidate import Candidate
from topology.search.site_search import SiteSearch
from topology.units import format_bytes


def shard_reasons(search: SiteSearch, chosen: Candidate) -> list[str]:
    """Sentences on each sharded stage of llama.cpp. If there is none but the user may expect one, on why not."""
    lines = [line for each in chosen.fits if each.sharding for line in _shares(search, each, each.sharding)]
    is_expected = search.strategy == "tensor_parallelism" or (
        search.strategy == "auto" and (len(chosen.fits) > 1 or search.constraints.effective_objective == "latency")
    )
    if lines or not is_expected or search.constraints.forced:
        return lines
    reasons = (_why_whole(search, each.nodes[0]) for each in chosen.fits)
    return next(([reason] for reason in reasons if reason), [])


def _shares(search: SiteSearch, stage: Fit, sharding: Sharding) -> Iterator[str]:
    if stage.is_group:
        yield (
            f"{_names(stage.nodes)} share each layer in {stage.nodes[0].dtype} evenly, as a GPU group that llama.cpp "
            f"runs in one worker; {_all_reduces(search, stage)}"
        )
        return
    kv_heads, columns = (" + ".join(str(width(span)) for span in each) for each in (stage.kv_heads, stage.columns))
    splits = sharding.splits_attention(len(stage.nodes))
    yield (
        f"{_names(stage.nodes)} share each layer in {stage.nodes[0].dtype} by speed and memory: "
        f"{f'{kv_heads} KV heads, ' if splits else ''}{columns} MLP columns; {_all_reduces(search, stage)}"
    )
    if not splits:
        units = sharding.kv_heads // sharding.kv_head_unit
        why = sharding.why_replicated or f"its {sharding.kv_heads} KV heads are enough for at most {units} shards"
        yield f"attention and its KV cache are replicated on {_names(stage.nodes)}: {why}"


def _why_whole(search: SiteSearch, node: Node) -> str:
    """Why a device does not share its stage with the nearest other one; empty if that question does not arise."""
    network, form = search.network, node.format
    others = [each for nodes in network.nodes.values() for each in nodes if each.key != node.key]
    if form is None or form.backend != GGML or not others:
        return ""
    if form.sharding is None:
        why = form.no_sharding or "only a GGUF file in its own format can be split"
        return f"llama.cpp runs {form.name} without tensor parallelism: {why}"
    pair = (
        node,
        min(others, key=lambda each: (each.format != form, network.path(node.site, each.site).rtt_s, each.rank)),
    )
    return f"no tensor parallelism over {_names(pair)}: {_obstacle(search, pair)}"


def _obstacle(search: SiteSearch, pair: Group) -> str:
    """What speaks against a stage on two devices, of which the first has a format that can be split."""
    for node in pair:
        if node.format != pair[0].format:
            return f"{node.key} does not compute in {pair[0].dtype}"
        if node.sharding is None:
            return f"{node.key} {'keeps experts in host memory' if node.offload else 'computes whole models only'}"
    both, alone = (
        fit(search.network, search.model, search.assembler.context, group, "speed", first=False, last=False)
        for group in (pair, pair[:1])
    )
    if both is None or alone is None:
        return "they cannot reach each other, read the same memory, or have too little of it"
    sharded_s = both.layer_s + both.layer_network_s
    times = f"a layer would take {ms(sharded_s)} instead of {ms(alone.layer_s)}"
    if sharded_s < alone.layer_s:
        is_default = search.constraints.effective_objective == "fewest_sites" and pair[0].site != pair[1].site
        otherwise = "the whole plan would be no better"
        if both.prefill_layer_s + both.prefill_layer_network_s > alone.prefill_layer_s:
            slowdown = (both.prefill_layer_s + both.prefill_layer_network_s) / alone.prefill_layer_s
            otherwise = f"a prompt would take {slowdown:.3g} times as long"
        elif is_default:
            otherwise = "only min_latency=low adds a site for so little"
        times += f", but {search.assembler.objection(both, last=True) or otherwise}"
    return f"{times}; {_all_reduces(search, both)}"


def _all_reduces(search: SiteSearch, stage: Fit) -> str:
    if stage.is_group:
        return f"its own all-reduces take {ms(stage.layer_network_s)} a layer"
    path = slowest_path(search.network, stage.nodes)
    return (
        f"all-reduces take {ms(stage.layer_network_s)} a layer, at {'a' if path.measured else 'an estimated'} round "
        f"trip of {ms(path.rtt_s)} and {format_bytes(round(path.bandwidth))}/s"
    )


def _names(nodes: Group) -> str:
    return " + ".join(node.key for node in nodes)
