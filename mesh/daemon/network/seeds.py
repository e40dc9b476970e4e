"""Explains in the log why none of the addresses in `join` has answered.

Gossip does not answer unknown senders. The gRPC server at the same address does: its TLS shows a certificate, and an
authenticated call returns a reason, such as a revoked key or a wrong clock.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace

import trio

from mesh.common.address import split_address
from mesh.daemon.network.calls import RemotePeer
from mesh.daemon.trust.cluster import Cluster
from mesh.errors import MeshError
from mesh.identity.certificate import claimed
from mesh.rpc.client_bridge import unary
from mesh.rpc.credentials import of_account
from mesh.rpc.diagnosis import LOOK_S, Diagnosis, Responder, look, not_there
from mesh.rpc.errors import Unanswered
from mesh.wire.v1 import mesh_pb2

logger = logging.getLogger(__name__)

#: After this long without an answer the log says why. The peer keeps trying.
COMPLAINT_S = 5.0
#: How often the diagnosis is repeated. The reason is logged only if it has changed.
AGAIN_S = 60.0
#: The timeout of one call, which the peer answers from memory.
PING_S = 5.0


async def complain_while_alone(
    joined: Callable[[float], Awaitable[bool]],
    seeds: Iterable[str],
    cluster: Cluster | None,
    incompatible: Callable[[], Mapping[str, str]] = dict,
    proxy: str = "",
    *,
    reasons: dict[str, str] | None = None,
) -> None:
    """Log why the seeds do not answer, until there is contact with any member.

    `joined` and `incompatible` work as the methods of `Gossip` with these names. `reasons` has the present ones.
    """
    logged = {} if reasons is None else reasons
    wait_s = COMPLAINT_S
    while not await joined(wait_s):
        wait_s = AGAIN_S
        for seed in seeds:
            reason = incompatible().get(seed) or await reason_of(seed, cluster, proxy)
            if logged.get(seed) != reason:
                logged[seed] = reason
                logger.warning("%s; still trying", reason)
    logged.clear()


async def reason_of(seed: str, cluster: Cluster | None, proxy: str = "") -> str:
    """Diagnose why the peer at `seed` does not answer this peer's gossip, and return the reason."""
    found = await trio.to_thread.run_sync(look, seed, LOOK_S, proxy, abandon_on_cancel=True)
    absent = not_there(seed, found)
    if absent is not None:
        return str(absent) if type(absent) is not Unanswered else f"nobody answers at {seed} yet"
    try:
        return _of_strangers(seed, found, cluster) or await _of_a_member(seed, found, cluster, proxy)
    except MeshError as error:
        return f"the peer at {seed}: {error}"


def _of_strangers(seed: str, found: Diagnosis, cluster: Cluster | None) -> str | None:
    if found.answer is Responder.PLAIN:
        return None if cluster is None else f"the peer at {seed} has no identity: it is of no cluster, and this site is"
    names = claimed(found.certificate)
    if names is None:
        return f"what answers at {seed} is not a peer: it uses TLS under a certificate of its own"
    if cluster is None:
        return (
            f"the peer at {seed} is {names.site} of cluster {names.cluster}, and this site of none: it joins with what "
            f"`mesh invite` prints there"
        )
    return None


async def _of_a_member(seed: str, found: Diagnosis, cluster: Cluster | None, proxy: str) -> str:
    """Diagnose a seed that looks like a member, by an authenticated call. Raises that call's MeshError."""
    if cluster is not None:
        identity = cluster.identity
        member = identity.anchor.member(found.certificate, cluster.wall())
        if member.site == identity.site:
            return f"the peer at {seed} is this site itself: name another to join through"
        identity.directory.learn(member.der, cluster.wall())
        peer = RemotePeer(seed, replace(cluster.credentials(member.site), proxy=proxy))
    else:
        peer = RemotePeer(seed, await trio.to_thread.run_sync(of_account(seed)))
    try:
        if cluster is not None:
            await peer.ping(PING_S)
        else:
            await unary(peer, peer.stub.Status, mesh_pb2.StatusRequest(), "status", PING_S)
    finally:
        peer.close()
    port = split_address(seed)[1]
    return f"the peer at {seed} answers over TCP and not over UDP: is UDP port {port} open both ways?"
