"""What a soak observes, and the figures that follow from it. Pure.

Times are those of `time.monotonic`, which all processes of a machine share.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Final, Literal

from msgspec import Struct

from benchmarks.jobs.soak.faults import FaultKind

#: The calm before the first fault.
BASELINE_S: Final = 10.0


class Client(Struct, frozen=True):
    """A steady client."""

    protocol: Literal["python", "http"]
    site: str

    def __str__(self) -> str:
        return f"{self.protocol} at {self.site}"


class Attempt(Struct, frozen=True):
    """One request. `arrivals_s` are the times of the pieces of its `text`."""

    client: Client
    began_s: float
    ended_s: float
    arrivals_s: list[float]
    expected: str
    text: str
    error: str = ""

    @property
    def is_wrong(self) -> bool:
        """Whether a token is wrong, repeated or missing. What came before an error must be right too."""
        return not self.expected.startswith(self.text) if self.error else self.text != self.expected


class Strike(Struct):
    """A fault as it happened, with what the job's status said just before it."""

    kind: FaultKind
    site: str
    #: What the site was to the job: "owner", "stage", both or neither.
    roles: list[str]
    #: The pause after the worst loss of one site, or None if the status named none.
    promised_s: float | None
    status_line: str
    #: The sites that had stages, and the standbys and mirrors that were ready.
    stages: list[str]
    standing_by: tuple[str, ...]
    at_s: float
    #: When the fault was undone. A killed peer has then printed `ready` again.
    undone_s: float = math.inf

    def cuts_off(self, client: Client) -> bool:
        """Whether the fault stops the client's own peer."""
        return self.kind.stops_peer and client.site == self.site


class Pause(Struct, frozen=True):
    """The longest waits for a token, from a fault until the next one."""

    strike: Strike
    #: Of the clients whose own peer was not stopped.
    pause_s: float
    #: When that wait ended, in seconds after the fault. A late one came with the site's return.
    ended_after_s: float
    #: Of a Python client whose own peer was stopped, so that it had to find another.
    failover_s: float | None
    broke_promise: bool


class Failure(Struct, frozen=True):
    """The failed attempts of one client with one error, after one fault."""

    client: Client
    #: The number of the last fault before, counted from 1.
    fault: int
    #: Whether this is an HTTP client, and its own peer was killed or frozen at the time.
    peer_was_down: bool
    error: str
    count: int


class Figures(Struct, frozen=True):
    """What the clients saw in a soak."""

    right_answers: int
    wrong_answers: list[Attempt]
    #: The failed attempts of HTTP clients while their own peer was down, and all other failed attempts.
    failed_with_peer: int
    failed_otherwise: int
    failures: list[Failure]
    #: The longest wait for a token in the calm before the first fault.
    calm_wait_s: float
    pauses: list[Pause]
    median_pause_s: float | None
    longest_pause_s: float | None
    broken_promises: int
    #: The faults before which the status named no pause.
    unpromised: int


def figures(attempts: Sequence[Attempt], strikes: Sequence[Strike]) -> Figures:
    """Sum up the `attempts`, which are in order for each client."""
    waits = {client: _waits([each for each in attempts if each.client == client]) for client in _clients(attempts)}
    times_s = [*(strike.at_s for strike in strikes), math.inf]
    pauses = [_pause(strike, until_s, waits) for strike, until_s in zip(strikes, times_s[1:], strict=True)]
    causes = Counter(_cause(each, strikes) for each in attempts if each.error)
    failures = [Failure(*cause, count) for cause, count in causes.items()]
    lengths_s = [each.pause_s for each in pauses]
    calm_s = [_longest(each, times_s[0] - BASELINE_S, times_s[0])[0] for each in waits.values()]
    return Figures(
        right_answers=sum(not (each.error or each.is_wrong) for each in attempts),
        wrong_answers=[each for each in attempts if each.is_wrong],
        failed_with_peer=sum(each.count for each in failures if each.peer_was_down),
        failed_otherwise=sum(each.count for each in failures if not each.peer_was_down),
        failures=sorted(failures, key=lambda each: each.fault),
        calm_wait_s=max(calm_s, default=0.0),
        pauses=pauses,
        median_pause_s=median(lengths_s) if pauses else None,
        longest_pause_s=max(lengths_s, default=None),
        broken_promises=sum(each.broke_promise for each in pauses),
        unpromised=sum(strike.promised_s is None for strike in strikes),
    )


def surplus(workers: Mapping[str, int], devices: Collection[str], idle: Mapping[str, int]) -> dict[str, int]:
    """By site, the `workers` beyond the `idle` ones and one for each of the `devices` (`site/device`) of the job."""
    return dict(Counter(workers) - Counter(idle) - Counter(device.partition("/")[0] for device in set(devices)))


def _clients(attempts: Sequence[Attempt]) -> list[Client]:
    return list(dict.fromkeys(each.client for each in attempts))


def _waits(attempts: Sequence[Attempt]) -> list[tuple[float, float]]:
    """When each wait of one client for a token began and ended. Neither a new request nor a failure ends a wait."""
    arrivals_s = (at_s for each in attempts for at_s in each.arrivals_s)
    return list(pairwise([attempts[0].began_s, *arrivals_s, attempts[-1].ended_s]))


def _longest(waits: Sequence[tuple[float, float]], from_s: float, until_s: float) -> tuple[float, float]:
    """The length and the end of the longest wait that ended between these times."""
    ended = ((ended_s - began_s, ended_s) for began_s, ended_s in waits if from_s <= ended_s < until_s)
    return max(ended, default=(0.0, from_s))


def _pause(strike: Strike, until_s: float, waits: Mapping[Client, Sequence[tuple[float, float]]]) -> Pause:
    longest = {client: _longest(each, strike.at_s, until_s) for client, each in waits.items()}
    pause_s, ended_s = max(each for client, each in longest.items() if not strike.cuts_off(client))
    moved_s = [each[0] for client, each in longest.items() if strike.cuts_off(client) and client.protocol == "python"]
    is_broken = strike.promised_s is not None and pause_s > strike.promised_s
    return Pause(strike, pause_s, ended_s - strike.at_s, max(moved_s, default=None), is_broken)


def _cause(failed: Attempt, strikes: Sequence[Strike]) -> tuple[Client, int, bool, str]:
    before = [strike for strike in strikes if strike.at_s <= failed.ended_s]
    was_down = any(strike.cuts_off(failed.client) and failed.began_s < strike.undone_s for strike in before)
    return failed.client, len(before), was_down and failed.client.protocol == "http", failed.error
