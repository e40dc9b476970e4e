"""The Slurm launcher: a site's nodes are one batch job, submitted with submitit.

Slurm signals the batch job `signal_delay_s` before its time limit, so that the mesh's jobs can move away. The next
batch job is then submitted.
"""

from __future__ import annotations

import logging
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import trio

from mesh.errors import ConfigError, WorkerError, one_line
from mesh.launchers import node
from mesh.launchers.contract import NodeInvitation
from mesh.processes.interpreter import pip_install

logger = logging.getLogger(__name__)

#: The interval for polling the job's state. Nodes that have connected report their own end.
LOOK_S: Final = 30.0
#: The timeout of one `squeue`. A controller that does not answer says nothing about the job.
_SQUEUE_S: Final = 60.0
#: Default parameters. The signal comes minutes before the time limit, as loading a large model elsewhere takes that
#: long.
USUAL: Final = {"timeout_min": 24 * 60, "signal_delay_s": 300, "job_name": "isthmus"}
#: Parameters that submitit has for every kind of cluster; the others are Slurm's own.
_COMMON: Final = frozenset({"timeout_min", "mem_gb", "cpus_per_task", "gpus_per_node"})


class Slurm:
    """The `Launcher` for Slurm. Raises ConfigError.

    `options` are submitit's parameters, such as `partition` and `gpus_per_node`. With `cluster = "local"` the nodes are
    processes on this machine, for trying it without Slurm.
    """

    def __init__(self, options: Mapping[str, Any], folder: Path) -> None:
        try:
            import submitit
        except ImportError:
            raise ConfigError(f"engine=slurm needs submitit: {pip_install('submitit')}") from None
        logging.getLogger("submitit").setLevel(logging.ERROR)
        given = {**USUAL, **options}
        cluster = given.pop("cluster", "slurm")
        self._is_local = cluster == "local"
        try:
            self._executor = submitit.AutoExecutor(folder=folder / "%j", cluster=cluster)
            named = {key if key in _COMMON else f"slurm_{key}": value for key, value in given.items()}
            self._executor.update_parameters(**named)
        except RuntimeError:
            raise ConfigError("engine=slurm: there is no srun here; run this peer where jobs are submitted") from None
        except (ValueError, TypeError, NameError, AssertionError) as error:
            raise ConfigError(f"engine_options: {one_line(error)[:500]}") from None
        self._job: Any = None

    async def start(self, nodes: int, entry: NodeInvitation) -> None:
        """Submit the Slurm batch job that runs the site's nodes. Raises WorkerError if Slurm refuses it."""
        shape = {"nodes": 1, "tasks_per_node": nodes} if self._is_local else {"nodes": nodes, "tasks_per_node": 1}
        self._executor.update_parameters(**shape)
        try:
            self._job = await trio.to_thread.run_sync(self._executor.submit, _run, entry)
        except Exception as error:  # whatever sbatch says
            raise WorkerError(f"Slurm refused the job: {one_line(error)[-500:]}") from None

    async def watch(self) -> str:
        """Wait until the Slurm job has ended, and return a message naming its log. Meanwhile log why it is pending."""
        logged = ""
        while True:
            await trio.sleep(LOOK_S)
            waits = await trio.to_thread.run_sync(self._waits)
            if waits is None:
                return f"job {self._job.job_id} has ended; its log is {self._job.paths.stderr}"
            if waits and waits != logged:
                logger.info("Slurm's job %s waits: %s", self._job.job_id, waits)
            logged = waits

    def _waits(self) -> str | None:
        """Ask `squeue` why the job is pending. Returns "" if it is running, and None if it has ended.

        submitit would query Slurm's accounting, which not every cluster has.
        """
        if self._is_local:
            return None if self._job.done() else ""
        command = ["squeue", "--noheader", "--format", "%T %r", "--jobs", self._job.job_id]
        try:
            listing = subprocess.run(command, capture_output=True, text=True, timeout=_SQUEUE_S, check=False)
        except subprocess.TimeoutExpired:
            return ""
        if listing.returncode:  # it has forgotten the job, or does not answer
            return None if "Invalid job id" in listing.stderr else ""
        state, _, reason = listing.stdout.strip().partition(" ")
        return (reason if state == "PENDING" else "") if state else None

    async def stop(self) -> None:
        """Cancel the Slurm batch job, if one was submitted."""
        job, self._job = self._job, None
        if job is not None:
            await trio.to_thread.run_sync(lambda: job.cancel(check=False), abandon_on_cancel=True)


def _run(entry: NodeInvitation) -> None:
    """Run a node. This is the entry point of each task of the Slurm job."""
    import submitit

    node.run(entry, submitit.JobEnvironment().global_rank)
