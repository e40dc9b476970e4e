"""Distils this site's draft models on recent completions while the site is idle. Experimental.

Each worker records the completions of its own job (`mesh.worker.speculative.completions`). A low-priority process
trains a copy of the draft model on them (`mesh.training.distil`). The copy replaces the draft model if more of its
draft tokens are accepted. Draft tokens are verified, so the output is the same with either model.
"""

from __future__ import annotations

import logging
import shutil
import subprocess
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Final

from mesh.app.idle import rest, unless_busy
from mesh.common.codec import encode
from mesh.daemon.host.hosted import HostedJob
from mesh.daemon.host.workers import WorkerPool
from mesh.errors import MeshError, WorkerError
from mesh.processes.forking import RunProcess, run_process
from mesh.processes.interpreter import python_module
from mesh.processes.replies import NoReply, reply_of

logger = logging.getLogger(__name__)

#: How long the site must have been idle. Somebody who reads an answer is about to ask the next question.
REST_S: Final = 30.0
#: The minimum gain in acceptance rate. With so few evaluation tokens, a smaller gain may be chance.
GAIN: Final = 0.02


class DraftDistiller:
    """Trains the site's draft models in idle time, and swaps in those that improved.

    `learning()` returns the job and device of each worker that records completions. `busy()` returns whether jobs are
    loading or computing here.
    """

    def __init__(
        self,
        pool: WorkerPool,
        learning: Callable[[], Sequence[tuple[HostedJob, str]]],
        busy: Callable[[], bool],
        data_dir: Path,
        run_process: RunProcess = run_process,
    ) -> None:
        self._pool = pool
        self._learning = learning
        self._busy = busy
        self._folder = data_dir / "drafts"
        self._run_process = run_process
        #: The folders of the distilled draft models that are in use, by job and device.
        self._learnt: dict[tuple[str, str], Path] = {}

    async def run(self) -> None:
        """Distil the draft models whenever the site is idle, until cancelled."""
        shutil.rmtree(self._folder, ignore_errors=True)  # a peer that was killed may have left some
        try:
            while True:
                await rest(self._busy, REST_S)
                for job, device in self._learning():
                    try:
                        await self._teach(job, device)
                    except (MeshError, OSError) as error:
                        logger.warning("job %s: its draft model does not learn: %s", job.name, error)
                there = {(job.name, device) for job, device in self._learning()}
                for key in self._learnt.keys() - there:
                    shutil.rmtree(self._learnt.pop(key), ignore_errors=True)
        finally:
            shutil.rmtree(self._folder, ignore_errors=True)

    async def _teach(self, job: HostedJob, device: str) -> None:
        """Distil one draft model, if its worker has recorded enough completions. Raises MeshError and OSError."""
        lesson = await self._pool.lesson(job.name, job.epoch, device)
        if not lesson["answers"]:
            return
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        unused: Path | None = (folder := Path(mkdtemp(dir=self._folder)))
        try:
            while (done := await unless_busy(self._busy, partial(self._learn, lesson, folder))) is None:
                await rest(self._busy, REST_S)
            found = _acceptance(done)
            better = found["after"] >= found["before"] + GAIN
            logger.info(
                "job %s: %.0f %% of its draft tokens are accepted, and %.0f %% after learning: %s",
                job.name,
                100 * found["before"],
                100 * found["after"],
                "exchanged" if better else "it stays as it was",
            )
            if better:
                await self._pool.load_draft(job.name, job.epoch, device, str(folder / "model"))
                unused, self._learnt[job.name, device] = self._learnt.get((job.name, device)), folder
        finally:
            if unused is not None:
                shutil.rmtree(unused, ignore_errors=True)

    async def _learn(self, lesson: dict[str, Any], folder: Path) -> subprocess.CompletedProcess[bytes]:
        """Run `mesh.training.distil` in a subprocess, to its end."""
        (folder / "lesson").write_bytes(encode(lesson))
        try:
            return await self._run_process(python_module("mesh.training.distil", str(folder)))
        finally:
            (folder / "lesson").unlink(missing_ok=True)  # in case the process ended before reading the file


def _acceptance(done: subprocess.CompletedProcess[bytes]) -> dict[str, float]:
    """The `mesh.training.distil.Acceptance` that the subprocess printed. Raises WorkerError."""
    try:
        return reply_of(done, dict[str, float])
    except NoReply as error:
        raise WorkerError(f"the process that trains it {error}") from None
