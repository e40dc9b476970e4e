"""The configuration of a gossip peer, and the constants of the protocol with their sources."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Collection, Iterable, Mapping, MutableSequence, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from mesh.common.address import split_address
from mesh.errors import ConfigError

#: The largest datagram: it fits 1500-byte paths with room for tunnels (memberlist's choice too).
MAX_DATAGRAM_BYTES = 1400
#: Values are sent in pages of this size, which fit in one datagram even with the longest names and addresses.
PAGE_BYTES = 750
#: The maximum size of a request or response over a reliable stream.
MAX_STREAM_BYTES = 256 * 1024
MAX_NAME_BYTES = 64
MAX_KEY_BYTES = 32
MAX_ADDRESS_BYTES = 128
#: A site with sixteen devices publishes about 10 KiB of capabilities.
MAX_VALUE_BYTES = 32 * 1024
MAX_PAGES = -(-MAX_VALUE_BYTES // PAGE_BYTES)
MAX_KEYS_PER_SITE = 16
MAX_MEMBERS = 8192
#: Incarnations and versions stay far below 2**64, so that they can always be incremented.
MAX_COUNTER = 2**62


class Randomness(Protocol):
    """The subset of `random.Random` that the gossip protocol uses."""

    def random(self) -> float:
        """Return a random float in [0, 1)."""
        ...

    def getrandbits(self, k: int, /) -> int:
        """Return an integer of `k` random bits."""
        ...

    def shuffle(self, x: MutableSequence[Any]) -> None:
        """Shuffle in place."""
        ...

    def sample[T](self, population: Sequence[T], k: int) -> list[T]:
        """Return `k` elements chosen at random, without replacement."""
        ...


@dataclass(frozen=True, slots=True)
class Timing:
    """The protocol's tunable constants. Times are in seconds.

    The defaults detect a failure in about 2 s on paths of up to 200 ms.
    """

    #: Behave like memberlist (see `profiles`): every direct timeout is `direct_default_s`, a probe lasts one probe
    #: interval, and any member's report of a death is accepted.
    fixed: bool = False
    #: Every member is probed this often, as far as `probe_floor_s` allows (up to 4 other members).
    probe_interval_s: float = 1.0
    #: The minimum time between two probes. Beyond 16 other members it grows with the square root of their number, up to
    #: `probe_crowd_s`, to keep traffic low in a large mesh.
    probe_floor_s: float = 0.25
    probe_crowd_s: float = 0.8
    #: A resting peer probes this many times less often, and publishes changed round trips only this often.
    rest_factor: float = 30.0
    rest_links_s: float = 600.0
    #: `direct_*` bound the timeout of a direct ping. Within the bounds it follows the pair's RTT and jitter.
    direct_floor_s: float = 0.2
    direct_default_s: float = 0.5
    direct_ceiling_s: float = 2.0
    #: The minimum suspicion timeout is this, or three direct timeouts if that is longer.
    suspicion_floor_s: float = 1.0
    #: The maximum suspicion timeout, as a multiple of the minimum.
    suspicion_spread: float = 1.7
    #: With `fixed`, the minimum suspicion timeout is this times the probe interval times log10 of the member count.
    suspicion_mult: float = 0.0
    #: How many confirmations shorten the suspicion timeout to its minimum.
    confirmations: int = 3
    max_health: int = 3
    nack_share: float = 0.8
    buddy_s: float = 0.25
    helpers: int = 3
    fanout: int = 3
    push_gap_s: float = 0.1
    push_pull_s: float = 0.0
    dead_gossip_s: float = 0.0
    sync_gap_s: float = 0.2
    greet_s: float = 0.15
    greetings: int = 4
    links_s: float = 2.0
    links_first_s: float = 0.4
    #: `retry_*` define the back-off for pinging unresponsive seeds and dead members.
    retry_first_s: float = 0.25
    retry_factor: float = 1.3
    retry_max_s: float = 15.0
    #: `*_reap_s`: how long dead and departed members stay in the member list.
    dead_reap_s: float = 3600.0
    left_reap_s: float = 60.0
    #: How long stale claims about a member are still rejected after it was removed from the list.
    grave_s: float = 3600.0
    stall_s: float = 0.3
    grace_s: float = 0.3


def spread(members: int) -> float:
    """Return memberlist's scale factor for the suspicion timeout: log10 of the member count, at least 1."""
    return max(1.0, math.log10(max(1, members)))


def valid_name(name: object, limit_bytes: int = MAX_NAME_BYTES) -> bool:
    """Whether `name` is a valid site name or entry key: 1 to `limit_bytes` bytes, printable, no spaces."""
    return (
        isinstance(name, str)
        and 0 < len(name) <= limit_bytes
        and name.isprintable()
        and " " not in name
        and len(name.encode()) <= limit_bytes
    )


def valid_address(address: object) -> bool:
    """Whether `address` is a "host:port" that a datagram can be sent to."""
    if not isinstance(address, str) or not valid_name(address, MAX_ADDRESS_BYTES):
        return False
    try:
        return split_address(address)[1] > 0
    except ValueError:
        return False


@dataclass(frozen=True)
class GossipConfig:
    """The settings of one gossip peer. Raises ConfigError naming the invalid field."""

    #: The peer's name, unique in the mesh.
    site: str
    #: The "host:port" to listen on; port 0 lets the system choose.
    address: str = "127.0.0.1:0"
    #: Must increase with every start (a counter in the data directory). The peer corrects it if it did not.
    incarnation: int = 1
    #: Addresses to join the mesh through.
    seeds: Iterable[str] = ()
    cluster: str = "isthmus"
    #: The address announced to other peers, if it differs from `address`.
    advertise: str | None = None
    #: Address -> emulated one-way delay in seconds, added to datagrams sent there.
    delays: Mapping[str, float] = field(default_factory=dict)
    #: Addresses with which no datagrams are exchanged, to emulate a partition.
    cut: Collection[str] = ()
    #: The only source of randomness.
    rng: Randomness = field(default_factory=random.Random)
    #: Returns the time in seconds; None uses trio's clock.
    clock: Callable[[], float] | None = None
    timing: Timing = field(default_factory=Timing)

    def __post_init__(self) -> None:
        object.__setattr__(self, "seeds", tuple(self.seeds))
        if not valid_name(self.site) or self.site.startswith("@"):
            raise ConfigError(
                f"site {self.site!r}: use 1 to {MAX_NAME_BYTES} printable characters, no space, no @ first"
            )
        if not 0 < self.incarnation < 2**32:
            raise ConfigError(f"incarnation {self.incarnation}: must be between 1 and 2**32 - 1")
        try:
            split_address(self.address)
        except ValueError as error:
            raise ConfigError(f"address {self.address!r}: {error}") from None
        for name, address in [("advertise", self.advertise), *(("seeds", seed) for seed in self.seeds)]:
            if address is not None and not valid_address(address):
                raise ConfigError(f"{name}: {address!r} is not host:port, like 10.0.0.1:7700")
        for address, delay_s in self.delays.items():
            if not 0.0 <= delay_s <= 10.0:
                raise ConfigError(f"delays: {delay_s} s to {address} is not between 0 and 10 s")
