"""Finds paths that drop large packets silently (MTU black holes, RFC 2923), and makes the switch send smaller ones.

Handshakes and pings pass such a path, so it looks sound until the first long message hangs. The test is a long message
on new connections, of which one has small segments. Only if that one alone gets through is the path a black hole.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from typing import Final

import trio

from mesh.common.address import join_address, outbound_site, split_address
from mesh.daemon.host.places import resolved
from mesh.daemon.network.nat.messages import PathEcho
from mesh.daemon.network.nat.rendezvous import Rendezvous
from mesh.daemon.network.nat.settings import SwitchSettings
from mesh.daemon.network.nat.sockets import faults_logged, is_dialable
from mesh.daemon.network.nat.tunnels import TunnelTable
from mesh.errors import MeshError
from mesh.gossip import Gossip, Member
from mesh.rpc.diagnosis import takes_large_hello
from mesh.rpc.proxy import SMALL_SEGMENT_BYTES

logger = logging.getLogger(__name__)

#: More than a segment of Ethernet.
ECHO_BYTES: Final = 2048
#: How long large segments get before small ones are tried, and again after those have arrived.
PATIENCE_S: Final = 3.0
#: The timeout of a whole test.
TEST_S: Final = 30.0
#: A tunnel's path is tested when it gets a new connection, as after a stall, but at most this often.
TUNNEL_GAP_S: Final = 15.0
#: The time between the tests of any two open sites, and between two tests of the same one.
OPEN_GAP_S, OPEN_AGAIN_S = 5.0, 1800.0

#: Sends a long message with this limit of segments, 0 for none. Returns whether it was answered, and hangs if it hangs.
Trial = Callable[[int], Awaitable[bool]]


async def drops_large_packets(trial: Trial) -> bool | None:
    """Test a path. None if that shows nothing, because the other end is gone."""
    verdict = None

    async def with_large_segments_again() -> None:
        nonlocal verdict
        if await trial(0):
            verdict = False
            nursery.cancel_scope.cancel()

    async def with_small_segments() -> None:
        nonlocal verdict
        await trio.sleep(PATIENCE_S)
        if await trial(SMALL_SEGMENT_BYTES):
            nursery.start_soon(with_large_segments_again)  # the first may have begun while the path was down
            await trio.sleep(PATIENCE_S)  # an end that was only busy answers both now
            verdict = True
        nursery.cancel_scope.cancel()

    with trio.move_on_after(TEST_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(with_small_segments)
            verdict = False if await trial(0) else None
            nursery.cancel_scope.cancel()
    return verdict


class BlackHoleDetector:
    """Keeps `SwitchSettings.black_holes` up to date. For `bridge` see `Switch.bridge`."""

    def __init__(
        self,
        settings: SwitchSettings,
        tunnels: TunnelTable,
        rendezvous: Rendezvous,
        *,
        on_change: Callable[[], None],
        bridge: Callable[[str], Awaitable[str]],
    ) -> None:
        self._settings = settings
        self._tunnels = tunnels
        self._rendezvous = rendezvous
        self._on_change = on_change
        self._bridge = bridge
        self._due_s: dict[str, float] = {}
        self._asked, self._waiting = trio.open_memory_channel[tuple[str, Trial]](math.inf)

    def check(self, site: str) -> None:
        """Have the path of the tunnel to `site` tested. That is up to the end that dials, whose limit binds both."""
        tunnel, address = self._tunnels.get(site), self._tunnels.dialled_address(site)
        if tunnel is None or (tunnel.is_accepted and not address) or not is_dialable(tunnel.remote):
            return
        if trio.current_time() >= self._due_s.get(site, -math.inf):
            self._due_s[site] = math.inf
            self._asked.send_nowait((site, partial(self._echo, site, address)))

    async def run(self, gossip: Gossip) -> None:
        """Run the tests until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._test_open_sites, gossip)
            async for site, trial in self._waiting:
                nursery.start_soon(self._test, site, trial)

    async def _test(self, site: str, trial: Trial) -> None:
        known = self._settings.black_holes
        with faults_logged(f"the test of the path to {site}"):
            drops = await drops_large_packets(trial)
            if drops and site not in known:
                logger.warning("the path to %s drops large packets, so this site sends smaller ones", site)
                known.add(site)
                self._tunnels.close(site)  # a connection keeps the size that it began with
                self._on_change()
            elif drops is False and site in known:
                logger.info("large packets no longer hang on the path to %s", site)
                known.remove(site)
                self._on_change()
        self._due_s[site] = trio.current_time() + TUNNEL_GAP_S

    async def _echo(self, site: str, address: str, segment_bytes: int) -> bool:
        # The address outlasts its tunnel, which the black hole may end meanwhile.
        connect = partial(self._rendezvous.dial, address) if address else self._rendezvous.connect
        with suppress(OSError), closing(await connect(site, segment_bytes)) as connection:
            await connection.send(PathEcho(bytes(ECHO_BYTES)))
            await connection.receive()
            return True
        return False

    async def _test_open_sites(self, gossip: Gossip) -> None:
        """Test the paths that do not use the switch. A black hole among them uses it from then on."""
        tested_s: dict[Member, float] = {}
        while True:
            await trio.sleep(OPEN_GAP_S)
            if self._settings.outbound is not None:
                continue
            members = [each for each in gossip.members() if each.state == "alive" and self._is_plain(each)]
            tested_s = {each: tested_s.get(each, -math.inf) for each in members}
            member = min(members, key=tested_s.__getitem__, default=None)
            if member is not None and trio.current_time() >= tested_s[member] + OPEN_AGAIN_S:
                tested_s[member] = trio.current_time()
                with suppress(MeshError, ValueError):
                    await self._test_open_site(member)

    def _is_plain(self, member: Member) -> bool:
        return member.site != self._settings.site and not outbound_site(member.address)

    async def _test_open_site(self, member: Member) -> None:
        name, port = split_address(member.address)
        address = join_address((await resolved(name))[0], port)

        async def hello(segment_bytes: int) -> bool:
            sending = partial(takes_large_hello, address, segment_bytes, TEST_S)
            return await trio.to_thread.run_sync(sending, abandon_on_cancel=True)

        is_new = member.site not in self._settings.black_holes or self._tunnels.get(member.site) is None
        if is_new and is_dialable(address) and self._rendezvous.may_dial(member.site, address):
            await self._test(member.site, hello)
            if member.site in self._settings.black_holes:
                await self._bridge(member.site)
