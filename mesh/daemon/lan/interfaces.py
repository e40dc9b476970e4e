"""This machine's addresses in local networks, and its router, in IPv4. Nothing here sends a packet."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Interface, ip_address, ip_network
from pathlib import Path

import psutil

from mesh.errors import PeerUnreachable

_ANY = ("0.0.0.0", "::")
_ROUTE_S = 5.0
#: RFC 1918, providers' NAT (RFC 6598, RFC 7335), and IPv6's unique local addresses.
_PRIVATE = tuple(
    map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "192.0.0.0/29", "fc00::/7"))
)


def lan_interfaces(listen_host: str) -> tuple[IPv4Interface, ...]:
    """The private addresses at which a listener on `listen_host` is reached; empty for loopback and for a name."""
    found = {
        IPv4Interface(f"{each.address}/{each.netmask or 32}")
        for addresses in psutil.net_if_addrs().values()
        for each in addresses
        if each.family == socket.AF_INET and listen_host in (*_ANY, each.address)
    }
    return tuple(sorted(each for each in found if each.ip.is_private and not each.ip.is_loopback))


def has_address(host: str) -> bool:
    """Whether the numeric `host` is an address of this machine."""
    return any(each.address == host for addresses in psutil.net_if_addrs().values() for each in addresses)


def is_on_link(host: str, interfaces: Iterable[IPv4Interface]) -> bool:
    """Whether `host` is a numeric address in the network of one of the interfaces."""
    try:
        address = IPv4Address(host)
    except ValueError:
        return False
    return any(address in each.network for each in interfaces)


def is_private(host: str) -> bool:
    """Whether the numeric `host` is in a range for networks behind a router. Raises ValueError."""
    return any(ip_address(host) in network for network in _PRIVATE)


def check_public(host: str) -> None:
    """Raise PeerUnreachable unless `host`, a router's outer address, can be reached from the Internet."""
    try:
        address = IPv4Address(host)
    except ValueError:
        address = IPv4Address(0)
    if address.is_unspecified or address.is_loopback or address.is_link_local or address.is_multicast:
        raise PeerUnreachable("the router has no public address")
    if is_private(host):
        raise PeerUnreachable(
            f"the router's outer address {host} is behind a second NAT, of another router or of the provider"
        )


def default_gateway() -> str | None:
    """The router of the default route; None if there is none. Blocks for a moment."""
    try:
        if sys.platform == "linux":
            return gateway_of_linux(Path("/proc/thread-self/net/route").read_text())
        command = ["route", "-n", "get", "default"]
        return gateway_of_bsd(
            subprocess.run(command, capture_output=True, text=True, timeout=_ROUTE_S, check=False).stdout
        )
    except (OSError, subprocess.SubprocessError):
        return None


def gateway_of_linux(table: str) -> str | None:
    """Parse the text of `/proc/net/route`, and return the gateway of the default route with the lowest metric."""
    rows = [line.split() for line in table.splitlines()[1:]]
    routes = [(int(row[6]), int(row[2], 16)) for row in rows if row[1] == row[7] == "00000000" and int(row[2], 16)]
    return socket.inet_ntoa(min(routes)[1].to_bytes(4, sys.byteorder)) if routes else None


def gateway_of_bsd(output: str) -> str | None:
    """Parse the output of `route -n get default`, and return the default gateway."""
    found = re.search(r"^\s*gateway: (\d+\.\d+\.\d+\.\d+)$", output, re.MULTILINE)
    return found[1] if found else None
