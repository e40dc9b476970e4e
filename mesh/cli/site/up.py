"""`mesh up` and `mesh join`: run this site's peer until it is stopped."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial
from typing import Annotated, Any

import typer

from mesh.cli.frame import Debug, note, secret
from mesh.cli.interrupt import INTERRUPT
from mesh.common.address import DEFAULT_ADDRESS, split_address
from mesh.common.peer_lock import lock_holder
from mesh.processes.heap import frozen_imports


def up(
    *,
    site: Annotated[str | None, typer.Option(metavar="NAME", help="This site's name, unique in the mesh.")] = None,
    listen: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Gossip (UDP) and control (TCP) [default: 127.0.0.1:7700]."),
    ] = None,
    join: Annotated[
        list[str] | None, typer.Option(metavar="HOST:PORT", help="A peer to join through; may be repeated.")
    ] = None,
    advertise: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Where others reach this peer, if not where it listens.")
    ] = None,
    worker_ports: Annotated[
        str | None,
        typer.Option(
            metavar="FIRST-LAST", help="TCP ports for everything else that other sites connect to [default: any]."
        ),
    ] = None,
    invite: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="A file with what `mesh invite` printed, or - for stdin [default: $MESH_INVITE]: join that cluster.",
        ),
    ] = None,
    http: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT", help="The page, OpenAI's API and /metrics; off for none [default: 127.0.0.1:7780]."
        ),
    ] = None,
    data_dir: Annotated[str | None, typer.Option(metavar="DIR", help="Where this peer keeps its state.")] = None,
    region: Annotated[str | None, typer.Option(metavar="NAME", help="The region, for constraints.")] = None,
    location: Annotated[
        str | None, typer.Option(metavar="LAT,LON", help="Where the page's map shows this site, in degrees.")
    ] = None,
    device: Annotated[
        list[str] | None,
        typer.Option(
            metavar="SPEC", help="A device, instead of discovery: cpu,threads=1,memory=200MiB, for example; repeatable."
        ),
    ] = None,
    price_per_hour: Annotated[
        str | None, typer.Option(metavar="N", help="What an hour of this machine costs, in any one currency.")
    ] = None,
    tasks: Annotated[
        str | None,
        typer.Option(metavar="MODE", help="Whose Python functions run here: off, trusted or on [default: off]."),
    ] = None,
    task_data: Annotated[str | None, typer.Option(metavar="DIR", help="The data that those may read.")] = None,
    resources: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=N", help="What tasks can ask for and hold, such as fpga=1; repeatable."),
    ] = None,
    config: Annotated[
        str | None, typer.Option(metavar="FILE.toml", help="The same options as keys; MESH_* variables override it.")
    ] = None,
    detach: Annotated[
        bool, typer.Option("--detach", "-d", help="Run it in the background, and return when it is ready.")
    ] = False,
    debug: Debug = False,
) -> None:
    """Run this site's peer.

    `mesh down`, SIGTERM or Ctrl-C stops it gracefully. It prints `ready` as soon as it serves. A site remembers its
    options, MESH_* variables and file, except --tasks and --task-data. An empty value forgets one: --config "".

    Example: mesh up --site ams --device cpu,threads=4
    """
    given = {
        "site": site,
        "listen": listen,
        "join": join or None,
        "advertise": advertise,
        "worker_ports": worker_ports,
        "http": http,
        "data_dir": data_dir,
        "region": region,
        "location": location,
        "device": device or None,
        "price_per_hour": price_per_hour,
        "tasks": tasks,
        "task_data": task_data,
        "resources": resources or None,
    }
    options = {key: value for key, value in given.items() if value is not None}
    _start(options, config, secret("--invite", invite, "MESH_INVITE"), must_enrol=invite is not None, detach=detach)


def join(
    invitation: Annotated[
        str, typer.Argument(metavar="FILE", help="A file with what `mesh invite` printed, or - for stdin.")
    ],
    *,
    site: Annotated[
        str | None, typer.Option(metavar="NAME", help="This site's name [default: the invited one, or the machine's].")
    ] = None,
    listen: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="As for `mesh up` [default: 0.0.0.0:7700].")
    ] = None,
    device: Annotated[
        list[str] | None, typer.Option(metavar="SPEC", help="What you lend, as for `mesh up`; repeatable.")
    ] = None,
    debug: Debug = False,
) -> None:
    """Join a cluster with an invitation.

    The peer runs in the background and listens on all addresses. `mesh autostart` starts it at every boot.

    Example: mesh join invitation
    """
    from mesh.config.remembered import recall
    from mesh.identity.invitation import Invitation

    text = secret("mesh join", invitation, "MESH_INVITE") or ""
    given = {"site": site or Invitation.parse(text).site, "listen": listen, "device": device}
    options = {key: value for key, value in given.items() if value}
    if "listen" not in recall(options, os.environ, enrols=True).config(lambda folder: True).model_fields_set:
        options["listen"] = f"0.0.0.0:{split_address(DEFAULT_ADDRESS)[1]}"
    _start(options, None, text, must_enrol=True, detach=True)
    note("`mesh autostart` starts it at boot, and `mesh lend --help` shows how to keep the machine for your own work")


def _start(
    options: dict[str, Any], config: str | None, invitation: str | None, *, must_enrol: bool, detach: bool
) -> None:
    """Enrol the site if it has an `invitation`, and run its peer. Raises MeshError."""
    from mesh.cli.site.background import as_flags, how_to_stop, note_recalled, start
    from mesh.config.remembered import recall, with_full_paths
    from mesh.daemon.trust.announce import announced
    from mesh.identity.folders import has_identity
    from mesh.rpc.running import STARTING

    # MESH_INVITE may still be set when an enrolled site restarts.
    if invitation is not None and not must_enrol:
        data_dir = recall(options, os.environ, config, enrols=True).config(lambda folder: True).data_dir
        invitation = None if has_identity(data_dir) else invitation
    will_have = invitation is not None
    sources = recall(options, os.environ, config, enrols=will_have)
    loaded = sources.config(lambda folder: will_have or has_identity(folder))
    if not lock_holder(loaded.data_dir):  # or else this start is refused, with one line
        note_recalled(sources, loaded)
    if invitation is not None or detach:
        import trio

        from mesh.app.readiness import check_vacancy, wait_for_machine

        trio.run(wait_for_machine, loaded, lambda line: note(f"{line} (Ctrl-C ends the wait)"))
        if invitation is not None and not has_identity(loaded.data_dir):
            trio.run(check_vacancy, loaded)  # while the same command can still be repeated
    if invitation is not None:
        from mesh.app.enrolment import enrol

        mdns_host = split_address(loaded.listen)[0] if loaded.mdns else ""
        _, addresses = enrol(loaded.data_dir, loaded.site, invitation, mdns_host=mdns_host, proxy=loaded.proxy)
        loaded = loaded.model_copy(update={"join": (*loaded.join, *addresses)})
        options["join"] = loaded.join
        sources = replace(sources, flags={**sources.flags, "join": loaded.join})
        sources.keep(loaded)  # the invitation is used up, even if this start fails
    if detach:
        flags = as_flags({**with_full_paths(options, loaded), "config": config and sources.file})
        print(*start(flags, loaded.data_dir), how_to_stop(loaded.data_dir), "ready", sep="\n")
        return
    # Before the daemon's imports, so that a command right after `mesh up &` waits for it.
    with announced(loaded.site, loaded.data_dir, loaded.listen, loaded.listen, STARTING):
        with frozen_imports():
            from mesh.app.main import run

        sources.restore_folder(loaded)
        INTERRUPT.hand_over()  # the daemon handles Ctrl-C itself and leaves gracefully
        run(loaded, on_ready=partial(sources.keep, loaded), tell=note)
