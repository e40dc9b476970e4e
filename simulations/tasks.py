"""Tasks on a mesh of many sites, in virtual time: `python -m simulations.tasks --sites 100 --tasks 10000 --seed 1`.

The program's scheduler and the sites' dispatchers are the real ones. Time, distances, speeds and losses are drawn from
the seed. It checks that each task ends once, that no data leaves a site where it has to stay, that each task has the
accelerator that it needs, and that tasks make way for jobs there.
"""

from __future__ import annotations

import argparse
import hashlib
import heapq
import itertools
import json
import random
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from statistics import fmean
from typing import Any, Final

from mesh.tasks.client.placement import TaskSite
from mesh.tasks.client.scheduler import TaskScheduler
from mesh.tasks.client.work import Ref, Work, input_of
from mesh.tasks.daemon.capacity import TaskCapacity
from mesh.tasks.daemon.dispatcher import Dispatcher, GiveBack, ProcessState, QueuedTask, RunTasks, StopProcess
from mesh.tasks.daemon.host import LOOK_S
from mesh.tasks.messages import Accelerator, Needs, Task, TaskEnd, TaskOutcome, pack
from topology.network.paths import Path

#: How long it takes to fork and start a task process.
START_S: Final = 0.03
#: How long a program takes to notice that a site is gone, and how often it receives the sites' offers.
NOTICED_S: Final = 1.0
OFFERED_S: Final = 5.0


@dataclass
class SimulatedTaskSite:
    """A simulated site that runs tasks."""

    host: TaskSite
    dispatcher: Dispatcher
    #: Incremented with each loss of the site. Events that were scheduled in an earlier life are dropped.
    life: int = 0
    alive: bool = True
    #: The hashes of the data that was put there.
    put: set[bytes] = field(default_factory=set)
    #: The hashes of its results and cached copies.
    kept: set[bytes] = field(default_factory=set)
    #: The numbers of its processes.
    started: set[int] = field(default_factory=set)
    #: The numbers of the processes that have a task.
    busy: set[int] = field(default_factory=set)


class TaskWorld:
    """A discrete-event simulation of sites, and of one program that schedules tasks on them."""

    def __init__(self, hosts: Sequence[TaskSite], seed: int) -> None:
        self.now = 0.0
        self.random = random.Random(seed)
        self.sites = {host.name: SimulatedTaskSite(host, _dispatcher(host)) for host in hosts}
        self.scheduler = TaskScheduler()
        self.ended: Counter[Work] = Counter()
        self.ended_s: dict[Work, float] = {}
        self.given_back = 0
        self.moved: list[str] = []
        self.misplaced: list[str] = []
        self.operations: dict[bytes, float] = {}
        self.kept_bytes: dict[bytes, int] = {}
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._orders = itertools.count()
        names = [host.name for host in hosts]
        self.paths = {}
        for one, other in itertools.combinations_with_replacement(names, 2):
            rtt_s = 0.0002 if one == other else self.random.uniform(0.002, 0.2)
            path = Path(rtt_s / 2, self.random.choice((12.5e6, 125e6, 1.25e9)), rtt_s)
            self.paths[one, other] = self.paths[other, one] = path

    def put(self, site: str, name: str, size: int) -> Ref:
        """Put movable data at a site. The data survives a loss of the site."""
        digest = hashlib.sha256(name.encode()).digest()
        self.sites[site].put.add(digest)
        self.kept_bytes[digest] = size
        return Ref(site, digest.hex(), size, movable=True)

    def run(self, works: Iterable[Work]) -> float:
        """Run tasks to completion, and return the virtual seconds that it took."""
        self._offer()
        self._look()
        for work in works:
            self.scheduler.add(work, self.now)
        self._turn()
        last_s = 0.0
        while self._events and self.scheduler.busy:
            self.now, _, happen = heapq.heappop(self._events)
            happen()
            last_s = self.now
        return last_s

    def lose(self, site: str, at_s: float, for_s: float) -> None:
        """Schedule the loss of a site at `at_s`. It returns after `for_s`, without its processes and results."""

        def lost() -> None:
            there = self.sites[site]
            there.alive, there.life, there.kept = False, there.life + 1, set()
            there.started, there.busy = set(), set()
            there.dispatcher = _dispatcher(there.host)
            self._after(NOTICED_S, lambda: self._reported_lost(site))
            self._after(max(for_s, 2 * NOTICED_S), back)

        def back() -> None:
            self.sites[site].alive = True

        self._after(at_s - self.now, lost)

    def occupy(self, site: str, at_s: float, for_s: float) -> None:
        """Schedule a job that takes all accelerators of a site at `at_s`, and releases them after `for_s`."""

        def leave(share: int) -> None:
            there = self.sites[site]
            left = {each.name: each.memory_bytes * share for each in there.host.accelerators}
            there.dispatcher.leave(left)
            (capacity,) = there.dispatcher.rooms
            there.host = there.host._replace(accelerators=list(capacity.accelerators.values()))
            self._dispatch(site)

        self._after(at_s - self.now, partial(leave, 0))
        self._after(at_s + for_s - self.now, partial(leave, 1))

    def _look(self) -> None:
        """Run the task dispatcher of every live site, and repeat that periodically."""
        for name, site in self.sites.items():
            if site.alive:
                self._dispatch(name)
        self._after(LOOK_S, self._look)

    def _reported_lost(self, site: str) -> None:
        self.scheduler.lost(site, "it was lost", self.now)
        self._turn()

    def _offer(self) -> None:
        alive = [site.host for site in self.sites.values() if site.alive]
        self.scheduler.offered(alive, self.paths, next(iter(self.sites)), self.now)
        self._after(OFFERED_S, self._offer)
        self._turn()

    def _turn(self) -> None:
        """Send newly scheduled tasks to their sites and count the ended ones, as a program's runner does after each
        event.
        """
        for name, works in self.scheduler.take(self.now).items():
            there, life = self.sites[name], self.sites[name].life
            for work in works:
                task = Task(
                    work.number, work.name, work.function, b"", [input_of(each) for each in work.inputs], work.needs,
                    work.priority,
                )  # fmt: skip
                self._at(there, life, self._one_way_s(name), partial(self._arrive, name, task))
        over, self.scheduler.over = self.scheduler.over, []
        for work in over:
            if work.outcome is not None:
                self.ended[work] += 1
                self.ended_s.setdefault(work, self.now)

    def _arrive(self, name: str, task: Task) -> None:
        """Handle a task that arrives at its site: fetch its inputs, then queue it."""
        there, wait_s = self.sites[name], 0.0
        for each in task.inputs:
            if isinstance(each, str) and not each.startswith(f"{name}/"):
                self.moved.append(f"{task.name} reads {each}, but runs at {name}")
            if not isinstance(each, list) or each[0] in there.kept | there.put:
                continue
            digest, source = each
            if digest not in self.sites[source].kept | self.sites[source].put:
                self._tell(name, TaskOutcome(task.number, TaskEnd.GONE, pack([digest, f"{source} does not have it"])))
                return
            wait_s += self.paths[source, name].transfer_s(self.kept_bytes.get(digest, 0))
            self._at(there, there.life, wait_s, partial(there.kept.add, digest))

        def ready() -> None:
            there.dispatcher.add(task, b"", "user", "session", self.now)
            self._dispatch(name)

        self._at(there, there.life, wait_s, ready)

    def _dispatch(self, name: str) -> None:
        there = self.sites[name]
        for action in there.dispatcher.take(self.now):
            match action:
                case RunTasks(process) if process.number not in there.busy:
                    self._check(there, process)
                    there.busy.add(process.number)
                    start_s = 0.0 if process.number in there.started else START_S
                    there.started.add(process.number)
                    seconds = start_s + self._seconds(there, process.tasks[0])
                    self._at(there, there.life, seconds, self._ends(name, process))
                case StopProcess(process):
                    there.busy.discard(process.number)
                case GiveBack(queued):
                    self.given_back += 1
                    self._tell(name, TaskOutcome(queued.task.number, TaskEnd.PREEMPTED))

    def _check(self, there: SimulatedTaskSite, process: ProcessState) -> None:
        """Check that a process that starts on tasks has the device that they need, and no memory that a job has
        taken.
        """
        capacity, needs = process.room, process.kind.needs
        if needs.device_bytes and not capacity.accelerators[process.device].suits(needs):
            self.misplaced.append(f"{needs} at {there.host.name}/{process.device}")
        if capacity.crowded():
            self.misplaced.append(f"{there.host.name}: tasks have what a job has taken")

    def _ends(self, name: str, process: ProcessState) -> Callable[[], None]:
        """A callback that finishes the process's current task."""

        def end() -> None:
            there = self.sites[name]
            if process.number not in there.busy:
                return  # the process was preempted
            seconds = self._seconds(there, process.tasks[0])
            queued = there.dispatcher.ended(process, seconds, self.now)
            size = self.kept_bytes.get(queued.task.function, 0)
            if size:
                digest = hashlib.sha256(f"{name} {queued.task.number}".encode()).digest()
                there.kept.add(digest)
                self.kept_bytes[digest] = size
                self._tell(name, TaskOutcome(queued.task.number, TaskEnd.KEPT, digest, size, seconds))
            else:
                self._tell(name, TaskOutcome(queued.task.number, TaskEnd.VALUE, b"x", 1, seconds))
            if process.tasks:
                self._at(there, there.life, self._seconds(there, process.tasks[0]), end)
            else:
                there.busy.remove(process.number)
            self._dispatch(name)

        return end

    def _tell(self, name: str, outcome: TaskOutcome) -> None:
        def told() -> None:
            self.scheduler.ended(name, [outcome], self.now)
            self._turn()

        self._at(self.sites[name], self.sites[name].life, self._one_way_s(name), told)

    def _seconds(self, site: SimulatedTaskSite, queued: QueuedTask) -> float:
        return self.operations[queued.task.function] / site.host.speed_for(queued.task.needs)

    def _one_way_s(self, name: str) -> float:
        return self.paths[next(iter(self.sites)), name].one_way_s

    def _at(self, site: SimulatedTaskSite, life: int, after_s: float, do: Callable[[], None]) -> None:
        """Schedule `do` at a site after `after_s`, unless the site is lost before then."""
        self._after(after_s, lambda: do() if site.life == life else None)

    def _after(self, seconds: float, do: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._orders), do))


def _dispatcher(host: TaskSite) -> Dispatcher:
    return Dispatcher(TaskCapacity(host.cores, host.memory_bytes, host.accelerators))


def _host(at: int, draw: random.Random) -> TaskSite:
    """A site of one to 16 cores. One in three has accelerators, each as fast as some hundred cores."""
    cores, speed = draw.choice((1, 2, 4, 8, 16)), draw.uniform(0.5, 2.0)
    size, flops = draw.choice((16, 80)) << 30, draw.uniform(50.0, 500.0)
    count = draw.choice((0, 0, 0, 0, 1, 2))
    accelerators = [Accelerator(f"gpu{number}", size, size, flops) for number in range(count)]
    return TaskSite(f"s{at}", cores, 64 << 30, speed, accelerators=accelerators)


def scenario(sites: int, tasks: int, seed: int, losses: int = 0) -> tuple[TaskWorld, list[Work]]:
    """Draw unequal sites, and tasks of unequal length: some read pinned data, some the results of others, and some need
    an accelerator. `losses` sites are lost, and jobs take the accelerators of as many (at most 10).
    """
    draw = random.Random(seed)
    hosts = [_host(at, draw) for at in range(sites)]
    world = TaskWorld(hosts, seed)
    functions = [hashlib.sha256(f"function {at}".encode()).digest() for at in range(20)]
    accelerated = {function: draw.choice((8, 24)) << 30 for function in functions[:4]}
    for function in functions:
        world.operations[function] = draw.choice((0.001, 0.05, 0.5, 2.0)) * (100 if function in accelerated else 1)
        world.kept_bytes[function] = draw.choice((0, 0, 1 << 20, 1 << 26))
    large = [host.name for host in hosts if host.cores > 1]
    data = [world.put(draw.choice(large), f"data {at}", 1 << 30) for at in range(sites)]
    data += [Ref(site, f"{site}/scans", is_path=True) for site in draw.choices(large, k=sites)]
    works: list[Work] = []
    for _ in range(tasks):
        inputs: list[Work | Ref] = []
        if draw.random() < 0.2:
            inputs.append(draw.choice(data))
        elif works and draw.random() < 0.2:
            inputs.append(draw.choice(works[-100:]))
        function = draw.choice(functions)
        needs = Needs(cpu=draw.choice((1, 1, 1, 2)))
        if function in accelerated:
            needs = Needs(device_bytes=accelerated[function], flops=draw.choice((0.0, 100.0)))
            inputs = [each for each in inputs if isinstance(each, Work)]  # data may lie where there is no accelerator
        works.append(
            Work(
                f"function {function.hex()[:4]}",
                function,
                b"",
                b"",
                tuple(inputs),
                needs=needs,
                priority=draw.randrange(3),
            )
        )
    for _ in range(losses):
        world.lose(draw.choice(hosts).name, at_s=draw.uniform(0.1, 10.0), for_s=draw.uniform(2.0, 10.0))
    for host in draw.sample([host for host in hosts if host.accelerators], k=min(losses, 10)):
        world.occupy(host.name, at_s=draw.uniform(0.1, 10.0), for_s=draw.uniform(2.0, 30.0))
    return world, works


def run(sites: int, tasks: int, seed: int, losses: int = 0) -> dict[str, Any]:
    """Run a scenario, and return its figures. `bound_s` is a lower bound: the time with all cores always busy."""
    world, works = scenario(sites, tasks, seed, losses)
    seconds = world.run(works)
    speed = sum(site.host.cores * site.host.speed for site in world.sites.values())
    on_cores = [work for work in works if not work.needs.device_bytes]
    return {
        "seconds": seconds,
        "bound_s": sum(world.operations[work.function] * work.needs.cpu for work in on_cores) / speed,
        "ended_s": {
            priority: fmean(ended_s for work, ended_s in world.ended_s.items() if work.priority == priority)
            for priority in sorted({work.priority for work in works}, reverse=True)
        },
        "given_back": world.given_back,
        "misplaced": world.misplaced[:10],
        "done": sum(work.is_done for work in works),
        "unended": sum(not world.ended[work] for work in works),
        "moved": world.moved,
        "again": sum(world.ended.values()) - len(works),
        "failed": [str(work.outcome) for work in works if not work.is_done][:10],
    }


def main() -> None:
    """Print a run as JSON."""
    parser = argparse.ArgumentParser(prog="python -m simulations.tasks", description=__doc__)
    for name, usual in (("sites", 100), ("tasks", 10_000), ("seed", 1), ("losses", 0)):
        parser.add_argument(f"--{name}", type=int, default=usual)
    print(json.dumps(run(**vars(parser.parse_args())), indent=2))


if __name__ == "__main__":
    main()
