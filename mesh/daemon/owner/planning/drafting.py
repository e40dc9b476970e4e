"""A job's draft model for speculative decoding: its compatibility, its memory, and its worker's assignment."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from mesh.daemon.jobs.helpers import Helpers
from mesh.daemon.jobs.model import Inspector, ModelInfo
from mesh.daemon.owner.planning.head_choice import with_head
from mesh.daemon.owner.requests.counters import DraftCounts
from mesh.daemon.owner.ring_state import RingState
from mesh.errors import ModelError
from mesh.models.files import weight_files
from mesh.models.gguf_parts import gguf_of, part_files
from mesh.protocol.assignment import Assignment
from mesh.weights.locate import shown
from topology import Constraints, Plan
from topology.cost.weights import kv_bytes, states_by_layer
from topology.explain.plan_reasons import without_draft_model
from topology.model import GGML, MAX_DRAFTED, Drafting, ModelSpec
from topology.planner import context_of
from topology.search.drafted import assumed_chance, billions

#: llama.cpp keeps keys and values in float16.
_GGML: Final = "float16"
#: The assumed acceptance rate weighs as much as this many counted draft tokens.
_ASSUMED_DRAFTS: Final = 10
#: It leaves out the error, which may name a private path.
_UNOPENED: Final = "does not draft: the owner's site cannot open it"


async def with_draft(info: ModelInfo, name: str, inspector: Inspector, helpers: Helpers) -> ModelInfo:
    """Add the draft model or head of this name, if any, unless `info` already has it from a former owner.

    Raises ModelError if that does not exist or does not fit, or if `info` is itself a head.
    """
    if info.spec.only_head:
        raise ModelError(f"{info.spec.name}: {info.spec.no_ggml}; run that model, and name this file as its draft")
    if not _lacks(info, name):
        return info
    return await with_inspected_draft(info, await inspector(name), name, helpers)


async def with_inspected_draft(info: ModelInfo, draft: ModelInfo, name: str, helpers: Helpers) -> ModelInfo:
    """Add the draft model or head that was inspected as `name`. Raises ModelError if it does not fit."""
    if draft.spec.only_head:
        return await with_head(info, draft, name, helpers)
    await helpers.same_tokens(
        info.tokenizer, draft.tokenizer, f"{info.spec.name} and its draft model {draft.spec.name}"
    )
    return replace(info, draft=replace(draft, named=name))


def _lacks(info: ModelInfo, name: str) -> bool:
    """Whether a job names a draft, and its model has neither a draft model nor that head."""
    return bool(name) and info.draft is None and (info.spec.head is None or info.spec.head.name != shown(name))


def with_drafts_of(info: ModelInfo, plan: Plan, constraints: Constraints) -> Plan:
    """Drop a plan's draft model or head if `info` has none, and say so if the draft that `constraints` name is missing.

    For plans that were inherited or stored, where the files may be elsewhere. Layers and their memory stay as they are.
    """
    if info.draft is None and (drafting := plan.model.drafting) is not None:
        plan = _undrafted(plan, replace(plan.model, drafting=None), without_draft_model(plan.why, drafting.name))
    plan = without_absent_head(info, plan)
    line = f"{shown(constraints.draft_model)} {_UNOPENED}" if _lacks(info, constraints.draft_model) else ""
    return replace(plan, why=(*plan.why, line)) if line and line not in plan.why else plan


def without_absent_head(info: ModelInfo, plan: Plan) -> Plan:
    """Drop a stored plan's head if that has a file of its own, and `info` lacks it."""
    if info.spec.head is not None or (head := plan.model.head) is None or not head.name:
        return plan
    why = tuple(line for line in plan.why if f"the draft head {head.name} " not in line)
    return _undrafted(plan, replace(plan.model, head=None), why)


def _undrafted(plan: Plan, model: ModelSpec, why: tuple[str, ...]) -> Plan:
    predicted = replace(plan.predicted, tokens_per_turn=1.0, drafted_tokens_per_s=plan.predicted.tokens_per_s)
    return replace(plan, model=model, predicted=predicted, why=why)


def runs_drafter(plan: Plan, info: ModelInfo) -> bool:
    """Whether a plan has the draft model of `info`, or its head if it has no draft model."""
    return (plan.model.head if info.draft is None else plan.model.drafting) is not None


def is_same_but_chosen_head(stored: ModelInfo, info: ModelInfo, constraints: Constraints) -> bool:
    """Whether a job's model was opened as it was `stored`, except for a head's file that the job has yet to choose."""
    spec = stored.spec
    if spec.head is not None and spec.head.name and not constraints.draft_model:
        spec = replace(spec, head=None, no_head=info.spec.no_head)
    return spec == info.spec


def is_draft_back(info: ModelInfo, plan: Plan, constraints: Constraints) -> bool:
    """Whether `info` has the named draft that was missing when `plan` served."""
    return not _lacks(info, constraints.draft_model) and any(line.endswith(_UNOPENED) for line in plan.why)


def chance_of(info: ModelInfo, counts: DraftCounts) -> float:
    """The acceptance rate of the model's draft model: as counted, and by the two models' sizes until much is."""
    if info.draft is None:
        return counts.chance
    return _counted(counts, assumed_chance(billions(info.draft.spec), billions(info.spec)))


def with_counted_head(spec: ModelSpec, counts: Mapping[str, DraftCounts]) -> ModelSpec:
    """The model with its head's acceptance rate as counted. `counts` are `RequestTotals.head_counts`."""
    if (head := spec.head) is None:
        return spec
    chance = _counted(counts[head.content], head.chance) if head.content in counts else head.chance
    return replace(spec, head=replace(head, chance=chance))


def _counted(counts: DraftCounts, assumed: float) -> float:
    return (counts.accepted + _ASSUMED_DRAFTS * assumed) / (counts.accepted + counts.rejected + _ASSUMED_DRAFTS)


def planned(info: ModelInfo, constraints: Constraints, chance: float) -> ModelSpec:
    """The model spec to plan for, including the draft model beside the first stage. `chance` is its acceptance rate."""
    if info.draft is None:
        return info.spec
    positions = context_of(info.spec, constraints) * min(constraints.requests, MAX_DRAFTED)
    weights, cached = _bytes(info.draft, positions)
    # Without a given concurrency, the job may grow to any.
    streams = min(constraints.concurrency or MAX_DRAFTED, MAX_DRAFTED)
    cached += sum(states_by_layer(info.draft.spec, streams))
    drafting = Drafting(shown(info.draft.named), weights, info.draft.spec.layers, chance)
    return replace(info.spec, beside_bytes=weights + cached, drafting=drafting)


def token_bytes(info: ModelInfo) -> int:
    """The bytes per position in the draft model's KV cache; 0 without a draft model."""
    return 0 if info.draft is None else _bytes(info.draft, 1)[1]


def leaks_draft(info: ModelInfo, plan: Plan, ring: RingState) -> bool:
    """Whether a plan would send a private draft model, which its job does not name, to another site."""
    if info.draft is None or not info.draft.is_private or ring.wanted.draft_model or plan.model.drafting is None:
        return False
    sites = {plan.stages[0].rank0.site, *(each.stages[0].rank0.site for each in plan.replicas)}
    return sites.union(standby.site for standby in plan.standbys if standby.stage == 0) != {ring.owner}


def assigned(info: ModelInfo, plan: Plan, ring: RingState) -> Assignment | None:
    """The assignment of the whole draft model, for the first stage's worker; None if the plan has no draft model.

    It is identical in every epoch, so a worker keeps the draft model through a recovery.
    """
    if info.draft is None or plan.model.drafting is None or leaks_draft(info, plan, ring):
        return None
    spec = info.draft.spec
    return Assignment.of(
        job=ring.id,
        epoch=(0, ""),
        model=shown(info.draft.named),
        dtype=spec.dtype,
        device="",
        threads=0,
        memory_bytes=plan.model.beside_bytes,
        context=plan.context,
        stage=0,
        stages=1,
        start=0,
        end=spec.file_layer(spec.layers),
        rank=0,
        size=1,
        kv_heads=(0, spec.kv_heads),
        columns=(0, spec.intermediate),
        vocabulary=(0, spec.vocab),
        requests=min(plan.concurrency, MAX_DRAFTED),
        content=info.draft.content,
        backend=backend_of(info.draft),
    )


def backend_of(draft: ModelInfo) -> str:
    """The backend that runs a draft model: llama.cpp for a GGUF file, and else PyTorch, which has the empty name."""
    return "" if gguf_of(Path(draft.path)) is None else GGML


def _bytes(draft: ModelInfo, positions: int) -> tuple[int, int]:
    """The draft model's bytes of weights (its file sizes), and of KV cache for `positions`."""
    path = Path(draft.path)
    gguf = gguf_of(path)
    files = weight_files(path) if gguf is None else part_files(gguf)
    spec = draft.spec if gguf is None else replace(draft.spec, dtype=_GGML)
    return sum(file.stat().st_size for file in files), spec.layers * kv_bytes(spec, spec.kv_heads, positions)
