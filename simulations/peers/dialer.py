"""The dialer of a simulated peer: real credentials and checks of addresses, over the virtual network."""

from __future__ import annotations

from mesh.app.reaching import PeerDialer
from mesh.config import PeerConfig
from mesh.daemon.trust.guard import Caller
from mesh.rpc.credentials import Credentials
from mesh.rpc.diagnosis import Diagnosis, Responder
from simulations.peers.identities import Identities
from simulations.peers.virtual.calls import VirtualCredentials
from simulations.peers.virtual.network import PeerNetwork
from simulations.peers.virtual.process import VirtualProcess


class VirtualDialer(PeerDialer):
    """The `PeerDialer` of the peer that runs in `process`."""

    def __init__(
        self, config: PeerConfig, identities: Identities, network: PeerNetwork, process: VirtualProcess
    ) -> None:
        super().__init__(config, identities.clusters[config.site])
        self._identities, self._network, self._process = identities, network, process
        if network.routers:  # every pair is switched, and a switch checks keys itself
            self.proven = None

    def _look(self, address: str) -> Diagnosis:
        if not self._network.answers(self._process.place, address):
            return Diagnosis(Responder.NO_ROUTE)
        shown = self._identities.clusters[address.partition(":")[0]].identity.certificate
        return Diagnosis(Responder.TLS, certificate=shown.der)

    def _credentials(self, site: str, at: str) -> Credentials:
        return self._virtual(super()._credentials(site, at))

    def passing_on(self, site: str, caller: Caller, proof: str) -> Credentials:
        """The credentials for forwarding a user's call to another site."""
        return self._virtual(super().passing_on(site, caller, proof))

    def _virtual(self, real: Credentials) -> Credentials:
        return VirtualCredentials(self._network, self._process, lambda address: real.proof())
