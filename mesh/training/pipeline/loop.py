"""The main loop of a worker that holds a stage of a training pipeline.

The main thread runs commands and serves the channels. A second thread computes, so that hidden states travel while the
next micro-batch is computed. The layers outlive an epoch if the next one assigns the same.
"""

from __future__ import annotations

import gc
import hashlib
import time
import zlib
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch

from mesh.common import codec
from mesh.errors import MeshError, RequestError, WorkerError
from mesh.processes.libraries import set_up_libraries
from mesh.protocol.worker import (
    Command,
    Connect,
    Event,
    FailureEvent,
    Prepare,
    ReportEvent,
    StartGeneration,
    StopGeneration,
)
from mesh.training.learning import program
from mesh.training.learning.text import unlearnt
from mesh.training.loop import PIECE_BYTES
from mesh.training.messages import Broken, nonsense
from mesh.training.options import TrainingOptions
from mesh.training.part import TrainingAssignment
from mesh.training.pipeline.batches import RepeatableBatches, digest_of
from mesh.training.pipeline.copies import CheckpointFiles
from mesh.training.pipeline.layers import TrainedLayers
from mesh.training.pipeline.messages import BULK_KINDS, StageMessage
from mesh.training.pipeline.position import StagePosition
from mesh.training.pipeline.stage import PipelineStage
from mesh.worker.blame import describe
from mesh.worker.inbox import CommandQueue
from mesh.worker.ring.epochs import EpochLoop
from mesh.worker.ring.links import RingChannels
from transport import Channel, TransportError

#: The channel's message kinds: a whole message, and a piece of one that is sent at low priority.
_WHOLE, _PIECE = 0, 1


@dataclass(frozen=True)
class LoadedStage:
    """What a worker holds between epochs."""

    position: StagePosition
    options: TrainingOptions
    files: CheckpointFiles
    batches: RepeatableBatches | None
    #: See `digest_of`. Empty unless the assignment asks for it.
    digest: str = ""


class PipelineLoop(EpochLoop):
    """The main loop of one stage's worker."""

    def __init__(
        self,
        inbox: CommandQueue,
        emit: Callable[[Event], None],
        *,
        links: RingChannels | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(inbox, emit, links=links, clock=clock)
        self._loaded: LoadedStage | None = None
        self._stage: PipelineStage | None = None
        self._thread = ThreadPoolExecutor(1, "stage")
        self._computing: Future[bool] | None = None
        #: By stage: the pieces that have arrived of a message.
        self._pieces: dict[int, list[bytes]] = {}
        self._steps = 0

    @property
    def steps(self) -> int:
        """How often the stage has computed since the worker started."""
        return self._steps

    # -- commands

    def _carry_out(self, command: Command) -> dict[str, object] | None:
        match command:
            case Prepare():
                return self._prepare(command)
            case Connect():
                if self._loaded is None:
                    raise WorkerError("nothing is prepared here")
                self._reset("begun anew")
                self._meet(command)
                return None
            case StartGeneration() | StopGeneration():
                raise WorkerError("a training serves no requests")
        return {}

    def _prepare(self, command: Prepare) -> dict[str, object]:
        part = TrainingAssignment.from_dict({**command.assignment, "epoch": command.epoch})
        position = StagePosition.read(part.stage)
        addresses = self.links.listen(command.backends, command.place)
        self._reset("ended by another prepare")
        if self._loaded is None or not _loads_alike(self._loaded.files.part, part):
            self._loaded = None
            gc.collect()  # the former layers refer to themselves, and both may not fit
            self._loaded = load_stage(part, position, self._progress_of(command))
        loaded = self._loaded = replace(self._loaded, position=position)
        newest, batches = loaded.files.newest(), loaded.batches
        is_short = batches is not None and batches.held_out is not None and next(iter(batches.held_out), None) is None
        warnings = ["no batch is held out, so there is no held-out loss: the data is too short"] if is_short else []
        warnings += unlearnt(batches.batches, loaded.options, part.site) if batches else ()
        step = 0 if newest is None else newest.tally.step
        self._report({"loaded": {"step": step, "warnings": warnings, "digest": loaded.digest}})
        return {"addresses": addresses, "held": []}

    def _end_epoch(self) -> None:
        if self._computing is not None:
            wait([self._computing])
        self._stage, self._computing, self._pieces = None, None, {}

    def _met(self, command: Connect) -> None:
        loaded = self._loaded
        assert loaded is not None
        part = loaded.files.part
        sites = {neighbour.rank: neighbour.name.split("/")[0] for neighbour in command.neighbours}
        self._stage = PipelineStage(
            loaded.position,
            loaded.files,
            loaded.batches,
            loaded.options,
            sites={**sites, loaded.position.index: part.site},
            lineage=hashlib.sha256(f"{part.training} {self.epoch}".encode()).hexdigest()[:32],
            report=self._report,
            clock=self._clock,
        )
        self._compute(self._stage)

    def _report(self, report: dict[str, Any]) -> None:
        self._emit(ReportEvent(self.epoch, report))

    # -- work

    def _work(self) -> bool:
        stage, computing = self._stage, self._computing
        if stage is None:
            return False
        try:
            has_computed = False
            if computing is not None and computing.done():
                self._computing, has_computed = None, computing.result()
                self._steps += has_computed
            busy = self._exchange(stage)
        except Exception as error:
            self._stop(error)
            return True
        if self._computing is None and (has_computed or stage.inbox):
            self._compute(stage)
        return busy

    def _compute(self, stage: PipelineStage) -> None:
        self._computing = self._thread.submit(stage.advance)
        self._computing.add_done_callback(lambda _: self.links.wake())

    def _stop(self, error: Exception) -> None:
        """End the epoch's work and tell the job's owner, which goes on with a new epoch if a neighbour is to blame."""
        assert self._loaded is not None
        if isinstance(error, Broken):
            accused, reason = error.member, describe(error)
        elif isinstance(error, TransportError):
            accused, reason = self.links.accused(error) or self._loaded.files.part.site, describe(error)
        else:
            accused, reason = "", program.explained(error, self._loaded.files.part.name)
        self._end_epoch()
        self._emit(FailureEvent(self.epoch, accused, reason, fatal=False))

    # -- messages

    def _exchange(self, stage: PipelineStage) -> bool:
        """Send what the stage has to send, and give it what has arrived. Returns whether there was anything."""
        busy = bool(stage.outbox)
        while stage.outbox:
            message = stage.outbox.popleft()
            _send(self.links.shards[message.stage], message)
        for index, channel in self.links.shards.items():
            while (arrived := channel.poll()) is not None:
                busy, payload = True, bytes(arrived.payload)
                if arrived.kind == _PIECE:
                    self._pieces.setdefault(index, []).append(payload)
                    if not arrived.meta:
                        continue
                    payload = b"".join(self._pieces.pop(index))
                try:
                    kind, head, *_ = codec.decode(arrived.meta)
                except (ValueError, TypeError) as error:
                    raise nonsense(channel.name, error) from None
                stage.inbox.append(StageMessage(index, kind, head, payload))
        return busy


def _send(channel: Channel, message: StageMessage) -> None:
    """Send a message. A large one goes in pieces, of which the last has the header."""
    header, payload = codec.encode([message.kind, message.head]), memoryview(message.payload)
    if message.kind not in BULK_KINDS:
        channel.send(header, payload, kind=_WHOLE)
        return
    for at in range(0, len(payload), PIECE_BYTES):
        is_last = at + PIECE_BYTES >= len(payload)
        channel.send(header if is_last else b"", payload[at : at + PIECE_BYTES], kind=_PIECE, bulk=True)


def _loads_alike(before: TrainingAssignment, part: TrainingAssignment) -> bool:
    """Whether two assignments need the same layers and data, whatever the number of other stages."""
    same_layers = all(before.stage[key] == part.stage[key] for key in ("start", "end", "dtype"))
    if before.compares_data and not part.compares_data:  # a later stage gets the data's name only to compare it
        before = replace(before, compares_data=False, function=part.function, data=part.data, program=part.program)
    return same_layers and replace(before, stage=part.stage, memory_bytes=part.memory_bytes).same(part)


def load_stage(part: TrainingAssignment, position: StagePosition, progress: Callable[[int, int], None]) -> LoadedStage:
    """Load a stage's layers, and at the first stage the texts. Raises ModelError and RequestError."""
    set_up_libraries()
    from transformers import AutoTokenizer

    if part.threads:
        torch.set_num_threads(part.threads)
    options, seed = TrainingOptions.parse(part.options), zlib.crc32(part.training.encode())
    batches = None
    try:
        digest = digest_of(program.texts_of(part)) if part.compares_data else ""
        if position.first:
            tokenizer = AutoTokenizer.from_pretrained(part.model)
            batches = RepeatableBatches(partial(program.texts_of, part), tokenizer, options)
    except MeshError:
        raise
    except Exception as error:
        raise RequestError(program.explained(error, part.name)) from None
    layers = TrainedLayers(part.model, position, options, device=part.device, seed=seed, progress=progress)
    torch.seed()  # dropout must not repeat itself after each load
    return LoadedStage(position, options, CheckpointFiles(part, layers, options.steps, seed), batches, digest)
