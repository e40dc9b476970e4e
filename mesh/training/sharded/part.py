"""What a site's peer tells each of the workers that train together, beside their assignment. Plain data."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any, Final

from mesh.protocol.worker import Epoch, Neighbour
from mesh.training.part import TrainingAssignment

#: The key of an owner's assignment that has the bytes to reserve on each of the site's devices, rank 0 first. It is
#: there only for several devices.
DEVICES: Final = "site_devices"
#: The key of a worker's assignment that has its `RankSetup`.
RANK: Final = "rank_setup"


@dataclass(frozen=True, slots=True)
class RankSetup:
    """One worker's place among the ranks of its site."""

    rank: int
    #: Whether all ranks run on one machine.
    one_machine: bool
    #: Whether the site's setting `seal` asks for encryption between its workers.
    sealed: bool
    #: Whether a device has reserved less than the whole training needs.
    tight: bool
    #: The channels to the other ranks. Empty in the first `Prepare`, which only asks for this rank's address.
    neighbours: tuple[Neighbour, ...] = ()


@dataclass(frozen=True, slots=True)
class RankAssignment:
    """A training assignment with the worker's `RankSetup`, as `WorkerPool.prepare` takes it."""

    part: TrainingAssignment
    setup: RankSetup

    @property
    def job(self) -> str:
        """The job's name at this site."""
        return self.part.job

    @property
    def epoch(self) -> Epoch:
        """The job's epoch."""
        return self.part.epoch

    @property
    def device(self) -> str:
        """PyTorch's name for the device."""
        return self.part.device

    def to_dict(self) -> dict[str, Any]:
        """Convert the assignment to a dict that msgpack can serialise."""
        return {**self.part.to_dict(), RANK: asdict(self.setup)}
