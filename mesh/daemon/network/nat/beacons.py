"""Beacons, by which a member shows on which link its link-local address is.

Every link has the same link-local network, so an offer alone would have this site dial strangers. A beacon is a
broadcast, which no router forwards. It is a MAC of its source address and port of destination, under a key that only
the two sites have: it tells others nothing, and nobody else can make one.
"""

from __future__ import annotations

import hmac
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from typing import Final

import trio
from msgspec.structs import replace

from mesh.common.address import join_address
from mesh.common.codec import encode
from mesh.daemon.network.nat.candidates import Candidate, InterfaceAddress
from mesh.daemon.network.nat.sockets import Socket, accept_forever, bind_to_interface, listen_at
from mesh.identity.keys import agree, derive
from mesh.identity.site import SiteIdentity

BEACON_BYTES: Final = 16


class Beacons:
    """Keeps the sockets of a site's link-local addresses, and sends and hears their beacons.

    `on_news()` is called when a member has shown itself on another link. `serve` takes accepted connections.
    """

    def __init__(
        self,
        identity: SiteIdentity,
        nursery: trio.Nursery,
        on_news: Callable[[], None],
        serve: Callable[[Socket], Awaitable[None]],
    ) -> None:
        self._identity = identity
        self._nursery = nursery
        self._on_news = on_news
        self._serve = serve
        #: For each address and the index of its interface, which changes when an adapter is plugged in again: the
        #: address with its ports, and the scope of its sockets.
        self._open: dict[tuple[InterfaceAddress, int], tuple[InterfaceAddress, trio.CancelScope]] = {}
        #: The site and the candidate that each (interface, source, beacon) would confirm.
        self._expected: dict[tuple[str, str, bytes], tuple[str, Candidate]] = {}
        self._outgoing: list[tuple[Candidate, bytes]] = []
        self._heard: set[tuple[str, Candidate]] = set()

    async def listen(self, offered: Iterable[InterfaceAddress]) -> list[InterfaceAddress]:
        """Hear beacons for these addresses only. Returns them with their ports, but for those that got none."""
        former, self._open, found = self._open, {}, []
        for each in offered:
            if not each.is_link_local:
                found.append(each)
                continue
            with suppress(OSError):
                key = each, socket.if_nametoindex(each.interface)
                self._open[key] = former.pop(key) if key in former else await self._nursery.start(self._keep, each)
                found.append(self._open[key][0])
        for _, scope in former.values():
            scope.cancel()
        return found

    async def _keep(
        self, own: InterfaceAddress, task_status: trio.TaskStatus[tuple[InterfaceAddress, trio.CancelScope]]
    ) -> None:
        is_v4 = own.parsed.version == 4
        with ExitStack() as stack:
            udp = stack.enter_context(
                trio.socket.socket(socket.AF_INET if is_v4 else socket.AF_INET6, socket.SOCK_DGRAM)
            )
            bind_to_interface(udp, own.interface)
            await udp.bind(("", 0))  # a socket with an address gets no broadcasts
            if is_v4:
                # IPv4 has no scopes: with two cables, the port of `listen` would answer both over the first.
                tcp = stack.enter_context(listen_at(join_address(own.host, 0)))
                bind_to_interface(tcp, own.interface)
                own = replace(own, port=tcp.getsockname()[1])
            async with trio.open_nursery() as nursery:
                if is_v4:
                    nursery.start_soon(accept_forever, tcp, nursery, self._serve)
                task_status.started((replace(own, beacon_port=udp.getsockname()[1]), nursery.cancel_scope))
                await self._hear(udp, own.interface)

    async def _hear(self, sock: Socket, interface: str) -> None:
        with suppress(OSError):
            while True:
                data, source = await sock.recvfrom(BEACON_BYTES + 1)
                shown = self._expected.get((interface, source[0].partition("%")[0], data))
                if shown is not None and shown not in self._heard:
                    self._heard.add(shown)
                    self._on_news()

    def expect(self, candidates: Mapping[str, Iterable[Candidate]]) -> None:
        """Exchange beacons for the link-local ones of each site's candidates, and forget all others."""
        self._expected, self._outgoing = {}, []
        for site, found in candidates.items():
            certificate = self._identity.directory.site(site)
            local = [each for each in found if each.theirs.is_link_local]
            if certificate is None or not local:
                continue
            key = derive(agree(self._identity.key, certificate.public_key), b"", b"isthmus beacons 1")
            for each in local:
                ours, theirs = each
                self._expected[ours.interface, theirs.host, _beacon(key, site, theirs, ours)] = site, each
                self._outgoing.append((each, _beacon(key, self._identity.site, ours, theirs)))
        self._heard &= set(self._expected.values())

    def send(self) -> None:
        """Send each beacon once. Never waits."""
        for (ours, theirs), beacon in self._outgoing:
            is_v4 = ours.parsed.version == 4
            family = socket.AF_INET if is_v4 else socket.AF_INET6
            everybody = str(ours.parsed.network.broadcast_address) if is_v4 else "ff02::1"
            with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
                scope = () if is_v4 else (0, socket.if_nametoindex(ours.interface))
                sock.setblocking(False)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
                bind_to_interface(sock, ours.interface)
                sock.bind((ours.host, 0, *scope))
                sock.sendto(beacon, (everybody, theirs.beacon_port, *scope))

    def shown(self, site: str) -> set[tuple[str, str]]:
        """The (own interface, host) at which a site's beacons have arrived, since both have had those addresses."""
        return {(each.ours.interface, each.theirs.host) for sender, each in self._heard if sender == site}


def _beacon(key: bytes, sender: str, source: InterfaceAddress, target: InterfaceAddress) -> bytes:
    return hmac.digest(key, encode([sender, source.host, target.host, target.beacon_port]), "sha256")[:BEACON_BYTES]
