"""Each site's entry "load": from gossip, or from the site's last reply if that is newer.

An owner that has just lost or released a worker plans at once, and gossip would still show that worker and its memory.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from mesh.common.codec import Malformed, convert, decode
from mesh.daemon.network.site_entries import as_mapping

LOAD: Final = "load"
#: The key of the entry that has the time at which the peer started, and the number of the entry since then.
VERSION: Final = "version"


class Loads:
    """The sites' latest loads. `gossiped(site)` returns a site's entry in gossip."""

    def __init__(self, gossiped: Callable[[str], Any]) -> None:
        self._gossiped = gossiped
        self._replied: dict[str, Mapping[str, Any]] = {}

    def of(self, site: str) -> Mapping[str, Any]:
        """A site's load; empty if it has published none. The values are not checked."""
        gossiped = as_mapping(self._gossiped(site))
        if (replied := self._replied.get(site)) is not None and _follows(replied, gossiped):
            return replied
        self._replied.pop(site, None)
        return gossiped

    def note_reply(self, site: str, packed: bytes) -> None:
        """Take the load that a site has sent with a reply. An outdated or malformed one is ignored."""
        with suppress(Malformed):
            if _follows(replied := decode(packed, dict[str, Any]), self.of(site)):
                self._replied[site] = replied


def _follows(load: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Whether a load is at least as new as another. Across a restart only gossip can tell: clocks may go back."""
    try:
        (started, number), (other_started, other_number) = (
            convert(each.get(VERSION), tuple[float, int]) for each in (load, other)
        )
    except Malformed:
        return False
    return started == other_started and number >= other_number
