"""What the entry peer knows of one request, from the events of its choices. It holds no text. Pure.

Tokens count as they pass, so a long answer shows in the metrics before it ends, and a hang-up loses none.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct

from mesh.common.codec import Malformed, decode_json
from mesh.daemon.accounting.outcomes import EMPTY, HANG_UP, Outcome, outcome_of
from mesh.daemon.accounting.totals import ModelTotals
from mesh.wire.v1 import mesh_pb2

#: Tokens that arrive within this time came in one batch, and share the gap before it.
_BATCH_S: Final = 0.002

_Count = Annotated[int, Meta(ge=0, le=1 << 32)]
_Seconds = Annotated[float, Meta(ge=0)]
#: Returns the name of a job's model, or "" for an unknown job, and the totals in which its requests count.
TotalsOf = Callable[[str], tuple[str, ModelTotals]]


class RingReport(Struct, frozen=True):
    """The keys of a last event's `timings_json` that are accounted for."""

    ring: str = ""
    queued_s: _Seconds = 0.0
    first_token_s: _Seconds = 0.0
    cached: _Count = 0
    drafted: _Count = 0
    accepted: _Count = 0
    #: The passes that verified draft tokens.
    drafts: _Count = 0


class Phases(NamedTuple):
    """The seconds from a request's arrival to its admission, from there to its first token, and on to its last."""

    queue_s: float
    prefill_s: float
    decode_s: float


class RequestRecord:
    """One request of a client, with all its choices. Times are seconds of the caller's clock; `now` is its arrival."""

    def __init__(self, request_id: str, now: float, totals_of: TotalsOf) -> None:
        self.id = request_id
        self.arrived_at = now
        #: Empty until the caller is authenticated.
        self.user = ""
        #: The id of the response, in an API that has one.
        self.completion = ""
        #: What it asks for, in OpenTelemetry's words. Empty until it has choices.
        self.operation = ""
        self.job = ""
        #: The name in the request, which may be anything, until the request has a job; then that job's model.
        self.model = ""
        self.choices: list[ChoiceRecord] = []
        self.error: Exception | None = None
        #: Whether its handler has a whole answer, also if that took no choice.
        self.is_answered = False
        self.first_token_at = math.inf
        self.ended_at = math.inf
        #: The tokens of each prompt or input that a ring has taken, by its number.
        self.prompts: dict[int, int] = {}
        self._totals_of = totals_of
        _, self.totals = totals_of("")

    @classmethod
    def unbooked(cls) -> RequestRecord:
        """A record that counts nowhere, for a call that asks no model for a result."""
        return cls("", 0.0, lambda job: ("", ModelTotals()))

    def set_job(self, job: str) -> None:
        """Note the job that is to answer. The id of an unknown job may be any text, and stands for the model's name."""
        model, self.totals = self._totals_of(job)
        self.job, self.model = (job, model) if model else ("", self.model or job)

    def begin(self, requests: Sequence[mesh_pb2.GenerateRequest], choices_per_prompt: int = 1) -> list[ChoiceRecord]:
        """Return a record for each of the `requests` to the job. So many consecutive ones share a prompt."""
        for request in requests[:1]:
            kinds: dict[str | None, str] = {"chat": "chat", "inputs": "embeddings"}
            self.operation = kinds.get(request.WhichOneof("prompt"), "text_completion")
        self.choices = [
            # The prompt of a stream that goes on, and the inputs of a pooling request, do not count at admission.
            ChoiceRecord(self, None if each.received or each.HasField("inputs") else index // choices_per_prompt)
            for index, each in enumerate(requests)
        ]
        return self.choices

    def count_prompt(self, number: int, tokens: int) -> None:
        """Count a prompt, unless another of its choices has, or an event from before a failover."""
        if number not in self.prompts:
            self.prompts[number] = tokens
            self.totals.prompt_tokens += tokens

    @property
    def prompt_tokens(self) -> int:
        """The tokens of its prompts."""
        return sum(self.prompts.values())

    @property
    def tokens(self) -> int:
        """The tokens of all its choices."""
        return sum(choice.tokens for choice in self.choices)

    @property
    def rings(self) -> list[str]:
        """The ids of the rings that its choices ran on."""
        return sorted({choice.ring for choice in self.choices} - {""})

    @property
    def finish_reason(self) -> str:
        """Why its answer ended: "length" if any choice was cut, else "stop". Empty unless all choices have ended."""
        reasons = {choice.finish_reason for choice in self.choices}
        if not reasons or "" in reasons:
            return ""
        return "length" if "length" in reasons else "stop"

    @property
    def outcome(self) -> tuple[Outcome, str]:
        """Its outcome and the cause, once it has ended."""
        if self.error is not None:
            return outcome_of(self.error)
        if self.finish_reason or self.is_answered:  # a client may hang up as soon as it has the last token
            return Outcome.ANSWERED, self.finish_reason or EMPTY
        return Outcome.ABANDONED, HANG_UP

    @property
    def phases(self) -> Phases:
        """Where its time went, once it has ended. The phase that it did not get beyond lasts until its end."""
        last_at = max(choice.finished_at for choice in self.choices) if self.finish_reason else self.ended_at
        first_at = min(self.first_token_at, last_at)
        # A request may queue again after its admission, at another ring.
        admissions = (max(each.admitted_at, self.arrived_at + each.report.queued_s) for each in self.choices)
        admitted_at = min(min(admissions, default=math.inf), first_at)
        return Phases(admitted_at - self.arrived_at, first_at - admitted_at, last_at - first_at)

    def end(self, now: float) -> None:
        """Count the request in its model's totals."""
        self.ended_at, totals = now, self.totals
        outcome, cause = self.outcome
        totals.requests[outcome, cause] += 1
        cached: dict[int, int] = {}
        for choice in self.choices:
            choice.count_gaps()
            report = choice.report
            totals.drafts += report.drafts
            totals.drafted_tokens += report.drafted
            totals.accepted_tokens += report.accepted
            if choice.finish_reason and choice.prompt in self.prompts:
                # One choice computes the prompt, and the others find it in the cache.
                cached[choice.prompt] = min(report.cached, cached.get(choice.prompt, report.cached))
        totals.looked_up_tokens += sum(self.prompts[number] for number in cached)
        totals.cached_tokens += sum(cached.values())
        if outcome is Outcome.ANSWERED and self.finish_reason:
            totals.finished[cause] += 1
            phases = self.phases
            totals.whole.add(sum(phases))
            for times, seconds in zip((totals.queue, totals.prefill, totals.decode), phases, strict=True):
                times.add(seconds)


class ChoiceRecord:
    """One choice of a `request`. `prompt` is the number of its prompt, or None if that does not count at admission."""

    def __init__(self, request: RequestRecord, prompt: int | None) -> None:
        self.prompt = prompt
        self.ring = ""
        self.tokens = 0
        self.finish_reason = ""
        self.timings_json = ""
        self.report = RingReport()
        self.admitted_at = self.first_token_at = self.finished_at = math.inf
        self._request = request
        self._last_token_at = 0.0
        self._batch_ends_at = -math.inf
        #: The tokens whose gaps are counted, and when the last of them came. The first token has no gap.
        self._timed_tokens = 1
        self._timed_at = 0.0

    def add(self, event: mesh_pb2.GenerateEvent, now: float) -> None:
        """Note an event that has arrived at `now`. This runs for every token."""
        if self.admitted_at > now and event.prompt_tokens:
            self.admitted_at, self.ring = now, event.ring
            if self.prompt is not None:
                self._request.count_prompt(self.prompt, event.prompt_tokens)
        if count := len(event.token_ids):
            if now > self._batch_ends_at:
                self._begin_batch(now)
            self.tokens += count
            self._request.totals.tokens += count
            self._last_token_at = now
        elif event.HasField("output"):
            self._request.count_prompt(event.output.index, event.output.prompt_tokens)
        if event.finish_reason:
            self._finish(event, now)

    def count_gaps(self) -> None:
        """Count the gaps before the tokens of the last batch."""
        if (count := self.tokens - self._timed_tokens) > 0:
            self._request.totals.gap.add(self._last_token_at - self._timed_at, count)
            self._timed_tokens, self._timed_at = self.tokens, self._last_token_at

    def _begin_batch(self, now: float) -> None:
        self._batch_ends_at = now + _BATCH_S
        if self.tokens:
            self.count_gaps()
            return
        self.first_token_at = self._timed_at = now
        if (request := self._request).first_token_at > now:
            request.first_token_at = now
            request.totals.first_token.add(now - request.arrived_at)

    def _finish(self, event: mesh_pb2.GenerateEvent, now: float) -> None:
        self.finish_reason, self.finished_at = event.finish_reason, now
        with suppress(Malformed):  # another site has written them, and the answer is good without
            self.report = decode_json(event.timings_json or "{}", RingReport)
            self.timings_json = event.timings_json
        self.ring = self.report.ring or self.ring
