"""A child that runs for one block, and reports on the way."""

import signal
import sys

import pytest

from mesh.errors import WorkerError
from mesh.processes.pipe_calls import PipeCalls

ECHO = """
print("a driver warns", flush=True)
from mesh.processes.requests import serve

def answer(message, emit):
    for each in message["body"]:
        print("größer", flush=True)
        emit(each)
    return {"ok": 3}

serve(answer)
"""


async def test_events_arrive_in_order_other_output_is_skipped_and_the_child_is_killed_quietly(caplog):
    events = []
    async with PipeCalls([sys.executable, "-c", ECHO], "the echo").running() as calls:
        reply = await calls.ask({"op": "echo", "body": [1, 2]}, 60, lambda message: events.append(message["event"]))
        child = await calls.ensure_running()
    assert (events, reply["ok"]) == ([1, 2], 3)
    assert child.process.returncode == -signal.SIGKILL and not caplog.records


async def test_a_child_that_cannot_start_is_named(tmp_path):
    with pytest.raises(WorkerError, match="no probe could be started"):
        async with PipeCalls([str(tmp_path / "missing")], "the probe").running() as calls:
            await calls.ask({"op": "probe"}, 60)
