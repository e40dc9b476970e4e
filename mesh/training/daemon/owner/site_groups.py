"""Which devices of each site take part in a training, and the fall-back to one device."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Final

from mesh.common import codec
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.owner.workload_job import WorkloadJob
from mesh.errors import EMPTY_DATA, MeshError, NotAllowed, PeerUnreachable, RequestError
from mesh.training.daemon.owner.spec import TrainingSpec
from mesh.training.sharded.part import DEVICES
from mesh.wire.v1 import peer_pb2
from topology.learners import device_groups, why_not
from topology.placement import StageTrust
from topology.snapshot import Snapshot
from topology.units import format_bytes

_PRIVATE: Final = "noise clips each example's whole gradient"


class SiteGroups:
    """The owner's record of each site's devices in a training. The first of them is the member of the rounds."""

    def __init__(self, job: WorkloadJob, spec: TrainingSpec, view: ClusterView, warn: Callable[[str], None]) -> None:
        self._job = job
        self._spec = spec
        self._view = view
        self._warn = warn
        self._constraints = job.wanted
        #: By site, the bytes to reserve on each device.
        self._groups: dict[str, Mapping[str, int]] = {}
        #: The sites at which the training has failed on several devices.
        self._alone: set[str] = set()
        #: The devices that a former owner chose. Their workers are still running.
        self._inherited: dict[str, dict[str, int]] = {}
        for worker, size in job.workers.items():
            site, _, device = worker.partition("/")
            self._inherited.setdefault(site, {})[device] = size

    def choose(self, snapshot: Snapshot, invited: Collection[str]) -> dict[str, str]:
        """Return the first device of each site that can take part, fastest site first. `invited` ones keep theirs."""
        spec = self._spec
        names = [site.name for site in snapshot.sites]
        snapshot = snapshot.without([name for name in names if self._is_untrusted(name)])
        found = device_groups(snapshot, self._constraints, spec.memory_bytes, spec.sites, self._most_devices)
        for site in invited:
            self._inherited.pop(site, None)
        kept = {site: self._groups[site] for site in invited if site in self._groups}
        self._groups = {site: self._inherited.get(site, group) for site, group in found.items()} | kept
        return {site: next(iter(self._groups[site])) for site in found}

    def _is_untrusted(self, site: str) -> bool:
        """A site with the whole model is its first and last stage, and gets the program."""
        return not StageTrust.of(self._constraints, None).may_end([site])

    def _most_devices(self, site: str) -> int:
        """Return how many devices a site may use; 0 for all."""
        return 1 if site in self._alone else self._spec.options.devices

    def why_not(self, snapshot: Snapshot, site: str) -> str:
        """Explain why `choose` omits a site."""
        if self._is_untrusted(site):
            return "trusted_sites does not name it, and without a pipeline every site reads texts"
        return why_not(snapshot, self._constraints, self._spec.memory_bytes, site, self._most_devices)

    async def prepare[Reply](
        self, site: str, request: peer_pb2.PrepareRequest, call: Callable[[peer_pb2.PrepareRequest], Awaitable[Reply]]
    ) -> Reply:
        """Load the training on all the site's devices by `call`, or else on its first alone. Raises MeshError."""
        group = self._groups.get(site, {})
        if len(group) < 2:
            return await call(request)
        sharded = peer_pb2.PrepareRequest()
        sharded.CopyFrom(request)
        sharded.assignment = codec.encode({**codec.decode(request.assignment), DEVICES: group})
        try:
            if self._spec.options.noise:
                raise RequestError(_PRIVATE)
            return await call(sharded)
        except NotAllowed, PeerUnreachable:
            raise
        except MeshError as error:
            why = str(error)
            if not self._one_holds(group):
                if isinstance(error, RequestError) and error.reason != EMPTY_DATA:
                    needed = format_bytes(self._spec.memory_bytes)
                    raise RequestError(f"{why} (on {len(group)} devices, because none has {needed} free)") from None
                raise
        reply = await call(request)  # an error that has nothing to do with sharding is raised here
        self.falls_back(site, why)
        return reply

    def _one_holds(self, group: Mapping[str, int]) -> bool:
        return next(iter(group.values())) >= self._spec.memory_bytes

    def falls_back(self, site: str, why: str) -> bool:
        """Have a site whose program failed on several devices use one from here on. Returns False if it cannot."""
        group = self._groups.get(site, {})
        if len(group) < 2 or not self._one_holds(group):
            return False
        self._alone.add(site)
        self._groups[site] = dict([next(iter(group.items()))])
        self._warn(f"{site} trains on one of its {len(group)} devices: {why}")
        return True

    def devices(self, sites: Iterable[str]) -> dict[str, list[str]]:
        """Return the names of these sites' devices."""
        return {site: list(self._groups.get(site, ())) for site in sites}

    def workers(self, sites: Iterable[str]) -> dict[str, int]:
        """Return the bytes that these sites' workers reserve, by `site/device`."""
        return {f"{site}/{device}": size for site in sites for device, size in self._groups.get(site, {}).items()}
