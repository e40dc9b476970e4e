"""`mesh usage`: who used the mesh, and whose devices did the work."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from mesh.cli.answer import Watch, present
from mesh.cli.frame import Debug, Json, Peer, note


def usage(
    *,
    days: Annotated[int, typer.Option(metavar="N", min=1, max=400, help="How many days, with today.")] = 7,
    peer: Peer = None,
    watch: Watch = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Show tokens by user, device time by site, and cost.

    A device is held while work has memory on it, and active while a model computes at its site. No text is kept.

    Example: mesh usage --days 30
    """
    from mesh.client.admin import Admin

    with Admin(peer) as admin:
        present(lambda: admin.usage(days), _show, lambda report: report, json=json, watch=watch)


def _show(report: dict[str, Any]) -> None:
    from mesh.cli.tables import table

    counts = ("requests", "prompt_tokens", "completion_tokens")
    users = [[row["day"], row["user"], *(f"{row[key]:,}" for key in counts)] for row in report["users"]]
    sites = [[row["day"], row["site"], _clock(row["held_s"]), _clock(row["active_s"])] for row in report["sites"]]
    if users:
        table(["day (UTC)", "user", "requests", "prompt tokens", "answer tokens"], users, (2, 3, 4))
    if costs := report["costs"]:
        priced = [[*cells, _amount(row["cost"])] for cells, row in zip(sites, report["sites"], strict=True)]
        table(["day (UTC)", "site", "devices held", "active", "cost"], priced, (2, 3, 4))
        days = [[row["day"], _amount(row["cost"]), _amount(row["per_million_tokens"])] for row in costs]
        table(["day (UTC)", "cost of all sites", "for a million answer tokens"], days, (1, 2))
    elif sites:
        table(["day (UTC)", "site", "devices held", "active"], sites, (2, 3))
    if not users and not sites:
        note("nothing was used in these days")


def _amount(cost: float | None) -> str:
    return "-" if cost is None else f"{cost:,.2f}" if cost >= 0.1 or not cost else f"{cost:.4f}"


def _clock(seconds: int) -> str:
    return f"{seconds // 3600}:{seconds // 60 % 60:02}:{seconds % 60:02}"
