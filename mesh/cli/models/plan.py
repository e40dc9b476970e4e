"""`mesh plan`: the plan that a model would get, and the options that all commands with a model share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from mesh.cli.answer import Watch, present
from mesh.cli.frame import Debug, Json, Peer, print_json, report
from mesh.errors import ConfigError, MeshError

if TYPE_CHECKING:
    from topology.explain.left_out import LeftOut
    from topology.plan import Plan

#: The exit code of `mesh plan --check-index` when planning fails, as with Nomad's `plan`.
EXIT_NO_PLAN = 255

Model = Annotated[
    str,
    typer.Argument(
        metavar="MODEL", help="A name from `mesh list --all`, a Hugging Face id or URL, a folder or a .gguf file."
    ),
]
Strategy = Annotated[
    str, typer.Option("--strategy", metavar="NAME", help="auto, tensor_parallelism or pipeline.", show_default=True)
]
ConstraintsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--constraint",
        "-c",
        metavar="KEY=VALUE",
        help="For example min_latency=low, max_token_latency_ms=80, sites=a,b, max_sites=2, dtype=float32; repeatable.",
    ),
]


def plan(
    model: Annotated[str | None, typer.Argument(metavar="MODEL", help="The same as --model.")] = None,
    *,
    model_option: Annotated[
        str | None,
        typer.Option("--model", metavar="MODEL", help="A model as for `mesh run`, or a JSON file of its shape."),
    ] = None,
    cluster: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Plan for the cluster in this JSON file; no peer is asked.")
    ] = None,
    objective: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="latency, throughput, first_token, cost or balanced.", show_default=False),
    ] = None,
    context: Annotated[
        int | None,
        typer.Option(metavar="TOKENS", min=1, help="Tokens to size KV caches for [default: as many as fit]."),
    ] = None,
    batch: Annotated[int | None, typer.Option(metavar="N", min=1, help="Requests served at once [default: 1].")] = None,
    strategy: Strategy = "auto",
    constraint: ConstraintsOption = None,
    origin: Annotated[
        str | None, typer.Option(metavar="SITE", help="With --cluster: the submitting site, which private=true needs.")
    ] = None,
    check_index: Annotated[
        str | None, typer.Option(metavar="INDEX", help="Exit with 0 if this is still the plan, with 1 if not.")
    ] = None,
    schema: Annotated[
        str | None, typer.Option(metavar="cluster|model", help="Print the JSON Schema of a file format instead.")
    ] = None,
    peer: Peer = None,
    json: Json = False,
    watch: Watch = False,
    debug: Debug = False,
) -> None:
    """Show the plan that a model would get, and why.

    Nothing is started, and with --cluster no running mesh is needed. `mesh submit --check-index` with the index at the
    end gives this plan or an error.

    Example: mesh plan smollm2:135m --constraint max_sites=2
    """
    from mesh.cli.constraints import parse

    if schema is not None:
        from mesh.cli.models.offline import schema as schema_of

        print_json(schema_of(schema))
        return
    if model is not None and model_option is not None:
        raise ConfigError("give the model once, as MODEL or as --model (see `mesh plan --help`)")
    name = model if model is not None else model_option
    if name is None:
        raise ConfigError("Missing argument 'MODEL' (see `mesh plan --help`)")
    if cluster is not None and peer is not None:
        raise ConfigError("--cluster plans without a mesh: leave --peer out, or --cluster (see `mesh plan --help`)")
    if cluster is None and origin is not None:
        raise ConfigError(
            "--origin needs --cluster: otherwise the peer that is asked is the origin (see `mesh plan --help`)"
        )
    if watch and check_index is not None:
        raise ConfigError("--check-index answers once, by its exit code: leave --watch out (see `mesh plan --help`)")
    constraints = parse(constraint or [], {"objective": objective, "context": context, "concurrency": batch})

    def ask() -> _Planned:
        if cluster is not None:
            from mesh.cli.models.offline import plan_offline

            made, document, snapshot = plan_offline(cluster, name, strategy, constraints, origin=origin)
        else:
            from mesh.client.blocking import Mesh

            with Mesh(peer) as mesh:
                made = mesh.plan(name, strategy, constraints)
                document, snapshot = made.to_dict(), mesh.topology()
        from topology.constraints import Constraints
        from topology.explain.left_out import left_out

        excluded = left_out(snapshot, Constraints.parse(constraints))
        # A site that has given its nodes back is drained, and the plan would wake it.
        return _Planned(made, document, [each for each in excluded if each.what not in made.sites])

    try:
        found = present(ask, _show, _document, json=json, watch=watch)
    except MeshError as error:
        if check_index is None:
            raise
        report(error)
        raise typer.Exit(EXIT_NO_PLAN) from None
    if check_index not in (None, found.plan.index):
        raise typer.Exit(1)


class _Planned(NamedTuple):
    plan: Plan
    document: Mapping[str, Any]
    excluded: Sequence[LeftOut]


def _show(found: _Planned) -> None:
    from mesh.cli.tables import say, show_left_out, show_plan

    show_plan(found.plan)
    show_left_out(found.excluded)
    say(f"index: {found.plan.index}")


def _document(found: _Planned) -> dict[str, Any]:
    return {**found.document, "left_out": [each._asdict() for each in found.excluded]}
