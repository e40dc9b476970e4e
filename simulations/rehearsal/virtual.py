"""Runs a scenario on the real control plane in virtual time, and checks the invariants every second.

    start the peers -> submit the jobs -> play the timeline under load -> wait for the last answers

The timeline begins when all jobs serve, so the first load's weights travel in no time. That of a toy begins at once.

A scenario with `simulations.peers.settings` goes on. All faults end, and the mesh has to recover within a time limit.
Then the users leave, and nothing may be left of their jobs.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from mesh.daemon.owner.planning import capacity
from mesh.gossip.core import GossipCore
from mesh.rpc.client_bridge import unary
from mesh.wire.v1.identity_pb2 import TrustRequest
from mesh.wire.v1.identity_pb2_grpc import IdentityStub
from simulations.peers.checks import ALWAYS, AT_THE_END, HEALED, WITH_SLEEPERS, Check, CheckedRun
from simulations.peers.identities import OPERATOR
from simulations.peers.injector import VirtualInjector
from simulations.peers.oracle.excuses import CALM_S
from simulations.peers.oracle.history import RunHistory
from simulations.peers.oracle.watch import Oracle
from simulations.peers.peer import SimulatedSite
from simulations.peers.power import PowerSwitches
from simulations.peers.records.recording import recording
from simulations.peers.settings import AMPLE_BUDGET, TOKENS
from simulations.peers.simulated_mesh import SimulatedMesh
from simulations.peers.tasks import Tasks
from simulations.peers.user import Client, RequestOutcome
from simulations.peers.virtual.network import Note
from simulations.peers.virtual.process import Livelock, VirtualProcess, chance_of, deterministic
from simulations.rehearsal.observations import Observations, Violation
from simulations.rehearsal.virtual_load import VirtualLoad
from simulations.rehearsal.virtual_mesh import equip, first_sites, layout_of, plain, settings_of
from simulations.rehearsal.virtual_observer import VirtualObserver
from simulations.rehearsal.virtual_timeline import VirtualTimeline
from simulations.rehearsal.virtual_updates import VirtualUpdates, service_of, submitted_constraints, versions_of
from simulations.rehearsal.virtual_users import add_users
from simulations.rehearsal.words import clock_time
from topology.cache_size import smallest
from topology.scenario import FaultAction, MeshScenario, ScenarioJob, TimedFault

#: The time in which the peers find each other and measure their links, and that in which gossip spreads a change.
JOINING_S, SPREADING_S = 15.0, 3.0
#: The longest wait for a first load, and for the requests that are open at the end of the timeline.
LOADING_S, LAST_ANSWERS_S = 600.0, 900.0
#: How long the timeline waits for the jobs' goals. A later job may have taken what an earlier one needs for its goal.
MEETING_GOALS_S: Final = 60.0
#: How long everything may take to recover after the last fault.
HEALING_S: Final = 120.0
#: How long the users may take to end their jobs, and the jobs to end their workers.
LEAVING_S: Final = 60.0
#: Added to these limits for each token beyond the default length, for every answer that has to finish first.
TOKEN_S: Final = 0.3
#: Where sites sleep: how long it may take until a site is tried again, or is stopped.
WAKING_S: Final = 1500.0
#: Weights keep their true speed for this long after the last fault, which shows any way back that is not taken.
TRAVELLING_S: Final = 150.0
#: The interval between two looks at the mesh.
LOOK_S: Final = 1.0

#: A callback that gets a line on how far a run is.
Progress = Callable[[str], None]


@dataclass
class RunOutcome:
    """The result of one run. `trace` is a hash of everything that happened, and `figures` counts some of it."""

    seen: Observations
    trace: str
    figures: dict[str, Any] = field(default_factory=dict)

    @property
    def wrongs(self) -> list[Violation]:
        """The run's violations."""
        return self.seen.violations


def simulate(
    scenario: MeshScenario,
    seed: int = 0,
    *,
    progress: Progress = lambda line: None,
    record: Path | None = None,
    note: Note | None = None,
) -> Observations:
    """Run a scenario in this process. Equal seeds give equal runs if PYTHONHASHSEED is fixed.

    Args:
        scenario: Its faults happen exactly at their times.
        seed: Decides packets' jitter, the order of tasks, and the prompts.
        progress: Called every virtual second.
        record: The file for a recording that a peer's page replays.
        note: Called with everything that happens, for a trace.

    Raises:
        MeshError: A job cannot start, as when it fits nowhere.
    """
    return Simulation(scenario, seed, progress=progress, note=note).run(record, stops=False).seen


class Simulation(SimulatedMesh, CheckedRun):
    """One run of a scenario: see `simulate`. Call `run` once, or act step by step within `deterministic`."""

    def __init__(
        self, scenario: MeshScenario, seed: int = 0, *, progress: Progress = lambda line: None, note: Note | None = None
    ) -> None:
        self.scenario = scenario
        self.settings = settings = settings_of(scenario)
        self.seed = settings.seed + seed
        super().__init__(self.seed, **layout_of(scenario, settings, self.seed, note))
        equip(self, scenario, settings)
        self.tasks = Tasks(self.network, self.identities, chance_of(self.seed, "tasks"))
        self.world.tasks = self.tasks if settings.tasks else None
        chance = chance_of(self.seed, "switches")
        self.switches = PowerSwitches(self, settings.sleepers, self.identities.hub, settings.budget_per_day, chance)
        self.users, self.accounts, self.clients = [], [], []
        self.healed_s = math.inf
        self.injector = VirtualInjector(self, self.users)
        self.oracle = Oracle(RunHistory(self, scenario, self.injector, self.clients, self.users))
        self._observer = VirtualObserver(self)
        if not scenario.jobs:
            self.world.observers = ()
        self._progress = progress
        self._stops = True
        self._chance = chance_of(self.seed, "operator")
        self._job_ids: dict[str, str] = {}
        self._updates = VirtualUpdates(self, scenario, self._observer, chance_of(self.seed, "updates"))
        self._loads: list[VirtualLoad] = []
        self._timeline: VirtualTimeline | None = None

    @property
    def wrongs(self) -> list[Violation]:
        """The violations so far."""
        return self._observer.seen.violations

    def run(self, record: Path | None = None, *, stops: bool = True) -> RunOutcome:
        """Run the scenario to its end, or if it `stops` and has settings, to its first wrong. Raises MeshError."""
        self._stops = stops
        timeout = patch.object(capacity, "RECOVERY_TIMEOUT_S", self.settings.recovery_timeout_s)
        with deterministic(self.seed), self.tasks, timeout:
            try:
                self.prepare()
                self.play(record)
            except Livelock as error:
                if self._timeline is None:
                    raise
                self._report("livelock", str(error))
            finally:
                self._observer.seen.ended_s = self._observer.now_s
                self.close()
        return RunOutcome(self._observer.seen, self.network.trace, self._figures())

    def close(self) -> None:
        """Kill the clients and the peers."""
        for user in (*self.users, *self.accounts):
            user.process.kill()
        for load in self._loads:
            load.process.kill()
        for process in self._updates.processes:
            process.kill()
        super().close()

    # -- before the timeline

    def prepare(self) -> None:
        """Start the peers, the jobs and the clients of the loads. Raises MeshError."""
        scenario, names = self.scenario, first_sites(self.scenario)
        if not scenario.jobs:
            self.start(names)
            return
        self.start(sorted(names, key=lambda name: name != self.identities.hub))
        self._wait(JOINING_S)
        for site in scenario.snapshot.sites:
            if site.drained:
                self.sites[site.name].drain(True)
        if any(job.constraints.get("trusted_only") for job in scenario.jobs):
            self.call(self._mark_trusted, self.identities.hub, user="")
        self._load_jobs()
        for number, load in enumerate(scenario.loads):
            chance = chance_of(self.seed, "load", number)
            job = self._observer.jobs[job_id := self._job_ids[load.job]]
            models, service = [each.name for each in versions_of(scenario, job)], service_of(scenario, job)
            self._loads.append(
                VirtualLoad(self, load, job_id, self._observer, chance, number=number, models=models, service=service)
            )
            self.clients.append(self._loads[-1].log)
        self._wait(LOADING_S, until=lambda: all(load.is_connected for load in self._loads))

    def _load_jobs(self) -> None:
        floor, weights = self.floor, self.world.weights
        assert weights is not None
        read_bytes_per_s = floor.read_bytes_per_s
        floor.read_bytes_per_s = weights.loaded_by_s = math.inf
        self._wait(SPREADING_S)
        for job in sorted(self.scenario.jobs, key=lambda job: job.plan is None):
            self.call(partial(self._submit, job), job.owner)
            self._wait(SPREADING_S)
        self._meet_goals()
        floor.read_bytes_per_s = read_bytes_per_s
        weights.loaded_by_s = 0.0

    def _meet_goals(self) -> None:
        """Wait until the jobs have the means of their goals. Those are part of the first load, which takes no time."""
        weights = self.world.weights
        assert weights is not None

        def are_met() -> bool:
            jobs = (each.job for site in self.sites.values() for each in site.registry or ())
            return all(job.survival and job.survival.goal_met for job in jobs if job.wanted.survive)

        if not are_met():
            copied_by_s, weights.copied_by_s = weights.copied_by_s, math.inf
            self._wait(MEETING_GOALS_S, until=are_met)
            weights.copied_by_s = copied_by_s

    async def _submit(self, job: ScenarioJob, client: Client) -> None:
        self.planner.first_plan = job.plan and replace(smallest(job.plan), model=plain(job.model), displaces=())
        self.planner.first_typical = job.typical
        name = service_of(self.scenario, job)
        submitted = await client.submit(
            job.model.name, job.strategy, submitted_constraints(job), share=False, name=name
        )
        self.oracle.run.names[submitted.id] = job.name
        await submitted.wait(LOADING_S)
        self.planner.first_plan = self.planner.first_typical = None
        self._job_ids[job.name] = submitted.id
        self._observer.jobs[submitted.id] = job
        if name:
            self._observer.services[name] = job

    async def _mark_trusted(self, client: Client) -> None:
        """Do what `mesh trust` does."""
        sites, connection = self.scenario.snapshot.sites, client._connection
        request = TrustRequest(sites=[site.name for site in sites if site.trusted], trusted=True)
        await unary(connection, IdentityStub(connection.transport).SetTrust, request, "trust", LOADING_S)

    def call(self, work: Callable[[Client], Awaitable[None]], site: str, *, user: str = OPERATOR) -> None:
        """Run `work` with a client at a site, until it has ended. Raises what `work` raises."""

        async def main() -> None:
            client = Client(self.identities, process, self._chance, user)
            try:
                await work(client)
            finally:
                client.close()

        ends: list[BaseException | None] = []
        process = VirtualProcess(self.clock, OPERATOR, site, main, on_end=ends.append)
        while not ends:  # every call of a client has a deadline
            self._step(self.clock.now_s + LOOK_S)
        if ends[0] is not None:
            raise ends[0]

    # -- the timeline

    def play(self, record: Path | None = None) -> Observations:
        """Play the timeline, and what follows it."""
        scenario, observer = self.scenario, self._observer
        observer.begin()
        if scenario.simulator:
            add_users(self, self.seed, self._job_ids)
        for load in self._loads:
            load.begin(scenario.duration_s)
        with recording(self, record) if record else nullcontext(lambda fault: None) as announce:
            self._timeline = VirtualTimeline(
                scenario,
                self,
                self.injector,
                observer,
                announce=announce,
                on_end=self._after_fault,
                update=self._updates.begin,
            )
            if scenario.simulator:
                self._play_and_heal()
            else:
                self._wait(math.inf, until=lambda: observer.now_s >= scenario.duration_s)
                self._wait(LAST_ANSWERS_S, until=lambda: not any(load.process.alive for load in self._loads))
        observer.seen.ended_s = observer.now_s
        return observer.seen

    def inject(self, fault: TimedFault) -> None:
        """Inject a further fault now, whatever its `at_s`, and end it after its `for_s`."""
        self.after(fault.for_s, self.injector.end, self.injector.begin(fault))

    def _after_fault(self) -> None:
        if self.settings.asks_between:
            self._ask_everywhere()

    def _ask_everywhere(self) -> None:
        for account in self.accounts:
            account.ask_all()

    def _play_and_heal(self) -> None:
        if not self.passes(self.clock.now_s + self.scenario.duration_s):
            return
        self.network.note("--- all faults end")
        self.healed_s = self.clock.now_s
        self.injector.heal()
        self.restart(tuple(self.sites))
        self._ask_everywhere()
        if self.settings.sleepers:
            self._end_with_sleepers()
            return
        longer_s = TOKEN_S * max(0, self.settings.tokens - TOKENS)
        if self.world.weights is not None:
            self.world.weights.skips_from_s = self.healed_s + TRAVELLING_S
            longer_s += TRAVELLING_S
        within_s = HEALING_S + 2 * longer_s  # for the answers under way, and the next ones
        self.after(within_s / 2, self._end_poison)
        if self._comes_good(HEALED, within_s):
            for user in (*self.users, *self.accounts):
                user.close()
            self._comes_good(AT_THE_END, LEAVING_S + longer_s)

    def _end_poison(self) -> None:
        """Let no more poison prompts come. Each costs three loads, so a run of them can fill any time."""
        for user in self.users:
            user.poisons = False

    def _end_with_sleepers(self) -> None:
        """Have open requests end, every user served if the budget allows it, and then every site sleep."""
        served, asleep = WITH_SLEEPERS
        self.switches.machines = {
            name: replace(each, fails=0, preempted=0) for name, each in self.settings.sleepers.items()
        }
        for user in self.users:
            user.gap_s = 0.0
        begun = list(self.answers())

        def answers_end(simulation: CheckedRun) -> Iterator[str]:
            return (f"a request of {each.user} has no end" for each in begun if each.ended_s is None)

        has_money = self.settings.budget_per_day == AMPLE_BUDGET
        if self._comes_good([answers_end, served] if has_money else [answers_end], WAKING_S):
            for user in (*self.users, *self.accounts):
                for answer in user.answers:
                    answer.is_abandoned = answer.ended_s is None
                user.process.kill()
            self._comes_good([asleep], WAKING_S)

    # -- time and checks

    def passes(self, until_s: float) -> bool:
        """Run until the simulation's clock shows `until_s`. Returns False if the run stops for a wrong."""
        while not (self._stops and self.wrongs):
            if self.clock.now_s >= until_s:
                return True
            self._step(min(until_s, self.clock.now_s + LOOK_S))
        return False

    def _comes_good(self, checks: Sequence[Check], within_s: float) -> bool:
        """Run until all `checks` pass. Returns False if one still fails after `within_s`, or the run stops."""
        until_s = self.clock.now_s + within_s
        while any(True for check in checks for _ in check(self)):
            if self.clock.now_s >= until_s:
                self._check(checks)
                return False
            self.restart(tuple(self.sites))  # those that were still leaving when the faults ended
            if not self.passes(self.clock.now_s + LOOK_S):
                return False
        return True

    def _wait(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        """Let time pass, whatever goes wrong."""
        until_s = self.clock.now_s + seconds
        while self.clock.now_s < until_s and not until():
            self._step(min(until_s, self.clock.now_s + LOOK_S))

    def _step(self, until_s: float) -> None:
        if self._timeline is not None and self.healed_s == math.inf:
            self._timeline.schedule(until_s - self.clock.now_s)
        self.advance(until_s)
        if self.scenario.jobs:
            self._observer.look()
        self._check(ALWAYS)
        for finding in self.oracle.findings():
            self._report(finding.check, finding.what)
        self._progress(self._how_far())

    def _check(self, checks: Sequence[Check]) -> None:
        for check in checks:
            for what in check(self):
                self._report(check.__name__, what)

    def _report(self, check: str, what: str) -> None:
        """Record a violation, unless it is like an earlier one. Most go on for many looks."""
        violations, now_s = self._observer.seen.violations, self._observer.now_s
        if not any(each.check == check for each in violations):
            violations.append(Violation(check, max(0.0, now_s) if self._timeline else 0.0, what))

    def _how_far(self) -> str:
        now_s, duration_s = self._observer.now_s, self.scenario.duration_s
        if now_s < 0:
            return f"starting {len(self.sites)} simulated sites and their jobs ({self.clock.now_s:.0f} s)"
        waiting = ", waiting for the last answers" if now_s > duration_s else ""
        return f"simulated {clock_time(now_s)} of {clock_time(duration_s)}{waiting}"

    def _figures(self) -> dict[str, Any]:
        answers, requests, weights = list(self.answers()), self._observer.seen.requests, self.world.weights
        return {
            "requests": len(answers) + len(requests),
            "failed": sum(each.error is not None for each in answers) + sum(bool(each.error) for each in requests),
            "tokens": sum(len(answer.tokens) for answer in answers) + sum(client.tokens for client in self.clients),
            "messages": self.network.sent,
            "plans": self.planner.plans,
            "rounds": len(self.floor.rounds.models),
            "tasks": self.tasks.results,
            **({"wakes": self.switches.wakes.total()} if self.settings.sleepers else {}),
            **({name: round(total_s) for name, total_s in vars(self.oracle.waits.totals).items()} if weights else {}),
            **({"sent_gb": round(weights.sent_bytes.total() / 1e9)} if weights else {}),
            **{name: count for name, count in sorted(self.floor.counts.items()) if count},
        }

    # -- what the checks ask

    def restart(self, sites: Sequence[str]) -> None:
        """Power on these sites' machines, and start their peers unless they run or sleep."""
        super().restart([name for name in sites if name not in self.switches.down])

    def calm(self, one: str, other: str) -> bool:
        """Whether no fault has recently kept these two sites from reaching each other."""
        if one in self.settings.sleepers or other in self.settings.sleepers:
            return False
        latency_s = self.network.latency_s
        if not (self.sites[one].stays and self.sites[other].stays and (one == other or (one, other) in latency_s)):
            return False
        # Sites behind routers meet through the hub, and expired ones need it.
        third = self.identities.hub if self.settings.routers or self.has(FaultAction.YEAR) else other
        pairs = (one, other), (one, third), (other, third if third != other else one)
        recent = (each for each in self.injector.history if self.clock.now_s <= each.ended_s + CALM_S)
        return not any(injected.parts(*pair) for injected in recent for pair in pairs)

    def _unusable(self, observer: str) -> set[str]:
        """The dead sites on which `observer` may not even try a plan.

        A trial plan tells whether waking a site would help. So a dead site is excused while a live waker offers to
        wake it, unless it is also in the snapshot from which real plans are made.
        """
        dead, peer = set(self.dead(observer)), self.sites[observer].peer
        if peer is None or dead.isdisjoint(self.settings.sleepers):
            return dead
        offered = {each.name for each in peer._view.sleepers.known()}
        return dead - offered.difference(site.name for site in peer._view.snapshot().sites if site.devices)

    def answers(self) -> Iterator[RequestOutcome]:
        """The outcomes of all requests that the simulator's own users have sent so far."""
        for user in self.users:
            yield from user.answers

    def gossips(self) -> Iterator[tuple[SimulatedSite, GossipCore]]:
        """Each running site, with its peer's gossip core."""
        for site in self.sites.values():
            if site.runs and site.peer is not None:
                yield site, site.peer._gossip._core
