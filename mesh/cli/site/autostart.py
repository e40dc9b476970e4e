"""`mesh autostart`: hands this site's peer to systemd or launchd, which then starts it at boot."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from mesh.cli.frame import Debug, note
from mesh.common.address import split_address
from mesh.common.environment import WITH_SECRETS
from mesh.common.host_system import LOCAL_NETWORK_ADVICE, has_local_network_privacy, is_wsl
from mesh.errors import ConfigError, MeshError
from mesh.processes.interpreter import python_module

if TYPE_CHECKING:
    from mesh.cli.site.units import ServiceSpec
    from mesh.rpc.running import RunningPeer

#: The variables that a service inherits, and those that hold secrets, which every account could read there.
_INHERITED: Final = re.compile(
    r"(MESH|HF|HUGGINGFACE|TRANSFORMERS)_\w+|OLLAMA_MODELS|XDG_(DATA|CACHE|CONFIG)_HOME"  # settings and models
    r"|(CUDA|ROCM|HIP|HSA|ONEAPI|SYCL|ZE|VK|TPU|JAX|XLA|PYTORCH|TORCH|GGML|OMP|UCX|NCCL)_\w+"  # devices and libraries
    r"|\w+_VISIBLE_(DEVICES|CHIPS)|GPU_DEVICE_ORDINAL|(PYTHON|(DY)?LD_LIBRARY_)?PATH"
    r"|(HTTPS?|ALL|NO)_PROXY|SSL_CERT_(FILE|DIR)|(REQUESTS|CURL)_CA_BUNDLE",
    re.IGNORECASE,
)
_SECRET: Final = re.compile(
    r"\w+_(TOKEN|INVITE|PASSPHRASE|PASSWORD|SECRET|API_KEY)=|\w+_(PROXY|ENDPOINT\w*)=.*@", re.IGNORECASE
)
#: The variables of the clouds' commands, and those among them that are known to hold no secret.
_OF_CLOUD: Final = re.compile(r"(AWS|CLOUDSDK|GOOGLE|GCLOUD|AZURE|SKYPILOT|SKY|HCLOUD|OCI)_\w+|KUBECONFIG")
_CLOUD_SETTING: Final = re.compile(
    r"\w+_(PROFILE|REGION|ZONE|LOCATION|PROJECT|GROUP|ACCOUNT|CONTEXT|NAME|ARN|OUTPUT|PAGER|PYTHON|PROMPTS)"
    r"|\w+_(CONFIG|DIR|FILE|FILE_OVERRIDE|PATH|CA_BUNDLE|APPLICATION_CREDENTIALS)|KUBECONFIG"
    r"|\w+_(SUBSCRIPTION|TENANT|CLIENT)_ID|AWS_ENDPOINT_URL\w*"
)
STOP_S: Final = 120.0


def autostart(
    site: Annotated[str, typer.Argument(metavar="SITE", help="The site [default: the only one here].")] = "",
    *,
    system: Annotated[
        bool, typer.Option("--system", help="As a service of the system under your account; it asks for sudo.")
    ] = False,
    listen: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Listen there instead; with --system, also on port 443.")
    ] = None,
    off: Annotated[bool, typer.Option("--off", help="Stop the service and remove it.")] = False,
    debug: Debug = False,
) -> None:
    """Start this site's peer at boot.

    The peer restarts as a service of systemd or launchd, with the options that it runs with now.

    Example: mesh autostart
    """
    import pwd

    from mesh.cli.site.background import LOG_FILE, stop, wait_ready
    from mesh.cli.site.down import chosen_peer, own_peers
    from mesh.cli.site.service_managers import service_manager
    from mesh.config.remembered import locate

    peers = own_peers()
    if os.environ.get("SUDO_USER") and not os.geteuid() and not peers:
        raise ConfigError("no peer of root runs here: run this without sudo, which --system asks for by itself")
    if off:
        _remove(site or (chosen_peer(peers, "", None).site if peers else locate({}, os.environ)[0]))
        return
    peer = chosen_peer(peers, site, None) if peers else None
    service, data_dir = _service(peer, site, listen)
    if system:
        service = replace(service, account=pwd.getpwuid(os.getuid()).pw_name)
    manager = service_manager(service.site, is_system=system)
    if (other := service_manager(service.site, is_system=not system).path).exists():
        raise ConfigError(f"{other} starts {service.site} already: `mesh autostart --off` removes it")
    manager.install(service, data_dir / LOG_FILE)
    if peer is not None:
        stop(peer, STOP_S)
    try:
        manager.start()
        wait_ready(data_dir, manager.log_place(data_dir / LOG_FILE), manager.begins_s)
    except MeshError as error:
        raise ConfigError(f"{error}; `mesh autostart --off` and `mesh up -d` undo this") from None
    when = "with this distribution" if is_wsl() else "by itself"
    note(f"{service.site} is up, and starts {when} from {manager.path}; `mesh autostart --off` ends that")
    if is_wsl():
        note(_wsl_advice())
    elif not system and has_local_network_privacy():
        note(LOCAL_NETWORK_ADVICE)


def _wsl_advice() -> str:
    """What only Windows can do for a service: systemd does not keep a distribution running (microsoft/WSL#8854)."""
    distribution = os.environ.get("WSL_DISTRO_NAME", "DISTRIBUTION")
    return (
        "Windows stops the distribution, and the peer with it, seconds after its last terminal has closed. To keep it, "
        "put `instanceIdleTimeout=-1` under `[general]` in %UserProfile%\\.wslconfig, and run `wsl --shutdown`. "
        "To start it when you log in, run this in an administrator's PowerShell:\n"
        f'schtasks /create /tn Isthmus /sc onlogon /tr "wsl.exe -d {distribution} --exec true"'
    )


def _remove(site: str) -> None:
    from mesh.cli.site.service_managers import service_manager

    managers = [service_manager(site, is_system=is_system) for is_system in (False, True)]
    installed = [manager for manager in managers if manager.path.exists()]
    for manager in installed:
        manager.remove()
    note(f"the service of {site} is removed: `mesh up -d` starts its peer" if installed else f"{site} has no service")


def _service(peer: RunningPeer | None, site: str, listen: str | None) -> tuple[ServiceSpec, Path]:
    """The service that runs as `peer` does, or else as `mesh up` would, and its data directory. Raises ConfigError."""
    from mesh.cli.site.config import loaded
    from mesh.cli.site.units import ServiceSpec

    given = {"site": peer.site, "data_dir": peer.data_dir} if peer else {"site": site} if site else {}
    arguments, variables, folder = _started_with(peer) if peer else ([], dict(os.environ), str(Path.cwd()))
    config = loaded(given, None, {} if peer else variables)  # a site remembers what its peer runs with
    if peer:  # every account can read a service's variables, and only this one what the site remembers
        variables = {name: value for name, value in variables.items() if name.upper() not in WITH_SECRETS}
    arguments = [f"--site={config.site}", *_without(arguments, "--invite", "--site")]
    if listen is not None:
        listen = loaded({"site": config.site, "data_dir": config.data_dir, "listen": listen}, None).listen
        arguments = [*_without(arguments, "--listen"), f"--listen={listen}"]
    port = split_address(listen or (peer or config).listen)[1]
    command = python_module("mesh.cli", "up", *arguments)
    service = ServiceSpec(
        config.site,
        command,
        environment=_inherited(variables),
        folder=folder,
        has_low_ports=0 < port < 1024,
        sleep_command=config.sleep_command,
    )
    return service, config.data_dir


def _started_with(peer: RunningPeer) -> tuple[list[str], dict[str, str], str]:
    """The arguments after `mesh up`, the environment and the working directory of a peer. Raises ConfigError."""
    import psutil

    try:
        process = psutil.Process(peer.pid)
        words = process.cmdline()
        return words[words.index("up") + 1 :], process.environ(), process.cwd()
    except psutil.Error, ValueError:
        raise ConfigError(f"the options of {peer.site} cannot be read while it runs: `mesh down` first") from None


def _without(arguments: list[str], *flags: str) -> list[str]:
    """The arguments without these flags and their values."""
    pairs = zip(["", *arguments], arguments, strict=False)
    return [word for before, word in pairs if before not in flags and word.partition("=")[0] not in flags]


def _inherited(variables: Mapping[str, str]) -> dict[str, str]:
    from transport.ucx.rdma import PREFIX_VARIABLES

    names = sorted(name for name in variables if _INHERITED.fullmatch(name) or name in PREFIX_VARIABLES)
    of_clouds = sorted(filter(_OF_CLOUD.fullmatch, variables))
    if keys := [name for name in of_clouds if not _CLOUD_SETTING.fullmatch(name)]:
        note(
            f"the service does not get {', '.join(keys)}, which other accounts could read there: if a command in "
            "`wake` needs that, put it into the cloud's own files, as `aws configure` does"
        )
    wanted = {name: variables[name] for name in (*names, *of_clouds) if name not in keys}
    if secrets := [name for name, value in wanted.items() if _SECRET.match(f"{name}={value}")]:
        if "MESH_PROXY" in secrets:  # the service would reach nobody
            raise ConfigError(
                "other accounts could read MESH_PROXY's login in a service: "
                "start the peer with it first, or set `proxy` in the file that `mesh up --config` reads"
            )
        note(f"the service does not get {', '.join(secrets)}, which other accounts could read there")
    return {name: value for name, value in wanted.items() if name not in secrets}
