"""What runs beside a ring while an epoch serves: its spares, the proposers of renewals, and its target."""

from __future__ import annotations

from contextlib import suppress

import trio

from mesh.daemon.owner.deployment.deploy import Deployment
from mesh.daemon.owner.deployment.detours import Detours, compare_transports
from mesh.daemon.owner.deployment.live_epoch import LiveEpoch
from mesh.daemon.owner.deployment.release import RingWorkers
from mesh.daemon.owner.deployment.standbys import Standbys
from mesh.daemon.owner.proposals.moves import Moves
from mesh.daemon.owner.proposals.renewals import complete_standbys, propose_paths, propose_standbys
from mesh.daemon.owner.proposals.ring_context import RingContext
from mesh.daemon.owner.rings.preparation import Preparation
from mesh.daemon.owner.rings.spares import MirrorHistory, Spares
from mesh.daemon.owner.timing import AGAIN_S
from mesh.errors import MeshError


class ServingEpoch:
    """Starts the tasks of the epoch `live` in `nursery`, whose end leaves the spares to the next epoch."""

    def __init__(
        self,
        context: RingContext,
        live: LiveEpoch,
        deployment: Deployment,
        nursery: trio.Nursery,
        *,
        moves: Moves,
        workers: RingWorkers,
        detours: Detours,
        mirrors: MirrorHistory,
    ) -> None:
        self._context, self._ring, self._live = context, context.ring, live
        self._standbys = standbys = Standbys(
            live.view,
            live.plan,
            live.ring,
            deployment.addresses,
            live.ring.dials,
            resumed=deployment.resumed,
            holdings=live.holdings,
        )
        self.spares = Spares(context.shared, live, standbys, mirrors, nursery, is_withheld=context.model().is_withheld)
        self.preparation = Preparation(
            context, live, standbys, spares=self.spares, moves=moves, workers=workers, nursery=nursery
        )
        self._has_standbys = trio.Event()
        nursery.start_soon(self._start_standbys)
        nursery.start_soon(self._start_mirrors)
        nursery.start_soon(propose_standbys, context, live, self._has_standbys)
        nursery.start_soon(propose_paths, context, live, detours)
        nursery.start_soon(compare_transports, live.view, detours.paths)
        nursery.start_soon(context.planning.drafts.fetch, context.model(), live.plan)

    async def _start_standbys(self) -> None:
        with trio.move_on_after(AGAIN_S):  # the request that a recovery waits for may have ended without a token
            await self._wait_recovered()
        await complete_standbys(self._context, self._live, self._standbys)
        self.spares.allow_standbys()
        with suppress(MeshError):  # the channels are opened after a loss then
            await self._standbys.bypass()
        self._has_standbys.set()

    async def _start_mirrors(self) -> None:
        await self._wait_recovered()
        self._context.shared.control.on_change()
        self.spares.allow_mirrors()

    async def _wait_recovered(self) -> None:
        """Wait until a request has its next token, or none waits for one. The spares' work would delay that."""
        while self._ring.recovery_log.ongoing is not None:
            await self._ring.changed()
