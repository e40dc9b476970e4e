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
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from mesh.cli.frame import Debug, Peer, note
from mesh.common.environment import KNOWN, PREFIX, WITH_SECRETS
from mesh.errors import ConfigError, MeshError
from mesh.redaction import HIDDEN, SECRET_PREFIX, names_secret, redacted, redacted_document, secrets_in

if TYPE_CHECKING:
    from mesh.client.blocking import Mesh

_SECRET: Final = re.compile(SECRET_PREFIX.pattern + r"[^\s\"']*")
_ASSIGNMENT: Final = re.compile(r"(?<![\w-])([\w-]+)=[^\s\"']+")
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

    It holds versions, configuration, members, links, jobs, findings and the log. Tokens, invitations, logins and keys
    are left out, and no prompt or answer is ever logged. Names of sites, users and models are in it.

    Example: mesh debug -o mesh-debug.tar.gz
    """
    scrub = partial(scrubbed, secrets=secrets_in(os.environ))
    parts = {name: json.dumps(redacted_document(part, scrub), indent=1) for name, part in collect(peer, config)}
    try:
        with os.fdopen(os.open(output, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(packed(parts))
    except OSError as error:
        raise ConfigError(f"{output}: cannot be written ({error.strerror}); name another file with -o") from None
    note(f"{output} holds {', '.join(parts)}")


def collect(peer: str | None, config: Path | None) -> Iterator[tuple[str, Any]]:
    """Yield the name and content of each file of the bundle. A part that cannot be collected holds its error
    instead.
    """
    from mesh.cli.site.config import loaded
    from mesh.cli.site.doctor import examine, examined_config
    from mesh.client.blocking import Mesh

    yield "about.json", about()
    yield "config.json", _tried(lambda: loaded({}, config).shown())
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
    variables = {key: value for key, value in os.environ.items() if key.upper().startswith(PREFIX)}
    harmless = set(KNOWN) - set(WITH_SECRETS)  # a misspelt variable may be any of them
    return {
        "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "platform": platform.platform(),
        "python": sys.version,
        "cores": os.cpu_count(),
        "packages": packages,
        "environment": {key: value if key.upper() in harmless else HIDDEN for key, value in variables.items()},
    }


def scrubbed(text: str, secrets: Iterable[str] = ()) -> str:
    """Redact `text` more eagerly than a message, because strangers read a bundle."""
    text = _ASSIGNMENT.sub(lambda found: f"{found[1]}={HIDDEN}" if names_secret(found[1]) else found[0], text)
    return redacted(_SECRET.sub(HIDDEN, text), secrets)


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


def _tried(ask: Callable[[], Any]) -> Any:
    try:
        return ask()
    except MeshError as error:
        return {"error": error.code, "message": str(error)}
