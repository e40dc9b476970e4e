"""Which addresses are offered and dialled, and which link wins. Pure functions: no test here opens a socket."""

from ipaddress import IPv4Interface

import pytest
from msgspec import to_builtins

from mesh.common.address import join_address
from mesh.daemon.lan.interfaces import is_on_link
from mesh.daemon.network.nat.candidates import (
    InterfaceAddress,
    LinkFigures,
    best_link,
    candidates,
    read_addresses,
    to_dial,
    to_offer,
)
from mesh.daemon.network.nat.paths import ChosenLink, SitePaths, read_paths
from mesh.daemon.network.nat.sockets import is_dialable

MACHINE = [("lo", "127.0.0.1/8"), ("wlan0", "192.168.1.2/24"), ("tb0", "169.254.7.1/16"), ("tb0", "fe80::1/64")]


def site(**addresses):
    return [InterfaceAddress(name, address, 7700, name == "wlan0") for name, address in addresses.items()]


@pytest.mark.parametrize(
    ("listen", "excluded", "hosts"),
    [
        ("::", [], ["192.168.1.2", "169.254.7.1", "fe80::1"]),
        ("0.0.0.0", [], ["192.168.1.2", "169.254.7.1"]),
        ("192.168.1.2", [], ["192.168.1.2"]),
        ("127.0.0.1", [], []),
        ("::", ["tb*"], ["192.168.1.2"]),
    ],
)
def test_only_what_listen_covers_and_is_not_left_out_is_offered(listen, excluded, hosts):
    offered = to_offer(MACHINE, (listen, 7700), "192.168.1.2", excluded)
    assert [each.host for each in offered] == hosts
    assert read_addresses({"offered": to_builtins(offered)}) == offered


@pytest.mark.parametrize(
    "host",
    ["169.254.169.254", "169.254.170.2", "100.100.100.200", "fd00:ec2::254", "fe80::a9fe:a9fe", "::ffff:168.63.129.16"],
)
def test_a_metadata_address_is_never_a_candidate(host):
    assert not read_addresses({"offered": [["eth0", f"{host}/16", 80]]})
    assert not is_dialable(join_address(host, 80))
    assert not is_on_link(host, [IPv4Interface("169.254.7.1/16")])


@pytest.mark.parametrize("address", ["", "name/24", "127.0.0.1/8", "224.0.0.1/4", "0.0.0.0/0", "fe80::1%lo/64", 7])
def test_an_unsound_address_costs_no_other(address):
    rows = [["eth0", address, 7700], None, ["eth1", "10.0.0.1/24", 7700, False, 0, "of a later release"]]
    assert read_addresses({"offered": rows}) == site(eth1="10.0.0.1/24")


def test_only_a_shared_network_beside_the_usual_one_is_a_candidate():
    ours = site(wlan0="192.168.1.2/24", docker0="172.17.0.1/16", eth0="10.0.0.1/24", eth1="10.1.0.1/24")
    theirs = site(wlan0="192.168.1.3/24", docker0="172.17.0.1/16", en5="10.0.0.2/24", en6="10.2.0.1/8")
    assert candidates(ours, theirs) == [(ours[2], theirs[2])]


def test_two_homes_with_equal_numbers_are_not_one_network():
    ours, theirs = site(wlan0="192.168.1.2/24"), site(eth0="192.168.1.3/24")
    assert candidates(ours, theirs)
    assert not candidates(ours, theirs, are_apart=True)


def test_a_link_local_address_is_dialled_only_where_its_site_has_shown_itself():
    found = candidates(site(tb0="169.254.7.1/16", usb0="169.254.8.1/16"), site(tb0="169.254.7.2/16"))
    assert to_dial(found, set()) == to_dial(found, {("tb0", "169.254.7.3")}) == []
    assert to_dial(found, {("tb0", "169.254.7.2")}) == [(found[0],)]


def test_a_link_is_changed_only_for_a_clearly_better_one():
    wifi, cable = LinkFigures(4e-3, 40e6), LinkFigures(2e-4, 117e6)
    assert best_link({None: wifi, "cable": cable}, None) == "cable"
    assert best_link({None: cable, "wifi": wifi}, "wifi") is None
    assert best_link({None: cable, "other": LinkFigures(2e-4, 125e6)}, None) is None
    assert best_link({"wifi": wifi}, None) == "wifi"
    assert best_link({}, None) is None


def test_a_malformed_choice_costs_no_other():
    paths = SitePaths(links={"b": ChosenLink("tb0", 1e9, 0.0)})
    entry = paths.to_entry()
    entry["links"] |= {"c": ["tb0", -1, 0], "d": ["\x1b[2J", 1, 1], "e": None}
    assert read_paths(entry) == paths
