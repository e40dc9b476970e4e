"""This machine's addresses in local networks, and its IPv4 router. Nothing here sends a packet."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from fnmatch import fnmatchcase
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
#: Where clouds serve a machine's metadata and credentials, to whoever connects from that machine.
_METADATA = tuple(
    ip_network(each)
    for each in (
        *("169.254.169.248/29", "169.254.170.2", "169.254.170.23", "169.254.0.0/24", "169.254.42.42"),
        *("100.100.100.200", "168.63.129.16", "192.0.0.192"),
        *("fd00:ec2::/32", "fd20:ce::254", "fd00:42::42", "fd00:c1::a9fe:a9fe", "fd00:a9fe:a9fe::1", "fe80::a9fe:a9fe"),
    )
)


def is_metadata(host: str) -> bool:
    """Whether a host is the numeric address of a cloud's metadata service."""
    with suppress(ValueError):
        ip = ip_address(host.partition("%")[0])
        return any((getattr(ip, "ipv4_mapped", None) or ip) in network for network in _METADATA)
    return False


def is_excluded(interface: str, patterns: Iterable[str]) -> bool:
    """Whether an interface matches one of the patterns of `exclude_interfaces`."""
    return any(fnmatchcase(interface.partition(":")[0], pattern) for pattern in patterns)


def lan_interfaces(listen_host: str, excluded: Collection[str] = ()) -> tuple[IPv4Interface, ...]:
    """The private addresses at which a listener on `listen_host` is reached; empty for loopback and for a name."""
    found = {
        IPv4Interface(f"{each.address}/{each.netmask or 32}")
        for name, addresses in psutil.net_if_addrs().items()
        for each in addresses
        if each.family == socket.AF_INET and listen_host in (*_ANY, each.address) and not is_excluded(name, excluded)
    }
    return tuple(sorted(each for each in found if each.ip.is_private and not each.ip.is_loopback))


def running_addresses() -> list[tuple[str, str]]:
    """The (interface, address with prefix) of both IP versions, on the interfaces that are up and have a carrier."""
    running = {name for name, stats in psutil.net_if_stats().items() if stats.isup}
    return [
        # Linux lists an interface's labelled addresses as "eth0:1".
        (name.partition(":")[0], f"{each.address.partition('%')[0]}/{int(ip_address(each.netmask)).bit_count()}")
        for name, addresses in psutil.net_if_addrs().items()
        for each in addresses
        if name.partition(":")[0] in running and each.family in (socket.AF_INET, socket.AF_INET6) and each.netmask
    ]


def is_on_link(host: str, interfaces: Iterable[IPv4Interface]) -> bool:
    """Whether `host` is a numeric address in the network of one of the interfaces, and no metadata service."""
    try:
        address = IPv4Address(host)
    except ValueError:
        return False
    return not is_metadata(host) and any(address in each.network for each in interfaces)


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
    except OSError, subprocess.SubprocessError:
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
