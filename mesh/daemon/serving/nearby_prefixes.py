"""Brings a prompt's entries of the disk tier to a ring from near sites outside it, which held its layers before.

The files travel as they are stored, encrypted. A site outside the ring gets only the hashed names of folders, and only
if the job's constraints let it see prompts. Within the ring the workers fetch from each other. Every failure is a miss.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import trio

from mesh.daemon.host.prefixes import MAX_PATHS
from mesh.daemon.host.worker_messages import to_request
from mesh.daemon.jobs.deadlines import COPY_PREFIXES_DEADLINE_S
from mesh.daemon.jobs.peers import ClusterView
from mesh.daemon.serving.state import ServedJob
from mesh.errors import MeshError
from mesh.protocol.disk_keys import BLOCK, KV, ROWS, Entry, KeyChain, name_of
from mesh.protocol.disk_tier import MIN_DISK_TOKENS
from mesh.wire.v1 import peer_pb2
from topology import Constraints, Plan
from topology.model import PREFILL_CHUNK
from topology.network.paths import carries
from topology.placement import disk_sites, placement

logger = logging.getLogger(__name__)

#: A site is asked if its round trip is within this share of the prefill that it may save, or within `NEAR_S`.
RTT_SHARE, NEAR_S = 0.05, 0.02
MAX_SITES: Final = 8
#: A copy may take as long as the prefill that it saves, and in any case this long.
QUICK_S: Final = 0.5
#: How many of the folders that were looked up are remembered, so that a conversation's next turn asks nobody.
_REMEMBERED: Final = 1 << 14


class StoredEntry(NamedTuple):
    """An entry on the disk of a `site`, at a `path` in its disk tier."""

    site: str
    path: str
    entry: Entry
    size_bytes: int


def lacking(stored: Iterable[StoredEntry], first: int, stop: int, ring: Sequence[str]) -> list[StoredEntry]:
    """The entries from outside the `ring` that complete the layers `first` to `stop` of a segment. Pure."""
    alike: dict[tuple[object, ...], list[StoredEntry]] = defaultdict(list)
    for each in stored:
        alike[each.entry[:4]].append(each)
    found = []
    for group in alike.values():
        missing, taken = set(range(first, stop)), []
        for each in sorted(group, key=lambda each: (each.site not in ring, each.size_bytes, each.site)):
            layers = {layer for layer in missing if each.entry.first <= layer < each.entry.stop}
            missing -= layers
            if layers and each.site not in ring:
                taken.append(each)
        if not missing:
            found += taken
    return sorted(found, key=lambda each: each.entry.end)


class NearbyPrefixes:
    """Gathers entries for the requests of a job's only ring. For `cache_id` see `RequestManager`."""

    def __init__(self, job: ServedJob, view: ClusterView, cache_id: Callable[[], Hashable]) -> None:
        self._job, self._view, self._cache_id = job, view, cache_id
        self._looked_up: set[tuple[Hashable, str]] = set()

    async def gather(self, start: peer_pb2.StartRequest, plan: Plan) -> None:
        """Copy what the stages lack of a new request's prompt, where that is faster than computing it."""
        asked, rows = self._job.wanted, len(start.tokens)
        is_confined = not disk_sites(plan.sites, asked, self._job.owner).issuperset(plan.sites)
        if is_confined or len(self._job.rings) > 1 or not self._near(plan, asked, rows):
            return
        keys = KeyChain(start.cache_key, start.tokens[:], to_request(start).images)
        folders = []
        for position in range(0, rows - 1, BLOCK)[:MAX_PATHS]:
            if (self._cache_id(), folder := keys.segment(position + 1).folder) not in self._looked_up:
                folders.append(folder)
            await trio.lowlevel.checkpoint()
        if len(folders) * BLOCK < MIN_DISK_TOKENS:
            return
        if len(self._looked_up) > _REMEMBERED:
            self._looked_up.clear()
        self._looked_up.update((self._cache_id(), folder) for folder in folders)
        if stored := await self._list(self._near(plan, asked, len(folders) * BLOCK), folders, keys, rows):
            await self._copy(plan, stored + await self._list(plan.sites, folders, keys, rows))

    def _near(self, plan: Plan, asked: Constraints, rows: int) -> list[str]:
        """The sites outside the ring that may be asked, and are near enough for so many positions."""
        snapshot, here = self._view.recent(), self._job.site
        rtts_s = {link.target: link.rtt_s for link in snapshot.links if link.source == here}
        limit_s = max(NEAR_S, RTT_SHARE * _prefill_s(plan, rows))
        sites = (placement(snapshot, asked).text & rtts_s.keys()).difference(plan.sites)
        return [site for rtt_s, site in sorted((rtts_s[each], each) for each in sites)[:MAX_SITES] if rtt_s <= limit_s]

    async def _list(self, sites: Sequence[str], folders: list[str], keys: KeyChain, rows: int) -> list[StoredEntry]:
        """The entries of the prompt that these sites hold."""
        stored = []

        async def ask(site: str) -> None:
            sizes: Mapping[str, int] = {}
            try:
                sizes = await self._view.peer(site).list_prefixes(peer_pb2.PrefixFolders(paths=folders))
            except MeshError as error:
                logger.debug("%s lists no prefixes: %s", site, error)
            for path, size_bytes in sizes.items():
                entry = Entry.parse(path.rpartition("/")[2])
                if entry and entry.kind != ROWS and entry.end < rows:
                    segment = keys.segment(entry.end)
                    if (path, entry.tag) == (f"{segment.folder}/{entry.name}", name_of(segment.key)):
                        stored.append(StoredEntry(site, path, entry, size_bytes))
                await trio.lowlevel.checkpoint()

        async with trio.open_nursery() as nursery:
            for site in sites:
                nursery.start_soon(ask, site)
        return stored

    async def _copy(self, plan: Plan, stored: list[StoredEntry]) -> None:
        copies: dict[tuple[str, str], dict[str, StoredEntry]] = defaultdict(dict)
        for stage in (stage for stage in plan.stages if len(stage.workers) == 1):
            for each in lacking(stored, stage.start, stage.end, plan.sites):
                copies[each.site, stage.rank0.site][each.path] = each

        async def copy(source: str, target: str, entries: list[StoredEntry]) -> None:
            blocks = {(each.entry.end - 1) // BLOCK for each in entries if each.entry.kind == KV}
            worth_s = min(max(QUICK_S, _prefill_s(plan, len(blocks) * BLOCK)), COPY_PREFIXES_DEADLINE_S)
            bytes_per_s, _ = carries(self._view.recent(), source, target)
            if bytes_per_s and sum(each.size_bytes for each in entries) > bytes_per_s * worth_s:
                return
            try:
                request = peer_pb2.PrefixCopy(site=source, paths=[each.path for each in entries[:MAX_PATHS]])
                await self._view.peer(target).copy_prefixes(request)
            except MeshError as error:
                logger.info("job %s: %s did not get all prefixes of %s: %s", self._job.id, target, source, error)

        async with trio.open_nursery() as nursery:
            for (source, target), entries in copies.items():
                nursery.start_soon(copy, source, target, list(entries.values()))


def _prefill_s(plan: Plan, rows: int) -> float:
    return plan.predicted.first_token_ms / 1000 * rows / PREFILL_CHUNK
