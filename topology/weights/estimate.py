"""How long a plan needs until it serves. Pure.

    wake its sites -> fetch what their disks lack -> load it into workers -> prefill the texts in flight

Every choice between plans, and every time that users are shown, comes from `time_to_serve`.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from topology.cost.computing import PREFILL_TOKENS
from topology.cost.kernels import operations
from topology.plan import Plan, Stage
from topology.weights.disks import Disks, Transfer

#: Seconds until a silent site counts as lost, and until a successor replaces an owner whose machine is gone: gossip
#: must first confirm that death. Measured with `mesh drill run stop-stage`, and in simulated losses of the owner.
NOTICE_S, SUCCEED_S = 1.0, 4.0
#: Seconds to plan and to connect a new ring, and to start a worker, which is forked off a process with its libraries.
REPLAN_S, START_S = 0.7, 0.3
#: Reading weights from a site's disk into its workers.
READ_BYTES_PER_S: Final = 1e9
#: The share of the other stages' prefill that the busiest stage waits, while the pipeline fills and drains.
_FILL: Final = 0.1


class Estimate(NamedTuple):
    """The steps that a ring takes before it serves, in seconds."""

    wake_s: float
    transfer: Transfer
    load_s: float
    prefill_s: float
    #: The stored bytes that workers have to load.
    loaded_bytes: int
    #: Those bytes by site.
    read_bytes: Mapping[str, float] = MappingProxyType({})

    @property
    def seconds(self) -> float:
        """The time of all steps, if all weights can be had."""
        return self.wake_s + self.transfer.seconds + self.load_s + self.prefill_s

    @property
    def wait_s(self) -> float:
        """The time of all steps; infinite while some weights are out of reach."""
        return math.inf if self.transfer.unavailable else self.seconds


def time_to_serve(
    disks: Disks,
    stages: Sequence[Stage],
    *,
    loaded: Iterable[Stage] = (),
    layer_prefill_s: Callable[[Stage], float] = lambda stage: 0.0,
    wake_s: float = 0.0,
    fetching: Collection[str] | None = None,
) -> Estimate:
    """Estimate how long a ring of these stages needs until its requests get their next token.

    The workers of the `loaded` stages still have their weights and KV caches. Those of `Stage.parts` among them have
    only their weights. `layer_prefill_s(stage)` is the time of the texts in flight in one layer of a stage. `wake_s` is
    the longest time that one of the sites takes to wake. Only the sites in `fetching` (default: all) can lack weights.
    """
    former = {stage.rank0.key: stage for stage in loaded}
    held = {(stage.start, stage.end, cut) for stage in former.values() for cut in _cuts(stage)}
    read_bytes: dict[str, float] = defaultdict(float)
    prefills_s, start_s = [], 0.0
    for stage in stages:
        before = former.get(stage.rank0.key)
        if before is None or _cuts(before) != _cuts(stage):
            before, start_s = None, START_S
        new = new_layers(before, stage.start, stage.end, narrows=not stage.rank0.backend)
        prefills_s.append(len(new) * layer_prefill_s(stage) if new else 0.0)
        unread = [layer for layer in new if before is None or not before.start <= layer < before.end]
        if unread:
            shares = disks.shares(stage)
            for shard, cut in zip(stage.shards, _cuts(stage), strict=True):
                if stage.is_group or (stage.start, stage.end, cut) not in held:
                    read_bytes[shard.site] += disks.size_bytes(unread) * shares[shard.key]
    *others_s, busiest_s = sorted(prefills_s)
    return Estimate(
        wake_s,
        disks.transfer(stages, only=fetching),
        start_s + max(read_bytes.values(), default=0.0) / READ_BYTES_PER_S,
        busiest_s + _FILL * sum(others_s),
        round(sum(read_bytes.values())),
        dict(read_bytes),
    )


def contention_s(read_bytes: Mapping[str, float], others: Collection[Mapping[str, float]]) -> float:
    """How much longer a load takes beside other jobs' loads. All are in bytes by site, and share each disk equally."""
    shared = (own + sum(min(own, other.get(site, 0.0)) for other in others) for site, own in read_bytes.items())
    return (max(shared, default=0.0) - max(read_bytes.values(), default=0.0)) / READ_BYTES_PER_S


def new_layers(former: Stage | None, start: int, end: int, *, narrows: bool) -> Sequence[int]:
    """The layers of `[start, end)` for which workers that held `former` have no KV cache.

    `narrows` says whether their backend keeps its caches when it gives up its first layers.
    """
    if former is not None and (start, end) == (former.start, former.end):
        return ()
    if (
        former is not None
        and len(former.shards) == 1
        and start < former.end <= end
        and (narrows or start <= former.start)
    ):
        return [*range(start, former.start), *range(former.end, end)]
    return range(start, end)


def replay_s(plan: Plan, positions: int) -> float:
    """The seconds in which a plan's whole ring prefills so many tokens, in texts that are as long as they can be."""
    prompt = min(PREFILL_TOKENS, plan.context)
    prompts = min(1.0, positions / prompt) + plan.predicted.bottleneck_share * max(0.0, positions / prompt - 1)
    text = min(positions, max(plan.context, plan.typical.text_tokens))
    attending = operations(plan.model, max(text, prompt)) / operations(plan.model, prompt)
    return plan.predicted.first_token_ms / 1e3 * prompts * attending


def predicted_prefill(plan: Plan, positions: int) -> Callable[[Stage], float]:
    """The `layer_prefill_s` of so many tokens, by a plan's prediction, in which the slowest stage sets the pace."""
    longest = max(stage.end - stage.start for stage in plan.stages)
    return lambda stage: replay_s(plan, positions) / (longest + _FILL * (plan.model.layers - longest))


def _cuts(stage: Stage) -> list[tuple[object, ...]]:
    """What must stay the same in a stage for its workers to keep their KV caches, apart from its layers."""
    return [(each.key, each.held, each.group_size, each.kv_heads, each.columns, each.heads) for each in stage.shards]
