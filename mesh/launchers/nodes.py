"""Keeps a site supplied with nodes: requests a gang from the launcher, and another whenever one ends."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final

import trio

from mesh.common.backoff import Backoff
from mesh.daemon.host.machine import Machine
from mesh.devices.local import LocalDevice
from mesh.errors import MeshError, WorkerError
from mesh.launchers.contract import SILENCE_S, Launcher, NodeInvitation
from mesh.launchers.line import NodeConnection
from mesh.launchers.remote import RemoteNode
from transport import Acceptor, TransportError, TransportTimeout, open_fabric
from transport.channels.trio_shell import Driver, open_driver
from transport.place import BindAddress

logger = logging.getLogger(__name__)

#: The back-off before the next gang, and its max. It doubles with each gang that ends before it was usable.
PAUSE_S, MOST_PAUSE_S = 5.0, 600.0
#: The timeout for a node to report its devices. It measures them before it connects.
MEET_S: Final = 30.0
#: The timeout of one accept, which is repeated: nodes may be queued for days.
WAIT_S: Final = 3600.0
#: How long the scheduler may take to end a gang.
STOP_S: Final = 30.0


class Nodes:
    """The manager of a site's cluster nodes. It requests them as one gang, and a new gang whenever that one ends."""

    def __init__(
        self,
        engine: Launcher,
        count: int,
        entry: NodeInvitation,
    ) -> None:
        """Set up for gangs of `count` nodes from the launcher `engine`.

        `entry` is the template of the nodes' invitation: each gang gets its own address, key and name.
        """
        #: False if the site has no nodes, or the scheduler will stop them soon.
        self.staying = False
        self._engine = engine
        self._count = count
        self._entry = entry
        self._on_change: Callable[[], None]
        self._idle: Callable[[], Awaitable[None]]
        self._nodes: dict[str, RemoteNode] = {}
        #: Set while the site wants nodes, and the scope in which it keeps them.
        self._wanted, self._keeping = trio.Event(), trio.CancelScope()
        self._wanted.set()

    def __iter__(self) -> Iterator[RemoteNode]:
        """The nodes that the site has now."""
        return iter(self._nodes.values())

    @property
    def devices(self) -> list[LocalDevice]:
        """The devices of all current nodes."""
        return [local for node in self for local in node.devices]

    def machine(self, device: str) -> Machine:
        """Return the machine that has a device. Raises WorkerError if its node is gone."""
        node = self._nodes.get(device.partition("-")[0])
        if node is None:
            raise WorkerError(f"{device}: its node is gone")
        return node.machine

    def announce_leaving(self) -> None:
        """Have jobs and tasks move away from the present nodes."""
        self.staying = False
        self._on_change()

    def want(self, wanted: bool) -> None:
        """Ask for nodes again, or give them back and ask for none."""
        if wanted:
            self._wanted.set()
        elif self._wanted.is_set():
            self._wanted = trio.Event()
            self._keeping.cancel()

    async def run(
        self, place: BindAddress, *, on_change: Callable[[], None], idle: Callable[[], Awaitable[None]]
    ) -> None:
        """Keep a gang of nodes running until cancelled. The nodes connect to `place`.

        `on_change` is called when devices appear, are about to be lost, and are lost. `idle` waits until nothing uses
        them.
        """
        self._on_change, self._idle = on_change, idle
        fabric = open_fabric("tcp")
        acceptor = Acceptor(fabric, fabric.listen(place))
        try:
            async with open_driver(fabric) as driver:
                while True:
                    await self._wanted.wait()
                    with trio.CancelScope() as self._keeping:
                        if self._wanted.is_set():
                            await self._keep(driver, acceptor)
        finally:
            acceptor.close()
            fabric.close()

    async def _keep(self, driver: Driver, acceptor: Acceptor) -> None:
        pauses = Backoff(PAUSE_S, MOST_PAUSE_S)
        while True:
            served, why = await self._gang(driver, acceptor)
            if served:
                pauses.reset()
            pause_s = pauses.next_s()
            logger.warning("this site has no nodes: %s; it asks for others in %g s", why, pause_s)
            await trio.sleep(pause_s)

    async def _gang(self, driver: Driver, acceptor: Acceptor) -> tuple[bool, str]:
        """Request one gang of nodes and manage it until it ends. Returns whether it became usable, and why it ended."""
        key, name = secrets.token_bytes(32), secrets.token_hex(4)
        entry = self._entry._replace(address=acceptor.address, key=key, gang=name)
        ranks = {entry.hello(rank): rank for rank in range(self._count)}
        for hello, rank in ranks.items():
            acceptor.expect(hello, name=f"node {rank}", key=key, silence_s=SILENCE_S)
        served, why = False, ""

        async def until_over(step: Callable[[], Awaitable[str]]) -> None:
            nonlocal why
            why = await step() or why
            nursery.cancel_scope.cancel()

        try:
            await self._engine.start(self._count, entry)
            logger.info("asked for %d nodes", self._count)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(until_over, self._engine.watch)
                nodes = await self._met(driver, acceptor, ranks)
                for node in nodes:
                    nursery.start_soon(until_over, node.run)
                    nursery.start_soon(until_over, partial(self._left, node))
                self._nodes = {node.name: node for node in nodes}
                served = self.staying = True
                logger.info("%d nodes are there: %s", len(nodes), ", ".join(each.device.name for each in self.devices))
                self._on_change()
        except (MeshError, TransportError) as error:
            why = str(error)
        finally:
            for hello in ranks:
                acceptor.forget(hello)
            self._nodes, self.staying = {}, False
            self._on_change()
            with trio.move_on_after(STOP_S, shield=True):
                await self._engine.stop()
        return served, why

    async def _met(self, driver: Driver, acceptor: Acceptor, ranks: dict[bytes, int]) -> list[RemoteNode]:
        """Wait until all nodes have connected and reported their devices. Raises TransportError, WorkerError."""
        nodes: list[RemoteNode] = []
        while len(nodes) < len(ranks):
            try:
                made = await driver.accept(acceptor, WAIT_S)
            except TransportTimeout:
                continue
            for hello, channel in made:
                node = RemoteNode(ranks[hello], NodeConnection(driver, channel), self._entry.ports)
                await node.meet(MEET_S)
                nodes.append(node)
        return nodes

    async def _left(self, node: RemoteNode) -> str:
        """Wait for a node's termination warning, then for the jobs to move away. Returns why the gang ends."""
        await node.leaving.wait()
        logger.info("the scheduler ends %s soon: jobs move to other sites", node.name)
        self.announce_leaving()
        await self._idle()
        return "the scheduler ended its time"
