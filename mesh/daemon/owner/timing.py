"""The times from which an owner's other times follow. All are in seconds.

The thresholds of measurements are elsewhere, beside what they measure: see `deployment.failure_detector`.
"""

from __future__ import annotations

from typing import Final

#: An owner looks at its jobs this often, so a missed event costs this long.
TICK_S: Final = 1.0
#: A site that works answers a call within this time.
CALL_S: Final = 2.0
#: Gossip has told all sites of a change within this time.
GOSSIP_S: Final = 3.0
#: What has failed is tried again after this time, even if nothing seems to have changed.
AGAIN_S: Final = 30.0
#: A change that lasts this long is no noise.
STEADY_S: Final = 60.0
#: A machine that is started again is back within this time, and a device stays slow about as long.
OUTAGE_S: Final = 600.0
#: What happened longer ago than this says nothing about the present.
MEMORY_S: Final = 6 * OUTAGE_S

#: How often to look at what an answer waits for, if it has no event.
GLANCE_S: Final = TICK_S / 4
#: Figures of the mesh that are younger than this are taken as they are.
FRESH_S: Final = CALL_S + GOSSIP_S
#: The pause before a second attempt that nobody waits for.
RETRY_S: Final = AGAIN_S / 3
#: Most partitions are over within this time, which is enough for a router to restart.
PARTITION_S: Final = OUTAGE_S / 2
