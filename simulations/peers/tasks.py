"""Tasks as a workload: the real client and site code, with simulated task processes.

Each task must end exactly once and with the right bytes, and data that is pinned to a site must be read only there.
"""

from __future__ import annotations

import random
import shutil
import tempfile
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial
from hashlib import sha256
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self, cast

import trio

from mesh.app.control_plane import ControlPlane
from mesh.app.reaching import PeerDialer
from mesh.daemon.services.server import Service
from mesh.daemon.trust.guard import Guard
from mesh.errors import MeshError, PeerUnreachable, RequestError
from mesh.gossip import Gossip
from mesh.rpc import in_task as within
from mesh.rpc.channel import Connection
from mesh.rpc.credentials import Credentials
from mesh.tasks.client.runner import Runner
from mesh.tasks.client.work import Ref, Work
from mesh.tasks.daemon.host import OFFER, open_host
from mesh.tasks.daemon.processes import TaskResources
from mesh.tasks.daemon.service import TaskServicer
from mesh.tasks.messages import Needs, TaskEnd, TaskOutcome, pack
from mesh.wire.v1 import tasks_pb2_grpc
from simulations.peers.identities import Identities
from simulations.peers.user import Client, SimulatedUser
from simulations.peers.virtual.calls import VirtualCredentials
from simulations.peers.virtual.network import PeerNetwork
from simulations.peers.virtual.process import VirtualProcess, running
from simulations.peers.workers.task import STAYS, SimulatedTaskProcess, made_of

#: How long a fork takes.
FORK_S: Final = 0.02
CORES: Final = 2
NEEDS: Final = Needs(memory_bytes=1 << 30)
FUNCTION: Final = b"the one function"
#: Durations of tasks. The shortest are sent to a process in batches.
SECONDS: Final = (0.0005, 0.0005, 0.05, 0.5, 2.0)


class Tasks:
    """The shared state for running tasks at sites, and the violations found (`wrongs`). A context manager."""

    def __init__(self, network: PeerNetwork, identities: Identities, chance: random.Random) -> None:
        self._identities = identities
        self.network = network
        self.chance = chance
        self.wrongs: list[str] = []
        #: How many results have arrived.
        self.results = 0

    def __enter__(self) -> Self:
        self._folder = Path(tempfile.mkdtemp(prefix="isthmus-simulated-"))
        within.credentials = self._credentials
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        within.credentials = None
        shutil.rmtree(self._folder, ignore_errors=True)

    def _credentials(self) -> Credentials:
        """The credentials of the simulated process that is running."""
        program = running()
        assert program is not None
        return VirtualCredentials(self.network, program, partial(self._identities.proof, program.name, program.place))

    async def serve(
        self,
        site: str,
        process: VirtualProcess,
        gossip: Gossip,
        control: ControlPlane,
        reaching: PeerDialer,
        *,
        guard: Guard,
        task_status: trio.TaskStatus[Service] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run tasks at a site until cancelled. `task_status` gets the site's gRPC service for tasks."""

        async def open_process(
            command: Sequence[str], *, stdin: int, stdout: int, stderr: int | None
        ) -> SimulatedTaskProcess:
            await trio.sleep(FORK_S)
            return SimulatedTaskProcess(process, site, self.network.clock, self.chance, self.wrongs)

        async with open_host(self._folder / site, None, gossip.publish) as host, trio.open_nursery() as nursery:
            control.other_work.append(host.work)
            control.peer.tasks_idle = host.idle
            host.use(
                [TaskResources("", CORES, CORES * NEEDS.memory_bytes, 1e9, confined=True, open_process=open_process)]
            )
            servicer = TaskServicer(
                control.view,
                partial(gossip.entries, OFFER),
                guard.caller,
                reaching.passing_on,
                lambda shown: Connection(self.network.address(site), self._credentials()),
                host=host,
                weights=cast("Any", None),  # for objects larger than those here
                everybody=True,
                asleep=partial(control.power.entries, OFFER),
                spawn=nursery.start_soon,
            )
            task_status.started((tasks_pb2_grpc.add_TasksServicer_to_server, servicer))
            await trio.sleep_forever()


class PendingOutcome(Future[TaskOutcome]):
    """A future for a task's outcome that records a violation if it is set twice."""

    def __init__(self, tasks: Tasks) -> None:
        super().__init__()
        self._tasks = tasks
        self._ended = trio.Event()
        self.add_done_callback(lambda _: self._ended.set())

    def set_result(self, result: TaskOutcome) -> None:
        """Set the outcome, and record a violation if there already is one."""
        if self.done():
            self._tasks.wrongs.append(f"task {result.number} ended twice")
        super().set_result(result)

    async def outcome(self) -> TaskOutcome:
        """Wait for the outcome. Raises the task's error."""
        await self._ended.wait()
        return self.result()


class TaskUser(SimulatedUser):
    """A simulated user who runs batches of tasks that depend on each other's results and on pinned data."""

    def __init__(self, tasks: Tasks, *arguments: Any) -> None:
        """`tasks` is the simulation's shared task state. `arguments` are passed on to `SimulatedUser`."""
        self._tasks = tasks
        self._served_s: list[float] = []
        super().__init__(*arguments)

    def served_since(self, when_s: float) -> bool:
        """Whether a batch of tasks that began after `when_s` has ended without an error."""
        return any(began_s > when_s for began_s in self._served_s)

    async def _use(self, client: Client) -> None:
        runner, started = Runner(client.address, None), Future[Any]()
        runner._loop = trio.lowlevel.current_trio_token()  # so it starts no thread
        async with trio.open_nursery() as nursery:
            nursery.start_soon(runner._run, started)
            while not started.done():
                await trio.lowlevel.checkpoint()
            while not self._closing.is_set():
                began_s, errors = self._network.clock.now_s, len(self.errors)
                await self._run_some(runner)
                if len(self.errors) == errors:
                    self._served_s.append(began_s)
                elif not runner._directory._known and client.address != self._network.address(self.site):
                    break  # the only peer that the program knew has moved, so its user starts it again
                await self._pause(2.0)
            runner._closing.set()

    async def _run_some(self, runner: Runner) -> None:
        """Run one batch of tasks to completion. Failures are added to `errors`."""
        chance = self._chance
        known: dict[Work | Ref, bytes] = {}
        try:
            ref, data = await self._put(runner)
            known[ref] = data
        except MeshError as error:
            self.errors.append(error)
        async with trio.open_nursery() as nursery:
            for _ in range(chance.randrange(2, 12)):
                inputs = tuple(chance.sample(list(known), k=min(len(known), chance.choice((0, 1, 1, 2)))))
                text, seconds = chance.randbytes(chance.choice((10, 10, 10, 70_000))), chance.choice(SECONDS)
                payload = pack([text, seconds, chance.choice((50, 20_000))])
                work = Work(
                    f"of {seconds} s", sha256(FUNCTION).digest(), FUNCTION, payload, inputs, needs=NEEDS, retries=20
                )
                known[work] = made_of(payload, [known[each] for each in inputs])
                nursery.start_soon(self._run_one, runner, work, known[work])

    async def _put(self, runner: Runner) -> tuple[Ref, bytes]:
        """Store random data that is pinned to a random site. Returns its reference and bytes. Raises MeshError."""
        site = self._chance.choice(sorted(runner._offers.hosts) or [self.site])
        data = STAYS + site.encode() + b" ." + self._chance.randbytes(20)
        digest = sha256(data).digest()
        await runner._at(site, lambda session: session.write(digest, data, stays=True))
        return Ref(site, digest.hex(), len(data)), data

    async def _run_one(self, runner: Runner, work: Work, expected: bytes) -> None:
        begin = runner.submit
        while True:  # as `mesh.tasks.client.executor.Future.result`
            future = PendingOutcome(self._tasks)
            begin(work, future)
            try:
                outcome = await future.outcome()
                data = outcome.data
                if outcome.end == TaskEnd.KEPT:
                    data = await runner._read(work.site, outcome.data)
            except (PeerUnreachable, RequestError) as error:
                if future.exception() is None:  # its site has lost the result
                    begin = runner.again
                    continue
                self.errors.append(error)
            except MeshError as error:
                self.errors.append(error)
            else:
                self._tasks.results += 1
                if data != expected:
                    self._tasks.wrongs.append(f"a task of {self.name} has another result than it must have")
            return
