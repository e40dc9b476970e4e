"""Finds out whether other sites can connect to this one, by asking a member to dial it back (`Peer/DialBack`).

The same call starts the member's switch if the dial-back fails, or if the caller names no address.
"""

from __future__ import annotations

import random
import socket
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from mesh.common.address import join_address, outbound_site, split_address
from mesh.common.backoff import Backoff
from mesh.config import is_loopback
from mesh.daemon.host.places import resolved
from mesh.daemon.lan.interfaces import is_private
from mesh.daemon.network.calls import RemotePeer
from mesh.daemon.network.nat.paths import OutboundCause
from mesh.daemon.network.nat.settings import SwitchSettings
from mesh.daemon.network.nat.sockets import host_of, is_dialable, is_numeric
from mesh.errors import IdentityError, MeshError, PeerUnreachable, RequestError
from mesh.gossip import Gossip
from mesh.gossip.distances import LINKS
from mesh.gossip.links import read
from mesh.identity.limit import Limit
from mesh.rpc.credentials import Credentials
from mesh.rpc.diagnosis import Diagnosis, Responder, look, meet
from mesh.rpc.forwarder import forwarded
from mesh.rpc.proxy import split_ticket
from mesh.version import RELEASE_KEY

#: How long a dial-back waits: a lost SYN is sent again after a second.
DIAL_BACK_S: Final = 1.5
#: Rate limits of dial-backs, as (per second, burst), for one site and for all. As in `mesh.daemon.trust.proven`.
DIAL_BACKS: Final = (1 / 60, 12.0), (10.0, 1000.0)
#: Members that are asked at once, of perhaps a thousand.
MAX_CONCURRENT_CHECKS: Final = 4
#: The first and the longest back-off while no member answers.
FIRST_PAUSE_S, LONGEST_PAUSE_S = 1.0, 30.0
#: Gossip over UDP finds a member within a second, or within four if it needs new gossip keys first.
UDP_S: Final = 6.0
#: A member that reports this site as unreachable is asked for a dial-back at most this often.
RECHECK_S: Final = 600.0


class ReachabilityCheck:
    """Finds out whether a site accepts incoming connections, by having another peer dial it back.

    Implements both sides of `Peer/DialBack`. `credentials(site)` authenticate this peer to a site.
    """

    def __init__(self, settings: SwitchSettings, credentials: Callable[[str], Credentials]) -> None:
        self._settings = settings
        self._credentials = credentials
        self._limit = Limit(*DIAL_BACKS)
        self._threads = trio.CapacityLimiter(16)
        self._configured_seeds = settings.seeds
        #: The address at which each site has answered.
        self._met: dict[str, str] = {}
        #: The address of each of those sites that `_is_beside_one` has tried last.
        self._tried: dict[str, str] = {}

    async def dial_back(self, site: str, address: str) -> str:
        """Dial `address` and check that `site` answers there. Returns why not, or "". Raises RequestError."""
        try:
            host = host_of(address)
        except ValueError as error:
            raise RequestError(f"address: {error}") from None
        # The same words for every failure, so that the caller learns nothing about this site's network.
        why = f"{self._settings.site} does not reach it at {address}"
        if "@" in host or (is_numeric(host) and not is_dialable(address)):
            return why
        if not self._limit.allows(site, trio.current_time()):
            raise RequestError(f"{site} was dialled back many times: ask later")
        looking = partial(_look_if_dialable, address, self._settings.proxy)
        found = await trio.to_thread.run_sync(looking, abandon_on_cancel=True, limiter=self._threads)
        with suppress(IdentityError):
            anchor = self._settings.identity.anchor
            if found.answer is Responder.TLS and anchor.member(found.certificate, self._settings.wall()).site == site:
                return ""
        return why

    async def ask(self, member: str, address: str = "", site: str = "") -> str:
        """Ask the peer at the address `member` to dial `address` back. If `site` is given, the peer must be that
        site's.

        Returns why the dial-back failed, or an empty string. Raises MeshError.
        """
        identity, proxy = self._settings.identity, self._settings.proxy
        if split_ticket(member)[0]:
            raise PeerUnreachable(f"{member} is not the address of a peer itself")
        meeting = partial(meet, member, identity.anchor, proxy=proxy)
        found, _ = await trio.to_thread.run_sync(meeting, abandon_on_cancel=True, limiter=self._threads)
        if found.site == identity.site or site not in ("", found.site):
            raise PeerUnreachable(f"the peer at {member} is {found.site}")
        identity.directory.learn(found.der, self._settings.wall())
        self._met[found.site] = member
        peer = RemotePeer(member, replace(self._credentials(found.site), at=forwarded(member, proxy)))
        try:
            return await peer.dial_back(address)
        finally:
            peer.close()

    async def remote_members(self, gossip: Gossip) -> list[str]:
        """The addresses of peers to ask for a dial-back: the seeds, then a few known members.

        Only peers that accept connections and run on other machines are included.
        """
        known = [each.address for each in gossip.known() if each.site != self._settings.site]
        listed = dict.fromkeys([*self._settings.seeds, *random.sample(known, min(MAX_CONCURRENT_CHECKS, len(known)))])
        listed.pop(self._settings.advertise, None)
        return [each for each in listed if not outbound_site(each) and not await _is_loopback(each)]

    async def find_cause(self, gossip: Gossip, on_open: Callable[[], None]) -> OutboundCause:
        """Wait until the site turns out to be outbound-only, and return why.

        `on_open()` is called when the first members have dialled back successfully, or when none has answered.
        """
        backoff, has_joined = Backoff(FIRST_PAUSE_S, LONGEST_PAUSE_S), False
        is_local = await _is_loopback(self._settings.advertise)
        while True:
            members = await self.remote_members(gossip)
            why = await _first([partial(self.ask if is_local else self._verdict, each) for each in members])
            if why is not None and (is_local or why):
                return OutboundCause.LOOPBACK if is_local else OutboundCause.UNREACHABLE
            on_open()
            if why is not None and not await gossip.joined(UDP_S):
                return OutboundCause.UDP
            if why is not None or has_joined:
                break
            has_joined = await gossip.joined(backoff.next_s())  # then a member is up, which is asked once more
        if is_local:
            await trio.sleep_forever()
        return await self._until_missed(gossip)

    async def _verdict(self, member: str, site: str = "") -> str:
        """Have the advertised address dialled back, as by `ask`. Raises PeerUnreachable if `member` cannot judge it.

        That is one who has come in by a side door. It turns outbound-only itself, and this site stays open for others.
        """
        advertise = self._settings.advertise
        why = await self.ask(member, advertise, site)
        if why and await _is_side_door(member, advertise):
            is_guest = [seed for seed in self._configured_seeds if await _is_side_door(seed, advertise)]
            if not is_guest:
                raise PeerUnreachable(why)
        return why

    async def _is_beside_one(self, gossip: Gossip) -> bool:
        """Whether a member answers this site at a side door, and not at the address that it advertises."""
        for site, at in list(self._met.items()):
            member = gossip.member(site)
            if member is None or outbound_site(member.address) or member.address in (at, self._tried.get(site)):
                continue
            self._tried[site] = member.address
            with suppress(RequestError):
                is_missed = await _is_side_door(at, member.address) and await self.dial_back(site, member.address)
                if is_missed and not await self.dial_back(site, at):
                    return True
        return False

    async def _until_missed(self, gossip: Gossip) -> OutboundCause:
        """Return when a member that this site can call cannot call it, such as the first one outside its LAN.

        Also returns when this site cannot call a member where the others do.
        """
        checked_s: dict[str, float] = {}
        with gossip.events(LINKS) as events:
            if await self._is_beside_one(gossip):
                return OutboundCause.BESIDE
            async for event in events:
                if await self._is_beside_one(gossip):
                    return OutboundCause.BESIDE
                member = gossip.member(event.site)
                if event.kind != "updated" or member is None or outbound_site(member.address):
                    continue
                report = read(gossip.entry(event.site, LINKS)).get(self._settings.site)
                is_due = trio.current_time() - checked_s.get(event.site, -RECHECK_S) >= RECHECK_S
                if report is not None and report.cut and is_due and gossip.entry(event.site, RELEASE_KEY) is not None:
                    checked_s[event.site] = trio.current_time()
                    with suppress(MeshError):
                        if await self._verdict(member.address, event.site):
                            return OutboundCause.UNREACHABLE
        return await trio.sleep_forever()


def _look_if_dialable(address: str, proxy: str) -> Diagnosis:
    """Probe what answers at `address`, as `look` does, but skip every IP address that is not safe to dial. Blocks."""
    host, port = split_address(address)
    found, end_s = Diagnosis(Responder.UNRESOLVED), time.monotonic() + DIAL_BACK_S
    try:
        places = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, ValueError):
        return look(address, DIAL_BACK_S, proxy) if proxy else found  # perhaps only the proxy resolves names
    # The checked IP address is dialled and not the name, which could resolve differently a second time.
    for numeric in filter(is_dialable, (join_address(str(each[4][0]), port) for each in places)):
        found = look(numeric, max(0.1, end_s - time.monotonic()), proxy)
        if found.answer in (Responder.TLS, Responder.PLAIN):
            break
    return found


async def _is_side_door(address: str, advertised: str) -> bool:
    """Whether a machine in the network of `address` may fail to reach an `advertised` address that is right.

    It may lack that IP version, or be behind the router that forwards the address for outsiders only.
    """
    try:
        near, far = await resolved(host_of(address)), await resolved(host_of(advertised))
    except (PeerUnreachable, ValueError):
        return False
    return all(
        (":" in one) != (":" in other) or (is_private(one) and not is_private(other)) for one in near for other in far
    )


async def _is_loopback(address: str) -> bool:
    return await trio.to_thread.run_sync(is_loopback, host_of(address), abandon_on_cancel=True)


async def _first(calls: Iterable[Callable[[], Awaitable[str]]]) -> str | None:
    """Run calls concurrently and return the first result; None if all raise MeshError."""
    results: list[str] = []

    async def one(call: Callable[[], Awaitable[str]]) -> None:
        with suppress(MeshError):
            results.append(await call())
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(one, call)
    return next(iter(results), None)
