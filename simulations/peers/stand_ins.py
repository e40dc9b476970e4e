"""What simulated peers have in place of a disk, of helper processes, and of a model's files."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

import trio
from msgspec import structs

from mesh.common.codec import decode, encode
from mesh.daemon.jobs.model import ModelInfo
from mesh.daemon.jobs.protected import ProtectedJob
from mesh.daemon.owner.restart.store import StoredJobs
from mesh.daemon.owner.restart.stored import StoredJob
from mesh.errors import ConfigError
from mesh.frontend.calls import DecodeTokens, HelperRequest, OpenTokenizer, PreparePrompt, TokenizePrompt
from mesh.frontend.operations import HelperOperations
from mesh.frontend.planning import FindMirrors, FindPrefiller, MakePlan, RestoreGoal, SpreadLayers
from mesh.gossip.membership.absent import KnownSite
from mesh.names.fingerprint import Fingerprint
from mesh.protocol.prefixes import prefix_hashes
from mesh.wire.v1 import mesh_pb2
from simulations.peers.prefixes import PrefixFiles
from topology.model import ModelSpec
from topology.plan import Plan
from topology.snapshot import Decoding, Device, Site, Snapshot
from topology.typical_request import TypicalRequest
from topology.weights.disks import Disks

#: What jobs run unless a scenario says otherwise: 8 GiB of weights in 16 layers.
MODEL = ModelSpec("toy", 16, 4096, 32, 8, 128, 14336, 32000, False, "bfloat16", 4096)
#: The calibrations of the devices in toy scenarios. With the first, a layer of `MODEL` takes 4 ms for a token.
DECODING = Decoding(layer_s=5e-4, row_s=1e-8, bandwidth=1.5e11, flops=5e12)
LARGE_DECODING = Decoding(layer_s=5e-5, row_s=1e-9, bandwidth=1e12, flops=2e14)
#: How long a helper process takes for a plan.
PLANNING_S = 0.2
#: How long it takes to write a file and sync it.
WRITING_S = 0.01


@dataclass
class Disk:
    """A site's persistent state in memory: implements `JobStore`, and the part of `DataDir` that a running peer uses.

    A crash loses nothing that was written: `DataDir` syncs each file and its folder before it returns, and replaces it
    atomically. What a peer has not written yet is lost as in reality, because the real code decides when it writes.
    `served` and `ended` are the job files, by job id.
    """

    incarnation: int = 0
    known: list[KnownSite] = field(default_factory=list)
    protected: dict[str, ProtectedJob] = field(default_factory=dict)
    served: dict[str, bytes] = field(default_factory=dict)
    ended: dict[str, bytes] = field(default_factory=dict)
    #: The files of sleep and wake, by name.
    power: dict[str, bytes] = field(default_factory=dict)
    full: bool = False
    prefixes: PrefixFiles = field(default_factory=PrefixFiles)

    def load(self) -> StoredJobs:
        """Return the stored records of the served jobs, and the tombstones of the ended ones."""
        return StoredJobs(*([*map(StoredJob.decode, files.values())] for files in (self.served, self.ended)))

    async def save(self, stored: StoredJob) -> None:
        """Write a job's record, replacing an earlier one or its tombstone. Raises OSError if the disk is full."""
        await trio.sleep(WRITING_S)
        if self.full:
            raise OSError("no space left")
        self.ended.pop(stored.id, None)
        self.served[stored.id] = stored.encode()

    async def bury(self, job: str) -> None:
        """Turn a job's record into a tombstone, which marks the job as ended."""
        await trio.sleep(WRITING_S)
        if job in self.served:
            self.ended[job] = self.served.pop(job)

    async def delete(self, job: str) -> None:
        """Remove a job's record or tombstone."""
        await trio.sleep(WRITING_S)
        self.served.pop(job, None)
        self.ended.pop(job, None)

    def next_incarnation(self) -> int:
        """Increment, save and return the peer's gossip incarnation number. Raises ConfigError if the disk is full."""
        self.record_incarnation(self.incarnation + 1)
        return self.incarnation

    def record_incarnation(self, number: int) -> None:
        """Save a gossip incarnation number, unless a higher one is saved. Raises ConfigError if the disk is full."""
        if self.full:
            raise ConfigError("no space left")
        self.incarnation = max(self.incarnation, number)

    def keep_known_peers(self, cluster: str, known: Iterable[KnownSite]) -> None:
        """Save the list of known members, unless the disk is full."""
        if not self.full:
            self.known = list(known)

    def keep_protected_jobs(self, jobs: Mapping[str, ProtectedJob]) -> None:
        """Save the other sites' protected jobs, unless the disk is full."""
        if not self.full:
            self.protected = dict(jobs)

    def keep_site_labels(self, labels: Mapping[str, object]) -> None:
        """Keep nothing: a simulated site forgets the others' regions and vendors when it restarts."""

    def keep_offline_since(self, since: Mapping[str, int]) -> None:
        """Drop the times, on which nothing in a simulation depends."""


class Planner:
    """A stand-in for the daemons' helper processes. Planning is pure, so plans are cached by their request."""

    def __init__(self, misplaced: Callable[[str], None], dead: Callable[[str], Collection[str]]) -> None:
        """`misplaced` is called when a plan uses a site that is not in its snapshot, or could use a dead one.

        `dead(site)` returns the sites that this site's gossip considers dead.
        """
        self.plans = 0
        #: Whether round trips are rounded to 10 ms, which suits only sites that are far apart.
        self.rounds = True
        #: By site, the bytes/s between its devices where a scenario states them. No peer measures those.
        self.local_bandwidths: Mapping[str, float] = {}
        #: The answer to a request for a job's first plan, in place of the planner's.
        self.first_plan: Plan | None = None
        #: The request for which a job's first plan is made. A drill begins as if its load had always been there.
        self.first_typical: TypicalRequest | None = None
        self._known: dict[bytes, Mapping[str, Any]] = {}
        self._operations = HelperOperations()
        self._misplaced = misplaced
        self._dead = dead

    async def __call__(self, request: HelperRequest[Any]) -> Mapping[str, Any]:
        """Run a helper process's operation, such as planning, inline and return its answer.

        Prompts and answers are only token ids here, without text. See `mesh.daemon.jobs.helpers.HelperCall`.
        """
        if self.local_bandwidths and isinstance(request, MakePlan | RestoreGoal | SpreadLayers | FindMirrors):
            request = structs.replace(request, snapshot=self._with_interconnects(request.snapshot))
        match request:
            case MakePlan():
                # A dead site that the constraints name is listed, without devices.
                usable = {site.name for site in request.snapshot.sites if site.devices}
                if dead := usable.intersection(self._dead(request.origin)):
                    self._misplaced(f"{request.origin} would plan on {sorted(dead)}, which it holds dead")
                await trio.sleep(PLANNING_S)
                if self.first_plan is not None and request.previous is None:
                    return {"ok": self.first_plan}
                is_first = self.first_typical is not None and request.previous is None
                asked = structs.replace(request, typical=self.first_typical) if is_first else request
                return self._plan(_rounded(asked) if self.rounds else asked)
            case RestoreGoal() | SpreadLayers() | FindMirrors() | FindPrefiller():
                await trio.sleep(PLANNING_S)
                return self._operations.answer(decode(encode(request.message())))
            case PreparePrompt():
                await trio.lowlevel.checkpoint()
                message = mesh_pb2.GenerateRequest.FromString(request.request)
                prompt = {"tokens": list(message.tokens.ids), "sampling": message.sampling}
                hashes = prefix_hashes(message.tokens.ids)
                return {"ok": {**prompt, "prefixes": hashes, "shown": [], "reasoning_end": "", "retag": False}}
            case TokenizePrompt():
                await trio.lowlevel.checkpoint()
                return {"ok": mesh_pb2.Tokenized().SerializeToString()}
            case DecodeTokens():
                await trio.lowlevel.checkpoint()
                return {"ok": ([""] * len(request.tokens), "", [b""] * len(request.raw))}
        await trio.lowlevel.checkpoint()
        return {"ok": 0.0 if isinstance(request, OpenTokenizer) else None}

    def _with_interconnects(self, snapshot: Snapshot) -> Snapshot:
        stated = self.local_bandwidths
        sites = (replace(site, local_bandwidth=stated.get(site.name, site.local_bandwidth)) for site in snapshot.sites)
        return replace(snapshot, sites=tuple(sites))

    def _plan(self, request: MakePlan) -> Mapping[str, Any]:
        question = encode(request.message())
        if question not in self._known:
            self.plans += 1
            self._known[question] = self._operations.answer(decode(question))
        found = self._known[question]
        if "ok" in found:
            absent = set(found["ok"].sites) - {site.name for site in request.snapshot.sites}
            if absent:
                self._misplaced(f"the plan of {request.origin} uses {sorted(absent)}, which its snapshot has not")
        return found


async def at_once(work: Callable[[], None]) -> None:
    """Call `work` inline instead of in a thread, which virtual time would not wait for."""
    work()


def toy_site(name: str, memory_bytes: int, model: ModelSpec) -> Site:
    """The site of a toy scenario, with one device. A model with larger layers gets a data centre's GPU."""
    decoding = DECODING if model.layer_bytes <= MODEL.layer_bytes else LARGE_DECODING
    device = Device(
        name="gpu0",
        kind="gpu",
        vendor="simulated",
        memory_bytes=memory_bytes,
        free_bytes=memory_bytes,
        flops={model.dtype: decoding.flops},
        memory_bandwidth=decoding.bandwidth,
        decoding={model.dtype: decoding},
    )
    return Site(name, name, (device,))


class _HasName(Protocol):
    @property
    def name(self) -> str: ...


def named[M: _HasName](models: Sequence[M], name: str) -> M:
    """Return the model of that name. Any other name stands for the first model."""
    return next((model for model in models if model.name == name), models[0])


def stored_bytes(model: ModelSpec, layers: Collection[int]) -> float:
    """The size of some layers in the model's files. The first includes the embedding, and the last the LM head."""
    return Disks(Snapshot((), ()), model).size_bytes(layers)


def fingerprint_at(site: str) -> Fingerprint:
    """The fingerprint of a site's file of the toy model. Sites have one of two files under that name."""
    return Fingerprint(site, f"toy {sum(site.encode()) % 2}")


async def inspect(model: str, site: str = "", models: Sequence[ModelSpec] = (MODEL,)) -> ModelInfo:
    """Stand in for inspecting a model's files: return the description of the one that is `named` so."""
    await trio.sleep(0.05)
    spec = named(models, model)
    file = fingerprint_at(site) if spec == models[0] else fingerprint_at(site)._replace(local=f"{site} {spec.name}")
    return ModelInfo(spec, Path("toy"), frozenset(), model, content=spec.name, fingerprint=file)


async def adopt(model: str, info: ModelInfo, offer: bytes) -> ModelInfo:
    """Return the model of a job that is taken over from another site."""
    return replace(await inspect(model, models=[info.spec]), fingerprint=info.fingerprint)


async def serves(model: str, job: Any) -> bool:
    """Whether `job` runs the model named `model`."""
    await trio.lowlevel.checkpoint()
    return bool(job.model == model)


def _rounded(request: MakePlan) -> MakePlan:
    """Round away the noise in a plan request's links, which changes no plan, so that the cache has more hits."""
    links = tuple(
        replace(link, rtt_s=round(link.rtt_s, 2) or 0.005, jitter_s=0.0, loss=round(link.loss, 1), age_s=None)
        for link in request.snapshot.links
    )
    return structs.replace(request, snapshot=replace(request.snapshot, links=links))
