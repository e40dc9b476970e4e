"""On a LAN sites find each other by mDNS, whatever addresses they had. What is announced grants and reveals nothing."""

import socket
import time
from contextlib import closing
from functools import partial
from ipaddress import IPv4Interface
from types import SimpleNamespace

import pytest
import trio
import zeroconf

from mesh.daemon.lan.discovery import LanDiscovery
from mesh.daemon.lan.interfaces import lan_interfaces
from mesh.daemon.lan.mdns import MulticastDns, issuer_addresses
from mesh.identity.authority.authority import Authority
from mesh.identity.invitation import Invitation
from simulations.nat.calls import CallProcess
from simulations.nat.fleet import NatFleet


@pytest.mark.long
def test_a_stale_invitation_leads_to_the_cluster_and_sites_meet_again_after_all_addresses_changed(internet, fleet):
    router = internet.router()
    desk, laptop, watcher = (router.machine() for _ in range(3))
    with watcher.namespace.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as tap:
        tap.bind(("224.0.0.251", 5353))
        group = socket.inet_aton("224.0.0.251") + socket.inet_aton(watcher.host)
        tap.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)
        fleet.add("desk-site", desk, device=["none"])
        invitation = fleet.invite()
        fleet.kill("desk-site")
        desk.change_address()
        fleet.start("desk-site")
        tap.settimeout(120)
        announcement = next(data for data in iter(lambda: tap.recv(9000), b"") if socket.inet_aton(desk.host) in data)
    parsed = Invitation.parse(invitation)
    for private in (b"desk-site", b"drill", parsed.anchor.cluster_id, parsed.id, parsed.secret):
        assert private not in announcement and private.hex().encode() not in announcement

    fleet.add("laptop", laptop, invitation=invitation, device=["none"])
    fleet.wait_connected()

    for site in fleet.sites:
        fleet.kill(site)
        fleet.machines[site].change_address()
    for site in fleet.sites:
        fleet.start(site)
    fleet.wait_connected()


@pytest.mark.long
def test_running_sites_meet_again_after_both_got_new_addresses(internet, fleet):
    router = internet.router()
    for site in ("desk", "laptop"):
        fleet.add(site, router.machine(), device=["none"])
    fleet.wait_connected()
    for machine in fleet.machines.values():
        machine.change_address()
    fleet.wait(lambda: all("a tunnel to" in fleet.log(site) for site in fleet.sites), "the two have a tunnel")
    fleet.wait_connected()


@pytest.mark.long
def test_another_cluster_on_the_lan_is_ignored_and_a_forged_announcement_admits_nobody(internet, fleet):
    router = internet.router()
    fleet.add("ours", router.machine())
    cluster_id = Invitation.parse(fleet.invite()).anchor.cluster_id
    stranger = router.machine()
    with NatFleet() as others, closing(CallProcess(stranger.namespace.prefix)) as forger:
        others.add("theirs", stranger, mdns=False)
        others.wait_ready()
        forger.call(partial(announce, cluster_id, "ours-too", stranger.host))
        fleet.add("second", router.machine())
        fleet.wait_connected()
        assert fleet.call("second", lambda client: sorted(m["site"] for m in client.status()["members"])) == [
            "ours",
            "second",
        ]
        assert others.call("theirs", lambda client: [m["site"] for m in client.status()["members"]]) == ["theirs"]


ANNOUNCING = []


def announce(cluster_id, site, host):
    ANNOUNCING.append(MulticastDns(cluster_id, [IPv4Interface(f"{host}/24")]))
    ANNOUNCING[-1].announce(site, 7700)


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.9", "::1", "localhost", ""])
async def test_a_peer_on_loopback_opens_no_socket_for_mdns(host, tmp_path, monkeypatch, autojump_clock):
    monkeypatch.setattr(zeroconf, "Zeroconf", lambda **options: pytest.fail("mDNS was opened"))
    Authority.create_cluster(tmp_path, "home", "desk", time.time())
    invitation = Invitation.parse(Authority.load(tmp_path).invite(time.time(), ["127.0.0.1:7700"]))
    assert lan_interfaces(host) == ()
    assert list(issuer_addresses(invitation, host)) == ["127.0.0.1:7700"]
    address = f"[{host}]:7700" if ":" in host else f"{host or '127.0.0.1'}:7700"
    with trio.move_on_after(10):
        await LanDiscovery(bytes(16), "desk", address, members=list, site_at=None, join=None).run()


def test_bridges_that_both_machines_have_do_not_hide_the_address_in_the_lan(monkeypatch):
    bridges = [f"172.{number}.0.1" for number in range(17, 22)]
    service = SimpleNamespace(port=7700, parsed_addresses=lambda: [*bridges, "192.168.1.3"])
    monkeypatch.setattr(zeroconf, "Zeroconf", lambda **_: SimpleNamespace(get_service_info=lambda *_: service))
    mdns = MulticastDns(bytes(16), [IPv4Interface(f"{host}/24") for host in (*bridges, "192.168.1.2")])
    assert mdns.locate("desk") == ["192.168.1.3:7700"]
