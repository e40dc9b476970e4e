"""The models that a peer knows of: fills the index of their names, lists them, and removes this site's copies."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

import trio

from mesh.daemon.host.prefixes import SitePrefixes
from mesh.daemon.host.weights.contents import on_disk
from mesh.daemon.host.weights.hashing import hashing_request
from mesh.daemon.host.weights.holdings import MAX_HELD, models_below
from mesh.daemon.host.weights.names import rows_called
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.daemon.jobs.ids import id_is_of
from mesh.daemon.jobs.published import Elsewhere, PublishedJob
from mesh.daemon.jobs.rights import User
from mesh.daemon.jobs.sleepers import asleep_bytes
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.coordinator import Coordinator
from mesh.daemon.owner.registry import Registry
from mesh.daemon.services.modelfiles import Modelfiles
from mesh.errors import MeshError, ModelError, RequestError
from mesh.models.gguf_names import GGUF_GLOB, is_gguf, without_gguf
from mesh.models.hub import cache_folder, offline
from mesh.names import hub_cache
from mesh.names.entries import JobLocation, KnownModel
from mesh.names.fingerprint import Fingerprint, fingerprint
from mesh.names.folders import FoundModel, is_recreated
from mesh.names.forms import is_path, listed_name, repository_of
from mesh.names.listing import idle_bytes
from mesh.names.reference import Form, ModelRef, parse
from mesh.names.refusals import UnknownModel, unshared
from mesh.names.rules import ModelIndex, Route, covers, held_name, is_among, needs
from mesh.processes.libraries import has_pytorch
from mesh.protocol.job_states import JobState
from mesh.weights.calls import RemoveModels
from mesh.weights.locate import exists, in_hub_cache, shown

logger = logging.getLogger(__name__)

#: How often the hub's cache is listed for other sites. Other programs fill it too.
SCAN_S: Final = 30.0
#: How long the store may take to delete a model.
REMOVE_S: Final = 300.0
#: How long a submission waits for another site to hash a model, and the pause for gossip to deliver the root hash.
#: That site first converts the tokenizer, which can take half a minute for a large vocabulary on a busy machine.
HASH_S, GOSSIP_S = 90.0, 0.5
#: A large model gets the time that a slow disk takes on top, up to a limit.
HASH_BYTES_PER_S, MAX_HASH_S = 100e6, 150.0
#: How long a site that has just woken may take to list its models.
LISTING_S: Final = 20.0
#: How long a ring that is to load its files again waits to learn whether they were replaced.
CHECK_S: Final = 5.0
#: The most entries of the site's folder of models that are matched against a name.
MAX_ENTRIES: Final = 1000


class ModelDirectory:
    """Resolves, lists and removes the models that a peer knows of.

    `models` is the site's folder of models, and `aliases` are names that its operator defined: see `PeerConfig`.
    `find_files()` lists the GGUF models that the site offers, and blocks on disk. `keep_alive_s` is the
    peer's `keep_alive`, and `modelfiles` the file that keeps other sites' Modelfiles.
    """

    def __init__(
        self,
        registry: Registry,
        weights: SiteWeights,
        view: MeshView,
        elsewhere: Elsewhere,
        *,
        models: Path | None,
        aliases: Mapping[str, str],
        prefixes: SitePrefixes | None = None,
        find_files: Callable[[], dict[str, FoundModel]] = dict,
        keep_alive_s: float = 0.0,
        modelfiles: Path | None = None,
    ) -> None:
        self.keep_alive_s = keep_alive_s
        self._find_files = find_files
        self._prefixes = prefixes
        self._elsewhere = elsewhere
        self._registry = registry
        self._weights = weights
        self._view = view
        self._models = models
        self._aliases = aliases
        self._endpoint = os.environ.get("HF_ENDPOINT", "")
        #: The paths of the checkpoints in `models` by the last scan, by name.
        self._folders: dict[str, str] = {}
        #: Set once `run` has scanned the disk, so that the names of `model_stores` are known.
        self.first_scan = trio.Event()
        self.modelfiles = Modelfiles(
            registry,
            weights,
            view,
            elsewhere,
            offered_as=lambda typed: self._last_index().offered(parse(typed)),
            listed_as=self.listed_as,
            fetched=modelfiles,
        )

    async def run(self) -> None:
        """Publish the models on this site's disk now and every `SCAN_S`, until cancelled."""
        await self.scan()
        self.first_scan.set()
        self._weights.local.warn_of_unmatched()
        while True:
            with suppress(MeshError):  # the scan has logged what cannot be read
                await self._weights.note_downloads()
                await self._note_used_models()
            sizes = self._protected_sizes()
            with trio.move_on_after(SCAN_S):
                while self._protected_sizes() <= sizes:  # noqa: ASYNC110 - the registry has no events
                    await trio.sleep(GOSSIP_S)
            await self.scan()

    def _protected_sizes(self) -> set[int]:
        """The sizes of the offered files that this peer's protected jobs serve, under one of their names at least."""
        found = self._weights.local.found
        files = [run.info.file for run in self._registry if run.job.is_protected and run.info and run.info.file]
        return {found[name].size_bytes for file in files if (name := listed_name(file.name)) in found}

    async def _note_used_models(self) -> None:
        """Announce the fingerprints of the offered models that are hashed, or that another site's job is named after.

        Also those that may be a protected job's file under another name, so that no site loads it by that name.
        Reading samples of all the others would keep a slow disk busy for minutes.
        """
        local = self._weights.local
        used = {row["name"] for row in local.rows} | {listed_name(job.model) for _, job in self._elsewhere().values()}
        sizes = self._protected_sizes()
        used |= {name for name, each in local.found.items() if each.size_bytes in sizes}
        paths = self._folders | {name: each.path for name, each in local.found.items()}
        for name in sorted(used & paths.keys())[:MAX_HELD]:
            if (name, paths[name]) not in local.fingerprints:  # each scan refreshes the others
                await self._weights.refresh_with_projector(name, paths[name])

    async def _note_outdated(self, only: Collection[str] | None = None) -> None:
        """Find out which of this peer's jobs, or of those with the ids `only`, have a replaced companion.

        A private model counts like one, because gossip does not tell other sites of its present content.
        """
        for run in self._registry:
            if not isinstance(run, Coordinator) or run.info is None or run.job.ended:
                continue
            companions = run.info.accompanied_by(run.info if run.info.is_private else None).all_companions
            if (only is None or run.job.id in only) and companions:
                with trio.move_on_after(CHECK_S), suppress(ModelError):  # the job runs on without its disk
                    own = [file for file in companions if file.path]
                    present = {file.path: await self._weights.refresh_fingerprint(file.name, file.path) for file in own}
                    index = replace(self._last_index(), fingerprints=present)
                    self._registry.set_outdated(run.job, any(map(index.is_replaced, companions)))

    async def held(self, user: User) -> dict[str, str]:
        """The models that some site holds and that the user may submit here: what to submit, by its job's name."""
        return self._held(await self._scanned(user), user)

    def _held(self, index: ModelIndex, user: User) -> dict[str, str]:
        files = self._weights.local.files()
        own = {each.name: _job_name(each.name, files) for each in index.held}
        names = [*own.values(), *(each.target for each in index.trusted if each.name not in own)]
        if self._models is not None:
            names += self._folders
        else:
            sites = self._weights.local.holdings()[: 1 if offline() else None]
            at_hub = (row["name"] for site in sites for row in site["models"] if repository_of(row["name"]))
            names += filter(_is_plain, at_hub)
        paths = self._aliases.items() if self._may_name_paths(user) else ()
        aliases = {shown(target): alias for alias, target in paths if is_path(target)}
        return aliases | {name: name for name in names}

    async def on_request(self, user: User) -> list[str]:
        """The names of the models that a request of the user loads at this peer."""
        return sorted(await self.held(user)) if self.keep_alive_s and user.may_load else []

    def lacking_pytorch(self) -> set[str]:
        """The held models that cannot be submitted here, because it takes PyTorch to inspect them."""
        return set() if has_pytorch() else self._weights.local.needing_pytorch()

    async def resolve(self, typed: str, user: User) -> str:
        """Return what to submit for a name: see `ModelIndex.model`. `ModelNames.check` checks the user's rights."""
        ref = parse(typed, self._endpoint)
        await self._note_outdated()  # a submission does not share such a job
        is_literal = ref.form in (Form.INVALID, Form.PATH, Form.ROOT)
        try:
            return (self._last_index() if is_literal else await self._index(user, ref)).model(ref)
        except UnknownModel:
            for job, (_, entry) in self._elsewhere().items():
                if not entry.workload and is_among(typed, [entry.model, without_gguf(entry.model)]):
                    raise unshared(typed, job) from None
            raise

    async def route(self, typed: str, user: User, jobs: Callable[[], Iterable[JobLocation]]) -> Route:
        """Return where a request for a name goes among `jobs()`: see `ModelIndex.route`.

        Only a name that no job serves costs a scan of the disk.
        """
        ref = parse(typed, self._endpoint)
        file = self._weights.local.found.get(self._last_index().offered(ref) or "")
        if file is not None and file.manifest and await on_disk(file.manifest, partial(is_recreated, file)):
            await self.scan()
        index = await self._with_fingerprints(self._last_index(), ref, user, resolving=False)
        if (index := replace(index, jobs=list(jobs()))).is_served(ref):
            await self._note_outdated({job.job for job in index.route(ref).jobs})
            if (index := replace(index, jobs=list(jobs()))).is_served(ref):
                return index.route(ref)
        index = await self._scanned(user)
        startable = self._held(index, user) if self.keep_alive_s and user.may_load else {}
        index = await on_disk(typed, partial(self._checked_on_disk, index, ref, user))
        index = replace(index, startable=startable, unvouched=self._unvouched())
        index = await self._with_fingerprints(index, ref, user, resolving=True)
        return replace(index, jobs=list(jobs())).route(ref)

    async def is_outdated(self, name: str, user: User, former: Fingerprint) -> bool:
        """Whether a startable name leads to other content now than that with the fingerprint `former`."""
        ref = parse(name)
        return (await self._with_fingerprints(self._last_index(), ref, user, resolving=False)).is_outdated(ref, former)

    async def _with_fingerprints(self, index: ModelIndex, ref: ModelRef, user: User, *, resolving: bool) -> ModelIndex:
        paths = index.paths(ref, resolving=resolving)
        if ref.form is Form.PATH and not user.may_name_paths:  # who must not learn what else is on the disk
            paths &= {*index.folders.values(), *(each.path for each in index.files.values())}
        return replace(
            index, fingerprints={path: await on_disk(path, partial(fingerprint, Path(path))) for path in paths}
        )

    def _unvouched(self) -> set[str]:
        """See `ModelIndex.unvouched`."""
        local, announced = self._weights.local, set()
        vouched = {*local.found, *local.opened.values(), *self._folders}
        for site in local.holdings()[1:]:
            names = {row["name"] for row in site["models"]}
            announced |= names
            if self._weights.names.trusts(site["site"], is_exact=False):
                vouched |= names
        return {name + suffix for name in announced - vouched for suffix in ("", ".gguf")}

    async def wait_listed(self, model: str, holders: Collection[str]) -> None:
        """Wait up to `LISTING_S` for a model's woken `holders` to list it: a peer is up before it has read its disk."""
        with trio.move_on_after(LISTING_S):
            while awake := set(filter(self._view.alive, holders)):
                if any(site in awake for site, _ in self._copies(model)):
                    return
                await trio.sleep(GOSSIP_S)

    async def find_root(self, model: str) -> None:
        """If a resolved model exists only at another site, which has not hashed it yet, ask that site to hash it.

        A model cannot be fetched without its root hash. The hashing continues when the wait is over.
        """
        names = self._weights.names
        unhashed = [
            (site, row["name"], row["total_bytes"])
            for site, row in names.elsewhere(model)
            if not (row.get("hub") or row["cached"]) and self._view.alive(site)
        ]
        unhashed.sort(key=lambda each: each[0] not in {own.site for own in names.originals(model) if own.fingerprint})
        if not unhashed or self._has_root(model) or await on_disk(model, partial(self._can_open, model)):
            return
        site, name, size_bytes = unhashed[0]
        request = hashing_request(self._weights.site, name)
        with trio.move_on_after(min(HASH_S + size_bytes / HASH_BYTES_PER_S, MAX_HASH_S)):
            while not self._has_root(model):
                try:
                    await self._view.remote(site).weights(request, HASH_S)
                except MeshError as error:
                    logger.debug("%s was asked to hash %s, and answered: %s", site, name, error)
                await trio.sleep(GOSSIP_S)

    async def only_asleep(self, model: str) -> set[str]:
        """The sleeping sites with all of a resolved model, if neither this site, the hub nor an awake site has it."""
        if not self._view.sleepers.known():
            return set()
        rows = self._weights.names.elsewhere(model) or self._copies(model)
        holders = {site for site, row in rows if row["whole"] and not row.get("hub")}
        if not holders or any(map(self._view.alive, holders)):
            return set()
        copy = self._weights.names.cached_copy(model)
        is_cached = copy is not None and copy["whole"]
        return set() if is_cached or await on_disk(model, partial(self._can_open, model)) else holders

    def _copies(self, model: str) -> list[tuple[str, dict[str, Any]]]:
        """Which sites have a resolved model, this one included, also if it is the private one of a job here."""
        return rows_called(model, self._weights.local.holdings(private=True))

    async def is_replaced(self, content: str, sites: Iterable[str]) -> bool:
        """Whether a job's files were replaced: here if they came from here, or else at one of its workers' `sites`."""
        answers = []

        async def ask(site: str) -> None:
            try:
                holder = self._weights if site == self._weights.site else self._view.remote(site)
                answers.append(await holder.has_replaced(content))
            except MeshError as error:
                logger.info("%s does not say whether a job's files were replaced: %s", site, error)

        with trio.move_on_after(CHECK_S):
            async with trio.open_nursery() as nursery:
                for site in [self._weights.site] if self._weights.is_source(content) else sites:
                    nursery.start_soon(ask, site)
        return any(answers)

    def _has_root(self, model: str) -> bool:
        return any(each.root for each in self._weights.names.originals(model))

    def _can_open(self, model: str) -> bool:
        """Whether a model's files are here, or may come from the hub."""
        try:
            self._weights.names.located(model)
        except ModelError:
            return False
        return not (offline() and self._weights.names.is_at_hub(model))

    async def listed_as(self, typed: str, user: User, jobs: Sequence[JobLocation]) -> str:
        """See `ModelIndex.listed_as`. Only a name that none of the `jobs` and no file has costs a scan of the disk."""
        ref = parse(typed, self._endpoint)
        name = replace(self._last_index(), jobs=jobs).listed_as(ref, resolving=False)
        if name is None:
            name = (await self._index(user, ref)).listed_as(ref, resolving=True)
        return name or ""

    async def describe(self, user: User) -> dict[str, Any]:
        """The document of `Mesh.Models`: what each site holds, this one first, and the operator's aliases."""
        await self.scan()
        aliases = {alias: shown(target) for alias, target in self._aliases.items()}
        local = self._weights.local
        sites = local.holdings(private=user.may_name_paths)
        listed = {row["name"] for site in sites for row in site["models"]}
        return {
            "sites": sites,
            "aliases": aliases,
            "hub": self._models is None,
            "pytorch": has_pytorch(),
            "needs_pytorch": sorted((self.lacking_pytorch() & listed) - local.files() - local.files_elsewhere()),
            "keep_alive_s": self.keep_alive_s,
            "idle_bytes": idle_bytes(self._view.running()),
            "asleep_bytes": asleep_bytes(self._view.sleepers.known()),
        }

    async def remove(self, typed: str, user: User) -> dict[str, Any]:
        """Delete what this site has downloaded or received of a model, and the model's prefix cache here.

        Files that may be the only copy stay. Returns the `model`'s name and the `freed_bytes`. Raises RequestError
        while a job uses it, and ModelError where there are no files to delete.
        """
        ref = parse(typed, self._endpoint)
        index = await self._index(user, ref)
        copies = [KnownModel(row["name"], row["name"]) for row in self._weights.local.rows if row["cached"]]
        name = replace(index, served=copies, remote=(), trusted=(), literal=set(self._weights.published)).model(ref)
        removed = ModelRef.resolved(name)
        listed = listed_name(removed.shown)
        if users := await self._jobs_using(removed):
            raise RequestError(f"{listed} is in use: end job {users[0]} first, with `mesh stop {users[0]}`")
        rows = self._weights.local.rows
        was_spare = any(row.get("spare") and covers(removed, row["name"], row["root"]) for row in rows)
        freed = [await self._remove_received(removed)]
        try:
            freed.append(await trio.to_thread.run_sync(self._remove_files, name))
        except OSError as error:
            raise ModelError(f"{name} cannot be removed: {error.strerror or error}") from None
        await self._forget_deleted()
        await self.scan()
        if all(each is None for each in freed):
            site = self._weights.site
            path = await on_disk(name, partial(self._own_path, name, user))
            if path is not None:
                note = "; its prefix cache is deleted" if await self._remove_prefixes(removed) else ""
                if Path(path).name.startswith("sha256-"):  # other models may have the same blob
                    raise ModelError(f"{listed} is in ollama's store: remove it with ollama's own server{note}")
                raise ModelError(f"{listed} was not downloaded and may be the only copy: delete {path} yourself{note}")
            raise ModelError(f"{site} has no copy of {listed}: `mesh list` shows which sites do")
        freed_bytes = sum(each or 0 for each in freed) + await self._remove_prefixes(removed)
        return {"model": name, "freed_bytes": freed_bytes, **({"was_spare": True} if was_spare else {})}

    async def clear_prefix_cache(self) -> dict[str, Any]:
        """Delete this site's prefix cache on disk, of all models. Returns the `freed_bytes`."""
        return {"freed_bytes": await trio.to_thread.run_sync(self._prefixes.clear) if self._prefixes else 0}

    async def _remove_prefixes(self, removed: ModelRef) -> int:
        """Delete all cached prefixes but those that are known to be of other models. Returns the bytes freed."""
        own = held_name(removed.name)
        others = (row for row in self._weights.local.rows if held_name(row["name"]) != own)
        roots = [row["root"] for row in others if not covers(removed, row["name"], row["root"])]
        return await trio.to_thread.run_sync(self._prefixes.keep_only, roots) if self._prefixes else 0

    async def _remove_received(self, removed: ModelRef) -> int | None:
        """Evict a model from the cache of weights. Returns the bytes freed, or None if it is not there."""
        rows = [row for row in self._weights.local.rows if row["cached"]]
        roots = [row["root"] for row in rows if covers(removed, row["name"], row["root"])]
        freed = await self._weights.store.call(RemoveModels(roots), REMOVE_S) if roots else None
        for each in {removed.name, *(row["name"] for row in rows if row["root"] in roots)}:
            await trio.to_thread.run_sync(self._weights.forget_outline, each)
        return freed

    def _remove_files(self, name: str) -> int | None:
        """Delete a model from the hub's cache. Returns the bytes freed, or None if it is not there. Raises OSError."""
        return hub_cache.remove(cache_folder(), name) if self._models is None and repository_of(name) else None

    async def _note_protection(self) -> None:
        """Record which files were last submitted here with a protection, also by jobs that have just ended."""
        local = self._weights.local
        jobs = [run.job for run in self._registry if is_path(run.job.model) and id_is_of(run.job.id, local.site)]
        if asked := [(job.model, job.asks_protection) for job in jobs if not job.workload]:
            real = await on_disk(asked[-1][0], lambda: {os.path.realpath(path): each for path, each in asked})
            local.sharing.note_protection(real)
            await local.sharing.save()

    async def _forget_deleted(self) -> None:
        local = self._weights.local
        paths = [*local.opened, *(row["path"] for row in local.rows if not row["cached"])]
        gone = await trio.to_thread.run_sync(lambda: {path for path in paths if not _has_weights(Path(path))})
        local.forget(gone)
        if roots := [row["root"] for row in local.rows if row["path"] in gone]:
            await self._weights.store.call(RemoveModels(roots), REMOVE_S)

    async def _jobs_using(self, removed: ModelRef) -> list[str]:
        """The live jobs that this site owns or computes for, and that need files of a resolved name."""
        jobs: list[tuple[str, Fingerprint, Sequence[str]]] = []
        for own in (each.job for each in self._registry if not each.job.ended):
            submitted = (own.model, own.wanted.draft_model or "", *own.wanted.adapters)
            jobs.append((own.id, own.fingerprint, (*submitted, own.model_name, own.draft_name)))
        for job, (_, entry) in self._elsewhere().items():
            if any(device.startswith(f"{self._weights.site}/") for device in entry.held):
                published = (entry.model, entry.draft, *entry.adapters, *entry.hub_files)
                jobs.append((job, Fingerprint(sampled=entry.fingerprint), published))

        def using() -> list[str]:
            files = hub_cache.gguf_names(cache_folder(), removed.hub.repository) if removed.hub else []
            # Gossip has no paths, so only its content shows that another peer's job was given one of these files.
            paths = map(in_hub_cache, {removed.name, *(each for each in files if covers(removed, each))})
            fingerprints = [fingerprint(path) for path in paths if path is not None]
            return [
                job
                for job, served, models in jobs
                if any(map(served.matches, fingerprints))
                or any(needs(ModelRef.resolved(each), removed, files, in_hub_cache) for each in models if each)
            ]

        return await on_disk(removed.name, using) if jobs else []

    async def scan(self) -> None:
        """List the models on this site's disk anew."""
        local = self._weights.local
        try:
            before = local.found
            local.found_changed(await on_disk("this site's models", self._find_files))
            if before.keys() - local.found.keys():
                await self._forget_deleted()
            await self._note_protection()
            if self._models is not None:
                folders = await on_disk(str(self._models), partial(models_below, self._models))
                self._folders = {folder.name: str(folder) for folder in folders}
            for name, path in list(local.fingerprints):
                await self._weights.refresh_fingerprint(name, path)
        except MeshError as error:
            logger.warning("this site's GGUF files are not listed: %s", error)
        await self._note_outdated()
        if self._models is not None:  # such a site opens nothing outside that folder
            return
        cache = cache_folder()
        try:
            found = await on_disk(str(cache), partial(hub_cache.cached_models, cache))
            downloaded = await on_disk(str(cache), partial(hub_cache.downloaded, cache))
        except ModelError as error:
            logger.warning("the hub's cache is not listed: %s", error)
        else:
            sizes = {model.name: model.size_bytes for model in found}
            self._weights.local.hub_changed(sizes, [model.name for model in found if model.is_converted], downloaded)

    def _last_index(self) -> ModelIndex:
        """An index of the site's own files and folders by the last scan, and of the fingerprints in gossip."""
        local = self._weights.local
        return ModelIndex(
            self._aliases,
            endpoint=self._endpoint,
            literal=set(self._weights.published),
            files=local.found,
            folders=self._folders,
            announced=lambda name: set().union(*local.announced_fingerprints(name).values()),
            loads=self.keep_alive_s > 0,
        )

    async def _index(self, user: User, ref: ModelRef) -> ModelIndex:
        """The whole index in which to look `ref` up."""
        return await on_disk(ref.typed, partial(self._checked_on_disk, await self._scanned(user), ref, user))

    async def _scanned(self, user: User) -> ModelIndex:
        """Scan the disk, and index the models of this site and of the others."""
        await self.scan()
        local = self._weights.local
        jobs = [each.job for each in self._registry if not (each.job.ended or each.job.workload)]
        # A restored job that has had no plan still has its model's name as it was typed.
        jobs = [job for job in jobs if not (job.ownership.dormant and job.state == JobState.PLANNING)]
        foreign = [(job.model_name, job.names) for job in jobs if not id_is_of(job.id, local.site)]
        served = [
            KnownModel(job.model_name, job.model, tuple(job.names))
            for job in jobs
            if id_is_of(job.id, local.site)
            and job.rights.may_use(user, is_open=self._registry.is_open())
            and (self._may_name_paths(user) or not is_path(job.model))
        ]
        served = [each._replace(target=self._spelt_once(each.target)) for each in served]
        at_hub = (name for name in local.hub if user.may_name_paths or not local.is_private_at_hub(name))
        held = [KnownModel(name, name) for name in (*at_hub, *self._weights.published)]
        files, elsewhere = local.files(), local.files_elsewhere()
        held += [
            KnownModel(name, _job_name(name, files)) for name in local.found if name not in self._weights.published
        ]
        for path, name in (
            *local.opened.items(),
            *((row["path"], row["name"]) for row in local.rows if not row["cached"]),
        ):
            if not (local.is_shared(path) or (user.may_name_paths and local.keeps_name(path, name))):
                continue
            if repository_of(name):
                held.append(KnownModel(name, name))
            elif self._models is None and user.may_name_paths and name not in (*self._weights.published, *local.found):
                held.append(KnownModel(name, path))
        names = {row["name"] for site in local.holdings()[1:] for row in site["models"]}
        remote = [KnownModel(name, _job_name(name, elsewhere)) for name in sorted(names) if _is_plain(name)]
        sites = (site for site in local.holdings()[1:] if self._weights.names.trusts(site["site"]))
        sent = {row["name"] for site in sites for row in site["models"] if row["whole"] and not row.get("hub")}
        trusted = [each for each in remote if each.name in sent]
        remote += [
            KnownModel(name, entry.model)
            for _, entry in self._elsewhere().values()
            for name in entry.names
            if "/" not in name and not entry.workload and _is_plain(entry.model) and not self._has_another(entry)
        ]
        remote += [KnownModel(name, model) for model, names in foreign for name in names if _is_plain(model)]
        index = replace(self._last_index(), served=served, held=held, remote=remote, trusted=trusted)
        return replace(index, ollama_names=local.ollama_names(self._weights.names.trusts))

    def _has_another(self, entry: PublishedJob) -> bool:
        """Whether this site offers a file with the name of a job's model, and does not know it to be that model."""
        local = self._weights.local
        own = local.announced_fingerprints(entry.model)[local.site]
        return listed_name(entry.model) in local.found and entry.fingerprint not in own

    def _spelt_once(self, model: str) -> str:
        """A found file's name in place of its path, so that jobs of both spellings count as one model."""
        found = self._weights.local.found.get(name := listed_name(model))
        if found is None or model not in (name, found.path):
            return model
        return name if found.is_blob else f"{name}.gguf"

    def _checked_on_disk(self, index: ModelIndex, ref: ModelRef, user: User) -> ModelIndex:
        """Complete an index by what only the disk knows. Blocks."""
        held = [_as_submitted(each) for each in index.held if not is_path(each.target) or exists(each.target)]
        held += [KnownModel(name, name) for name in _entries(self._models) if listed_name(name) not in index.files]
        # Another site's name must not lead to a file of this one.
        remote = [each for each in index.remote if not self._is_file_here(each.target, user)]
        trusted = [each for each in index.trusted if each in remote]
        literal = (
            {*index.literal, ref.typed}
            if ref.form is not Form.INVALID and self._is_file_here(ref.typed, user)
            else index.literal
        )
        return replace(index, held=held, remote=remote, trusted=trusted, literal=literal)

    def _own_path(self, name: str, user: User) -> str | None:
        if self._is_file_here(name, user):
            return str(Path(self._models or "", name))
        found = self._weights.local.found.get(without_gguf(name))
        return self._weights.published.path(name) or (found and os.path.realpath(found.path))

    def _may_name_paths(self, user: User) -> bool:
        return user.may_name_paths or self._models is not None

    def _is_file_here(self, name: str, user: User) -> bool:
        """Whether a name is that of a file or folder, as far as this user may find that out."""
        if self._models is None:
            return user.may_name_paths and exists(name)
        return ".." not in name and not is_path(name) and exists(str(self._models / name))


def _job_name(name: str, files: set[str]) -> str:
    """What a held model's job is called: one of the `files` has its suffix, as when its path is submitted."""
    return f"{name}.gguf" if name in files and not repository_of(name) else name


def _has_weights(folder: Path) -> bool:
    return any(file.is_file() for pattern in ("*.safetensors", GGUF_GLOB) for file in folder.glob(pattern))


def _is_plain(name: str) -> bool:
    """Whether a model name from another site is a hub name or a single word, and not a path, a URL or a root hash."""
    is_word = "/" not in name and not name.startswith("root:")
    return name.isprintable() and not is_path(name) and (bool(repository_of(name)) or is_word)


def _entries(folder: Path | None) -> list[str]:
    """The names of the models in a site's folder of models. A split GGUF model is named by its first file."""
    if folder is None or not folder.is_dir():
        return []
    paths = (path for path in islice(folder.iterdir(), MAX_ENTRIES) if not path.name.startswith((".", "models--")))
    return sorted(path.name for path in paths if is_gguf(path.name) or path.is_dir())


def _as_submitted(model: KnownModel) -> KnownModel:
    """Map a GGUF model's folder of symlinks, which is named by a hash, back to the file that users mean."""
    if is_path(model.target) and Path(model.target).name != model.name:
        for link in sorted(Path(model.target).glob(GGUF_GLOB)):
            if link.is_symlink():
                return model._replace(target=str(link.readlink()))
    return model
