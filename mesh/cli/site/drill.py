"""`mesh drill`: injects faults. The drills are in `simulations`, which `simulated` loads by entry point."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from mesh.cli.answer import versioned
from mesh.cli.frame import Debug, Json, Peer, note, print_json
from mesh.cli.site.simulated import simulated
from mesh.errors import ConfigError


def list_(*, json: Json = False, debug: Debug = False) -> None:
    """List the drills.

    Example: mesh drill list
    """
    found = simulated("drill").catalogue()
    if json:
        print_json(versioned({"drills": found}))
        return
    from mesh.cli.tables import table

    table(["drill", "what is done"], [[drill["name"], drill["about"]] for drill in found])


def run(
    names: Annotated[
        list[str], typer.Argument(metavar="FILE | NAME...", help="A scenario file, or names from `mesh drill list`.")
    ],
    *,
    seed: Annotated[
        int | None, typer.Option(metavar="N", min=0, help="For a file: any seed but 0 shifts its faults [default: 0].")
    ] = None,
    sweep: Annotated[
        bool, typer.Option("--sweep", help="For a file: instead of its faults, lose each region, site and used device.")
    ] = False,
    real: Annotated[
        bool, typer.Option("--real", help="For a small file: play it on real peers that start on this machine.")
    ] = False,
    sites: Annotated[
        int | None, typer.Option(metavar="N", min=2, max=16, help="Sites to start [default: 3, or what it takes].")
    ] = None,
    rtt: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="A scenario file, or a CSV of round trips in ms [default: cloud regions]."),
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(metavar="MODEL", help="A folder, .gguf file or Hugging Face id [default: a small one]."),
    ] = None,
    constraint: Annotated[
        list[str] | None, typer.Option("--constraint", "-c", metavar="KEY=VALUE", help="As for `mesh submit`.")
    ] = None,
    text: Annotated[
        int | None, typer.Option(metavar="TOKENS", min=1, help="About how long the prompt is [default: a sentence].")
    ] = None,
    transport: Annotated[str, typer.Option(metavar="NAME", help="Between the sites: tcp, ucx or auto.")] = "auto",
    loopback: Annotated[bool, typer.Option("--loopback", help="Use no network namespaces, even as root.")] = False,
    repeats: Annotated[
        int, typer.Option(metavar="K", min=1, help="Runs of each drill; of a file, with further seeds.")
    ] = 1,
    html: Annotated[Path | None, typer.Option(metavar="FILE", help="Write the report as a page too.")] = None,
    record: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write what a peer's page shows, for its replay.")
    ] = None,
    earlier: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH",
            help="For `rolling-upgrade`: a Python interpreter with an earlier build of the same protocol, or a folder "
            "with its source [default: this build].",
        ),
    ] = None,
    site: Annotated[
        str | None, typer.Option(metavar="SITE", help="With the drill `kill`: the site of the running mesh to harm.")
    ] = None,
    job: Annotated[str, typer.Option(metavar="JOB", help="With --site: kill the workers of this job alone.")] = "",
    whole_site: Annotated[bool, typer.Option("--whole-site", help="With --site: kill the peer too.")] = False,
    yes_kill: Annotated[
        str | None, typer.Option(metavar="SITE", help="With --site: its name once more, instead of typing it.")
    ] = None,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Rehearse failures: those of your scenario file, or named drills.

    A file describes sites, jobs, load, faults and expectations. It is simulated in virtual time, and never touches a
    running mesh. Exits with 1 if an expectation fails, and names what would help. `--sweep` tries every single loss
    in turn, and prints a table with the worst first.

    A named drill starts sites on this machine. While a model answers, sites are killed, stopped or cut off. Every token
    is compared with those of an undisturbed run. Exits with 1 if anything differs.

    `mesh drill run kill --site SITE` kills workers of the running mesh instead, and reports how its jobs recover. It
    takes the role `administer`.

    Example: mesh drill run kill-stage --repeats 5
    """
    from mesh.cli.constraints import parse

    if any(map(_is_file, names)):
        of_names = {"--sites": sites, "--rtt": rtt, "--model": model, "--text": text, "--earlier": earlier}
        of_mesh = {"--site": site, "--job": job, "--whole-site": whole_site, "--yes-kill": yes_kill, "--peer": peer}
        _refuse({**of_names, "--transport": transport != "auto"}, "is for named drills; a file describes its own mesh")
        _refuse(of_mesh, "is for a running mesh, which a file never touches")
        _refuse({"--loopback": loopback and not real}, "goes with --real")
        _refuse({"--seed": real and seed, "--record": real and record}, "is for a simulated run, without --real")
        _refuse({"--record": record and repeats > 1}, "is of one run: choose it with --seed, without --repeats")
        if sweep:
            _refuse(
                {"--real": real, "--record": record},
                "is for one drill: write the row's loss into the file, without --sweep",
            )
            _refuse({"--repeats": repeats > 1}, "does not go with --sweep, which runs one seed: choose it with --seed")
        if len(names) > 1:
            raise ConfigError("a scenario file runs alone: give one file, or names from `mesh drill list`")
        first = seed or 0
        report = simulated("rehearsal")(
            Path(names[0]).expanduser(),
            constraints=parse(constraint or []),
            seeds=range(first, first + repeats),
            real=real,
            loopback=loopback,
            quiet=json,
            html=html,
            record=record,
            sweep=sweep,
        )
        _end(report, passed=report["passed"], json=json)
        return
    of_files = {"--seed": seed is not None, "--real": real, "--sweep": sweep}
    _refuse(of_files, "is for a scenario file; named drills run on real peers")
    if site is not None or names == ["kill"]:
        _live(names, site, yes_kill, job=job, whole=whole_site, peer=peer, json=json)
        return
    report = simulated("drill").run(
        names,
        sites=sites,
        rtt=rtt,
        model=model,
        constraints=parse(constraint or []),
        text=text,
        transport=transport,
        loopback=loopback,
        repeats=repeats,
        quiet=json,
        html=html,
        record=record,
        earlier=earlier,
    )
    _end(report, passed=report["passed"], json=json)


def _is_file(name: str) -> bool:
    """Whether an argument means a scenario file. No drill has a dot or a slash in its name."""
    return "." in name or "/" in name


def _refuse(options: Mapping[str, object], why: str) -> None:
    """Raise ConfigError for the first of these options that is given."""
    for option, is_given in options.items():
        if is_given:
            raise ConfigError(f"{option} {why}")


def _end(report: dict[str, Any], *, passed: bool, json: bool) -> None:
    if json:
        print_json(versioned(report))
    if not passed:
        raise typer.Exit(1)


def _live(
    names: list[str], site: str | None, typed: str | None, *, job: str, whole: bool, peer: str | None, json: bool
) -> None:
    if names != ["kill"] or site is None:
        raise ConfigError("the drill `kill` and --site go together: mesh drill run kill --site SITE")
    from mesh.cli.site.live_drill import kill
    from mesh.client.blocking import Mesh

    with Mesh(peer) as mesh:
        report = kill(mesh, site, typed, job=job, whole=whole, tell=note if json else print)
    _end(report, passed=all(found["recovered"] for found in report["jobs"]), json=json)
