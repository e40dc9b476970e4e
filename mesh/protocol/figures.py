"""A served model's context and speeds, as `mesh status`, `mesh explain`, the dashboard and `Mesh.status` show them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from decimal import ROUND_HALF_UP, Decimal
from typing import TYPE_CHECKING, Any, TypedDict

from mesh.protocol.values import plan_from

if TYPE_CHECKING:
    from topology.plan import Plan


class ModelFigures(TypedDict):
    """The figures of a job. Each is None while it is unknown."""

    #: The longest prompt with its answer that the KV caches hold now, in tokens.
    context: int | None
    #: The speed of the last answer, from its first token on.
    measured_tokens_per_s: float | None
    #: The speed of one answer that the planner expected.
    predicted_tokens_per_s: float | None


def last_answer(requests: Iterable[Mapping[str, Any]]) -> Mapping[str, Any] | None:
    """The first of a job's reports of `requests`, which are newest first, that has a speed."""
    return next((each for each in requests if each.get("decode_tokens_per_s")), None)


def model_figures(plan: Plan | None, requests: Iterable[Mapping[str, Any]]) -> ModelFigures:
    """The figures of a job with this plan and these reports of finished `requests`."""
    answer = last_answer(requests)
    return {
        "context": None if plan is None else plan.context,
        "measured_tokens_per_s": None if answer is None else round(answer["decode_tokens_per_s"], 4),
        "predicted_tokens_per_s": None if plan is None else round(plan.planned_tokens_per_s, 4),
    }


def described_figures(described: Mapping[str, Any]) -> ModelFigures:
    """The figures of a job, from the document of `Mesh.describe` of any release. Raises MeshError."""
    plan = described.get("plan")
    return model_figures(plan_from(plan) if plan else None, described.get("requests") or ())


def per_second(rate: float) -> str:
    """Format tokens a second, as `perSecond` of the dashboard does. A slow rate keeps two digits."""
    return f"{rate:#.2g}" if 0 < rate < 0.995 else str(Decimal(rate).quantize(Decimal("0.1"), ROUND_HALF_UP))
