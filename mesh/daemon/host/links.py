"""How this site's workers reach their neighbours: addresses, emulated delays, and which channels are encrypted."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from mesh.daemon.host.places import Listener, anywhere, inside, no_bridge, refusal
from mesh.errors import MeshError, PeerUnreachable, WorkerError
from mesh.wire.v1 import peer_pb2
from transport.place import BindAddress


@dataclass(frozen=True, kw_only=True)
class WorkerLinks:
    """The network as the workers of `site` need it. A callback's first argument is another site, unless it says so."""

    site: str
    #: The one-way latency that this site emulates, and whether its configuration cuts the link.
    delay_s: Callable[[str], float]
    cut: Callable[[str], bool] = lambda site: False
    #: See `PeerCalls.measure`.
    measure: Callable[[str, Sequence[str]], Awaitable[str]]
    #: Opens a relay for a request and its caller.
    relay: Callable[[peer_pb2.RelayRequest, str], Awaitable[peer_pb2.RelayReply]]
    #: The worker ports that a site publishes.
    ports: Callable[[str], str] = lambda site: ""
    #: The settings `seal` and `trusted_fabric`.
    seal_inside: bool = True
    trusts_fabric: Callable[[str], bool] = lambda site: False
    #: Returns the address to dial for a worker's listener. `refusal` tests such an address.
    listener: Listener = anywhere
    refusal: Callable[[bytes], Awaitable[str]] = refusal
    #: Replaces `listener` for a channel that the NAT switch opens, through the relay that is its last argument.
    switched: Callable[[str, bytes, str], Awaitable[bytes]] = lambda site, address, via: anywhere(site, address)
    #: See `Switching`.
    bridge: Callable[[str], Awaitable[str]] = no_bridge

    async def complete(self, neighbour: peer_pb2.Neighbour, place: Callable[[str], BindAddress]) -> None:
        """Fill in what this site decides of a channel. `place(device)` is where a worker of this site listens.

        The sites, never the job's owner, decide whether frames are encrypted: `seal` applies inside a site, and the
        `trusted_fabric` of both sites applies to UCX between them. Raises PeerUnreachable and WorkerError.
        """
        site, _, device = neighbour.name.partition("/")
        if not neighbour.via:
            neighbour.delay_s = self.delay_s(site)
            if self.cut(site):
                raise PeerUnreachable(f"{self.site} does not reach {neighbour.name} (cut in its configuration)")
        own = site == self.site
        if own:
            neighbour.address = inside(neighbour.address, place(device))
        elif neighbour.address and neighbour.switched:
            neighbour.address = await self.switched(site, neighbour.address, neighbour.via)
        elif neighbour.address:
            neighbour.address = await self.listener(neighbour.via or site, neighbour.address)
        trusted = not self.seal_inside if own else neighbour.backend == "ucx" and self.trusts_fabric(site)
        if trusted:
            neighbour.seal = False
        elif not neighbour.seal:
            raise WorkerError(
                f"{self.site} encrypts what it sends to {neighbour.name}: only a site's own shards may exchange "
                "messages unencrypted, if its `seal` is off"
            )

    async def reach(self, site: str, address: bytes) -> str:
        """Test whether this site can connect to a worker of `site`. Returns the reason for a failure, or ""."""
        if self.cut(site):
            return f"{self.site} does not reach {site} (cut in its configuration)"
        if not address:
            return await self.bridge(site)
        try:
            why = await self.refusal(await self.listener(site, address))
        except MeshError as error:
            return str(error)
        ports = self.ports(site)
        opened = f"its worker_ports {ports}" if ports else "any port of it, or give it worker_ports"
        return f"{why}: open {opened} to {self.site}" if why else ""
