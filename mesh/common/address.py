"""Splits and joins addresses of the form `HOST:PORT`."""

from __future__ import annotations

import re
from collections.abc import Mapping

#: The usual ports of a peer: gossip and control, and HTTP.
PORT, HTTP_PORT = 7700, 7780
#: The default addresses of `mesh up`.
DEFAULT_ADDRESS, DEFAULT_HTTP = f"127.0.0.1:{PORT}", f"127.0.0.1:{HTTP_PORT}"

#: No name below `invalid` exists (RFC 6761), and the tilde makes the C library refuse it without asking a name server.
_OUTBOUND = f"~outbound.invalid:{PORT}"
_NOT_A_HOST = re.compile(r"[\s/\[\]]")
_PORT = re.compile(r"[0-9]{1,5}")


def split_address(text: str) -> tuple[str, int]:
    """Split `HOST:PORT` or `[IPV6]:PORT` into host and port. Raises ValueError, with one line, for anything else.

    The host is neither resolved nor checked to be a valid DNS name.
    """
    host, colon, port = text.rpartition(":")
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if not colon or not bare or (":" in bare) != (bare != host) or _NOT_A_HOST.search(bare):
        raise ValueError(f"write HOST:PORT, such as {DEFAULT_ADDRESS} or [::1]:7700")
    if not _PORT.fullmatch(port) or int(port) > 65535:
        raise ValueError(f"port {port!r} is not a number from 0 to 65535; write HOST:PORT, such as {DEFAULT_ADDRESS}")
    return bare, int(port)


def with_port(text: str, port: int = PORT) -> str:
    """Append the default `port` if `text` is only a host (IPv6 in brackets); return anything else unchanged."""
    alone = ":" not in text or (text.startswith("[") and text.endswith("]"))
    return f"{text}:{port}" if alone and text and not text.isdecimal() else text


def join_address(host: str, port: int) -> str:
    """Format a host and port as `HOST:PORT`, or `[IPV6]:PORT`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def outbound_address(site: str) -> str:
    """Return the placeholder gossip address of a site that accepts no connections. Unlike a private IP, it is
    unique.
    """
    return f"{site}{_OUTBOUND}"


def outbound_site(address: str) -> str:
    """Return the site name in an `outbound_address`; empty for any other address."""
    return address.removesuffix(_OUTBOUND) if address.endswith(_OUTBOUND) else ""


def peer_address(member: Mapping[str, object]) -> str:
    """Return the address at which a client calls a member listed in a peer's status.

    If the member accepts no connections, this address leads through that peer.
    """
    return str(member.get("client_address") or member["address"])


def unresolved(host: str, why: str) -> str:
    """Build the error for a host name that cannot be resolved."""
    return f"cannot resolve {host} ({why}): check the name, or write its IP address"
