"""The queue of a ring: by priority, and within a priority by the service that each user has had lately. Pure.

This is start-time fair queueing (Goyal et al., SIGCOMM 1996), with tokens as the measure of service. A user's next
request is tagged with the virtual time at which its former ones end, or with the present virtual time if that is later.
The lowest tag goes first. So a user who has been away neither waits behind a backlog nor has saved up a claim.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Iterator
from itertools import count
from typing import Final

#: The users whose service is remembered. One who is forgotten counts as having had none lately.
_MAX_USERS: Final = 4096

#: The negated priority, and the user.
_Flow = tuple[int, str]


class FairQueue[T]:
    """Items that wait, each of a user and with a priority. Every change takes logarithmic time."""

    def __init__(self) -> None:
        #: In order of arrival.
        self._flow_of: dict[T, _Flow] = {}
        self._flows: dict[_Flow, OrderedDict[T, None]] = {}
        #: One entry for each of the flows, which may have become empty: its priority, tag, turn and user.
        self._heap: list[tuple[int, float, int, str]] = []
        self._turns = count()
        self._now = 0.0
        self._ends: OrderedDict[str, float] = OrderedDict()

    def __len__(self) -> int:
        return len(self._flow_of)

    def __contains__(self, item: T) -> bool:
        return item in self._flow_of

    def __iter__(self) -> Iterator[T]:
        return iter(self._flow_of)

    def __reversed__(self) -> Iterator[T]:
        return reversed(self._flow_of)

    def add(self, item: T, user: str, priority: int) -> None:
        """Put an item behind the others of its user and priority."""
        flow = self._flow_of[item] = -priority, user
        if flow not in self._flows:
            self._flows[flow] = OrderedDict()
            heapq.heappush(self._heap, (-priority, self._tag(user), next(self._turns), user))
        self._flows[flow][item] = None

    def remove(self, item: T) -> None:
        """Take an item out without serving it."""
        del self._flows[self._flow_of.pop(item)][item]

    def first(self) -> T | None:
        """The item whose turn it is."""
        while self._heap:
            rank, tag, _, user = self._heap[0]
            if not (items := self._flows[rank, user]):
                del self._flows[rank, user]
                heapq.heappop(self._heap)
            elif tag < self._ends.get(user, 0.0):
                heapq.heapreplace(self._heap, (rank, self._ends[user], next(self._turns), user))
            else:
                return next(iter(items))
        return None

    def admit(self, item: T, tokens: int) -> None:
        """Take the `first` item out, and charge its user the tokens that it is expected to take."""
        _, tag, _, user = self._heap[0]
        self.remove(item)
        self._now = max(self._now, tag)
        self._ends[user] = self._tag(user)
        self.charge(user, tokens)

    def charge(self, user: str, tokens: int) -> None:
        """Add to a user's service, or with a negative number correct an estimate."""
        self._ends[user] = self._ends.get(user, self._now) + tokens
        self._ends.move_to_end(user)
        if len(self._ends) > _MAX_USERS:
            self._ends.popitem(last=False)

    def _tag(self, user: str) -> float:
        return max(self._now, self._ends.get(user, 0.0))
