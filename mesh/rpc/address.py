"""Chooses the peer to call: an explicit address, else `$MESH_PEER`, else this OS account's local peer."""

from __future__ import annotations

import os

from mesh.common.address import DEFAULT_ADDRESS, split_address, with_port
from mesh.errors import BY_ADDRESS, ConfigError
from mesh.rpc.running import called, running, wait_for_starts


def resolve(address: str | None) -> str:
    """Return the `HOST:PORT` of the peer to call: `address`, else `$MESH_PEER`, else this machine's peer.

    Raises ConfigError for a malformed address.
    """
    if address is not None:
        return checked(address, "peer")
    if named := os.environ.get("MESH_PEER"):
        return checked(named, "MESH_PEER")
    return _here()


def _here() -> str:
    """Find the address of this account's local peer. Raises ConfigError if several run and none has the default one."""
    wait_for_starts()
    found = {peer.called: peer.site for peer in running()}
    if not found:
        return _expected()
    if DEFAULT_ADDRESS in found:
        return DEFAULT_ADDRESS
    if len(found) == 1:
        return next(iter(found))
    peers = ", ".join(f"{address} ({site})" for address, site in found.items())
    raise ConfigError(f"several peers run on this machine: name one {BY_ADDRESS}, of {peers}")


def _expected() -> str:
    """Return the address where `mesh up` would listen, judging by `$MESH_LISTEN`."""
    try:
        return called(checked(os.environ.get("MESH_LISTEN") or DEFAULT_ADDRESS, "MESH_LISTEN"))
    except ConfigError:  # such as port 0, which means any
        return DEFAULT_ADDRESS


def checked(address: str, key: str) -> str:
    """Validate an address and add the default port if it has none. Raises ConfigError, which names `key`."""
    address = with_port(address.strip())
    try:
        port = split_address(address)[1]
    except ValueError:
        port = 0
    if port == 0:
        raise ConfigError(f"{key}: {address!r} is not HOST:PORT, as in {DEFAULT_ADDRESS}")
    return address
