"""Which further links two sites may have, such as a cable beside Wi-Fi, and which link is the best. No I/O.

A site offers its interfaces' addresses in the gossip entry `addresses`, which only members can read. A *candidate*
pairs an address of each site in one network, as in ICE (RFC 8445, section 6.1.2).

A site offers up to 16 addresses that `listen` covers, and dials up to four links to another site. A link-local address
is dialled only on an interface where that member's authenticated broadcast has arrived, and a cloud's metadata address
never is. A link takes over if it carries 1 MiB in three quarters of the time that the present one needs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface
from itertools import product
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct

from mesh.common.address import join_address
from mesh.common.codec import Malformed, convert
from mesh.daemon.lan.interfaces import is_excluded, is_metadata
from mesh.daemon.network.nat.sockets import is_dialable

ADDRESSES: Final = "addresses"
#: The most addresses of a site, and the most links to one site that are tried.
MAX_ADDRESSES, MAX_LINKS = 16, 4
#: Links are compared by the time of such a message: between a token's hidden state and a block of weights.
TYPICAL_BYTES: Final = 1 << 20
#: A link replaces the one in use if it needs at most this share of its time. A change reopens running rings.
WORTH: Final = 0.75

_Port = Annotated[int, Meta(ge=0, le=0xFFFF)]


class InterfaceAddress(Struct, frozen=True, array_like=True):
    """An address of a site, as it offers it."""

    interface: Annotated[str, Meta(max_length=32)]
    #: With the length of its network's prefix, as in "10.0.0.2/24".
    address: Annotated[str, Meta(max_length=64)]
    #: The port of `listen`; a link-local IPv4 address has one of its own (`beacons`).
    port: _Port
    #: Whether the interface is that of the advertised address.
    is_usual: bool = False
    #: Of a link-local address: the UDP port at which the site hears beacons on that interface.
    beacon_port: _Port = 0

    @property
    def parsed(self) -> IPv4Interface | IPv6Interface:
        """The address with its network. Raises ValueError."""
        return ip_interface(self.address)

    @property
    def host(self) -> str:
        """The address without its prefix."""
        return str(self.parsed.ip)

    @property
    def is_link_local(self) -> bool:
        """Whether the address may be another machine's on every other link."""
        return self.parsed.ip.is_link_local


class Candidate(NamedTuple):
    """An address of this site, and one of another site in the same network."""

    ours: InterfaceAddress
    theirs: InterfaceAddress


class LinkFigures(NamedTuple):
    """What was measured on one link."""

    rtt_s: float
    bytes_per_s: float

    @property
    def message_s(self) -> float:
        """The one-way time of `TYPICAL_BYTES`."""
        return self.rtt_s / 2 + TYPICAL_BYTES / self.bytes_per_s


def covers(listen_host: str, host: str) -> bool:
    """Whether a listener on the numeric `listen_host` is reached at the machine's address `host`."""
    return listen_host in ("::", host) or (listen_host == "0.0.0.0" and ":" not in host)


def to_offer(
    found: Collection[tuple[str, str]], listen: tuple[str, int], advertised_host: str, excluded: Collection[str]
) -> list[InterfaceAddress]:
    """Select among a machine's (interface, address with prefix). `excluded` are patterns of interfaces."""
    usual = {name for name, address in found if address.partition("/")[0] == advertised_host}
    every = (InterfaceAddress(name, address, listen[1], name in usual) for name, address in found)
    allowed = [
        each
        for each in every
        if _is_sound(each) and covers(listen[0], each.host) and not is_excluded(each.interface, excluded)
    ]
    # Each container adds an interface with a link-local IPv6 address, so those are the first to be left out.
    allowed.sort(key=lambda each: (each.parsed.version, each.is_link_local, each.interface, each.address))
    return allowed[:MAX_ADDRESSES]


def read_addresses(entry: object) -> list[InterfaceAddress]:
    """Parse a site's entry `addresses`, without those that are malformed or must never be dialled."""
    rows = entry.get("offered") if isinstance(entry, Mapping) else None
    found = []
    for row in rows[:MAX_ADDRESSES] if isinstance(rows, list) else ():
        with suppress(Malformed):
            found.append(convert(row, InterfaceAddress))
    return list(filter(_is_sound, found))


def _is_sound(offered: InterfaceAddress) -> bool:
    try:
        host = offered.host
    except ValueError:
        return False
    if "%" in offered.address or getattr(ip_address(host), "ipv4_mapped", None) or is_metadata(host):
        return False
    return offered.port > 0 and (offered.is_link_local or is_dialable(join_address(host, offered.port)))


def candidates(
    ours: Collection[InterfaceAddress], theirs: Collection[InterfaceAddress], *, are_apart: bool = False
) -> list[Candidate]:
    """The pairs of addresses that may be a link beside the usual path.

    `are_apart`: the sites are behind different routers, so their usual networks only happen to have equal numbers.
    """
    # An address that both have, as on Docker's bridge, leads to neither from the other.
    twice = {each.host for each in ours} & {each.host for each in theirs}
    near, far = ([(each, each.parsed) for each in side if each.host not in twice] for side in (ours, theirs))
    return [
        Candidate(one, other)
        for (one, here), (other, there) in product(near, far)
        if here.ip in there.network
        and there.ip in here.network
        and one.is_link_local == other.is_link_local
        and not (any if are_apart else all)((one.is_usual, other.is_usual))
    ]


def to_dial(found: Iterable[Candidate], shown: Collection[tuple[str, str]]) -> list[tuple[Candidate, ...]]:
    """The candidates that may be dialled, grouped by link: those of one pair of interfaces are alternatives.

    `shown` are the (own interface, host) at which the other site's beacons have arrived.
    """
    links: dict[tuple[str, str], list[Candidate]] = {}
    for each in found:
        if not each.theirs.is_link_local or (each.ours.interface, each.theirs.host) in shown:
            links.setdefault((each.ours.interface, each.theirs.interface), []).append(each)
    return [tuple(alternatives) for alternatives in links.values()][:MAX_LINKS]


def best_link[K](measured: Mapping[K, LinkFigures], current: K) -> K:
    """The link to use: `current`, unless another is clearly better, or only others were measured."""
    best = min(measured, key=lambda link: measured[link].message_s, default=current)
    stays = current in measured and measured[best].message_s > WORTH * measured[current].message_s
    return current if stays else best
