"""Finds the Modelfile of a model's name: in this site's ollama store, or at the site that has the model in its own."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from mesh.common.atomic_file import write_atomically
from mesh.common.codec import Malformed, decode, encode
from mesh.daemon.host.weights.contents import on_disk
from mesh.daemon.host.weights.weights import SiteWeights
from mesh.daemon.jobs.ids import id_is_of
from mesh.daemon.jobs.published import Elsewhere
from mesh.daemon.jobs.rights import User
from mesh.daemon.network.view import MeshView
from mesh.daemon.owner.registry import Registry
from mesh.errors import MeshError, ModelError
from mesh.models.gguf_names import is_gguf
from mesh.names.entries import JobLocation
from mesh.names.folders import read_modelfile
from mesh.names.forms import is_path, name_key
from mesh.names.reference import MAX_NAME_CHARACTERS
from mesh.names.rules import is_among
from mesh.protocol.modelfile import Modelfile

logger = logging.getLogger(__name__)

#: How many Modelfiles of other sites are kept.
MAX_FETCHED: Final = 64
#: The pause after a look at the running models, and after one in which a site did not send a Modelfile.
LOOK_S, RETRY_S = 1.0, 10.0


class _Fetched(NamedTuple):
    site: str
    version: bytes
    modelfile: Modelfile | None


class Modelfiles:
    """The Modelfiles of the mesh, by name. `offered_as` and `listed_as` are those of `ModelDirectory`.

    The file `fetched` keeps those of other sites, because a model may run on through a restart while its site is away.
    """

    def __init__(
        self,
        registry: Registry,
        weights: SiteWeights,
        view: MeshView,
        elsewhere: Elsewhere,
        *,
        offered_as: Callable[[str], str | None],
        listed_as: Callable[[str, User, Sequence[JobLocation]], Awaitable[str]],
        fetched: Path | None = None,
    ) -> None:
        self._registry = registry
        self._weights = weights
        self._view = view
        self._elsewhere = elsewhere
        self._offered_as = offered_as
        self._listed_as = listed_as
        self._file = fetched
        self._fetched = _read_fetched(fetched) if fetched else {}
        self._changed = trio.Event()

    def note_change(self) -> None:
        """Have `run` look at the running models again."""
        self._changed.set()

    async def run(self, changes: Callable[[], AbstractContextManager[AsyncIterator[Any]]]) -> None:
        """Prefetch the Modelfiles of running models, since a model may outlast its site. Runs until cancelled.

        `changes()` yields gossip's events about other sites' jobs, models and sleep.
        """

        async def listen() -> None:
            with changes() as events:
                async for _ in events:
                    self.note_change()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(listen)
            while True:
                self._changed = trio.Event()
                is_complete = await self.prefetch()
                await trio.sleep(LOOK_S if is_complete else RETRY_S)
                if is_complete:
                    await self._changed.wait()

    async def prefetch(self) -> bool:
        """Fetch the Modelfiles of the running models, and of sites that may sleep. Returns whether all of them came.

        That of a job which keeps its prompts from this site is left where it is.
        """
        if not self._weights.local.knows_modelfiles():
            return True
        others = [entry for _, entry in self._elsewhere().values()]
        names = {entry.model for entry in others if not entry.confined or self._weights.site in entry.successors}
        names |= {each.job.model_name for each in self._registry if not each.job.ended}
        running = names | {entry.model for entry in others}
        # A request's prompt is written before it wakes a site.
        versions = self._weights.local.modelfiles_of_sleepers(self._weights.names.trusts)
        idle = sorted(versions.keys() - running)[: max(0, MAX_FETCHED - len(names))]
        known = {key: fetched.version for key, fetched in self._fetched.items()}
        names |= {name for name in idle if known.get(name_key(name)) != versions[name]}
        is_complete = True
        for name in sorted(names)[:MAX_FETCHED]:
            try:
                if self._offered_as(name) is None:
                    await self._of_another_site(name)
            except ModelError as error:
                logger.info("%s", error)
                is_complete = False
        return is_complete

    async def of(self, typed: str, user: User, job: str = "") -> Modelfile | None:
        """The Modelfile of the model that a name, a job's alias or a job's id means; None if it has none.

        `job` is the id of the job that answers for the name. Its model counts if no site holds one of that name.
        Raises ModelError if it cannot be read, or its site does not send it.
        """
        if len(typed) > MAX_NAME_CHARACTERS or not (self._fetched or self._weights.local.knows_modelfiles()):
            return None
        # A job that answers for the name has been found to have a right to it.
        jobs = [each._replace(is_foreign=False) if job else each for _, each in self._jobs() if job in ("", each.job)]
        name = await self._listed_as(typed, user, jobs)
        if job and self._offered_as(name) is None and not self._holders(name):
            name = await self._listed_as(job, user, jobs)
        if (own := self._offered_as(name)) is not None:
            return await self._read(own)
        return None if is_path(name) or is_gguf(name) else await self._of_another_site(name)

    async def for_site(self, name: str) -> Modelfile | None:
        """This site's Modelfile of that name, for another site. That of a withheld model goes only while it runs."""
        own = self._offered_as(name)
        if own is None:
            return None
        if self._weights.local.withheld(own, self._weights.local.found[own].path) and not self._owners(own):
            raise ModelError(f"{self._weights.site} withholds {own}")
        return await self._read(own)

    def _jobs(self) -> Iterator[tuple[str, JobLocation]]:
        """Yield each live job after its owner. A name has the same Modelfile for all users."""
        site = self._weights.site

        def located(job: str, names: tuple[str, ...], state: str, *, own: bool) -> JobLocation:
            return JobLocation(job, names, "", state, own, mine=False, usable=True, is_foreign=not id_is_of(job, site))

        for job in (each.job for each in self._registry if not each.job.ended):
            yield site, located(job.id, (*job.names, job.model_name), job.state, own=True)
        for job_id, (owner, entry) in self._elsewhere().items():
            yield owner, located(job_id, (*entry.names, entry.model), entry.state, own=False)

    def _owners(self, name: str) -> list[str]:
        return [owner for owner, job in self._jobs() if is_among(name, job.names[-1:])]

    def _holders(self, name: str) -> list[str]:
        """The sites that have a model of this name, and have not just received the model or its name."""
        borrowers = self._weights.local.borrowers(name)
        return [
            each["site"]
            for each in self._weights.local.holdings(private=True)
            if each["site"] not in borrowers
            and is_among(name, (row["name"] for row in each["models"] if not row["cached"]))
        ]

    async def _read(self, own: str) -> Modelfile | None:
        """Read it anew for each request: it changes with `ollama create`, and its model's job stays."""
        manifest = self._weights.local.found[own].manifest
        return await on_disk(manifest, partial(read_modelfile, Path(manifest), own)) if manifest else None

    async def _of_another_site(self, name: str) -> Modelfile | None:
        local, key = self._weights.local, name_key(name)
        versions, fetched = local.modelfiles_elsewhere(name), self._fetched.get(key)
        if not versions and fetched is None:
            return None
        holders = self._holders(name)
        # A job's owner renders its prompts anyway. Any other site needs the trust that its chat templates need.
        trusted = filter(self._weights.names.trusts, sorted(versions))
        sites = (each for each in (local.site, *self._owners(name), *trusted) if each in holders or each in versions)
        site = next(sites, None)
        if site is None and fetched is not None and not self._view.alive(fetched.site):
            return fetched.modelfile  # the model may still run, on weights that were sent
        if site is None or site not in versions:
            if self._fetched.pop(key, None):
                await self._save()
            return None
        if fetched is None or (fetched.site, fetched.version) != (site, versions[site]):
            try:
                text = await self._view.remote(site).modelfile(name)
            except MeshError as error:  # a client would take PeerUnreachable for the loss of its own peer
                raise ModelError(f"{site} does not send the Modelfile of {name:.200}: {error}") from None
            fetched = self._fetched[key] = _Fetched(site, versions[site], Modelfile.read(text))
            if len(self._fetched) > MAX_FETCHED:
                del self._fetched[next(iter(self._fetched))]
            await self._save()
        return fetched.modelfile

    async def _save(self) -> None:
        if self._file is not None:
            try:
                await on_disk(str(self._file), partial(write_atomically, self._file, encode(self._fetched)))
            except ModelError as error:
                why = getattr(error.__cause__, "strerror", None) or "the disk does not answer"
                logger.warning("other sites' Modelfiles will not outlast a restart: %s: %s", self._file, why)


def _read_fetched(file: Path) -> dict[str, _Fetched]:
    """A missing or damaged file is an empty cache: each site sends its Modelfile again."""
    try:
        return decode(file.read_bytes(), dict[str, _Fetched])
    except OSError, Malformed:
        return {}
