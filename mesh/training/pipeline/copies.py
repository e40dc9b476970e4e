"""Keeps a checkpoint of all adapters at every stage, and returns all stages to the newest one when an epoch begins."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from safetensors.numpy import load, save

from mesh.errors import RequestError
from mesh.training.access import checkpoint_to_continue
from mesh.training.checkpoint import CHECKPOINT
from mesh.training.part import TrainingAssignment
from mesh.training.pipeline import adapters
from mesh.training.pipeline.adapters import Adapters, PipelineState, Tally
from mesh.training.pipeline.layers import TrainedLayers
from mesh.training.pipeline.messages import StageMessage, StageMessageKind
from mesh.training.pipeline.position import StagePosition


@dataclass(frozen=True)
class CheckpointFiles:
    """The checkpoints of a training at one site."""

    part: TrainingAssignment
    layers: TrainedLayers
    steps: int
    seed: int

    def newest(self) -> PipelineState | None:
        """Read the training's checkpoint, or else that of the training which it resumes. Raises RequestError."""
        if (path := checkpoint_to_continue(self.part)) is None:
            return None
        try:
            return adapters.read(path, self.layers.layout, steps=self.steps, seed=self.seed)
        except ValueError as error:
            raise RequestError(f"the checkpoint of {path.parent.name} is {error}") from None

    def write(self, state: PipelineState) -> None:
        """Replace the training's checkpoint. Raises OSError."""
        path = Path(self.part.folder, self.part.training, CHECKPOINT)
        layout, rate = self.layers.layout, self.layers.learning_rate
        adapters.write(path, layout, state, steps=self.steps, learning_rate=rate, user=self.part.user)


class AdapterCopies:
    """One stage's part in copying the adapters, for one epoch. Copies travel round the ring while the training goes on.

    The methods that take a message raise KeyError, TypeError or ValueError if it is malformed.
    """

    def __init__(
        self,
        position: StagePosition,
        files: CheckpointFiles,
        send: Callable[[StageMessage], None],
        report: Callable[[dict[str, Any]], None],
    ) -> None:
        self._position, self._files, self._send, self._report = position, files, send, report
        self._layers = files.layers
        #: The tally from which this epoch trains; None until the stage's adapters are restored.
        self.begun: Tally | None = None
        self._own: PipelineState | None = None
        #: The adapters that have arrived of each copy that is not complete.
        self._arriving: dict[Tally, Adapters] = {}

    @property
    def copying(self) -> bool:
        """Whether a copy is under way."""
        return bool(self._arriving)

    def take(self, message: StageMessage) -> None:
        """Handle a message of the kinds SURVEY, BEGIN, STATE and COPY."""
        match message.kind:
            case StageMessageKind.SURVEY if not self._position.first:
                self.survey(message.head)
            case StageMessageKind.SURVEY | StageMessageKind.BEGIN:
                self._begin([(int(step), str(lineage)) for step, lineage in message.head])
            case StageMessageKind.STATE | StageMessageKind.COPY:
                origin, tally, found = int(message.head[0]), Tally.read(message.head[1]), load(message.payload)
                adapters.check(found, self._layers.layout)
                if origin != self._position.next:
                    self._send(message._replace(stage=self._position.next))
                if message.kind == StageMessageKind.COPY:
                    self._collect(tally, found)
                else:
                    self._restore(PipelineState(tally, found))
            case kind:
                raise ValueError(f"a message of kind {kind}")

    # -- the beginning of an epoch

    def survey(self, before: Sequence[Any] = ()) -> None:
        """Add this stage's checkpoint to those of the stages before it, and pass the list on."""
        own = self._own = self._files.newest()
        stamp = (0, "") if own is None else (own.tally.step, own.tally.lineage)
        self._send(StageMessage(self._position.next, StageMessageKind.SURVEY, [*before, stamp]))

    def _begin(self, stamps: list[tuple[int, str]]) -> None:
        position, newest = self._position, max(stamps)
        if not position.last:
            self._send(StageMessage(position.next, StageMessageKind.BEGIN, stamps))
        own, self._own = self._own, None
        if len(set(stamps)) == 1:
            self._restore(own)
        elif own is not None and stamps.index(newest) == position.index:
            self._pass_on(StageMessageKind.STATE, own)
            self._restore(own)

    def _restore(self, state: PipelineState | None) -> None:
        if state is None:
            self._layers.restore(None, 0)
            self.begun = Tally(self._files.seed)
            return
        self._layers.restore(state.adapters, state.tally.updates)
        self._save(state)
        self.begun = state.tally

    # -- copies

    def copy(self, tally: Tally) -> None:
        """Send this stage's adapters, as they are after the step of `tally`, to all others."""
        own = self._layers.export()
        self._pass_on(StageMessageKind.COPY, PipelineState(tally, own))
        self._collect(tally, own)

    def _pass_on(self, kind: StageMessageKind, state: PipelineState) -> None:
        if self._position.count > 1:
            head = [self._position.index, list(state.tally)]
            self._send(StageMessage(self._position.next, kind, head, save(state.adapters)))

    def _collect(self, tally: Tally, found: Adapters) -> None:
        arrived = self._arriving.setdefault(tally, {})
        arrived |= found
        if len(arrived) == len(self._layers.layout):
            self._save(PipelineState(tally, self._arriving.pop(tally)))

    def _save(self, state: PipelineState) -> None:
        try:
            self._files.write(state)
        except OSError as error:
            self._report({"copied": state.tally.step, "unsaved": str(error.strerror or error)})
        else:
            self._report({"copied": state.tally.step})
