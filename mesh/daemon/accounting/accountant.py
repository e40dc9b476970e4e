"""Opens a record for each request, and at its end books it: in the totals, in the usage ledger and in the log."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from mesh.common.logs import REQUEST_LOG
from mesh.daemon.accounting.lines import log_line, request_id
from mesh.daemon.accounting.record import RequestRecord
from mesh.daemon.accounting.totals import ModelTotals
from mesh.daemon.trust.guard import Caller, user_of

_log = logging.getLogger(REQUEST_LOG)

#: The gRPC method whose calls are accounted for, with the HTTP routes that admit the same callers.
GENERATE: Final = "/mesh.wire.v1.Mesh/Generate"
#: The most models with totals of their own, since each has series of metrics. Further ones share `OTHER`.
MAX_MODELS: Final = 256
OTHER: Final = "other"
#: The most lines a minute for callers who are not authenticated, so that a stranger cannot fill the disk.
STRANGER_LINES: Final = 60


class Accountant:
    """Accounts for the requests that enter at the peer of `site`. Use it in the trio loop only.

    `model_of(job)` returns the name of a job's model, or "" if the job is not known.
    """

    def __init__(self, site: str = "", model_of: Callable[[str], str] = lambda job: "") -> None:
        #: By the model's name. Requests that got no job count under "".
        self.totals: dict[str, ModelTotals] = {"": ModelTotals()}
        #: Called with the user, the prompts' tokens and the answers' when a request that has used any ends.
        self.on_usage: Callable[[str, int, int], None] = lambda user, prompt_tokens, tokens: None
        self._site = site
        self._model_of = model_of
        self._stranger_lines = 0
        self._minute_ends_at = -math.inf

    @contextmanager
    def request(self, given_id: str) -> Iterator[RequestRecord]:
        """Account for the request that the block serves, however the block ends. Cancelling it is a hang-up."""
        record = RequestRecord(request_id(given_id), trio.current_time(), self._totals_of)
        try:
            yield record
        except Exception as error:
            record.error = error
            raise
        finally:
            self._book(record)

    def refuse(self, caller: Caller | None, error: Exception) -> None:
        """Account for a request that was refused before it was read. `caller` is None unless it is authenticated."""
        with self.request("") as record:
            record.user, record.error = "" if caller is None else self.name_of(caller), error

    def name_of(self, caller: Caller) -> str:
        """The user under whose name a caller's requests are booked."""
        return user_of(caller, self._site).name

    def _totals_of(self, job: str) -> tuple[str, ModelTotals]:
        model = self._model_of(job) if job else ""
        label = model if model in self.totals or len(self.totals) <= MAX_MODELS else OTHER
        if label not in self.totals:
            self.totals[label] = ModelTotals()
        return model, self.totals[label]

    def _book(self, record: RequestRecord) -> None:
        record.end(trio.current_time())
        if record.prompt_tokens or record.tokens:
            self.on_usage(record.user, record.prompt_tokens, record.tokens)
        if _log.isEnabledFor(logging.INFO) and (record.user or self._may_log_stranger(record.ended_at)):
            about = {"request": record.id, **({"job": record.job} if record.job else {})}
            _log.info("%s", log_line(record), extra={"about": about})

    def _may_log_stranger(self, now: float) -> bool:
        if now >= self._minute_ends_at:
            self._minute_ends_at, self._stranger_lines = now + 60, 0
        self._stranger_lines += 1
        return self._stranger_lines <= STRANGER_LINES
