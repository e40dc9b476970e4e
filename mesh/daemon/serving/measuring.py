"""Measures a ring's results at its server, and collects what the next report tells the job's owner."""

from __future__ import annotations

from typing import Final

import trio

from mesh.daemon.serving.messages import EndedRequest, RingReport
from mesh.daemon.serving.pace import PaceFigures, PaceLog
from mesh.daemon.serving.pass_log import PassLog
from mesh.daemon.serving.request import Request

#: A report without a reader keeps the last of so many ended requests.
_MAX_ENDED: Final = 4096


class RingMeasurer:
    """The measurements of one ring."""

    def __init__(self) -> None:
        self.passes, self.paces = PassLog(0), PaceLog()
        #: The admitted requests that have no result yet, the oldest first, and the tokens of their prompts.
        self.prefilling: dict[Request, None] = {}
        self._prefilling_rows = 0
        self.answered_in = 0
        self._computed_s = self._code_rms = 0.0
        #: The results of the present epoch.
        self._results = 0
        #: When the epoch began, or the ring last had several requests.
        self._shared_s = 0.0
        #: When the last prefill ended, and the tokens of its prompt.
        self._last_prefill = (0.0, 0)
        self._reported_window_s = self.paces.closed_s
        self._news = RingReport()
        #: See `RingReport.poisoned_in`.
        self.poisoned_in = 0

    def begin_epoch(self, stages: int) -> None:
        """Measure anew, for a ring of so many `stages`."""
        self.passes, self._shared_s, self._results = PassLog(stages), trio.current_time(), 0
        self.paces.restart()

    def remeasure(self, *, passes: bool) -> None:
        """Forget the pace, or the `passes`."""
        if passes:
            self.passes = PassLog(self.passes.stages)
        else:
            self.paces.restart()

    def admitted(self, request: Request) -> None:
        """Record that the ring has taken a request."""
        if not request.tokens:
            self.prefilling[request] = None
            self._prefilling_rows += len(request.prompt)

    def left(self, request: Request) -> None:
        """Record that a request has ended, has moved, or has its first result."""
        if request in self.prefilling:
            del self.prefilling[request]
            self._prefilling_rows -= len(request.prompt)

    def ended(self, request: Request, entry: str, default_ending: str) -> None:
        """Record the end of a request that has entered at the site `entry`. See `Request.report`."""
        timeline = request.timeline
        ended = EndedRequest(
            entry,
            request.report(default_ending),
            is_complete=bool(request.finish_reason) and request.error is None,
            prompt_tokens=len(request.prompt),
            cached_tokens=min(max(0, timeline.counted["cached"]), len(request.prompt)),
            answer_tokens=len(request.tokens),
            recoveries=request.recoveries,
            accepted_drafts=min(max(0, timeline.counted["accepted"]), len(request.tokens)),
            missed_drafts=timeline.missed,
        )
        self._news.ended.append(ended)
        del self._news.ended[:-_MAX_ENDED]

    def result(self, request: Request, index: int, before_s: float | None, streams: int, counter: int) -> bool:
        """Record the result `index` that a request has just accepted, among so many `streams` of the epoch `counter`.

        `before_s` is the time of its previous result. Returns whether the result may be the first or the second of its
        epoch's first step, by which the owner tells a ring that works from one that cannot.
        """
        now, timeline = request.progress_at, request.timeline
        generated, self.answered_in = len(request.tokens) - index, counter
        self._news.results += 1
        self._news.tokens += generated
        if not self._results:
            self._computed_s = timeline.computed_s
        self._results += 1
        if before_s is None:
            self.left(request)
            self._last_prefill = (now, len(request.prompt))
            if streams == 1 and timeline.started > self._shared_s and not request.images:
                uncached = len(request.prompt) - timeline.counted["cached"]
                self.passes.add_prefill(uncached, now - timeline.started - timeline.queued_s)
        else:
            gap_s, timings = now - before_s, request.pending[-1][1]
            ended_s, rows = self._last_prefill
            prompt_rows = self._prefilling_rows + (rows if ended_s > before_s else 0)
            self.paces.add(now, gap_s, timings, tokens=generated, streams=streams, prompt_rows=prompt_rows)
            if streams == 1 and before_s > self._shared_s:
                self.passes.add(gap_s, generated, timings, may_draft=not request.message.undrafted)
        if streams > 1:
            self._shared_s = now
        self._code_rms = max(self._code_rms, timeline.code_rms)
        return self._results in (1, streams + 1)

    def take(self) -> RingReport:
        """Return the measurements, and what has happened since the last call."""
        report, self._news = self._news, RingReport()
        report.answered_in, report.computed_s, report.code_rms = self.answered_in, self._computed_s, self._code_rms
        report.poisoned_in = self.poisoned_in
        if report.results:
            report.passes = self.passes
        if self._reported_window_s != self.paces.closed_s:
            self._reported_window_s = self.paces.closed_s
            report.paces = PaceFigures(self.paces.pace(trio.current_time()), self.paces.last_pass)
        return report
