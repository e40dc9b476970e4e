"""Tasks for a site's dispatcher, and which of them it starts."""

from mesh.tasks.daemon.dispatcher import (
    RunTasks,
)
from mesh.tasks.messages import Needs, Task

GIB = 1 << 30
SLOW, QUICK = b"s" * 32, b"q" * 32


def task(number, needs=None, priority=0, function=SLOW, timeout_s=60.0):
    return Task(number, function.decode(), function, b"x", (), needs or Needs(1, GIB), priority, timeout_s)


def started(actions):
    return [queued.task.number for action in actions if isinstance(action, RunTasks) for queued in action.tasks]
