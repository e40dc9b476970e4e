"""`mesh deploy`: generates files for systemd, Kubernetes, Helm, Docker Compose, Prometheus and Grafana."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Final

import typer

from mesh.cli.frame import Debug, note
from mesh.cli.site.units import ServiceSpec, systemd_unit
from mesh.errors import ConfigError
from mesh.launchers.pods import pull_policy
from mesh.version import VERSION
from topology.units import parse_bytes

_FOLDER: Final = Path(__file__).with_name("deployments")
#: The files of that folder by kind: Jinja templates, and files that are printed as they are.
_TEMPLATES: Final = {"kubernetes": "kubernetes.yaml", "compose": "compose.yaml"}
_FILES: Final = {"prometheus": "alerts.yaml", "grafana": "dashboard.json"}
_SIZE = re.compile(r"[1-9][0-9]*(\.[0-9]+)?([KMGT]i?)?")


def deploy(
    kind: Annotated[
        str, typer.Argument(metavar="KIND", help="systemd, kubernetes, helm, compose, prometheus or grafana.")
    ],
    *,
    site: Annotated[str | None, typer.Option(metavar="NAME", help="The site's name [default: the machine's].")] = None,
    image: Annotated[str, typer.Option(metavar="IMAGE", help="The image built from the Containerfile.")] = "isthmus",
    advertise: Annotated[
        str, typer.Option(metavar="HOST", help="Kubernetes: the host name or address for sites outside it.")
    ] = "",
    memory: Annotated[str, typer.Option(metavar="SIZE", help="Kubernetes: the pod's memory.")] = "16Gi",
    disk: Annotated[str, typer.Option(metavar="SIZE", help="Kubernetes: for identity and weights.")] = "100Gi",
    gpus: Annotated[int, typer.Option(metavar="N", min=0, help="How many NVIDIA GPUs to use.")] = 0,
    output: Annotated[
        Path | None, typer.Option("-o", "--output", metavar="DIR", help="Helm: the folder for the chart.")
    ] = None,
    debug: Debug = False,
) -> None:
    """Print a systemd unit, Kubernetes manifests or a Compose file that runs this site's peer.

    Or write a Helm chart for any site, with the other options as its values. Or print alert rules for Prometheus or a
    dashboard for Grafana, which watch all sites.

    Example: mesh deploy systemd > isthmus.service
    """
    from mesh.config import load
    from mesh.config.remembered import locate
    from mesh.protocol.options import nearest

    if not site and kind == "systemd":  # the unit is for this machine
        site, _ = locate({}, {})
    name = load({"site": site} if site else {}, {}).site
    pod = re.sub(r"[^a-z0-9]+", "-", f"isthmus-{name}".lower()).strip("-")
    wanted = {"memory": _quantity("memory", memory)} | ({"nvidia.com/gpu": str(gpus)} if gpus else {})
    values = {
        "site": name,
        "name": pod,
        "image": image,
        "pull_policy": pull_policy(image),
        "advertise": advertise,
        "address": advertise or f"{pod}-0.{pod}",
        "disk": _quantity("disk", disk),
        "resources": {"requests": wanted, "limits": wanted},
        "gpus": gpus,
        "version": VERSION,
    }
    if kind == "helm":
        if output is None:
            raise ConfigError("a chart is a folder: name it with -o DIR")
        try:
            shutil.copytree(_FOLDER / "chart", output, dirs_exist_ok=True, copy_function=shutil.copyfile)
            for file in ("Chart.yaml", "values.yaml"):
                (output / file).write_text(_render(f"chart/{file}", values))
        except OSError as error:
            raise ConfigError(f"cannot write the chart to {output}: {error.strerror or 'a file is refused'}") from None
        note(f"install it with `helm install isthmus-{name} {output}`; another site with `--set site=NAME`")
    elif kind == "systemd":
        import pwd

        # By uid, since USER may still name the former account after `su`. A container's uid may have no name.
        account = os.environ.get("SUDO_USER") or pwd.getpwuid(os.getuid()).pw_name
        program = str(Path(sys.argv[0]).absolute()) if Path(sys.argv[0]).name == "mesh" else "/usr/local/bin/mesh"
        print(systemd_unit(ServiceSpec(name, (program, "up", "--site", name), account), is_installed=False), end="")
    elif kind in _TEMPLATES:
        print(_render(_TEMPLATES[kind], values | _account()), end="")
    elif kind in _FILES:
        print((_FOLDER / _FILES[kind]).read_text(), end="")
    else:
        raise ConfigError(f"unknown kind {kind!r}{nearest(kind, ['systemd', *_TEMPLATES, *_FILES, 'helm'])}")


def _render(file: str, values: Mapping[str, object]) -> str:
    import jinja2

    environment = jinja2.Environment(trim_blocks=True, keep_trailing_newline=True, undefined=jinja2.StrictUndefined)
    return environment.from_string((_FOLDER / file).read_text()).render(values)


def _quantity(key: str, size: str) -> str:
    """Convert a size to a Kubernetes quantity. Raises ConfigError."""
    if _SIZE.fullmatch(size):
        return size
    try:
        return str(parse_bytes(size))
    except ValueError:
        raise ConfigError(f"{key} {size!r}: write a number and Ki, Mi, Gi or Ti, such as 16Gi") from None


def _account() -> dict[str, object]:
    """Return the deployment template's values for running the peer as the current OS user, with that user's folders.

    That user's `mesh` commands then need no access token.
    """
    data = Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share") / "isthmus"
    hub = Path(os.environ.get("HF_HOME") or Path.home() / ".cache/huggingface")
    for variable, folder in (("XDG_DATA_HOME", data), ("HF_HOME", hub)):
        if not str(folder).isprintable():  # a line break would end the comment that names it
            raise ConfigError(f"{str(folder)!r} has a control character: set {variable} to another folder")
    return {
        "uid": os.getuid(),
        "gid": os.getgid(),
        "data_home": str(data.parent),
        "data": str(data),
        "hub": str(hub),
        "shell_folders": shlex.join((str(data), str(hub))),
    }
