"""The tables of `mesh ps` and `mesh top`. Where one does not fit the terminal, each job gets one line and notes."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from rich.cells import cell_len

from mesh.cli.frame import printable
from mesh.cli.load_meter import activity
from mesh.cli.tables import say, size_of, table
from mesh.cli.view.rings import age
from mesh.cli.wrapping import terminal_width
from mesh.protocol.advice import lacks
from mesh.protocol.job_states import DEGRADED, ENDED, JobState

if TYPE_CHECKING:
    from mesh.protocol.values import JobStatus

#: Characters between the columns of a table, and of its compact form; and before a note.
TABLE_GAP, GAP, INDENT = 3, 2, 4
#: A name is not shortened to fewer characters.
MIN_NAME: Final = 8

#: The cells of a row, by the title of their column.
Row = Mapping[str, str]


def show_jobs(jobs: Iterable[JobStatus]) -> None:
    """Print the table of `mesh ps`."""
    listed = list(jobs)
    has_names = any(job.names or job.revisions for job in listed)
    rows = [_job_row(job, has_names=has_names) for job in listed]
    if not rows:
        say("no jobs")
    elif not _print_whole(rows):
        compact = [
            {"job": job.id, "model": job.model, "state": job.condition, "sites": row["sites"] or "-"}
            | ({"name": row["name"]} if has_names else {})
            for job, row in zip(listed, rows, strict=True)
        ]
        print_compact(compact, names=("model", "sites", "name"), notes=[_note(job) for job in listed])


def show_top(shown: Mapping[str, Any]) -> None:
    """Print one screen of `mesh top`: members, devices and jobs."""
    states = Counter(str(site.get("state")) for site in shown.get("sites") or shown.get("members") or ())
    counts = ", ".join(f"{count} {state}" for state, count in states.most_common())
    say(f"{shown.get('site')}: {counts}")
    devices = [
        {
            "device": str(device["name"]),
            "memory in use": size_of(device["memory_bytes"] - device["free_bytes"]),
            "of": size_of(device["memory_bytes"]),
            "slower than measured": f"{device['slowdown']:.1f} times" if (device.get("slowdown") or 1) > 1.1 else "no",
        }
        for device in shown.get("devices") or ()
    ]
    if devices and not _print_whole(devices):
        print_compact(devices, names=("device",))
    figures = ("running", "waiting", "tokens per s", "tokens")
    columns = ("job", "model", "state", "owner", *figures)
    jobs = [{**job, "state": job.get("condition") or job["state"]} for job in shown["jobs"]]
    rows = [{title: _text(job.get(title.replace(" ", "_"))) for title in columns} for job in jobs]
    if not rows:
        say("no jobs")
    elif not _print_whole(rows, right=figures):
        titles = {"job": "job", "model": "model", "state": "state", "running": "run", "waiting": "wait"}
        titles["tokens per s"] = "tokens/s"
        compact = [{short: row[title] for title, short in titles.items()} for row in rows]
        print_compact(compact, names=("model",), right=("run", "wait", "tokens/s"))


def _job_row(job: JobStatus, *, has_names: bool) -> Row:
    return {
        "job": job.id,
        "model": job.model,
        "state": ", ".join((activity(job) or job.condition, *_conditions(job))),
        **({"name": _names(job) or "-"} if has_names else {}),
        "owner": job.owner,
        "user": job.submitter or "-",
        "epoch": str(job.epoch),
        "sites": _sites(job.plan_document or job.report or {"sites": job.sites}),
        "loaded": _loaded(job) if job.total_bytes else "-",
        "error": job.error,
    }


def _names(job: JobStatus) -> str:
    """A job's names, each with its revision as replies name it, and with its standing unless it is current."""
    names = (
        f"{each['name']}@{each['number']}" + ("" if each["standing"] == "current" else f" ({each['standing']})")
        for each in job.revisions
    )
    return ", ".join(names) or ", ".join(job.names)


def _note(job: JobStatus) -> str:
    """What the compact form says below a job's line; empty for a job that simply serves."""
    loading = job.total_bytes and job.state != JobState.READY and job.state not in ENDED
    parts = (activity(job), f"{_loaded(job)} loaded" if loading else "", *_conditions(job), job.error)
    return "; ".join(filter(None, parts))


def _conditions(job: JobStatus) -> list[str]:
    waits = f"waits for {job.waiting_for}" if job.waiting_for and job.state not in ENDED else ""
    expires = job.keep_alive_s and job.failure is None
    ends = f"ends after {job.keep_alive_s / 60:g} min without requests" if expires else ""
    return list(filter(None, (lacks(job) if job.condition == DEGRADED or job.as_of else waits, age(job), ends)))


def _loaded(job: JobStatus) -> str:
    return f"{size_of(job.loaded_bytes)} of {size_of(job.total_bytes)}"


def _sites(plan: Mapping[str, Any]) -> str:
    """Format the sites of a plan's JSON document, with one group for each replica."""
    replicas = (
        {shard["site"] for stage in replica["stages"] for shard in stage["shards"]}
        for replica in plan.get("replicas", ())
    )
    return "; ".join(", ".join(sorted(sites)) for sites in (plan.get("sites", ()), *replicas))


def _text(value: object) -> str:
    return "-" if value is None else str(value)


def _widths(rows: Sequence[Row]) -> dict[str, int]:
    return {title: max(map(cell_len, (title, *(row[title] for row in rows)))) for title in rows[0]}


def _print_whole(rows: Sequence[Row], right: Collection[str] = ()) -> bool:
    """Print the table with all its columns if it fits, and return whether it did."""
    widths, available = _widths(rows), terminal_width()
    if available is not None and sum(widths.values()) + TABLE_GAP * len(widths) > available:
        return False
    aligned = [index for index, title in enumerate(widths) if title in right]
    table(list(widths), [list(row.values()) for row in rows], aligned)
    return True


def print_compact(
    rows: Sequence[Row], names: Sequence[str], right: Collection[str] = (), notes: Sequence[str] = ()
) -> None:
    """Print one line a row, with its note below. The widest of the columns `names` is shortened until a line fits."""
    rows = [{title: " ".join(printable(cell).split()) for title, cell in row.items()} for row in rows]
    widths = _widths(rows)
    for _ in range(sum(widths.values()) + GAP * (len(widths) - 1) - (terminal_width() or sys.maxsize)):
        widest = max((title for title in names if title in widths), key=widths.__getitem__)
        widths[widest] -= widths[widest] > MIN_NAME

    def line(row: Row) -> str:
        cells = {title: _shortened(cell, widths[title], title) for title, cell in row.items()}
        padded = ((title, cell, " " * (widths[title] - cell_len(cell))) for title, cell in cells.items())
        return (" " * GAP).join(pad + cell if title in right else cell + pad for title, cell, pad in padded).rstrip()

    say(line({title: title for title in widths}))
    for index, row in enumerate(rows):
        say(line(row))
        if notes and notes[index]:
            say(" " * INDENT + notes[index], indent=INDENT)


def _shortened(name: str, width: int, column: str) -> str:
    """A name in `width` cells. A model first loses its owner; then the middle goes, since both ends tell it apart."""
    if cell_len(name) > width and column == "model":
        name = name.rpartition("/")[2] or name
    short, kept = name, min(len(name), width)
    while cell_len(short) > width:
        kept -= 1
        short = f"{name[: kept - kept // 2]}…{name[len(name) - kept // 2 :]}"
    return short
