"""The loop of a simulated worker that serves: the real `StepLoop`, with a loader and a thread in virtual time."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import cast

from mesh.common.prefix_folder import PrefixFolder
from mesh.errors import MeshError, WorkerError
from mesh.protocol.assignment import Assignment
from mesh.protocol.worker import Command, Connect, Epoch, Prepare, ProtocolError
from mesh.worker.backends.contract import Backend, Progress
from mesh.worker.backends.extended_stage import ExtendedStage
from mesh.worker.blame import DeviceLost
from mesh.worker.ring.disk.store import EntryStore
from mesh.worker.ring.group import TimedGroup
from mesh.worker.ring.ring import Ring
from mesh.worker.ring.roles import is_background, stands_by
from mesh.worker.ring.step_loop import StepLoop
from simulations.peers.prefixes import SimulatedEntryStore
from simulations.peers.workers.backend import HashBackend, backend_of, sample
from simulations.peers.workers.draft_model import HashDraftBackend, draft_assignment
from simulations.peers.workers.process import SimulatedWorker
from simulations.peers.workers.timing import SimulatedGroup
from topology.plan import Stage
from transport import TransportError

#: The minimum time of a load, and the time between two reports of its progress.
MIN_LOAD_S, PROGRESS_S = 0.02, 1.0


class _LoaderThread:
    """A stand-in for a migration's thread. It does its work at once, and lives until the weights would be read."""

    def __init__(self, worker: SimulatedWorker, work: Callable[[], None]) -> None:
        self.running = False
        self.ends_s = -math.inf
        self._worker = worker
        self._work: Callable[[], None] | None = work
        worker.after_step(worker.later, MIN_LOAD_S, self._run)

    def is_alive(self) -> bool:
        is_reading = self.ends_s > -math.inf and self._worker.reading_s > 0
        return self._work is not None or self._worker.now_s() < self.ends_s or is_reading

    def join(self) -> None:
        self._run()
        self.ends_s = -math.inf

    def _run(self) -> None:
        work, self._work = self._work, None
        if work is not None:
            self.running = True
            work()
            self.running = False


class ServingLoop(StepLoop):
    """The real `StepLoop` in a simulated worker. Its overrides report to the checks, and may add a draft model."""

    def __init__(self, worker: SimulatedWorker) -> None:
        super().__init__(
            worker.inbox,
            worker.emit,
            links=worker.links,
            load=self._load_layers,
            sample=sample,
            clock=worker.now_s,
            start_thread=self._start_loader,
            open_group=self._join_group,
            open_store=self._open_prefixes,
        )
        self._worker = worker
        self._loader: _LoaderThread | None = None
        self._group: SimulatedGroup | None = None

    @property
    def assignment(self) -> Assignment | None:
        """The shard that the worker has loaded, or is loading."""
        return self._assignment

    @property
    def shard(self) -> tuple[str, Epoch, int, int, str] | None:
        """The worker's job, epoch, stage, rank and the rank 0 that it obeys, while it is in a working ring; else None.

        The further shards of a standby work like those of a stage, and differ only in their rank 0.
        """
        if not isinstance(self._ring, Ring) or self._ring.broken or self._assignment is None:
            return None
        leader = "" if self._assignment.rank0 else self.links.shards[0].name
        return self._worker.job, self.epoch, self._assignment.stage, self._assignment.rank, leader

    @property
    def group_stage(self) -> Stage | None:
        """The stage whose other shards the worker has last met; None if its stage has no others."""
        return None if self._group is None else self._group.stage

    def _join_group(self, assignment: Assignment, *_: object) -> TimedGroup | None:
        """Find the stage's other shards at the ends of this worker's pipes. See `mesh.worker.ring.group.open_group`."""
        self._group = None
        if assignment.size > 1:
            shards, pipes = {self._worker: assignment}, {}
            names = {channel.name for channel in self.links.shards.values()}
            for pipe in self._worker.fabric.pipes:
                other = pipe.other and pipe.other.owner
                if isinstance(other, SimulatedWorker) and isinstance(other.loop, ServingLoop):
                    theirs = other.loop.assignment
                    if theirs and other.name in names:
                        shards[other], pipes[other] = theirs, pipe
            self._group = SimulatedGroup(self._worker, shards, pipes)
        return cast("TimedGroup | None", self._group)

    def _open_prefixes(self, folder: PrefixFolder) -> EntryStore:
        files = self._worker.world.prefix_files[self._worker.site]
        return cast("EntryStore", SimulatedEntryStore(files, folder.max_bytes, self._worker.copy))

    def _work(self) -> bool:
        return not (self._group is not None and self._group.would_hang()) and super()._work()

    def _prepare(self, command: Prepare) -> dict[str, object]:
        a = Assignment.from_dict({**command.assignment, "epoch": list(command.epoch)})
        if self._worker.world.draft_model and a.first and a.rank0:  # simulated sites have no files to find one in
            command = replace(command, assignment=replace(a, draft=draft_assignment(a)).to_dict())
        return super()._prepare(command)

    def _start_loader(self, work: Callable[[], None]) -> _LoaderThread:
        self._worker.world.counts["migrations"] += 1
        self._loader = _LoaderThread(self._worker, work)
        return self._loader

    def _load_layers(self, assignment: Assignment, former: Backend | None, progress: Progress) -> HashBackend:
        """Simulate loading an assignment's layers, and return their backend.

        Layers that the `former` backend already has take no time. See `mesh.worker.backends.contract.Loader`.
        """
        self._worker.devices = (self._worker.device, *(f"{self._worker.site}/{name}" for name in assignment.members))
        if broken := self._worker.world.broken.intersection(self._worker.devices):
            for device in broken:
                self._worker.world.tried_broken_s.setdefault((self._worker.job, device), self._worker.now_s())
            raise WorkerError("the device does not answer")
        if assignment.start == assignment.end == 0 and self._worker.world.draft_model:
            return HashDraftBackend(self._worker, assignment)
        parts: Sequence[Backend | None] = former.parts if isinstance(former, ExtendedStage) else [former]
        loaded = [part.assignment for part in parts if isinstance(part, HashBackend)]
        loaded = [each for each in loaded if each.shard.columns == assignment.shard.columns]
        layers = range(assignment.start, assignment.end)
        missing = {layer for layer in layers if not any(each.start <= layer < each.end for each in loaded)}
        if former is not None:
            former.close()
        backend = backend_of(self._worker, assignment)
        progress(0, backend.weight_bytes)
        seconds = MIN_LOAD_S + self._worker.read_s(assignment, missing, backend.weight_bytes / len(layers))
        if self._loader is not None and self._loader.running:
            self._loader.ends_s = self._worker.now_s() + MIN_LOAD_S
            progress(backend.weight_bytes, backend.weight_bytes)
            return backend
        reports = math.ceil(seconds / PROGRESS_S)
        for report in range(1, reports + 1):
            self._worker.spend(seconds / reports)
            progress(backend.weight_bytes * report // reports, backend.weight_bytes)
        return backend

    def _met(self, command: Connect) -> None:
        super()._met(command)
        worker, world = self._worker, self._worker.world
        if is_background(command):
            return
        world.network.note(f"{worker.name} is connected for {worker.job} under {self.epoch[0]}")
        if stands_by(command):
            world.counts["mirrors"] += 1
            return
        world.counts["resumptions"] += len(command.resumed) * self._prepared().first
        for other in world.workers:
            if other is not worker and isinstance(other.loop, ServingLoop) and other.loop.shard == self.shard:
                world.doubles.append(f"two workers act for {self.shard}: {other.name} and {worker.name}")

    def _fail(self, error: Exception, *, own: bool = False) -> None:
        if not isinstance(error, TransportError | DeviceLost):
            self._worker.report_bug(error)
        super()._fail(error, own=own)

    def _refuse(self, command: Command, error: Exception) -> None:
        if isinstance(error, ProtocolError) or not isinstance(error, MeshError):
            self._worker.report_bug(error)
        super()._refuse(command, error)
