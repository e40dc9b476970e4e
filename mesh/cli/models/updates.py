"""The commands that change services: `apply` and `rollback`. `submit` updates one too."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from mesh.cli.frame import REPORTER, Debug, Json, Peer, note, print_json, printable
from mesh.cli.progress import Timeout, load_or_leave, waiting
from mesh.errors import ConfigError, MeshError
from mesh.names.forms import name_key
from mesh.protocol.documents import UpdatePreview
from mesh.protocol.job_states import ENDED
from topology.units import format_bytes, format_duration

if TYPE_CHECKING:
    from mesh.client.blocking import Job, Mesh
    from mesh.config.served_model import ServedModel
    from mesh.protocol.values import JobStatus

AcceptPause = Annotated[
    bool, typer.Option("--accept-pause", help="Update a service even if only one of its revisions fits.")
]
Widen = Annotated[bool, typer.Option("--widen", help="Let an update give more sites or users access.")]

_HOW: Final = {
    "create": "begins",
    "in place": "changes the running job",
    "beside": "loads beside the running job",
    "by ring": "loads in place of one of the running job's rings, and then takes the others",
    "pause": "loads in place of the running job",
}


def rollback(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of a service.")],
    *,
    accept_pause: AcceptPause = False,
    widen: Widen = False,
    timeout_s: Timeout = None,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Return a service to the revision that it had before.

    Example: mesh rollback prod
    """
    from mesh.client.blocking import Mesh

    with Mesh(peer) as mesh:
        with waiting(f"planning the revision before that of {name}"):
            job = mesh.rollback(name, accept_pause=accept_pause, widen=widen)
        _follow(job, timeout_s)
        if json:
            print_json(job.last.to_dict())
        else:
            print(printable(job.id), flush=True)


def apply(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A TOML file with [[serve]] entries.")],
    *,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show what would change, load, cost and pause.")
    ] = False,
    prune: Annotated[bool, typer.Option("--prune", help="Also end the services that the file does not name.")] = False,
    accept_pause: AcceptPause = False,
    widen: Widen = False,
    timeout_s: Timeout = None,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Make the mesh serve what a file lists.

    An entry that fails changes nothing, and the others go on.

    Example: mesh apply services.toml --dry-run
    """
    from mesh.client.blocking import Job, Mesh

    entries, results, errors = _read_entries(file), list[dict[str, Any]](), list[MeshError]()
    with Mesh(peer) as mesh:

        def submit(entry: ServedModel) -> UpdatePreview:
            model = _located(entry.model, file)
            if not entry.name:
                return _apply_unnamed(mesh, model, entry, timeout_s, dry_run=dry_run)
            asked = model, entry.strategy, entry.constraints
            with waiting(f"planning {entry.name}"):
                if dry_run:
                    return mesh.preview(*asked, name=entry.name, users=entry.users)
                job = mesh.submit(*asked, name=entry.name, users=entry.users, accept_pause=accept_pause, widen=widen)
            return _follow(job, timeout_s)

        for entry in entries:
            try:
                results.append(dict(preview := submit(entry)))
            except MeshError as error:
                errors.append(error.within(entry.name or entry.model))
                results.append({"name": entry.name or entry.model, "action": "fail", "error": str(error)})
                line = str(errors[-1])
            else:
                line = in_words(preview, is_dry_run=dry_run)
            if not json:
                print(printable(line), flush=True)
        # A service may be missing from the file because the entry that has failed was to take its place.
        for name, job in _unlisted(mesh, entries).items() if prune and not errors else ():
            if not dry_run:
                Job(mesh, job, name=name).cancel(unless_shared=True)
            results.append({"name": name, "action": "remove"})
            if not json:
                print(printable(f"{name}: {'would end' if dry_run else 'ended'}"), flush=True)
    if json:
        print_json({"services": results})
    if errors:
        raise errors[0].reworded(f"{len(errors)} of {len(entries)} entries failed; {errors[0]}")


def _read_entries(file: Path) -> tuple[ServedModel, ...]:
    """The `serve` entries of a configuration. Raises ConfigError."""
    from mesh.config import served_in

    entries = served_in(file)
    names = [name_key(entry.name) for entry in entries if entry.name]
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(f"serve in {file}: two entries have the name {name}, and a name is one service")
    return entries


def _located(model: str, file: Path) -> str:
    """A model that lies beside the file, so that the command does the same in any folder; else the name itself."""
    with suppress(OSError, ValueError):
        if (path := file.expanduser().absolute().parent / model).exists():
            return str(path)
    return model


def _apply_unnamed(
    mesh: Mesh, model: str, entry: ServedModel, timeout_s: float | None, *, dry_run: bool
) -> UpdatePreview:
    """Serve an entry without a name, unless a submitted job does. It is no service, so nothing updates it."""
    from mesh.client.blocking import Job

    preview = UpdatePreview(
        name=entry.model,
        action="unchanged",
        revision=0,
        changes=[],
        widens=[],
        sites=[],
        loaded_bytes=0,
        price_per_hour=0.0,
        pause_s=0.0,
    )
    shown = {key: value for key, value in entry.constraints.items() if key not in ("draft", "adapters")}
    for job in (Job(mesh, each).refresh() for each in mesh.lookup(model).serving):
        found = mesh.describe(job.id)
        has_users = set(entry.users) <= set(job.granted) and bool(entry.users or not job.granted)
        is_held = not (job.keep_alive_s or job.names)  # a service may be updated or pruned
        if has_users and is_held and (found["strategy"], found["constraints"]) == (entry.strategy, shown):
            return preview
    if dry_run:
        plan = mesh.plan(model, entry.strategy, entry.constraints)
        preview["sites"], preview["loaded_bytes"] = list(plan.sites), sum(plan.needed_bytes.values())
        preview["price_per_hour"] = plan.predicted.price_per_hour
    else:
        load_or_leave(own := mesh.submit(model, entry.strategy, entry.constraints, users=entry.users), timeout_s)
        if own.shared:
            return preview
    preview["action"] = "create"
    return preview


def _unlisted(mesh: Mesh, entries: tuple[ServedModel, ...]) -> dict[str, JobStatus]:
    """By name, the job of each service that no entry names."""
    listed = {name_key(entry.name) for entry in entries}
    jobs = (job for job in mesh.jobs() if job.state not in ENDED and not job.workload)
    return {name: job for job in jobs for name in job.names if name_key(name) not in listed}


def _follow(job: Job, timeout_s: float | None) -> UpdatePreview:
    """Show the progress of a submission under a name until its update is complete. Raises its error."""
    assert job.update is not None, "a peer says what a submission under a name does"
    if _is_change(job.update):
        note_update(job.update)
    load_or_leave(job, timeout_s)
    return job.update


def _is_change(update: UpdatePreview) -> bool:
    return update["action"] not in ("create", "unchanged")


def note_update(update: UpdatePreview) -> None:
    """Say what an update does, unless programs read the output."""
    if not REPORTER.json:
        note(printable(in_words(update, is_begun=True)))


def note_updated(job: Job) -> None:
    """Say that the update of a handle is complete, if it has made one."""
    if job.update is not None and _is_change(job.update) and not REPORTER.json:
        note(printable(f"{job.update['name']} serves revision {job.revision}"))


def in_words(update: UpdatePreview, *, is_begun: bool = False, is_dry_run: bool = False) -> str:
    """One line on an update: what it has changed, or with `is_begun` or `is_dry_run` also what it takes."""
    name, action, number = update["name"], update["action"], update["revision"]
    if action == "unchanged":
        return f"{name}: unchanged{f', at revision {number}' if number else ''}"
    changes = f" ({'; '.join(update['changes'])})" if update["changes"] else ""
    if not (is_begun or is_dry_run):
        return f"{name}: serves{f' revision {number}' if number else ''}{changes}"
    parts = [f"{name}: {f'revision {number} ' if number else ''}{_HOW[action]}{changes}"]
    if update["sites"]:
        price = f", for {update['price_per_hour']:g} an hour" if update["price_per_hour"] else ""
        parts.append(
            f"it loads {format_bytes(update['loaded_bytes'])}, and runs at {', '.join(update['sites'])}{price}"
        )
    if update["pause_s"]:
        flag = " (--accept-pause)" if is_dry_run and action == "pause" else ""
        parts.append(f"requests wait for about {format_duration(update['pause_s'])}{flag}")
    if update["widens"]:
        parts.append(f"it widens {', '.join(update['widens'])}{' (--widen)' if is_dry_run else ''}")
    return "; ".join(parts)
