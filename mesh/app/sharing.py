"""Connects lending, usage and the guest port to a peer, and serves them as the gRPC service `Sharing`."""

from __future__ import annotations

import json
from dataclasses import asdict

from mesh.app.control_plane import ControlPlane
from mesh.config import PeerConfig
from mesh.daemon.services.server import CallContext
from mesh.daemon.sharing.guest_port import GuestPort
from mesh.daemon.sharing.lender import Lender, Sensors
from mesh.daemon.sharing.usage import UsageKeeper
from mesh.daemon.trust.guard import Guard
from mesh.errors import ConfigError
from mesh.gossip import Gossip
from mesh.wire.v1 import sharing_pb2 as pb
from mesh.wire.v1.mesh_pb2 import Document


class SharingServicer:
    """Implements the gRPC service `Sharing`. Start `lender.run` and `usage.run` in a nursery. Raises ConfigError."""

    def __init__(self, config: PeerConfig, gossip: Gossip, control: ControlPlane, guard: Guard) -> None:
        self._guard = guard
        self._peer = control.peer
        self.lender = Lender(config.data_dir, control.load, control.peer.give_way, Sensors())
        self.usage = UsageKeeper(
            config.site, config.data_dir, gossip, control.load, price_per_hour=control.power.price_per_hour
        )
        #: None at a peer that has no identity or serves no HTTP.
        self.guests: GuestPort | None = None
        control.peer.accountant.on_usage = self.usage.count
        control.peer.on_leave = self.usage.publish

    async def Lend(self, request: pb.LendRequest, context: CallContext) -> Document:
        """Change the terms of lending, and return them."""
        await self.lender.change(**{field.name: value for field, value in request.ListFields()})
        return Document(json=json.dumps({**asdict(self.lender.terms), **self._peer.pause_status()}))

    async def Usage(self, request: pb.UsageRequest, context: CallContext) -> Document:
        """Return tokens by user and device time by site, for each of the last days."""
        caller = self._guard.caller(context.invocation_metadata())
        return Document(json=json.dumps(self.usage.report(caller, request.days)))

    async def OpenGuestPort(self, request: pb.GuestPortRequest, context: CallContext) -> Document:
        """Open the guest port, and return its URL, its certificate, and whether it was open before."""
        if self.guests is None:
            raise ConfigError("guests need a site of a cluster (`mesh cluster create`) whose `http` is not off")
        was_open = self.guests.is_open
        return Document(json=json.dumps({**await self.guests.open(request.address), "was_open": was_open}))

    async def CloseGuestPort(self, request: pb.GuestPortRequest, context: CallContext) -> Document:
        """Close the guest port."""
        if self.guests is not None:
            await self.guests.close()
        return Document(json="{}")
