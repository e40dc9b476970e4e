"""What an update takes. Pure.

Rules:

1. An update with the service's weights and strategy is made in place, if each constraint that it changes is one that a
   running job follows, a limit that the job's plan keeps, or a context that is no shorter. Other constraints shape
   the workers, and need a new job. So does a job that also serves other submissions, which must not change.
2. An update *widens* if some site or user might get something that it could not get before, and *narrows* if it is the
   other way round. It may do both. Constraints are compared as they are written, because sites come and go.
3. A narrower update binds the job that serves, too. That job leaves excluded sites. If the sites that may see its text
   or keep it on disk are narrowed, all its workers start anew, because they hold such text.
4. Submissions that name the same users as the service leave later grants alone. Others replace them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

from mesh.daemon.jobs.revisions import Specification
from mesh.daemon.jobs.rights import LOCAL, MEMBERS, MEMBERS_IF_OPEN, Rights
from topology import Constraints, Plan

#: The constraints that say how many copies a job has.
COPIES: Final = ("replicas", "max_replicas", "standbys", "mirror", "survive", "max_pause_s")
#: Those that a job does without while it shares its memory with another revision.
REDUCED: Final = (*COPIES, "min_tokens_per_s")
#: Those that say which sites see or keep text, and all that keep anything from a site.
TEXT: Final = ("private", "trusted_sites", "trusted_layers", "disk_cache")
PRIVACY: Final = ("sites", "regions", "exclude_sites", "exclude_regions", "trusted_only", *TEXT)
#: Those that a job follows on the plan that it has.
_KEEPING_PLAN: Final = ("priority", "rebalance", "spare_weights", "recovery_timeout", "prefiller")
_FOLLOWED: Final = (*COPIES, *PRIVACY, *_KEEPING_PLAN)


def changed_keys(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """The constraints that differ, sorted. The order of places does not count."""

    def value(constraints: Mapping[str, Any], key: str) -> object:
        found = constraints.get(key)
        return set(found) if key in PRIVACY and isinstance(found, list) else found

    return sorted(key for key in {*old, *new} if value(old, key) != value(new, key))


def described(old: Specification, new: Specification, *, has_new_weights: bool) -> list[str]:
    """Each change in words, such as "replicas: 1 -> 2". Empty for an equal submission."""
    keys = changed_keys(old.constraints, new.constraints)
    pairs = [
        *([("strategy", old.strategy, new.strategy)] if old.strategy != new.strategy else []),
        *((key, old.constraints.get(key), new.constraints.get(key)) for key in keys),
        *([("users", sorted(old.users), sorted(new.users))] if old.users != new.users else []),
    ]
    lines = [f"{key}: {_text(before)} -> {_text(after)}" for key, before, after in pairs]
    return ["new weights", *lines] if has_new_weights else lines


def _text(value: object) -> str:
    if isinstance(value, list):
        return ",".join(map(str, value)) or "default"
    return "default" if value is None else str(value).lower() if isinstance(value, bool) else str(value)


def fits_in_place(old: Specification, new: Specification, plan: Plan) -> bool:
    """Whether a job on `plan` can take an update that keeps its weights (rule 1)."""
    asked, predicted = Constraints.parse(new.constraints), plan.predicted
    is_kept = {
        "replicas": asked.replicas != "auto",
        "context": (asked.context or 0) >= (old.constraints.get("context") or plan.context),
        "max_sites": _at_most(len(plan.sites), asked.max_sites),
        "max_price_per_hour": _at_most(predicted.price_per_hour, asked.max_price_per_hour),
        "max_token_latency_ms": _at_most(predicted.token_ms, asked.max_token_latency_ms),
        "max_first_token_ms": _at_most(predicted.first_token_ms, asked.max_first_token_ms),
        "min_tokens_per_s": predicted.saturated_tokens_per_s >= (asked.min_tokens_per_s or 0),
    }
    keys = changed_keys(old.constraints, new.constraints)
    return old.strategy == new.strategy and all(is_kept.get(key, key in _FOLLOWED) for key in keys)


def keeps_plan(old: Specification, new: Specification) -> bool:
    """Whether an update in place changes no constraint that could need another plan."""
    return all(key in _KEEPING_PLAN for key in changed_keys(old.constraints, new.constraints))


def narrows_text(old: Mapping[str, Any], new: Mapping[str, Any]) -> bool:
    """Whether new constraints narrow which sites see or keep text, so that all workers start anew (rule 3)."""
    return any(key in TEXT for key in widened(new, old))


def _at_most(figure: float, limit: float | None) -> bool:
    return limit is None or figure <= limit


def one_ring(constraints: Mapping[str, Any]) -> dict[str, Any]:
    """The constraints with which a new job begins while its base has the memory for its further copies."""
    lesser = {key: value for key, value in constraints.items() if key not in REDUCED}
    return lesser | {"replicas": 1}


def widened(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """The constraints on privacy that `new` relaxes (rule 2). With the arguments swapped, those that it narrows."""
    before, after = Constraints.parse(old), Constraints.parse(new)

    def allows_more(was: Collection[str], now: Collection[str]) -> bool:
        return bool(was) and not (now and set(now) <= set(was))

    has_more_trusted = not set(after.trusted_sites) <= set(before.trusted_sites)
    is_wider = {
        "sites": allows_more(before.sites, after.sites),
        "regions": allows_more(before.regions, after.regions),
        "exclude_sites": not set(before.exclude_sites) <= set(after.exclude_sites),
        "exclude_regions": not set(before.exclude_regions) <= set(after.exclude_regions),
        "trusted_only": before.trusted_only and not after.trusted_only,
        "private": before.private and not after.private,
        "trusted_sites": has_more_trusted if before.private else allows_more(before.trusted_sites, after.trusted_sites),
        "trusted_layers": (after.trusted_layers or 0) < (before.trusted_layers or 0),
        "disk_cache": after.disk_cache and not before.disk_cache,
    }
    return [key for key in PRIVACY if is_wider[key]]


def with_privacy(constraints: Mapping[str, Any], other: Mapping[str, Any]) -> dict[str, Any]:
    """Some constraints with the privacy of others."""
    kept = {key: value for key, value in constraints.items() if key not in PRIVACY}
    return kept | {key: other[key] for key in PRIVACY if key in other}


def granted_after(old: Specification, new: Specification, granted: Collection[str]) -> frozenset[str]:
    """The grants of a service after an update (rule 4)."""
    return frozenset(granted) if old.users == new.users else new.users


def gained_users(submitter: str, old: Collection[str], new: Collection[str], *, is_open: bool) -> list[str]:
    """Those whom the grants `new` admit and `old` do not (rule 2). `is_open` is the cluster's policy."""
    before, after = (_audience(Rights(submitter, set(each))) for each in (old, new))

    def had_access(name: str) -> bool:
        is_account = name.startswith(LOCAL)
        as_member = MEMBERS in before and (is_account or name == MEMBERS_IF_OPEN)
        return name in before or as_member or (is_account and is_open and MEMBERS_IF_OPEN in before)

    return sorted(name for name in after if not had_access(name))


def common_users(submitter: str, old: Collection[str], new: Collection[str], *, is_open: bool) -> frozenset[str]:
    """The grants that admit only those whom both `old` and `new` admit (rule 3)."""
    either = {name for each in (old, new) for name in _audience(Rights(submitter, set(each)))}
    gained, lost = (gained_users(submitter, *pair, is_open=is_open) for pair in ((old, new), (new, old)))
    return frozenset(either.difference(gained, lost))


def _audience(rights: Rights) -> set[str]:
    return {rights.submitter, *rights.granted, *([MEMBERS_IF_OPEN] if rights.follows_policy else [])}
