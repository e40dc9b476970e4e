"""Sets up a scenario's sites on this machine: their environment, links, model files and peers."""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from mesh.errors import ConfigError
from mesh.models.gguf_parts import part_files
from simulations.processes import Fleet, SiteSpec
from simulations.rehearsal.real.fitting import unlinked_pairs
from simulations.rig.surroundings import EmulatedLinks, wide_links
from simulations.wide_area import MAX_RATE, MIN_RATE, HomeLine, Line
from topology import Site
from topology.network.encodings import LINE_RTT_S
from topology.scenario import MeshScenario
from topology.units import format_bytes

#: The variables by which a process finds a running mesh, or reports to its monitoring and service manager.
_OF_A_MESH: Final = ("MESH_", "OTEL_", "NOTIFY_SOCKET", "WATCHDOG_")
_FOLDERS: Final = ("XDG_DATA_HOME", "XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_STATE_HOME", "XDG_RUNTIME_DIR", "TMPDIR")


@contextlib.contextmanager
def own_environment() -> Iterator[Path]:
    """Yield a temporary folder, which replaces the account's folders for this process and its children, for good.

    So the new peers find no running mesh, the user's commands do not find them, and they leave no file behind.
    """
    with tempfile.TemporaryDirectory(prefix="isthmus-real-", ignore_cleanup_errors=True) as folder:
        for name in [name for name in os.environ if name.upper().startswith(_OF_A_MESH)]:
            del os.environ[name]
        os.environ.update(dict.fromkeys(_FOLDERS, folder), HF_HUB_OFFLINE="1")
        tempfile.tempdir = folder
        yield Path(folder)


@contextlib.contextmanager
def emulated_links(scenario: MeshScenario) -> Iterator[EmulatedLinks]:
    """Yield the scenario's links and lines, with this process as their observer. Raises DrillError."""
    names = [site.name for site in scenario.snapshot.sites]
    clients_at = sorted({load.site for load in scenario.loads})
    with wide_links(names, _lines(scenario), clients_at=clients_at, as_observer=True) as links:
        for site, line in scenario.lines.items():
            if min(line.down, line.up) < math.inf:
                links.set_home(site, HomeLine(down=_bits_per_s(line.down), up=_bits_per_s(line.up)))
        yield links


def place_models(scenario: MeshScenario, files: Mapping[str, Path], folder: Path) -> None:
    """Give each site a folder in `folder`, with the `files` of those jobs whose weights it has. Raises ConfigError."""
    parts = {part for file in files.values() for part in part_files(file)}
    if len({part.name for part in parts}) < len(parts):
        raise ConfigError("--real: the files of two jobs have the same name: rename one of them")
    needed_bytes = len(scenario.snapshot.sites) * sum(part.stat().st_size for part in parts)
    if needed_bytes > (free_bytes := shutil.disk_usage(folder.parent).free):
        raise ConfigError(
            f"--real needs {format_bytes(needed_bytes)} for the sites' disks, and {format_bytes(free_bytes)} are free: "
            "set TMPDIR to a folder with more room"
        )
    for site in scenario.snapshot.sites:
        (folder / site.name).mkdir(parents=True)
    for job in scenario.jobs:
        for holder in job.weights_at:
            for part in part_files(files[job.name]):
                shutil.copyfile(part, folder / holder / part.name)  # a peer follows no symlink out of its folder


def fleet_of(scenario: MeshScenario, links: EmulatedLinks | None, models: Path) -> Fleet:
    """The peers of a fitted scenario, with identities and disks of their own. `models` is that of `place_models`."""
    specs = [_spec(scenario, site, models / site.name) for site in scenario.snapshot.sites]
    if links is not None:
        return Fleet(specs, places=links.places, own_disks=True)
    rtts_ms = {frozenset(pair): line.rtt_s * 1e3 for pair, line in _lines(scenario).items()}
    return Fleet(specs, rtts_ms=rtts_ms, cut=unlinked_pairs(scenario), identities=True, own_disks=True)


def _spec(scenario: MeshScenario, site: Site, models: Path) -> SiteSpec:
    settings: dict[str, Any] = {"preload": "auto", "models": str(models), "price_per_hour": site.price_per_hour}
    if site.devices:
        settings["reserve"] = max(device.reserve for device in site.devices)
    if not site.relays:
        settings["relay_mbps"] = 0
    if site.name in scenario.spare_weights:
        settings["spare_weights"] = scenario.spare_weights[site.name]
    if site.disk is not None and site.disk.room_bytes is not None:
        settings["weights_cache"] = f"{site.disk.room_bytes or 1}B"
    if any(job.owner == site.name and site.name not in job.weights_at for job in scenario.jobs):
        settings["trust_texts"] = ["*"]
    devices = tuple(
        f"cpu,name={device.name},threads=1,memory={device.memory_bytes}B,price={device.price_per_hour}"
        for device in site.devices
    )
    return SiteSpec(site.name, devices or ("none",), site.region, settings)


def _lines(scenario: MeshScenario) -> dict[tuple[str, str], Line]:
    """The links by source and target. One that is stated for a single direction holds for both."""
    unlinked = unlinked_pairs(scenario)
    stated = {}
    for link in scenario.snapshot.links:
        pair = link.source, link.target
        if frozenset(pair) not in unlinked:
            # A cable does not share its sites' lines, and the emulator knows one by its lack of any delay.
            is_cable = link.rtt_s < LINE_RTT_S and not scenario.lines.keys().isdisjoint(pair)
            stated[pair] = Line(_bits_per_s(link.bandwidth), 0.0 if is_cable else link.rtt_s, link.loss)
    return {(target, source): line for (source, target), line in stated.items()} | stated


def _bits_per_s(bytes_per_s: float) -> float:
    return min(max(8 * bytes_per_s, MIN_RATE), MAX_RATE)
