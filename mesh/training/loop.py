"""The training worker's main loop: takes steps on the site's data while synchronising with the other sites.

A step may take seconds, so a second thread serves the channels meanwhile: it sends queued messages and averages the
slices that arrive. Only changes to the model wait for the end of the step.

The model, the local progress and the pending contribution outlive epochs. So losing a site or the owner costs the
others only a new set of channels, and training does not stop.
"""

from __future__ import annotations

import math
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from threading import Event as Flag
from typing import Any, Final, NamedTuple

import torch

from mesh.common import codec
from mesh.common.atomic_file import replacing
from mesh.errors import RequestError, WorkerError
from mesh.protocol.worker import (
    Adopt,
    Command,
    Connect,
    Event,
    FailureEvent,
    FetchEvent,
    Prepare,
    ReportEvent,
    Shutdown,
    StartGeneration,
    StopGeneration,
)
from mesh.training import checkpoint
from mesh.training.access import checkpoint_to_continue
from mesh.training.checkpoint import CHECKPOINT
from mesh.training.joining import SharedState
from mesh.training.learning import program
from mesh.training.learning.learner import TorchLearner
from mesh.training.learning.text import unlearnt
from mesh.training.messages import Broken, RoundMessageKind
from mesh.training.options import TrainingOptions
from mesh.training.part import TrainingAssignment
from mesh.training.replica import ModelCopy
from mesh.training.rounds import RoundProtocol
from mesh.worker.blame import describe
from mesh.worker.inbox import CommandQueue
from mesh.worker.ring.epochs import IDLE_S, EpochLoop
from mesh.worker.ring.links import RingChannels
from transport import Channel, TransportError

#: Longer payloads are sent in chunks of this size.
PIECE_BYTES: Final = 64 << 20
#: The number of trial steps for measuring the step time. The first is a warm-up. Of the others the fastest counts,
#: because the machine is still busy with start-up.
MEASURED_STEPS: Final = 3
#: The max size of a state per parameter: float32 weight, outer momentum, and ten values of the inner optimiser.
MOST_STATE_BYTES: Final = 4 * 12
#: A worker is killed soon after `Shutdown`, so it writes a last checkpoint only if the previous one took less than
#: this.
LAST_SAVE_S: Final = 1.0
#: The max fraction of a site's time spent on the held-out loss. The first and the last evaluation always run.
EVALUATION_SHARE: Final = 0.1
#: The channel's message kinds: without and with a payload.
_HEAD, _BULK = 0, 1


class _Arriving(NamedTuple):
    """A message whose payload is being reassembled from chunks."""

    payload: bytearray
    kind: int
    head: Any
    size: int


class TrainingLoop(EpochLoop):
    """The main loop of one site's training worker."""

    def __init__(
        self,
        inbox: CommandQueue,
        emit: Callable[[Event], None],
        *,
        links: RingChannels | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(inbox, emit, links=links, clock=clock)
        self._part: TrainingAssignment | None = None
        self._learner: TorchLearner
        self._replica: ModelCopy
        self._shared: SharedState
        self._pace: dict[str, float]
        self._circle: RoundProtocol | None = None
        self._channels: dict[str, Channel] = {}
        self._arriving: dict[str, _Arriving] = {}
        self._broken = self._failed = self._told = False
        self._steps = 0
        self._saved = (0, -math.inf)
        self._saving_s = math.inf
        #: The round of the last evaluation, and the earliest time for the next.
        self._evaluated = (-1, -math.inf)
        self._beside = ThreadPoolExecutor(1, "exchange")

    @property
    def steps(self) -> int:
        """The number of local optimiser steps since the worker started."""
        return self._steps

    # -- commands

    def _carry_out(self, command: Command) -> dict[str, object] | None:
        match command:
            case Prepare():
                return self._prepare(command)
            case Connect():
                if self._part is None:
                    raise WorkerError("nothing is prepared here")
                self._reset("begun anew")
                self._meet(command)
                return None
            case Adopt():
                self._join(command)
            case Shutdown() if self._part is not None and self._saving_s < LAST_SAVE_S:
                self._save(last=True)
            case StartGeneration() | StopGeneration():
                raise WorkerError("a training serves no requests")
        return {}

    def _prepare(self, command: Prepare) -> dict[str, object]:
        part = TrainingAssignment.from_dict({**command.assignment, "epoch": command.epoch})
        addresses = self.links.listen(command.backends, command.place)
        before = self._part
        if before is None or not before.same(part):
            self._reset("ended by another prepare")
            self._part = None
            if before is None or not replace(before, options=part.options).same(part):
                self._load(part)
            self._begin(part)
            self._part = part
        # Report on every Prepare, because the job may have a new owner.
        found = [*self._learner.warnings, *unlearnt(self._learner.batches, self._replica.options, part.site)]
        warnings = {"warnings": found} if found else {}
        self._report({"loaded": {**self._pace, "resumed": self._replica.round > 0, **warnings}})
        return {"addresses": addresses, "held": []}

    def _load(self, part: TrainingAssignment) -> None:
        if part.threads:
            torch.set_num_threads(part.threads)
        options = TrainingOptions.parse(part.options)
        torch.manual_seed(zlib.crc32(part.training.encode()))  # all sites initialise the same model,
        made = program.make(part)
        torch.seed()  # then use different random numbers
        self._learner = TorchLearner(*made, device=part.device, clip=options.clip, name=part.name, noise=options.noise)
        self._failed = False

    def _begin(self, part: TrainingAssignment) -> None:
        """Set up this site's model copy, measure the step time, and load a checkpoint if there is one."""
        options = TrainingOptions.parse(part.options)
        self._replica = ModelCopy(part.site, self._learner, options)
        self._shared = SharedState(
            Path(part.folder, part.training),
            self._learner.layout,
            fetch=self._fetch,
            fail=self._give_up,
            wake=self.links.wake,
        )
        try:
            self._pace = self._measured()
        except RequestError:
            raise
        except Exception as error:
            raise RequestError(program.explained(error, part.name)) from None
        if (path := checkpoint_to_continue(part)) is not None:
            try:
                self._replica.adopt(checkpoint.read(path, self._learner.layout))
            except ValueError as error:
                raise RequestError(f"{part.site}: the checkpoint of {path.parent.name} is {error}") from None

    def _measured(self) -> dict[str, float]:
        """Run trial steps, and return the seconds and tokens of a step and the number of trained parameters.

        The model and its optimiser are restored afterwards.
        """
        learner = self._learner
        found = []
        with learner.trial():
            for _ in range(MEASURED_STEPS):
                began = self._clock()
                tokens, _ = learner.learn(alone=True)
                found.append(self._clock() - began)
        return {"step_s": min(found[1:]), "tokens": tokens, "parameters": self._replica.size}

    def _end_epoch(self) -> None:
        self._circle = None
        self._channels = {}
        self._arriving = {}

    def _met(self, command: Connect) -> None:
        near = [neighbour.name.split("/")[0] for neighbour in command.neighbours]
        ranks = [neighbour.rank for neighbour in command.neighbours]
        self._channels = {site: self.links.shards[rank] for site, rank in zip(near, ranks, strict=True)}
        self._broken = self._told = False
        self._circle = RoundProtocol(self._replica, near, self._send, self._report, self._clock(), stores=self._shared)

    # -- joining a training that is under way

    def _fetch(self, root: bytes, sites: Sequence[str]) -> None:
        assert self._part is not None
        most_bytes = MOST_STATE_BYTES * self._replica.size + (1 << 20)
        self._emit(FetchEvent(self.epoch, self._part.training, root, tuple(sites), most_bytes))

    def _join(self, command: Adopt) -> None:
        """Load the training state that was fetched from other sites, and start taking part in the training rounds."""
        if command.why:
            self._give_up(command.why)
            return
        try:
            self._replica.adopt(checkpoint.read(Path(command.path), self._learner.layout))
        except ValueError as error:
            self._give_up(f"what the others have is {error}")
            return
        options = self._replica.options
        self._learner.catch_up(self._replica.round * options.steps // options.exchanges)
        if self._circle is not None and not self._broken:
            try:
                self._circle.joined(self._clock())
            except (TransportError, Broken) as error:
                self._break(error)

    def _give_up(self, why: str) -> None:
        """Report that the training state could not be fetched from other sites, and end the worker.

        The job's owner retries this site later.
        """
        self._emit(FailureEvent(self.epoch, "", f"it could not get the state of the training: {why}", fatal=True))
        self.ended = True

    # -- messages

    def _send(self, to: str, kind: RoundMessageKind, head: Sequence[Any], payload: bytes) -> None:
        channel, said = self._channels[to], codec.encode([kind, head, len(payload)])
        if not payload:
            channel.send(said, kind=_HEAD)
            return
        view = memoryview(payload)
        for at in range(0, len(payload), PIECE_BYTES):
            channel.send(b"" if at else said, view[at : at + PIECE_BYTES], kind=_BULK, bulk=True)

    def _hear(self, circle: RoundProtocol) -> bool:
        """Receive at most one message from each other training site. Returns whether any arrived."""
        busy = False
        for site, channel in self._channels.items():
            message = channel.poll()
            if message is None:
                continue
            busy = True
            try:
                if message.kind == _HEAD:
                    kind, head, *_ = codec.decode(message.meta)
                    circle.take(site, kind, head, b"", self._clock())
                    continue
                if message.meta:
                    self._arriving[site] = _Arriving(bytearray(), *codec.decode(message.meta)[:3])
                arriving = self._arriving[site]
                arriving.payload.extend(message.payload)
            except (ValueError, TypeError, KeyError) as error:
                raise Broken(site, f"sent what no correct site sends: {error}") from None
            if len(arriving.payload) >= arriving.size:
                del self._arriving[site]
                circle.take(site, arriving.kind, arriving.head, bytes(arriving.payload), self._clock())
        return busy

    def _report(self, said: dict[str, Any]) -> None:
        self._emit(ReportEvent(self.epoch, said))

    # -- work

    def _work(self) -> bool:
        circle = self._circle
        if circle is None or self._failed:
            return False
        busy = False
        if not self._broken:
            try:
                while self._hear(circle):
                    busy = True
                circle.turn(self._clock())
            except (TransportError, Broken) as error:
                self._break(error)
        if self._evaluate(circle):
            return True
        self._save()
        if circle.learns:
            self._learn(circle)
            return True
        return busy

    def _evaluate(self, circle: RoundProtocol) -> bool:
        """Compute and report the loss on held-out data if an evaluation is due. Returns whether one ran."""
        replica, began, (last, not_before) = self._replica, self._clock(), self._evaluated
        number, rest = divmod(replica.round, replica.options.exchanges)
        if not self._learner.holds_out or rest or number <= last or (began < not_before and not replica.finished):
            return False
        try:
            with self._exchanging(circle):
                found = self._learner.evaluate()
        except Exception as error:
            self._fail(error)
            return True
        self._evaluated = (number, began + (self._clock() - began) / EVALUATION_SHARE)
        if found is not None and math.isfinite(found[1]):
            self._report({"held_out": {"round": number, "tokens": found[0], "loss": found[1]}})
        return True

    def _fail(self, error: Exception) -> None:
        """Report an error in the user's program and stop training, since a retry would fail too."""
        self._failed = True
        assert self._part is not None
        self._emit(FailureEvent(self.epoch, "", program.explained(error, self._part.name), fatal=False))

    def _learn(self, circle: RoundProtocol) -> None:
        """Take one training step. After the round's last step, offer this site's model update for averaging."""
        replica, began, warned = self._replica, self._clock(), len(self._learner.warnings)
        try:
            with self._exchanging(circle):
                tokens, loss = self._learner.learn(alone=not replica.is_parallel)
        except Exception as error:
            self._fail(error)
            return
        self._steps += 1
        if warnings := self._learner.warnings[warned:]:
            self._report({"warnings": warnings})
        replica.work = replica.work.after(tokens, loss, self._clock() - began)
        if not circle.due:
            return
        replica.contribute()
        if not self._broken:
            try:
                circle.contributed(self._clock())
            except (TransportError, Broken) as error:
                self._break(error)

    @contextmanager
    def _exchanging(self, circle: RoundProtocol) -> Iterator[None]:
        """Exchange messages with the other training sites in a second thread while the `with` block computes."""
        if self._broken or not self._channels:
            yield
            return
        over = Flag()

        def exchange() -> TransportError | Broken | None:
            try:
                while not over.is_set():
                    if not self._hear(circle):
                        circle.turn(self._clock())
                        self.links.wait(IDLE_S)
            except (TransportError, Broken) as error:
                return error
            return None

        circle.learning = True
        exchanged = self._beside.submit(exchange)
        try:
            yield
        finally:
            over.set()
            self.links.wake()
            error = exchanged.result()
            circle.learning = False
            if error is not None:
                self._break(error)

    def _break(self, error: TransportError | Broken) -> None:
        """Report a connection or protocol failure to the job's owner, which reconnects the sites in a new epoch.

        The training progress is kept.
        """
        self._broken = True
        accused = error.member if isinstance(error, Broken) else self.links.accused(error)
        # A failure that accuses nobody would count as one of the user's program.
        self._emit(FailureEvent(self.epoch, accused or self._replica.site, describe(error), fatal=False))

    def _save(self, *, last: bool = False) -> None:
        """Write a checkpoint if a round has ended and one is due: every `save_s` seconds, and at the end."""
        part, replica, now = self._part, self._replica, self._clock()
        number, at = self._saved
        assert part is not None
        due = replica.round > number and (last or replica.finished or now > at + replica.options.save_s)
        if part.folder and due:
            folder = Path(part.folder, part.training)
            try:
                folder.mkdir(mode=0o700, parents=True, exist_ok=True)
                with replacing(folder / CHECKPOINT) as file:
                    checkpoint.write(file, self._learner.layout, replica.state(), user=part.user)
            except OSError as error:
                self._report({"unsaved": f"{part.site}: {error.strerror or error}"})
            self._saved, self._saving_s = (replica.round, now), self._clock() - now
            if epsilon := self._learner.epsilon:
                self._report({"epsilon": round(epsilon, 3)})
        if replica.finished and not self._told:
            self._told = True
            self._report({"finished": replica.round})
