"""Resolves the host names of peers, and keeps their last addresses while the name server fails.

The system's lookup can be neither limited nor cancelled, and takes a minute or more if name servers are silent. So each
lookup runs in a thread of its own, and callers wait for it only briefly, or not at all.
"""

from __future__ import annotations

import math
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

#: How long a caller waits for a name that has never resolved. The C library repeats a lost query after 5 s.
FIRST_LOOKUP_S: Final = 7.0
#: How long after the start of a later lookup callers still wait for it. Then they get the last addresses.
LATER_LOOKUP_S: Final = 0.2
#: The age at which a name is looked up again: for a new connection, and for a caller that cannot wait.
FRESH_S, STALE_S = 1.0, 30.0
#: A name is reported once its lookups have failed for this long, and until nobody has asked for it for this long.
FAILING_S, UNUSED_S = 5.0, 120.0
#: Other sites choose names, so the number of names and of threads is limited.
MAX_NAMES, MAX_LOOKUPS = 4096, 64


class Endpoint(NamedTuple):
    """An address family, and a socket address of that family."""

    family: socket.AddressFamily
    address: tuple[Any, ...]


@dataclass
class _Name:
    """What is known of one host name. Times are on the resolver's clock."""

    #: The result of the last lookup that succeeded, with port 0.
    endpoints: tuple[Endpoint, ...] = ()
    #: Why the last lookup failed; empty if it succeeded.
    error: str = ""
    #: Set when the lookup in progress ends; None while there is none.
    lookup: threading.Event | None = None
    started_s: float = -math.inf
    ended_s: float = -math.inf
    #: When the first lookup since the last success started.
    doubted_s: float = math.inf
    used_s: float = -math.inf


def _ask_system(host: str, flags: int = 0) -> tuple[Endpoint, ...]:
    rows = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM, flags=flags)
    return tuple(dict.fromkeys(Endpoint(row[0], row[4]) for row in rows))


def _numeric(host: str) -> tuple[Endpoint, ...]:
    """The endpoint of an IP address; empty for a name."""
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, host.partition("%")[0])
            return _ask_system(host, socket.AI_NUMERICHOST) if "%" in host else (Endpoint(family, (host, 0)),)
        except OSError, ValueError:
            continue
    return ()


def _at_port(endpoints: tuple[Endpoint, ...], port: int) -> tuple[Endpoint, ...]:
    return tuple(Endpoint(family, (address[0], port, *address[2:])) for family, address in endpoints)


class Resolver:
    """A cache of host names that outlasts their name server. Thread safe.

    `ask(host)` is the lookup, which blocks and raises OSError or ValueError. `clock()` returns monotonic seconds.
    """

    def __init__(
        self, ask: Callable[[str], tuple[Endpoint, ...]] = _ask_system, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._ask = ask
        self._clock = clock
        self._lock = threading.Lock()
        self._names: dict[str, _Name] = {}
        self._lookups = 0

    def resolve(self, host: str, port: int = 0) -> tuple[Endpoint, ...]:
        """Return the endpoints of a host. Blocks for at most `FIRST_LOOKUP_S`. Raises socket.gaierror."""
        if numeric := _numeric(host):
            return _at_port(numeric, port)
        name = self._refreshed(host, FRESH_S, is_awaited=True)
        if (lookup := name.lookup) is not None:
            lookup.wait(max(0.0, name.started_s + LATER_LOOKUP_S - self._clock()) if name.endpoints else FIRST_LOOKUP_S)
        if not name.endpoints:
            raise socket.gaierror(socket.EAI_AGAIN, name.error or f"no answer within {FIRST_LOOKUP_S:g} s")
        return _at_port(name.endpoints, port)

    def known(self, host: str, port: int = 0) -> tuple[Endpoint, ...]:
        """Return the last endpoints of a host without waiting; none until its first lookup has succeeded."""
        return _at_port(_numeric(host) or self._refreshed(host, STALE_S).endpoints, port)

    def failures(self) -> dict[str, str]:
        """Return the reason for each name in use that has resolved before, and does not now.

        Those are looked up again, because a site with a tunnel may not need its name for a long time.
        """
        now = self._clock()
        failures = {}
        with self._lock:
            for host, name in self._names.items():
                if name.endpoints and now - name.doubted_s >= FAILING_S and now - name.used_s < UNUSED_S:
                    failures[host] = name.error or "the name server does not answer"
                    if now - name.ended_s >= 2 * FAILING_S:
                        self._start_lookup(host, name, now)
        return failures

    def _refreshed(self, host: str, max_age_s: float, *, is_awaited: bool = False) -> _Name:
        """Return the record of a name, after starting a lookup if the last one is too old."""
        now = self._clock()
        with self._lock:
            name = self._names.pop(host, _Name())
            self._names[host] = name
            if len(self._names) > MAX_NAMES:
                del self._names[next(iter(self._names))]  # the one that was used longest ago
            name.used_s = now
            if now - name.ended_s >= max_age_s or (is_awaited and not name.endpoints):
                self._start_lookup(host, name, now)
            return name

    def _start_lookup(self, host: str, name: _Name, now: float) -> None:
        """Start a lookup, unless this name has one or too many run. The caller holds the lock."""
        if name.lookup is None and self._lookups < MAX_LOOKUPS:
            self._lookups += 1
            name.lookup = threading.Event()
            name.started_s = now
            name.doubted_s = min(name.doubted_s, now)
            threading.Thread(target=self._look_up, args=(host, name), name="resolver", daemon=True).start()

    def _look_up(self, host: str, name: _Name) -> None:
        endpoints: tuple[Endpoint, ...] = ()
        reason = "it has no address"
        try:
            endpoints = self._ask(host)
        except (OSError, ValueError) as error:  # ValueError: no name, such as "a..b"
            reason = getattr(error, "strerror", None) or "not a name"
        with self._lock:
            if endpoints:
                name.endpoints = endpoints
                name.doubted_s = math.inf
            name.error = "" if endpoints else reason
            name.ended_s = self._clock()
            self._lookups -= 1
            assert name.lookup is not None
            name.lookup.set()
            name.lookup = None


#: The one resolver of this process, so that gossip, calls and tunnels agree on where a name leads.
RESOLVER: Final = Resolver()
