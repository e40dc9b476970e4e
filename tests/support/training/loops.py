"""One site's training worker in this process."""

from pathlib import Path

from mesh.protocol.worker import (
    Connect,
    FailureEvent,
    Prepare,
    ReportEvent,
)
from mesh.training.loop import TrainingLoop
from mesh.training.part import TrainingAssignment
from mesh.worker.inbox import CommandQueue
from transport.place import LOOPBACK

PROGRAM = Path(__file__).parent / "small_program.py"
EPOCH = (1, "owner")


class Site:
    """A worker without neighbours."""

    def __init__(self, folder, text=None, *, site="a", connect=True, **options):
        self.inbox, self.events = CommandQueue(), []
        self.loop = TrainingLoop(self.inbox, self.events.append)
        self.file = folder / "j" / "checkpoint.safetensors"
        part = TrainingAssignment(
            job="owner/j", epoch=EPOCH, site=site, training="j", name="t.py", function="make", data=str(PROGRAM),
            options={"rounds": 3, "steps": 2, "save_s": 0.1, **options}, memory_bytes=1,
            program=PROGRAM.read_text() if text is None else text, device="cpu", folder=str(folder),
        )  # fmt: skip
        self.inbox.put(Prepare(1, EPOCH, part.to_dict(), ("tcp",), LOOPBACK))
        if connect:
            self.inbox.put(Connect(2, EPOCH, (), 5.0))

    def until(self, holds):
        for _ in range(10_000):
            if not self.loop.tick():
                self.loop.links.wait(1.0)
            found = [event for event in self.events if holds(event)]
            if found:
                return found[0]
        raise AssertionError(self.events)


def finished(event):
    assert not isinstance(event, FailureEvent) and not getattr(event, "code", ""), event
    return isinstance(event, ReportEvent) and "finished" in event.report
