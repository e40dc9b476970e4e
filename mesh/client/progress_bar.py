"""The progress bar of a batch, on stderr if that is a terminal."""

from __future__ import annotations

import atexit
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

#: Held while a bar is drawn. A second one would write over the first.
_drawing = threading.Lock()


class ProgressBar(NamedTuple):
    """A bar for `total` things that are called `unit`, of which a request has `step`. `total` is None if unknown."""

    unit: str
    total: int | None
    step: float = 1

    @contextmanager
    def shown(self, ended: Callable[[], int]) -> Iterator[None]:
        """Draw the bar while the block runs. Its thread asks `ended` for the number of requests that have ended."""
        if not _is_terminal(sys.stderr) or not _drawing.acquire(blocking=False):
            yield
            return
        try:
            with self._progress(ended) as progress:
                atexit.register(progress.stop)  # a batch that is left unfinished must not leave the cursor hidden
                try:
                    yield
                finally:
                    atexit.unregister(progress.stop)
        finally:
            _drawing.release()

    def _progress(self, ended: Callable[[], int]) -> Any:
        from rich import progress
        from rich.console import Console

        step = self.step

        class Polled(progress.Progress):
            def get_renderables(self) -> Iterable[Any]:
                for task in self.task_ids:
                    self.update(task, completed=round(ended() * step))
                return super().get_renderables()

        bar = Polled(
            progress.BarColumn(),
            progress.MofNCompleteColumn(),
            self.unit,
            progress.TimeElapsedColumn() if self.total is None else progress.TimeRemainingColumn(),
            console=Console(file=sys.stderr),
            transient=True,
            refresh_per_second=4,
            # What the program prints then appears above the bar. Output for a file or a pipe must stay there.
            redirect_stdout=_is_terminal(sys.stdout),
        )
        bar.add_task("", total=self.total)
        return bar


def _is_terminal(stream: Any) -> bool:
    try:
        return bool(stream.isatty())
    except AttributeError, ValueError:  # the program has none, or has closed it
        return False
