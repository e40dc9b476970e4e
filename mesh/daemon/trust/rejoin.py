"""Lets a site rejoin after it was offline during a rotation of the gossip keys.

The other sites have dropped its keys and it lacks theirs, so gossip alone cannot bring it back. A site with no live
members therefore requests the current keys from the members it knew, over TLS, which needs no gossip keys.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, Protocol

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.trust.cluster import ASK_S, Cluster, ClusterGossip, Keeper
from mesh.daemon.trust.proven import VerifiedAddresses
from mesh.errors import MeshError
from mesh.identity.errors import says_revoked

logger = logging.getLogger(__name__)

#: The first and the longest back-off between requests. Gossip alone finds the other sites within a second.
FIRST_S, LONGEST_S = 2.0, 60.0
#: Addresses that are tried each time, of perhaps a thousand.
TRIED: Final = 8


class RejoinGossip(ClusterGossip, Protocol):
    """The methods of `mesh.gossip.shell.Gossip` that `rejoin` needs to list known members and contact them."""

    def known(self) -> Any: ...
    def join(self, addresses: Iterable[str]) -> None: ...


async def rejoin(
    cluster: Cluster,
    gossip: RejoinGossip,
    seeds: Collection[str],
    proven: VerifiedAddresses,
    dial: Callable[[str, str], Keeper],
) -> None:
    """Request the gossip keys from known peers while this site is alone or sees unknown keys. Runs until cancelled.

    `seeds` are the configured addresses to join through. `dial(site, address)` returns a client for that site's peer.
    """
    own, backoff = cluster.identity.site, Backoff(FIRST_S, LONGEST_S)
    logged: dict[str, str] = {}
    while True:
        await trio.sleep(backoff.next_s())
        behind, cluster.behind = cluster.behind, ""
        alone = all(member.site == own or member.state not in ("alive", "suspect") for member in gossip.members())
        cluster.is_shut_out &= alone
        if not alone and not behind:
            backoff.reset()
            continue
        known = {*seeds, *(each.address for each in gossip.known() if each.site != own)}
        # A datagram's source address can be spoofed, so unknown addresses are not contacted.
        places = [behind] if behind in known else []
        if alone:
            places += random.sample(sorted(known), min(TRIED, len(known)))
        for address in places:
            try:
                with trio.fail_after(ASK_S):
                    site = await proven.site_at(address)
                    if site == own:
                        continue
                    handover = await dial(site, address).keys(0)
                if cluster.take_keys(handover, site, gossip):
                    gossip.join([address])
                    backoff.reset()
                break
            except (MeshError, trio.TooSlowError) as error:
                cluster.is_shut_out |= alone and says_revoked(error, own)
                if logged.get(address) != str(error):
                    logged[address] = str(error)
                    logger.info("no gossip keys from %s: %s", address, error)
