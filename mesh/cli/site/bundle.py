"""`mesh debug`: writes a support bundle. It holds no secrets and no prompts."""

from __future__ import annotations

import io
import json
import os
import platform
import re
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from mesh.cli.frame import SECRET_PREFIX, Debug, Peer, note
from mesh.errors import ConfigError, MeshError

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh

_SECRET: Final = re.compile(SECRET_PREFIX.pattern + r"[^\s\"']*")
#: Variables that hold a secret, or the name of a file with one.
_HIDDEN: Final = ("MESH_TOKEN", "MESH_INVITE", "MESH_ACCOUNT_SECRET")
_PACKAGES: Final = (
    "isthmus",
    "isthmus-slim",
    "torch",
    "transformers",
    "grpcio",
    "trio",
    "networkx",
    "ucxx-cu13",
    "xllamacpp",
)
#: A count that covers all log messages and events that a peer keeps.
_MESSAGES: Final = 10_000


def debug(
    output: Annotated[Path, typer.Option("--output", "-o", metavar="FILE.tar.gz", help="The file to write.")] = Path(
        "mesh-debug.tar.gz"
    ),
    *,
    config: Annotated[Path | None, typer.Option(metavar="FILE.toml", help="The configuration of `mesh up`.")] = None,
    peer: Peer = None,
    debug: Debug = False,
) -> None:
    """Write one file with everything that somebody needs to help you.

    It holds versions, configuration, members, links, jobs, findings and the log. Tokens, invitations and keys are left
    out, and no prompt or answer is ever logged. Names of sites, users and models are in it: look before you publish it.

    Example: mesh debug -o mesh-debug.tar.gz
    """
    parts = {name: scrubbed(text) for name, text in collect(peer, config)}
    try:
        with os.fdopen(os.open(output, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(packed(parts))
    except OSError as error:
        raise ConfigError(f"{output}: cannot be written ({error.strerror}); name another file with -o") from None
    note(f"{output} holds {', '.join(parts)}")


def collect(peer: str | None, config: Path | None) -> Iterator[tuple[str, str]]:
    """Yield the name and content of each file of the bundle. A part that cannot be collected holds its error
    instead.
    """
    from mesh.cli.site.config import loaded
    from mesh.cli.site.doctor import examine, examined_config
    from mesh.client.blocking import Mesh

    yield "about.json", json.dumps(about(), indent=1)
    yield "config.json", _tried(lambda: loaded({}, config).model_dump(mode="json"))
    yield "doctor.json", _tried(lambda: [finding._asdict() for finding in examine(examined_config({}, config, None))])
    questions: dict[str, Callable[[Mesh], Any]] = {
        "status.json": lambda mesh: mesh.status(),
        "topology.json": lambda mesh: mesh.topology().to_dict(),
        "jobs.json": lambda mesh: [job.to_dict() for job in mesh.jobs()],
        "events.json": lambda mesh: list(mesh.events(_MESSAGES)),
        "log.json": lambda mesh: list(mesh.logs(_MESSAGES)),
    }
    with Mesh(peer) as mesh:
        for name, ask in questions.items():
            yield name, _tried(lambda ask=ask: ask(mesh))  # type: ignore[misc]


def about() -> dict[str, Any]:
    """Describe this machine: platform, package versions and MESH_* variables, with secrets hidden."""
    packages: dict[str, str | None] = {}
    for name in _PACKAGES:
        try:
            packages[name] = version(name)
        except PackageNotFoundError:
            packages[name] = None
    variables = {key: value for key, value in os.environ.items() if key.upper().startswith("MESH_")}
    return {
        "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "platform": platform.platform(),
        "python": sys.version,
        "cores": os.cpu_count(),
        "packages": packages,
        "environment": {key: "(hidden)" if key.upper() in _HIDDEN else value for key, value in variables.items()},
    }


def scrubbed(text: str) -> str:
    """Redact everything in `text` that looks like an invitation, an access token or an API key."""
    return _SECRET.sub("(hidden)", text)


def packed(parts: dict[str, str]) -> bytes:
    """Pack the files into a .tar.gz archive, under the folder `mesh-debug`."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, text in parts.items():
            entry = tarfile.TarInfo(f"mesh-debug/{name}")
            content = text.encode()
            entry.size, entry.mtime, entry.mode = len(content), int(time.time()), 0o600
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def _tried(ask: Callable[[], Any]) -> str:
    try:
        return json.dumps(ask(), indent=1)
    except MeshError as error:
        return json.dumps({"error": error.code, "message": str(error)})
