"""Chooses the link for this site's tensors and weights to each other site: the usual path, or a better candidate.

Each end chooses for the connections that it opens. Gossip and calls stay on the usual path, so that a pulled cable
loses no site. For the rules see `candidates`.

A site publishes the chosen link's figures as those of the pair of sites, so that plans count on them.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio
from msgspec import to_builtins

from mesh.common.address import outbound_site
from mesh.common.backoff import Backoff
from mesh.config import is_loopback
from mesh.daemon.lan.interfaces import running_addresses
from mesh.daemon.network.nat import link_checks
from mesh.daemon.network.nat.beacons import Beacons
from mesh.daemon.network.nat.candidates import (
    ADDRESSES,
    Candidate,
    InterfaceAddress,
    LinkFigures,
    best_link,
    candidates,
    read_addresses,
    to_dial,
    to_offer,
)
from mesh.daemon.network.nat.messages import CheckLink
from mesh.daemon.network.nat.paths import PATHS, ChosenLink, read_paths
from mesh.daemon.network.nat.rendezvous import CONNECT_S, Rendezvous
from mesh.daemon.network.nat.secure import SecureConnection, handshake
from mesh.daemon.network.nat.settings import SwitchSettings
from mesh.daemon.network.nat.sockets import Socket, dial_over, faults_logged, host_of
from mesh.daemon.network.nat.tunnels import TunnelTable
from mesh.gossip import Gossip
from mesh.gossip.links import BANDWIDTH_AGE_S
from mesh.identity.limit import Limit

logger = logging.getLogger(__name__)

#: How often the interfaces are listed and beacons are sent, the same while gossip rests, and the least pause between.
LOOK_S, REST_LOOK_S, GAP_S = 2.0, 10.0, 0.2
#: The back-off of a link that does not answer. At first the other site's switch is usually still starting.
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.25, 60.0
#: How long after two sites have met their connections wait for the first comparison: less than a ring
#: may take to connect.
SETTLE_S: Final = 4.0
#: The better of so many measurements counts, because a busy moment only ever slows one down. And the timeout of each.
ROUNDS, MEASURE_S = 2, 5.0
#: The pause before a comparison is repeated in which a link gave no figures.
AGAIN_S: Final = 30.0
#: Rate limits of answered checks, as (per second, burst), for one site and for all.
CHECKS: Final = (0.2, 60.0), (5.0, 600.0)


@dataclass
class _Neighbour:
    """A site with which this one has candidates."""

    site: str
    settle_s: float
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    #: The task of each link that is dialled, and the candidates that answer.
    dialled: dict[tuple[Candidate, ...], trio.CancelScope] = field(default_factory=dict)
    working: list[Candidate] = field(default_factory=list)
    #: None stands for the usual path.
    figures: dict[Candidate | None, LinkFigures] = field(default_factory=dict)
    chosen: Candidate | None = None
    has_news: trio.Event = field(default_factory=trio.Event)
    is_compared: trio.Event = field(default_factory=trio.Event)


class LinkChooser:
    """Offers this site's addresses, and dials, watches and compares its links. Start `run` in a nursery.

    `on_need()` has to start the switch, which answers the other end. `on_change()` is called when `chosen` changes.
    """

    def __init__(
        self,
        settings: SwitchSettings,
        tunnels: TunnelTable,
        rendezvous: Rendezvous,
        *,
        on_need: Callable[[], None],
        on_change: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._tunnels = tunnels
        self._rendezvous = rendezvous
        self._on_need = on_need
        self._on_change = on_change
        #: The sites for which a candidate is better than the usual path.
        self.chosen: dict[str, ChosenLink] = {}
        self._ever_chosen: set[str] = set()
        self._neighbours: dict[str, _Neighbour] = {}
        self._offered: list[InterfaceAddress] = []
        self._is_stale = True
        self._checks = Limit(*CHECKS)
        self._measuring = trio.Lock()
        self._wake = trio.Event()
        self._gossip: Gossip  # set by `run`

    # ---------------------------------------------------------------- finding links

    async def run(self, gossip: Gossip, serve: Callable[[Socket], Awaitable[None]]) -> None:
        """Follow this machine's interfaces and the members' offers, until cancelled. For `serve` see `Beacons`."""
        self._gossip, settings = gossip, self._settings
        if not settings.probes or settings.on_nodes or settings.proxy or is_loopback(settings.host):
            return
        async with trio.open_nursery() as nursery:
            beacons = Beacons(settings.identity, nursery, self._note_news, serve)
            nursery.start_soon(self._follow_gossip)
            while True:
                self._wake = trio.Event()
                with faults_logged("a search for links"):
                    await self._offer(beacons)
                    if self._is_stale:
                        self._is_stale = False
                        self._match(beacons, nursery)
                    beacons.send()
                await trio.sleep(GAP_S)
                with trio.move_on_after(REST_LOOK_S if gossip.is_resting else LOOK_S):
                    await self._wake.wait()

    def _note_news(self) -> None:
        self._is_stale = True
        self._wake.set()

    async def _follow_gossip(self) -> None:
        with self._gossip.events(ADDRESSES, PATHS) as events:
            async for _ in events:
                self._note_news()

    async def _offer(self, beacons: Beacons) -> None:
        settings = self._settings
        found = await trio.to_thread.run_sync(running_addresses)
        listen, advertised = (settings.host, settings.port), host_of(settings.advertise)
        offered = await beacons.listen(to_offer(found, listen, advertised, settings.excluded_interfaces))
        if offered != self._offered:
            self._offered, self._is_stale = offered, True
            self._gossip.publish(ADDRESSES, {"offered": to_builtins(offered)})

    def _match(self, beacons: Beacons, nursery: trio.Nursery) -> None:
        """Start and end the tasks of neighbours and links, as the offers and the beacons have changed."""
        found = {
            site: pairs
            for site, entry in self._gossip.entries(ADDRESSES).items()
            if (pairs := candidates(self._offered, read_addresses(entry), are_apart=self._is_apart(site)))
        }
        beacons.expect(found)
        for site in found.keys() - self._neighbours.keys():
            self._neighbours[site] = _Neighbour(site, trio.current_time() + SETTLE_S)
            nursery.start_soon(self._keep_comparing, self._neighbours[site])
        for site, neighbour in list(self._neighbours.items()):
            links = to_dial(found.get(site, ()), beacons.shown(site))
            for link in neighbour.dialled.keys() - links:
                neighbour.dialled.pop(link).cancel()
            for link in links - neighbour.dialled.keys():
                self._on_need()
                neighbour.dialled[link] = trio.CancelScope()
                nursery.start_soon(self._keep_link, neighbour, link, neighbour.dialled[link])
            if site not in found:
                self._neighbours.pop(site).scope.cancel()

    def _is_apart(self, site: str) -> bool:
        paths = read_paths(self._gossip.entry(site, PATHS))
        ours, theirs = set(self._rendezvous.public_hosts()), set(paths.public if paths else ())
        return bool(ours | theirs) and not ours & theirs

    async def _keep_link(self, neighbour: _Neighbour, link: tuple[Candidate, ...], scope: trio.CancelScope) -> None:
        backoff = Backoff(FIRST_PAUSE_S, LONGEST_PAUSE_S)
        with scope, faults_logged(f"a link to {neighbour.site}"):
            while True:
                for candidate in link:
                    began_s = trio.current_time()
                    try:
                        await self._hold(neighbour, candidate)
                    except OSError as error:
                        logger.debug("no link to %s over %s: %s", neighbour.site, candidate.ours.interface, error)
                    if trio.current_time() - began_s > LONGEST_PAUSE_S:
                        backoff.reset()
                await trio.sleep(backoff.next_s())

    async def _hold(self, neighbour: _Neighbour, candidate: Candidate) -> None:
        """Count a candidate as working for as long as it answers. Raises OSError if it never does."""
        with closing(await self._dial(neighbour.site, candidate)) as connection:
            await connection.send(CheckLink())
            neighbour.working.append(candidate)
            neighbour.has_news.set()
            try:
                await link_checks.watch(connection, lambda: self._gossip.is_resting)
            finally:
                neighbour.working.remove(candidate)
                self._choose(neighbour)

    # ---------------------------------------------------------------- comparing them

    def compare_again(self, site: str) -> None:
        """Note that the usual path to a site has changed."""
        if site in self._neighbours:
            self._neighbours[site].has_news.set()

    async def _keep_comparing(self, neighbour: _Neighbour) -> None:
        backoff, pause_s = Backoff(AGAIN_S, BANDWIDTH_AGE_S), BANDWIDTH_AGE_S
        with neighbour.scope, faults_logged(f"the comparison of the links to {neighbour.site}"):
            while True:
                with trio.move_on_after(pause_s):
                    await neighbour.has_news.wait()
                async with self._measuring:
                    neighbour.has_news = trio.Event()
                    is_complete = not neighbour.working or await self._compare(neighbour)
                pause_s = BANDWIDTH_AGE_S if is_complete else backoff.next_s()

    async def _compare(self, neighbour: _Neighbour) -> bool:
        """Measure the usual path and the working candidates, and choose. False if one of them gave no figures."""
        links = [None, *neighbour.working]
        found: dict[Candidate | None, LinkFigures] = {}
        for link in links * ROUNDS:
            with trio.move_on_after(MEASURE_S), suppress(OSError):
                with closing(await self._dial(neighbour.site, link)) as connection:
                    await connection.send(CheckLink())
                    now = await link_checks.measure(connection)
                before = found.get(link, now)
                found[link] = LinkFigures(min(before.rtt_s, now.rtt_s), max(before.bytes_per_s, now.bytes_per_s))
        neighbour.figures = found
        self._choose(neighbour)
        neighbour.is_compared.set()
        return len(found) == len(links)

    def _choose(self, neighbour: _Neighbour) -> None:
        site, before = neighbour.site, neighbour.chosen
        measured = {link: each for link, each in neighbour.figures.items() if link is None or link in neighbour.working}
        best = neighbour.chosen = best_link(measured, before if before in measured else None)
        if best == before:
            return
        usual = measured[None].bytes_per_s if None in measured else None
        if best is None:
            logger.info("tensors and weights to %s take the usual path again", site)
            self.chosen.pop(site, None)
            self._gossip.changed_link(site, None, usual)
        else:
            self._ever_chosen.add(site)
            self.chosen[site] = ChosenLink(best.ours.interface, measured[best].bytes_per_s, usual or 0.0)
            logger.info("tensors and weights to %s take %s", site, self.chosen[site])
            self._gossip.changed_link(site, *measured[best])
        self._on_change()

    async def answer(self, connection: SecureConnection) -> None:
        """Serve another site's `CheckLink`, and close the connection."""
        site = connection.site
        with closing(connection), suppress(OSError):
            if self._offered and self._checks.allows(site, trio.current_time()):
                await link_checks.answer(connection, lambda: self._settings.identity.directory.site(site) is not None)

    # ---------------------------------------------------------------- using them

    async def has_link(self, site: str) -> bool:
        """See `Switching.has_link`."""
        if (neighbour := self._neighbours.get(site)) is not None:
            with trio.move_on_at(neighbour.settle_s):
                await neighbour.is_compared.wait()
        return site in self.chosen

    def best(self, site: str) -> Callable[[], Awaitable[SecureConnection]] | None:
        """The call that connects to `site` over the chosen candidate, and raises OSError; None if none is chosen."""
        neighbour = self._neighbours.get(site)
        return None if neighbour is None or neighbour.chosen is None else partial(self._dial, site, neighbour.chosen)

    def usual(self, site: str) -> Callable[[], Awaitable[SecureConnection]] | None:
        """The same for the usual path; None unless a candidate has ever been chosen for `site`."""
        return partial(self._dial, site, None) if site in self._ever_chosen else None

    async def _dial_as_usual(self, site: str) -> SecureConnection:
        """Connect to the switch of `site` over the usual path, if that is direct. Raises OSError."""
        if self._tunnels.get(site) is not None:
            return await self._rendezvous.connect(site)
        member = self._gossip.member(site)
        if member is None or outbound_site(member.address):
            raise ConnectionRefusedError("it has no direct path")
        self._spend(site, member.address)
        with trio.move_on_after(CONNECT_S):
            return await self._rendezvous.dial(member.address, site)
        raise TimeoutError(f"no answer within {CONNECT_S:g} s")

    async def _dial(self, site: str, link: Candidate | None) -> SecureConnection:
        if link is None:
            return await self._dial_as_usual(site)
        ours, theirs = link
        self._spend(site, f"{theirs.host} {theirs.port}")
        with trio.move_on_after(CONNECT_S):
            sock = await dial_over(ours.interface, ours.host, theirs.host, theirs.port)
            return await handshake(sock, self._settings, site)
        raise TimeoutError(f"no answer over {ours.interface} within {CONNECT_S:g} s")

    def _spend(self, site: str, target: str) -> None:
        if not self._rendezvous.may_dial(site, target):
            raise ConnectionRefusedError("it has announced too many addresses")
