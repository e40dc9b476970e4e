"""What a pipeline's first stage decides for all: the next batch, the step, and when to copy or evaluate."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from mesh.errors import RequestError
from mesh.training.learning.labels import IGNORED
from mesh.training.learning.learner import MOST_UNSOUND, SKIPPED
from mesh.training.learning.text import Row
from mesh.training.loop import EVALUATION_SHARE
from mesh.training.options import TrainingOptions
from mesh.training.pipeline.adapters import Tally
from mesh.training.pipeline.batches import RepeatableBatches
from mesh.training.pipeline.messages import BatchSums


class StepOrder(NamedTuple):
    """How all stages end a batch."""

    #: The norm of the whole gradient; None if it is not finite, and no step is taken.
    norm: float | None
    #: Set if the adapters are copied after the step.
    tally: Tally | None = None


def counted(batch: Row) -> int:
    """The number of a batch's tokens that count for the loss."""
    return int((batch["labels"][:, 1:] != IGNORED).sum())


class PipelineDriver:
    """Leads a pipeline's training for one epoch, from `tally` on, with one batch in flight at a time."""

    def __init__(
        self,
        batches: RepeatableBatches,
        options: TrainingOptions,
        tally: Tally,
        *,
        site: str,
        report: Callable[[dict[str, Any]], None],
        clock: Callable[[], float],
    ) -> None:
        self._batches, self._options, self._tally = batches, options, tally
        self._site, self._report, self._clock = site, report, clock
        self._last_step = options.rounds * options.steps
        self._in_flight: Row | None = None
        self._finished = False
        self._unsound = 0
        self._copy_at = clock() + options.save_s
        #: When the present round began in this epoch, and with how many tokens.
        self._round_began = (clock(), tally.round_tokens)
        #: The held-out batches that are left of the evaluation under way, and its start, tokens and summed loss.
        self._held_out: Iterator[Row] | None = None
        self._evaluation = (0.0, 0, 0.0)
        #: The step of the last evaluation, and the earliest time for the next.
        self._evaluated = (-1, -math.inf)
        report({"begun": tally.step // options.steps})

    def next_batch(self) -> tuple[Row, bool] | None:
        """Return the batch to send down the pipeline and whether it is learnt, or None if none is due."""
        if self._in_flight is not None or self._finished:
            return None
        self._in_flight = self._next_held_out()
        if self._in_flight is not None:
            return self._in_flight, False
        if self._tally.step >= self._last_step:
            self._finished = True
            self._report({"finished": self._last_step})
            return None
        self._in_flight = self._batches.at(self._tally.position, self._tally.seed)
        return self._in_flight, True

    def learnt(self, sums: BatchSums, *, copying: bool) -> StepOrder:
        """End the batch whose gradient is complete. Raises RequestError if the training has diverged."""
        assert self._in_flight is not None
        tokens, self._in_flight = self._in_flight["input_ids"].numel(), None
        tally, now = self._tally, self._clock()
        tally = self._tally = tally._replace(position=tally.position + 1, sent_bytes=tally.sent_bytes + sums.sent_bytes)
        if not (math.isfinite(sums.loss) and math.isfinite(sums.squared_norm)):
            self._unsound += 1
            if self._unsound >= MOST_UNSOUND:
                raise RequestError(
                    f"{MOST_UNSOUND} batches in a row had no finite loss and gradient: the training has diverged (try "
                    f"a lower learning rate), or the data is damaged"
                )
            self._report({"warnings": [SKIPPED]})
            return StepOrder(None)
        self._unsound = 0
        self._tally = tally._replace(
            step=tally.step + 1,
            updates=tally.updates + 1,
            tokens=tally.tokens + tokens,
            round_tokens=tally.round_tokens + tokens,
            round_loss=tally.round_loss + tokens * sums.loss,
        )
        if not self._tally.step % self._options.steps:
            self._end_round(now)
        if self._tally.step < self._last_step and (copying or now < self._copy_at):
            return StepOrder(math.sqrt(sums.squared_norm))
        self._copy_at = now + self._options.save_s
        return StepOrder(math.sqrt(sums.squared_norm), self._tally)

    def _end_round(self, now: float) -> None:
        tally, steps, (began, earlier_tokens) = self._tally, self._options.steps, self._round_began
        self._report(
            {
                "round": tally.step // steps,
                # The steps that an earlier epoch took count as if they had taken as long as the others.
                "seconds": (now - began) * tally.round_tokens / (tally.round_tokens - earlier_tokens),
                "exchange_s": 0.0,
                "loss": tally.round_loss / tally.round_tokens,
                "tokens": tally.round_tokens,
                "all_tokens": tally.tokens,
                "all_sent_bytes": tally.sent_bytes,
                "sites": {self._site: {"steps": steps, "tokens": tally.round_tokens}},
                "late": [],
                "blamed": {},
            }
        )
        self._tally, self._round_began = tally._replace(round_tokens=0, round_loss=0.0), (now, 0)

    # -- held-out data

    def _next_held_out(self) -> Row | None:
        """Return the next batch of an evaluation, which begins at the end of a round if it is due."""
        step, now, (last, not_before) = self._tally.step, self._clock(), self._evaluated
        if self._held_out is None:
            due = step > last and not step % self._options.steps and (now >= not_before or step >= self._last_step)
            if self._batches.held_out is None or not due:
                return None
            self._held_out, self._evaluation = iter(self._batches.held_out), (now, 0, 0.0)
        if (batch := next(self._held_out, None)) is not None:
            return batch
        began, tokens, total = self._evaluation
        self._held_out, self._evaluated = None, (step, began + (now - began) / EVALUATION_SHARE)
        self._round_began = (now, 0)
        if tokens and math.isfinite(total):
            self._report({"held_out": {"round": step // self._options.steps, "tokens": tokens, "loss": total / tokens}})
        return None

    def evaluated(self, loss: float) -> None:
        """End the held-out batch in flight, whose mean loss the last stage has sent."""
        assert self._in_flight is not None
        began, tokens, total = self._evaluation
        more, self._in_flight = counted(self._in_flight), None
        self._evaluation = (began, tokens + more, total + more * loss)
