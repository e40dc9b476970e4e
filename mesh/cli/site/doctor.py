"""`mesh doctor`: checks this machine for problems that affect a peer, and suggests fixes."""

from __future__ import annotations

import ctypes
import os
import resource
import shutil
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from mesh.cli.answer import Watch, present
from mesh.cli.frame import Debug, Json, Peer, note
from mesh.cli.site.doctor_network import path_findings
from mesh.cli.site.findings import FAULT, NOTICE, OK, RUN, Finding
from mesh.errors import ConfigError, MeshError
from mesh.processes.interpreter import pip_install
from mesh.processes.libraries import has_pytorch, install_pytorch

if TYPE_CHECKING:
    from mesh.config import PeerConfig
    from mesh.devices.device import LocalDevice

#: Each connection takes a file descriptor: see `OPEN_FILES` in `mesh.processes.limits`.
FEW_FILES: Final = 4096
#: With less free disk space than this, no model's weights fit.
LITTLE_DISK_BYTES: Final = 2 << 30
#: Warning thresholds. Credentials are valid for some minutes, and certificates are renewed a month before they expire.
CLOCK_OFF_S, CERTIFICATE_DAYS = 60, 14
#: What adjtimex(2) returns for an unsynchronised clock, and an upper bound on the size of its structure.
_UNSYNCHRONISED, _TIMEX_BYTES = 5, 512


def doctor(
    *,
    site: Annotated[str | None, typer.Option(metavar="NAME", help="The site's name, as for `mesh up`.")] = None,
    data_dir: Annotated[Path | None, typer.Option(metavar="DIR", help="The data directory, as for `mesh up`.")] = None,
    config: Annotated[Path | None, typer.Option(metavar="FILE.toml", help="The configuration of `mesh up`.")] = None,
    self_test: Annotated[
        bool, typer.Option("--self-test", help="Run a tiny model on each device and backend, and time them.")
    ] = False,
    model: Annotated[
        Path | None, typer.Option(metavar="FILE.gguf", help="Run the self-test, and time this model on each device.")
    ] = None,
    peer: Peer = None,
    json: Json = False,
    watch: Watch = False,
    debug: Debug = False,
) -> None:
    """Look for what keeps a peer on this machine from working well.

    It examines the peer that runs here, or else what `mesh up` would find. The exit code is 1 if there is a fault.

    `--self-test` compares each device with the CPU instead, and prints a table to paste into a report.
    With `--model` it also compares a worker's rate with that of the bare llama.cpp.

    Example: mesh doctor
    """
    settings = examined_config({"site": site, "data_dir": data_dir}, config, peer)
    if settings.llama_library is not None:
        os.environ["MESH_LLAMA_LIBRARY"] = str(settings.llama_library)  # as `mesh up` does, for its children
    if self_test or model is not None:
        from mesh.cli.site.self_test import report, show
        from mesh.devices.self_test import check_model

        if model is not None:
            check_model(model)
        document = present(lambda: report(_discover(settings), model), show, dict, json=json, watch=watch)
        if any(result["failure"] for result in document["results"]):
            raise typer.Exit(1)
        return
    findings = present(lambda: list(examine(settings)), _show, _document, json=json, watch=watch)
    if any(finding.state == FAULT for finding in findings):
        raise typer.Exit(1)


def examined_config(given: Mapping[str, Any], file: Path | None, address: str | None) -> PeerConfig:
    """The configuration of the site to check: the site that the options name, else the one whose peer runs here.

    Raises ConfigError if no peer of this machine has `address`, or if several run and none is named.
    """
    from mesh.cli.site.config import loaded
    from mesh.rpc.address import resolve
    from mesh.rpc.running import running_at

    config = loaded(given, file)
    if address is None and {"site", "data_dir"} & config.model_fields_set:
        return config
    peer = running_at(resolve(address))
    if peer is not None:
        return config.model_copy(update={"site": peer.site, "data_dir": Path(peer.data_dir)})
    if address is not None:
        raise ConfigError(f"no peer of this account runs at {address}: run `mesh doctor` on that peer's machine")
    return config


def _show(findings: Sequence[Finding]) -> None:
    from mesh.cli.tables import table

    rows, commands = [], []
    for each in findings:
        advice, _, command = each.advice.partition(RUN)
        rows.append([each.state, each.what, each.found, f"{advice}run the command below" if command else advice])
        commands += [command] if command else []
    table(["", "what", "found", "what to do"], rows)
    for command in commands:
        print(command)


def _document(findings: Sequence[Finding]) -> dict[str, Any]:
    return {"findings": [finding._asdict() for finding in findings]}


def stores(config: PeerConfig) -> Iterator[Finding]:
    """Yield a finding for each of the `model_stores` that is absent or unreadable."""
    from mesh.names.folders import unreadable_stores

    for problem in unreadable_stores(config.model_stores):
        yield Finding("model stores", NOTICE, problem, "name a folder that this account may read in `model_stores`")


def local_network(config: PeerConfig) -> Iterator[Finding]:
    """Yield a finding if the peer is a launchd agent, which macOS may keep from its local network."""
    from mesh.cli.site.service_managers import service_manager
    from mesh.common.host_system import LOCAL_NETWORK_ADVICE, has_local_network_privacy

    if has_local_network_privacy() and service_manager(config.site, is_system=False).path.exists():
        yield Finding("local network", NOTICE, "the peer is a service of your account", LOCAL_NETWORK_ADVICE)


def examine(config: PeerConfig) -> Iterator[Finding]:
    """Run all checks and yield their findings. Queries the peer of this data directory if it is running."""
    from mesh.cli.site.doctor_power import recipes

    status = _running(config)
    yield from ports(config, status)
    if status is not None:
        yield from (Finding(*found) for found in path_findings(config.data_dir))
    yield identity(config, status)
    yield libraries()
    if not has_pytorch():
        missing = "not installed: GGUF files and the common families of safetensors run, but no training"
        yield Finding("PyTorch", NOTICE, missing, install_pytorch())
    yield clock(status)
    yield from stores(config)
    yield from local_network(config)
    yield from recipes(config, status)
    yield files(resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    yield shared_memory()
    yield disk(config.data_dir)
    try:
        rows = _found(config) if status is None else status.get("devices") or []
    except MeshError as error:
        advice = (
            "see if `python -c 'import torch'` works, or name them with `mesh up --device`" if has_pytorch() else ""
        )
        yield Finding("devices", FAULT, str(error), advice)
        return
    yield devices(rows)
    yield from accelerators(rows)
    yield jax(tpu=Path("/dev/accel0").exists())
    from mesh.cli.site.doctor_ucx import ucx

    yield ucx(nvidia=any(row["kind"] == "cuda" for row in rows))


def ports(config: PeerConfig, status: Mapping[str, Any] | None) -> Iterator[Finding]:
    """Check that this site's ports are free, or are held by its own peer."""
    from mesh.common.address import DEFAULT_HTTP, split_address
    from mesh.config.values import AUTO, OFF

    if status is not None:
        yield Finding("ports", OK, f"this site's peer answers at {status.get('address')} and {status.get('http')}")
        return
    http = DEFAULT_HTTP if config.http == AUTO else config.http
    wanted = [("listen", config.listen, socket.SOCK_STREAM), ("listen", config.listen, socket.SOCK_DGRAM)]
    for key, address, kind in wanted if http == OFF else [*wanted, ("http", http, socket.SOCK_STREAM)]:
        what = f"{key}, {'UDP' if kind == socket.SOCK_DGRAM else 'TCP'}"
        why = _taken(*split_address(address), kind)
        if not why:
            yield Finding(what, OK, f"{address} is free")
        elif key == "http" and config.http == AUTO:
            yield Finding(what, OK, f"{address} is taken: the peer will take another port")
        else:
            yield Finding(what, FAULT, f"{address}: {why}", f"end what uses it, or give another --{key}")


def identity(config: PeerConfig, status: Mapping[str, Any] | None) -> Finding:
    """Check whether this site has a cluster identity, and whether its certificate expires soon."""
    from mesh.identity.folders import has_identity

    try:
        member = has_identity(config.data_dir)
    except MeshError as error:
        return Finding("identity", FAULT, str(error), "see the operations page, on the authority")
    if not member:
        advice = "for sites on several machines: `mesh cluster create` here, or `mesh up --invite FILE`"
        return Finding("identity", OK, "none: only this machine's account reaches the peer", advice)
    if status is None:
        return _stored_identity(config)
    rows = status.get("members") or []
    days = next((row.get("certificate_days") for row in rows if row.get("site") == config.site), None)
    if isinstance(days, (int, float)) and days < CERTIFICATE_DAYS:
        return Finding("identity", NOTICE, f"valid for {days:.0f} more days", "see if the authority's peer runs")
    return Finding("identity", OK, "this site has one")


def _stored_identity(config: PeerConfig) -> Finding:
    """Check the certificate of a site whose peer does not run."""
    from mesh.identity.certificate import is_plausible
    from mesh.identity.errors import Expired, NotYetValid
    from mesh.identity.site import SiteIdentity

    try:
        own = SiteIdentity.load(config.data_dir, None)
    except MeshError as error:
        return Finding("identity", FAULT, str(error))
    try:
        own.certificate.check_time(time.time())
    except (Expired, NotYetValid) as error:
        if not is_plausible(time.time()):
            return Finding("identity", FAULT, "this machine's clock is years behind", "set the clock")
        found = "expired" if isinstance(error, Expired) else "was issued by a clock that was ahead of this one"
        advice = f"if this clock is right, `mesh up` has it signed again by {own.document.issuer}"
        return Finding("identity", NOTICE, f"its certificate {found}", advice)
    return Finding("identity", OK, "this site has one")


def libraries() -> Finding:
    """Check that the installed libraries meet this release's version requirements. pip only warns if they do not."""
    from importlib.metadata import PackageNotFoundError, distributions, requires, version

    from packaging.requirements import Requirement

    is_slim = any(distributions(name="isthmus-slim"))
    try:
        needed = [Requirement(line) for line in requires("isthmus-slim" if is_slim else "isthmus") or ()]
        needed = [each for each in needed if each.marker is None or each.marker.evaluate({"extra": ""})]
        installed = {each: version(each.name) for each in needed}
    except PackageNotFoundError as error:
        return Finding("libraries", NOTICE, f"{error.name} is not installed", "run `pip install .` in the checkout")
    wrong = [each for each, found in installed.items() if not each.specifier.contains(found, prereleases=True)]
    if wrong:
        found = ", ".join(f"{each.name} {installed[each]}" for each in wrong)
        wanted = (f"{each.name}{each.specifier}" for each in wrong)
        return Finding("libraries", FAULT, f"not supported: {found}", pip_install(*wanted))
    return Finding("libraries", OK, f"all {len(installed)} are of supported versions")


def clock(status: Mapping[str, Any] | None) -> Finding:
    """Check that the clock is synchronised: members reject credentials whose timestamp is too far off."""
    rows = [] if status is None else status.get("members") or []
    off = {row["site"]: row["clock_off_s"] for row in rows if abs(row.get("clock_off_s") or 0) > CLOCK_OFF_S}
    if off:
        offsets = ", ".join(f"{site} {seconds:+} s" for site, seconds in off.items())
        return Finding("clock", FAULT, f"differs from other sites: {offsets}", "let NTP set the clocks (chrony)")
    if _clock_state() == _UNSYNCHRONISED:
        return Finding("clock", NOTICE, "nothing keeps it right", "in a cluster of several machines: run chrony")
    return Finding("clock", OK, "no difference is known")


def files(limit: int) -> Finding:
    """Check that the peer may open enough files. `limit` is the hard RLIMIT_NOFILE."""
    if limit != resource.RLIM_INFINITY and limit < FEW_FILES:
        return Finding("open files", NOTICE, f"at most {limit}", "raise it: `ulimit -Hn`, or LimitNOFILE of systemd")
    return Finding("open files", OK, "no limit" if limit == resource.RLIM_INFINITY else f"up to {limit}")


def shared_memory() -> Finding:
    """Check that shards on this machine can exchange tensors through shared memory."""
    from transport.collectives.segment import Segment, available

    slower = "works without, more slowly between devices of this machine"
    if not available():
        return Finding("shared memory", NOTICE, "not supported on this system", slower)
    try:
        Segment(4096)
    except OSError as error:
        return Finding("shared memory", NOTICE, f"refused: {error.strerror}", slower)
    return Finding("shared memory", OK, "works")


def disk(data_dir: Path) -> Finding:
    """Check that the data directory is writable and has free space for weights from other sites."""
    from topology.units import format_bytes

    place = next(folder for folder in (data_dir, *data_dir.parents) if folder.exists())
    free = shutil.disk_usage(place).free
    if not os.access(place, os.W_OK):
        return Finding("data directory", FAULT, f"{place} cannot be written", "give another --data-dir")
    if free < LITTLE_DISK_BYTES:
        return Finding("data directory", NOTICE, f"{format_bytes(free)} free at {place}", "weights may not fit")
    return Finding("data directory", OK, f"{data_dir}, {format_bytes(free)} free")


def devices(rows: Sequence[Mapping[str, Any]]) -> Finding:
    """List this site's devices, and flag those that run slower than their calibration."""
    slow = [row["name"] for row in rows if (row.get("slowdown") or 1.0) > 1.0]
    found = ", ".join(f"{row['name']} ({row['vendor']} {row['kind']})" for row in rows)
    if slow:
        advice = "see what else computes here"
        return Finding("devices", NOTICE, f"{found}; slower than measured: {', '.join(slow)}", advice)
    return Finding("devices", OK, found or "none on this machine")


def accelerators(rows: Sequence[Mapping[str, Any]]) -> list[Finding]:
    """Check that the llama.cpp build suits this machine, and report GPUs that are hidden or left out."""
    from mesh.devices.ggml_process import listed
    from mesh.devices.notices import LLAMA_CPP, hidden_from_ggml, slow_on_cpu
    from mesh.devices.vendors.driver_files import cards

    inventory = None
    try:
        inventory = listed()
        found = [Finding(LLAMA_CPP, OK, f"{inventory.build.release}, for {', '.join(inventory.build.backends)}")]
    except MeshError as error:
        found = [Finding(LLAMA_CPP, NOTICE, str(error))]
    notices = [*hidden_from_ggml(cards(), inventory), *slow_on_cpu(inventory)]
    notices += [notice for row in rows for notice in row.get("notices", ())]
    # A running peer's advice comes last, and wins: it knows whether it compiles a faster build.
    advised = {(what, said): Finding(what, NOTICE, said, advice) for what, said, advice in notices}
    return list(dict.fromkeys([*found, *advised.values()]))


def jax(*, tpu: bool) -> Finding:
    """Check whether JAX, the only backend for TPUs, is installed."""
    from mesh.worker.backends.jax.support import installed

    if version := installed():
        return Finding("JAX", OK, f"{version}; CPUs compute with it if a job says backend=jax")
    if tpu:
        return Finding("JAX", FAULT, "not installed, and this machine has a TPU", pip_install("jax[tpu]"))
    return Finding("JAX", OK, "not installed, and needed for TPUs only")


def _running(config: PeerConfig) -> dict[str, Any] | None:
    """The status of the peer that runs on this data directory."""
    from mesh.client.blocking import Mesh
    from mesh.rpc.running import running

    for peer in running():
        if Path(peer.data_dir) == config.data_dir:
            with Mesh(peer.called) as mesh:
                return dict(mesh.status())
    return None


def _found(config: PeerConfig) -> list[dict[str, Any]]:
    """Discover this machine's devices as status rows. Used when no peer is running to report them."""
    if not config.has_local_devices:
        return []
    return [{**asdict(each.device), "notices": each.notices} for each in _discover(config)]


def _discover(config: PeerConfig) -> list[LocalDevice]:
    import trio

    from mesh.devices.local import discover

    if sys.stderr.isatty():
        note("finding this machine's devices")
    config.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    return trio.run(discover, config, config.data_dir)


def _taken(host: str, port: int, kind: int) -> str:
    """Try to bind the address, and return the error's text; empty if the address is free."""
    try:
        family = socket.getaddrinfo(host, port, type=kind)[0][0]
        with socket.socket(family, kind) as probe:
            if kind == socket.SOCK_STREAM:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
    except (OSError, UnicodeError) as error:
        return getattr(error, "strerror", None) or str(error)
    return ""


def _clock_state(call: Callable[[Any], int] | None = None) -> int:
    """Read the clock's state from adjtimex(2), without changing it; 0 where that call does not exist."""
    try:
        call = call or ctypes.CDLL(None).adjtimex
    except AttributeError:
        return 0
    return call(ctypes.create_string_buffer(_TIMEX_BYTES))
