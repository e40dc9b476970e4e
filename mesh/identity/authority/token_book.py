"""The authority's records of issued user tokens. They contain metadata only, not the tokens."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, NotRequired, TypedDict

from mesh.identity.layouts import Hex

#: How long an expired token stays in the list, so that its user can see why it fails.
LISTED_S = 30 * 86400.0
ACTIVE, EXPIRED, REVOKED, UNUSABLE = "active", "expired", "revoked", "unusable"


class TokenRecord(TypedDict):
    """A row of tokens.json."""

    id: Hex
    name: str
    role: str
    expires_s: int
    created_s: NotRequired[int]
    quota: NotRequired[dict[str, int]]
    lineage: NotRequired[list[Hex]]


def state(row: TokenRecord, withdrawn: Collection[bytes], now: float) -> str:
    """Return a token's state: active, expired, revoked or unusable.

    A version 1 token, whose row has no lineage, is unusable because it has no key for a proof of possession.
    """
    if not _line(row).isdisjoint(withdrawn):
        return REVOKED
    if now > row["expires_s"]:
        return EXPIRED
    return ACTIVE if "lineage" in row else UNUSABLE


def listed(rows: Iterable[TokenRecord], withdrawn: Collection[bytes], now: float) -> list[dict[str, Any]]:
    """Return the token records for display: with their state, without lineage, and with defaults for missing fields."""
    rows = list(rows)
    shown = [{key: value for key, value in row.items() if key != "lineage"} for row in rows]
    return [
        {"created_s": None, "quota": {}, **row, "state": state(each, withdrawn, now)}
        for row, each in zip(shown, rows, strict=True)
    ]


def kept(rows: Iterable[TokenRecord], withdrawn: Collection[bytes], now: float) -> list[TokenRecord]:
    """Return the records to keep: unexpired or recently expired tokens, and those that the cluster document revokes."""
    return [row for row in rows if now <= row["expires_s"] + LISTED_S or state(row, withdrawn, now) == REVOKED]


def still_withdrawn(rows: Iterable[TokenRecord], withdrawn: Iterable[bytes], now: float) -> list[bytes]:
    """Return the revoked token ids that must stay on the revocation list, including unknown ones.

    An expired token can be dropped, unless a token created with it has not expired yet.
    """
    rows = list(rows)
    living = {identifier for row in rows if now <= row["expires_s"] for identifier in _line(row)}
    expired = {bytes.fromhex(row["id"]) for row in rows if now > row["expires_s"]} - living
    return [identifier for identifier in withdrawn if identifier not in expired]


def made_by(rows: Iterable[TokenRecord], identifier: bytes) -> list[TokenRecord]:
    """Return the records of the tokens created, directly or indirectly, with the token `identifier`."""
    return [row for row in rows if identifier.hex() in row.get("lineage", ())]


def _line(row: TokenRecord) -> set[bytes]:
    """Return the ids of a token and of its ancestors."""
    return {bytes.fromhex(each) for each in (row["id"], *row.get("lineage", ()))}
