"""`mesh cluster`: creates, opens and closes a cluster, and backs up, restores and audits its authority."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from mesh.cli.answer import Watch, present
from mesh.cli.frame import Debug, Json, Peer, note, print_json
from mesh.errors import ConfigError

if TYPE_CHECKING:
    from mesh.identity.authority.authority import Authority

Site = Annotated[str | None, typer.Option("--site", metavar="NAME", help="This site's name.")]
DataDir = Annotated[str | None, typer.Option("--data-dir", metavar="DIR", help="Where this peer keeps its state.")]


def create(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The cluster's name.")] = "isthmus",
    *,
    site: Site = None,
    data_dir: DataDir = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Create a cluster, with this site as the first.

    Its authority and this site's identity are then in this site's data directory.

    Example: mesh cluster create lab --site ams
    """
    import time

    from mesh.config.remembered import locate
    from mesh.identity.authority.authority import Authority

    site, where = locate({"site": site, "data_dir": data_dir}, os.environ, enrols=True)
    where.mkdir(mode=0o700, parents=True, exist_ok=True)
    identity = Authority.create_cluster(where, name, site, time.time())
    if json:
        print_json({"cluster": identity.cluster, "site": identity.site, "data_dir": str(where)})
        return
    print(f"cluster {identity.cluster}")
    print(
        f"its authority and site {identity.site} are in {where}; keep a backup: "
        f"mesh cluster backup FILE --data-dir {where}"
    )


def open_(*, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """Let all members use each other's models.

    A new cluster is open. Jobs of token users, and jobs submitted with --for, keep their own users.

    Example: mesh cluster open
    """
    _set_open(peer, is_open=True, json=json)


def close(*, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """Let members use only the models granted to them.

    Example: mesh cluster close
    """
    _set_open(peer, is_open=False, json=json)


def _set_open(peer: str | None, *, is_open: bool, json: bool) -> None:
    from mesh.client.admin import Admin

    with Admin(peer) as admin:
        is_open = admin.set_open(is_open)
    if json:
        print_json({"open": is_open})
    else:
        note("members may use each other's models" if is_open else "members need a grant for each other's models")


def backup(
    target: Annotated[
        Path, typer.Argument(metavar="FILE", help="The file to write. Keep it secret, like a private key.")
    ],
    *,
    site: Site = None,
    data_dir: DataDir = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Write the cluster's authority to a file.

    From it the authority can be restored, here or at another site.

    Example: mesh cluster backup lab.backup
    """
    from mesh.identity.authority.takeover import write_backup

    where = _data_dir(site, data_dir)
    write_backup(where, target)
    if json:
        print_json({"backup": str(target), "data_dir": str(where)})
    else:
        note(f"{target} holds the authority's private key: whoever has it can make any site and any token")


def restore(
    source: Annotated[
        Path | None,
        typer.Argument(metavar="FILE", help="A backup, or a copy of the folder `authority` [default: DIR/authority]."),
    ] = None,
    *,
    site: Site = None,
    data_dir: DataDir = None,
    join: Annotated[
        list[str] | None,
        typer.Option(metavar="HOST:PORT", help="A member that has the cluster's latest state; repeatable."),
    ] = None,
    alone: Annotated[bool, typer.Option("--alone", help="No member is left to ask.")] = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Restore the authority, or take it over at this site.

    This site's peer must not be running.

    Example: mesh cluster restore lab.backup --join fra.example
    """
    import time

    from mesh.app.datadir import DataDir
    from mesh.app.enrolment import ask_member
    from mesh.identity.authority.authority import Authority
    from mesh.identity.authority.takeover import read_backup, restore
    from mesh.rpc.address import checked

    members = [checked(address, "join") for address in join or []]
    if alone and members:
        raise ConfigError("--alone means that no member is left to ask: leave it out, or leave --join out")
    where = _data_dir(site, data_dir)
    files = None if source is None else read_backup(source.expanduser())
    with DataDir(where):
        identity = restore(
            where,
            files,
            site=site,
            now=time.time(),
            ask=(lambda site: ask_member(site, members)) if members else None,
            alone=alone,
        )
        log_by_hand(Authority.load(where), "Restore", {"site": identity.site})
    if json:
        print_json({"cluster": identity.cluster, "site": identity.site, "data_dir": str(where)})
        return
    print(f"cluster {identity.cluster}")
    print(f"its authority is at site {identity.site} now, in {where}; invitations given out before count no more")


def audit(
    *,
    last: Annotated[int, typer.Option("--last", min=1, max=10_000, help="How many of the newest lines to show.")] = 50,
    watch: Watch = False,
    site: Site = None,
    data_dir: DataDir = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Show who used the authority for what, and what it refused.

    It reads the audit log in this site's data directory.

    Example: mesh cluster audit
    """
    from mesh.identity.authority.audit import AuditLog
    from mesh.identity.folders import AUTHORITY, has_authority

    where = _authority_dir(site, data_dir)
    if not has_authority(where):
        raise ConfigError(f"{where}: the cluster's authority is not here; `mesh members` shows where it is")
    log = AuditLog(where / AUTHORITY)
    present(lambda: log.newest(last), _show_audit, lambda lines: {"lines": lines}, json=json, watch=watch)


def _show_audit(lines: list[dict[str, Any]]) -> None:
    from mesh.cli.tables import table

    rows = []
    for line in lines:
        who = f"{line['kind']} {line['by']}".strip()
        what = ", ".join(f"{key} {value}" for key, value in line["what"].items())
        rows.append([line["at"], who, line["id"][:16], line["act"], what, line["result"]])
    table(["at (UTC)", "who", "id", "act", "what", "result"], rows)


def log_by_hand(authority: Authority, act: str, what: dict[str, str]) -> None:
    """Add an audit log entry for an action done directly on the authority's files, without its peer."""
    import time

    authority.audit.note(time.time(), kind="files", by=f"uid {os.getuid()}", id=b"", act=act, what=what)


def _data_dir(site: str | None, data_dir: str | None) -> Path:
    """Resolve the data directory from `--site`, `--data-dir`, the environment and the remembered site."""
    from mesh.config.remembered import locate

    return locate({"site": site, "data_dir": data_dir}, os.environ)[1]


def _authority_dir(site: str | None, data_dir: str | None) -> Path:
    """As `_data_dir`; but if the default holds no authority, the directory of the running peer that does."""
    from mesh.identity.folders import has_authority
    from mesh.rpc.address import resolve
    from mesh.rpc.running import running, running_at

    where = _data_dir(site, data_dir)
    if data_dir is not None or has_authority(where):
        return where
    peers = [running_at(resolve(None))] if os.environ.get("MESH_PEER") else running()
    folders = [Path(each.data_dir) for each in peers if each is not None and site in (None, each.site)]
    folders = list(filter(has_authority, folders))
    return folders[0] if len(folders) == 1 else where
