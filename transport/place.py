"""Bind addresses: the host and port range on which a process listens, and the host that it advertises."""

from __future__ import annotations

import errno
import socket
import sys
from contextlib import suppress
from typing import Final, NamedTuple

from transport.errors import AddressError

#: For each wildcard address, an outside address from the documentation ranges (RFC 5737, RFC 3849). It serves to look
#: up the default route; nothing is sent to it.
_FAR: Final = {"0.0.0.0": (socket.AF_INET, "192.0.2.1"), "::": (socket.AF_INET6, "2001:db8::1")}
_BACKLOG: Final = 128
#: Linux's option for the choice of a source address (RFC 5014), and its value against temporary ones, which expire.
_IPV6_ADDR_PREFERENCES, _PREFER_PUBLIC = 72, 2


class BindAddress(NamedTuple):
    """The host and port range to listen on, and the host to advertise.

    The first free port of the range is used, or the kernel's choice if `first_port` is 0.
    """

    #: A numeric address of this machine.
    host: str = "127.0.0.1"
    #: The advertised host, possibly a name; empty if it is the same as `host`.
    told: str = ""
    first_port: int = 0
    last_port: int = 0

    @property
    def ports(self) -> str:
        """The range as written in a configuration; empty if any port will do."""
        if not self.first_port:
            return ""
        return str(self.first_port) if self.last_port == self.first_port else f"{self.first_port}-{self.last_port}"

    @property
    def outside(self) -> str:
        """The advertised host, which others connect to."""
        return self.told or self.host


LOOPBACK: Final = BindAddress()


def as_place(place: BindAddress | str) -> BindAddress:
    """Normalise the argument of `Fabric.listen` to a `BindAddress`. A bare host means any free port."""
    return BindAddress(place) if isinstance(place, str) else place


def listening(place: BindAddress) -> socket.socket:
    """Open a blocking TCP socket that listens at `place`. Raises AddressError on failure or if no port is free."""
    reason = "no port is given"
    for port in range(place.first_port, max(place.first_port, place.last_port) + 1):
        sock = socket.socket(family_of(place.host), socket.SOCK_STREAM)
        try:
            if port:  # connections in TIME_WAIT must not block a port of the range
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((place.host, port))
            sock.listen(_BACKLOG)
        except OSError as error:
            sock.close()
            reason = error.strerror or str(error)
            if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                break
            continue
        return sock
    else:
        if place.first_port:
            raise AddressError(
                f"none of the ports {place.ports} is free on {place.host} ({reason}); "
                "widen worker_ports: each worker takes one, and so do the weights and each relayed channel"
            )
    raise AddressError(f"cannot listen on {place.host}: {reason}; give an address of it")


def family_of(host: str) -> socket.AddressFamily:
    """The family of a numeric address. Raises AddressError for a name, because a look-up would block the step loop."""
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, host)
        except OSError:
            continue
        return family
    raise AddressError(f"{host!r} is not a numeric IP address; resolve it before")


def way_out(host: str) -> str:
    """Return `host` or, for a wildcard address, the local address of the default route. Raises OSError.

    A listener on "::" takes IPv4 too, so that route counts if there is none for IPv6.
    """
    if host == "::":
        with suppress(OSError):
            return _source(*_FAR[host])
    return _source(*_FAR["0.0.0.0"]) if host in _FAR else host


def _source(family: socket.AddressFamily, far: str) -> str:
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        if sys.platform == "linux" and family == socket.AF_INET6:
            with suppress(OSError):
                probe.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _PREFER_PUBLIC)
        probe.connect((far, 9))
        return str(probe.getsockname()[0])
