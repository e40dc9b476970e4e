"""Real switches and gossip on loopback. An echo stands for each gRPC server; `tests/nat` has routers and daemons."""

import socket
import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from mesh.common.address import outbound_address
from mesh.daemon.host.places import free_port
from mesh.daemon.network.nat import front, keeper, reachability, rendezvous, secure, sockets, tunnels
from mesh.daemon.network.nat.messages import BecomeTunnel, NamesakeSeen, RelayStream, StreamRefused
from mesh.daemon.network.nat.paths import PATHS, PathKind, pair_path, read_paths
from mesh.daemon.network.nat.settings import SwitchSettings
from mesh.daemon.network.nat.switch import Switch
from mesh.gossip import GossipConfig, open_gossip
from mesh.gossip.shell import open_udp
from mesh.identity.authority.authority import Authority
from mesh.identity.invitation import Invitation
from mesh.identity.site import Joiner
from mesh.rpc.proxy import ProxyRefusal, resolve_proxy, ticket_address
from transport import ChannelBroken
from transport.tcp import handover
from transport.tcp.fabric import TcpFabric
from transport.tcp.preface import endpoint

WAIT_S = 60


async def until(holds):
    with trio.fail_after(WAIT_S):
        while not (value := holds()):
            await trio.sleep(0.01)
    return value


class Network:
    """The site `hub` is open, and every other one outbound-only. Nothing is direct between those unless `punches`."""

    def __init__(self, folder, stack, nursery):
        self.folder, self.stack, self.nursery = folder, stack, nursery
        self.hub = Authority.create_cluster(folder / "hub", "demo", "hub", time.time())
        self.switches, self.gossips, self.settings = {}, {}, {}
        self.punches = False

    def identity(self, site):
        authority, now = Authority.load(self.folder / "hub"), time.time()
        joiner = Joiner(self.folder / site, Invitation.parse(authority.invite(now, ["127.0.0.1:1"])), site)
        return joiner.finish(authority.redeem(joiner.request, now), now)

    def settings_of(self, identity, **more):
        host, port = free_port("127.0.0.1", 0)
        return SwitchSettings(
            identity=identity, wall=time.time, host=host, port=port, advertise=f"{host}:{port}", **more
        )

    async def add(self, site, relay_bytes_per_s=0.0):
        identity, seeds = (self.hub, ()) if site == "hub" else (self.identity(site), (self.settings["hub"].advertise,))
        settings = self.settings[site] = self.settings_of(identity, seeds=seeds, relay_bytes_per_s=relay_bytes_per_s)
        config = GossipConfig(site, settings.advertise, seeds=seeds)
        switch = self.switches[site] = Switch(settings, open_udp(config), None, "off" if seeds else "on")
        gossip = self.gossips[site] = await self.stack.enter_async_context(
            open_gossip(config, datagrams=switch.datagrams)
        )
        await self.nursery.start(switch.run, gossip, partial(self._echo_server, site))

    async def _echo_server(self, site):
        async def echo(sock):
            with sock, suppress(OSError):
                while data := await sock.recv(1 << 16):
                    await sockets.send_all(sock, site.encode() + b":" + data)

        listener = sockets.listen_at("127.0.0.1:0")
        self.nursery.start_soon(sockets.accept_forever, listener, self.nursery, echo)
        return sockets.local_address(listener)

    def path(self, one, other):
        published = {site: read_paths(entry) for site, entry in self.gossips[one].entries(PATHS).items()}
        return pair_path(one, other, published)

    async def call(self, address):
        """What answers at a ticket's address."""
        with await sockets.dial(*resolve_proxy(address)) as sock:
            await sock.send(b"hello")
            return await sock.recv(100)


@pytest.fixture(name="network")
def _network(tmp_path, monkeypatch):
    @asynccontextmanager
    async def opened(relay_bytes_per_s=1e9):
        async with AsyncExitStack() as stack:
            sites = AsyncExitStack()
            network = Network(tmp_path, sites, await stack.enter_async_context(trio.open_nursery()))
            await stack.enter_async_context(sites)

            async def ask(self, member, address="", site=""):
                return await network.switches["hub"].dial_back("", "")

            monkeypatch.setattr(reachability.ReachabilityCheck, "ask", ask)
            monkeypatch.setattr(rendezvous, "is_dialable", lambda address, loopback: network.punches)
            monkeypatch.setattr(keeper, "LONGEST_PAUSE_S", 0.1)
            await network.add("hub", relay_bytes_per_s)
            for site in "ab":
                await network.add(site)
            await until(lambda: network.path("a", "b") and network.path("b", "a"))
            with trio.fail_after(WAIT_S):
                yield network
            network.nursery.cancel_scope.cancel()

    return opened


async def exchange(fabric, listener, address):
    """Send a message to a listener of the same fabric, and return both pipes."""
    pipe = fabric.connect(address)
    pipe.send((b"token",))

    def accepted():
        fabric.progress()
        pipe.take()
        return listener.accept()

    other = await until(accepted)
    assert bytes(await until(lambda: (fabric.progress(), other.take())[1])) == b"token"
    return pipe, other


def ends(pipe):
    sock = pipe._connection.sock
    return sock.getsockname(), sock.getpeername()


@pytest.fixture(name="fabric")
def _fabric():
    fabric = TcpFabric(linger_s=0)
    yield fabric
    fabric.close()


async def test_two_sites_that_only_dial_out_meet_over_a_relay_and_then_directly(network, fabric, monkeypatch):
    async with network() as net:
        a, listener = net.switches["a"], fabric.listen()
        assert net.gossips["a"].member("b").address == outbound_address("b")
        await until(lambda: "b" in net.gossips["a"].rtts())
        assert net.path("a", "b").kind is PathKind.RELAYED
        assert net.path("a", "hub").kind is PathKind.DIRECT
        relayed = a.control_address("b")
        assert await net.call(relayed) == b"b:hello"
        assert await net.call(net.switches["hub"].client_address("a")) == b"a:hello"
        one, other = await exchange(fabric, listener, a.listener_address("b", listener.address))
        assert ends(one) != ends(other)[::-1]

        net.punches = True
        await until(lambda: net.path("a", "b").kind is PathKind.PUNCHED)
        assert a.control_address("b") != relayed
        assert await net.call(a.control_address("b")) == b"b:hello"
        one, other = await exchange(fabric, listener, a.listener_address("b", listener.address))
        assert (ends(one) == ends(other)[::-1]) is handover.SUPPORTED  # one connection: nobody copies
        one, other = await exchange(fabric, listener, a.listener_address("b", listener.address, via="hub"))
        assert ends(one) != ends(other)[::-1]

        monkeypatch.setattr(handover, "SUPPORTED", False)  # as on macOS
        await exchange(fabric, listener, a.listener_address("b", listener.address))


async def test_a_connection_reaches_only_a_listener_that_has_the_cookie(network, fabric):
    async with network() as net:
        with socket.create_server(("127.0.0.1", 0)) as service:
            port, heard = service.getsockname()[1], []

            def serve():
                with service.accept()[0] as sock:
                    heard.append(sock.recv(100))

            net.nursery.start_soon(trio.to_thread.run_sync, serve)
            wrong = endpoint(fabric.listen().address)._replace(port=port, cookie=bytes(16))
            pipe = fabric.connect(net.switches["a"].listener_address("b", wrong.address))
            with pytest.raises(ChannelBroken, match="b cannot be reached: nobody listens for it at b"):
                await until(lambda: (fabric.progress(), pipe.take())[1])
        assert [each[:8] for each in heard] == [b"ISTHMUS?"]


async def test_the_port_serves_members_and_tickets_and_passes_the_rest_to_grpc(network, tmp_path):
    async with network() as net:
        port = net.settings["hub"].advertise
        with await sockets.dial(port) as sock:
            await sock.send(b"\x16tls")
            assert await sock.recv(100) == b"hub:\x16tls"
        good = front.FrontTickets(net.settings["hub"]).make("a")
        for ticket in ("a", "b" + good[1:], front.FrontTickets(net.settings["b"]).make("a"), "127.0.0.1"):
            with pytest.raises(ProxyRefusal, match="403"):
                await net.call(ticket_address(ticket, port))

        foreign = Authority.create_cluster(tmp_path / "foreign", "demo", "eve", time.time())
        foreign.directory.learn = lambda der, now: net.hub.certificate  # it would accept the hub
        without_key = net.identity("copy")
        without_key.key = foreign.key
        for identity in (foreign, without_key):
            with pytest.raises(ConnectionError):
                await secure.handshake(await sockets.dial(port), net.settings_of(identity))

        member = await secure.handshake(await sockets.dial(port), net.settings["a"], "hub")
        with member.sock:
            await member.send(RelayStream("127.0.0.1", net.settings["b"].port, b""))
            assert await member.receive() == StreamRefused("hub has no tunnel to it")


async def test_a_revoked_site_loses_what_is_relayed_for_it_and_gets_no_new_tunnel(network):
    async with network() as net:
        with await sockets.dial(*resolve_proxy(net.switches["a"].control_address("b"))) as sock:
            net.hub.directory.set_revoked([net.settings["a"].identity.certificate.fingerprint])
            await net.switches["hub"].drop_revoked("a")
            with pytest.raises(ConnectionResetError):
                await sock.recv(100)
        with pytest.raises(ConnectionError):
            await secure.handshake(await sockets.dial(net.settings["hub"].advertise), net.settings["a"])
        assert await net.call(net.switches["hub"].control_address("b")) == b"b:hello"


@pytest.mark.parametrize(
    "address",
    [
        "127.0.0.1:22",
        "[::1]:22",
        "[::ffff:127.0.0.1]:22",
        "169.254.0.1:80",
        "[fe80::1]:80",
        "0.0.0.0:80",
        "name:80",
        "x",
    ],
)
def test_no_member_has_another_dial_its_own_machine_or_link(address):
    assert not sockets.is_dialable(address)
    assert sockets.is_dialable("198.51.100.7:7700")


async def test_a_member_has_few_new_hosts_dialled():
    meeting = rendezvous.Rendezvous(None, None, None)
    assert sum(meeting.may_dial("a", f"198.51.100.{number}") for number in range(100)) == 12
    assert meeting.may_dial("a", "198.51.100.0")
    assert meeting.may_dial("b", "198.51.100.99")


def test_a_ticket_lasts_until_the_end_of_the_next_day(tmp_path):
    identity, now = Authority.create_cluster(tmp_path, "demo", "hub", time.time()), [0.0]
    settings = SwitchSettings(identity=identity, wall=lambda: now[0], host="127.0.0.1", port=1, advertise="")
    ticket = front.FrontTickets(settings).make("home")
    now[0] = 2 * front.DAY_S - 1
    assert front.FrontTickets(settings).read(ticket) == ("home", "")
    now[0] += 1
    assert front.FrontTickets(settings).read(ticket) is None


async def test_a_clone_gets_no_tunnel_and_all_three_learn_of_it(network, monkeypatch):
    monkeypatch.setattr(tunnels, "CONTEST_S", WAIT_S)
    async with network() as net:
        hub, original = net.switches["hub"], net.settings["a"]
        sock = await sockets.dial(net.settings["hub"].advertise)
        with sock:
            clone = await secure.handshake(sock, net.settings_of(original.identity))
            await clone.send(BecomeTunnel())
            assert await clone.receive() == NamesakeSeen("127.0.0.1", "127.0.0.1")
            assert list(hub.namesakes.recent(trio.current_time())) == ["a"]
            await until(lambda: net.switches["a"].namesakes.recent(trio.current_time()))
            assert await net.call(hub.client_address("a")) == b"a:hello"
