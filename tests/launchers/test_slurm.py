"""A site's nodes are a job of Slurm's. Its commands answer as those of Slurm 22.05 do."""

import logging
import os

import pytest
import trio

from mesh.errors import ConfigError, WorkerError
from mesh.launchers import slurm
from mesh.launchers.contract import NodeInvitation
from mesh.launchers.slurm import Slurm

ENTRY = NodeInvitation(b"address", bytes(32), "5eed", "/data/nodes")
COMMAND = """#!/bin/sh
echo "${0##*/} $*" >> "${0%/*}/asked"
exec sh "$0.answer"
"""


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """The folder of Slurm's commands. Each answers with the script beside it, and writes down what it was asked."""
    for name, answer in (("srun", ""), ("sbatch", "echo Submitted batch job 7"), ("squeue", ""), ("scancel", "")):
        (tmp_path / name).write_text(COMMAND)
        (tmp_path / name).chmod(0o755)
        (tmp_path / f"{name}.answer").write_text(answer)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(slurm, "LOOK_S", 0.01)
    return tmp_path


async def test_a_job_is_submitted_watched_and_cancelled(commands, caplog):
    caplog.set_level(logging.INFO)
    engine = Slurm({"partition": "gpu", "gpus_per_node": 4}, commands / "engine")
    await engine.start(2, ENTRY)
    (script,) = commands.glob("engine/7/*.sh")
    asked = {line.removeprefix("#SBATCH ") for line in script.read_text().splitlines()}
    assert {"--nodes=2", "--ntasks-per-node=1", "--partition=gpu", "--gpus-per-node=4", "--signal=USR2@300"} <= asked

    (commands / "squeue.answer").write_text("echo PENDING PartitionNodeLimit")

    async def end():
        while "Slurm's job 7 waits: PartitionNodeLimit" not in caplog.messages:
            await trio.sleep(0.01)
        (commands / "squeue.answer").write_text("echo slurm_load_jobs error: Invalid job id specified >&2; exit 1")

    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(end)
            why = await engine.watch()
    assert why == f"job 7 has ended; its log is {commands}/engine/7/7_0_log.err"
    await engine.stop()
    assert (commands / "asked").read_text().splitlines()[-1] == "scancel 7"


async def test_what_slurm_refuses_is_told_in_one_line(commands):
    (commands / "sbatch.answer").write_text("echo sbatch: error: invalid partition specified: gpu >&2; exit 1")
    with pytest.raises(WorkerError, match=r"^Slurm refused the job: sbatch: error: invalid partition specified: gpu$"):
        await Slurm({"partition": "gpu"}, commands / "engine").start(2, ENTRY)


def test_wrong_options_are_refused_with_what_is_wrong(tmp_path, monkeypatch):
    for options, why in (
        ({"cluster": "local", "partitoin": "gpu"}, "engine_options: .*'partitoin'"),
        ({"cluster": "local", "timeout_min": "long"}, "engine_options: .*timeout_min"),
    ):
        with pytest.raises(ConfigError, match=why):
            Slurm(options, tmp_path)
    monkeypatch.setenv("PATH", "")
    with pytest.raises(ConfigError, match="there is no srun here"):
        Slurm({}, tmp_path)
