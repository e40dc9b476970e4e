"""A scenario: a mesh with its jobs, their load, a timeline of faults, and what its operator expects. Plain data.

`mesh plan`, `mesh whatif` and `mesh drill run` all read one from the same file. Times are seconds since all jobs first
served, and rates are bytes/s.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final

from topology.model import ModelSpec
from topology.plan import Plan
from topology.snapshot import Snapshot
from topology.typical_request import TypicalRequest


@dataclass(frozen=True)
class SiteLine:
    """A site's connection to the Internet in bytes/s. All transfers of the site share it."""

    down: float = math.inf
    up: float = math.inf


@dataclass(frozen=True)
class ScenarioJob:
    """A job of a scenario, as it is submitted at the site `owner`."""

    name: str
    model: ModelSpec
    owner: str
    #: The model's name or path as the file gives it; empty for a saved job.
    source: str = ""
    strategy: str = "auto"
    constraints: Mapping[str, Any] = field(default_factory=dict)
    #: The sites that have the model's files. Without any, the weights come from Hugging Face.
    weights_at: tuple[str, ...] = ()
    #: The placement that `mesh whatif --save` found; None if the job has yet to be planned.
    plan: Plan | None = None
    #: The mean request of the file's loads of this job; None if the file states none.
    typical: TypicalRequest | None = None


@dataclass(frozen=True)
class ScenarioLoad:
    """The requests that a client at `site` sends to the job named `job`.

    Requests either begin at the rate `requests_per_s`, whether or not earlier ones have ended, or each of `streams`
    sends its next request when the last one has ended. The other of the two is 0.

    With several `turns`, the same holds for conversations. Each answer is then followed by a break, and the next prompt
    has all the text so far and `turn_tokens` more.
    """

    site: str
    job: str
    prompt_tokens: int
    answer_tokens: int
    requests_per_s: float = 0.0
    streams: int = 0
    turns: int = 1
    turn_tokens: int = 0
    break_s: float = 0.0

    def prompt_tokens_at(self, turn: int) -> int:
        """The length of a turn's prompt. The first turn is 0."""
        return self.prompt_tokens + turn * (self.answer_tokens + self.turn_tokens)

    @property
    def longest_text(self) -> int:
        """The tokens of the last turn's prompt and answer."""
        return self.prompt_tokens_at(self.turns - 1) + self.answer_tokens


class FaultAction(StrEnum):
    """What a fault does. The value is its `action` in a file, and for those of `COMMON_ACTIONS` also a key."""

    #: Machines lose power, a device fails, or a link carries nothing. No neighbour is told.
    LOSE = "lose"
    #: `kill -9` of peers and their workers, or of a device's workers. Their machine resets the connections.
    KILL = "kill"
    #: SIGSTOP of peers and their workers, or of a device's workers.
    FREEZE = "freeze"
    #: SIGTERM: peers hand their work over, and end.
    STOP = "stop"
    #: `mesh drain`.
    DRAIN = "drain"
    #: Sites go on running, but reach only each other. For a link, the same as `LOSE`.
    CUT = "cut"
    #: Devices compute more slowly, or links get more delay, less bandwidth or packet loss.
    SLOW = "slow"

    # Only the simulator has the others. It scales most of them by the fault's `strength`.

    #: The job `target` is submitted again under its name, with other `constraints` or `has_new_weights`.
    UPDATE = "update"
    #: As `KILL`, and the peers come back with nothing on their disks but their identities.
    WIPE = "wipe"
    #: The sites start only now, and stay.
    JOIN = "join"
    #: One worker of each site is killed.
    KILL_WORKER = "kill_worker"
    #: The machines sleep, and wake without their connections. Above half strength their clocks stop too.
    SUSPEND = "suspend"
    #: The sites are offline, and return with other IP addresses. Above half strength their peers restart at a new port.
    RENUMBER = "renumber"
    #: The sites are cut off and reconnected in turn, for 1 to 16 s at a time.
    FLAP = "flap"
    #: The link carries nothing from its first site to its second.
    ONE_WAY = "one_way"
    #: Up to half of the sites' datagrams are damaged.
    CORRUPT = "corrupt"
    #: Up to all of them arrive twice.
    DUPLICATE = "duplicate"
    #: Up to all packets are late, by up to 0.5 s.
    REORDER = "reorder"
    #: Each wake-up of the peers is delayed, by up to 0.3 s.
    LAG = "lag"
    #: The machines' clocks run from a tenth slower to a tenth faster.
    DRIFT = "drift"
    #: Their wall clocks are wrong, by up to twenty minutes either way.
    WRONG_TIME = "wrong_time"
    #: The same by up to two years.
    WRONG_DATE = "wrong_date"
    #: As `LOSE`, while 0.7 to 1.7 years pass on all wall clocks.
    YEAR = "year"
    #: The disks are full. A peer that starts meanwhile says so, and exits.
    FILL_DISK = "fill_disk"
    #: The peers publish round trips up to a thousand times too short or too long, or above 0.7 that they reach nobody.
    #: Afterwards they restart, and are honest.
    LIE = "lie"
    #: Each of the simulator's own users sends 2 to 40 requests at a time. It has no sites.
    CROWD = "crowd"


#: The actions that real peers can play too.
COMMON_ACTIONS: Final = tuple(map(FaultAction, ("lose", "kill", "freeze", "stop", "drain", "cut", "slow")))


@dataclass(frozen=True)
class TimedFault:
    """One fault of a timeline. It hits whole sites, one `device` of a site, or the link between two sites."""

    action: FaultAction
    #: What it hits in the file's words, such as "eu-central-1" or "fra/gpu0".
    target: str
    #: The sites that it hits, the device's site, or the two ends of the link.
    sites: tuple[str, ...]
    at_s: float
    #: Infinite if the fault does not end.
    for_s: float = math.inf
    device: str = ""
    is_link: bool = False
    #: For `SLOW`: how many times as long the devices take.
    slowdown: float = 1.0
    #: For `SLOW`, of the link or of all links of the sites: the added round trip, the bandwidth, and the packet loss.
    delay_s: float = 0.0
    bandwidth: float = math.inf
    loss: float = 0.0
    #: From 0 to 1: see `FaultAction`. Above 0.5 a `FREEZE` stops the peers' clocks too.
    strength: float = 0.0
    #: For `UPDATE`: all constraints of the new revision, or None to keep them, and whether its weights are others.
    constraints: Mapping[str, Any] | None = field(default=None, hash=False)
    has_new_weights: bool = False


class Metric(StrEnum):
    """A figure of a whole drill that a file can set a limit for. The value is its key in `[expect]`."""

    FAILED_REQUESTS = "failed_requests"
    #: Seconds.
    LONGEST_PAUSE = "longest_pause"
    FIRST_TOKEN_P50 = "first_token_p50"
    FIRST_TOKEN_P95 = "first_token_p95"
    #: The median rate of one answer. This is the only limit that is a minimum.
    TOKENS_PER_S = "tokens_per_s"
    #: The mean over the drill, in the currency of `price_per_hour`.
    COST_PER_HOUR = "cost_per_hour"


@dataclass(frozen=True)
class MeshScenario:
    """Everything that a scenario file says, with names resolved and units converted."""

    #: The mesh without the jobs: their memory is free.
    snapshot: Snapshot
    jobs: tuple[ScenarioJob, ...] = ()
    loads: tuple[ScenarioLoad, ...] = ()
    #: Sorted by time.
    faults: tuple[TimedFault, ...] = ()
    expectations: Mapping[Metric, float] = field(default_factory=dict)
    duration_s: float = 0.0
    #: By site. Only its links limit a site that is not listed.
    lines: Mapping[str, SiteLine] = field(default_factory=dict)
    #: The setting `spare_weights` of the sites that state it.
    spare_weights: Mapping[str, bool] = field(default_factory=dict)
    #: One sentence for each thing that the file left open, and that was assumed.
    assumptions: tuple[str, ...] = ()
    #: The free space of the sites that state the size of their `disk`.
    disk_bytes: Mapping[str, int] = field(default_factory=dict)
    #: The table `[simulator]`, with which a file that a seed wrote repeats that seed.
    simulator: Mapping[str, Any] = field(default_factory=dict)
