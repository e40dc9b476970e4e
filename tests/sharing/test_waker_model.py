"""A real `Waker` in generated histories, judged by a meter that knows only when each machine truly runs.

Every command can fail, and the waker or a machine's peer can restart at any step. The machines are scripts that follow
docs/reference/power.md, and use none of the product's rules.
"""

import json
import math
import random
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from mesh.config.power import WakeMethod
from mesh.daemon.jobs.rights import User
from mesh.daemon.jobs.sleepers import Sleeper
from mesh.daemon.power.entry import PowerEntry
from mesh.daemon.power.life import Sighting
from mesh.daemon.power.machine import CommandResult
from mesh.daemon.power.waker import Waker
from mesh.errors import MeshError
from topology.snapshot import Site

MIDNIGHT = 1000 * 86400.0
STEP_S = 2.0
BOOT_S = 6.0
TIMEOUT_S = 20.0
WAKER, PERSON = "waker", "person"
#: How a command can end: whether it has its effect, and whether it says so.
WORKS, FAILS, DOES_NOTHING, WORKS_BUT_FAILS = (True, True), (False, False), (False, True), (True, False)


@dataclass
class ScriptedMachine:
    """The truth about one machine. Its price is that of a second."""

    price: float = 1.0
    next_price: float = 1.0
    started_by: str = ""
    start: tuple = WORKS
    stop: tuple = WORKS
    can_sleep: bool = True
    #: From when its peer answers, and what that says.
    up_at: float = math.inf
    awake_since: float = 0.0
    slept_at: float = 0.0
    left_at: float = 0.0
    has_failed: bool = False
    lease_until: float | None = None
    #: Whether the waker has been told that it is off, or a person's, since the waker last tried to start it.
    is_settled: bool = True
    has_refused_stop: bool = False
    #: When the waker last had reason to charge it.
    doubted_at: float = 0.0

    def boot(self, now, by):
        if not self.started_by:
            self.started_by = by
            self.price = self.next_price
            self.restart_peer(now)

    def restart_peer(self, now):
        self.slept_at = self.left_at or self.slept_at
        self.left_at = 0.0
        self.up_at = self.awake_since = now + BOOT_S
        self.has_failed = False
        self.lease_until = None

    def sleep(self, now):
        self.left_at = now
        if self.can_sleep:
            self.power_off()
        else:
            self.up_at = now + BOOT_S
            self.has_failed = True

    def power_off(self):
        self.started_by = ""
        self.up_at = math.inf
        self.has_refused_stop = False


class World:
    """Two machines and their meter. To the waker it is both its own machine and its records of sites."""

    def __init__(self, nursery, limit, *, has_stop_command=True, saved=None):
        self.nursery = nursery
        self.limit = limit
        self.machines = {"a": ScriptedMachine(), "b": ScriptedMachine()}
        self.method = WakeMethod(
            command="start {site}", stop_command="stop {site}" if has_stop_command else (), timeout_s=TIMEOUT_S
        )
        self.saved = saved
        self.heard = dict.fromkeys(self.machines, Sighting(is_asleep=True, price_per_hour=3600, slept_at=0.0))
        self.offset_s = MIDNIGHT + 100 - trio.current_time()
        #: What the machines that the waker started have truly cost, and what they might have for all that it knows.
        self.cost = self.possible_cost = 0.0
        self.stops = []
        self.waker = None

    def now(self):
        return trio.current_time() + self.offset_s

    # -- what the waker uses

    def read(self, name):
        return self.saved

    async def write(self, name, content):
        await trio.sleep(0.1)
        self.saved = content

    async def run(self, command, timeout_s):
        verb, site = command
        machine = self.machines[site]
        has_effect, succeeds = getattr(machine, verb)
        if verb == "start" and has_effect:
            machine.boot(self.now(), WAKER)
        if verb == "stop":
            assert machine.started_by != PERSON, "a person's machine is stopped"
            self.stops.append(self.now())
            if has_effect:
                machine.power_off()
        await trio.sleep(0.5)
        if verb == "stop":
            machine.is_settled |= succeeds and has_effect
            machine.has_refused_stop = not succeeds and bool(machine.started_by)
        return CommandResult("" if succeeds else "ended with code 1")

    def is_up(self, site):
        return self.now() >= self.machines[site].up_at

    def sighting(self, site):
        machine = self.machines[site]
        if self.is_up(site):
            times = machine.awake_since, machine.slept_at
            self.heard[site] = Sighting(False, False, machine.has_failed, machine.price * 3600, *times)
        return self.heard[site]._replace(is_up=self.is_up(site))

    def power(self, site):
        return PowerEntry(is_asleep=True)

    def get(self, site):
        return SimpleNamespace(seen_at=0.0, power=self.power(site))

    def is_paused(self, site):
        return False

    def note_stopped(self, site):
        pass

    # -- what happens

    async def start_waker(self):
        async def run(task_status):
            async with trio.open_nursery() as self.tasks:
                methods = dict.fromkeys(self.machines, self.method)
                hooks = {"wall": self.now, "spawn": self.tasks.start_soon, "on_change": list, "own_nodes": None}
                self.waker = waker = Waker("hub", methods, self.limit, self, self, **hooks)
                task_status.started()
                while True:
                    await waker.follow()
                    await trio.sleep(STEP_S)

        await self.nursery.start(run)

    def kill_waker(self):
        self.tasks.cancel_scope.cancel()
        for machine in self.machines.values():
            if machine.is_settled and self.now() < machine.doubted_at + 2 * STEP_S:
                self.possible_cost += (
                    machine.price * 45
                )  # the news may be unsaved, and is found again after the restart
        self.waker = None

    def ask(self, name):
        waker = self.waker

        def sleepers():
            state = waker.states()[name]
            site = Site(name, "", (), price_per_hour=self.heard[name].price_per_hour)
            terms = {"budget": self.limit, "budget_left": waker.budget_left, "idle_s": 10.0}
            if not state.obstacle and waker.budget_left > 0:
                self.machines[name].is_settled = False
            return [Sleeper(site=site, waker="hub", is_waking=state.is_waking, obstacle=state.obstacle, **terms)]

        async def wake():
            try:
                await waker.wake(sleepers, [User("kim")])
            except MeshError:
                return

        self.tasks.start_soon(wake)

    def sleep(self, site):
        machine = self.machines[site]
        if self.waker is not None:
            self.heard[site] = self.sighting(site)._replace(is_up=False, is_asleep=True, slept_at=self.now())
            machine.is_settled |= machine.can_sleep
        machine.sleep(self.now())

    async def wait(self, seconds):
        """Let time pass, in which the meter runs, and peers keep to their leases."""
        for _ in range(math.ceil(seconds / STEP_S)):
            await trio.sleep(step_s := min(seconds, STEP_S))
            states = self.waker and self.waker.states()
            for site, machine in self.machines.items():
                self.cost += machine.price * step_s * (machine.started_by == WAKER)
                self.possible_cost += machine.price * step_s * (not machine.is_settled)
                if not machine.is_settled:
                    machine.doubted_at = self.now()
                if self.is_up(site):
                    machine.left_at = 0.0
                    machine.lease_until = states[site].lease_until if states else machine.lease_until
                    is_unpaid = machine.lease_until is not None and self.now() >= machine.lease_until - 20
                    if is_unpaid and self.now() >= machine.up_at + 20:
                        assert machine.started_by != PERSON, "a person's machine has a lease"
                        self.sleep(site)

    @property
    def spent(self):
        return self.waker.budget.spent


def happen(world, chance):
    """Let one thing happen to one machine."""
    site, machine = chance.choice(list(world.machines.items()))
    event = chance.choice(
        ["ask"] * 4 + ["idle", "idle", "start", "stop", "sleep", "price", "restart", "hang", "person"]
    )
    if event == "ask" and world.waker and not world.is_up(site) and machine.started_by != PERSON:
        world.ask(site)
    elif event == "idle" and world.is_up(site):
        world.sleep(site)
    elif event == "start":
        machine.start = chance.choice([WORKS, FAILS, DOES_NOTHING, WORKS_BUT_FAILS])
    elif event == "stop":
        machine.stop = chance.choice([WORKS, FAILS, FAILS, WORKS_BUT_FAILS])
    elif event == "sleep":
        machine.can_sleep = not machine.can_sleep
    elif event == "price" and not machine.started_by and machine.is_settled:
        machine.next_price = 2.0
    elif event == "restart" and world.is_up(site):
        machine.restart_peer(world.now())
    elif event == "hang" and world.is_up(site) and machine.started_by == WAKER:
        if not world.heard[site].is_asleep:  # a peer's last word that it sleeps is believed
            machine.up_at = math.inf
    elif event == "person" and machine.is_settled:
        machine.boot(world.now(), PERSON)
    return f"{event} {site}"


async def history(seed):
    chance = random.Random(seed)
    async with trio.open_nursery() as nursery:
        world = World(nursery, limit=chance.choice([45.0, 200.0, 400.0]))
        await world.start_waker()
        await world.wait(22)
        for _ in range(24):
            print(round(world.now() - MIDNIGHT), happen(world, chance))
            if chance.random() < 0.2:
                await world.wait(chance.choice([0.05, 0.15, 0.4, 3]))  # also within a save or a command
                world.kill_waker()
                print("away", happen(world, chance))
                await world.wait(chance.choice([1, 4, 20]))
                await world.start_waker()
            await world.wait(chance.choice([4, 8, 30]))
        await judge(world)
        nursery.cancel_scope.cancel()


async def judge(world):
    await world.wait(world.limit + 40)  # by now the budget is spent if a machine still runs
    for site, machine in world.machines.items():
        if machine.started_by == WAKER:
            assert machine.has_refused_stop, "a machine runs past the budget, and nobody tries to stop it"
            assert world.waker.states()[site].stop_failure, "a failed stop is silent"
        machine.stop = WORKS
    while any(state.stop_failure and not state.is_given_up for state in world.waker.states().values()):
        assert world.now() < world.stops[-1] + 310, "a failed stop is not repeated"
        await world.wait(STEP_S)
    assert all(machine.started_by != WAKER for machine in world.machines.values()), "a machine is left running"
    # The meter and the waker each look every `STEP_S`.
    assert world.cost - 6 * STEP_S <= world.spent <= world.possible_cost + 12 * STEP_S
    spent = world.spent
    await world.wait(10)
    assert world.spent == spent, "machines that are off, or a person's, are charged"


@pytest.mark.parametrize("seed", [*range(20), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(20, 150))])
def test_the_account_agrees_with_the_meter_whatever_fails(seed):
    trio.run(history, seed, clock=trio.testing.MockClock(autojump_threshold=0))


async def woken(nursery, limit, **more):
    world = World(nursery, limit, has_stop_command=more.pop("has_stop_command", True))
    vars(world.machines["a"]).update(more)
    await world.start_waker()
    await world.wait(22)
    world.ask("a")
    await world.wait(10)
    return world


@pytest.mark.parametrize("how", [{}, {"can_sleep": False}, {"next_price": 2.0}, {"next_price": 0.5}])
async def test_a_machine_costs_no_more_than_the_budget_at_its_present_price(nursery, autojump_clock, how):
    world = await woken(nursery, 100.0, **how)
    await world.wait(300)
    assert 55 < world.cost <= 100 and world.spent == pytest.approx(world.cost, abs=5)


async def test_a_stop_that_does_nothing_is_a_failure(nursery, autojump_clock):
    world = await woken(nursery, 45.0, stop=DOES_NOTHING, can_sleep=False)
    await world.wait(200)
    assert world.waker.states()["a"].stop_failure and world.spent == pytest.approx(world.cost, abs=BOOT_S + 4)


async def test_two_machines_share_what_is_left(nursery, autojump_clock):
    world = await woken(nursery, 400.0)
    world.ask("b")
    await world.wait(150)
    assert world.is_up("a") and world.is_up("b")
    await world.wait(100)
    assert 350 < world.cost <= 400 and not world.stops


@pytest.mark.parametrize("how", [{"has_stop_command": False, "start": DOES_NOTHING}, {"start": FAILS, "stop": FAILS}])
async def test_a_machine_that_missed_its_wake_is_the_persons_who_starts_it(nursery, autojump_clock, how):
    world = await woken(nursery, 45.0, **how)
    await world.wait(50)
    world.machines["a"].boot(world.now(), PERSON)
    await world.wait(10)
    spent = world.spent
    await world.wait(200)
    assert world.is_up("a") and world.spent == spent and not world.waker.states()["a"].stop_failure


@pytest.mark.parametrize(("can_sleep", "spent"), [(True, 900), (False, 2050)])
async def test_a_waker_that_was_away_charges_the_lease_or_the_time_that_the_machine_ran(
    nursery, autojump_clock, can_sleep, spent
):
    world = await woken(nursery, 5000.0, can_sleep=can_sleep)
    world.kill_waker()
    await world.wait(2000)
    await world.start_waker()
    await world.wait(40)
    assert world.spent == pytest.approx(spent, abs=40)


async def test_a_person_who_starts_a_machine_that_slept_unheard_keeps_it(nursery, autojump_clock):
    world = await woken(nursery, 500.0)
    world.kill_waker()
    world.sleep("a")
    world.machines["a"].boot(world.now(), PERSON)
    await world.wait(600)
    await world.start_waker()
    await world.wait(100)
    assert world.is_up("a") and world.spent == pytest.approx(world.cost + 30, abs=2)


async def test_a_new_day_pays_for_its_part_and_a_clock_that_is_set_back_stops_no_charge(nursery, autojump_clock):
    world = World(nursery, 500.0)
    world.offset_s -= 200
    await world.start_waker()
    world.ask("a")
    await world.wait(200)
    assert world.spent == pytest.approx(100)
    world.offset_s -= 50
    await world.wait(100)
    assert world.spent == pytest.approx(200, abs=STEP_S)


async def test_an_open_lease_of_release_0_4_is_charged_and_ended_and_a_closed_one_is_not(nursery, autojump_clock):
    lease = {"price_per_hour": 3600, "until": MIDNIGHT + 150}
    budget = {"spent": 7, "settled_at": MIDNIGHT + 100, "leases": {"a": lease, "b": lease | {"is_closed": True}}}
    world = World(nursery, 500.0, saved=json.dumps({"budget": budget, "wake_s": {"a": 9}}).encode())
    await world.start_waker()
    await world.wait(100)
    assert world.spent == pytest.approx(57, abs=4) and len(world.stops) == 1
    assert world.waker.states()["a"].wake_s == 9
