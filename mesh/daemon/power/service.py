"""A peer's part in sleep and wake: it publishes its entry, tells work of sleeping sites, and asks their wakers."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, Final

import trio
from msgspec.structs import replace as replace_fields

from mesh.common.codec import Malformed
from mesh.common.concurrency import run_all
from mesh.config import PeerConfig
from mesh.daemon.host.weights.holdings import HELD
from mesh.daemon.jobs.rights import User
from mesh.daemon.jobs.sleepers import Sleeper, full_price, over_budget
from mesh.daemon.network.view import MeshView
from mesh.daemon.power.entry import BEAT_S, MAX_FLAWS, POWER, PowerEntry
from mesh.daemon.power.life import DAY_S
from mesh.daemon.power.machine import Machine
from mesh.daemon.power.recipes import Flaw, commands_of, flaw_of
from mesh.daemon.power.records import SiteRecord, SiteRecords
from mesh.daemon.power.sleep import Departure, SleepTimer
from mesh.daemon.power.waker import Waker
from mesh.errors import MeshError, PlanError, RequestError
from mesh.gossip import Gossip
from mesh.identity.users.quota import UNBOUNDED, Quota
from mesh.wire.v1 import peer_pb2
from topology.network.reach import possible_relays
from topology.snapshot import Site, Snapshot

logger = logging.getLogger(__name__)

LOOK_S: Final = 1.0
#: What keeps a site awake changes with every request, and is published at most this often.
PUBLISH_S: Final = 5.0
#: Within this time gossip has brought a woken site's entries, and has measured its links.
ARRIVAL_S: Final = 10.0
#: A waker's record replaces this peer's own if it is so much later. After a failure it is asked again after so long.
LATER_S: Final = 30.0
#: How often this site's commands are tried, since rights change with logins, and how often while one would fail.
TRY_S: Final = 300.0
RETRY_FLAWS_S: Final = 30.0
#: The most users that a waker is told of.
MAX_USERS: Final = 256


class Power:
    """Sleep and wake at one peer, and its `SleepingSites`. Start `run` in a nursery.

    `work()` says which work keeps the site awake, or "". `failure` is why its last attempt to sleep has failed.
    """

    def __init__(
        self,
        config: PeerConfig,
        gossip: Gossip,
        view: MeshView,
        machine: Machine,
        *,
        wall: Callable[[], float],
        spawn: Callable[..., None],
        revoked: Callable[[], Collection[str]],
        is_authority: Callable[[], bool],
        work: Callable[[], str],
        failure: str = "",
    ) -> None:
        self._config, self._gossip, self._view, self._wall = config, gossip, view, wall
        self._is_authority, self._work, self._failure = is_authority, work, failure
        #: At a site with an engine: asks for its nodes, or gives them back once their work has had so long to move.
        self.keep_nodes: Callable[[bool, float], Awaitable[None]] | None = None
        self._nodes_lock = trio.Lock()
        self.records = SiteRecords(gossip, view, machine, wall, revoked)
        self._timer = SleepTimer(config, machine, wall, has_failed=bool(failure))
        self._machine = machine
        #: For each of this site's commands, by its key, why it would fail; None if nothing says so.
        self._flaws: dict[str, Flaw | None] = {}
        self._waker = Waker(
            config.site,
            config.wake_methods,
            config.budget_per_day,
            self.records,
            machine,
            wall=wall,
            spawn=spawn,
            on_change=self.publish,
            own_nodes=self._own_nodes,
        )
        self._departure: Departure | None = None
        self._departs = trio.Event()
        self._has_price = config.price_per_hour > 0
        self._shown: tuple[str, float] = "", 0.0
        self._shown_at = -math.inf
        self._asks_at: dict[str, float] = {}

    # -- this site's own sleep

    async def run(self) -> None:
        """Follow the sites that sleep, and decide when this site does, until cancelled."""
        config = self._config
        async with trio.open_nursery() as nursery:
            if config.sleep_command:
                nursery.start_soon(self._timer.ask_owner)
            if config.notice_command:
                nursery.start_soon(self._timer.watch_notices)
            if config.wake:
                nursery.start_soon(self._warn_of_unmet)
            with self._gossip.events(POWER) as events:
                while not (self._has_entry or self.records or self._gossip.entries(POWER)):
                    await events.receive()  # most meshes have no such site, and then this costs nothing
            while True:
                self._timer.note_time()
                live = self.records.live()
                self.records.renew(live, self._waker.sites)
                self._ask_for_records(live, nursery)
                await self._waker.follow()
                await self._look(live)
                self.publish()
                await self.records.save()
                await self._timer.save_times()
                await trio.sleep(LOOK_S)

    async def try_commands(self) -> None:
        """Keep trying what can be tried of this site's commands, here where they will run, until cancelled."""
        while commands := dict(commands_of(self._config)):
            for key, command in commands.items():
                flaw = await flaw_of(command, self._machine, stops_this_machine=key == "sleep_command")
                if flaw is not None and flaw != self._flaws.get(key):
                    logger.warning("the %s would fail: %s; %s", key, *flaw)
                self._flaws[key] = flaw
            await trio.sleep(RETRY_FLAWS_S if any(self._flaws.values()) else TRY_S)

    async def _warn_of_unmet(self) -> None:
        await trio.sleep(ARRIVAL_S)
        for site in self._unmet():
            logger.warning("[wake.%s] names no site that this one has seen up: see `mesh status`", site)

    def _unmet(self) -> list[str]:
        """The names in this site's `wake` that it cannot wake, because it knows no such site's devices."""
        return sorted(site for site in self._config.wake if not (self.records.get(site) or self._view.alive(site)))

    async def departure(self) -> Departure:
        """Wait until this site's peer has to leave, and has said why."""
        await self._departs.wait()
        assert self._departure is not None
        await trio.sleep(LOOK_S)  # so that other sites hear why before they hear that it leaves
        return self._departure

    def price_per_hour(self) -> float:
        """This site's price unless it has given its nodes back, and that of the machines that it is starting."""
        has_given_nodes_back = self._departure is not None and not self._departs.is_set()
        return (0.0 if has_given_nodes_back else self._config.price_per_hour) + self._waker.starting_price_per_hour

    @property
    def _has_entry(self) -> bool:
        return bool(self._config.sleeps_after_s or self._config.notice_command or self._waker.sites)

    async def _look(self, live: Mapping[str, PowerEntry]) -> None:
        config = self._config
        if self._departs.is_set() or not (config.sleeps_after_s or config.notice_command):
            return
        awake_for = ""
        if config.sleeps_after_s and self._departure is None:
            await self._timer.hear(live, [site for site in self._view.members() if self.records.is_up(site)])
            awake_for = self._work() or (self._duty(live) if config.sleep_command else "")
        own = next((site for site in self._view.recent().sites if site.name == config.site), None)
        self._has_price = own is not None and full_price(own) > 0
        if not (awake_for or self._has_price) and self._flaws.get("sleep_command"):
            # Leaving would only drop its models. A priced site tries, because its waker stops it if it fails.
            awake_for = "its sleep_command would fail"
        departure = self._timer.look(awake_for, has_price=self._has_price)
        if config.sleeps_after_s and trio.current_time() >= self._shown_at + PUBLISH_S:
            sleeps_at = 0.0 if awake_for else round(self._timer.sleeps_at)
            if awake_for != self._shown[0] or abs(sleeps_at - self._shown[1]) > PUBLISH_S:
                self._shown, self._shown_at = (awake_for, sleeps_at), trio.current_time()
        if departure is None or not (departure.is_preempted or self._departure is None):
            return
        logger.info("this site %s: %s", "leaves" if departure.is_preempted else "goes to sleep", departure.why)
        self._departure = departure
        self._timer.note_departure()
        self.publish()
        await self._timer.save_times()
        if departure.command or departure.is_preempted:
            self._departs.set()
        elif self.keep_nodes is not None:
            await trio.sleep(LOOK_S)  # the owners of idle jobs let go first
            async with self._nodes_lock:
                if self._departure is departure:  # else it was woken meanwhile
                    await self.keep_nodes(False, departure.move_s)

    async def _own_nodes(self, wanted: bool) -> None:
        async with self._nodes_lock:
            if self.keep_nodes is not None and not self._departs.is_set():
                self._departure = None if wanted else Departure("its nodes did not come", 0.0, ())
                self._timer.restart()
                self.publish()
                await self.keep_nodes(wanted, 0.0)

    def _duty(self, live: Mapping[str, PowerEntry]) -> str:
        """Who needs this machine, apart from work; empty if nobody does."""
        here, view = self._config.site, self._view
        if self._timer.use:
            return self._timer.use
        if self._is_authority() and len(self._gossip.known()) > 1:
            return "it is the cluster's authority"
        steady = [site for site in view.recent().sites if site.name not in (here, *self.when_idle())]
        by_others = {each for site in steady if site.name in live for each in live[site.name].wakes}
        if only_here := sorted(set(self._waker.sites) - by_others):
            return f"it wakes {', '.join(only_here[:4])}"
        outbound = {
            site.name for site in view.recent().sites if (paths := view.site_paths(site.name)) and paths.outbound
        }
        snapshot = view.recent()
        others = {site.name for site in steady if site.relays} - outbound
        relayed = [link for link in snapshot.links if link.via == here]
        stranded = {
            link.source for link in relayed if others.isdisjoint(possible_relays(snapshot, link.source, link.target))
        }
        if here not in outbound and others <= {link.source for link in relayed}:
            stranded |= outbound  # they need an open site to dial
        if needing := sorted(stranded):
            return f"it is the relay of {', '.join(needing[:4])}"
        return ""

    def publish(self) -> None:
        """Publish this site's entry, if it has one."""
        if not self._has_entry:
            return
        config, departure, budget = self._config, self._departure, self._waker.budget
        entry = PowerEntry(
            idle_s=config.sleeps_after_s,
            users=config.wake_users,
            awake_for="" if departure else self._shown[0],
            sleeps_at=0.0 if departure else self._shown[1],
            is_asleep=departure is not None,
            taken_at=0.0 if departure is None else departure.taken_at,
            failure=self._failure,
            flaws=dict(islice(((key, flaw) for key, flaw in self._flaws.items() if flaw), MAX_FLAWS)),
            awake_since=self._timer.times.awake_since,
            slept_at=self._timer.times.last_sleep_at,
            beat=self._wall() // BEAT_S if self._has_price and departure is None else 0.0,
            wakes=self._waker.states(),
            budget=config.budget_per_day,
            spent=math.floor(budget.spent * 100) / 100,
            budget_left=math.floor(self._waker.budget_left * 1e4) / 1e4,
        )
        try:
            self._gossip.publish(POWER, entry.to_entry())
        except ValueError as error:
            logger.debug("the entry %s is not published: %s", POWER, error)

    # -- other sites

    def asleep(self) -> Collection[str]:
        """See `SleepingSites.asleep`."""
        return {site for site, entry in self.records.live().items() if entry.is_asleep and not entry.is_preempted}

    def when_idle(self) -> Collection[str]:
        """See `SleepingSites.when_idle`."""
        return {site for site, entry in self.records.live().items() if entry.idle_s}

    def known(self) -> Sequence[Sleeper]:
        """See `SleepingSites.known`. Of several wakers of a site, one that can wake it now is chosen."""
        found: dict[str, Sleeper] = {}
        for waker, entry in self.records.live().items() if self.records else ():
            for site in entry.wakes:
                if (sleeper := self._sleeper(site, waker, entry)) is not None:
                    found[site] = max(found.get(site, sleeper), sleeper, key=_readiness)
        return [found[site] for site in sorted(found)]

    def _sleeper(self, name: str, waker: str, entry: PowerEntry) -> Sleeper | None:
        state = entry.wakes[name]
        record, power = self.records.get(name), self.records.power(name)
        is_there = self._view.alive(name) and not (power.is_asleep or state.is_waking)
        if record is None or is_there or self.records.is_up(name):
            return None
        if (site := self._site_of(name, record)) is None:
            return None
        obstacle = state.obstacle
        if not (state.seen_at or obstacle or state.is_waking or (power.is_asleep and not power.is_preempted)):
            obstacle = f"{waker} has not missed it yet"
        sleeper = Sleeper(
            site=site,
            waker=waker,
            wake_s=state.wake_s,
            idle_s=record.power.idle_s,
            users=record.power.users,
            is_waking=state.is_waking,
            obstacle=obstacle,
            budget=entry.budget,
            budget_left=entry.budget_left,
            spent=entry.spent,
            next_budget_in_s=math.ceil(DAY_S - self._wall() % DAY_S),
            start_failure=state.start_failure,
        )
        if sleeper.price_per_hour and not sleeper.idle_s:
            return replace(sleeper, obstacle="it has a price, and no `sleep_command` with which it would stop again")
        return sleeper

    def _site_of(self, name: str, record: SiteRecord) -> Site | None:
        """A recorded site as plans see it."""
        held = self._view.recognised({name: record.entries.get(HELD)})[name]
        record = replace_fields(record, entries={**record.entries, HELD: held})
        return record.site(name, trusted=self._view.trusts(name))

    def added(self, snapshot: Snapshot, names: Collection[str]) -> Snapshot:
        """See `SleepingSites.added`."""
        records = {name: record for name in names if (record := self.records.get(name)) is not None}
        woken = [site for name, each in records.items() if (site := self._site_of(name, each))]
        sites = {site.name: site for site in (*snapshot.sites, *woken)}
        # A pair has no path for a moment whenever one end starts or stops. Only waking could correct such a record.
        known = (link for record in records.values() for link in record.links if link.reachable or link.via)
        links = {(link.source, link.target): link for link in (*known, *snapshot.links)}
        usable = [
            link if link.via in ("", *sites) else replace(link, via="")
            for (source, target), link in links.items()
            if source in sites and target in sites and source != target
        ]
        return Snapshot(tuple(sites.values()), tuple(usable))

    def entries(self, key: str) -> dict[str, Any]:
        """The remembered gossip entries under `key` of the `known` sites."""
        records = {each.name: self.records.get(each.name) for each in self.known()}
        return {site: each.entries[key] for site, each in records.items() if each and key in each.entries}

    async def wake(self, sleepers: Sequence[Sleeper], users: Collection[User]) -> None:
        """See `SleepingSites.wake`."""
        names = {each.name for each in sleepers}
        asking = {(user.name, not user.may_load) for user in users}

        async def ask(waker: str) -> None:
            request = peer_pb2.WakeRequest(
                sites=[each.name for each in sleepers if each.waker == waker],
                users=sorted(name for name, is_guest in asking if not is_guest)[:MAX_USERS],
                guests=sorted(name for name, is_guest in asking if is_guest)[:MAX_USERS],
            )
            if waker == self._config.site:
                return await self.serve_wake(request)
            timeout_s = max((each.timeout_s for each in self.records.power(waker).wakes.values()), default=0.0)
            return await self._view.remote(waker).wake(request, timeout_s + ARRIVAL_S)

        wakers = sorted({each.waker for each in sleepers})
        await run_all((partial(ask, waker) for waker in wakers), len(wakers))
        with trio.move_on_after(ARRIVAL_S):
            while not self._are_measured(names):  # noqa: ASYNC110 - several gossip entries decide it
                await trio.sleep(LOOK_S / 4)
        if absent := sorted(site for site in names if not self.records.is_up(site)):
            raise PlanError(f"{absent[0]} is passed over: it woke, and does not reach {self._config.site}")

    def _are_measured(self, names: set[str]) -> bool:
        """Whether these sites are up, with known links to each other and to this site."""
        if not all(map(self.records.is_up, names)):
            return False
        ends, links = names | {self._config.site}, self._view.snapshot().links
        known = [link for link in links if {link.source, link.target} <= ends and (link.measured or link.via)]
        return len(known) == len(ends) * (len(ends) - 1)

    async def serve_wake(self, request: peer_pb2.WakeRequest) -> None:
        """Wake sites as their waker, and return when they are up. Raises MeshError."""
        if unknown := set(request.sites).difference(self._waker.sites):
            raise RequestError(f"{self._config.site} does not wake {min(unknown)!r:.80}: see its `wake`")
        users = [User(name, quota=UNBOUNDED) for name in request.users]
        users += [User(name, quota=Quota.of_guest()) for name in request.guests]

        def sleepers() -> list[Sleeper]:
            waker = self._waker
            entry = PowerEntry(
                wakes=waker.states(), budget=waker.limit, spent=waker.budget.spent, budget_left=waker.budget_left
            )
            found = (self._sleeper(site, self._config.site, entry) for site in set(request.sites))
            return sorted(filter(None, found), key=lambda each: each.name)

        await self._waker.wake(sleepers, users)

    def _ask_for_records(self, live: Mapping[str, PowerEntry], nursery: trio.Nursery) -> None:
        """Fetch the records of sites that fell asleep before this peer met them, or while it was away."""

        async def ask(waker: str, site: str) -> None:
            with suppress(MeshError, Malformed):
                self.records.take(site, await self._view.remote(waker).site_record(site))

        for waker, entry in live.items():
            for site, state in entry.wakes.items() if waker != self._config.site else ():
                own = self.records.get(site)
                is_later = state.seen_at > (0.0 if own is None else own.seen_at + LATER_S)
                if is_later and not self.records.is_up(site) and trio.current_time() >= self._asks_at.get(site, 0.0):
                    self._asks_at[site] = trio.current_time() + LATER_S
                    nursery.start_soon(ask, waker, site)

    def described(self) -> dict[str, dict[str, Any]]:
        """By site, what `mesh status` shows of its sleep, and of its budget as a waker."""
        live, found = self.records.live(), dict[str, dict[str, Any]]()
        sleepers = {each.name: each for each in self.known()}
        for site in {*live, *sleepers, *(each.site for each in self._gossip.known() if self.records.get(each.site))}:
            power, sleeper, record = self.records.power(site), sleepers.get(site), self.records.get(site)
            is_away = site not in live or power.is_asleep or sleeper is not None
            found[site] = {
                "is_asleep": power.is_asleep and not power.is_preempted,
                "is_waking": sleeper is not None and sleeper.is_waking,
                "is_preempted": power.is_preempted,
                "awake_for": "" if is_away else power.awake_for,
                "sleeps_at": None if is_away else power.sleeps_at or None,
                "seen_at": round(record.seen_at) if record is not None and is_away else None,
                "waker": "" if sleeper is None else sleeper.waker,
                "wake_s": None if sleeper is None else sleeper.wake_s or None,
                "obstacle": "" if sleeper is None else sleeper.obstacle,
                "failure": "" if is_away else power.failure,
                "refusal": "" if sleeper is None else str(over_budget([sleeper]) or ""),
                "flaws": {} if is_away else {key: list(flaw) for key, flaw in power.flaws.items()},
                "failed_stops": {
                    name: {"failure": state.stop_failure, "is_charged": not state.is_given_up}
                    for name, state in power.wakes.items()
                    if state.stop_failure
                },
                **(self._own_recipe() if site == self._config.site else {}),
                **({} if power.budget is None or is_away else {"budget_per_day": power.budget, "spent": power.spent}),
            }
        return found

    def _own_recipe(self) -> dict[str, list[str]]:
        """For `mesh doctor`: the keys of the commands without a flaw, and the sites in `wake` that lack something."""
        wake = self._config.wake
        priced = [site for site in sorted(wake) if (seen := self.records.last_seen(site)) and full_price(seen[0])]
        return {
            "sound": [key for key, flaw in self._flaws.items() if flaw is None],
            "unmet": self._unmet(),
            "unstoppable": [site for site in priced if site != self._config.site and not wake[site].stop_command],
            "unpaid": priced if self._config.budget_per_day is None else [],
        }


def _readiness(sleeper: Sleeper) -> tuple[bool, bool, float]:
    return sleeper.is_waking, not sleeper.obstacle, sleeper.budget_left
