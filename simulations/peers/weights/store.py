"""A stand-in for a site's store process. The real `Puller` chooses its blocks, and `eviction` what leaves its disk."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from itertools import count, groupby
from typing import Any, Final

import trio

from mesh.errors import NO_SOURCE, ModelError
from mesh.protocol.assignment import Assignment
from mesh.weights import eviction
from mesh.weights.calls import (
    AddSource,
    BytesDone,
    FetchedModel,
    FetchModel,
    FetchReady,
    ReleaseFetch,
    SourceLost,
    StoreEvent,
)
from mesh.weights.transfer.fetching import HUB, STALL_TIMEOUT_S
from mesh.weights.transfer.pull import Puller
from simulations.peers.stand_ins import named
from simulations.peers.weights.world import BLOCKS_PER_LAYER, TICK_S, Flow, SimulatedModel, WeightsWorld, blocks_of

#: How often a fetch publishes the layers that have arrived.
PUBLISH_S: Final = 5.0


@dataclass
class _Fetch:
    number: int
    layers: range
    has_hub: bool
    is_spare: bool
    puller: Puller
    #: By source, the blocks that it was asked for.
    sources: dict[str, deque[int]] = field(default_factory=dict)


class SimulatedStore:
    """Answers the calls of `Fetches`, and has `publish` gossip what the disk holds."""

    def __init__(self, world: WeightsWorld, site: str, publish: Callable[[dict[str, Any]], None]) -> None:
        self._world = world
        self._site = site
        self._disk = world.disks[site]
        self._publish = publish
        self._numbers = count()
        self._fetches: dict[int, _Fetch] = {}
        #: How much of each unfinished block has arrived. The fetches of a site's shards fill the same blocks.
        self._arrived_bytes: dict[int, float] = {}
        #: Return the layers that workers have loaded, and whether spare bytes may come from a site.
        self.loaded: Callable[[], Collection[int]] = tuple
        self.carries_spares: Callable[[str], bool] = lambda site: True

    def publish(self) -> None:
        """Publish the gossip entry "held": see `mesh.daemon.host.weights.holdings`."""
        world = self._world
        rows = [row for row in map(self._row, world.models) if row["bytes"]]
        cache = eviction.announced(world.space(self._site), self._pieces(()), world.bandwidth(HUB, self._site))
        self._publish({"models": rows, "cache": cache})

    def _row(self, model: SimulatedModel) -> dict[str, Any]:
        world, disk, spec = self._world, self._disk, model.spec
        groups = groupby(range(spec.layers), lambda layer: disk.has_layers([model.layers[layer]]))
        runs = [list(run) for is_here, run in groups if is_here]
        blocks = blocks_of(model.layers)
        size_bytes, total_bytes = world.size_bytes(filter(disk.has, blocks)), world.size_bytes(blocks)
        return {
            "root": model.root,
            "name": spec.name,
            "layers": [[spec.file_layer(run[0]), spec.file_layer(run[-1] + 1)] for run in runs],
            "whole": size_bytes == total_bytes,
            "bytes": size_bytes,
            "total": total_bytes,
            "cached": model.layers[0] not in disk.own,
            "hub": model.is_at_hub,
        }

    async def call(
        self,
        request: object,
        deadline_s: float,
        on_event: Callable[[StoreEvent], None] = lambda event: None,
        **_: object,
    ) -> object:
        """See `StoreProcess.call`."""
        await trio.lowlevel.checkpoint()
        match request:
            case FetchModel():
                return await self._fetch(request, on_event)
            case AddSource(number, source) if number in self._fetches:
                held = self._world.disks[source.site]
                self._add(self._fetches[number], source.site, replace(held, blocks=set(held.blocks)).has)
            case ReleaseFetch(number):
                self._fetches.pop(number, None)
        return None

    def _add(self, fetch: _Fetch, source: str, has: Callable[[int], bool]) -> None:
        fetch.sources[source] = deque()
        fetch.puller.add(source, has, trio.current_time())

    async def _fetch(self, order: FetchModel, on_event: Callable[[StoreEvent], None]) -> FetchedModel:
        assert order.assignment is not None, "simulated sites fetch only for shards"
        part, number = Assignment.from_dict(order.assignment), next(self._numbers)
        model = named(self._world.models, order.name)
        layers = model.between(part.start, part.end)
        has_hub = model.is_at_hub and self._world.bandwidth(HUB, self._site) > 0
        missing = [block for block in blocks_of(layers) if not self._disk.has(block)]
        fetch = _Fetch(number, layers, has_hub, order.spare, Puller(missing, self._world.block_bytes))
        self._fetches[number] = fetch
        if not order.spare:
            self._disk.used_at |= dict.fromkeys(layers, self._world.network.clock.now_s)
        try:
            if missing:
                self._make_space(order, self._world.size_bytes(missing))
                await self._pull(fetch, self._world.size_bytes(missing), on_event)
        except BaseException:
            del self._fetches[number]
            raise
        finally:
            self.publish()
        return FetchedModel(number, order.name, "", {})

    def _make_space(self, order: FetchModel, size_bytes: int) -> None:
        models = {model.root: model for model in self._world.models}
        elsewhere = [models[root].between(*run) for root, runs in order.elsewhere for run in runs]
        victims = eviction.victims(
            self._world.space(self._site), self._pieces(elsewhere), size_bytes, spare=order.spare
        )
        if victims is None:
            raise ModelError(f"the weights of {order.name} do not fit on the disk of {self._site}")
        for piece in victims:
            self._disk.blocks.difference_update(blocks_of([piece.layer]))
            self._disk.used_at.pop(piece.layer, None)

    def _pieces(self, elsewhere: Collection[range]) -> list[eviction.Piece]:
        kept = set(self.loaded()).union(*(each.layers for each in self._fetches.values() if not each.is_spare))
        return [
            eviction.Piece(
                next(model.root for model in self._world.models if layer in model.layers),
                layer,
                self._world.size_bytes(blocks),
                self._disk.used_at.get(layer, 0.0),
                is_spare=layer not in self._disk.used_at,
                is_last_copy=not any(layer in run for run in elsewhere),
                is_kept=layer in kept,
            )
            for layer, blocks in groupby(sorted(self._disk.blocks), lambda block: block // BLOCKS_PER_LAYER)
        ]

    async def _pull(self, fetch: _Fetch, total_bytes: int, on_event: Callable[[StoreEvent], None]) -> None:
        if fetch.has_hub:
            self._add(fetch, HUB, lambda block: True)
        on_event(FetchReady(fetch.number, fetch.has_hub))
        done_bytes, moved_at, published_at = 0.0, trio.current_time(), trio.current_time()
        while not fetch.puller.done:
            await trio.sleep(TICK_S)
            now = trio.current_time()
            for site in [site for site in fetch.sources if site != HUB and not self._sends(site, fetch)]:
                del fetch.sources[site]
                fetch.puller.remove(site)
                on_event(SourceLost(fetch.number, site, "it stopped sending", lied=False))
            if arrived_bytes := sum(self._receive(fetch, site) for site in fetch.sources):
                done_bytes, moved_at = done_bytes + arrived_bytes, now
                on_event(BytesDone(fetch.number, min(int(done_bytes), total_bytes), total_bytes))
            elif now > moved_at + STALL_TIMEOUT_S:
                raise ModelError(f"no data came for {STALL_TIMEOUT_S:.0f} s", reason=NO_SOURCE)
            if now > published_at + PUBLISH_S:
                published_at = now
                self.publish()

    def _sends(self, site: str, fetch: _Fetch) -> bool:
        network = self._world.network
        is_up = (
            network.address(site) in network.servers
            and network.reaches(site, self._site)
            and network.reaches(self._site, site)
        )
        return is_up and (not fetch.is_spare or self.carries_spares(site))

    def _receive(self, fetch: _Fetch, site: str) -> float:
        """Take one tick's bytes from a source, and return how many they were."""
        world, asked, now = self._world, fetch.sources[site], trio.current_time()
        allowance, taken_bytes = None, 0.0
        while allowance is None or taken_bytes < allowance:
            asked.extend(iter(lambda: fetch.puller.next(site, now), None))
            if not asked:
                break
            allowance = allowance or world.allowance(Flow(site, self._site, fetch.is_spare, fetch.number))
            block = asked[0]
            if fetch.puller.owes(site, block):
                arrived_bytes = self._arrived_bytes.pop(block, 0.0)
                left_bytes = 0.0 if self._disk.has(block) else world.block_bytes(block) - arrived_bytes
                if left_bytes > allowance - taken_bytes:
                    self._arrived_bytes[block] = arrived_bytes + allowance - taken_bytes
                    taken_bytes = allowance
                    break
                taken_bytes += left_bytes
                fetch.puller.arrived(site, block, now)
                self._disk.blocks.add(block)
            asked.popleft()
        world.sent_bytes[site, self._site, fetch.is_spare] += round(taken_bytes)
        return taken_bytes
