"""The files with which systemd and launchd run a peer. Pure."""

from __future__ import annotations

import plistlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from mesh.errors import FINAL_EXITS, UNDER_LAUNCHD, ConfigError


@dataclass(frozen=True)
class ServiceSpec:
    """A site's peer as a service. With an `account` it is one of the system, and without one of the current user."""

    site: str
    command: Sequence[str]
    account: str = ""
    environment: Mapping[str, str] = field(default_factory=dict)
    folder: str = ""
    #: Whether a system unit may listen on ports below 1024.
    has_low_ports: bool = True
    #: The command with which the peer stops its machine, and which the service must be allowed to run.
    sleep_command: Sequence[str] = ()


def systemd_unit(service: ServiceSpec, *, is_installed: bool) -> str:
    """The text of a unit, which says how to install it unless it `is_installed`. Raises ConfigError."""
    import jinja2

    if not service.folder.isprintable() or service.folder.endswith(("\\", " ")):
        raise ConfigError(f"systemd cannot name the folder {service.folder!r}: start the peer in another")
    program, *arguments = map(_quoted, service.command)
    environment = jinja2.Environment(trim_blocks=True, keep_trailing_newline=True, undefined=jinja2.StrictUndefined)
    return environment.from_string((Path(__file__).with_name("deployments") / "isthmus.service").read_text()).render(
        service=service,
        is_installed=is_installed,
        final_exits=FINAL_EXITS,
        command=" ".join([program, *(each.replace("$", "$$") for each in arguments)]),
        variables=[_quoted(f"{name}={value}") for name, value in service.environment.items()],
        folder=service.folder.replace("%", "%%"),
    )


def launchd_job(service: ServiceSpec, label: str, log: Path) -> str:
    """The text of a property list for launchd, which restarts a peer that fails but not one that was stopped."""
    job = {
        "Label": label,
        "ProgramArguments": list(service.command),
        "EnvironmentVariables": {**service.environment, UNDER_LAUNCHD: "1"},
        "WorkingDirectory": service.folder,
        "RunAtLoad": True,
        "KeepAlive": {"SuccessfulExit": False},
        "ExitTimeOut": 45,
        "ProcessType": "Interactive",  # any other type has its CPU and disk throttled
        "StandardErrorPath": str(log),
        **({"UserName": service.account} if service.account else {}),
    }
    return plistlib.dumps(job).decode()


def _quoted(word: str) -> str:
    """Quote one word as systemd.syntax(7) says."""
    if re.fullmatch(r"[\w/.,:=@+-]+", word):
        return word
    return '"' + re.sub(r'["\\\x00-\x1f]', lambda found: f"\\x{ord(found[0]):02x}", word).replace("%", "%%") + '"'
