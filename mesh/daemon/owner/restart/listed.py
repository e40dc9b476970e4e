"""Serves the models that the configuration lists, each once in the mesh, however many sites list it.

A job of such a model is published with the model's key. A site begins one if no job of the mesh has that key. Of two
jobs with one key the one with the weaker claim ends, usually while both are dormant and nothing is loaded.

An entry with a name is a service, and any job that has the name serves it. If the entry is news to the service
(`Revision.has_had`), the site submits it as an update, once after its start.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Mapping
from typing import Final

import trio

from mesh.config.served_model import ServedModel
from mesh.daemon.jobs.ids import mark, new_id
from mesh.daemon.jobs.published import Elsewhere
from mesh.daemon.jobs.revisions import Services, Specification, entry_key, first_revision
from mesh.daemon.jobs.rights import LOCAL
from mesh.daemon.owner.job import OwnedJob
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.restart.keeper import JobKeeper
from mesh.daemon.owner.restart.stored import StoredJob
from mesh.daemon.owner.succession.claims import claim_of, own_claim
from mesh.daemon.owner.timing import GOSSIP_S, RETRY_S, TICK_S
from mesh.errors import JobNotFound, MeshError, PeerBusy, PeerUnreachable
from mesh.names.forms import name_key
from mesh.weights.locate import shown

logger = logging.getLogger(__name__)

#: How often the jobs of the mesh are compared with the list: several times within `GOSSIP_S`.
POLL_S: Final = TICK_S / 2
#: A model whose job has gone is begun again after this long. Its successor may only be late.
RESTART_S: Final = RETRY_S


def key_of(model: ServedModel) -> str:
    """A hash of a configured model's settings, equal at all sites that list it alike, wherever each has its folder."""
    return entry_key(model.model, model.name, model.strategy, model.constraints, model.users)


def listed_keys(models: Iterable[ServedModel]) -> list[str]:
    """What a site publishes of its entries: the key of each, and one for each name."""
    return [key for model in models for key in (key_of(model), *_name_keys([model.name]))]


def _keys_of(job: OwnedJob | StoredJob) -> list[str]:
    """The keys of which any keeps a listed job: an entry with its name does, whatever else the entry says."""
    return [job.listed, *_name_keys(each.name for each in job.revisions)]


def _name_keys(names: Iterable[str]) -> list[str]:
    return [mark("", name_key(name)) for name in names if name]


class ListedModels:
    """Keeps one job in the mesh for each of the `models` in the configuration of `site`.

    `elsewhere` and `withdrawn` return other sites' jobs and the jobs that have ended for good. `lists()` returns the
    `listed_keys` of each other live site, and `services()` the mesh's.
    """

    def __init__(
        self,
        site: str,
        models: Iterable[ServedModel],
        registry: Registry,
        keeper: JobKeeper,
        *,
        elsewhere: Elsewhere,
        withdrawn: Callable[[], Container[str]],
        lists: Callable[[], Mapping[str, Container[str]]],
        token_hex: Callable[[int], str],
        services: Callable[[], Services],
    ) -> None:
        self._site = site
        self._models = {key_of(model): model for model in models}
        self._registry = registry
        self._keeper = keeper
        self._elsewhere = elsewhere
        self._withdrawn = withdrawn
        self._lists = lists
        self._token_hex = token_hex
        self._services = services
        #: Submits an entry with a name as an update. Set it before `run`.
        self.update: Callable[[ServedModel], Awaitable[None]] | None = None
        self._keys = frozenset(listed_keys(self._models.values()))
        #: By key: the last job that was seen with it, and when.
        self._seen: dict[str, tuple[str, float]] = {}
        #: The keys of the models that a user has cancelled since this peer started.
        self._cancelled: set[str] = set()

    def is_wanted(self, stored: StoredJob) -> bool:
        """Whether to restore a stored job: yes, unless it came from this site's configuration and was removed
        from it.
        """
        return stored.listed_by != self._site or not self._keys.isdisjoint(_keys_of(stored))

    def begin(self, known: Collection[str]) -> None:
        """Start a job for each configured model that has none yet.

        The new jobs first wait for the `known` sites, which may already have a job for the model.
        """
        jobs = self._jobs()
        for key in self._models:
            if key in jobs:
                self._seen[key] = (jobs[key], trio.current_time())
            else:
                self._begin(key, known)

    async def run(self) -> None:
        """Reconcile the running jobs with the configured models every `POLL_S`. Runs until cancelled."""
        async with trio.open_nursery() as nursery:
            for model in self._models.values():
                if model.name and self.update is not None:
                    nursery.start_soon(self._apply, model, self.update)
            while True:
                await trio.sleep(POLL_S)
                if not self._registry.closing and (self._models or any(each.job.listed for each in self._registry)):
                    self.reconcile()

    async def _apply(self, model: ServedModel, update: Callable[[ServedModel], Awaitable[None]]) -> None:
        """Submit an entry as an update, once its service runs. Before that, a later revision may yet come back."""
        while True:
            await trio.sleep(GOSSIP_S)
            holder = self._services().holder(model.name)
            if holder is None or not self._is_running(holder.job):
                continue
            try:
                return await update(model)
            except (PeerBusy, PeerUnreachable, JobNotFound) as error:
                logger.info("the entry for %s waits: %s", model.name, error)
            except MeshError as error:
                return logger.error("the entry for %s is not applied; `mesh apply` tries again: %s", model.name, error)

    def _is_running(self, job: str) -> bool:
        if job in self._registry:
            return self._registry.get(job).job.has_served and not self._registry.get(job).job.ownership.dormant
        _, entry = self._elsewhere().get(job, ("", None))
        return entry is not None and entry.dormant is None and entry.epoch > 0

    def reconcile(self) -> None:
        """End this site's jobs that are duplicates or no longer listed, and start those that the mesh lacks."""
        jobs, now = self._jobs(), trio.current_time()
        for coordinator in self._registry:
            job = coordinator.job
            if not job.listed or job.ended or coordinator.cancelled:
                continue
            is_service = any(not each.created_s for each in job.revisions)  # `Rollout` chooses among its jobs
            if not is_service and (best := jobs[job.listed]) != job.id:
                logger.info("job %s ends: job %s serves the same listed model", job.id, best)
                coordinator.cancel()
            elif self._is_unlisted(job):
                logger.info("job %s ends: %s no longer lists its model", job.id, job.listed_by)
                coordinator.cancel()
        for key in self._models:
            last, seen_at = self._seen[key]
            if key in jobs:
                self._seen[key] = (jobs[key], now)
                self._cancelled.discard(key)
            elif self._is_cancelled(last):
                self._cancelled.add(key)
            elif key not in self._cancelled and now - seen_at >= RESTART_S:
                self._begin(key, ())

    def _jobs(self) -> dict[str, str]:
        """Map each configured model's key to the id of its job. Of several jobs, the strongest ownership claim wins."""
        own = (each.job for each in self._registry if not (each.job.ended or each.cancelled))
        claims = [(own_claim(job), job.id, job.listed) for job in own]
        claims += [(claim_of(site, entry), job, entry.listed) for job, (site, entry) in self._elsewhere().items()]
        services = self._services()
        named = {
            key: jobs[0].job for key, model in self._models.items() if model.name and (jobs := services.of(model.name))
        }
        return {key: job for _, job, key in sorted(claims) if key} | named

    def _is_unlisted(self, job: OwnedJob) -> bool:
        """Whether no live site lists a job's model any more, although the site that listed it is alive."""
        lists = {**self._lists(), self._site: self._keys}
        return job.listed_by in lists and not any(key in keys for keys in lists.values() for key in _keys_of(job))

    def _is_cancelled(self, job: str) -> bool:
        """Whether a user has cancelled a job. One that was cancelled before this peer started does not count."""
        if job not in self._registry:
            return job in self._withdrawn()
        own = self._registry.get(job).job
        return own.withdrawn and not (own.ownership.dormant and job in self._withdrawn())

    def _begin(self, key: str, sites: Collection[str]) -> None:
        model, user = self._models[key], LOCAL + self._site
        job = new_id(self._site, self._token_hex)
        specification = Specification(model.model, model.strategy, dict(model.constraints), frozenset(model.users))
        revision = first_revision(job, model.name, specification, 0.0).submitted(user, (self._site, key))
        stored = StoredJob(
            job,
            model.model,
            model.strategy,
            dict(model.constraints),
            self._site,
            names=(model.name,) if model.name else (),
            revisions=(revision,) if model.name else (),
            submitter=user,
            granted=frozenset(model.users),
            submissions={user: 1},
            listed=key,
            listed_by=self._site,
        )
        logger.info("job %s serves %s, which the configuration lists", stored.id, shown(model.model))
        self._seen[key] = (stored.id, trio.current_time())
        self._keeper.begin(stored, sites)
