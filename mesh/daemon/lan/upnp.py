"""Asks a router to forward a TCP port, by UPnP.

miniupnpc blocks, and parses in C whatever a machine of the network answers. So each request is a process of its own:

python -m mesh.daemon.lan.upnp PORT PUBLIC_PORT LIFETIME_S
"""

from __future__ import annotations

import contextlib
import re
import socket
import sys
from typing import Any, Final

import trio

from mesh.daemon.lan.interfaces import check_public, default_gateway
from mesh.errors import PeerUnreachable
from mesh.processes.interpreter import pip_install, python_module
from mesh.processes.replies import NoReply, answer, reply_of

#: The timeout for discovery, fetching the router's description, and a few calls.
REQUEST_S: Final = 20.0
_DISCOVER_MS: Final = 1000
#: How many consecutive public ports are tried: another site behind the router may have the requested one.
_PORTS_TRIED: Final = 8
_SSDP_PORT: Final = 1900
_SEARCH: Final = (
    b'M-SEARCH * HTTP/1.1\r\nHOST: 239.255.255.250:1900\r\nMAN: "ssdp:discover"\r\nMX: 1\r\n'
    b"ST: urn:schemas-upnp-org:device:InternetGatewayDevice:1\r\n\r\n"
)
# The library raises plain exceptions with these texts. It has none for the error 403, which a FRITZ!Box sends.
_ONLY_PERMANENT: Final = ("OnlyPermanentLeasesSupported", "Invalid Args")
_TAKEN: Final = ("ConflictInMappingEntry", "ConflictWithOtherMechanisms")
_FORBIDDEN: Final = ("Action not authorized", "UnknownError")


async def map_port(port: int, public_port: int, lifetime_s: int) -> tuple[str, int, int]:
    """Ask the router, found by UPnP, to forward `public_port` to `port`. Raises PeerUnreachable.

    Returns the public host, the public port and the lifetime, as `mesh.daemon.lan.natpmp.map_port` does.
    """
    command = python_module(__spec__.name, *map(str, (port, public_port, lifetime_s)))
    try:
        with trio.fail_after(REQUEST_S):
            done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
        host, granted = reply_of(done, tuple[str, int])
    except NoReply as error:
        raise PeerUnreachable(f"the process that asks the router {error}") from None
    except (OSError, trio.TooSlowError) as error:
        raise PeerUnreachable(str(error) or f"no answer within {REQUEST_S:g} s") from None
    return host, granted, lifetime_s


def _request(port: int, public_port: int, lifetime_s: int) -> tuple[str, int]:
    router, host = _find_router()
    if lifetime_s:
        check_public(host)
    for candidate in range(public_port, min(public_port + _PORTS_TRIED, 1 << 16)):
        taken = router.getspecificportmapping(candidate, "TCP")
        if taken is not None and taken[:2] != (router.lanaddr, port):
            continue
        if lifetime_s and not _add(router, port, candidate, lifetime_s):
            continue
        if not lifetime_s and taken is not None:
            router.deleteportmapping(candidate, "TCP")
        return host, candidate
    raise OSError(f"the router's ports from {public_port} on are taken")


def _find_router() -> tuple[Any, str]:
    """The library's handle of the router, and the router's outer address, which may be empty. Raises OSError."""
    import miniupnpc

    router = miniupnpc.UPnP(discoverdelay=_DISCOVER_MS)
    for description in dict.fromkeys((_ask_gateway(), None)):
        with contextlib.suppress(Exception):
            if description is None:
                router.discover()
            router.selectigd(description)
            with contextlib.suppress(Exception):
                return router, router.externalipaddress()
            router.statusinfo()  # without a router the library selects any device, such as a television
            return router, ""
    raise OSError("no router answered")


def _ask_gateway() -> str | None:
    """The URL of the default gateway's description, if it answers a search that is sent to it alone.

    A firewall on this machine lets that answer in, but not the answers to a multicast search.
    """
    if (gateway := default_gateway()) is None:
        return None
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(1.5 * _DISCOVER_MS / 1e3)
        sock.connect((gateway, _SSDP_PORT))
        sock.send(_SEARCH)
        answer = sock.recv(2048).decode("ascii", "replace")
        if found := re.search(rf"(?im)^location: *(http://{re.escape(gateway)}(:\d+)?/\S*)", answer):
            return found[1]
    return None


def _add(router: Any, port: int, public_port: int, lifetime_s: int) -> bool:
    """Add a mapping. False if the port is taken by one that the router does not list."""
    try:
        router.addportmapping(public_port, "TCP", router.lanaddr, port, "Isthmus", "", lifetime_s)
    except Exception as error:
        if lifetime_s and str(error) in _ONLY_PERMANENT:
            return _add(router, port, public_port, 0)
        if str(error) in _TAKEN:
            return False
        if str(error) in _FORBIDDEN:
            raise OSError(
                "the router refuses: allow this machine to open ports there, which a FRITZ!Box sets for each device"
            ) from None
        raise
    return True


def _requested() -> tuple[str, int]:
    try:
        return _request(*map(int, sys.argv[1:]))
    except ImportError:
        raise PeerUnreachable(f"it needs the package miniupnpc: {pip_install('miniupnpc')}") from None
    except Exception as failure:
        raise PeerUnreachable(str(failure) or "it failed") from None


if __name__ == "__main__":
    sys.exit(answer(_requested))
