"""Serves the models that the configuration lists, each once in the mesh, however many sites list it.

A job of such a model is published with the model's key. A site begins one if no job of the mesh has that key. Of two
jobs with one key the one with the weaker claim ends, usually while both are dormant and nothing is loaded.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from hashlib import sha256
from typing import Final

import trio

from mesh.config.served_model import ServedModel
from mesh.daemon.jobs.ids import new_id
from mesh.daemon.jobs.published import Elsewhere
from mesh.daemon.jobs.rights import LOCAL
from mesh.daemon.owner.registry import Registry
from mesh.daemon.owner.restart.keeper import JobKeeper
from mesh.daemon.owner.restart.stored import StoredJob
from mesh.daemon.owner.succession.claims import claim_of, own_claim
from mesh.daemon.owner.timing import RETRY_S, TICK_S
from mesh.weights.locate import shown

logger = logging.getLogger(__name__)

#: How often the jobs of the mesh are compared with the list: several times within `GOSSIP_S`.
POLL_S: Final = TICK_S / 2
#: A model whose job has gone is begun again after this long. Its successor may only be late.
RESTART_S: Final = RETRY_S


def key_of(model: ServedModel) -> str:
    """A hash of a configured model's settings, equal at all sites that list it alike, wherever each has its folder."""
    document = [shown(model.model), model.name, model.strategy, model.constraints, sorted(set(model.users))]
    return sha256(json.dumps(document, sort_keys=True).encode()).hexdigest()[:16]


class ListedModels:
    """Keeps one job in the mesh for each of the `models` in the configuration of `site`.

    `elsewhere` and `withdrawn` return other sites' jobs and the jobs that have ended for good. `lists()` returns the
    keys (`key_of`) of the models that each other live site lists.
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
    ) -> None:
        self._site = site
        self._models = {key_of(model): model for model in models}
        self._registry = registry
        self._keeper = keeper
        self._elsewhere = elsewhere
        self._withdrawn = withdrawn
        self._lists = lists
        self._token_hex = token_hex
        #: By key: the last job that was seen with it, and when.
        self._seen: dict[str, tuple[str, float]] = {}
        #: The keys of the models that a user has cancelled since this peer started.
        self._cancelled: set[str] = set()

    def is_wanted(self, stored: StoredJob) -> bool:
        """Whether to restore a stored job: yes, unless it came from this site's configuration and was removed
        from it.
        """
        return stored.listed_by != self._site or stored.listed in self._models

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
        while True:
            await trio.sleep(POLL_S)
            if not self._registry.closing and (self._models or any(each.job.listed for each in self._registry)):
                self.reconcile()

    def reconcile(self) -> None:
        """End this site's jobs that are duplicates or no longer listed, and start those that the mesh lacks."""
        jobs, now = self._jobs(), trio.current_time()
        for coordinator in self._registry:
            job = coordinator.job
            if not job.listed or job.ended or coordinator.cancelled:
                continue
            if (best := jobs[job.listed]) != job.id:
                logger.info("job %s ends: job %s serves the same listed model", job.id, best)
                coordinator.cancel()
            elif self._is_unlisted(job.listed, job.listed_by):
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
        return {key: job for _, job, key in sorted(claims) if key}

    def _is_unlisted(self, key: str, site: str) -> bool:
        """Whether no live site lists the model any more, although the `site` that listed it is alive."""
        lists = {**self._lists(), self._site: self._models}
        return site in lists and not any(key in keys for keys in lists.values())

    def _is_cancelled(self, job: str) -> bool:
        """Whether a user has cancelled a job. One that was cancelled before this peer started does not count."""
        if job not in self._registry:
            return job in self._withdrawn()
        own = self._registry.get(job).job
        return own.withdrawn and not (own.ownership.dormant and job in self._withdrawn())

    def _begin(self, key: str, sites: Collection[str]) -> None:
        model, user = self._models[key], LOCAL + self._site
        stored = StoredJob(
            new_id(self._site, self._token_hex),
            model.model,
            model.strategy,
            dict(model.constraints),
            self._site,
            names=(model.name,) if model.name else (),
            submitter=user,
            granted=frozenset(model.users),
            submissions={user: 1},
            listed=key,
            listed_by=self._site,
        )
        logger.info("job %s serves %s, which the configuration lists", stored.id, shown(model.model))
        self._seen[key] = (stored.id, trio.current_time())
        self._keeper.begin(stored, sites)
