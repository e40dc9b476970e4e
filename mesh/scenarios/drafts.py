"""The rate with drafts in the plan of a file, where peers would get a draft model or a draft head."""

from __future__ import annotations

from dataclasses import replace

from mesh.errors import ModelError
from mesh.names.catalog import ListedHead
from mesh.names.drafts import DOWNLOADED_FORMAT, entry_of, listed_draft, listed_head
from mesh.names.shapes import catalog_shape, entry_named, split_name
from topology.cache_size import with_defaults
from topology.constraints import Constraints
from topology.cost import whole_stage
from topology.cost.weights import kv_bytes
from topology.draft_model import is_large, objection, seeks_draft_model, worth
from topology.errors import TopologyError
from topology.explain.plan_reasons import WOULD_DRAFT
from topology.model import MAX_DRAFTED, DraftHeadSpec, Drafting, ModelSpec
from topology.placement import may_fetch_draft
from topology.plan import Plan
from topology.planner import context_of, partition
from topology.scenario import ScenarioJob
from topology.search.drafted import assumed_chance, billions, rough_gain
from topology.snapshot import Snapshot


def with_drafted_rate(plain: Plan, job: ScenarioJob, snapshot: Snapshot) -> Plan:
    """A job's plan with the rate that its draft model or head would give, and a reason that names that.

    `plain` has its default KV caches. Its stages stay, because a job serves on them until its draft model has arrived.
    """
    constraints = Constraints.parse(job.constraints)
    if (model := _with_drafter(plain, job, constraints)) is None:
        return plain
    drafter = model.drafting or model.head
    assert drafter is not None
    must_pay = bool(drafter.name) and not constraints.draft_model  # the planner itself judges a model's own head
    share = drafter.weight_bytes / sum(shard.memory_bytes - shard.spare_bytes for shard in plain.shards)
    if must_pay and rough_gain(plain, drafter.chance, share) < worth(plain):
        return plain
    try:
        drafted = partition(
            snapshot, model, constraints, strategy=job.strategy, origin=job.owner or None, typical=job.typical
        )
    except TopologyError:
        return plain
    if not drafted.model.has_drafter or (must_pay and objection(plain, with_defaults(drafted, constraints, snapshot))):
        return plain
    figures = drafted.predicted
    elsewhere = f" on {', '.join(drafted.sites)}" if drafted.sites != plain.sites else ""
    line = (
        f"{WOULD_DRAFT}{drafter.name or "the model's draft head"}{elsewhere}: {figures.drafted_tokens_per_s:.3g} "
        f"tokens/s expected of one stream, if {drafter.chance:.0%} of the drafts are right"
    )
    predicted = replace(
        plain.predicted, tokens_per_turn=figures.tokens_per_turn, drafted_tokens_per_s=figures.drafted_tokens_per_s
    )
    return replace(plain, predicted=predicted, why=(*plain.why, line))


def _with_drafter(plain: Plan, job: ScenarioJob, constraints: Constraints) -> ModelSpec | None:
    """The job's model with what it names as its draft, or with what its peers would choose, if the catalog has that."""
    model, name = job.model, constraints.draft_model
    own = entry_named(split_name(job.source or model.name)[0])
    entry = own or entry_of(job.source) or entry_of(model.name.rpartition(":")[0] or model.name)
    is_gguf = any(form.own for form in model.formats)
    if own is not None and own.mtp and constraints.draft == "auto" and not (is_gguf or model.head or model.no_head):
        return replace(model, head=_own_head(model))
    may_fetch = may_fetch_draft((), constraints, job.owner) and is_large(plain) and not plain.replicas
    downloads = may_fetch and seeks_draft_model(plain, constraints)
    head = listed_head(entry.model) if entry is not None and is_gguf else None
    if head is not None and (name == head.file or (downloads and model.head is None)):
        return replace(model, head=_head_shape(head))
    if entry is not None and downloads and (small := listed_draft(entry.model)) is not None and small.gguf:
        name = small.name_as(DOWNLOADED_FORMAT)
    try:
        draft = catalog_shape(name) if name else None
    except ModelError:
        return None
    return draft and _with_draft(model, draft, constraints)


def _own_head(model: ModelSpec) -> DraftHeadSpec:
    """An estimate of a checkpoint's MTP head: one more layer, and a projection of two hidden states into one."""
    elements = model.layer_parameters + 2 * model.hidden**2
    read = elements - model.idle_parameters + model.vocab * model.hidden
    return DraftHeadSpec(
        weight_bytes=elements * model.element_bytes,
        read_bytes=round(read * model.element_bytes),
        cache_width=kv_bytes(model, model.kv_heads, 1) // model.element_bytes,
        reads_embedding=True,
        elements=elements,
    )


def _head_shape(head: ListedHead) -> DraftHeadSpec:
    """The shape of a head of the catalog. It errs towards more memory, by assuming that the head has no embedding."""
    return DraftHeadSpec(
        weight_bytes=head.size_bytes,
        read_bytes=head.read_bytes,
        cache_width=head.cache_width,
        reads_embedding=True,
        name=head.file,
        taps=head.taps,
        runs_in_group=head.runs_in_group,
    )


def _with_draft(model: ModelSpec, draft: ModelSpec, constraints: Constraints) -> ModelSpec:
    """The model with a draft model beside its first stage."""
    form = next((form for form in draft.formats if form.own), None)
    weight_bytes = round(
        billions(draft) * 1e9 * (form.layer_bytes if form else draft.layer_bytes) / draft.layer_parameters
    )
    positions = context_of(model, constraints) * min(constraints.requests, MAX_DRAFTED)
    position_bytes = whole_stage.position_bytes(draft, form) if form else kv_bytes(draft, draft.kv_heads, 1)
    drafting = Drafting(draft.name, weight_bytes, draft.layers, assumed_chance(billions(draft), billions(model)))
    return replace(model, beside_bytes=weight_bytes + draft.layers * positions * position_bytes, drafting=drafting)
