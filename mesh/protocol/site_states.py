"""The states of a site as people see them. `mesh.daemon.network.presence` decides which one a site is in."""

from __future__ import annotations

from enum import StrEnum
from typing import Final


class SiteState(StrEnum):
    """Whether a site is there, and whether it lends its devices. Each member compares equal to its string value."""

    ONLINE = "online"
    #: Its devices are not lent: see `mesh pause` and `mesh lend`.
    PAUSED = "paused"
    #: It takes no new shards, and jobs move away: by `mesh drain`, or because it stops.
    DRAINING = "draining"
    #: It has missed a probe, and will soon be online or offline.
    SILENT = "silent"
    OFFLINE = "offline"
    #: It has stopped its machine, or given its nodes back, because nobody needed it.
    ASLEEP = "asleep"
    #: A waker has started its machine, and its devices are not there yet.
    WAKING = "waking"


#: The states in which a site's peer answers calls.
ANSWERING: Final = frozenset({SiteState.ONLINE, SiteState.PAUSED, SiteState.DRAINING})

#: The causes of a pause: `mesh pause`, and the terms of `mesh lend`.
BY_OWNER: Final = "by its owner"
BY_TERMS: Final = "by its terms of lending"
#: The cause of `OFFLINE` for a site that announced its departure.
STOPPED: Final = "stopped"
#: The cause of `DRAINING` and `OFFLINE` after a notice of preemption.
PREEMPTED: Final = "preempted"
