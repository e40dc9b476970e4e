"""Starts the sites in this site's `wake`, stops those that do not stop themselves, and keeps the budget for them."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

import trio
from msgspec import Struct

from mesh.common import codec
from mesh.common.backoff import Backoff
from mesh.config.power import WakeMethod
from mesh.daemon.jobs.rights import User
from mesh.daemon.jobs.sleepers import Sleeper, refusal
from mesh.daemon.power.budget import LEASE_S, Budget, Lease
from mesh.daemon.power.entry import Seconds, WakeState
from mesh.daemon.power.machine import Machine
from mesh.daemon.power.records import SiteRecords
from mesh.errors import PlanError

logger = logging.getLogger(__name__)

FILE: Final = "budget.json"
#: How often a waking site is looked for, and how often its magic packet is sent.
LOOK_S, PACKET_S = 0.25, 3.0
#: A start command that fails is run so many times, with this pause.
STARTS, AGAIN_S = 3, 10.0
#: A machine may take this long to stop. A start that comes earlier may fail or do nothing, and is repeated.
STOPPING_S: Final = 120.0
#: The first and the longest time for which a site that did not come is passed over.
FIRST_REST_S, LONGEST_REST_S = 60.0, 3600.0
#: A site that vanishes is not woken for this long, because it may be back soon by itself.
LOST_S: Final = 60.0
#: How often leases are extended.
EXTEND_S: Final = 60.0
#: A site gets this long after its lease to stop itself, and a stop command this long to end.
STOP_S: Final = 60.0


class _Account(Struct):
    """What a waker saves."""

    budget: Budget
    wake_s: dict[str, Seconds]


@dataclass
class _Target:
    """A site that this one wakes. Its times are on trio's clock."""

    method: WakeMethod
    #: Set when the attempt that is under way has ended; None if there is none.
    attempt: trio.Event | None = None
    failure: str = ""
    rests_until: float = -math.inf
    rests: Backoff = field(default_factory=lambda: Backoff(FIRST_REST_S, LONGEST_REST_S))
    #: The earliest time for the next stop command, and whether one runs now.
    stops_at: float = -math.inf
    is_stopping: bool = False
    #: Until when its peer may still answer, although its stop command has succeeded.
    shuts_down_until: float = -math.inf


class Waker:
    """Wakes the sites in `methods`, within `limit` a day. `on_change` publishes `states`, and `spawn` starts a task.

    A site with an engine is among its own `methods`: `own_nodes(wanted)` asks for its nodes, or gives them back.
    """

    def __init__(
        self,
        site: str,
        methods: Mapping[str, WakeMethod],
        limit: float | None,
        records: SiteRecords,
        machine: Machine,
        *,
        wall: Callable[[], float],
        spawn: Callable[..., None],
        on_change: Callable[[], None],
        own_nodes: Callable[[bool], Awaitable[None]],
    ) -> None:
        self.limit = limit
        self._site, self._records, self._machine = site, records, machine
        self._wall, self._spawn, self._on_change, self._own_nodes = wall, spawn, on_change, own_nodes
        self._targets = {name: _Target(method) for name, method in methods.items()}
        self._lock = trio.Lock()
        self._extended_at = -math.inf
        self._account = _Account(Budget(), {})
        try:
            if methods and (saved := machine.read(FILE)) is not None:
                self._account = codec.decode_json(saved, _Account)
        except (OSError, codec.Malformed) as error:
            logger.warning("today's budget counts as spent, because %s cannot be read: %s", FILE, error)
            self._account.budget = Budget(limit or 0.0, wall())

    @property
    def sites(self) -> Collection[str]:
        """The names of the sites that this one wakes."""
        return self._targets.keys()

    @property
    def budget(self) -> Budget:
        """The budget as it is now."""
        self._account.budget.settle(self._wall())
        return self._account.budget

    @property
    def starting_price_per_hour(self) -> float:
        """The price of the other machines that are starting, whose peers cannot count it yet."""
        starting = {site for site, target in self._targets.items() if target.attempt is not None} - {self._site}
        return sum(lease.price_per_hour for site, lease in self._account.budget.leases.items() if site in starting)

    def states(self) -> dict[str, WakeState]:
        """What other sites are told of each of this waker's sites."""
        return {site: self._state(site, target) for site, target in self._targets.items()}

    def _state(self, site: str, target: _Target) -> WakeState:
        record, lease = self._records.get(site), self._account.budget.leases.get(site)
        is_up = self._records.is_up(site)
        return WakeState(
            seen_at=0.0 if record is None or is_up else math.floor(record.seen_at),
            timeout_s=target.method.timeout_s,
            wake_s=self._account.wake_s.get(site, 0.0),
            is_waking=target.attempt is not None,
            obstacle="" if is_up or target.attempt is not None else self._obstacle(site, target),
            lease_until=None if lease is None or lease.is_closed else math.floor(lease.until),
        )

    def _obstacle(self, site: str, target: _Target) -> str:
        if (record := self._records.get(site)) is None:
            return f"{self._site} has never seen it up"
        if target.is_stopping or trio.current_time() < target.rests_until:
            return target.failure
        power = self._records.power(site)
        if self._wall() < power.taken_at:
            return "its machine is being taken away"
        is_lost = not power.is_asleep and abs(self._wall() - record.seen_at) < LOST_S
        return "it was lost a moment ago" if is_lost else ""

    async def wake(self, sleepers: Callable[[], Sequence[Sleeper]], users: Collection[User]) -> None:
        """Start the sites that `sleepers()` returns, and wait until they are up. Raises MeshError.

        The attempts go on if the caller is cancelled.
        """
        async with self._lock:
            wanted = sleepers()
            for each in wanted:
                if each.obstacle:
                    raise PlanError(f"{each.name} is passed over: {each.obstacle}")
            if (refused := refusal(wanted, users)) is not None:
                raise refused
            new = [each for each in wanted if not each.is_waking]
            with trio.CancelScope(shield=True):
                await self._lease({each.name: each.price_per_hour for each in new if each.price_per_hour})
            for each in new:
                logger.info("%s is woken for %s", each.name, ", ".join(sorted({user.name for user in users})))
                target = self._targets[each.name]
                target.attempt = trio.Event()
                target.stops_at = target.shuts_down_until = -math.inf
                self._spawn(self._attempt, each.name)
            self._on_change()
        for each in wanted:
            target = self._targets[each.name]
            if target.attempt is not None:
                await target.attempt.wait()
            if target.failure:
                raise PlanError(f"{each.name} is passed over: {target.failure}")

    async def _lease(self, prices: Mapping[str, float]) -> None:
        """Open and save the leases of sites that are about to be woken. Raises PlanError if they are not saved."""
        if prices and not await self._extend(prices):
            raise PlanError(f"{self._site} wakes no priced site while it cannot save its budget: see its `mesh logs`")

    async def _extend(self, prices: Mapping[str, float]) -> bool:
        """Open or extend these sites' leases, which counts only once it is saved. Returns whether it is."""
        budget = codec.decode(codec.encode(self.budget), Budget)
        for site, price in prices.items():
            budget.open(site, price)
        budget.extend(prices, self.limit or 0.0)
        if is_saved := await self._save(budget):
            self._account.budget = budget
        return is_saved

    async def _save(self, budget: Budget) -> bool:
        try:
            await self._machine.write(FILE, codec.encode_json(_Account(budget, self._account.wake_s)))
        except OSError as error:
            logger.warning("the budget cannot be saved: %s", error)
            return False
        return True

    async def _attempt(self, site: str) -> None:
        target, began = self._targets[site], trio.current_time()
        failure = late = f"its peer did not come within {target.method.timeout_s:g} s"

        async def start() -> None:
            nonlocal failure
            async with aclosing(self._start(site, target.method)) as starts:
                async for why, is_final in starts:
                    failure = why or late
                    if is_final:
                        nursery.cancel_scope.cancel()

        with trio.move_on_after(target.method.timeout_s):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(start)
                while not self._records.is_up(site):  # noqa: ASYNC110 - several gossip entries decide it
                    await trio.sleep(LOOK_S)
                failure = "it woke, and is paused" if self._records.is_paused(site) else ""
                nursery.cancel_scope.cancel()
        if failure:
            rest_s = target.rests.next_s()
            logger.warning("%s is passed over for %.0f s: %s", site, rest_s, failure)
            target.rests_until = trio.current_time() + rest_s
        else:
            logger.info("%s is awake after %.1f s", site, trio.current_time() - began)
            target.rests.reset()
            self._account.wake_s[site] = round(trio.current_time() - began, 1)
        assert target.attempt is not None
        target.attempt.set()
        target.attempt, target.failure = None, failure
        self._on_change()
        if failure and not self._records.is_up(site):
            await self._stop(site)
        async with self._lock:
            await self._save(self.budget)

    async def _start(self, site: str, method: WakeMethod) -> AsyncGenerator[tuple[str, bool], None]:
        """Start a site's machine, and again where that may help. Yields why each try failed, and if that is final."""
        if site == self._site:
            await self._own_nodes(True)
            return
        while method.mac:
            try:
                await self._machine.send_magic_packet(method.mac)
            except OSError as error:
                yield f"{self._site} cannot send its magic packet: {error}", True
            await trio.sleep(PACKET_S)
        record, failures = self._records.get(site), 0
        while True:
            may_be_stopping = (
                record is not None and self._wall() < max(record.seen_at, record.power.taken_at) + STOPPING_S
            )
            result = await self._machine.run(method.start_for(site), method.timeout_s)
            if result.failure:
                logger.warning("the start command of %s %s: %s", site, result.failure, result.output)
                failures += not may_be_stopping
            yield (
                result.failure and f"its start command {result.failure}",
                failures >= STARTS or not result.has_answered,
            )
            if not (result.failure or may_be_stopping):
                return
            await trio.sleep(AGAIN_S)

    async def _stop(self, site: str) -> None:
        """Stop a machine that does not stop itself. If that works, or cannot be done, its lease is over."""
        target, is_stopped = self._targets[site], False
        target.is_stopping, target.stops_at = True, trio.current_time() + LEASE_S / 3
        try:
            if site == self._site:
                await self._own_nodes(False)
                is_stopped = True
            elif target.method.stop_command:
                result = await self._machine.run(target.method.stop_for(site), STOP_S)
                if result.failure:
                    logger.warning("%s may still run: its stop command %s: %s", site, result.failure, result.output)
                is_stopped = not result.failure
        finally:
            target.is_stopping = False
        if is_stopped:
            async with self._lock:
                self.budget.close(site)
                target.shuts_down_until = trio.current_time() + STOPPING_S
                self._records.note_stopped(site)
                await self._save(self.budget)
        self._on_change()

    async def keep_leases(self) -> None:
        """Close the leases of sites that sleep, extend the others', and stop the overdue sites. Call it each second."""
        if not self._account.budget.leases:
            return
        async with self._lock:
            budget, before = self.budget, codec.encode(self._account.budget.leases)
            paid: dict[str, float] = {}
            for site, lease in list(budget.leases.items()):
                target, power, is_up = self._targets.get(site), self._records.power(site), self._records.is_up(site)
                if target is not None and trio.current_time() < target.shuts_down_until:
                    if not is_up:
                        self._records.note_stopped(site)
                    continue
                if target is None or (lease.is_closed and is_up and not power.failure):
                    del budget.leases[site]  # somebody else has started it
                    continue
                if is_up and power.failure:
                    budget.charge_overrun(site)
                    if lease.is_closed:  # it said that it sleeps, and has come back
                        self._begin_stop(site, target)
                if is_up or target.attempt is not None:
                    paid[site] = lease.price_per_hour
                elif power.is_asleep and self._wall() >= power.taken_at and not target.failure:
                    budget.close(site)
                if self._is_overdue(site, lease) and self._begin_stop(site, target):
                    target.failure = target.failure or "it was stopped, because its lease had ended"
            is_new = any(budget.leases[site].is_closed or budget.leases[site].until <= self._wall() for site in paid)
            is_due = trio.current_time() >= self._extended_at + (LOOK_S * 20 if is_new else EXTEND_S)
            if paid and is_due:
                self._extended_at = trio.current_time()
                await self._extend(paid)
            elif codec.encode(budget.leases) != before:
                await self._save(budget)

    def _is_overdue(self, site: str, lease: Lease) -> bool:
        """Whether a site should have stopped itself by now, because its lease has ended."""
        if lease.is_closed or self._wall() < lease.until + STOP_S:
            return False
        # If there is money for a site that is up, this peer was away, and the lease is about to be extended.
        has_money = self.budget.left(self.limit or 0.0) >= lease.price_per_hour * STOP_S / 3600
        return not (has_money and self._records.is_up(site))

    def _begin_stop(self, site: str, target: _Target) -> bool:
        """Start a task that stops a site, unless one runs or has run lately. Returns whether it was started."""
        if target.is_stopping or trio.current_time() < target.stops_at:
            return False
        target.is_stopping = True
        self._spawn(self._stop, site)
        return True
