"""Computes the position from which each stage of a new epoch resumes each request. Pure.

Surviving stages have a request cached up to about the same position, and replaced stages have nothing. A stage that
lacks positions gets their hidden states from the previous stage, which either kept its outputs or recomputes them. So a
loss costs the compute time of one stage, not of the whole ring (`mesh.worker.ring.ring`).

The sequences of finished requests stay as prefixes if every stage still has them, such as after a mirror took over.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from mesh.protocol.disk_tier import MIN_DISK_TOKENS
from mesh.protocol.limits import SHORTEST_CHUNK
from mesh.protocol.sequences import PREFIX, PREFIX_SLACK, common, is_prefix
from mesh.wire.v1 import peer_pb2
from topology import Plan

#: Each shard's cached requests, by `site/device`.
HeldBy = Mapping[str, Sequence[peer_pb2.Held]]
_NOTHING: Final = peer_pb2.Held()
#: The upper bound of sequence ids. A report with a larger id is ignored.
_SEQ_IDS: Final = 2**63
#: The most prefixes that an epoch resumes. No worker caches more sequences.
_MAX_PREFIXES: Final = 256


def resume(
    plan: Plan, holdings: HeldBy, texts: Mapping[str, Sequence[int]], refused: int = 0, answered_in: int = 0
) -> list[peer_pb2.Resumed]:
    """Compute each stage's start position for every request that is at least partly cached.

    `texts` has each request's prompt and tokens so far. `refused` is the counter of an epoch that had the same workers
    and failed to begin: a worker that missed that epoch has missed no token. `answered_in` is the last epoch that has
    given a token. A worker that was idle then may have cached another continuation, so its caches do not count.
    """
    holdings = {worker: [each for each in held if each.epoch >= answered_in] for worker, held in holdings.items()}
    resumed = []
    for request, text in texts.items():
        stages = [
            [_sequences(holdings[shard.key], request, refused) for shard in stage.workers] for stage in plan.stages
        ]
        # Use the request's latest sequence: it may have been preempted and resumed, and a standby may have missed an
        # epoch.
        last = max((sequence for stage in stages for shard in stage for sequence in shard), default=(0, 0))
        held = [[shard.get(last, _NOTHING) for shard in stage] for stage in stages]
        # The last stage always computes the last token: that gives the next one.
        ends = [len(text) - (stage == len(held) - 1) for stage in range(len(held))]
        valid = [
            min(_valid_positions(each, text[:end]) for each in stage) for stage, end in zip(held, ends, strict=True)
        ]
        partial = [positions if stage[0].partial else 0 for stage, positions in zip(held, valid, strict=True)]
        whole = [0 if stage[0].partial else positions for stage, positions in zip(held, valid, strict=True)]
        starts = begin(whole, [stage[0].outputs for stage in held])
        if any(starts) or any(partial):
            resumed.append(peer_pb2.Resumed(request=request, number=last[1], starts=starts, partial=partial))
    return resumed


def prefixes(plan: Plan, holdings: HeldBy, live: Collection[str], refused: int = 0) -> list[peer_pb2.Resumed]:
    """List the sequences that stay as prefixes, oldest first: those that all shards cache, but for the `live` requests.

    Short ones are left out. They cost little to compute, and come and go so fast that reports of them are often stale.
    For `refused` see `resume`.
    """
    shards = [
        {_key(each, refused): each for each in holdings[shard.key] if not each.partial and each.request not in live}
        for shard in plan.workers
    ]
    kept = []
    for key in sorted(key for key in shards[0] if key[1] < _SEQ_IDS and all(key in shard for shard in shards)):
        held = [shard[key] for shard in shards]
        end = min(each.positions - len(each.drafted) for each in held)
        if end >= MIN_DISK_TOKENS and max(each.positions for each in held) <= end + PREFIX_SLACK:
            kept.append(peer_pb2.Resumed(request=f"{PREFIX}{key[1]}", number=key[1], starts=[end] * len(plan.stages)))
    return kept[-_MAX_PREFIXES:]


def begin(positions: Sequence[int], outputs: Sequence[int]) -> list[int]:
    """Return, for each stage, the first token position that it has to compute when a request resumes.

    Stage i has `positions[i]` positions in its KV cache, and has kept its output hidden states for the first
    `outputs[i]`.
    """
    starts = list(positions)
    for stage in range(len(starts) - 2, -1, -1):
        if starts[stage + 1] < starts[stage]:
            starts[stage] = min(starts[stage], max(outputs[stage], starts[stage + 1]))
    # The positions that a stage recomputes also pass through the later stages. A later stage that has only a few more
    # cached starts at the same position, because one short chunk is faster than two. Earlier stages continue with the
    # next row meanwhile.
    minimum = starts[0]
    for stage, start in enumerate(starts):
        if start <= minimum + SHORTEST_CHUNK:
            starts[stage] = minimum = min(start, minimum)
    return starts


def followed(
    held: Sequence[peer_pb2.Held], resumed: Sequence[peer_pb2.Resumed], counter: int
) -> list[peer_pb2.Resumed]:
    """Compute how many KV cache positions of each request a mirroring standby can keep in the new epoch `counter`.

    `held` is what the standby has cached. The standby must have been connected in the previous epoch, possibly as a
    stage, with draft tokens in its caches. It keeps no more than the ring has `resumed`, because the tokens may differ
    beyond that.
    """
    whole = (each for each in held if each.epoch == counter - 1 and not each.partial)
    cached = {each.number: each for each in whole}
    kept = []
    for each in resumed:
        own = cached.get(each.number, _NOTHING)
        start = min(own.positions - len(own.drafted), max(each.starts))
        if start > 0 and not (is_prefix(each.request) and own.positions > start + PREFIX_SLACK):
            kept.append(peer_pb2.Resumed(request=each.request, number=each.number, starts=[start] * len(each.starts)))
    return kept


def _sequences(held: Sequence[peer_pb2.Held], request: str, refused: int) -> dict[tuple[int, int], peer_pb2.Held]:
    """Select a worker's cached sequences that belong to one request, keyed by epoch and sequence number."""
    own = (each for each in held if each.request == request and each.number < _SEQ_IDS)
    return {_key(each, refused): each for each in own}


def _key(held: peer_pb2.Held, refused: int) -> tuple[int, int]:
    """The epoch and the number of a cached sequence. Two workers with equal keys have computed the same tokens."""
    return refused - 1 if held.epoch == refused else held.epoch, held.number


def _valid_positions(held: peer_pb2.Held, text: Sequence[int]) -> int:
    """How many positions of a cached sequence match the tokens in `text`. Draft tokens count only if accepted."""
    certain = held.positions - len(held.drafted)
    if certain < 0:
        return 0  # an invalid report
    rest = text[certain:]
    return min(certain, len(text)) + common(held.drafted, rest, len(rest))
