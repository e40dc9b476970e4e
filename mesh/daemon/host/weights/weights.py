"""Locates models at this site, finds the other sites that hold them, and fetches missing weights.

The store process (`mesh.weights.process`) handles the data. The daemon requests tickets from other peers, passes them
to the store, and publishes what this site holds (the gossip entry "held").

A model is identified by its content, not its name. When a job begins, its owner records which files it read
(`ModelContent`). A worker opens those files, other files with the same hash, or the copy that the store fetched.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import trio

from mesh.daemon.host.places import Listener, anywhere
from mesh.daemon.host.weights.contents import (
    MAX_CONTENTS,
    InspectedModels,
    ModelContent,
    WeightsOffer,
    is_replaced,
    on_disk,
    read_content_id,
)
from mesh.daemon.host.weights.draft_search import DraftSearch
from mesh.daemon.host.weights.fetches import SCAN_S, TICKET_S, Fetches, HolderView, Remote
from mesh.daemon.host.weights.files import FileExchange
from mesh.daemon.host.weights.hashing import FolderHasher, hashing_request
from mesh.daemon.host.weights.holdings import MAX_HELD, has_root, size_of
from mesh.daemon.host.weights.hub_models import HubModels, load_outline
from mesh.daemon.host.weights.loaded import LoadedLayers
from mesh.daemon.host.weights.local_models import PROJECTOR_SUFFIX, LocalModels, matches
from mesh.daemon.host.weights.names import ModelNames
from mesh.daemon.host.weights.published import PublishedModels
from mesh.daemon.host.weights.sharing import FileSharing
from mesh.daemon.host.weights.store_process import StoreProcess
from mesh.daemon.host.weights.tickets import STORE_S, Tickets
from mesh.daemon.jobs.fetch import Fetch, FetchListener, nothing_to_fetch
from mesh.daemon.jobs.ids import job_of_ring
from mesh.daemon.jobs.model import Inspector, JobModel, ModelInfo
from mesh.daemon.jobs.peers import ProgressListener, unheard
from mesh.daemon.jobs.progress import LoadStep
from mesh.errors import REPLACED, MeshError, ModelError, ModelMissing, NotAllowed, RequestError, WorkerError
from mesh.models.files import PEFT_WEIGHTS
from mesh.models.gguf_names import GGUF_GLOB, is_gguf, without_gguf
from mesh.models.gguf_parts import is_bare, projector_of
from mesh.models.hub import revision_of
from mesh.models.remote.client import HubUnavailable
from mesh.models.remote.gating import may_be_gated
from mesh.models.remote.listing import Listing
from mesh.models.remote.outline import Outline, find_outline, remove_outline
from mesh.names.drafts import source_of
from mesh.names.entries import ModelFile
from mesh.names.fingerprint import Fingerprint, fingerprint
from mesh.names.rules import held_name, is_same_model, may_be_copy
from mesh.protocol.assignment import Assignment
from mesh.protocol.disk_tier import QUICK_HASH_BYTES
from mesh.weights.calls import (
    AdmitToModel,
    BytesDone,
    DropRevoked,
    FetchedModel,
    NoteTokens,
    RemoveModels,
    ScanFolder,
    StoredModel,
    StoreEvent,
)
from mesh.weights.hub.listings import listing_of
from mesh.weights.locate import candidates, exists, places, root_of, shown
from mesh.weights.same_machine import SameMachine
from mesh.weights.texts import keep
from mesh.wire.v1 import peer_pb2

logger = logging.getLogger(__name__)


#: How long an offer is cached, so that all shards of a deployment get the same one.
OFFER_S = 30.0
#: How long `mesh plan` waits for the hub's rate limit.
RATE_LIMIT_S = 30.0
#: Sites refuse an offer of more than 64 KiB.
MAX_ORIGIN_BYTES = 56 << 10
#: How long a model waits for the hub to say whether it is gated.
GATING_S = 5.0
#: How often the store is told of changes: whether tokens travel, what workers have loaded, where spare bytes may go.
TOKENS_S = 1.0
#: A site counts as sending weights for this long after its store's last report of that.
SENDING_S = 10.0


class ModelLocation(NamedTuple):
    """The local path that a worker opens for a model, and whether that path is in the weight cache."""

    path: str
    cached: bool
    #: The `content_id` of the verified files.
    content: str = ""


class SiteWeights:
    """The daemon's entry point for locating, fetching and serving models. Create it with `opening.open_weights`."""

    def __init__(
        self,
        site: str,
        store: StoreProcess,
        inspector: Inspector,
        *,
        models: Path | None,
        texts: Path,
        published: Path,
        withhold: Sequence[str],
        delay_s: Callable[[str], float],
        publish: Callable[[dict[str, Any]], None],
        held: Callable[[], Mapping[str, Any]],
        beside: SameMachine | None = None,
        trust_weights: Sequence[str] = ("*",),
        trust_texts: Sequence[str] | None = (),
        hub: Fetch = nothing_to_fetch,
        outlines: Path | None = None,
        online: bool = False,
        download_drafts: bool = False,
        sharing: Path | None = None,
    ) -> None:
        """Create the components. The less obvious arguments:

        - `models`: see `locate`.
        - `texts`, `published`: the folders for tokenizer copies and `PublishedModels`.
        - `withhold`, `publish`, `held`: see `LocalModels`.
        - `beside` finds the models of other sites on this machine.
        - `trust_weights`, `trust_texts`: patterns of site names, see `PeerConfig`.
        - `hub` fetches the outline of a model that is not stored here into the folder `outlines`.
        - `online`: whether this site may contact the hub. `download_drafts`: also for draft models and heads.
        - `sharing`: the file of `FileSharing`.
        """
        self.site = site
        self.published = PublishedModels(published)
        self.sharing = FileSharing(site, sharing)
        folders = [published] if models is None else [published, models]
        self.local = LocalModels(
            site, withhold=withhold, publish=publish, held=held, sharing=self.sharing, folders=folders
        )
        self._hashing = FolderHasher(store, self.local, self._open_found)
        #: Returns whether a site, this one included, may now send, receive or relay bytes of spare copies.
        self.shares_spares: Callable[[str], bool] = lambda site: True
        self.tickets = Tickets(site, store, delay_s, lambda other: self.shares_spares(other))  # noqa: PLW0108 - set later
        self.fetches = Fetches(
            site, store, self.tickets, held=self.local.entries, trusted=lambda other: matches(other, trust_weights)
        )
        self.loaded_layers = LoadedLayers(store)
        self.files = FileExchange(store, self.tickets)
        self.names = ModelNames(
            site,
            models,
            self.published,
            announced=lambda: self.fetches.announced(held()),
            trust_texts=trust_texts,
            is_outlined=self._is_outlined,
            holdings=self.local.holdings,
            found=lambda: self.local.found,
            fingerprints=self.local.announced_fingerprints,
            is_private_at_hub=self.local.is_private_at_hub,
        )
        self.hub_models = HubModels(
            site,
            store,
            online=online,
            uses_cache=models is None,
            trusted=lambda other: matches(other, trust_weights),
            has_copy=self._has_copy,
            elsewhere=self.fetches.elsewhere,
            is_private=self.local.is_private_at_hub,
        )
        self.drafters = DraftSearch(
            self.local,
            self.names,
            downloads=online and download_drafts,
            trusted=lambda other: matches(other, trust_weights),
            ask_to_hash=self._ask_to_hash,
            is_published=lambda name: name in self.published,
            is_outlined=self._is_outlined,
        )
        self._peer: Callable[[str], Remote] | None = None
        self._outlines = outlines
        self._beside = beside
        self._contents = InspectedModels()
        #: The site's own files that workers have last loaded, by `Assignment.content`.
        self._loaded: dict[str, ModelContent] = {}
        self._stepping: Callable[[], bool] = lambda: False
        self._store = self.store = store
        self._inspector = inspector
        self._hub = hub
        self._models = models
        self._texts = texts
        self._offering: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        self._offers: dict[str, tuple[float, WeightsOffer]] = {}

    def attach(
        self,
        view: HolderView,
        peer: Callable[[str], Remote],
        *,
        stepping: Callable[[], bool] = lambda: False,
        cut: Callable[[str], bool] = lambda site: False,
        listener: Listener = anywhere,
        bandwidth: Callable[[str], float] = lambda site: 0.0,
    ) -> None:
        """Set the network view and the RPC client factory, which are created after this object.

        `stepping()` returns whether local workers are running steps, whose traffic takes priority over weights.
        `cut(site)` returns whether a drill has cut the link to a site. `listener` returns the address to dial for a
        site's listener. `bandwidth(site)` returns the measured bytes/s to a site, or 0.
        """
        self.local.alive, self._stepping = view.alive, stepping
        self.tickets.attach(view, peer, cut, listener)
        self.tickets.bandwidth = bandwidth
        self.fetches.attach(view, peer)
        self.hub_models.peer = self._peer = peer

    def begin(self, nursery: trio.Nursery) -> None:
        """Publish the models in the site's folder, and use `nursery` for background work such as hashing."""
        self._hashing.nursery = nursery
        nursery.start_soon(self._inform_store)
        if self._models is not None:
            self.local.publish_folder(self._models)
        self.local.publish_folder(self.published.folder)

    async def _inform_store(self) -> None:
        warned = False
        while True:
            await trio.sleep(TOKENS_S)
            warned = warned and self._store.runs  # a restarted store has lost the flag
            if not self._store.runs:
                continue
            try:
                await self.tickets.end_barred_spares()
                await self.loaded_layers.tell()
                if self._stepping() != warned:
                    await self._store.call(NoteTokens(travel=not warned), STORE_S)
                    warned = not warned
            except MeshError as error:
                logger.warning("%s", error)

    def work(self) -> str:
        """What keeps the site awake for its weights; empty if nothing does."""
        return "it sends weights" if trio.current_time() < self._store.sent_at + SENDING_S else ""

    async def drop_revoked(self, site: str) -> None:
        """A site's key was revoked: end all transfers to and from it."""
        if self._store.runs:
            await self._store.call(DropRevoked(site), STORE_S)

    # -- the owner's side

    async def fetch(self, model: str, listener: FetchListener) -> None:
        """Fetch the config, tokenizer and tensor headers of a hub model that is not in the local Hugging Face cache.

        See `mesh.daemon.jobs.fetch`.
        """
        try:
            await self._fetch_outline(model, listener)
        except HubUnavailable as error:
            self.names.root(model, str(error))  # other sites may have it

    async def _fetch_outline(self, model: str, listener: FetchListener) -> None:
        if await on_disk(model, lambda: self.names.is_at_hub(model) and not self._is_outlined(model)):
            await self._store.ensure_running()  # it starts meanwhile, and then downloads the weights
            await self._hub(model, listener)

    async def _fetch_outline_soon(self, model: str) -> None:
        """Fetch a model's outline, waiting at most `RATE_LIMIT_S` for a rate limit: the caller sees no progress."""
        waits = []

        def on_progress(done: int, total: int, waiting: str = "") -> None:
            if waiting:
                waits.append(waiting)
                scope.deadline = min(scope.deadline, trio.current_time() + RATE_LIMIT_S)

        with trio.CancelScope() as scope:
            await self._fetch_outline(model, on_progress)
        if scope.cancelled_caught:
            raise ModelError(f"{model} cannot be read yet because of {waits[-1]}")

    def _is_outlined(self, model: str) -> bool:
        return (found := self._outline(model)) is not None and found.is_current

    def _outline(self, model: str) -> Outline | None:
        return None if self._outlines is None else find_outline(model, self._outlines)

    async def note_downloads(self) -> None:
        """Find out which copies are shared, of those that no offer has described: an earlier release has left them."""
        rows = [row for row in self.local.rows if row["cached"] and row.get("hub")]
        rows = [row for row in rows if not (self.local.is_shared_row(row) or self.sharing.is_private_copy(row["root"]))]

        def downloaded() -> list[bytes]:
            return [row["root"] for row in rows if self._outline(row["name"])]

        await self.local.note_shared(await on_disk("this site's models", downloaded) if rows else ())

    def forget_outline(self, model: str) -> None:
        """Delete a model's cached outline, so that its name is looked up at the hub again. Blocks on disk."""
        if self._outlines is not None:
            remove_outline(model, self._outlines)

    async def download(
        self, content: str, shards: Mapping[str, Sequence[Assignment]], listener_of: Callable[[str], FetchListener]
    ) -> None:
        """Have the sites in `shards` download and hash a model that is still at the hub.

        See `mesh.daemon.jobs.fetch.HubDownloads`.
        """
        known = self._contents.get(content)
        if known is not None and known.outline:
            lock = self._offering.setdefault(content, trio.Lock())
            if lock.locked():  # by the download for another job, which may take hours
                listener_of(self.site)(0, 0)
            async with lock:
                outline = await on_disk(known.outline, partial(load_outline, known.outline, content))
                await self.hub_models.download(outline, known.inspected, shards, listener_of)

    async def _with_manifest(self, known: ModelContent, progress: ProgressListener) -> ModelContent:
        """Return a hub model's record with its root hash, after caching its manifest, small files and tensor
        headers.
        """
        if known.root and any(row["root"] == known.root for row in self.local.rows):
            return known

        def on_progress(done: int, total: int, waiting: str = "") -> None:
            progress(done, total, LoadStep.RECEIVING)

        outline = await on_disk(known.outline, partial(load_outline, known.outline, known.id))
        # A model to train, or a draft model, has no plan by which sites could share the download.
        await self.hub_models.download(outline, known.inspected, {self.site: None}, lambda site: on_progress)
        root = await self.hub_models.manifest(outline, known.inspected)
        await self.local.note_shared([root])
        async with self.fetches.fetched(root, known.name, None, (), unheard, with_token=True):
            if not await self.hub_models.has_same_headers(outline, root):
                await trio.to_thread.run_sync(self.forget_outline, known.name)
                raise ModelError(f"the headers of {known.name} were damaged on their way from the hub: submit it again")
        known = known._replace(root=root, origin=_origin(outline.listing))
        self._contents.note(known)
        return known

    async def _has_copy(self, model: str) -> bool:
        def look() -> bool:
            return bool(candidates(model, self._models)) and not self.names.is_at_hub(model)

        return await on_disk(model, look)

    async def inspect(self, model: str, *, is_foreign: bool = False) -> ModelInfo:
        """Inspect a model, from this site's files or from those of other sites. Raises ModelError.

        A job that `is_foreign`, because it was submitted elsewhere, gets neither private files nor this site's token.
        """
        try:
            path = await on_disk(model, partial(self.names.located, model))
            if is_foreign and not await on_disk(model, lambda: any(map(self.local.is_shared, places(path)))):
                raise ModelMissing(f"{self.site} does not share {shown(model)}")
            await self._fetch_outline_soon(path)
        except (ModelMissing, HubUnavailable) as missing:
            root, name = self.names.root(model, str(missing))
            unshared = ModelError(f"no site shares {shown(model)}: submit it by its path at the site that has the file")
            if self.local.is_private_root(root):
                raise unshared from None
            # The fingerprints are read with the root, because the other site may replace its files during the fetch.
            file = ModelFile(name, self.names.fingerprint_of(name, root))
            projectors = self._projectors(file)
            async with self.fetches.fetched(root, name, None, (), unheard, with_token=not is_foreign) as found:
                info = await self._inspector(found.path)
            if self.sharing.is_private_copy(root) and not self.local.is_shared_root(root):
                raise unshared from None  # it has arrived for a job meanwhile
            await self.local.note_shared([root])
            content = ModelContent(root.hex(), "", name, root)
            info = _with_files(info, file, projectors)
        else:
            info = await self._inspector(path)
            if info.outline:
                content = ModelContent(info.content, "", info.spec.name, outline=info.outline, inspected=info.path)
            else:
                name = without_gguf(model) if without_gguf(model) in self.local.found else info.spec.name
                content = ModelContent(await read_content_id(info.path), info.path, name)
                source = await on_disk(model, partial(_source, path, info.path))
                file = ModelFile(name, await self.refresh_with_projector(name, source), source)
                info = _with_files(info, file, self._projectors(file))
                self.local.note_opened(info.path, name, content.id)
                is_private = not self.local.is_shared(info.path)
                info = replace(info, is_withheld=self.local.withheld(name, info.path), is_private=is_private)
        tokenizer = await trio.to_thread.run_sync(keep, info.tokenizer, self._texts, info.spec.name)
        if content.path and not await self._files_match(content.path, content.id):
            raise ModelError(
                f"the files of {content.path} change while they are read: try again when they are complete"
            )
        self._contents.note(content)
        if content.path and self._beside is not None and not info.is_withheld:
            await trio.to_thread.run_sync(self._beside.note, content.id, content.path)
        self._offers.pop(content.id, None)  # a file overwritten with its time kept has its id, but another root
        info = replace(info, content=content.id, tokenizer=tokenizer)
        listing = await trio.to_thread.run_sync(listing_of, Path(info.path), info.outline)
        if listing is None:
            return info
        is_gated = listing.is_gated or (bool(content.path) and await _may_be_gated(listing))
        return replace(info, is_at_hub=True, is_gated=is_gated)

    def _projectors(self, file: ModelFile) -> list[ModelFile]:
        """The projectors that are known under a model's name: at this site for its own `file`, or else at any."""
        name = without_gguf(file.name) + PROJECTOR_SUFFIX
        if file.path:
            own = (ModelFile(key, present, path) for (key, path), present in self.local.fingerprints.items())
            return [known for known in own if known.name == name and known.fingerprint.sampled]
        announced = set().union(*self.local.announced_fingerprints(name).values())
        return [ModelFile(name, Fingerprint(sampled=sampled)) for sampled in announced]

    async def refresh_with_projector(self, name: str, path: str) -> Fingerprint:
        """`refresh_fingerprint` for a model and for its projector. The search for that reads its neighbours."""
        if is_gguf(path) and (projector := await on_disk(path, partial(projector_of, Path(path)))):
            await self.refresh_fingerprint(without_gguf(name) + PROJECTOR_SUFFIX, str(projector))
        return await self.refresh_fingerprint(name, path)

    async def refresh_fingerprint(self, name: str, path: str) -> Fingerprint:
        """Announce and return the present fingerprint of one of the site's own models. Raises ModelError.

        If its files were replaced, the site first stops announcing their former root. A site that saw that root with
        the new fingerprint would take the former content for the present one, for as long as its job runs.
        """
        present = await on_disk(path, partial(fingerprint, Path(path)))
        if self.local.is_replaced(name, path, present):
            rows = [row for row in self.local.rows if not row["cached"]]
            folders = {*self.local.opened, *(row["path"] for row in rows)}
            former = await on_disk(path, lambda: {each for each in folders if _is_view_of(each, path)})
            if roots := [row["root"] for row in rows if row["path"] in former]:
                with suppress(MeshError):  # the store also drops a changed model when a site asks for it
                    await self._store.call(RemoveModels(roots), TICKET_S)
            self.local.forget(former - {path})
            self._hashing.forget(name.removesuffix(PROJECTOR_SUFFIX))
        self.local.note_fingerprint(name, path, present)
        return present

    async def publish(self, name: str, user: str, made: Path) -> bytes:
        """Move a new model's folder into the published models, and return its root hash. Raises OSError, ModelError."""
        path = str(await trio.to_thread.run_sync(self.published.place, name, made))
        root, _ = await self._store.call(ScanFolder(path, name), SCAN_S)
        await trio.to_thread.run_sync(self.published.note, name, user, root)
        self.local.note_opened(path, name)
        return root

    async def _ask_to_hash(self, site: str, name: str) -> None:
        """Have another site hash its model of this name. Raises MeshError."""
        assert self._peer is not None, "a job is planned after the network is there"
        await self._peer(site).weights(hashing_request(self.site, name), TICKET_S)

    async def adopt(self, model: str, info: ModelInfo, offer: bytes) -> ModelInfo:
        """Find or fetch the model of a job that this site takes over (`mesh.daemon.owner.succession`).

        `info` is the previous owner's, and is returned with local paths. `offer` identifies the files. Raises
        ModelMissing if an offer is needed but empty, and ModelError if no site has the files.
        """
        model = model if (default := info.spec.default_adapter) is None else default.base
        for each in info.spec.adapters:
            paths = [
                path
                for path in await self._candidate_folders(each.name, each.content)
                if await self._files_match(path, each.content)
            ]
            root = root_of(f"root:{each.root}") or b""
            self._contents.note(ModelContent(each.content, next(iter(paths), ""), without_gguf(each.name), root))
        for path in await self._candidate_folders(model, info.content):
            if await self._files_match(path, info.content):
                return await self._adopted(info, path, ModelContent(info.content, path, info.spec.name))
        if not offer:
            raise ModelMissing(f"{self.site} has to know by its content which model {model} is")
        wanted = await self._accept(offer)
        content = ModelContent(info.content, "", wanted.name, wanted.root, origin=wanted.origin)
        async with self._fetching(wanted)(None, wanted.sources, unheard) as found:
            return await self._adopted(info, found.path, content)

    async def _accept(self, offer: bytes) -> WeightsOffer:
        """Parse the offer of a job's owner, and record what it says about sharing. Raises RequestError."""
        wanted = WeightsOffer.read(offer)
        self.sharing.note_offer(wanted.job, wanted.key, wanted.root, wanted.name)
        if not wanted.is_shared:
            self.sharing.note_copy(wanted.root, is_shared=False)
        await self.local.note_shared([wanted.root] if wanted.is_shared else ())
        return wanted

    def _fetching(self, wanted: WeightsOffer) -> Callable[..., AbstractAsyncContextManager[FetchedModel]]:
        """`Fetches.fetched` for the model and the job of an offer."""
        with_token = self.sharing.is_submitted_here(wanted.job)
        return partial(
            self.fetches.fetched, wanted.root, wanted.name, origin=wanted.origin, key=wanted.key, with_token=with_token
        )

    async def _adopted(self, info: ModelInfo, path: str, content: ModelContent) -> ModelInfo:
        tokenizer = Path(path)
        if not (tokenizer / "tokenizer.json").is_file():
            tokenizer = (await self._inspector(path)).tokenizer  # builds one from the model's legacy tokenizer files
        self._contents.note(content)
        draft = None
        with suppress(MeshError):  # the job continues without a draft model
            draft = info.draft and await self.adopt(info.draft.spec.name, info.draft, b"")
        if (head := info.spec.head) is not None and head.name:
            with suppress(MeshError):  # a last stage that has the file keeps it, and others go on without
                file = ModelInfo(
                    replace(info.spec, name=head.name, head=None, adapters=()), Path(), info.eos, content=head.content
                )
                await self.adopt(head.name, file, b"")
        kept = await trio.to_thread.run_sync(keep, tokenizer, self._texts, info.spec.name)
        return replace(info, path=path, tokenizer=kept, draft=draft)

    async def offer(self, model: str, content: str, progress: ProgressListener = unheard, job: str = "") -> bytes:
        """Build the packed `WeightsOffer` that lets another site serve this peer's `job`, or one of its rings.

        Without a `job` it only identifies `model`.

        `content` is the model's content id from when the job began (`ModelInfo`). Hashes the files if needed, reporting
        to `progress`. Raises ModelError if the files have changed.
        """
        made = await self._recent_offer(model, content, progress)
        if job := job_of_ring(job):
            made = replace(made, job=job, key=self.sharing.offer(job, made.root, made.name))
            await self.sharing.save()
            # Only now does a successor recognise the holders of a private adapter.
            made = replace(made, sources=tuple(self.fetches.holders(made.root, made.name, made.sources)[:MAX_HELD]))
        return made.packed()

    async def _recent_offer(self, model: str, content: str, progress: ProgressListener) -> WeightsOffer:
        async with self._offering.setdefault(content, trio.Lock()):
            ends_at, made = self._offers.get(content, (0.0, None))
            if made is None or trio.current_time() > ends_at:
                made = await self._make_offer(model, content, progress)
                self._offers = {content: (trio.current_time() + OFFER_S, made)}
        return made

    async def _make_offer(self, model: str, content: str, progress: ProgressListener) -> WeightsOffer:
        known = self._contents.get(content)
        if known is None:
            raise ModelError(f"{self.site} has forgotten which files {model} had: submit it again")
        if known.outline:
            known = await self._with_manifest(known, progress)
        gives = not known.path  # without a local folder, any blocks here are in the cache and cannot change
        if known.path and await self._files_match(known.path, content):

            def on_event(event: StoreEvent) -> None:
                if isinstance(event, BytesDone):
                    progress(event.done, event.total, LoadStep.VERIFYING)

            root, hashed = await self._store.call(ScanFolder(known.path, known.name), SCAN_S, on_event)
            gives = hashed == content
            if gives:
                known = known._replace(root=root)
                if self.hub_models.online:  # the hub may be faster for other sites than this one is
                    known = known._replace(origin=await on_disk(known.path, partial(_origin_of, known.path)))
                self._contents.note(known)
        withheld = gives and self.local.withheld(known.name, known.path)
        sources = self.fetches.holders(known.root, known.name, [self.site] if gives and not withheld else [])
        if not gives and not (known.root and sources):
            raise ModelError(self._changed(known), reason=REPLACED if await is_replaced(known) else "")
        revision = revision_of(Path(known.path)) if known.path else ""
        made = WeightsOffer(known.root, known.name, self.site, tuple(sources[:MAX_HELD]), revision, withheld)
        is_shared = self.local.is_shared_root(known.root) or (bool(known.path) and self.local.is_shared(known.path))
        return replace(made, origin=known.origin, is_shared=is_shared)

    async def serves(self, model: str, job: JobModel) -> bool:
        """Whether a job of this site runs the same model files that the name `model` resolves to now. Hashes
        nothing.
        """
        known = self._contents.get(job.content)
        if known is None:
            return not job.content and is_same_model(job.model, model)  # still being inspected
        try:
            path = await on_disk(model, partial(self.names.located, model))
        except ModelMissing as missing:
            try:
                return self.names.root(model, str(missing))[0] == known.root
            except ModelError:
                return False
        if not known.path and await on_disk(model, partial(self.names.is_at_hub, model)):
            outline = await on_disk(model, partial(self._outline, model))
            if outline is not None:
                return outline.content == known.id
            return is_same_model(known.name, model)
        for found in await trio.to_thread.run_sync(places, path):
            if await trio.to_thread.run_sync(_made_of, known.path, found):
                return await self._files_match(known.path, job.content)
            try:
                other = self._contents.get(content := await read_content_id(found))
            except ModelError:
                continue  # not a folder that workers open
            if content == job.content or (known.root and other is not None and other.root == known.root):
                return True
        return False

    def _changed(self, known: ModelContent, why: str = "nobody else is known to have it") -> str:
        return (
            f"the files of {known.name} at {self.site} changed since the job began, and what they were "
            f"cannot be had: {why}; submit it again"
        )

    async def _files_match(self, path: str, content: str) -> bool:
        """Whether a folder still holds a job's model, whose content id is `content`."""
        try:
            return await read_content_id(path) == content
        except ModelError:
            return False

    # -- a shard's side

    @asynccontextmanager
    async def place(
        self, a: Assignment, offer: bytes, progress: ProgressListener, *, cut: bool = True, spare: bool = False
    ) -> AsyncIterator[ModelLocation]:
        """Yield the location of the model files for an assignment. They are not evicted during the block.

        Local files are used if they are the ones that the job's owner inspected, or have the same hash. Otherwise the
        needed blocks are fetched into the cache from the sites in `offer`. Raises ModelMissing if an offer is needed
        but empty, and ModelError if no site sends the blocks. For `spare` see `Fetches.fetched`.
        """
        known = self._contents.get(a.content)
        paths = await self._candidate_folders(a.model, a.content)
        for path in paths:
            if await self._files_match(path, a.content):
                yield ModelLocation(path, cached=False, content=a.content)
                if not spare:
                    self._note_loaded(a, path, a.content)
                name = held_name(a.model) if known is None else known.name
                self.local.note_opened(path, name, a.content, for_shard=True)
                if known is not None and a.cache.disk_tier and await on_disk(path, partial(_hashes_ahead, path, a)):
                    self._hashing.begin([path], known.name)
                return
        job = job_of_ring(a.job)
        if offer:
            wanted = await self._accept(offer)
        elif known is None or self._needs_offer(job, known):
            self._hashing.begin(paths, held_name(a.model))
            raise ModelMissing(f"{self.site} has to know by its content which model {a.model} is")
        else:
            made = await self._recent_offer(a.model, a.content, progress)
            wanted = replace(made, job=job, key=self.sharing.key_of(job))
        # Gossip lists only some of a site's models, so the holders that it names may all lack a block. A successor thus
        # takes only what it has here, and otherwise asks for the owner's offer.
        alone = self._is_alone(wanted) or not (offer or self.is_source(a.content))

        def refusal(why: str) -> str:
            if known is not None and known.path:
                return self._changed(known, why)
            rows = {row["path"]: bytes(row["root"]) for row in self.local.rows if self.local.is_shared_row(row)}
            others = {path: rows[path] for path in paths if rows.get(path, wanted.root) != wanted.root}
            return wanted.refusal(self.site, others, why)

        await self.loaded_layers.tell()
        fetching = self._fetching(wanted)(
            a, wanted.sources, progress, cut=cut, own=paths, alone=alone, refusal=refusal, spare=spare
        )
        async with AsyncExitStack() as stack:
            try:
                found = await stack.enter_async_context(fetching)
            except ModelError as error:
                if alone and not offer:
                    raise ModelMissing(str(error)) from None
                raise
            yield ModelLocation(found.path, cached=not found.content, content=found.content)
            await self.loaded_layers.tell()  # while the fetch still protects the blocks
        if not spare:
            self._note_loaded(a, found.path, found.content)
        if found.content:
            self.local.note_opened(found.path, wanted.name, found.content, for_shard=True)

    def _needs_offer(self, job: str, known: ModelContent) -> bool:
        """Whether a job must not use what this site knows of its model from another job."""
        if known.outline:  # this site would download it with its token
            return not self.sharing.is_submitted_here(job)
        return self.local.is_private_root(known.root) and not self.sharing.has_offer(job, known.root)

    def _note_loaded(self, a: Assignment, path: str, content_id: str) -> None:
        """Record where a shard's files were. Those in the cache have no `content_id`, and nobody replaces them."""
        self._loaded.pop(a.content, None)
        if content_id:
            self._loaded[a.content] = ModelContent(content_id, path, a.model)
        if len(self._loaded) > MAX_CONTENTS:
            del self._loaded[next(iter(self._loaded))]

    def is_source(self, content: str) -> bool:
        """Whether a job's model came from this site's files, or through this site from the hub."""
        known = self._contents.get(content)
        return known is not None and bool(known.path or known.outline)

    async def has_replaced(self, content: str) -> bool:
        """Whether other files are in place of those that this site has inspected or loaded as a job's model."""
        known = self._contents.get(content) if self.is_source(content) else self._loaded.get(content)
        return known is not None and await is_replaced(known)

    @asynccontextmanager
    async def whole(
        self, offer: bytes, progress: ProgressListener, shard: Assignment | None = None, *, cut: bool = True
    ) -> AsyncIterator[str]:
        """Yield the folder of a complete model: a local folder, or one in the cache, filled from the sites in `offer`.

        With `shard`, only what that shard reads is fetched (for `cut`, see `mesh.weights.ranges.wanted`). The folder is
        not evicted during the block. Raises ModelError if no site sends the blocks.
        """
        wanted = await self._accept(offer)
        async with self._fetching(wanted)(
            shard,
            wanted.sources,
            progress,
            cut=cut,
            whole=shard is None,
            own=await self._candidates(wanted.name),
            alone=self._is_alone(wanted),
            refusal=lambda why: wanted.refusal(self.site, {}, why),
        ) as found:
            yield found.path

    def _is_alone(self, wanted: WeightsOffer) -> bool:
        """Whether no other site is known to hold blocks of a model."""
        return not set(self.fetches.holders(wanted.root, wanted.name, wanted.sources)) - {self.site}

    async def confirm(self, placed: ModelLocation) -> None:
        """Raise WorkerError if the files that a worker has just read have changed since they were verified."""
        if placed.content and not await self._files_match(placed.path, placed.content):
            raise WorkerError(f"the files of {placed.path} at {self.site} changed while they were read")

    async def _candidate_folders(self, model: str, content: str) -> list[str]:
        """The local folders that may hold a job's model, whose content id is `content`."""
        known = self._contents.get(content)
        if known is not None:
            return [known.path] if known.path else await self._open_found(known.name)
        paths = await self._candidates(model)
        if self._beside is not None and self._models is None:
            beside = await trio.to_thread.run_sync(self._beside.find, content)
            if beside is not None and await self._files_match(beside, content):
                return [beside, *paths]
        return paths

    async def _candidates(self, model: str) -> list[str]:
        """The local folders that may hold the model that another site calls `model`."""
        found = await self._open_found(Path(model).name)
        for path in await trio.to_thread.run_sync(candidates, model, self._models):
            try:
                found.append(
                    (await self._inspector(path)).path if await trio.to_thread.run_sync(is_bare, path) else path
                )
            except MeshError as error:
                logger.info("%s is not used: %s", path, error)
        found += [path for path, name in self.local.opened.items() if may_be_copy(name, model)]
        return list(dict.fromkeys(found))

    async def _open_found(self, name: str) -> list[str]:
        """The folder that workers open for the GGUF model that this site offers under `name`, or an empty list."""
        try:
            if without_gguf(name) in self.local.found and (
                path := await on_disk(name, partial(self.names.found, name))
            ):
                await self.refresh_with_projector(without_gguf(name), path)
                return [(await self._inspector(path)).path]
        except MeshError as error:
            logger.info("%s is not used: %s", name, error)
        return []

    # -- a source's side

    async def ticket(self, request: peer_pb2.WeightsRequest) -> peer_pb2.WeightsTicket:
        """Issue a ticket (address and key) that lets a site read a model's blocks. Raises NotAllowed, ModelMissing."""
        if len(request.root) != 32:
            raise RequestError("a root has 32 bytes")
        await self._hashing.find(request.root, request.name, TICKET_S / 2)
        with_token = self.sharing.relays_with_token(request.job_key)
        ticket = await self.tickets.give(
            request.site,
            request.address,
            partial(AdmitToModel, root=request.root, relay=not request.held_only, with_token=with_token),
            spare=request.spare,
        )
        # The store reports its models before any reply, so a model that it issued a ticket for is among the rows.
        rows = [row for row in self.local.rows if has_root(row, request.root)]
        if not rows or not all(self._sends(row, request.job_key) for row in rows):
            raise NotAllowed(f"{self.site} does not send this model")
        return ticket

    def _sends(self, row: StoredModel, key: bytes) -> bool:
        """Whether a site with this key of a job may fetch a model."""
        if self.local.withheld(row["name"], row["path"]):
            return False
        return self.local.is_shared_row(row) or self.sharing.opens(key, row["root"], is_copy=row["cached"])


def _with_files(info: ModelInfo, file: ModelFile, projectors: Sequence[ModelFile]) -> ModelInfo:
    """A model with the fingerprints of its `file` and of its projector, as far as they are known."""
    if not file.fingerprint.sampled:
        return info
    companions = tuple(projectors) if len(projectors) == 1 else ()
    return replace(info, fingerprint=file.fingerprint, file=file, companions=companions)


def _source(located: str, inspected: str) -> str:
    """The file or folder whose replacement replaces a model, from its path or hub name and its inspector's folder."""
    source = source_of(Path(inspected))
    is_direct = exists(located) and Path(located).is_dir() == source.is_dir()
    return str(Path(located).expanduser() if is_direct else source)


def _is_view_of(folder: str, path: str) -> bool:
    """Whether a folder that workers open is the model at `path`, or links to it."""
    return source_of(Path(folder)).resolve() == Path(path).resolve() or _made_of(folder, path)


def _origin(listing: Listing) -> bytes:
    """Serialise a model's list of files at the hub for `WeightsOffer.origin`, so that other sites can download from
    there.

    Empty if the listing is too large (over about a thousand files); the job's owner then relays the blocks.
    """
    packed = listing.packed()
    return packed if len(packed) <= MAX_ORIGIN_BYTES else b""


def _origin_of(folder: str) -> bytes:
    """Serialise the hub file list of a model folder in the Hugging Face cache, for `WeightsOffer.origin`.

    Empty for any other folder.
    """
    listing = listing_of(Path(folder))
    return b"" if listing is None else _origin(listing)


def _made_of(folder: str, path: str) -> bool:
    """Whether `folder` was built from the GGUF file, or the folder of weights, at `path`, judging by its symlinks."""
    links = [
        each for each in (*Path(folder).glob(GGUF_GLOB), Path(folder, PEFT_WEIGHTS)) if folder and each.is_symlink()
    ]
    files = [file for link in links for file in (link.resolve(), link.readlink())]  # in the hub's cache they differ
    return any(Path(path) in (file, file.parent) for file in files)


def _hashes_ahead(path: str, a: Assignment) -> bool:
    """Whether to hash a model before a prompt needs its root for the disk tier: it is large, or entries may wait."""
    return bool(a.cache.prefix_folder) and (
        size_of(path) > QUICK_HASH_BYTES or any(Path(a.cache.prefix_folder[0]).glob("*/*"))
    )


async def _may_be_gated(listing: Listing) -> bool:
    """`may_be_gated` with a deadline, so that a silent hub does not hold up a model that lies on disk."""
    with trio.move_on_after(GATING_S), suppress(OSError):
        return await trio.to_thread.run_sync(may_be_gated, listing.repository, listing.commit, abandon_on_cancel=True)
    return True
