"""How a peer connects to others: its credentials, verifying keys at addresses, and a drill's delays and cuts."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import trio

from mesh.common.address import split_address
from mesh.config import PeerConfig
from mesh.daemon.host.places import ByAddress, dialled_beside
from mesh.daemon.network.calls import RemotePeer
from mesh.daemon.network.view import MeshView
from mesh.daemon.trust.account import LocalPeers
from mesh.daemon.trust.cluster import Cluster
from mesh.daemon.trust.guard import Caller
from mesh.daemon.trust.proven import VerifiedAddresses
from mesh.errors import PeerUnreachable
from mesh.rpc.credentials import Credentials
from mesh.rpc.diagnosis import Diagnosis, Responder, look
from mesh.rpc.proxy import split_ticket

#: The timeout of a gossip request over the reliable path (gRPC).
STREAM_S = 5.0
#: How long to wait for a machine to refuse a connection, which takes one round trip.
REFUSES_S = 1.0


class PeerDialer:
    """Opens authenticated connections to other peers. Most methods work only after `begin`.

    `proofs` makes this peer's credentials.
    """

    def __init__(self, config: PeerConfig, proofs: Cluster | LocalPeers) -> None:
        #: Emulated one-way delays in seconds, by address, for gossip.
        self.delays = ByAddress({address: rtt_ms / 2000.0 for address, rtt_ms in config.emulate.items()})
        #: The addresses that a drill makes unreachable.
        self.cut = ByAddress(config.cut)
        self.proven: VerifiedAddresses | None = None
        if isinstance(proofs, Cluster):
            self.proven = VerifiedAddresses(proofs.identity, wall=proofs.wall, look=self._look)
        self._proxy = config.proxy
        self._proofs = proofs
        self._begun: MeshView | None = None

    def _look(self, address: str) -> Diagnosis:
        if split_ticket(address)[0]:  # a member must not have us send `CONNECT` to a host of its choice
            return Diagnosis(Responder.NO_ROUTE, detail="it is not the address of a peer itself")
        return look(address, proxy=self._proxy)

    def begin(self, view: MeshView) -> None:
        """Attach the `MeshView`, which is built after this dialer. Other peers can be reached from now on."""
        self._begun = view

    @property
    def _view(self) -> MeshView:
        if self._begun is None:
            raise PeerUnreachable("this peer is still starting and reaches nobody yet")
        return self._begun

    def delay_s(self, site: str) -> float:
        """The emulated one-way network delay to a site, in seconds."""
        try:
            return self.delays.get(self._view.own_address(site))
        except PeerUnreachable:
            return 0.0

    def is_cut(self, site: str) -> bool:
        """Whether a drill (a simulated fault) has cut the network between this peer and a site."""
        return self._view.own_address(site) in self.cut

    async def exchange(self, address: str, site: str, data: bytes) -> bytes:
        """Send one gossip request over the reliable path (gRPC), and return the reply."""
        await trio.sleep(2 * self.delays.get(address))  # the same emulated round trip as for datagrams
        return await self._view.stream(site, address).gossip(data, STREAM_S)

    async def listener(self, site: str, address: bytes, *, may_relay: bool = True) -> bytes:
        """The address to dial for a worker's listener at `site`, after the site's key was verified at its host."""
        if (switch := await self._view.switch_for_data(site)) is not None:
            return switch.listener_address(site, address, "" if may_relay else site)
        if self.proven is not None:
            await self.proven.check(site, self._view.own_address(site))
        return await dialled_beside(self._view.own_address(site), address)

    async def refuses(self, site: str) -> bool:
        """Whether a site's machine refuses TCP connections to its peer's port, which means that the process is gone."""
        if self.is_cut(site) or self._proxy or self._view.switch_to(site) is not None:
            return False
        host, port = split_address(self._view.own_address(site))
        try:
            with trio.fail_after(REFUSES_S):
                stream = await trio.open_tcp_stream(host, port)
                await stream.aclose()
        except trio.TooSlowError, UnicodeError:  # UnicodeError: a host that is no name, such as "a..b"
            return False
        except OSError as error:
            tried = error.__cause__.exceptions if isinstance(error.__cause__, BaseExceptionGroup) else (error,)
            return all(isinstance(each, ConnectionRefusedError) for each in tried)
        return False

    def dial(self, site: str, at: str) -> RemotePeer:
        """Create the gRPC client for the peer of `site` at the address `at`."""
        is_switched = bool(split_ticket(at)[0]) and self._view.switch_to(site) is not None  # which checks keys itself
        check = None if self.proven is None or is_switched else partial(self.proven.check, site, at)
        return RemotePeer(at, self._credentials(site, at), check)

    def _credentials(self, site: str, at: str) -> Credentials:
        if isinstance(self._proofs, Cluster):
            return replace(self._proofs.credentials(site), proxy=self._proxy)
        return self._proofs.credentials(self._view.beyond(site, at))

    def passing_on(self, site: str, caller: Caller, proof: str) -> Credentials:
        """The credentials for forwarding a user's call to another site."""
        if isinstance(self._proofs, Cluster):
            return replace(self._proofs.passing_on(site, caller, proof), proxy=self._proxy, per_call=True)
        return self._proofs.passing_on(self._view.own_address(site))
