"""What the loss of a site would cost a job, as its owner tells users. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec import Struct, json

from topology.units import format_duration

#: A loss whose weights arrive within this time counts as survived, like one that needs none.
_BRIEF_TRANSFER_S: Final = 2.0


class SiteLoss(NamedTuple):
    """The pause after the loss of one site, which is infinite if the job would wait for the site to return."""

    site: str
    pause_s: float
    #: The part of the pause in which weights travel.
    transfer_s: float = 0.0
    #: Why no plan survives the loss, or why no spare copy is made for it.
    why: str = ""


class Survival(Struct, frozen=True):
    """A job's worst loss of one site, and its spare copies. Only the owner's site knows more than the `line`."""

    line: str
    site: str = ""
    #: None if the job would wait for that site to return.
    pause_s: float | None = None
    #: The bytes that are still to be copied, and the share of all that is in place.
    spare_bytes: int = 0
    spare_share: float = 0.0

    @classmethod
    def of(cls, losses: Sequence[SiteLoss], spare_bytes: int, spare_share: float) -> Survival:
        """Sum up the losses of a job's sites, of which there is at least one."""
        worst = max(losses, key=lambda each: each.pause_s)
        # In steps of 5, because each change of the line is gossiped.
        why = worst.why or f"spare copy {int(20 * spare_share) * 5} %"
        if math.isinf(worst.pause_s):
            return cls(
                f"losing {worst.site} would stop it until {worst.site} is back; {why}",
                worst.site,
                None,
                spare_bytes,
                spare_share,
            )
        line = f"survives the loss of any one site, in about {format_duration(worst.pause_s)}"
        if worst.transfer_s > _BRIEF_TRANSFER_S:
            line = f"losing {worst.site} would stop it for {format_duration(worst.pause_s)}; {why}"
        return cls(line, worst.site, round(worst.pause_s, 1), spare_bytes, spare_share)

    def to_json(self) -> str:
        """The text of `JobStatus.survival_json`."""
        return json.encode(self).decode()
