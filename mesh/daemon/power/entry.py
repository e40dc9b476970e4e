"""The gossip entry "power": when a site sleeps, and which sites it wakes. Pure. Times are Unix times."""

from __future__ import annotations

from typing import Annotated, Any, Final

from msgspec import Meta, Struct, to_builtins

from mesh.common.codec import convert_valid

POWER: Final = "power"

Seconds = Annotated[float, Meta(ge=0, le=1 << 40)]
Money = Annotated[float, Meta(ge=0, le=1e15)]
Line = Annotated[str, Meta(max_length=400)]


class WakeState(Struct, omit_defaults=True):
    """What a waker says of one of its sites."""

    #: When the site was last up, by the record that the waker has of it; 0 if it has none.
    seen_at: Seconds = 0.0
    #: How long a wake may take, and how long the last one did.
    timeout_s: Seconds = 0.0
    wake_s: Seconds = 0.0
    is_waking: bool = False
    #: Why the site is passed over now.
    obstacle: Line = ""
    #: Until when the budget pays for the site. None if the site has no price, or was not started by this waker.
    lease_until: Seconds | None = None


class PowerEntry(Struct, omit_defaults=True):
    """A site's entry. Only a site that sleeps or wakes others has one."""

    #: For how long the site is idle before it sleeps; 0 if it never does.
    idle_s: Seconds = 0.0
    users: Annotated[tuple[Line, ...], Meta(max_length=256)] = ("*",)
    #: What keeps it awake, or else when it will sleep.
    awake_for: Line = ""
    sleeps_at: Seconds = 0.0
    #: Whether it is asleep or about to be. If that is because of a notice, when its machine is taken away.
    is_asleep: bool = False
    taken_at: Seconds = 0.0
    #: Why its last attempt to sleep has failed.
    failure: Line = ""

    wakes: Annotated[dict[str, WakeState], Meta(max_length=256)] = {}
    budget: Money | None = None
    spent: Money = 0.0
    #: The budget less what is spent and what leases have reserved.
    budget_left: Money = 0.0

    @property
    def is_preempted(self) -> bool:
        """Whether the site has left, or leaves, after a notice of preemption."""
        return self.taken_at > 0

    def to_entry(self) -> dict[str, Any]:
        """The value that is published."""
        entry: dict[str, Any] = to_builtins(self)
        return entry


NO_ENTRY: Final = PowerEntry()


def read_power(entry: object) -> PowerEntry:
    """Read a site's entry. A field that is missing or invalid has its default."""
    return NO_ENTRY if entry is None else convert_valid(entry, PowerEntry)
