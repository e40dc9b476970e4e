"""`mesh config check`: reads a peer's configuration as `mesh up` would, and starts nothing."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from mesh.cli.answer import versioned
from mesh.cli.frame import Debug, Json, print_json

if TYPE_CHECKING:
    from mesh.config import PeerConfig


def check(
    file: Annotated[
        Path | None,
        typer.Argument(metavar="FILE.toml", help="As for `mesh up --config`."),
    ] = None,
    *,
    json: Json = False,
    debug: Debug = False,
) -> None:
    """Check a peer's configuration, and show every value.

    MESH_* variables override the file, as for `mesh up`.

    Example: mesh config check peer.toml
    """
    values = loaded({}, file).shown()
    if json:
        print_json(versioned({"config": values}))
        return
    from mesh.cli.tables import table

    table(["key", "value"], [[key, _shown(value)] for key, value in values.items()])


def loaded(given: Mapping[str, Any], file: Path | None, variables: Mapping[str, str] = os.environ) -> PeerConfig:
    """The configuration that `mesh up` would use with these options. Raises ConfigError and IdentityRequired."""
    from mesh.config.remembered import recall

    return recall({key: str(value) for key, value in given.items() if value is not None}, variables, file).config()


def _shown(value: Any) -> str:
    if isinstance(value, dict):
        return " ".join(f"{key}={item}" for key, item in value.items()) or "-"
    if isinstance(value, list):
        return " ".join(map(str, value)) or "-"
    return "-" if value in (None, "") else str(value)
