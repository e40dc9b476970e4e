"""Routers are asked for a port by NAT-PMP and UPnP, inside namespaces; the mapper's own logic runs in virtual time."""

import logging
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import trio

from mesh.daemon.lan import natpmp, port_mapping, upnp
from mesh.daemon.lan.interfaces import gateway_of_bsd, gateway_of_linux
from mesh.daemon.lan.port_mapping import PortMapper
from mesh.errors import PeerUnreachable
from simulations.nat.calls import CallProcess
from simulations.nat.gateway import natpmp_service, pcp_service, upnp_service
from simulations.nat.internet import InternetAccess
from simulations.wide_area import enter


@pytest.mark.parametrize("service", [natpmp_service, pcp_service, upnp_service])
def test_a_mapped_port_is_reached_from_outside_beside_anothers_and_given_back(internet, service):
    if service is upnp_service:
        pytest.importorskip("miniupnpc")
    outside, router = internet.machine(), internet.router(InternetAccess.SYMMETRIC)
    home, neighbour = router.machine(), router.machine()

    path, public = outside.namespace.path, (router.public_host, 7701)
    with service(router) as mappings, closing(CallProcess(home.namespace.prefix)) as process:
        mappings.add(7700, neighbour.host, 7700)
        assert process.call(lambda: trio.run(map_and_dial, path, public)) == f"{router.public_host}:7701"
        assert mappings.table == {7700: (neighbour.host, 7700)}


async def map_and_dial(outside, public):
    """The mapped address of port 7700, after a connection from the namespace `outside` to `public` was made."""
    port_mapping.RELEASE_S, natpmp.WAITS_S = 60, (60,)  # this process is the test's own, on a busy machine
    changes, changed = trio.open_memory_channel(1)
    with (
        socket.create_server(("0.0.0.0", 7700)),
        ThreadPoolExecutor(1, initializer=enter, initargs=(outside,)) as there,
    ):
        async with trio.open_nursery() as nursery:
            await nursery.start(PortMapper(7700, changes.send_nowait).run)
            address = changed.receive_nowait()
            there.submit(socket.create_connection, public, 30).result().close()
            nursery.cancel_scope.cancel()
    return address


async def test_the_mapping_follows_the_router_and_a_failure_is_logged_once(autojump_clock, caplog):
    answers = [("203.0.113.5", 7700, 10), ("203.0.113.5", 7700, 600), None, None, ("0.0.0.0", 7700, 600)]
    answers.append(("203.0.113.9", 7702, 600))
    requests, changes = [], []

    async def map_port(*request):
        requests.append((trio.current_time(), *request))
        if not answers or (answer := answers.pop(0)) is None:
            raise PeerUnreachable("it is off")
        return answer

    with caplog.at_level(logging.WARNING), trio.move_on_after(250):
        await PortMapper(7700, changes.append, {"NAT-PMP": map_port}).run()
    assert changes == ["203.0.113.5:7700", "", "203.0.113.9:7702"]
    assert [request[0] for request in requests] == [0, 5, 65, 125, 185, 245, 250]
    assert requests[-1][1:] == (7700, 7702, 0)
    assert caplog.messages == [
        "port_mapping: the router forwards no port (NAT-PMP: it is off)",
        "port_mapping: the router forwards no port (NAT-PMP: the router has no public address)",
    ]


def test_the_router_is_that_of_the_cheapest_default_route():
    head = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n"
    rows = [
        "wlan0 00000000 0102A8C0 0003 0 0 600 00000000 0 0 0",
        "eth0 00000000 0101A8C0 0003 0 0 100 00000000 0 0 0",
        "tun0 00000000 0100080A 0003 0 0 0 00000080 0 0 0",
        "eth0 0001A8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0",
    ]
    assert gateway_of_linux(head + "\n".join(rows)) == "192.168.1.1"
    assert gateway_of_linux(head + rows[-1]) is None
    assert gateway_of_bsd("   route to: default\ndestination: default\n    gateway: 10.0.0.1\n") == "10.0.0.1"
    assert gateway_of_bsd("route: writing to routing socket: not in table\n") is None


def by_upnp(machine):
    pytest.importorskip("miniupnpc")
    return machine.namespace.call(lambda: upnp._request(7700, 7700, 600))


def test_a_router_is_found_through_a_firewall_on_the_machine(internet, monkeypatch):
    monkeypatch.setattr(upnp, "_DISCOVER_MS", 20_000)
    home = internet.router().machine()
    home.namespace.nft("""table ip firewall { chain input { type filter hook input priority filter; policy drop
        ct state established, related accept; }; }""")
    with upnp_service(home.router):
        assert by_upnp(home) == (home.public_host, 7700)


def test_a_router_that_answers_only_multicast_is_found(internet):
    home = internet.router().machine()
    with upnp_service(home.router, unicast=False):
        assert by_upnp(home) == (home.public_host, 7700)


@pytest.mark.parametrize(
    ("code", "refused", "port"), [(402, ("LeaseDuration", "600"), 7700), (718, ("ExternalPort", "7700"), 7701)]
)
def test_a_refused_lease_or_port_is_asked_for_in_another_way(internet, code, refused, port):
    home = internet.router().machine()
    with upnp_service(home.router) as mappings:
        mappings.quirk = lambda action, given: {"errorCode": code} if refused in given.items() else None
        assert by_upnp(home) == (home.public_host, port)
        assert mappings.table == {port: (home.host, 7700)}


@pytest.mark.parametrize(
    ("actions", "answer", "says"),
    [
        ("GetExternal", {"NewExternalIPAddress": "100.72.1.2"}, "100.72.1.2 is behind a second NAT"),
        ("GetExternal", {"NewExternalIPAddress": "192.168.0.2"}, "second NAT"),
        ("GetExternal", {"NewExternalIPAddress": ""}, "no public address"),
        ("Add", {"errorCode": 403}, "FRITZ!Box"),
        ("Add", {"errorCode": 606}, "FRITZ!Box"),
        ("", {}, "no router answered"),
    ],
)
def test_a_router_that_cannot_help_maps_nothing_and_the_cause_is_named(internet, actions, answer, says):
    home = internet.router().machine()
    with upnp_service(home.router) as mappings:
        mappings.quirk = lambda action, given: answer if action.startswith(actions) else None
        with pytest.raises((OSError, PeerUnreachable), match=says):
            by_upnp(home)
        assert not mappings.table
