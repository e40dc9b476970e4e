"""Lets the model of a chat be unloaded while nobody types, and brings it back for the next message."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Final

#: After this long at the prompt a chat stops holding its model, whose keep-alive then begins.
HOLD_S: Final = 30.0


class ChatHold[J]:
    """A chat's submission of `job`. `release(job)` takes it back, and `acquire()` makes a new one."""

    def __init__(self, job: J, *, acquire: Callable[[], J], release: Callable[[J], None]) -> None:
        self._job: J | None = job
        self._acquire = acquire
        self._release = release

    def job(self) -> J:
        """The job, submitted again if the chat has released it. Raises the errors of `acquire`."""
        if self._job is None:
            self._job = self._acquire()
        return self._job

    def release(self) -> None:
        """Take the submission back, if the chat has one."""
        job, self._job = self._job, None
        if job is not None:
            self._release(job)

    def waiting_for(self, messages: Iterator[str]) -> Iterator[str]:
        """Yield the user's messages, and release the job whenever the next one takes longer than `HOLD_S`."""
        while True:
            timer = threading.Timer(HOLD_S, self.release)
            timer.start()
            try:
                message = next(messages, None)
            finally:
                timer.cancel()
                timer.join()
            if message is None:
                return
            yield message
