"""A site's tasks with real processes, and without a peer around them."""

import hashlib
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest import mock

import cloudpickle
import msgpack
import trio
import trio.testing

from mesh.app.tasks import open_tasks
from mesh.config import load
from mesh.daemon.jobs.rights import User
from mesh.devices.device import LocalDevice
from mesh.errors import PeerUnreachable
from mesh.processes import sandbox
from mesh.tasks.client.pickling import arguments
from mesh.tasks.client.work import Ref
from mesh.tasks.messages import Needs, Task, TaskBatch, TaskEnd, TaskOutcome
from topology.snapshot import Device

GIB = 1 << 30
DEVICES = [LocalDevice(Device("cpu0", "cpu", "amd", 8 * GIB, 6 * GIB, {"float32": 1e11}), "cpu", 4)]
USERS = ("alice", "bob")
WAIT_S = 60.0


class Silent:
    """A site's own peer that answers no call of a task."""

    transport = SimpleNamespace(unary_stream=str)

    def begin(self, start, request, timeout):
        raise PeerUnreachable("nobody answers")

    def close(self):
        pass


@asynccontextmanager
async def site(data_dir, *, lacking="", **settings):
    """`await run(user, function, *arguments)` gives the outcome of a task. `lacking` is why nothing confines it."""
    config = load({"site": "ams", "data_dir": data_dir, "tasks": "trusted", **settings}, {})
    gossip = SimpleNamespace(publish=lambda key, value: None)
    outcomes, numbers = {}, iter(range(1000))

    async def send(packed):
        outcomes.update((fields[0], TaskOutcome(*fields)) for fields in msgpack.unpackb(packed or b"\x90"))

    async def run(user, function, *values, memory_bytes=GIB, timeout_s=WAIT_S, dumps=cloudpickle.dumps):
        number, code = next(numbers), dumps(function)
        digest = hashlib.sha256(code).digest()
        payload, refs = arguments(values, {}, lambda value: None)
        inputs = [[bytes.fromhex(ref.name), ref.site] for ref in refs]
        needs = Needs(memory_bytes=memory_bytes)
        task = Task(number, "f", digest, payload, inputs, needs, timeout_s=timeout_s)
        host.run(user, User(user, administrator=True), TaskBatch([task], {digest: code}), None, "")
        with trio.fail_after(WAIT_S):
            while number not in outcomes:
                await trio.sleep(0.01)
        return outcomes[number]

    with mock.patch.object(sandbox, "lacking", lambda private: lacking):
        async with open_tasks(config, DEVICES, gossip) as host, trio.open_nursery() as nursery:
            for user in USERS:
                nursery.start_soon(host.attend, user, user, send, lambda shown: Silent())
            await trio.testing.wait_all_tasks_blocked()
            yield run
            nursery.cancel_scope.cancel()


def value(outcome):
    """What the function returned."""
    assert outcome.end == TaskEnd.VALUE, outcome
    return cloudpickle.loads(outcome.data)


def kept(outcome):
    """A reference to a result that is too large for a message."""
    assert outcome.end == TaskEnd.KEPT, outcome
    return Ref("ams", outcome.data.hex())
