"""A simulated worker process: runs a real loop (`mesh.worker.ring.epochs.EpochLoop`) in virtual time.

It replaces `mesh.worker.process`: the pipes to the daemon, the control thread, and the waiting between two ticks.

A tick runs to its end within one event of the virtual clock. Where it computes or loads, it calls `spend`, which moves
the worker's own clock ahead of the simulation's. What the tick sends or emits takes effect when the simulation has
reached that time, and the next tick begins no earlier. So a worker that is killed in the middle of a step has sent
nothing of it.
"""

from __future__ import annotations

import math
import signal
import traceback
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import trio

from mesh.daemon.host.workers import WorkerPool
from mesh.protocol.assignment import Assignment
from mesh.protocol.serialization import Decoder, encode
from mesh.protocol.worker import AliveEvent, CommandReply, Event, FailureEvent, TokenEvent, WorkerPing
from mesh.worker.inbox import CommandQueue
from mesh.worker.process import ALIVE_S
from mesh.worker.ring.epochs import EpochLoop
from mesh.worker.ring.links import RingChannels
from simulations.peers.prefixes import PrefixFiles
from simulations.peers.stand_ins import MODEL
from simulations.peers.virtual.network import PeerNetwork
from simulations.peers.virtual.pipes import Input, VirtualStdout
from simulations.peers.virtual.process import Livelock, VirtualProcess
from simulations.peers.workers.disk import durations_s, joined, work_left_s
from simulations.peers.workers.fabric import VirtualFabric
from simulations.peers.workers.habits import GpuHabits
from simulations.peers.workers.overheads import WorkerOverheads
from simulations.peers.workers.page_cache import CACHED_BYTES_PER_S, PageCache
from topology.model import ModelSpec
from topology.slots import device_of
from topology.snapshot import Site

#: A worker that ticks this often at one instant is in an endless loop.
MAX_TICKS: Final = 5_000
#: Bytes of weights that a site reads in a second, unless its world says otherwise.
LOAD_BYTES_PER_S: Final = 4e9


class SegmentationFault(BaseException):
    """Simulates a crash of the worker process. It can be raised anywhere in the worker's loop."""


@dataclass
class WorkerWorld:
    """The state that all workers of a simulation share, and that the checks read."""

    network: PeerNetwork
    #: The living workers, in the order of their start, and their listeners by address.
    workers: dict[SimulatedWorker, None] = field(default_factory=dict)
    listeners: dict[bytes, VirtualFabric] = field(default_factory=dict)
    #: The true devices of each site.
    sites: Mapping[str, Site] = field(default_factory=dict)
    #: By `site/device`, the factor by which a device is slower than calibrated; and the devices that have failed.
    slowdowns: dict[str, float] = field(default_factory=dict)
    broken: set[str] = field(default_factory=set)
    #: When a job's worker first tried a failed device, by both names. An idle device fails unnoticed.
    tried_broken_s: dict[tuple[str, str], float] = field(default_factory=dict)
    #: The models that jobs may name.
    models: Sequence[ModelSpec] = (MODEL,)
    #: The names of those whose workers crash at their first step.
    crashing_models: Collection[str] = ()
    #: The rate at which a site's disk feeds all its workers together.
    read_bytes_per_s: float = LOAD_BYTES_PER_S
    #: The page cache of each machine whose workers have read weights since it booted.
    page_caches: dict[str, PageCache] = field(default_factory=dict)
    #: When a worker of each job last found weights in a page cache.
    cache_hit_s: dict[str, float] = field(default_factory=dict)
    overheads: WorkerOverheads = field(default_factory=WorkerOverheads)
    habits: GpuHabits = field(default_factory=GpuHabits)
    #: See `simulations.peers.tokens.next_token`.
    repeats: bool = True
    #: Whether the model has recurrent layers.
    recurrent: bool = False
    #: Whether first stages run a draft model.
    draft_model: bool = False
    #: Descriptions of cases where two workers served the same shard.
    doubles: list[str] = field(default_factory=list)
    #: Descriptions of unexpected exceptions in workers' loops, and of violations of the backend's contract.
    bugs: list[str] = field(default_factory=list)
    #: How often each poisoned prompt failed a step, by a hash of the prompt.
    breaks: Counter[int] = field(default_factory=Counter)
    #: When such a prompt last broke a worker of each job.
    poisoned_s: dict[str, float] = field(default_factory=dict)
    #: Who has reported a broken ring: the job's id, the worker, and the counter of its epoch.
    accusers: set[tuple[str, str, int]] = field(default_factory=set)
    #: How often workers took each of the rarer paths, such as "prefix_hits".
    counts: Counter[str] = field(default_factory=Counter)
    #: Until when each device computes, if the workers on a device take turns. Otherwise each has it to itself.
    computing_until_s: dict[str, float] | None = None
    #: The cap of each site's disk tier. Without any, prefixes stay in memory alone, and until their room is needed.
    prefix_cache_bytes: Mapping[str, int] = field(default_factory=dict)
    #: The entries of each site that has a disk tier.
    prefix_files: dict[str, PrefixFiles] = field(default_factory=dict)


class SimulatedPool(WorkerPool):
    """The real pool, whose workers are told their new names, because the checks go by those."""

    def rename(self, job: str, device: str, new_job: str, new_device: str) -> None:
        """See `WorkerPool.rename`."""
        super().rename(job, device, new_job, new_device)
        process = self._workers[new_job, new_device]._child.process
        assert isinstance(process, SimulatedWorker)
        process.rename(new_job, new_device)


class SimulatedWorker:
    """One worker process: implements `mesh.processes.forking.Process`. It ends with its daemon."""

    def __init__(
        self,
        world: WorkerWorld,
        daemon: VirtualProcess,
        site: str,
        words: Sequence[str],
        pid: int,
        *,
        make_loop: Callable[[SimulatedWorker], EpochLoop],
    ) -> None:
        """`words` are the last two arguments of the worker's command line: the job and the device."""
        self.job, device = words
        self.pid = pid
        self.site = site
        self.name = f"{site}/{device}"
        #: The `site/device` that it shares with the workers in that device's other slots.
        self.device = device_of(self.name)
        #: The devices on which it computes: its own, and the others of its GPU group.
        self.devices: tuple[str, ...] = (self.device,)
        self.world = world
        self._reading_until_s = -math.inf
        #: The model, the columns and the layers of its last read.
        self._reading: tuple[str, tuple[int, int], frozenset[int]] | None = None
        self.returncode: int | None = None
        self.started_s, self.exited_s = world.network.clock.now_s, math.inf
        #: When its site last gave it to another job or slot.
        self._input, self._output = Input(self._receive, partial(self.exit, 0)), VirtualStdout()
        self.stdin: trio.abc.SendStream | None = self._input
        self.stdout: trio.abc.ReceiveStream | None = self._output
        self.stderr: trio.abc.ReceiveStream | None = None
        self._clock = world.network.clock
        self._daemon = daemon
        self._decoder = Decoder.commands()
        self._ended = trio.Event()
        #: Effects of ticks whose time the simulation has not reached yet: the time, the function, and its arguments.
        self._effects: deque[tuple[float, Callable[..., object], tuple[Any, ...]]] = deque()
        self._busy_until_s = self._stopped_until_s = -math.inf
        self._alarm_s = math.inf
        self.fabric = VirtualFabric(world.network, self, world.listeners)
        self.inbox = CommandQueue()
        self.links = RingChannels(
            lambda: self.inbox.interrupted,
            fabrics=lambda _: self.fabric,
            usable=lambda: (self.fabric.name,),
            clock=self.now_s,
            clock_ns=lambda: round(self.now_s() * 1e9),
        )
        self.loop = make_loop(self)
        self._report_alive()

    def rename(self, job: str, device: str) -> None:
        """Follow `WorkerPool.rename`, which a real worker does not notice."""
        self.world.network.note(f"{self.name} of {self.job} becomes {device} of {job}")
        self.job, self.name = job, f"{self.site}/{device}"

    # -- as a process

    async def wait(self) -> int:
        """Wait until the worker exits, and return its exit code."""
        await self._ended.wait()
        assert self.returncode is not None
        return self.returncode

    def kill(self) -> None:
        """Kill the worker, as SIGKILL does."""
        self.exit(-signal.SIGKILL)

    def exit(self, code: int) -> None:
        """End the process with this exit code, and reset its connections."""
        if self.returncode is None:
            self.returncode, self.exited_s = code, self._clock.now_s
            self._input.broken = True
            self.world.network.note(f"{self.name} exits {code}")
            self._effects.clear()
            self.fabric.close()
            if self.reading_s:
                self._share_disk({worker: work for worker, work in self._disk_work_s().items() if worker is not self})
            del self.world.workers[self]
            self._daemon.call(self._ended.set)
            self._daemon.call(self._output.close)

    def stop(self, seconds: float) -> None:
        """Suspend the worker for `seconds`."""
        self._stopped_until_s = self._clock.now_s + seconds

    @property
    def runs(self) -> bool:
        """Whether the worker lives, and is not suspended."""
        return self.returncode is None and self._clock.now_s >= self._stopped_until_s

    @property
    def worked_s(self) -> float:
        """When the worker last computed or loaded."""
        return self._busy_until_s

    @property
    def reading_s(self) -> float:
        """For how much longer the worker reads weights from its site's disk."""
        return max(0.0, self._reading_until_s - self._clock.now_s)

    # -- time

    def now_s(self) -> float:
        """The worker's own time, which is ahead of the simulation's within a tick that has computed."""
        return max(self._clock.now_s, self._busy_until_s)

    def spend(self, seconds: float) -> None:
        """Advance the worker's clock by `seconds` that the current tick spends computing or loading."""
        self._busy_until_s = self.now_s() + seconds

    def compute(self, seconds: float) -> None:
        """Spend `seconds` on the device, after the steps that other workers have begun there."""
        if (until_s := self.world.computing_until_s) is None:
            return self.spend(seconds)
        begins_s = max(self.now_s(), *(until_s.get(device, 0.0) for device in self.devices))
        until_s |= dict.fromkeys(self.devices, begins_s + seconds)
        return self.spend(until_s[self.device] - self.now_s())

    def read_s(self, shard: Assignment, layers: Set[int], layer_bytes: float) -> float:
        """Read some layers of a shard, and share the disk with other workers. Returns the seconds until it ends."""
        if not layers or not layer_bytes:
            return 0.0
        world = self.world
        cache = world.page_caches.setdefault(self.site, PageCache.of(world.sites.get(self.site)))
        if cached := len(cache.cached_layers(shard) & layers):
            world.cache_hit_s[self.job] = self._clock.now_s
        seconds = (len(layers) - cached) * layer_bytes / world.read_bytes_per_s
        seconds += cached * layer_bytes / max(CACHED_BYTES_PER_S, world.read_bytes_per_s)
        work_s, self._reading = self._disk_work_s(), (shard.model, shard.shard.columns, frozenset(layers))
        twins = {worker: work for worker, work in work_s.items() if worker._reading == self._reading}
        if twins and cache.has_room and self not in work_s:
            cached_s = min(seconds, len(layers) * layer_bytes / CACHED_BYTES_PER_S)
            work_s |= joined(twins, self, whole_s=seconds, cached_s=cached_s)
        else:
            work_s[self] = work_s.get(self, 0.0) + seconds
        self._share_disk(work_s)
        if cache.has_room:
            self.later(self.reading_s, cache.add, shard, layer_bytes)
        return max(0.0, self._reading_until_s - self.now_s())

    def _disk_work_s(self) -> dict[SimulatedWorker, float]:
        """The work that the site's disk has left for each of its readers."""
        here = (worker for worker in self.world.workers if worker.site == self.site)
        return work_left_s({worker: worker.reading_s for worker in here if worker.reading_s})

    def _share_disk(self, work_s: Mapping[SimulatedWorker, float]) -> None:
        """Move the ends of the site's reads, after this worker has begun or given up one."""
        for worker, seconds in durations_s(work_s).items():
            if worker is not self:
                worker._retime_load(seconds)
            worker._reading_until_s = self._clock.now_s + seconds

    def _retime_load(self, reading_s: float) -> None:
        """Stretch or shrink what a load in the step thread has scheduled, so that its read ends in `reading_s`."""
        now_s, before_s = self._clock.now_s, self.reading_s
        if self._busy_until_s < self._reading_until_s:  # a thread of its own reads
            return

        def moved(at_s: float) -> float:
            return at_s + (reading_s - before_s) * min(max(at_s - now_s, 0.0) / before_s, 1.0)

        self._busy_until_s = moved(self._busy_until_s)
        self._effects = deque((moved(at_s), effect, given) for at_s, effect, given in self._effects)
        for at_s in sorted({at_s for at_s, *_ in self._effects}):
            self.later(max(0.0, at_s - now_s), self._apply_effects, at_s)
        self.wake()

    def copy(self, size_bytes: int) -> None:
        """Spend the time in which keys and values travel between the device and the site's disk."""
        self.spend(size_bytes / self.world.read_bytes_per_s)

    def after_step(self, effect: Callable[..., object], *arguments: Any) -> None:
        """Call `effect` when the simulation has reached the worker's own clock. Effects keep their order."""
        if not self._effects and self._busy_until_s <= self._clock.now_s:
            effect(*arguments)
            return
        if not self._effects or self._effects[-1][0] < self._busy_until_s:
            self.later(self._busy_until_s - self._clock.now_s, self._apply_effects, self._busy_until_s)
        self._effects.append((self._busy_until_s, effect, arguments))

    def _apply_effects(self, until_s: float) -> None:
        while self._effects and self._effects[0][0] <= until_s:
            _, effect, arguments = self._effects.popleft()
            effect(*arguments)

    def later(self, seconds: float, work: Callable[..., object], *arguments: Any) -> None:
        """Call `work` after `seconds`, outside the step loop. An exit of the worker cancels that; a suspension delays
        it.
        """
        self._clock.at(self._clock.now_s + seconds, self._when_running, work, arguments)

    def _when_running(self, work: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        if self.returncode is not None:
            return
        if self._clock.now_s < self._stopped_until_s:
            self._clock.at(self._stopped_until_s, self._when_running, work, arguments)
        else:
            work(*arguments)

    # -- the step thread

    def wake(self) -> None:
        """Schedule an iteration of the worker's loop for as soon as the worker is not busy."""
        self._arm(self.now_s())

    def _arm(self, when_s: float) -> None:
        if when_s < self._alarm_s:
            self._alarm_s = when_s
            self._clock.at(when_s, self._ring, when_s)

    def _ring(self, alarm_s: float) -> None:
        if alarm_s != self._alarm_s or self.returncode is not None:
            return
        self._alarm_s = math.inf
        if (free_s := max(self._busy_until_s, self._stopped_until_s)) > self._clock.now_s:
            self._arm(free_s)
            return
        self._apply_effects(self._clock.now_s)
        if self not in self.world.workers:  # its exit was among the effects
            return
        try:
            self._tick_until_idle()
        except SegmentationFault:
            self.after_step(self.exit, -signal.SIGSEGV)
        except Livelock:
            raise
        except Exception as error:
            self.report_bug(error)
            self.after_step(self.exit, 1)

    def _tick_until_idle(self) -> None:
        """Iterate the worker's loop until it ends, is idle or has spent virtual time, and schedule the next wake-up.

        This replaces `EpochLoop.run`, which would block.
        """
        for _ in range(MAX_TICKS):
            busy = self.loop.tick()
            if self.loop.ended:
                self.after_step(self.links.close)
                self.after_step(self.exit, 0)
                return
            if self._busy_until_s > self._clock.now_s:
                self._arm(self._busy_until_s)
                return
            if not busy:
                self._arm(self._clock.now_s + self.loop.max_wait_s)
                return
        raise Livelock(f"the worker {self.name} never waits")

    def emit(self, *events: Event) -> None:
        """Write events to the daemon: see `mesh.protocol.worker.Emit`."""
        for event in events:
            if isinstance(event, TokenEvent):
                self.world.counts["accepted_drafts"] += event.timings.get("accepted", 0)
            elif isinstance(event, FailureEvent) and not event.request:
                self.world.network.note(f"{self.name} accuses {event.neighbour or 'nobody'}: {event.reason}")
                self.world.accusers.add((self.job.partition("/")[2], self.name, event.epoch[0]))
        self.after_step(self.write, *events)

    def write(self, *events: Event) -> None:
        """Write events to the daemon at once, without waiting for the step to end, as a background thread would."""
        self._daemon.call(self._output.put, b"".join(map(encode, events)))

    def report_bug(self, error: BaseException | str) -> None:
        """Record a bug of this worker for the checks."""
        if isinstance(error, BaseException):
            frames = [f" in {frame.name}:{frame.lineno}" for frame in traceback.extract_tb(error.__traceback__)]
            error = repr(error) + "".join(frames[:-4:-1])
        self.world.bugs.append(f"the worker {self.name} under epoch {self.loop.epoch[0]}: {error}")

    # -- the control thread

    def _receive(self, data: bytes) -> None:
        for command in self._decoder.feed(data):
            if isinstance(command, WorkerPing):
                body = {"steps": self.loop.steps, "epoch": list(self.loop.epoch), "pid": self.pid}
                self.later(0.0, self.write, CommandReply(command.id, body=body))
            else:
                self.inbox.put(command)
                self.wake()

    def _report_alive(self) -> None:
        loop = self.loop
        self.write(AliveEvent(loop.epoch, loop.steps, loop.step_log.take(), loop.layers, loop.caught_up))
        self.later(ALIVE_S, self._report_alive)
