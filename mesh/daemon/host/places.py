"""Resolves and checks a peer's listen address, its advertised address, and the addresses that it dials."""

from __future__ import annotations

import errno
import functools
import os
import socket
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final

import trio

from mesh.common.address import join_address, split_address, unresolved
from mesh.common.resolver import FIRST_LOOKUP_S
from mesh.config import PeerConfig, is_loopback
from mesh.daemon.lan.interfaces import lan_interfaces
from mesh.errors import AddressInUse, ConfigError, MachineNotReady, PeerUnreachable, RequestError
from transport import TransportError
from transport.place import BindAddress, family_of, way_out
from transport.tcp.handover import BROKERED
from transport.tcp.preface import endpoint, readdressed

#: How many random ports to try when looking for one that is free for both UDP and TCP.
PORT_TRIES = 20
#: The DNS timeout, for a process that does not use `mesh.common.trio_resolver`. That gives up sooner.
RESOLVE_S: Final = FIRST_LOOKUP_S + 1
#: The TCP connect timeout. Allows for one retransmission and a round trip across the world.
CONNECT_S: Final = 3.0
#: The loopback address for each wildcard address.
_LOCAL: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}


async def resolved(host: str) -> tuple[str, ...]:
    """Resolve a host to its numeric addresses, IPv4 first. A numeric host resolves to itself.

    Raises PeerUnreachable if the lookup fails.
    """
    try:
        with trio.fail_after(RESOLVE_S):
            found = await trio.socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        why = getattr(error, "strerror", None) or "not a name"
        raise PeerUnreachable(unresolved(host, why)) from None
    except trio.TooSlowError:
        raise PeerUnreachable(unresolved(host, f"no answer within {RESOLVE_S:g} s")) from None
    return tuple(dict.fromkeys(str(each[4][0]) for each in sorted(found, key=lambda each: each[0] != socket.AF_INET)))


async def dialled(address: bytes) -> bytes:
    """Replace the host name in a listener's address (see `transport.tcp.fabric`) with a numeric address.

    Non-TCP addresses are returned unchanged. Raises PeerUnreachable if the host cannot be resolved.
    """
    try:
        host, port, _ = endpoint(address)
    except TransportError:
        return address
    try:
        family_of(host)
    except TransportError:
        return readdressed(address, (await resolved(host))[0], port)
    return address


#: Maps a site and its listener's address to the address to dial, like `dialled`. Raises MeshError if the address cannot
#: belong to that site.
Listener = Callable[[str, bytes], Awaitable[bytes]]


async def anywhere(site: str, address: bytes) -> bytes:
    """Resolve the address of a site's listener for dialling, without restricting which host it may name."""
    return await dialled(address)


async def no_bridge(site: str) -> str:
    """The default `bridge` callback, for a peer without NAT traversal: returns the reason why no tunnel can be
    opened.
    """
    return "this peer has no switch"


async def dialled_beside(peer: str, address: bytes) -> bytes:
    """Resolve a listener's address like `dialled`, and require it to be on the same machine as `peer` (`HOST:PORT`).

    Any member could name any address, so an address on another machine raises RequestError.
    """
    try:
        host, port, _ = endpoint(address)
    except TransportError:
        return address
    there = await resolved(split_address(peer)[0])
    found = next((each for each in await resolved(host) if each in there), None)
    if found is None:
        raise RequestError(f"{join_address(host, port)} is not on the machine of the peer at {peer}")
    return readdressed(address, found, port)


async def refusal(address: bytes) -> str:
    """Try to connect to a TCP listener's address. Returns the reason for a failure, or "" on success.

    If a host name has several addresses, one that answers is enough (RFC 8305).
    """
    try:
        host, port, _ = endpoint(address)
    except TransportError as error:
        return str(error)
    if host.startswith(BROKERED):
        return ""  # this site's switch makes the connection, and has a relay if nothing else works
    at = join_address(host, port)
    try:
        with trio.fail_after(CONNECT_S):
            stream = await trio.open_tcp_stream(host, port)
            await stream.aclose()
    except trio.TooSlowError:
        return f"{at} does not answer within {CONNECT_S:g} s"
    except (socket.gaierror, UnicodeError) as error:
        return unresolved(host, getattr(error, "strerror", None) or "not a name")
    except OSError as error:
        causes = error.__cause__.exceptions if isinstance(error.__cause__, BaseExceptionGroup) else (error,)
        number = getattr(causes[0], "errno", None)
        return f"{at} cannot be reached ({causes[0] if number is None else os.strerror(number)})"
    return ""


def own_loopback(host: str) -> str:
    """The address at which local processes reach a listener bound to `host`: loopback for a wildcard, else `host`."""
    return _LOCAL.get(host, host)


def inside(address: bytes, place: BindAddress) -> bytes:
    """Rewrite a listener's address for local processes, which may be unable to reach the advertised address."""
    try:
        return readdressed(address, own_loopback(place.host), endpoint(address)[1])
    except TransportError:
        return address


async def own_host(config: PeerConfig) -> tuple[str, int]:
    """Resolve the `listen` setting to a numeric host and a port that is free for both UDP and TCP.

    On a machine with only IPv6, 0.0.0.0 means all its addresses too. Raises AddressInUse or ConfigError.
    """
    host, port = split_address(config.listen)
    # A site that names its own address needs no default route, so it may mean an IPv4 LAN.
    if host == "0.0.0.0" and has_only_ipv6() and not (config.advertise and lan_interfaces(host)):
        host = "::"
    try:
        candidates = await resolved(host)
    except PeerUnreachable as error:
        raise MachineNotReady(f"listen={config.listen}: {error}") from None
    for candidate in candidates[:-1]:
        try:
            return free_port(candidate, port)
        except ConfigError:  # this address belongs to another machine, or its family is disabled here
            continue
    return free_port(candidates[-1], port)


def has_only_ipv6() -> bool:
    """Whether this machine has a default route for IPv6, and none for IPv4."""
    return _has_route("::") and not _has_route("0.0.0.0")


def _has_route(wildcard: str) -> bool:
    try:
        return bool(way_out(wildcard))
    except OSError:
        return False


def advertised(config: PeerConfig, host: str, port: int) -> str:
    """The address to advertise for a peer that listens on `host`. Raises ConfigError.

    A host name is advertised unresolved, and each peer resolves it. A loopback name means nothing elsewhere, so its
    numeric address is used.
    """
    if config.advertise:
        return config.advertise
    named = split_address(config.listen)[0]
    return join_address(reachable(host) if is_loopback(named) or named in ("0.0.0.0", "::") else named, port)


def data_place(config: PeerConfig, host: str, advertise: str) -> BindAddress:
    """The bind address and port range for all listeners except gossip and control."""
    advertised_host = split_address(advertise)[0]
    return BindAddress(host, advertised_host, *config.worker_port_range)


def reachable(host: str) -> str:
    """An address at which others can reach `host`. For a wildcard, this is the address of the default route."""
    try:
        return way_out(host)
    except OSError:
        advice = "connect it to a network, or name its address in MESH_ADVERTISE"
        raise MachineNotReady(f"listen={host}: this machine has no default route; {advice}") from None


def free_port(host: str, port: int) -> tuple[str, int]:
    """Check that a port is free for UDP and TCP, or pick one if `port` is 0. Returns the host and the port.

    The sockets are closed before gossip and gRPC bind the port; the check only serves to fail early with a clear
    message. Raises AddressInUse, or ConfigError for a bad host.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for _ in range(PORT_TRIES):
        with socket.socket(family, socket.SOCK_STREAM) as tcp, socket.socket(family, socket.SOCK_DGRAM) as udp:
            try:
                tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                tcp.bind((host, port))
                number = int(tcp.getsockname()[1])
                udp.bind((host, number))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise _not_bound(host, port, error) from None
                if port:
                    break
            else:
                return host, number
    raise AddressInUse(
        f"listen={join_address(host, port)}: the port is taken; stop what listens there (a peer with `mesh down`), "
        "or give another --listen"
    )


def _not_bound(host: str, port: int, error: OSError) -> ConfigError:
    """Turn the error of binding the address of `listen` into one line with advice."""
    failure = f"listen={join_address(host, port)}: {error.strerror or error}"
    if error.errno == errno.EADDRNOTAVAIL:
        return MachineNotReady(f"{failure}; bring its interface up, or give an address of this machine")
    if error.errno == errno.EACCES:
        return ConfigError(
            f"{failure}; a port below 1024 needs AmbientCapabilities=CAP_NET_BIND_SERVICE in a system's unit, or "
            f"`sysctl net.ipv4.ip_unprivileged_port_start={port}`"
        )
    return ConfigError(failure)


class ByAddress(dict[str, float]):
    """A map from `HOST:PORT` to a simulation setting, in which a host name and its addresses count as the same key.

    Each name is resolved once, with a blocking call. An empty map resolves nothing.
    """

    def __init__(self, figures: Mapping[str, float] | Collection[str]) -> None:
        named = dict(figures) if isinstance(figures, Mapping) else dict.fromkeys(figures, 0.0)
        super().__init__({form: value for key, value in named.items() for form in _forms(key)})

    def get(self, address: str, default: float = 0.0) -> float:  # type: ignore[override]
        """Look up the simulation setting for a `HOST:PORT` address."""
        return next((self[form] for form in self._alike(address) if dict.__contains__(self, form)), default)

    def __contains__(self, address: object) -> bool:
        return any(dict.__contains__(self, form) for form in self._alike(str(address)))

    def _alike(self, address: str) -> tuple[str, ...]:
        return _forms(address) if self and address else ()


@functools.lru_cache(maxsize=1024)
def _forms(address: str) -> tuple[str, ...]:
    """The address itself, followed by the numeric addresses that its host resolves to."""
    host, port = split_address(address)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return (address,)
    return tuple(dict.fromkeys((address, *(join_address(str(each[4][0]), port) for each in found))))
