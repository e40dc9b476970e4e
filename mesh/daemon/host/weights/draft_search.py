"""Finds the models that may draft for another: beside it, in the hub's cache, at other sites, and in the catalog."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import trio

from mesh.daemon.host.weights.contents import on_disk
from mesh.daemon.host.weights.local_models import LocalModels
from mesh.daemon.host.weights.names import ModelNames
from mesh.daemon.jobs.drafts import DraftCandidate
from mesh.daemon.jobs.model import ModelInfo
from mesh.errors import MeshError, ModelError
from mesh.models.files import PEFT_WEIGHTS
from mesh.models.gguf_names import is_gguf, quantisation_of, without_gguf
from mesh.names.catalog import FULL_BYTES, Q4_BYTES
from mesh.names.drafts import (
    DOWNLOADED_FORMAT,
    MAX_DOWNLOAD_BYTES,
    beside,
    billions_of,
    heads_beside,
    is_same_model,
    likeness,
    listed_draft,
    listed_head,
    source_of,
    weight_bytes,
)
from mesh.names.rules import is_listed_as
from mesh.weights.locate import shown
from topology.model import CALIBRATED

logger = logging.getLogger(__name__)

#: The largest size of a draft model relative to its target. Every draft token reads the draft's weights, so a larger
#: one hardly pays.
_SHARE: Final = 0.5
#: How long another site may take to hash a model, and the pause for gossip to deliver the root hash.
HASH_S, GOSSIP_S = 300.0, 1.0


class DraftSearch:
    """A site's search for draft models. Implements `mesh.daemon.jobs.drafts.Drafters`.

    `downloads`: whether the hub is a source. `trusted(site)`: whether weights are accepted from a site.
    `ask_to_hash(site, name)` has another site hash its model of that name. `is_published(name)`: whether a user has
    published a model of that name here. `is_outlined(name)`: whether a hub model opens without asking the hub.
    """

    def __init__(
        self,
        local: LocalModels,
        names: ModelNames,
        *,
        downloads: bool,
        trusted: Callable[[str], bool],
        ask_to_hash: Callable[[str, str], Awaitable[object]],
        is_published: Callable[[str], bool] = lambda name: False,
        is_outlined: Callable[[str], bool] = lambda name: False,
    ) -> None:
        self._is_outlined = is_outlined
        self._is_published = is_published
        self._local = local
        self._names = names
        self._downloads = downloads
        self._trusted = trusted
        self._ask_to_hash = ask_to_hash

    async def candidates(self, info: ModelInfo) -> list[DraftCandidate]:
        """List the models of the same family with at most half the size, and the catalog's draft head.

        Only a private model gets private ones: those beside it, and those in the hub's cache. The list is empty if the
        disk does not answer.
        """
        local, others = self._local, self._others()
        opened = {path: name for path, name in local.opened.items() if local.is_shared(path)}
        cached = {
            name: size for name, size in local.hub.items() if info.is_private or not local.is_private_at_hub(name)
        }
        whole = [*((local.site, row) for row in local.holdings()[0]["models"] if row["whole"]), *others]

        def look() -> list[DraftCandidate]:
            return [*self._candidates(info, opened, cached, others), *self._listed_head(info, whole)]

        try:
            return await on_disk(info.path, look)
        except ModelError as error:
            logger.info("no draft model is looked for: %s", error)
            return []

    async def heads(self, info: ModelInfo) -> list[str]:
        """List the files beside a model whose names are those of its draft heads. Empty if the disk does not answer."""
        if info.outline:
            return []
        try:
            return await on_disk(info.path, lambda: list(map(str, heads_beside(source_of(Path(info.path))))))
        except ModelError as error:
            logger.info("no draft head is looked for: %s", error)
            return []

    async def bases(self, adapter: ModelInfo, name: str) -> list[DraftCandidate]:
        """List the models of that `name` in any format: beside an adapter, at this site, and at others.

        Private ones count only for a private adapter, or one that was published here. Raises ModelError if the disk
        does not answer.
        """
        local = self._local
        offered = {path: called for path, called in local.opened.items() if not local.withheld(called, path)}
        offered |= {each.path: called for called, each in local.found.items()}
        cached = [each for each in local.hub if is_same_model(name, each)]
        if not (adapter.is_private or self._is_published(adapter.spec.name)):
            offered = {path: called for path, called in offered.items() if local.is_shared(path)}
            cached = [each for each in cached if not local.is_private_at_hub(each)]

        def here() -> list[str]:
            link = Path(adapter.path, PEFT_WEIGHTS)
            source = link.readlink().parent if link.is_symlink() else source_of(Path(adapter.path))
            paths = [path for path in beside(source) if is_same_model(name, path.name)]
            paths += (source_of(Path(path)) for path, called in offered.items() if is_same_model(name, called))
            found = dict.fromkeys(map(str, sorted(paths, key=lambda path: not is_gguf(path.name))))
            return [*found, *(each for each in cached if not self._names.is_at_hub(each))]

        others = ((site, row) for site, row in self._others() if self._names.trusts(site) and not row.get("hub"))
        return [
            *(DraftCandidate(each, 0, 0.0) for each in await on_disk(adapter.path, here)),
            *(
                DraftCandidate(row["name"], 0, 0.0, sites=frozenset({site}))
                for site, row in sorted(others, key=lambda each: each[1]["total_bytes"])
                if is_same_model(name, row["name"])
            ),
        ]

    async def located(self, candidate: DraftCandidate) -> str:
        """The candidate's own name, or its root hash if only other sites have it. Raises ModelError."""
        if not candidate.sites or self._local.site in candidate.sites:
            return candidate.name
        site = min(candidate.sites)
        with trio.move_on_after(HASH_S):
            while rows := [row for at, row in self._others() if (at, row["name"]) == (site, candidate.name)]:
                if root := max(row["root"] for row in rows):
                    return f"root:{root}"
                try:
                    await self._ask_to_hash(site, candidate.name)
                except MeshError as error:
                    logger.debug("%s was asked to hash %s, and answered: %s", site, candidate.name, error)
                await trio.sleep(GOSSIP_S)
        raise ModelError(f"{site} does not send {candidate.name}")

    def _others(self) -> list[tuple[str, dict[str, Any]]]:
        """The whole models of the other sites that weights are accepted from."""
        sites = (each for each in self._local.holdings()[1:] if self._trusted(each["site"]))
        return [(each["site"], row) for each in sites for row in each["models"] if row["whole"]]

    def _listed_head(self, info: ModelInfo, whole: Sequence[tuple[str, Mapping[str, Any]]]) -> Iterator[DraftCandidate]:
        """Yield the catalog's head for a model without one, if this site has fetched it or may. Blocks on disk."""
        if info.spec.head is not None or (head := listed_head(_called(info))) is None:
            return
        sites = frozenset(site for site, row in whole if is_listed_as(row["name"], head.file))
        is_here = self._local.site in sites and self._is_outlined(head.file)
        if is_here or self._downloads:
            yield DraftCandidate(head.file, head.size_bytes, 0.0, sites=sites if is_here else frozenset(), is_head=True)

    def _candidates(
        self,
        info: ModelInfo,
        opened: Mapping[str, str],
        cached: Mapping[str, int],
        others: Sequence[tuple[str, Mapping[str, Any]]],
    ) -> list[DraftCandidate]:
        spec, source, model = info.spec, source_of(Path(info.path)), _called(info)
        limit = _SHARE * (weight_bytes(source) or spec.layers * spec.layer_bytes)
        found: dict[str, DraftCandidate] = {}

        def add(name: str, called: str, size_bytes: int, sites: set[str], *, is_private: bool = False) -> None:
            if 0 < size_bytes <= limit and (alike := likeness(model, called)):
                billions = (
                    billions_of(called) or size_bytes / (Q4_BYTES if quantisation_of(called) else FULL_BYTES) / 1e9
                )
                sites = here if is_private else sites
                found.setdefault(name, DraftCandidate(name, size_bytes, billions, alike, frozenset(sites), is_private))

        def holders(name: str) -> set[str]:
            return {site for site, row in others if is_listed_as(row["name"], name)}

        here = {self._local.site}
        paths = {path: path.name for path in ([] if info.outline else beside(source))}
        paths |= {source_of(Path(path)): name for path, name in opened.items()}
        for path, name in paths.items():
            if likeness(model, name) and ((is_shared := self._local.is_shared(str(path))) or info.is_private):
                add(str(path), name, weight_bytes(path), here | holders(name), is_private=not is_shared)
        for name, size_bytes in cached.items():
            if likeness(model, name) and not self._names.is_at_hub(name):
                add(name, name, size_bytes, here | holders(name), is_private=self._local.is_private_at_hub(name))
        have = {without_gguf(shown(name)) for name in found}
        for site, row in others:
            # No site sends files from its hub cache, and only the catalog says what is downloaded unasked.
            if without_gguf(row["name"]) not in have and not row.get("hub"):
                add(row["name"], row["name"], row["total_bytes"], {site})
        for name, size_bytes in _listed(model, gguf=any(each.own for each in spec.formats)) if self._downloads else ():
            add(name, name, size_bytes, set())
        return list(found.values())


def _called(info: ModelInfo) -> str:
    """The name that tells a model's family: that of its GGUF file, if it lies at this site. Blocks on disk."""
    file = source_of(Path(info.path)).name
    return file if is_gguf(file) and not info.outline else info.spec.name


def _listed(model: str, *, gguf: bool) -> Iterator[tuple[str, int]]:
    """Yield the names at the hub of the catalog's draft model, with their sizes. For a GGUF model only GGUF files."""
    entry = listed_draft(model)
    if entry is None:
        return
    forms = [] if gguf and entry.gguf else [(entry.model, entry.size_bytes())]
    if entry.gguf:
        forms.append((f"{entry.gguf}:{DOWNLOADED_FORMAT}", entry.size_bytes(CALIBRATED[DOWNLOADED_FORMAT.lower()])))
    yield from (form for form in forms if form[1] <= MAX_DOWNLOAD_BYTES)
