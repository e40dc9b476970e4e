"""Announces a site by mDNS in its local networks, and searches there for lost members."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import trio

from mesh.common.address import split_address
from mesh.common.backoff import Backoff
from mesh.daemon.lan.interfaces import lan_interfaces
from mesh.daemon.lan.mdns import MulticastDns
from mesh.errors import MeshError
from mesh.gossip import Member
from mesh.identity.limit import NewTargetLimit

logger = logging.getLogger(__name__)

#: How often the machine's addresses and the members are checked.
CHECK_S: Final = 1.0
#: The pause between two searches doubles up to this, while the same members are missing.
LONGEST_PAUSE_S: Final = 60.0
#: The timeout of the TLS handshake with a machine of the same network.
PROVE_S: Final = 5.0
#: Rate limits of new addresses that are tried, as (per second, burst), for one host and for all. Anybody in the network
#: can announce one.
NEW_ADDRESSES: Final = (1 / 60, 12.0), (1.0, 256.0)


class LanDiscovery:
    """Runs mDNS for the peer of `site`, which listens at the numeric `address`. On loopback it opens no socket.

    `site_at(address)` returns the member whose key answers there, or raises MeshError. `join` is called only with
    addresses that passed this check. `excluded` are patterns of interfaces to stay off.
    """

    def __init__(
        self,
        cluster_id: bytes,
        site: str,
        address: str,
        *,
        members: Callable[[], Iterable[Member]],
        site_at: Callable[[str], Awaitable[str]],
        join: Callable[[list[str]], None],
        excluded: tuple[str, ...] = (),
    ) -> None:
        self._excluded = excluded
        self._cluster_id, self._site = cluster_id, site
        self._host, self._port = split_address(address)
        self._members, self._site_at, self._join = members, site_at, join
        self._new_addresses = NewTargetLimit(*NEW_ADDRESSES)

    async def run(self) -> None:
        """Announce this site and search for members by mDNS, until cancelled. Restarts when the machine's addresses
        change.
        """
        while True:
            interfaces = lan_interfaces(self._host, self._excluded)
            async with trio.open_nursery() as nursery:
                if interfaces:
                    nursery.start_soon(self._serve, lambda: MulticastDns(self._cluster_id, interfaces))  # noqa: B023
                # Systems have no common event for it.
                while lan_interfaces(self._host, self._excluded) == interfaces:  # noqa: ASYNC110
                    await trio.sleep(CHECK_S)
                nursery.cancel_scope.cancel()

    async def _serve(self, open_mdns: Callable[[], MulticastDns]) -> None:
        warned = False
        while True:
            try:
                mdns = await trio.to_thread.run_sync(open_mdns)
                try:
                    await trio.to_thread.run_sync(mdns.announce, self._site, self._port)
                    await self._search(mdns)
                finally:
                    with trio.CancelScope(shield=True):
                        await trio.to_thread.run_sync(mdns.close)
            except OSError as error:
                if not warned:
                    logger.warning("mDNS does not work here (%s): members are found by their addresses only", error)
                warned = True
            await trio.sleep(LONGEST_PAUSE_S)

    async def _search(self, mdns: MulticastDns) -> None:
        """Search with back-off while this site is alone or a member is dead. A membership change resets the
        back-off.
        """
        before: dict[str, str] = {}
        pauses, due_s = Backoff(2 * CHECK_S, LONGEST_PAUSE_S), 0.0
        while True:
            states = {member.site: str(member.state) for member in self._members()}
            if states != before:
                before, due_s = states, 0.0
                pauses.reset()
            present = {site for site, state in states.items() if state in ("alive", "suspect")} | {self._site}
            if (len(present) == 1 or "dead" in states.values()) and trio.current_time() >= due_s:
                found = await trio.to_thread.run_sync(mdns.search, present, abandon_on_cancel=True)
                async with trio.open_nursery() as nursery:
                    for address in found:
                        nursery.start_soon(self._try, address)
                due_s = trio.current_time() + pauses.next_s()
            await trio.sleep(CHECK_S)

    async def _try(self, address: str) -> None:
        if not self._new_addresses.allows(*split_address(address), trio.current_time()):
            return
        try:
            with trio.fail_after(PROVE_S):
                site = await self._site_at(address)
        except (MeshError, trio.TooSlowError) as error:
            logger.debug("mDNS named %s, where no member answers: %s", address, error)
            return
        logger.info("found %s at %s by mDNS", site, address)
        self._join([address])
