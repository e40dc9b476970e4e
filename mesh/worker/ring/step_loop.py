"""A worker's step loop: it takes commands, exchanges frames and emits events. One thread owns the loop and the model.

`mesh.worker.ring.epochs` handles commands and epochs. KV caches survive as long as the shard stays the same: the worker
reports what it caches, and the owner replies with the requests that resume from there. A neighbour's death breaks the
ring but not the worker, which reports it once, keeps its state and waits for the next epoch. Its other channels stay
open until then. If it closed them, its live neighbours would report it as failed too, and the owner could not identify
the worker that died.

`mesh.worker.ring.ring` handles frames.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable

from mesh.common.codec import decode
from mesh.errors import WorkerError
from mesh.protocol.assignment import Assignment
from mesh.protocol.samples import StageSample
from mesh.protocol.stage_changes import extends, lacking, shortens
from mesh.protocol.worker import (
    Abort,
    Command,
    CommandReply,
    Connect,
    Emit,
    FailureEvent,
    GiveSample,
    HoldsEvent,
    Prepare,
    ProtocolError,
    Recompute,
    StartGeneration,
    StopGeneration,
    TimeDevice,
)
from mesh.worker.backends.contract import Backend, Loader, Progress
from mesh.worker.backends.extended_stage import ExtendedStage, extend, without_first
from mesh.worker.blame import describe, device_died
from mesh.worker.checks.recomputation import recompute
from mesh.worker.checks.speed_check import time_device
from mesh.worker.inbox import CommandQueue, Interrupted
from mesh.worker.loading import load_stage
from mesh.worker.measures.native_progress import NATIVE_PROGRESS
from mesh.worker.ring.cache.caches import SequenceTable
from mesh.worker.ring.cache.outputs import MAX_BYTES, MAX_SHARE, SPILLED_BYTES, ActivationStore
from mesh.worker.ring.cache.rewinding import survives_epoch, with_rewinding
from mesh.worker.ring.cache.spill import Spill
from mesh.worker.ring.disk.store import EntryStore, OpenStore
from mesh.worker.ring.epochs import EpochLoop
from mesh.worker.ring.group import OpenGroup, open_group
from mesh.worker.ring.links import RingChannels
from mesh.worker.ring.migration import LayerMigration, StartThread, start_loader_thread
from mesh.worker.ring.mirror import HotStandby
from mesh.worker.ring.prefiller import Prefiller
from mesh.worker.ring.ring import Ring
from mesh.worker.ring.roles import check_roles, followers, has_prefiller, is_background, stands_by
from mesh.worker.ring.sampler import SampleFunction
from mesh.worker.speculative.loaded_model import LoadedDraftModel
from transport import TransportError

#: Idle time after which a worker preloads what only some requests need (grammars).
REST_S = 1.0
#: Minimum interval between reports of cached positions. A standby that takes over recomputes what came after the last
#: one.
HOLDS_S = 0.2
#: Recomputing another site's sample leaves the CPU to this site's jobs.
_RECOMPUTING_NICE = 10


class StepLoop(EpochLoop):
    """The state and main loop of an inference worker. `emit` takes events and must not block for long; `sample` picks
    tokens.
    """

    def __init__(
        self,
        inbox: CommandQueue,
        emit: Emit,
        *,
        links: RingChannels | None = None,
        load: Loader = load_stage,
        sample: SampleFunction | None = None,
        clock: Callable[[], float] = time.monotonic,
        start_thread: StartThread = start_loader_thread,
        open_group: OpenGroup = open_group,
        open_store: OpenStore = EntryStore,
    ) -> None:
        super().__init__(inbox, emit, links=links, clock=clock)
        self._start_thread = start_thread
        self._open_group = open_group
        self._open_store = open_store
        self._load = with_rewinding(load)
        self._sample = sample
        self._model: Backend | None = None
        self._draft_holder = LoadedDraftModel(self._load)
        self._caches = SequenceTable()
        self._assignment: Assignment | None = None
        self._ring: Ring | HotStandby | None = None
        #: The layer migration for the next epoch, and its command until that is answered.
        self._migration: LayerMigration | None = None
        self._migration_command: Prepare | None = None
        self._steps_before = 0
        self._holds: HoldsEvent | None = None
        self._holds_at = -math.inf

    @property
    def steps(self) -> int:
        """Forward passes since the worker began."""
        return self._steps_before + (self._ring.steps if self._ring is not None else 0)

    @property
    def layers(self) -> int:
        """Layers computed by the present model, also within a step. Arriving rows and `NativeProgress` count too."""
        model = self._model
        return 0 if model is None else model.layers_computed + self.links.arrivals + NATIVE_PROGRESS.units()

    @property
    def caught_up(self) -> bool:
        """Whether this worker is a hot standby whose KV cache has nearly caught up with the mirrored stage."""
        ring = self._ring
        return isinstance(ring, HotStandby) and ring.caught_up

    @property
    def threads(self) -> int:
        """How many threads of the CPU compute a step together; 0 before a shard is loaded, and on an accelerator."""
        assignment = self._assignment
        return assignment.threads if assignment is not None and assignment.device == "cpu" else 0

    def run(self) -> None:
        """Run the loop until the worker is shut down."""
        idle_since: float | None = None
        while not self.ended:
            if self.tick() or self._inbox:
                idle_since = None
                continue
            idle_since = self._clock() if idle_since is None else idle_since
            if self._clock() - idle_since >= REST_S and isinstance(self._ring, Ring) and not self._ring.broken:
                self._ring.rest()
                idle_since = math.inf  # warm up only once per idle period
            self.links.wait(self.max_wait_s)
        self.links.close()

    def _work(self) -> bool:
        ring = self._ring
        if ring is None:
            return False
        if ring.broken:
            return isinstance(ring, Ring) and ring.feed_standbys(urgent=True)
        try:
            self.links.guarded = True
            busy = ring.tick()
            self._report_cached()
            return self._advance_migration(busy) or busy
        except Interrupted:
            ring.broken = True  # a queued command ends this ring anyway
        except (TransportError, ProtocolError) as error:
            self._fail(error)
        except Exception as error:
            self._fail(error, own=True)
        finally:
            self.links.guarded = False
        return True

    def _report_cached(self) -> None:
        """Emit a `HoldsEvent` if the cached positions or the channels changed, at most every `HOLDS_S`."""
        assert self._assignment is not None and self._model is not None
        is_due = self._assignment.tells_held and self._clock() >= self._holds_at + HOLDS_S
        if not is_due or not survives_epoch(self._model, self._assignment):
            return
        before, self._holds = self._holds, HoldsEvent(self.epoch, self._caches.confirmed_requests(), self.links.names)
        if self._holds != before:
            self._emit(self._holds)
            self._holds_at = self._clock()

    # -- commands

    def _carry_out(self, command: Command) -> dict[str, object] | None:
        match command:
            case Prepare() if command.grows:
                self._begin_migration(command)
                return None
            case Prepare():
                return self._prepare(command)
            case Connect():
                self._begin_connect(command)
                return None
            case StartGeneration():
                self._open_ring().enqueue(command.request)
            case StopGeneration():
                if isinstance(self._ring, Ring) and not self._ring.broken:
                    try:
                        self._ring.stop(command.request)
                    except TransportError as error:
                        self._fail(error)
            case GiveSample():
                return {"rows": self._caches.sample.take(command.request, command.rows)}
            case Recompute():
                return self._recompute(command)
            case TimeDevice():
                return time_device(command, self._clock)
            case Abort(keeps_caches=False):
                self._drop_caches()
        return {}

    def _recompute(self, command: Recompute) -> dict[str, object]:
        os.nice(_RECOMPUTING_NICE)
        assignment, progress = Assignment.from_dict(command.assignment), self._progress_of(command)
        sample = decode(command.sample, StageSample)
        return dict(recompute(assignment, sample, lambda window: load_stage(window, None, progress))._asdict())

    def _end_epoch(self) -> None:
        self._steps_before = self.steps
        if self._ring is not None:
            self._ring.close()
            self._ring = None
        self._draft_holder.drop_all()
        if self._migration_command is not None:
            command, self._migration_command = self._migration_command, None
            self._refuse(command, WorkerError("the epoch is over"))

    def _drop_caches(self) -> None:
        self._stop_migration()
        if self._model is not None:
            self._model.drop_all()
        granted = self._assignment.memory_bytes if self._assignment is not None else 0
        self._caches.outputs.clear()
        self._caches = SequenceTable(
            ActivationStore(
                min(MAX_BYTES, int(MAX_SHARE * granted) or MAX_BYTES), Spill(max(SPILLED_BYTES, granted // 2))
            )
        )

    # -- layer migration

    def _begin_migration(self, command: Prepare) -> None:
        """Start loading the stage's layers for the next epoch, unless already started. Replies once they are ready."""
        ring = self._open_ring()
        before, after = self._prepared(), Assignment.from_dict({**command.assignment, "epoch": list(command.epoch)})
        if self._migration_command is not None or not (extends(before, after) or shortens(before, after)):
            had, wanted = (f"{a.start} to {a.end}" for a in (before, after))
            raise WorkerError(f"a worker that serves layers {had} cannot migrate to layers {wanted}")
        if self._migration is None or self._migration.after != after.alone:
            assert self._model is not None
            self._stop_migration()
            self._migration = LayerMigration(
                before.alone,
                after.alone,
                self._model,
                self._caches,
                self.links,
                tokens=ring.tokens,
                load=self._load,
                progress=self._progress_of(command),
                start_thread=self._start_thread,
                clock=self._clock,
            )
        self._migration.restart_wait()
        self._migration_command = command

    def _advance_migration(self, busy: bool) -> bool:
        """Advance the layer migration, unless the ring is `busy` and the migration can wait. Returns whether it did any
        work.
        """
        if self._migration is None or (busy and not self._migration.is_starved):
            return False
        try:
            busy = self._migration.tick()
        except Interrupted:
            raise  # the next epoch is starting and takes over what is loaded so far
        except Exception as error:
            command, self._migration_command = self._migration_command, None
            self._stop_migration()
            if command is None:
                raise
            self._refuse(command, error)
            return True
        if self._migration_command is not None and self._migration.ready():
            command, self._migration_command = self._migration_command, None
            addresses = self.links.listen(command.backends, command.place)
            self._emit(CommandReply(command.id, body={"addresses": addresses}))
        return busy

    def _stop_migration(self) -> None:
        if self._migration is not None:
            self._migration.stop()
            self._migration.close()
            self._migration = None

    # -- epochs

    def _prepare(self, command: Prepare) -> dict[str, object]:
        self._reset("ended by another prepare")
        assignment = Assignment.from_dict({**command.assignment, "epoch": list(command.epoch)})
        addresses = self.links.listen(command.backends, command.place)
        # A reload consumes the old model even if it fails, so keep no reference to a half-dismantled one.
        former, before, migration = self._model, self._assignment, self._migration
        self._model = self._assignment = self._migration = None
        if migration is not None:
            migration.stop()
        self._draft_holder.prepare(assignment.draft)
        progress = self._progress_of(command)
        kept = None
        if former is not None and before is not None:
            kept = self._reuse_backend(former, before, assignment, migration, progress)
        if migration is not None:
            migration.close()
        self._model = self._load(assignment.alone, former, progress) if kept is None else kept
        self._assignment = assignment
        if kept is None or not survives_epoch(self._model, assignment):
            self._drop_caches()
        return {
            "addresses": addresses,
            "weight_bytes": self._model.weight_bytes,
            "held": self._caches.held(),
            "channels": self.links.spare(self.epoch[0]),
        }

    def _reuse_backend(
        self,
        former: Backend,
        before: Assignment,
        after: Assignment,
        migration: LayerMigration | None,
        progress: Progress,
    ) -> Backend | None:
        """Return a backend for the next epoch that keeps the current KV caches, or None if a reload is needed."""
        if before.same_shard(after):
            return former
        if migration is not None and (whole := migration.whole(after.alone)) is not None:
            former.close()
            return whole
        if not extends(before, after) or (migration is None and not self._caches.sequences()):
            return None
        self._caches.forget_partial()
        stays = without_first(former, before, after)
        if stays is None or not lacking(stays[1], after):
            return stays and stays[0]
        if migration is None:
            model = extend(*stays, after.alone, self._load, progress)
            self._caches.extend()
        else:
            model = extend(*stays, after.alone, migration.loader(self._load), progress)
            migration.hand_over()
        return model

    def _begin_connect(self, command: Connect) -> None:
        assignment = self._prepared()
        if is_background(command):
            roles = {each.role for each in command.neighbours} - {"spare"}
            if roles and not (roles == {"shadow"} and isinstance(self._ring, HotStandby)):
                self._open_ring()
            if self._connect is not None:
                raise WorkerError("another standby is being connected")
            self._meet(command)
            return
        self._reset("restarted")
        check_roles(assignment, command)
        if any(len(each.starts) != assignment.stages for each in command.resumed):
            raise WorkerError(f"each resumed request needs a start position for all {assignment.stages} stages")
        assert self._model is not None
        if assignment.rank0:
            self._caches.check_outputs(command.resumed, assignment.stage)
        for seq_id in self._caches.resume(command.resumed, assignment.stage, self.epoch[0]):
            self._model.drop(seq_id)
        if isinstance(self._model, ExtendedStage):
            for seq_id, positions, sent in self._caches.partial(last=self._model.ends):
                self._model.keep(seq_id, positions, sent)
        self._meet(command)

    def _stop_meeting(self, command: Connect) -> None:
        if not is_background(command):
            super()._stop_meeting(command)
            return
        self._connect = None
        self.links.forget()
        for follower in followers(command):
            self.links.drop_standby(follower)
        if has_prefiller(command):
            self.links.drop_prefiller()

    def _met(self, command: Connect) -> None:
        self.links.spare_lines(self._prepared().link.onward_bytes_per_s)
        if not is_background(command):
            self._ring = self._opened(command)
        elif self._ring is not None:
            for follower in followers(command):
                self._ring.mirror(follower, command.resumed)
            if has_prefiller(command) and isinstance(self._ring, Ring):
                self._ring.use_prefiller(command.resumed)
            if self._migration_command is None and any(
                each.role in ("growth", "inputs") for each in command.neighbours
            ):
                self._stop_migration()  # left from an earlier attempt with other channels

    def _opened(self, command: Connect) -> Ring | HotStandby:
        """Create the `Ring` once all channels are open, or a `HotStandby` if the worker has no next stage to
        send to.
        """
        assert self._model is not None
        assignment = self._prepared()
        if stands_by(command):
            channel = self.links.previous
            assert channel is not None
            return (Prefiller if assignment.prefill_times else HotStandby)(
                assignment,
                self._model,
                self.links,
                channel,
                caches=self._caches,
                step_log=self.step_log,
                clock=self._clock,
                open_group=self._open_group,
                open_store=self._open_store,
            )
        if self._sample is None:
            from mesh.worker.ring.sampling import sample

            self._sample = sample
        return Ring(
            assignment,
            self._model,
            self.links,
            self._emit,
            self._sample,
            epoch=self.epoch,
            caches=self._caches,
            resumed=command.resumed,
            step_log=self.step_log,
            drafts=self._draft_holder.backend,
            clock=self._clock,
            open_group=self._open_group,
            open_store=self._open_store,
        )

    def _prepared(self) -> Assignment:
        if self._assignment is None or self._model is None or self._assignment.epoch != self.epoch:
            raise WorkerError(f"nothing is prepared under epoch {self.epoch[0]} of {self.epoch[1]}")
        return self._assignment

    def _open_ring(self) -> Ring:
        if not isinstance(self._ring, Ring):
            raise WorkerError(f"not connected under epoch {self.epoch[0]} of {self.epoch[1]}")
        if self._ring.broken:
            raise WorkerError(f"the ring of epoch {self.epoch[0]} of {self.epoch[1]} is broken")
        return self._ring

    # -- failure

    def _fail(self, error: Exception, *, own: bool = False) -> None:
        assert self._ring is not None
        self._ring.broken = True
        self.links.guarded = False
        neighbour = "" if own else self.links.accused(error)
        self._emit(FailureEvent(self.epoch, neighbour, describe(error), fatal=False))
        if own and device_died(error):
            self.ended = True  # only a new process can use the device again
        elif own:  # the caches may be corrupt
            self._drop_caches()
            if isinstance(self._ring, Ring):
                self._ring.detach_standbys()
