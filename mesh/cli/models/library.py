"""The commands that manage models by name: `list`, `rm` and `stop`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from mesh.cli.answer import Watch, answer, versioned
from mesh.cli.frame import Debug, Json, Peer, note, print_json
from mesh.cli.models.jobs import cancel
from mesh.errors import ConfigError, MeshError, PlanError
from mesh.names.listing import free_by_device, listing, to_plan

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh

#: How many models that could be downloaded are listed without `--all`.
RECOMMENDED: Final = 3

ModelName = Annotated[str, typer.Argument(metavar="MODEL", help="A model's name, as in `mesh list`.")]


def list_(
    *,
    everything: Annotated[bool, typer.Option("--all", "-a", help="Also every short name, with its size.")] = False,
    peer: Peer = None,
    watch: Watch = False,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """List the models that are served or held, and the best that would fit.

    Whether a model fits is estimated from the memory of all sites that is free, or that idle models would give up. In
    a close case the planner decides for this site's models. Others say "probably", and `mesh plan MODEL` settles it.

    Example: mesh list --all
    """
    answer(peer, _listing, lambda found: _show(found, everything=everything), dict, json=json, watch=watch)


def _listing(mesh: Mesh) -> dict[str, Any]:
    known = mesh.models()
    listed = listing(mesh.jobs(), known, *free_by_device(mesh.topology()))
    for row in to_plan(listed, known):
        if (fits := _has_plan(mesh, row["name"])) is not None:
            row.update(fits=fits, in_doubt=False)
    return listed


def _has_plan(mesh: Mesh, model: str) -> bool | None:
    """Whether the planner finds a plan; None if it cannot be asked, as for a damaged file."""
    try:
        mesh.plan(model)
    except MeshError as error:
        return False if isinstance(error, PlanError) else None
    return True


def remove(
    model: ModelName = "",
    *,
    prefix_cache: Annotated[
        bool, typer.Option("--prefix-cache", help="Delete the site's whole prefix cache, and no model.")
    ] = False,
    peer: Peer = None,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Delete a site's copy of a model that it has downloaded or received.

    The site is that of the peer. Its Hugging Face cache counts too, which other programs may share. Folders of your own
    are never deleted. The model's prefix cache at the site goes too.

    Example: mesh rm smollm2:360m-q4_K_M
    """
    from mesh.cli.tables import size_of
    from mesh.client.blocking import Mesh
    from mesh.client.spec import model_name

    if prefix_cache == bool(model):
        raise ConfigError("give either a MODEL or --prefix-cache")
    with Mesh(peer) as mesh:
        removed = mesh.clear_prefix_cache() if prefix_cache else mesh.remove(model_name(model))
    if json:
        print_json(versioned(removed))
    else:
        note(f"removed {removed.get('model', 'the prefix cache')}: {size_of(removed['freed_bytes'])} are free")
        if removed.get("was_spare"):
            note(
                "it was a spare copy, which returns while its job runs: `spare_weights = false` at this site stops that"
            )


def stop(model: ModelName, *, peer: Peer = None, json: Json = False, debug: Debug = False) -> None:
    """Unload a model that is served: the same as cancel. Its files stay.

    Example: mesh stop smollm2:135m
    """
    cancel(model, peer=peer, json=json, debug=debug)


def _show(found: Mapping[str, Any], *, everything: bool) -> None:
    from mesh.cli.tables import say, size_of, table

    rows = [
        [
            model["name"],
            size_of(model["bytes"]) if model["bytes"] else "-",
            ", ".join(" as ".join((f"{job['state']} ({job['id']})", *job["names"][:1])) for job in model["jobs"])
            or "-",
            ", ".join((*model["sites"], *(f"{site} (part)" for site in model["partly"]))) or "-",
            _held_fit(model),
        ]
        for model in found["models"]
    ]
    if rows:
        table(["model", "size", "served", "held at", "fits"], rows, right=[1])
    else:
        say("no model is served or held yet")
    if found["aliases"]:
        table(["alias", "model"], [list(pair) for pair in found["aliases"].items()])
    free = size_of(found["room_bytes"])
    if everything:
        rows = [[each["name"], each["model"], size_of(each["bytes"]), _fit(each)] for each in found["catalog"]]
        table(["name", "model", "about", f"fits {free}"], rows, right=[2])
    elif found["hub"]:
        fitting = [each for each in found["catalog"] if each["fits_as"] and each["good_for"]]
        best = sorted(fitting, key=lambda each: -each["bytes"])[:RECOMMENDED]
        say(f"`mesh run NAME` downloads a model. The best that should fit in {free}:{'' if best else ' none'}")
        if best:
            rows = [[each["fits_as"], size_of(each["fits_bytes"]), each["good_for"]] for each in best]
            table(["name", "about", "good for"], rows, right=[1])
        say("`mesh list --all` shows every short name")
    if everything and not found["hub"]:
        say("this site downloads nothing, because `models` names a folder: it takes a name whose files are there")


def _held_fit(model: Mapping[str, Any]) -> str:
    if model["needs_pytorch"]:
        return "needs PyTorch"
    if model["in_doubt"]:
        return "probably" if model["fits"] else "probably not"
    return {True: "yes", False: "no", None: "?"}[model["fits"]]


def _fit(entry: Mapping[str, Any]) -> str:
    if entry["needs_pytorch"]:
        return "needs PyTorch"
    if not entry["fits_as"]:
        return "no"
    variant = "" if entry["fits_as"] == entry["name"] else f"as {entry['fits_as']}"
    return f"probably {variant}".rstrip() if entry["in_doubt"] else variant or "yes"
