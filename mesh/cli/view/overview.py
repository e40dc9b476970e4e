"""The output of `mesh status`: a line for each site and each model."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from mesh.cli.tables import say, show_notices, size_of
from mesh.cli.view.jobs import Row, print_compact
from mesh.protocol.figures import per_second
from mesh.protocol.site_states import SiteState


def show_overview(document: Mapping[str, Any]) -> None:
    """Print a peer's status, to which `mesh.cli.view.status.overview` has added the `served` models."""
    sites = [_site(row, document["site"]) for row in document["sites"]]
    print_compact(sites, names=("devices",), right=("free",), notes=list(map(_site_note, document["sites"])))
    say("")
    if served := document["served"]:
        rows, notes = [_model(job) for job in served], [job["note"] for job in served]
        print_compact(rows, names=("model",), right=("context", "tokens/s"), notes=notes)
    else:
        say("no model is served: `mesh run MODEL` starts one, and `mesh list` names some")
    say("")
    if document.get("http"):
        say(f"dashboard: {document['http']}")
    show_notices(document)


def _site(row: Mapping[str, Any], here: str) -> Row:
    is_lent = row["devices"] and row["state"] in (SiteState.ONLINE, SiteState.SILENT)
    return {
        "site": row["site"],
        "devices": _processors(row["devices"]) or "-",
        "free": size_of(sum(each["free_bytes"] for each in row["devices"])) if is_lent else "-",
        "state": ", ".join(filter(None, _state(row, here))),
    }


def _processors(devices: Iterable[Mapping[str, Any]]) -> str:
    counts = Counter(each["processor"] for each in sorted(devices, key=lambda each: each["kind"] == "cpu"))
    return ", ".join(name if count == 1 else f"{count} x {name}" for name, count in counts.items())


def _state(row: Mapping[str, Any], here: str) -> tuple[str, ...]:
    if row["state"] == SiteState.OFFLINE:
        since = f" since {_moment(row['offline_since'])}" if row["offline_since"] else ""
        return row["state"] + since, row["cause"]
    if row["state"] == SiteState.ASLEEP and row["power"]["seen_at"]:
        return (f"{row['state']} since {_moment(row['power']['seen_at'])}",)
    rtt_ms = row["rtt_ms"]
    distance = "" if rtt_ms is None else f"{rtt_ms:.{1 if rtt_ms < 9.95 else 0}f} ms"
    return row["state"], "this site" if row["site"] == here else row["path"], distance


def _site_note(row: Mapping[str, Any]) -> str:
    return "; ".join(filter(None, (_power_note(row), _idle_note(row.get("idle_workers", ())))))


def _idle_note(workers: Sequence[Mapping[str, Any]]) -> str:
    if not workers:
        return ""
    listed = (f"{each['device']} of job {each['job']} ({size_of(each['memory_bytes'])})" for each in workers)
    return f"idle workers, whose memory counts as free: {', '.join(listed)}"


def _power_note(row: Mapping[str, Any]) -> str:
    """What keeps a site awake or who wakes it, and what it has spent as a waker."""
    if (power := row.get("power")) is None:
        return ""
    notes = []
    if power["awake_for"]:
        notes.append(f"awake because {power['awake_for']}")
    elif power["sleeps_at"]:
        notes.append(f"idle: sleeps at {_moment(power['sleeps_at'])}")
    elif power["obstacle"]:
        notes.append(f"passed over: {power['obstacle']}")
    elif power.get("refusal"):
        notes.append(power["refusal"])
    elif power["waker"]:
        who = "it asks for nodes when needed" if power["waker"] == row["site"] else f"{power['waker']} wakes it"
        notes.append(who + (f", in {power['wake_s']:.0f} s" if power["wake_s"] else ""))
    elif row["state"] == SiteState.ASLEEP:
        notes.append("no site that is up can wake it")
    if "budget_per_day" in power:
        notes.append(f"has spent {power['spent']:.2f} of today's budget of {power['budget_per_day']:g}")
    return "; ".join(notes)


def _moment(at_s: float) -> str:
    """A Unix time in local time, with its date unless it is today."""
    then = time.localtime(at_s)
    return time.strftime("%H:%M" if then[:3] == time.localtime()[:3] else "%b %d %H:%M", then)


def _model(job: Mapping[str, Any]) -> Row:
    context, rate = job.get("context"), job.get("measured_tokens_per_s")
    return {
        "model": job["name"],
        "state": job["condition"],
        "context": str(context or "-"),
        "tokens/s": per_second(rate) if rate else "-",
        "job": job["job"],
    }
