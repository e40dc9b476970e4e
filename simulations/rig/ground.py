"""The sites of a drill: on this machine, with the latencies of a matrix, and so small that a job needs them all."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import combinations, permutations
from pathlib import Path
from typing import Any, Final

import psutil

import mesh
from mesh.cli.models.inspection import inspected
from mesh.errors import ConfigError
from mesh.models.resolve import resolve
from mesh.names.local import resolve_here
from mesh.processes.libraries import has_pytorch
from simulations.latency import Matrix, load_rtt
from simulations.processes import POLL_S, DrillError, Fleet, SiteSpec, wait_converged
from simulations.regions import LOCATIONS, REGIONS, matrix
from simulations.rig.faults import needs_links
from simulations.rig.injector import FleetInjector
from simulations.rig.surroundings import RATE, EmulatedLinks, small_disk, wide_links
from simulations.wide_area import Line
from topology import Device, Link, ModelSpec, Site, Snapshot, partition
from topology.model import GGML
from topology.scenario import FaultAction, TimedFault
from topology.snapshot import Decoding

PUBLISHER, MODEL = "HuggingFaceTB", "SmolLM2-135M-Instruct"
_SET_UP: Final = Path(__file__).parents[2] / ".models"
_GGUF_FILE: Final = _SET_UP / f"{MODEL}.Q4_1.gguf"
#: Configured, not measured: a plan then depends on the drill alone, and no site spends seconds on calibration.
FLOPS: Final = 50e9
BANDWIDTH: Final = 10e9
#: More memory than a drill's model can need.
_ROOMY_BYTES: Final = 1 << 46
#: Memory of the sites that are left after the losses, as a multiple of what the model needs. Layers come in whole
#: numbers, so exactly enough would not do.
_SPARE: Final = 1.08
CONVERGE_S: Final = 90.0
#: How long a job may take to load, and to be ready again once its streams have ended.
LOADING_S, READY_S = 300.0, 60.0
#: A site counts as idle if it uses less than a fifth of a CPU for this long. Six idle sites together can use more.
REST_S: Final = 0.5


def model_folder(given: str | None) -> Path:
    """The folder or GGUF file that a drill runs: `given`, or else the default, from `make setup` or the hub.

    Raises ModelError, before any weights are downloaded, for a model that needs PyTorch where that is missing.
    """
    here = _SET_UP / MODEL if has_pytorch() else _GGUF_FILE
    name = resolve_here(given or (str(here) if here.exists() else f"{PUBLISHER}/{MODEL}"))
    if not has_pytorch():
        inspected(name)
    return resolve(name)


def default_dtype() -> str | None:
    """The constraint `dtype`: float32, whose rounding changes no token. Without PyTorch, that of the files."""
    return "float32" if has_pytorch() else None


def gguf_file(given: str | None) -> Path:
    """The GGUF file that a drill runs: `given`, or else that of `make setup`. Raises ConfigError."""
    path = Path(given) if given else _GGUF_FILE
    if not path.is_file():
        raise ConfigError(f"no file at {path}: give --model a GGUF file of {MODEL} in four bits")
    return path


def small_gguf() -> Path:
    """The drills' model as a GGUF file: that of `make setup`, or else from the hub. Raises ModelError."""
    return _GGUF_FILE if _GGUF_FILE.is_file() else resolve(f"bartowski/{MODEL}-GGUF:Q4_K_M")


def sites_apart(count: int, rtt: Path | None) -> Matrix:
    """The names of `count` sites and their round trips: from the file `rtt`, or else from cloud regions."""
    return matrix(REGIONS[:count]).sites(count, seed=0) if rtt is None else load_rtt(rtt).sites(count, seed=0)


def memory_for(
    model: ModelSpec, sites: int, lost: int, context: int, backend: Any = None, *, dtype: Any = "float32"
) -> tuple[int, float]:
    """Size the devices so that the job needs all sites at first, and survives the loss of `lost` of them.

    Returns each device's memory in bytes, and the reserve. With the reserve, one site fewer could not hold the model.
    Without it, `sites - lost` sites can. `backend` and `dtype` are the job's constraints.
    """
    roomy, backend = roomy_snapshot(model, sites), backend or (None if has_pytorch() else GGML)
    constraints = {"stages": sites, "dtype": dtype, "context": context, "backend": backend}
    plan = partition(roomy, model, constraints, strategy="pipeline")
    total = sum(plan.memory_bytes.values())
    maximum = max(plan.memory_bytes.values())
    size = round(max(total / max(sites - lost, 1), maximum) * _SPARE)
    # The usable memory lies between a site's share with all sites and its share with one site fewer.
    return size, max(0.0, 1.0 - total / (sites - 0.6) / size)


def roomy_snapshot(model: ModelSpec, sites: int) -> Snapshot:
    """A made-up planner input: `sites` sites with practically unlimited memory, and with every backend."""
    decoding = {each.held: Decoding(0.0, 0.0, BANDWIDTH, flops=FLOPS) for each in model.formats}
    device = Device(
        "cpu0", "cpu", "", _ROOMY_BYTES, _ROOMY_BYTES, {"float32": FLOPS}, BANDWIDTH, 0.0, decoding=decoding
    )
    names = [f"s{number}" for number in range(sites)]
    links = [Link(a, b, 0.01) for one, other in combinations(names, 2) for a, b in ((one, other), (other, one))]
    return Snapshot(tuple(Site(name, "", (device,)) for name in names), tuple(links))


class DrillSites:
    """The running sites of a drill. Jobs are submitted at `owner`, the first site.

    `links` and `disk` are given if a drill injects faults into them.
    """

    def __init__(self, fleet: Fleet, links: EmulatedLinks | None = None, disk: Path | None = None) -> None:
        self.fleet = fleet
        self.injector = FleetInjector(fleet, links, disk)
        self._links = links
        self.owner = next(iter(fleet.sites))
        #: The sites whose peers this process may call.
        self.in_reach = tuple(fleet.sites)

    @property
    def network(self) -> str:
        """The kind of network between the sites: "namespaces" or "loopback"."""
        return "loopback" if self._links is None else "namespaces"

    def settle(self) -> mesh.Snapshot:
        """Wait until all sites see each other, and have measured their links."""
        return wait_converged(self.fleet, self.owner, CONVERGE_S)

    def as_accounts[T](self, ask: Callable[[mesh.Mesh], T]) -> dict[str, T]:
        """Call `ask` with a client of each running site's own account. Returns the results by site."""
        found = {}
        for site in filter(self.fleet.alive, self.fleet.sites):
            if psutil.Process(self.fleet.pid(site)).status() == psutil.STATUS_STOPPED:
                continue  # a drill may leave its victim frozen until `restore`
            with mesh.Mesh(self.fleet.address(site)) as client:
                found[site] = ask(client)
        return found

    def restore(self) -> mesh.Snapshot:
        """Undo all faults: restart the stopped sites, and wait until all see each other and their memory is free."""
        self.injector.end_all()
        deadline = time.monotonic() + CONVERGE_S
        while held := _held(snapshot := self.settle()):
            if time.monotonic() > deadline:
                raise DrillError(f"{held} still holds memory for jobs that have ended")
            time.sleep(POLL_S)
        return snapshot


def rest(fleet: Fleet) -> None:
    """Wait until the sites are idle. A site that has just started imports torch, and all share this machine's CPUs."""
    deadline = time.monotonic() + CONVERGE_S
    while time.monotonic() < deadline:
        before_s = {site: fleet.cpu_s(site) for site in fleet.sites}
        time.sleep(REST_S)
        # A difference is negative if a process has exited, because its time is then missing.
        if all(0 <= fleet.cpu_s(site) - used_s < REST_S / 5 for site, used_s in before_s.items()):
            return


def _held(snapshot: mesh.Snapshot) -> str:
    """The first site that holds memory for a job; empty if there is none."""
    return next((site.name for site in snapshot.sites for d in site.devices if d.free_bytes < d.memory_bytes), "")


@contextlib.contextmanager
def ground(
    apart: Matrix,
    device: str,
    faults: Collection[TimedFault] = (),
    *,
    namespaces: bool = False,
    http: bool = False,
    identities: bool = True,
    rate: float = RATE,
    own_disks: bool = False,
    **settings: Any,
) -> Iterator[DrillSites]:
    """Start the sites of `apart`, each with one `device`, and yield them once they see each other.

    The sites run in network namespaces if `faults` affect links, and with `namespaces` if this OS account may create
    some. Otherwise they run on loopback and emulate the latency themselves: for gossip and channels, but not for calls.
    With `http` each has an HTTP port, except in a namespace. Only on loopback can they do without `identities`.
    Another `rate` of the links, in bits per second, needs namespaces too. For `own_disks` see `Fleet`.
    Call this before any other thread starts.
    """
    names: Sequence[str] = apart.names
    with contextlib.ExitStack() as stack:
        fills_disk = any(fault.action is FaultAction.FILL_DISK for fault in faults)
        disk = stack.enter_context(small_disk()) if fills_disk else None
        rtts_ms = pair_rtts_ms(apart)
        lines = {
            (one, other): Line(rate, rtts_ms[frozenset((one, other))] / 1e3) for one, other in permutations(names, 2)
        }
        has_links = rate != RATE or any(map(needs_links, faults))
        links = stack.enter_context(wide_links(names, lines)) if has_links else None
        if links is None and namespaces:
            with contextlib.suppress(DrillError):
                links = stack.enter_context(wide_links(names, lines))
        located = {name: {"location": location} for name, location in LOCATIONS.items()}
        specs = [SiteSpec(name, (device,), name, located.get(name, {})) for name in names]
        places = None if links is None else links.places
        fleet = stack.enter_context(
            Fleet(
                specs,
                rtts_ms=rtts_ms if links is None else None,
                settings=settings,
                places=places,
                folder=disk,
                http=http,
                identities=identities,
                own_disks=own_disks,
            )
        )
        found = DrillSites(fleet, links, disk)
        stack.callback(found.injector.close)
        found.settle()
        yield found


def pair_rtts_ms(apart: Matrix) -> dict[frozenset[str], float]:
    """The round-trip time in ms of every pair of sites in the matrix."""
    rtts_ms, names = apart.pair_ms(), apart.names
    return {frozenset((names[i], names[j])): float(rtts_ms[i, j]) for i, j in combinations(range(len(names)), 2)}


def device_for(memory_bytes: int) -> str:
    """The `--device` option of a drill's site: one CPU thread with `memory_bytes` and a fixed speed."""
    return f"cpu,threads=1,memory={memory_bytes}B,flops={FLOPS:g},bandwidth={BANDWIDTH:g}"
