"""A simulated user who submits one training after another."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

import trio

from mesh.errors import JobNotFound
from mesh.protocol.job_states import ENDED
from mesh.protocol.values import JobStatus
from mesh.wire.v1 import mesh_pb2
from simulations.peers.user import Client, SimulatedUser

#: A short training of a few sites. Each round takes a second or two.
ASKED: Final[Mapping[str, Any]] = {
    "name": "toy.py",
    "function": "make",
    "data": "",
    "memory_bytes": 64 << 20,
    "options": {"strategy": "diloco", "rounds": 6, "steps": 3, "straggler_timeout_s": 2.0, "save_s": 2.0},
}
SITES: Final = 3
#: A training that no peer has listed for this long is over, and its owner has forgotten the outcome.
FORGOTTEN_S: Final = 10.0


class TrainingUser(SimulatedUser):
    """A simulated user who submits a training job, waits until it is over, and submits another one."""

    def __init__(self, *arguments: Any) -> None:
        """`arguments` are passed on to `SimulatedUser`: the identities, the user's name and site, and a random
        generator.
        """
        super().__init__(*arguments)
        self._ended_s: list[float] = []

    def served_since(self, when_s: float) -> bool:
        """Whether a training has ended after `when_s`."""
        return any(ended_s > when_s for ended_s in self._ended_s)

    async def _use(self, client: Client) -> None:
        asked = {**ASKED, "options": {**ASKED["options"], "devices": 1}}  # no simulated worker is one of several ranks
        spec = mesh_pb2.TrainSpec(
            program=b"toy", asked_json=json.dumps(asked), constraints_json=json.dumps({"max_sites": SITES})
        )
        while not self._closing.is_set():
            if await self._find(client) is None:
                self._job = JobStatus.from_wire(await client._ask("Train", spec, "train")).id
            await self._end(client)

    async def _end(self, client: Client) -> None:
        """Wait until the training is over. Raises its error."""
        seen_s = trio.current_time()
        while not self._closing.is_set():
            status = next((each for each in await client.jobs() if each.id == self._job), None)
            if status is not None:
                seen_s = trio.current_time()
                if status.failure is not None:
                    raise status.failure
                if status.state in ENDED:
                    self._ended_s.append(self._network.clock.now_s)
                    return
            elif trio.current_time() > seen_s + FORGOTTEN_S:
                raise JobNotFound(f"nobody knows of the training {self._job} any more")
            await self._pause(2.0)
