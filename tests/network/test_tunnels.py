"""A tunnel whose packets a router drops is replaced before it times out. Connections are queues, in virtual time."""

from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import trio

from mesh.daemon.network.nat.keeper import ALONE_PAUSE_S, LOOK_S, OUTAGE_S, TunnelKeeper
from mesh.daemon.network.nat.messages import TunnelPing, TunnelPong
from mesh.daemon.network.nat.tunnels import PING_S, SILENT_PINGS, TunnelTable

HUB = SimpleNamespace(site="hub", address="127.0.0.1:1", state="alive", incarnation=1)


class Router:
    """A home's way to the hub, which answers each ping on a connection that the router remembers."""

    def __init__(self):
        self.is_up, self.remembered, self.dials = True, [], 0

    async def dial(self, address, site):
        self.dials += 1
        if not self.is_up:
            raise ConnectionRefusedError
        pongs, received = trio.open_memory_channel(10)
        self.remembered.append(pongs)

        async def send(message):
            if self.is_up and pongs in self.remembered and isinstance(message, TunnelPing):
                await pongs.send(TunnelPong(trio.current_time()))

        sock = MagicMock(getsockname=lambda: ("127.0.0.1", 2), getpeername=lambda: ("127.0.0.1", 1))
        return Mock(site="hub", process=1, dialled=address, sock=sock, send=send, receive=received.receive)

    async def restart(self, down_s):
        self.is_up, self.remembered = False, []
        await trio.sleep(down_s)
        self.is_up = True


@asynccontextmanager
async def home():
    router, settings = Router(), Mock(site="home", seeds=(), relay_bytes_per_s=0)
    tunnels = TunnelTable(settings, on_message=Mock(), on_change=Mock())
    rendezvous = Mock(dial=router.dial, public_hosts=tuple)
    keeper = TunnelKeeper(settings, tunnels, rendezvous, start_switch=AsyncMock(), on_failure=Mock())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keeper.run, Mock(members=lambda: [HUB], known=lambda: [HUB], entry=lambda *_: None))
        await trio.sleep(2.9 * PING_S)
        yield router, tunnels
        nursery.cancel_scope.cancel()


async def test_a_new_tunnel_is_open_within_a_second_of_a_restart_of_any_length(autojump_clock):
    for down_s in (2, 4, 10, 11, 60):
        async with home() as (router, tunnels):
            (before,) = tunnels
            await router.restart(down_s)
            await trio.sleep(2 * LOOK_S)
            (after,) = tunnels
            assert after is not before and not after.is_suspect


async def test_a_suspect_tunnel_that_answers_again_keeps_its_place(autojump_clock):
    async with home() as (router, tunnels):
        (before,) = tunnels
        router.is_up = False
        await trio.sleep(3.05 * PING_S)
        assert before.is_suspect and router.dials > 1
        before.post(TunnelPing(0.0))  # as TCP sends it again
        router.is_up = True
        await trio.sleep(SILENT_PINGS * PING_S)
        assert list(tunnels) == [before]


def test_a_relay_is_tried_before_a_suspect_tunnel_and_after_a_sound_one():
    tunnels = TunnelTable(Mock(site="home", relay_bytes_per_s=0), on_message=Mock(), on_change=Mock())
    direct, relay = Mock(is_suspect=False), Mock(is_suspect=False)
    tunnels.get, tunnels.relays_to = {"office": direct}.get, {"office": [relay]}.get
    assert tunnels.paths("office") == [direct, relay] and tunnels.first_hop("office") is direct
    direct.is_suspect = True
    assert tunnels.paths("office") == [relay, direct] and tunnels.first_hop("office") is relay


async def test_a_site_that_stays_alone_dials_less_often(autojump_clock):
    async with home() as (router, _):
        router.is_up = False
        await trio.sleep(OUTAGE_S + 10)
        router.dials = 0
        await trio.sleep(10 * ALONE_PAUSE_S)
        assert 0 < router.dials <= 10
