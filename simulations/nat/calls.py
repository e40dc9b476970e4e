"""Calls functions in a Python process on a machine of `simulations.nat.internet`.

Clients and trio cannot run in the process that made the networks. gRPC dials from threads of its own, and trio reuses
threads of earlier runs, so their packets would leave the namespaces.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import select
import subprocess
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from typing import cast

import cloudpickle

from simulations.processes import DrillError


class CallProcess:
    """A subprocess that runs pickled functions, one at a time, and exits when its standard input closes.

    `prefix` is prepended to its command line.
    """

    def __init__(self, prefix: Sequence[str], environment: Mapping[str, str] = os.environ) -> None:
        self._process = subprocess.Popen(
            [*prefix, sys.executable, "-P", "-m", __name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            # Functions are found by the name of their module, wherever this process found it.
            env={**environment, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
        )

    @property
    def alive(self) -> bool:
        """Whether the process runs."""
        return self._process.poll() is None

    def call[T](self, function: Callable[[], T], timeout_s: float = 120.0) -> T:
        """Run `function` in the subprocess, by pickling, and return its result. Raises what it raises, and
        DrillError.
        """
        requests, answers = self._process.stdin, self._process.stdout
        assert requests is not None and answers is not None
        cloudpickle.dump(function, requests)
        requests.flush()
        if not select.select([answers], [], [], timeout_s)[0] or not answers.peek(1):  # type: ignore[attr-defined]
            self.close()
            raise DrillError(f"a call in a namespace has crashed, or took more than {timeout_s:g} s")
        result, error = pickle.load(answers)
        if error is not None:
            raise error
        return cast(T, result)

    def close(self) -> None:
        """End the process. Idempotent."""
        self._process.kill()
        with contextlib.suppress(BrokenPipeError), self._process:
            pass  # leaving closes the pipes and waits


def _serve() -> None:
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # keep what functions print out of the replies
    while sys.stdin.buffer.peek(1):  # type: ignore[union-attr]
        function = pickle.load(sys.stdin.buffer)
        try:
            answer = cloudpickle.dumps((function(), None))
        except Exception as error:
            error.add_note(traceback.format_exc())
            answer = cloudpickle.dumps((None, error))
        answers.write(answer)
        answers.flush()


if __name__ == "__main__":
    _serve()
