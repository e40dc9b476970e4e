"""Children that report in lines of JSON."""

import signal
import sys

import pytest

from mesh.errors import WorkerError
from mesh.processes.line_child import LineChild


async def test_lines_of_the_declared_type_arrive_in_order_and_other_output_is_skipped():
    script = "print('a driver warns', input(), 'x' * 10**6, '[2]', sep='\\n')"
    async with await LineChild.spawn([sys.executable, "-c", script], "echo") as child:
        await child.send([1])
        assert [await child.receive(list[int]) for _ in range(3)] == [[1], [2], None]


async def test_a_closed_child_is_killed():
    child = await LineChild.spawn(["sleep", "600"], "sleeper")
    await child.aclose()
    assert child.process.returncode == -signal.SIGKILL


async def test_a_child_that_cannot_start_is_named(tmp_path):
    with pytest.raises(WorkerError, match="no probe could be started"):
        await LineChild.spawn([str(tmp_path / "missing")], "probe")
