"""The gossip entry `paths`, and how the entries of two sites determine the path between them. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import combinations
from typing import Annotated, Any, Final, NamedTuple, Protocol

from msgspec import Meta

from mesh.common.codec import Malformed, convert
from mesh.common.memo import once_per_document
from mesh.gossip.links import MAX_BANDWIDTH

#: The key of the entry. Only sites whose switch runs publish it.
PATHS: Final = "paths"
#: The longest list that is read from an entry.
MAX_LISTED: Final = 1024


class PathKind(StrEnum):
    """How traffic between two sites travels: directly, within one LAN, by hole punching, or through a relay."""

    DIRECT = "direct"  # one end dialled the port of the other
    LOCAL = "local"  # both are behind one router, and use their local addresses
    PUNCHED = "punched"  # both dialled at once, through their routers
    RELAYED = "relayed"


class OutboundCause(StrEnum):
    """The reason why a site is outbound-only, that is, accepts no incoming connections."""

    UNREACHABLE = "unreachable"
    LOOPBACK = "loopback"
    UDP = "udp"
    PROXY = "proxy"
    CONFIGURED = "configured"
    BESIDE = "beside"

    @property
    def reason(self) -> str:
        """The cause as a phrase that follows a site's name in a message."""
        return _OUTBOUND_REASONS[self]


_OUTBOUND_REASONS: Final = {
    OutboundCause.UNREACHABLE: "accepts no connections from outside",
    OutboundCause.LOOPBACK: "listens on loopback only",
    OutboundCause.UDP: "gets no answer over UDP",
    OutboundCause.PROXY: "connects through a proxy",
    OutboundCause.CONFIGURED: "has inbound = off",
    OutboundCause.BESIDE: "reaches a member only at another address than the advertised one",
}


class ChosenLink(NamedTuple):
    """A link that a site prefers to its usual path to another, with the bytes/s of both; 0 if not measured."""

    interface: Annotated[str, Meta(max_length=32)]
    bytes_per_s: Annotated[float, Meta(ge=0, le=MAX_BANDWIDTH)]
    usual_bytes_per_s: Annotated[float, Meta(ge=0, le=MAX_BANDWIDTH)]

    def __str__(self) -> str:
        usual = f", against {self.usual_bytes_per_s / 125e3:,.0f}" if self.usual_bytes_per_s else ""
        return f"{self.interface} ({self.bytes_per_s / 125e3:,.0f} Mbit/s{usual})"


@dataclass(frozen=True, slots=True)
class SitePaths:
    """A site's gossip entry `paths`: its NAT situation and its tunnels."""

    #: Why the site is outbound-only; None for a site with an open port.
    outbound: OutboundCause | None = None
    #: The site's public IP addresses after NAT, as other peers see them.
    public: tuple[str, ...] = ()
    #: Whether that router changes port numbers, as a symmetric NAT does.
    changes_ports: bool = False
    #: The sites to which it has a tunnel: DIRECT or PUNCHED.
    tunnels: Mapping[str, PathKind] = field(default_factory=dict)
    #: The sites to which its last attempt at a tunnel failed.
    failed: tuple[str, ...] = ()
    #: Open sites whose workers it reaches through the switch, because neither has its worker ports open.
    bridged: tuple[str, ...] = ()
    #: Whether it is open at another address than at its start. It then bridges to all open sites.
    has_moved: bool = False
    #: The sites to which its path drops large packets.
    black_holes: tuple[str, ...] = ()
    #: The sites to which its tensors and weights take another link than the usual path.
    links: Mapping[str, ChosenLink] = field(default_factory=dict)

    def to_entry(self) -> dict[str, Any]:
        """Serialise this site's NAT situation and tunnels as the value of its gossip entry `paths`."""
        return {
            "outbound": str(self.outbound or ""),
            "public": list(self.public),
            "changes_ports": self.changes_ports,
            "tunnels": {site: str(kind) for site, kind in sorted(self.tunnels.items())},
            "failed": list(self.failed),
            "bridged": list(self.bridged),
            **({"moved": True} if self.has_moved else {}),
            **({"black_holes": list(self.black_holes)} if self.black_holes else {}),
            **({"links": {site: list(link) for site, link in sorted(self.links.items())}} if self.links else {}),
        }


@once_per_document
def read_paths(entry: object) -> SitePaths | None:
    """Parse a site's gossip entry `paths`, dropping malformed parts. Returns None if there is no entry."""
    if not isinstance(entry, Mapping):
        return None
    named, tunnels = entry.get("outbound"), entry.get("tunnels")
    cause = next((each for each in OutboundCause if each == named), OutboundCause.UNREACHABLE if named else None)
    listed = list(tunnels.items())[:MAX_LISTED] if isinstance(tunnels, Mapping) else []
    return SitePaths(
        outbound=cause,
        public=strings(entry.get("public")),
        changes_ports=entry.get("changes_ports") is True,
        tunnels={str(site): PathKind.PUNCHED if kind == PathKind.PUNCHED else PathKind.DIRECT for site, kind in listed},
        failed=strings(entry.get("failed")),
        bridged=strings(entry.get("bridged")),
        has_moved=entry.get("moved") is True,
        black_holes=strings(entry.get("black_holes")),
        links=_read_links(entry.get("links")),
    )


def _read_links(rows: object) -> dict[str, ChosenLink]:
    found = {}
    for site, row in list(rows.items())[:MAX_LISTED] if isinstance(rows, Mapping) else ():
        with suppress(Malformed):
            found[str(site)] = convert(row, ChosenLink)
    return {site: link for site, link in found.items() if link.interface.isprintable()}


def chosen_links(one: str, other: str, published: Mapping[str, SitePaths]) -> dict[str, ChosenLink]:
    """The link that each of two sites has chosen to the other, if any, in the order of their names."""
    ends = sorted(((one, other), (other, one)))
    return {site: published[site].links[to] for site, to in ends if site in published and to in published[site].links}


def strings(value: object) -> tuple[str, ...]:
    """The first `MAX_LISTED` items of an untrusted list, without non-strings. Empty if `value` is no list."""
    return tuple(each for each in value[:MAX_LISTED] if isinstance(each, str)) if isinstance(value, list) else ()


class PairPath(NamedTuple):
    """The kind of network path between two sites, such as direct or relayed, and the reason for it."""

    kind: PathKind
    #: For programs: an `OutboundCause`, or "worker_ports", "black_hole", "router", "link", "symmetric", "failed" or
    #: "trying".
    code: str
    #: The same as a phrase for people.
    reason: str


def pair_path(one: str, other: str, published: Mapping[str, SitePaths]) -> PairPath | None:
    """Work out the network path between two sites from their gossip entries `paths`.

    Returns None if the sites connect without NAT traversal.
    """
    if one == other or one not in published or other not in published:
        return None
    ends = {site: published[site] for site in sorted((one, other))}
    ours, theirs = published[one], published[other]
    causes = {site: paths.outbound for site, paths in ends.items() if paths.outbound is not None}
    if not causes and other not in ours.bridged and one not in theirs.bridged:
        return None
    if other not in ours.tunnels or one not in theirs.tunnels:
        if other in ours.links and one in theirs.links:
            return PairPath(PathKind.DIRECT, "link", "they have a link of their own")
        return PairPath(PathKind.RELAYED, *_why_relayed(ends, other in ours.failed or one in theirs.failed))
    if not causes and (other in ours.black_holes or one in theirs.black_holes):
        return PairPath(PathKind.DIRECT, "black_hole", "their path drops large packets")
    if not causes and (moved := [site for site, paths in ends.items() if paths.has_moved]):
        return PairPath(PathKind.DIRECT, "moved", f"{moved[0]} has another address than at its start")
    if not causes:
        return PairPath(PathKind.DIRECT, "worker_ports", "neither has its worker ports open to the other")
    if len(causes) == 2 and set(ours.public) & set(theirs.public):
        return PairPath(PathKind.LOCAL, "router", "both are behind one router")
    reason = ", and ".join(f"{site} {cause.reason}" for site, cause in causes.items())
    return PairPath(ours.tunnels[other], str(next(iter(causes.values()))), reason)


def relayed_pairs(sites: Iterable[str], published: Mapping[str, SitePaths]) -> set[tuple[str, str]]:
    """Return the pairs of `sites` whose traffic goes through a relay, each pair sorted by name."""
    pairs = combinations(sorted(published.keys() & sites), 2)
    return {pair for pair in pairs if (path := pair_path(*pair, published)) and path.kind is PathKind.RELAYED}


def _why_relayed(ends: Mapping[str, SitePaths], has_failed: bool) -> tuple[str, str]:
    if not has_failed:
        return "trying", "a direct path is being tried"
    for site, paths in ends.items():
        if paths.outbound is OutboundCause.PROXY:
            return "proxy", f"{site} {paths.outbound.reason}, and the other has no open port"
    for site, paths in ends.items():
        if paths.changes_ports:
            return "symmetric", f"the router of {site} changes port numbers (a symmetric NAT)"
    return "failed", "no connection came through the routers or firewalls of the two"


class Switching(Protocol):
    """The interface of NAT traversal (`switch.Switch`) for the rest of the daemon. The simulator has its own
    implementation.
    """

    def carries(self, site: str) -> bool:
        """Whether this site's connections to `site` go through the NAT switch instead of being dialled directly."""
        ...

    async def has_link(self, site: str) -> bool:
        """Whether tensors and weights to `site` go through the switch, because it has a link better than the usual.

        Waits some seconds if the two have just met, and their links are being compared.
        """
        ...

    def control_address(self, site: str) -> str:
        """The address at which this daemon makes gRPC calls to a site that is reached through the NAT switch."""
        ...

    def client_address(self, site: str) -> str:
        """The address at which a client of this peer calls `site`, which may be this site if it is outbound-only."""
        ...

    def listener_address(self, site: str, address: bytes, via: str = "") -> bytes:
        """The address that a local process dials to reach the listener `address` at `site`.

        The relay `via` is tried first. Raises MeshError.
        """
        ...

    def forward(self, site: str, address: bytes) -> str:
        """A loopback `HOST:PORT` that leads to the listener `address` at `site`, or to its control port if that is
        empty.

        Used by `mesh.daemon.network.relaying`. Empty for a site that the switch does not carry. Raises MeshError.
        """
        ...

    async def dial_back(self, site: str, address: str) -> str:
        """Test for another site whether it accepts connections at `address`. Returns why not, or "".

        This answers `Peer/DialBack`: see `reachability`. Raises RequestError.
        """
        ...

    async def bridge(self, site: str) -> str:
        """Route connections to an open site through the switch from now on. Returns why that failed, or ""."""
        ...
