"""Tests whether other sites can connect to this one, by asking a member to dial it back (`Peer/DialBack`).

The same call starts the member's switch if the dial-back fails, or if the caller names no address.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Final

import trio

from mesh.common.address import join_address, outbound_site, split_address
from mesh.common.resolver import RESOLVER
from mesh.config import is_loopback
from mesh.daemon.host.places import resolved
from mesh.daemon.lan.interfaces import is_private
from mesh.daemon.network.calls import RemotePeer
from mesh.daemon.network.nat.settings import SwitchSettings
from mesh.daemon.network.nat.sockets import host_of, is_dialable, is_numeric
from mesh.errors import IdentityError, MeshError, PeerUnreachable, RequestError
from mesh.gossip import Gossip
from mesh.identity.limit import Limit, NewTargetLimit
from mesh.rpc.credentials import Credentials
from mesh.rpc.diagnosis import Diagnosis, Responder, look, meet
from mesh.rpc.forwarder import forwarded
from mesh.rpc.patience import MAX_RTT_S
from mesh.rpc.proxy import split_ticket

#: How long a dial-back waits, plus two round trips: a lost SYN is sent again after a second.
DIAL_BACK_S: Final = 1.5
#: Rate limits of dial-backs, as (per second, burst), for one site and for all. The first is for new addresses, as in
#: `mesh.daemon.trust.proven`, and the second for any.
NEW_DIAL_BACKS: Final = (1 / 60, 12.0), (10.0, 1000.0)
DIAL_BACKS: Final = (1 / 5, 24.0), (50.0, 1000.0)
#: The addresses of one name that are dialled, one after the other.
MAX_ADDRESSES: Final = 3
#: Members that are asked at once, of perhaps a thousand.
MAX_CONCURRENT_CHECKS: Final = 4


class ReachabilityCheck:
    """Finds out whether a site accepts incoming connections, by having another peer dial it back.

    Implements both sides of `Peer/DialBack`. `credentials(site)` authenticate this peer to a site.
    """

    def __init__(self, settings: SwitchSettings, credentials: Callable[[str], Credentials]) -> None:
        self._settings = settings
        self._credentials = credentials
        self._limit = Limit(*DIAL_BACKS)
        self._new_addresses = NewTargetLimit(*NEW_DIAL_BACKS)
        self._threads = trio.CapacityLimiter(16)
        self._configured_seeds = settings.seeds
        #: The address at which each site has last answered.
        self._met: dict[str, str] = {}

    async def dial_back(self, site: str, address: str, rtt_s: float = 0.0) -> str:
        """Dial `address` and check that `site` answers there. Returns why not, or "". Raises RequestError.

        `rtt_s` is the round trip to that site, if it is known.
        """
        try:
            host = host_of(address)
        except ValueError as error:
            raise RequestError(f"address: {error}") from None
        # The same words for every failure, so that the caller learns nothing about this site's network.
        why = f"{self._settings.site} does not reach it at {address}"
        if "@" in host or (is_numeric(host) and not is_dialable(address)):
            return why
        now = trio.current_time()
        if not (self._limit.allows(site, now) and self._new_addresses.allows(site, address, now)):
            raise RequestError(f"{site} was dialled back many times: ask later")
        looking = partial(_look_if_dialable, address, self._settings.proxy, DIAL_BACK_S + 2 * min(rtt_s, MAX_RTT_S))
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
        return (await self._ask(member, address, site))[1]

    async def _ask(self, member: str, address: str, site: str) -> tuple[str, str]:
        """Do the work of `ask`. Returns the site that answered, and the result of `ask`."""
        identity, proxy = self._settings.identity, self._settings.proxy
        if split_ticket(member)[0]:
            raise PeerUnreachable(f"{member} is not the address of a peer itself")
        meeting = partial(meet, member, identity.anchor, proxy=proxy)
        found, diagnosis = await trio.to_thread.run_sync(meeting, abandon_on_cancel=True, limiter=self._threads)
        if found.site == identity.site or site not in ("", found.site):
            raise PeerUnreachable(f"the peer at {member} is {found.site}")
        identity.directory.learn(found.der, self._settings.wall())
        self._met[found.site] = member
        credentials = replace(self._credentials(found.site), at=forwarded(member, proxy))
        peer = RemotePeer(member, credentials, rtt_s=diagnosis.rtt_s)
        try:
            return found.site, await peer.dial_back(address)
        finally:
            peer.close()

    async def remote_members(self, gossip: Gossip) -> list[str]:
        """The addresses of peers to ask for a dial-back: the seeds, then a few known members.

        Only peers that accept connections and run on other machines are included.
        """
        known = [each.address for each in gossip.known() if each.site != self._settings.site and each.state != "left"]
        known = [address for address in known if not outbound_site(address)]
        listed = dict.fromkeys([*self._settings.seeds, *random.sample(known, min(MAX_CONCURRENT_CHECKS, len(known)))])
        listed.pop(self._settings.advertise, None)
        return [each for each in listed if not outbound_site(each) and not await _is_loopback(each)]

    async def is_local(self) -> bool:
        """Whether only this machine can dial the advertised address.

        A name of a peer that listens beyond loopback does not count: Debian maps a machine's own name to 127.0.1.1.
        """
        host = host_of(self._settings.advertise)
        may_be_local = is_numeric(host) or host.lower() == "localhost" or is_loopback(self._settings.host)
        return may_be_local and await _is_loopback(self._settings.advertise)

    async def first_verdict(self, gossip: Gossip) -> str | None:
        """Ask the `remote_members` for a dial-back. Returns the first result, as `ask` does; None if there is none."""
        is_local = await self.is_local()

        async def why_not(member: str) -> str:
            return await self.ask(member) if is_local else (await self.verdict(member))[1]

        return await _first([partial(why_not, member) for member in await self.remote_members(gossip)])

    async def verdict(self, member: str, site: str = "") -> tuple[str, str]:
        """Have the advertised address dialled back. Returns the site that tried, and why it failed or "".

        Raises MeshError, also if `member` cannot judge the address. That is one who has come in by a side door. It
        turns outbound-only itself, and this site stays open for others.
        """
        advertise = self._settings.advertise
        if await _is_loopback(member):
            raise PeerUnreachable(f"the peer at {member} runs on this machine")
        site, why = await self._ask(member, advertise, site)
        if why and await _is_side_door(member, advertise):
            is_guest = [seed for seed in self._configured_seeds if await _is_side_door(seed, advertise)]
            if not is_guest:
                raise PeerUnreachable(why)
        return site, why

    async def is_beside(self, gossip: Gossip) -> bool:
        """Whether a member answers this site at a side door, and not at the address that it advertises."""
        for site, at in list(self._met.items()):
            member = gossip.member(site)
            if member is None or outbound_site(member.address) or member.address == at:
                continue
            with suppress(RequestError):
                is_missed = await _is_side_door(at, member.address) and await self.dial_back(site, member.address)
                if is_missed and not await self.dial_back(site, at):
                    return True
        return False


def _look_if_dialable(address: str, proxy: str, timeout_s: float) -> Diagnosis:
    """Probe what answers at `address`, as `look` does, but skip every IP address that is not safe to dial. Blocks."""
    host, port = split_address(address)
    found = Diagnosis(Responder.UNRESOLVED)
    try:
        endpoints = RESOLVER.resolve(host)
    except OSError:
        return look(address, timeout_s, proxy) if proxy else found  # perhaps only the proxy resolves names
    # The checked IP address is dialled and not the name, which could resolve differently a second time.
    addresses = (join_address(str(endpoint.address[0]), port) for endpoint in endpoints)
    for numeric in islice(filter(is_dialable, addresses), MAX_ADDRESSES):
        found = look(numeric, timeout_s, proxy)
        if found.answer in (Responder.TLS, Responder.PLAIN):
            break
    return found


async def _is_side_door(address: str, advertised: str) -> bool:
    """Whether a machine in the network of `address` may fail to reach an `advertised` address that is right.

    It may lack that IP version, or be behind the router that forwards the address for outsiders only.
    """
    try:
        near, far = await resolved(host_of(address)), await resolved(host_of(advertised))
    except PeerUnreachable, ValueError:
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
