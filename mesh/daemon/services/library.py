"""What `mesh list`, `ps`, `stop`, `pull` and `rm` do, for the callers of an HTTP API, with the same rights."""

from __future__ import annotations

import json
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from mesh.daemon.host.weights.contents import on_disk
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.daemon.jobs.fetch import Fetch, FetchListener
from mesh.daemon.network.view import MeshView
from mesh.daemon.services.any_job import AnyJob
from mesh.daemon.services.mesh_service import MeshServicer
from mesh.daemon.services.model_directory import ModelDirectory
from mesh.daemon.services.on_demand import OnDemand
from mesh.daemon.trust.guard import Caller, user_of
from mesh.errors import MeshError, ModelError, NotAllowed
from mesh.models.details import ModelDetails
from mesh.names.drafts import source_of
from mesh.names.entries import JobLocation
from mesh.names.forms import listed_name, repository_of
from mesh.names.listing import originals, size_bytes
from mesh.weights.locate import places
from mesh.wire.v1 import mesh_pb2
from topology import Plan

#: How long a list waits for a job's owner, and a description for a model's headers.
OWNER_S: Final = 5.0
HEADERS_S: Final = 20.0


class StoredModel(NamedTuple):
    """The size of a model's files, when they changed in seconds since 1970, and their root hash, where known."""

    size_bytes: int = 0
    modified_s: float = 0.0
    root: str = ""


class LoadedModel(NamedTuple):
    """A job's memory, the part of it on accelerators, its context, and when it ends if no request comes."""

    memory_bytes: int = 0
    accelerator_bytes: int = 0
    context: int = 0
    ends_in_s: float = math.inf


class Library:
    """Describes, stops, downloads and removes models. Callers are admitted to the gRPC method of the same purpose.

    `read_details(path)` reads headers in another process. `download` fetches a whole model into the hub's cache.
    """

    def __init__(
        self,
        service: MeshServicer,
        jobs: AnyJob,
        directory: ModelDirectory,
        weights: SiteWeights,
        view: MeshView,
        *,
        on_demand: OnDemand,
        read_details: Callable[[str], Awaitable[ModelDetails]],
        download: Fetch,
    ) -> None:
        self._service = service
        self._jobs = jobs
        self._directory = directory
        self._weights = weights
        self._view = view
        self._on_demand = on_demand
        self._read_details = read_details
        self._download = download

    async def stored(self) -> dict[str, StoredModel]:
        """The models that any site holds, by `listed_name`."""
        local = self._weights.local
        paths = {row["name"]: row["path"] for row in local.rows} | self._own_paths()
        times = await on_disk("this site's models", lambda: {name: _modified_s(path) for name, path in paths.items()})
        stored = {name: StoredModel(each.size_bytes, each.modified_s) for name, each in local.found.items()}
        for name, row in originals(local.holdings(private=True)).items():
            stored[name] = StoredModel(size_bytes(row), row.get("modified_s") or times.get(name, 0.0), row["root"])
        return stored

    async def details(self, name: str, caller: Caller) -> ModelDetails:
        """The details of a listed model. They are empty if its headers cannot be had in `HEADERS_S`."""
        user = user_of(caller, self._view.site)
        with trio.move_on_after(HEADERS_S), suppress(MeshError):
            if path := self._own_paths().get(listed_name(name)):
                for place in await on_disk(name, partial(places, path)):
                    return await self._read_details(place)
            if held := (await self._directory.held(user)).get(name):
                model = await self._directory.resolve(held, user)
                await self._directory.find_root(model)
                return await self._read_details((await self._weights.inspect(model)).path)
            for row in self._weights.local.describe():  # a private model's copy, while this site serves its job
                if row["name"] == listed_name(name):
                    return await self._read_details(row["path"])
        return ModelDetails()

    def _own_paths(self) -> dict[str, str]:
        local = self._weights.local
        paths = {row["name"]: row["path"] for row in local.describe() if not row["cached"]}
        return {name: name for name in local.hub} | paths | {name: each.path for name, each in local.found.items()}

    async def loaded(self, job: JobLocation, caller: Caller, credential: str) -> LoadedModel:
        """A job's figures, from its owner. They are 0 if it has no plan yet, or the owner does not answer."""
        with trio.move_on_after(OWNER_S), suppress(MeshError):
            found = json.loads((await self._jobs.describe(mesh_pb2.JobRef(job=job.job), caller, credential)).json)
            if found["plan"]:
                plan, sites = Plan.from_dict(found["plan"]), self._view.recent().sites
                others = {f"{site.name}/{each.name}" for site in sites for each in site.devices if each.kind != "cpu"}
                return LoadedModel(
                    sum(plan.memory_bytes.values()),
                    sum(size for device, size in plan.memory_bytes.items() if device in others),
                    plan.context,
                    self._on_demand.loading.get(job.job, found.get("ends_in_s", math.inf)),
                )
        return LoadedModel(context=job.context)

    async def unload(self, job: str, caller: Caller, credential: str) -> None:
        """Free a job's memory: see `Registry.unload`. Raises NotAllowed unless the caller owns it."""
        await self._service.cancel(mesh_pb2.JobRef(job=job, unload=True), caller, credential)

    async def remove(self, name: str, caller: Caller) -> None:
        """Delete this site's copy of a model. Raises as `ModelDirectory.remove`."""
        await self._directory.remove(name, user_of(caller, self._view.site))

    async def pull(self, name: str, caller: Caller, listener: FetchListener) -> None:
        """Download a whole model into this site's cache of the hub. A held model from elsewhere needs nothing.

        Raises ModelError, and NotAllowed for all but administrators, because that cache has no limit.
        """
        user, site = user_of(caller, self._view.site), self._view.site
        if not user.may_pull:
            raise NotAllowed(f"only an administrator may pull a model to {site}: `mesh submit {name:.200}` serves it")
        model = await self._directory.resolve(name, user)
        if not (repository_of(model) and self._weights.hub_models.online):
            if listed_name(model) in map(listed_name, await self._directory.held(user)):
                return
            why = f"{site} is offline or has a folder of `models`" if repository_of(model) else "it is not at the hub"
            raise ModelError(f"{listed_name(model):.200} cannot be pulled: {why}")
        with self._service.suggesting(model):
            # A cached model is not inspected, because it may be damaged.
            if await on_disk(model, partial(self._weights.names.is_at_hub, model)):
                await self._weights.inspect(model)  # refuses what cannot run
            await self._download(model, listener)


def _modified_s(model: str) -> float:
    with suppress(OSError):
        for place in places(model):
            return source_of(Path(place)).stat().st_mtime
    return 0.0
